"""Tests the blocking queue with real processes, threads and interrupts.

By default, a sample of the points at which Ctrl-C can arrive is tested. Set ``INTERRUPTS=all`` to test every
one.
"""

import os
import pickle
import sys
import threading
from collections import deque
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from types import SimpleNamespace
from typing import Any, cast
from unittest.mock import MagicMock, patch

import pytest
from waiting import PATIENCE_S, until

from raftlog import Log
from raftlog.client.cluster.waiting import Register, block_until
from raftlog.config import QueueConfig
from raftlog.errors import Closed, ConfigError, ProcessingFailed, RaftlogError, RequestTimeout, UseAfterFork
from raftlog.model.runs import Runs
from raftlog.queues import sync_queue
from raftlog.queues.context import QueueContext
from raftlog.queues.receiver import TaskChunk, TaskReceiver
from raftlog.queues.settling import Settler
from raftlog.queues.sync_queue import Queue
from raftlog.queues.task import Task
from raftlog.record.types import Record
from raftlog.testing.local_cluster import LocalCluster
from tests.client.interrupts import Interrupted, Steps, steps_of

pytestmark = pytest.mark.filterwarnings("ignore:coroutine .* was never awaited:RuntimeWarning")


@pytest.fixture(scope="module")
def log() -> Iterator[Log]:
    with LocalCluster() as cluster:
        yield cluster.log


def test_tasks_results_and_the_end_of_an_iteration(log: Log) -> None:
    log.create_topic("videos", partitions=2)
    with log.queue("videos") as queue:
        ids = queue.put_many([b"%d" % each for each in range(50)])
        assert queue.size() == 50
        other = pickle.loads(pickle.dumps(queue))
        for number, task in enumerate(other, 1):
            with task:
                task.result = task.value + b"!"
            if number == 50:
                break
        other.close()
        assert [queue.result(each, PATIENCE_S) for each in ids] == [b"%d!" % each for each in range(50)]
        assert queue.size() == 0
        assert queue.take(timeout=0.05) == []
        (late,) = [queue.put(b"late")]
        with pytest.raises(RequestTimeout):
            queue.result(late, timeout=0.1)
        (task,) = queue.take(5)
        tasks = iter(queue)
        threading.Timer(0.05, queue.close).start()
        assert next(tasks, None) is None
        with pytest.raises(Closed):
            task.done()
        with pytest.raises(Closed):
            queue.put(b"x")


@pytest.mark.slow
def test_threads_share_a_queue(log: Log) -> None:
    log.create_topic("threads", partitions=3)
    done: list[bytes] = []

    def work(queue: Queue) -> None:
        for task in queue:
            with task:
                done.append(task.value)

    with log.queue("threads") as queue:
        threads = [threading.Thread(target=work, args=(queue,)) for _ in range(4)]
        for thread in threads:
            thread.start()
        ids = queue.put_many([b"%d" % each for each in range(3_000)])
        assert queue.result(ids[-1], PATIENCE_S) is None
        while queue.size():
            pass
        queue.close()
        for thread in threads:
            thread.join(PATIENCE_S)
    assert sorted(done) == sorted(b"%d" % each for each in range(3_000))


@pytest.mark.slow
def test_interrupt_at_any_point_loses_no_task(log: Log) -> None:
    log.create_topic("interrupts")
    number = 0

    def use(queue: Queue, got: list[bytes]) -> None:
        for task in queue:
            with task:
                got.append(task.value)
            if len(got) == 4:
                break
        for task in queue.take(2, timeout=PATIENCE_S):
            got.append(task.value)
            task.done()

    def run(steps: Steps | None) -> None:
        nonlocal number
        number += 1
        values = {b"%d-%d" % (number, each) for each in range(8)}
        got: list[bytes] = []
        with log.queue("interrupts", retry_delay=0) as queue:
            queue.put_many(values)
            try:
                if steps is None:
                    use(queue, got)
                else:
                    with steps:
                        use(queue, got)
            except Interrupted:
                pass
            while queue.size():
                try:
                    tasks = queue.take(3, timeout=0.05)
                except ProcessingFailed as error:
                    # The interrupt has made ``use`` drop tasks that it had taken.
                    if steps is None or "without settling it" not in str(error):
                        raise
                    continue
                for task in tasks:
                    with task:
                        got.append(task.value)
        assert set(got) == values

    for step in steps_of(lambda: run(None), about=40):
        steps = Steps(step)
        run(steps)


