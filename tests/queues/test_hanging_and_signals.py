"""Tests that ``queue.work`` survives functions that hang or exit, and leaves a program's signals working."""

import asyncio
import signal
import sys
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
from waiting import PATIENCE_S, until

from raftlog import aio
from raftlog.errors import RaftlogError, TaskFailed
from raftlog.queues import running
from raftlog.queues.stop_signals import stopped_by_signals
from raftlog.testing.local_cluster import LocalCluster


@pytest.fixture(scope="module")
def log():
    with LocalCluster() as cluster:
        yield cluster.log


@pytest.fixture
def topic(log, request):
    name = request.node.name.replace("[", "-").replace("]", "")
    log.create_topic(name)
    return name


@pytest.fixture
def hang(monkeypatch):
    """Provide a task function that blocks on the value ``hangs`` until the test ends."""
    monkeypatch.setattr(running, "LOST_CHECK_INTERVAL_S", 0.02)
    over = threading.Event()
    yield lambda task: over.wait() if task.value == b"hangs" else b"done"
    over.set()


@pytest.mark.quick_cases("aio")
@pytest.mark.parametrize("face", ["blocking", "aio"])
def test_the_only_thread_is_replaced_when_its_task_exceeds_the_limit(log, topic, hang, face, caplog):
    settings, workers, started = {"time_limit": 0.2, "retries": 2}, [], []

    def handle(task):
        started.append(task.value)
        return hang(task)

    def work():
        workers.append(log.queue(topic, **settings))
        workers[0].work(handle, 1, 0)

    async def work_on_a_loop():
        async with aio.Log(log.bootstrap) as own:
            workers.append(own.queue(topic, **settings))
            await workers[0].work(handle, 1, 0)

    with log.queue(topic) as queue, ThreadPoolExecutor(1) as pool:
        working = pool.submit(work) if face == "blocking" else pool.submit(asyncio.run, work_on_a_loop())
        try:
            # On a busy machine, writing the dead letter can exceed the limit too, which adds to the count.
            with pytest.raises(TaskFailed, match=r"failed or exceeded time_limit in ([3-9]|\d\d+) of them"):
                queue.result(queue.put(b"hangs"), PATIENCE_S)
            assert started.count(b"hangs") <= 3
            until("a quick task is done", lambda: queue.inspect(queue.put(b"", id="quick")).state == "done")
        finally:
            workers[0].stop()
        working.result(PATIENCE_S)
    assert "has exceeded the time limit of 0.2 s" in caplog.text
    assert "its thread is replaced" in caplog.text


def test_work_raises_once_too_many_threads_hang(log, topic, hang, monkeypatch):
    monkeypatch.setattr(running, "ABANDONED_MAX", 0)
    with log.queue(topic, time_limit=0.05, retries=100) as queue:
        queue.put(b"hangs")
        with pytest.raises(RaftlogError, match="5 calls of its function have exceeded time_limit"):
            queue.work(hang, 1, 0)


def test_a_task_stops_running_alone_when_it_is_lost(log, topic, hang, monkeypatch):
    monkeypatch.setattr(running, "RUN_ALONE_AFTER_LOST_WORKERS", 0)
    with log.queue(topic) as queue, ThreadPoolExecutor(1) as pool:
        started = threading.Event()
        working = pool.submit(queue.work, lambda task: started.set() or hang(task), 2, 0)
        try:
            hanging = queue.put(b"hangs")
            assert started.wait(PATIENCE_S)
            queue.cancel(hanging)
            monkeypatch.setattr(running, "RUN_ALONE_AFTER_LOST_WORKERS", 2)
            assert queue.result(queue.put(b"quick"), PATIENCE_S) == b"done"
        finally:
            queue.stop()
        working.result(PATIENCE_S)


@pytest.mark.quick_cases("interrupt")
@pytest.mark.parametrize("error", [SystemExit(2), KeyboardInterrupt()], ids=["exit", "interrupt"])
def test_an_exit_in_a_subtask_fails_only_its_task(log, topic, error):
    async def convert(value):
        if value == b"bad":
            raise error
        return b"done"

    async def handle(task):
        return (await asyncio.gather(convert(task.value)))[0]

    with log.queue(topic, retries=1, retry_delay=0) as queue, ThreadPoolExecutor(1) as pool:
        working = pool.submit(queue.work, handle)
        try:
            with pytest.raises(TaskFailed, match=type(error).__name__):
                queue.result(queue.put(b"bad"), PATIENCE_S)
            assert queue.result(queue.put(b"good"), PATIENCE_S) == b"done"
        finally:
            queue.stop()
        assert working.result(PATIENCE_S) == 0


class StubQueue:
    is_stopped = False

    def _stop(self, *, is_final):
        self.is_stopped = True


@pytest.fixture
def install():
    """Provide a function that installs a SIGTERM handler. Restore the SIGTERM and SIGINT handlers
    afterwards.
    """
    before = {each: signal.getsignal(each) for each in (signal.SIGTERM, signal.SIGINT)}
    yield lambda handler: signal.signal(signal.SIGTERM, handler)
    for number, handler in before.items():
        signal.signal(number, handler)


def test_a_signal_reaches_the_handler_of_the_host_program(install):
    received, queue = [], StubQueue()
    install(lambda number, _: received.append(number))
    with stopped_by_signals(queue):
        signal.raise_signal(signal.SIGTERM)
        assert (queue.is_stopped, received) == (True, [signal.SIGTERM])


def test_a_handler_that_exits_does_so_after_the_tasks_have_ended(install):
    ended = []

    def work():
        with stopped_by_signals(StubQueue()):
            signal.raise_signal(signal.SIGTERM)
            ended.append(True)

    install(lambda *_: sys.exit(7))
    with pytest.raises(SystemExit, match="7"):
        work()
    assert ended


def test_the_handlers_of_ray_and_asyncio_do_not_cut_the_stop_short(install):
    def handler_of_ray(*_):
        sys.exit(15)

    async def work(number):
        with stopped_by_signals(queue := StubQueue()):
            signal.raise_signal(number)
            await asyncio.sleep(0)
        return queue.is_stopped

    handler_of_ray.__module__ = "ray._private.worker"
    install(handler_of_ray)
    signal.signal(signal.SIGINT, signal.default_int_handler)
    assert asyncio.run(work(signal.SIGTERM))
    assert asyncio.run(work(signal.SIGINT))
