"""Tests for ``log.process`` functions that hang, block, or depend on the thread that they run on."""

import asyncio
import pickle
import signal
import subprocess
import sys
import threading

import pytest

from raftlog import State
from raftlog.errors import ConfigError
from raftlog.testing import LocalCluster
from tests.processing.stateful_stage.state_kit import StateWorld


def test_a_hung_call_is_named_and_stalls_only_its_own_partition(caplog):
    async def ask(record):
        if (record.partition, record.offset) == (0, 1):
            await asyncio.sleep(100)
        return record.value

    with StateWorld(partitions=3) as world:
        for partition in range(3):
            world.write([(None, b"%d" % partition, 0)] * 60, partition=partition)
        world.start(ask, threads=4, batch_records=10)
        world.loop.run_for(25)
        assert sorted(world.values()) == ["0"] + ["1"] * 60 + ["2"] * 60
        assert "has been running" not in caplog.text
        world.loop.run_for(10)
        assert "the call for in[0] offset 1 has been running for 30 s" in caplog.text
        world.loop.run_for(70)
        assert len(world.values()) == 180
        assert "the worker continues after" in caplog.text


@pytest.mark.slow
def test_calls_that_are_always_slow_soon_stop_counting_as_stuck(caplog):
    async def generate(record):
        await asyncio.sleep(45)

    with StateWorld() as world:
        world.add("k" * 8)
        world.start(generate)
        world.loop.run_for(8 * 45 + 5)
    assert caplog.text.count("has been running") == 1


@pytest.fixture(scope="module")
def log():
    with LocalCluster() as cluster:
        cluster.log.create_topic("in")
        with cluster.log.producer() as producer:
            for number in range(6):
                producer.send("in", b"%d" % number, b"k")
        yield cluster.log


def values(log, topic):
    with log.consumer(topic) as consumer:
        return [record.value for record in consumer.records(until="end")]


@pytest.mark.slow
@pytest.mark.parametrize("name", ["plain", "threads", "state"])
def test_the_late_result_of_an_abandoned_thread_is_ignored(log, name, caplog):
    first_call, may_return, has_returned = iter([True]), threading.Event(), threading.Event()

    def function(record, state=None):
        if state is not None:
            state.value = (state.value or 0) + 1
        if record.value == b"2" and next(first_call, False):
            may_return.wait()
            has_returned.set()
            return b"too late"
        if record.value == b"2":  # This call is the retry.
            may_return.set()
            has_returned.wait()
        return record.value if state is None else b"%d" % (state.value - 1)

    log.create_topic(name)
    settings = {"plain": {}, "threads": {"threads": 2}, "state": {"state": State()}}[name]
    log.process("in", name, name, function, until="end", time_limit=1, **settings).wait(120)
    assert values(log, name) == [b"%d" % number for number in range(6)]
    assert caplog.text.count("Python cannot end its thread") == 1


@pytest.mark.slow
def test_a_constructor_runs_on_a_suitable_thread(log):
    local = threading.local()

    class ThreadLocal:
        def __init__(self):
            local.is_loaded = True

        def __call__(self, record):
            assert local.is_loaded

    class RunsItsOwnLoop:
        def __init__(self):
            loop = asyncio.new_event_loop()
            try:
                loop.run_until_complete(loop.run_in_executor(None, int))
            finally:
                loop.close()

        async def __call__(self, record):
            pass

    class InstallsHandler(ThreadLocal):
        def __init__(self):
            signal.signal(signal.SIGUSR1, signal.SIG_DFL)

    for model in (ThreadLocal, RunsItsOwnLoop):
        work = log.process("in", None, model.__name__, model, until="end", on_error="raise")
        assert work.wait(120).records_in == 6
    with pytest.raises(ConfigError, match=r"needs the main thread.*workers=\(1, 1\)"):
        log.process("in", None, "signals", InstallsHandler, until="end").wait(120)


PROGRAM = """
import threading
from raftlog.testing import LocalCluster

with LocalCluster() as cluster:
    log = cluster.log
    log.create_topic("in")
    with log.producer() as producer:
        producer.send("in", b"1")
    called = threading.Event()
    work = log.process("in", None, "g", lambda record: (called.set(), threading.Event().wait()))
    called.wait()
    try:
        work.stop(timeout=0.1)
    except Exception as error:
        print(type(error).__name__)
"""


@pytest.mark.slow
def test_a_program_exits_although_a_call_hangs():
    ran = subprocess.run([sys.executable, "-c", PROGRAM], capture_output=True, text=True, check=True)
    assert ran.stdout == "RequestTimeout\n"


HOLDS_THE_LOCK = """
import ctypes, pickle, sys

log = pickle.load(sys.stdin.buffer)
sleep = ctypes.PyDLL(None).sleep  # a function of a PyDLL keeps the interpreter's lock
settings = {"until": "end", "consumer": {"session_timeout_ms": 1000}}
work = log.process("in", None, "lock", lambda record: None if record.offset else sleep(3) or None, **settings)
print(work.wait().records_in)
"""


@pytest.mark.slow
def test_a_call_that_holds_the_gil_is_not_repeated_forever(log):
    command = [sys.executable, "-c", HOLDS_THE_LOCK]
    ran = subprocess.run(command, input=pickle.dumps(log), capture_output=True, check=True)
    assert ran.stdout == b"6\n"
    assert b"has raised session_timeout_ms" in ran.stderr