def test_tasks_of_several_partitions_end_while_a_thread_waits(log: Log) -> None:
    """While a thread waits for tasks, outcomes are sent by a timer with zero delay. On uvloop, the handle of
    such a timer has no ``when`` method, so the queue must not call that method.
    """
    log.create_topic("ends", partitions=3)
    with log.queue("ends") as queue:
        queue.put_many([b"%d" % each for each in range(30)], keys=[b"%d" % each for each in range(30)])
        tasks: list[Task] = []
        while len(tasks) < 30:
            tasks += queue.take(30)
        assert {task.partition for task in tasks} == {0, 1, 2}
        other = threading.Thread(target=queue.take)
        other.start()
        worker = queue._get_worker()
        until("the other thread waits", lambda: worker.has_waiters)
        together = threading.Event()
        queue._io.call_soon(together.wait)
        for task in tasks:
            task.done()
        together.set()
        queue.flush(PATIENCE_S)
        assert queue.size() == 0
        queue.put(b"one more")
        other.join(PATIENCE_S)


class Together(deque[Any]):
    """A deque whose ``append`` returns only when two threads have both appended, to force a race."""

    def __init__(self) -> None:
        super().__init__()
        self._both = threading.Barrier(2)

    def append(self, note: Any) -> None:
        super().append(note)
        self._both.wait(PATIENCE_S)


def settler_of(topic: str, call_soon: Any) -> Settler:
    """Return a Settler, which reports task outcomes, with a mock worker and no connection."""
    with patch.multiple("raftlog.queues.settling", Worker=MagicMock(), OutcomeWriter=MagicMock()):
        return Settler(QueueContext(MagicMock(), topic, QueueConfig(), call_soon), cast(Any, None))


def test_io_loop_is_notified_of_tasks_that_finish_concurrently(monkeypatch: pytest.MonkeyPatch) -> None:
    calls: list[Any] = []
    core = settler_of("both", calls.append)
    monkeypatch.setattr(core, "_pending_outcomes", Together())
    tasks = [Task("both", 0, offset, 0, None, b"", (), _owner=core) for offset in range(2)]
    threads = [threading.Thread(target=task.done) for task in tasks]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(PATIENCE_S)
    assert calls, "at least one thread should wake the I/O loop to collect the outcomes"


