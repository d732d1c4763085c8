"""Tests ``queue.work`` on real threads. Its signal handling is tested in ``tests/cli/test_work.py``."""

from __future__ import annotations

import asyncio
import signal
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest
from waiting import PATIENCE_S, until

from raftlog import Log, aio
from raftlog.errors import UnknownTopic
from raftlog.queues.running import RunningTasks
from raftlog.queues.sync_work import WorkThreads
from raftlog.testing.local_cluster import LocalCluster

NAMES = ("raftlog-task", "raftlog-async")


@pytest.fixture(scope="module")
def log() -> Iterator[Log]:
    with LocalCluster() as cluster:
        yield cluster.log


@pytest.fixture
def topic(log: Log, request: pytest.FixtureRequest) -> str:
    name = request.node.name.replace("[", "-").replace("]", "")
    log.create_topic(name)
    return name


@pytest.mark.quick_cases("async-aio")
@pytest.mark.parametrize("face", ["blocking", "aio"])
@pytest.mark.parametrize("kind", ["plain", "async"])
def test_all_threads_process_tasks_and_interrupted_tasks_are_released(
    log: Log, topic: str, face: str, kind: str
) -> None:
    """``work`` runs outside the main thread here, so it installs no signal handlers."""
    three, go_on, begun, queues = threading.Barrier(3), threading.Event(), [], []

    def plain(task):
        begun.append(task)
        three.wait(PATIENCE_S)
        if task.value == b"long":
            go_on.wait(PATIENCE_S)
        return task.value.upper()

    async def asynchronous(task):
        begun.append(task)
        await asyncio.to_thread(three.wait, PATIENCE_S)
        if task.value == b"long":
            await asyncio.Event().wait()
        return task.value.upper()

    fn = plain if kind == "plain" else asynchronous

    def work() -> int:
        with log.queue(topic) as queue:
            queues.append(queue)
            return queue.work(fn, 3, 0)

    async def work_on_a_loop() -> int:
        async with aio.Log(log.bootstrap) as own, own.queue(topic) as queue:
            queues.append(queue)
            return await queue.work(fn, 3, 0)

    handler = signal.getsignal(signal.SIGTERM)
    with log.queue(topic) as queue, ThreadPoolExecutor(1) as pool:
        ids = queue.put_many([b"a", b"b", b"long"])
        working = pool.submit(work) if face == "blocking" else pool.submit(asyncio.run, work_on_a_loop())
        assert [queue.result(each, PATIENCE_S) for each in ids[:2]] == [b"A", b"B"]
        assert signal.getsignal(signal.SIGTERM) == handler
        queues[0].stop()
        assert working.result(PATIENCE_S) == 1
        assert [task.value for task in begun if task.is_lost] == [b"long"]
        go_on.set()
        (again,) = queue.take()
        assert (again.value, again.attempt) == (b"long", 1)
        again.done()
    until(
        "the worker's threads end",
        lambda: not any(each.name.startswith(NAMES) for each in threading.enumerate()),
    )


def test_a_task_that_has_lost_two_workers_runs_alone(log: Log, topic: str, monkeypatch) -> None:
    first_runs, running, beside = threading.Event(), set(), {}

    admit = RunningTasks.admit

    def admit_as_suspect(self, task) -> bool:
        if task.value == b"deadly":
            task._lost_workers = task.failed = 2
        return admit(self, task)

    def render(task) -> None:
        running.add(task.value)
        if task.value == b"first":
            first_runs.set()
            until("the suspect task waits", lambda: threads._running.has_paused)
        if task.value == b"deadly":
            until("the first task is finished", lambda: queue.status(first) == "finished")
            later = other.put(b"later")
            (taken,) = other.take()
            beside.update(running=set(running), taken=(taken.id == later, taken.attempt))
            taken.release()
        running.remove(task.value)

    with log.queue(topic) as queue, log.queue(topic) as other:
        monkeypatch.setattr(RunningTasks, "admit", admit_as_suspect)
        threads = WorkThreads(queue, render, 4)
        threads.start()
        first = queue.put(b"first")
        assert first_runs.wait(PATIENCE_S)
        queue.put(b"deadly")
        until("all three tasks are done", lambda: beside and queue.size() == 0)
        assert threads.stop(PATIENCE_S) == 0
    assert beside == {"running": {b"deadly"}, "taken": (True, 1)}


def test_queue_error_ends_the_work_unless_retrying_is_enabled(log: Log, caplog) -> None:
    log.create_topic("later")
    with log.queue("later") as ending, log.queue("later") as queue:
        log.delete_topic("later")
        with pytest.raises(UnknownTopic):
            ending.work(print)
        threads = WorkThreads(queue, lambda task: b"done", 2, retries_on_error=True)
        threads.start()
        until("the retry is logged", lambda: "retrying in" in caplog.text)
        log.create_topic("later")
        assert queue.result(queue.put(b""), PATIENCE_S) == b"done"
        threads.stop(PATIENCE_S)


def test_stop_ends_iterations_and_take_on_other_threads(log: Log, topic: str) -> None:
    with log.queue(topic) as queue, ThreadPoolExecutor(2) as pool:
        waiting = [pool.submit(list, queue), pool.submit(queue.take)]
        until("both threads wait", lambda: queue._worker and len(queue._worker._waiting) == 2)
        queue.stop()
        assert [each.result(PATIENCE_S) for each in waiting] == [[], []]
