"""Programs as people write them in tests and in Ray tasks: async callbacks, frozen clocks and ``yield
from``.
"""

import subprocess
import sys
from functools import partial

import pytest

import raftlog
from raftlog.errors import ConfigError


async def callback(*_):
    raise AssertionError("nothing should await this")


@pytest.fixture
def topic(raftlog_log, raftlog_topic):
    raftlog_log.create_topic(raftlog_topic)
    with raftlog_log.producer() as producer:
        producer.send_batch(raftlog_topic, [b"a", b"b"])
    return raftlog_topic


@pytest.mark.parametrize("given", [callback, partial(callback, 1)], ids=["plain", "partial"])
def test_async_callbacks_are_rejected_when_they_are_given(raftlog_log, topic, given):
    with raftlog_log.producer() as producer:
        for delivery in (producer.send(topic, b"c"), producer.send_batch(topic, [b"d"])):
            with pytest.raises(ConfigError, match="await the delivery"):
                delivery.add_done_callback(given)
    for name in ("on_assigned", "on_revoked", "on_lost"):
        with pytest.raises(ConfigError, match=f"{name} must be a regular function"):
            raftlog_log.consumer(topic, group=topic, **{name: given})


def test_a_callback_that_returns_a_coroutine_is_rejected_when_it_is_called(raftlog_log, topic):
    def wrapper(partitions):
        return callback(partitions)

    with (
        raftlog_log.consumer(topic, group=topic, on_assigned=wrapper) as consumer,
        pytest.raises(ConfigError, match="awaits its callbacks"),
    ):
        list(consumer.records(until="end"))


def test_a_generator_that_yields_from_records_can_be_resumed_with_send(raftlog_log, topic):
    def task():
        with raftlog_log.consumer(topic) as consumer:
            yield from consumer.records(until="end")

    generator = task()
    assert [generator.send(None).value, generator.send("a ref").value] == [b"a", b"b"]
    assert list(generator) == []


@pytest.mark.slow
def test_a_poll_times_out_if_the_first_consumer_opens_under_a_frozen_clock():
    program = """
import threading, time, raftlog.testing
real = time.monotonic
time.monotonic = lambda: 1.0 if threading.current_thread() is threading.main_thread() else real()
with raftlog.testing.LocalCluster() as cluster:
    cluster.log.create_topic("empty")
    with cluster.log.consumer("empty") as consumer:
        print(consumer.poll(timeout=0.2))
"""
    assert subprocess.check_output([sys.executable, "-c", program], text=True, timeout=100) == "[]\n"


@pytest.mark.slow
def test_the_package_runs_the_command():
    printed = subprocess.check_output([sys.executable, "-m", "raftlog", "--version"], text=True)
    assert raftlog.__version__ in printed