def test_io_loop_is_woken_once_for_tasks_that_finish_close_together(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Each wake-up of the I/O loop would take the GIL from the thread that processes the tasks."""
    calls: list[Any] = []
    core = settler_of("many", calls.append)
    soon = SimpleNamespace(send_soon=lambda: None, done=lambda *_: None)
    monkeypatch.setattr(core, "_acknowledgements", soon, raising=False)
    for offset in range(10):
        Task("many", 0, offset, 0, None, b"", (), _owner=core).done()
        for each in calls[offset:]:
            each()
    assert len(calls) == 1
    core.collect()
    Task("many", 0, 10, 0, None, b"", (), _owner=core).done()
    assert len(calls) == 2


def test_threads_started_during_an_outage_wait_for_their_own_timeouts(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr("raftlog.queues.core.MIN_OPEN_TIMEOUT_S", 0.0)
    monkeypatch.setattr("raftlog.queues.context.CALL_TIMEOUT_S", 0.05)
    with LocalCluster() as cluster, ThreadPoolExecutor(1) as pool:
        cluster.log.create_topic("away")
        cluster.kill_broker(0)
        with cluster.log.queue("away") as queue:
            iterating = pool.submit(list, queue)
            until("the worker logs that it is waiting", lambda: "waiting for the brokers" in caplog.text)
            assert queue.take(timeout=0) == []
        assert iterating.result(PATIENCE_S) == []


def test_invalid_arguments_are_named_in_the_error(log: Log) -> None:
    log.create_topic("wrong")
    soon: Any = "soon"
    with log.queue("wrong") as queue:
        with pytest.raises(ConfigError, match="count must be a positive integer, got 0"):
            queue.take(0)
        for wait in (queue.flush, partial(queue.result, "0-0-0")):
            with pytest.raises(ConfigError, match="timeout must be a number of seconds, got 'soon'"):
                wait(timeout=soon)


def test_a_leader_is_told_the_term_of_the_newest_task(monkeypatch: pytest.MonkeyPatch) -> None:
    """Tasks from terms 1 and 3 are acknowledged together. The acknowledgement must carry term 3, even though
    a task from term 1 finished last. Otherwise the leader would consider the task from term 3 lost.
    """
    told: list[Any] = []
    core = settler_of("terms", lambda _: None)
    monkeypatch.setattr(
        core, "_acknowledgements", SimpleNamespace(done=lambda *a: told.append(a)), raising=False
    )
    for offset, term in ((5, 1), (10, 3), (6, 1)):
        Task("terms", 0, offset, 0, None, b"", (), _term=term, _owner=core).done()
    core.collect()
    assert told == [(0, Runs([(5, 7), (10, 11)]), 3)]


def test_cpu_starved_worker_still_fetches_tasks_in_large_chunks(
    log: Log, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The time that a thread waits for the CPU must not be counted as the duration of its tasks."""
    log.create_topic("busy")
    waits = 0

    def wait_longer(register: Register, timeout: float | None) -> bool:
        nonlocal waits
        waits += 1
        names_match = block_until(register, timeout)
        threading.Event().wait(0.06)
        return names_match

    monkeypatch.setattr(sync_queue, "block_until", wait_longer)
    with log.queue("busy") as queue:
        queue.put_many([b""] * 1_000)
        for number, task in enumerate(queue, 1):
            task.done()
            if number == 1_000:
                break
    assert waits < 100


def test_tasks_that_arrive_after_a_wait_timed_out_wake_the_next_wait(log: Log) -> None:
    """The tasks are delivered to a receiver whose thread has already stopped waiting."""
    log.create_topic("late")
    with log.queue("late") as queue:
        receiver = TaskReceiver(queue._get_worker(), 1)
        gone = threading.Event()
        queue._io.call_soon(queue._core.settler.ask, receiver, gone.set)
        queue.put(b"x")
        assert gone.wait(PATIENCE_S)
        queue._wait(receiver, None)
        assert len(receiver.chunk.tasks) == 1


def test_queue_error_is_raised_in_waiting_threads(log: Log, monkeypatch: pytest.MonkeyPatch) -> None:
    log.create_topic("broken")
    with log.queue("broken") as queue:
        queue._get_worker()
        monkeypatch.setattr(queue._core.settler, "collect", lambda: 1 / 0)
        with pytest.raises(RaftlogError, match="cannot continue after an internal error: ZeroDivisionError"):
            queue.take()
        monkeypatch.undo()


@pytest.mark.slow
@pytest.mark.parametrize("order", ["partition", "none"])
def test_a_function_that_exits_ends_neither_the_worker_nor_other_handles(log: Log, order: Any) -> None:
    """The function runs on its own thread, where ``sys.exit`` could go unnoticed or stop the shared I/O
    thread.
    """
    source = f"exits-{order}"
    log.create_topic(source)
    with log.producer() as producer:
        producer.send(source, b"bad").result(PATIENCE_S)
        producer.send(source, b"good").result(PATIENCE_S)

        def work(record: Record) -> None:
            if record.value == b"bad":
                sys.exit("no such file")

        stats = log.process(source, None, "exits", work, until="end", order=order, retries=0).wait(PATIENCE_S)
        assert (stats.records_in, stats.dead_letters) == (2, 1)
        producer.send(source, b"goes on").result(PATIENCE_S)


@pytest.mark.skipif(not hasattr(os, "fork"), reason="needs fork")
@pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")
def test_a_forked_process_cannot_process_its_parents_tasks(log: Log) -> None:
    log.create_topic("forked")
    with log.queue("forked") as queue:
        queue.put_many([b"%d" % each for each in range(20)])
        tasks, done = iter(queue), 0
        for task in tasks:
            task.done()
            done += 1
            if done == 2:
                break
        (held,) = queue.take()
        reading, writing = os.pipe()
        child = os.fork()
        if child == 0:
            for use in (held.done, lambda: next(tasks), queue.take):
                try:
                    use()
                except UseAfterFork:
                    os.write(writing, b"refused ")
            del held
            os._exit(0)
        os.close(writing)
        os.waitpid(child, 0)
        assert os.read(reading, 1_000) == b"refused " * 3
        os.close(reading)
        held.done()
        for task in tasks:
            task.done()
            done += 1
            if done == 19:
                break
        queue.flush(PATIENCE_S)
        assert queue.size() == 0


def test_a_thread_and_the_loop_never_have_the_same_task() -> None:
    """The I/O loop may take back unstarted tasks at any point while the thread is iterating over them."""
    count = 200
    chunk = TaskChunk([Task("both", 0, offset, 0, None, b"", ()) for offset in range(count)])
    begun: list[int] = []
    back: list[int] = []
    has_ended = threading.Event()

    def take_back() -> None:
        while not has_ended.is_set():
            taken = chunk.take_back()
            back.extend(task.offset for task in taken[1:])
            chunk.tasks = chunk.tasks + taken[:1]

    interval = sys.getswitchinterval()
    sys.setswitchinterval(1e-6)
    other = threading.Thread(target=take_back)
    try:
        other.start()
        while chunk.at < len(chunk.tasks) or len(begun) + len(back) < count:
            begun.extend(task.offset for task in chunk)
    finally:
        has_ended.set()
        other.join()
        sys.setswitchinterval(interval)
    assert sorted(begun + back) == list(range(count))
