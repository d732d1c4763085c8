"""Tests ``queue.work`` on real threads. Its signal handling is tested in ``tests/cli/test_work.py``."""

import asyncio
import contextvars
import signal
import sqlite3
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Annotated
from unittest.mock import patch

import pytest
from waiting import PATIENCE_S, until

from raftlog import Log, Task, aio
from raftlog.errors import ConfigError, UnknownTopic
from raftlog.queues.running import RunningTasks, check_work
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


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_a_handle_works_again_after_ctrl_c_but_not_after_sigterm(log: Log, topic: str, number: int) -> None:
    before = signal.signal(signal.SIGINT, signal.default_int_handler)
    try:
        with log.queue(topic) as queue:
            queue.put(b"first")
            queue.work(lambda _: signal.pthread_kill(threading.main_thread().ident, number))
            assert queue.is_stopped
            queue.put(b"second")
            queue.work(lambda _: None, until="end")
            assert queue.size() == (number == signal.SIGTERM)
    finally:
        signal.signal(signal.SIGINT, before)


def test_nothing_is_prefetched_for_the_threads_of_a_call_that_has_returned(log: Log, topic: str) -> None:
    receivers, iterating = [], RunningTasks.iterating

    def keeping(self, receiver):
        receivers.append(receiver)  # as a reference cycle does until the next garbage collection
        return iterating(self, receiver)

    with log.queue(topic) as queue, patch.object(RunningTasks, "iterating", keeping):
        queue.put_many([b"a"] * 500)
        queue.work(lambda _: None, until="end")
        assert queue._worker.demand() == (0, 0, False)


@pytest.mark.slow
def test_a_thread_that_outlives_its_call_takes_no_task_of_the_next_call(log: Log, topic: str) -> None:
    began, go_on = threading.Event(), threading.Event()

    def old(task):
        began.set()
        go_on.wait(PATIENCE_S)
        return b"old"

    with log.queue(topic) as queue, ThreadPoolExecutor() as pool:
        ids = [queue.put(b"a")]
        first = pool.submit(queue.work, old, 1)
        assert began.wait(PATIENCE_S)
        with patch("raftlog.queues.sync_work.REPLACED_STOP_S", 0.0):
            log.stop_processors("workers", queue=topic)
        assert first.result(PATIENCE_S) == 1
        ids += queue.put_many([b"b"] * 50)
        queue.work(lambda _: go_on.set() or b"new", until="end")
        assert {queue.result(each, 0) for each in ids} == {b"new"}


@pytest.mark.slow
@pytest.mark.parametrize("face", ["blocking", "aio"])
@pytest.mark.parametrize("kind", ["plain", "async"])
def test_a_class_is_constructed_once_and_gets_one_thread(
    log: Log, topic: str, face: str, kind: str, caplog
) -> None:
    caplog.set_level("INFO", "raftlog.client")
    loops = []

    class Plain:
        def __init__(self, name="model"):
            loops.append(asyncio._get_running_loop())

        def __call__(self, task):
            return asyncio._get_running_loop() is loops[0]

    class Async(Plain):
        async def __call__(self, task):
            return super().__call__(task)

    async def work(model):
        async with aio.Log(log.bootstrap) as own:
            await own.queue(topic).work(model, until="end")

    model = Plain if kind == "plain" else Async
    with log.queue(topic) as queue:
        ids = queue.put_many([b"a"] * 3)
        queue.work(model, until="end") if face == "blocking" else asyncio.run(work(model))
        assert [queue.result(each, 0) for each in ids] == [b"true"] * 3
    assert len(loops) == 1
    assert "up to 1 tasks at a time" in caplog.text


def test_a_class_that_takes_the_task_is_still_called_for_each(log: Log, topic: str) -> None:
    class Job:
        def __init__(self, task):
            task.done(b"constructed")

        def __call__(self): ...

    with log.queue(topic) as queue:
        task_id = queue.put(b"a")
        queue.work(Job, until="end")
        assert queue.result(task_id, 0) == b"constructed"


def work_to_the_end(log: Log, topic: str, face: str, fn) -> list[bytes]:
    """Put three tasks, run a worker with ``fn``, and return the results."""

    async def work_on_a_loop() -> None:
        async with aio.Log(log.bootstrap) as own, own.queue(topic, retries=0) as queue:
            await queue.work(fn, until="end")

    with log.queue(topic, retries=0) as queue:
        ids = queue.put_many([b"a"] * 3)
        queue.work(fn, until="end") if face == "blocking" else asyncio.run(work_on_a_loop())
        return [queue.result(task_id, 0) for task_id in ids]


