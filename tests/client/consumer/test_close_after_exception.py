"""Tests what ``auto_commit`` commits when a consumer is closed while an exception is active."""

import asyncio
import pickle
import subprocess
import sys
from contextlib import suppress

import pytest

from raftlog.testing import LocalCluster
from tests.client.idle_world import IdleWorld

WARNING = "will get the records of the last poll again"


def interrupt():
    raise KeyboardInterrupt


def exit_after_interrupt():
    try:
        interrupt()
    except KeyboardInterrupt:
        sys.exit()


def swallow():
    with suppress(ValueError):
        int("x")


@pytest.fixture
def world():
    with IdleWorld() as made:
        made.topics("t")
        made.send("t", *[b""] * 10)
        yield made


def run(world, work):
    """Run ``work(consumer)`` in a ``try`` block, close the consumer, and return the committed offset."""

    async def program():
        consumer = world.log.consumer("t", group="g", auto_commit=True, max_poll_records=4)
        with suppress(BaseException):
            try:
                await work(consumer)
            finally:
                await consumer.close()

    world.run(program())
    return world.committed("g")[0] or 0


@pytest.mark.parametrize(
    ("end", "committed"),
    [
        (interrupt, 4),
        (lambda: 1 / 0, 4),
        (lambda: sys.exit(1), 4),
        (exit_after_interrupt, 4),
        (lambda: sys.exit(0), 8),
        (sys.exit, 8),
        (swallow, 8),
    ],
)
def test_an_exception_leaves_the_last_poll_uncommitted(world, caplog, end, committed):
    async def work(consumer):
        await consumer.poll(5)
        await consumer.poll(5)
        end()

    assert run(world, work) == committed
    assert (WARNING in caplog.text) == (committed == 4)


def test_an_exception_leaves_an_iterators_current_record_uncommitted(world, caplog):
    async def work(consumer):
        async for record in consumer:
            if record.offset == 3:
                interrupt()

    assert run(world, work) <= 3
    assert WARNING in caplog.text


def test_an_interrupted_wait_commits_all_earlier_records(world, caplog):
    async def work(consumer):
        async with asyncio.timeout(1):
            async for _ in consumer:
                pass

    assert run(world, work) == 10
    assert WARNING not in caplog.text


@pytest.mark.parametrize(("is_cancelled", "committed"), [(True, 4), (False, 8)])
def test_a_close_in_another_task_notices_the_cancelled_poller(world, caplog, is_cancelled, committed):
    async def work(consumer):
        try:
            await consumer.poll(5)
            await consumer.poll(5)
            if is_cancelled:
                asyncio.current_task().cancel()
            await asyncio.sleep(1)
        finally:
            await asyncio.gather(consumer.close())  # runs it in a new task, as a shield does

    assert run(world, work) == committed
    assert (WARNING in caplog.text) == is_cancelled


def test_the_programs_own_commit_is_not_undone(world):
    async def work(consumer):
        await consumer.poll(5)
        await consumer.commit({("t", 0): 2})
        interrupt()

    assert run(world, work) == 2


def test_an_exception_that_was_active_at_the_poll_does_not_prevent_the_commit(world):
    async def work(consumer):
        try:
            int("x")
        except ValueError:
            await consumer.poll(5)
            await consumer.close()

    assert run(world, work) == 4


@pytest.mark.slow
@pytest.mark.parametrize("closes_log", [False, True])
def test_the_blocking_consumer_skips_nothing_after_ctrl_c(caplog, closes_log):
    with LocalCluster(config={"internal_partitions": 1}) as cluster:
        log = cluster.log
        log.create_topic("t")
        with log.producer() as producer:
            producer.send_batch("t", [b""] * 10)
        own = cluster._another_log()
        consumer = own.consumer("t", group="g", auto_commit=True, max_poll_records=4)
        with suppress(KeyboardInterrupt):
            try:
                assert len(consumer.poll(30) + consumer.poll(30)) == 8
                interrupt()
            finally:
                (own if closes_log else consumer).close()
        assert [each.committed for each in log.describe_group("g").offsets] == [4]
        assert WARNING in caplog.text


CLOSES_AT_EXIT = """
import atexit, pickle, sys, raftlog
log = raftlog.Log(pickle.load(sys.stdin.buffer))
consumer = log.consumer("t", group="g", auto_commit=True, max_poll_records=4)
atexit.register(consumer.close)
consumer.poll(30)
consumer.poll(30)
"""


@pytest.mark.slow
@pytest.mark.parametrize(("end", "committed"), [("raise KeyboardInterrupt", 4), ("", 8)])
def test_closing_at_exit_notices_the_exception_that_ended_the_program(end, committed):
    with LocalCluster(config={"internal_partitions": 1}) as cluster:
        cluster.log.create_topic("t")
        with cluster.log.producer() as producer:
            producer.send_batch("t", [b""] * 10)
        command, bootstrap = [sys.executable, "-c", CLOSES_AT_EXIT + end], pickle.dumps(cluster.bootstrap)
        ended = subprocess.run(command, input=bootstrap, capture_output=True, check=False)
        assert [each.committed for each in cluster.log.describe_group("g").offsets] == [committed]
        assert (WARNING in ended.stderr.decode()) == bool(end)