@pytest.mark.quick_cases("blocking")
@pytest.mark.parametrize("face", ["blocking", "aio"])
def test_a_class_is_constructed_on_the_thread_that_calls_it(log: Log, topic: str, face: str) -> None:
    precision = contextvars.ContextVar("precision")

    class Lookup:
        def __init__(self):
            self.database = sqlite3.connect(":memory:")
            precision.set(7)

        def __call__(self, task):
            return self.database.execute("SELECT ?", [precision.get()]).fetchone()[0]

    assert work_to_the_end(log, topic, face, Lookup) == [b"7"] * 3


def install_a_handler() -> None:
    signal.signal(signal.SIGUSR1, signal.getsignal(signal.SIGUSR1))


def insist_on_the_main_thread() -> None:
    if threading.current_thread() is not threading.main_thread():
        raise OSError


@pytest.mark.quick_cases("install_a_handler")
@pytest.mark.parametrize("set_up", [install_a_handler, insist_on_the_main_thread])
def test_a_constructor_may_need_the_main_thread(log: Log, topic: str, set_up, caplog) -> None:
    class Model:
        def __init__(self):
            set_up()

        def __call__(self, task):
            return b"done"

    assert work_to_the_end(log, topic, "blocking", Model) == [b"done"] * 3
    assert "has succeeded on the thread that called work()" in caplog.text


@pytest.mark.slow
@pytest.mark.parametrize("face", ["blocking", "aio"])
def test_the_process_waits_for_the_threads_of_a_constructor(log: Log, topic: str, face: str) -> None:
    class Model:
        def __init__(self):
            self.writer = threading.Thread()

        def __call__(self, task):
            return {"writer": self.writer.daemon, "worker": threading.current_thread().daemon}

    assert work_to_the_end(log, topic, face, Model) == [b'{"writer":false,"worker":true}'] * 3


@pytest.mark.slow
def test_the_error_of_a_repeated_constructor_names_the_first_error_and_a_remedy(log: Log, topic: str) -> None:
    bound_ports = []

    class Server:
        def __init__(self):
            if bound_ports:
                raise OSError("Address already in use")
            bound_ports.append(8000)
            insist_on_the_main_thread()

        def __call__(self, task):
            return b"done"

    with pytest.raises(OSError, match="Address already in use") as caught:
        log.queue(topic, retries=0).work(Server, until="end")
    assert "as in work(Server())" in caught.value.__notes__[0]

    bound_ports.clear()
    assert work_to_the_end(log, topic, "blocking", Server()) == [b"done"] * 3


@pytest.mark.parametrize("face", ["blocking", "aio"])
def test_a_broken_constructor_raises_and_leaves_no_thread(log: Log, topic: str, face: str) -> None:
    class Model:
        def __init__(self):
            raise FileNotFoundError("weights")

        def __call__(self, task): ...

    before = set(threading.enumerate())
    with pytest.raises(FileNotFoundError, match="weights"):
        work_to_the_end(log, topic, face, Model)
    until(
        "the worker's thread ends",
        lambda: not any(thread.name.startswith(NAMES) for thread in set(threading.enumerate()) - before),
    )


class Mailer:
    def __init__(self, host, port=25):
        self.host = host

    def __call__(self, task):
        return self.host


class StaticMailer(Mailer):
    @staticmethod
    def __call__(task): ...


def test_a_class_whose_call_would_never_run_is_rejected(log: Log, topic: str) -> None:
    with log.queue(topic) as queue:
        queue.put(b"a")
        for fn in (Mailer, StaticMailer, partial(Mailer, port=587), partial(Mailer, "mail")):
            with pytest.raises(ConfigError, match=r"its constructor would get each task as '(host|port)'"):
                queue.work(fn, until="end")
        assert queue.size() == 1
    assert work_to_the_end(log, topic, "blocking", Mailer(host=b"mail")) == [b"mail"] * 3


@pytest.mark.parametrize(
    "annotation", [Task, Task[bytes], Task | None, Annotated[Task, "job"], "Task", "raftlog.Task[bytes]"]
)
def test_a_constructor_that_names_or_annotates_the_task_is_accepted(annotation) -> None:
    class Named(Mailer):
        def __init__(self, task): ...

    class Typed(Mailer):
        def __init__(self, job): ...

    Typed.__init__.__annotations__["job"] = annotation
    assert check_work(Named, None, None) == check_work(Typed, None, None) == (8, None)
