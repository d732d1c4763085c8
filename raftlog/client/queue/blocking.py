"""The blocking queue of tasks: how threads use and wait for ``client.queue``.

A thread hands tasks out to itself from its own chunk. The I/O thread fills the chunks, and tells the brokers
how tasks ended.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from functools import partial
from time import monotonic
from typing import Any, Generic

from raftlog.client.cluster.io_handle import IoHandle
from raftlog.client.cluster.process_client import Connects, ProcessClient
from raftlog.client.cluster.waiting import Deadline, Waiters, block_until
from raftlog.client.consumer.offsets import check_count, check_timeout
from raftlog.client.queue.aio_queue import ANSWER_S, flush_within, inspect_within, not_ended
from raftlog.client.queue.core import PUT_SETTINGS, QueueCore, id_of_put, ids_of_put
from raftlog.client.queue.running import STOP_S, THREADS, check_work
from raftlog.client.queue.taker import Taker
from raftlog.client.queue.task import Task, TaskDescription, TaskStatus
from raftlog.client.queue.work_threads import WorkThreads
from raftlog.client.queue.worker import Worker
from raftlog.client.sync.producer import Producer
from raftlog.config import QueueConfig
from raftlog.errors import Closed, RaftlogError
from raftlog.record.value_types import MaybeNone, ValueT
from raftlog.units import Span


class Queue(IoHandle[QueueCore], Generic[ValueT]):
    """A topic whose records are tasks: each goes to one worker, until it is done. Made by
    :meth:`raftlog.Log.queue`. Thread-safe, and picklable as the Log is."""

    def __init__(self, owner: Connects, client: ProcessClient, topic: str, config: QueueConfig) -> None:
        super().__init__("queue", owner, client)
        self._own(QueueCore(client.cluster, topic, config, self._io.call_soon))
        self._producer: Producer | None = None
        self._worker: Worker | None = None
        self._takers = threading.local()
        self._changed = Waiters()
        """Those of :meth:`work`."""

    def __reduce__(self) -> Any:
        return _queue_of, (self._owner, self._core.topic, self._core.config)

    def put(
        self,
        value: Any,
        key: Any = None,
        delay: Span = 0.0,
        headers: Iterable[tuple[str, bytes | None]] = (),
        *,
        priority: int = 0,
        id: str | None = None,
    ) -> str:
        """Add a task. It is synced on a majority of the brokers when this returns.

        Args:
            value: bytes, or an argument of the queue's ``serde``.
            key: bytes. Tasks of a key are in one partition; see the setting ``order``.
            delay: seconds before which it is not begun, or a time such as "2h".
            headers: pairs of (str, bytes or None).
            priority: from -100 to 100; with the setting ``order="priority"`` higher ones begin first.
            id: a text of your own. If a task of this id is not finished, or was put within the last day, this
                changes nothing.

        Returns:
            The task's id, for :meth:`result`, :meth:`status` and :meth:`cancel`.

        Raises:
            UnknownTopic, InvalidRecord, SerializationError, RecordTooLarge: there is no new task.
            DeliveryTimeout: there may be one. With ``id`` it is RequestTimeout or ConnectionLost.
        """
        self._check_open()
        record = self._core.record(value, key, delay, headers, priority)
        if id is not None:
            return self._io.call(self._core.put_once(id, record), keep=True)
        return id_of_put(self._writer().send(*record).result())

    def put_many(
        self,
        values: Iterable[Any],
        keys: Iterable[Any] | None = None,
        delay: Span = 0.0,
        *,
        priority: int = 0,
    ) -> list[str]:
        """Add many tasks, in much less time than one after another.

        Args:
            values: as for :meth:`put`.
            keys: as many keys; None: no task has one.
            delay, priority: as for :meth:`put`.

        Returns:
            The tasks' ids, in their order.
        """
        self._check_open()
        core = self._core
        if keys is None and not delay and not priority:
            encoded, now_ms = core.encode(values), core.now_ms()
            written = self._writer().send_batch(core.topic, encoded, timestamp_ms=now_ms)
            return ids_of_put(written.result(), now_ms)
        records, producer = core.records(values, keys, delay, priority), self._writer()
        sent = [producer.send(*record) for record in records]
        return [id_of_put(each.result()) for each in sent]

    def _writer(self) -> Producer:
        """What writes tasks, from the caller's thread: the fewer steps the loop has to take, the sooner a
        worker has them."""
        if not self._core.is_open:
            self._io.call(self._core.open())
        if self._producer is None:
            made = Producer(self._owner, self._owner._connected(), PUT_SETTINGS)
            self._core.own(made._core)
            self._producer = made
        self._producer._core.accumulator.inbox.check_may_block()
        return self._producer

    def __iter__(self) -> Iterator[Task[ValueT]]:
        """Task after task, for ever; ends when the queue is stopped or closed. Each thread has its own
        iterator."""
        self._check_open()
        try:
            worker = self._begin()
        except Closed:  # while it waited for brokers
            worker = None
        return iter(()) if worker is None else Tasks(self, worker)

    def take(self, count: int = 1, timeout: float | None = None) -> list[Task[ValueT]]:
        """Return tasks as soon as there are any; none once the queue is stopped.

        Args:
            count: at most so many.
            timeout: seconds, after which the list is empty; None: wait for ever. Leaders have 0.2 s to
                answer even if it is 0, and 5 s when the queue is opened.

        Raises:
            UnknownTopic, NeedsUpgrade, PermissionDenied: there is no such queue for you.
            Closed: the queue is closed.
        """
        self._check_open()
        deadline = Deadline(None if timeout is None else max(check_timeout(timeout), ANSWER_S))
        taker: Taker | None = getattr(self._takers, "own", None)
        if taker is None:
            worker = self._begin(deadline.left())
            if worker is None:
                return []
            taker = self._takers.own = Taker(worker, 1)
        taker.room = check_count(count, "count")
        while not self._core.is_stopped:
            chunk = taker.chunk
            at, all_tasks = chunk.at, chunk.tasks
            tasks = all_tasks[at : at + count]
            for task in tasks:
                self._core.prepare(task)
            taken = [task for task in tasks if not task.is_lost and not task.is_over]
            chunk.at = at + len(tasks)
            if chunk.tasks is not all_tasks:  # see Chunk
                chunk.at = at
                continue
            if taken:  # now the caller has them: nothing is called from here on
                return taken
            if deadline.over():
                return []
            self._wait(taker, deadline.left())
        self._takers.own = None  # what it was about to begin goes back, too
        return []

    def work(
        self, fn: Callable[[Task[ValueT]], Any], threads: int = THREADS, stop_timeout: Span | None = STOP_S
    ) -> int:
        """Call ``fn(task)`` for task after task, until the queue is stopped.

        What it returns is the task's result. If it raises, ``sys.exit`` included, the task is tried again as
        after ``with task``; it may also end the task itself. An ``async`` function runs on one event loop
        beside the threads, and is cancelled when its task is. A task that has lost two workers runs alone.

        In the main thread, SIGTERM and Ctrl-C call :meth:`stop` until this returns, and a further Ctrl-C
        gives all tasks back and raises KeyboardInterrupt. In other threads signals are left alone. Stopping
        costs no attempt, also not that of a task which raises meanwhile.

        Args:
            fn: takes a :class:`raftlog.Task`.
            threads: how many tasks run at a time.
            stop_timeout: seconds that running tasks have after :meth:`stop`; None: as long as they take. Then
                others begin them anew. Here ``task.is_lost`` is set, and ``async`` functions are cancelled;
                others go on until they return or the process ends.

        Returns:
            How many tasks were not done within ``stop_timeout``.

        Raises:
            ConfigError: an argument is wrong.
            UnknownTopic, NeedsUpgrade, PermissionDenied: there is no such queue for you, or not any more.
            RequestTimeout: 2 s after ``stop_timeout`` the brokers have not committed how all tasks ended.
        """
        self._check_open()
        stop_s = check_work(fn, threads, stop_timeout)
        return WorkThreads(self, fn, threads).run(stop_s)

    def _iteration(self) -> tuple[Iterator[Task], Taker] | None:
        """An iterator, and its taker; None: the queue is stopped."""
        self._check_open()
        worker = self._begin()
        if worker is None:
            return None
        tasks = Tasks(self, worker)
        return tasks, tasks._taker

    def stop(self) -> None:
        """Begin no more tasks, for good: iterations and :meth:`take` end, and what this process has fetched
        ahead goes to others at once, with no attempt counted. Tasks that have begun are ended as usual, and
        all else that the queue does still works.

        This does not wait. Any thread may call it, and a signal handler, also when the queue is closed.
        """
        self._core.stop()
        self._changed.wake()

    @property
    def is_stopped(self) -> bool:
        """Whether :meth:`stop` was called."""
        return self._core.is_stopped

    def _begin(self, timeout: float | None = None) -> Worker | None:
        """The worker; None: the brokers have not answered in time, or the queue is stopped."""
        if self._worker is None or self._worker.is_outdated:
            self._worker = self._io.call(self._core.worker_within(timeout))
        return self._worker

    def _wait(self, taker: Taker, timeout: float | None) -> None:
        """Wait until the taker has tasks. If the thread is interrupted, it finds them the next time."""
        worker, io, core = self._begin(timeout), self._io, self._core
        if worker is None:
            return

        def register(callback: Any) -> Any:
            io.call_soon(core.ask, taker, callback)
            return partial(io.call_soon, worker.stop_asking, taker)

        block_until(register, timeout)
        error, taker.error = taker.error, None
        if error is not None:
            raise error

    def result(self, task_id: str, timeout: float | None = None) -> ValueT | MaybeNone:
        """Wait until a task has ended, and return its result, from any process.

        Args:
            task_id: what :meth:`put` has returned.
            timeout: seconds; None: as long as it takes.

        Returns:
            ``task.result`` as its worker has set it; None if it has not.

        Raises:
            TaskFailed: it has failed for good. TaskCancelled: somebody has cancelled it.
            UnknownTask, ConfigError: there is no task of that id, or its result has expired.
            RequestTimeout: it has not ended in time.
        """
        self._check_open()
        check_timeout(timeout)
        try:
            value = self._io.call(self._core.result(task_id), timeout)
        except TimeoutError as error:
            if isinstance(error, RaftlogError):
                raise
            raise not_ended(task_id, timeout) from None
        return self._core.read_result(value)

    def status(self, task_id: str) -> str:
        """What is known of a task: "waiting", "running", "delayed" or "finished". A task is finished, too,
        when it was cancelled or has become a dead letter; :meth:`inspect` tells these apart.

        Raises:
            UnknownTask, ConfigError: there is no task of that id.
        """
        return self.describe(task_id).state

    def describe(self, task_id: str) -> TaskDescription:
        """As :meth:`status`, and how often the task has failed: ``(state, failed)``."""
        self._check_open()
        return self._io.call(self._core.describe(task_id))

    def inspect(self, task_id: str, timeout: float | None = None) -> TaskStatus:
        """What a task does, how far it has come, or how it has ended. This does not wait for its end.

        Args:
            task_id: what :meth:`put` has returned.
            timeout: seconds; None: as long as it takes. If a worker was killed amid a transaction, how later
                tasks have ended is known only when that is over.

        Raises:
            UnknownTask, ConfigError: there is no task of that id.
            RequestTimeout: it is not known in time.
        """
        self._check_open()
        return self._io.call(inspect_within(self._core, task_id, timeout))

    def cancel(self, task_id: str) -> bool:
        """Finish a task before it is done. Nobody begins it any more; a worker that has it already learns
        from ``task.is_lost`` that its work is in vain.

        Returns:
            False if it was finished before.

        Raises:
            UnknownTask, ConfigError: there is no task of that id.
        """
        self._check_open()
        return self._io.call(self._core.cancel(task_id), keep=True)

    def create(self) -> None:
        """Create the queue and its topics of results and dead letters, unless they exist. They are created
        when somebody needs them, too: call this for workers and callers who may not do that.

        Raises:
            UnknownTopic: there is no topic of tasks.
            PermissionDenied: this user may not do it either.
        """
        self._check_open()
        self._io.call(self._core.create())

    def size(self) -> int:
        """How many tasks are not finished: those that wait, run, or are delayed."""
        self._check_open()
        return self._io.call(self._core.size())

    def flush(self, timeout: float | None = None) -> None:
        """Wait until the brokers have committed how all tasks have ended that are done by now.

        Args:
            timeout: seconds; None: as long as it takes.

        Raises:
            RequestTimeout: some are still under way, and continue.
            PermissionDenied: the user may not write how a task has ended, so that one is given back.
        """
        self._check_open()
        self._io.call(flush_within(self._core, timeout))

    def close(self) -> None:
        """Flush, and give back the tasks that are not done. Closing twice does nothing.

        If the calling thread is interrupted, closing continues in the background.
        """
        super().close()

    def _about(self) -> str:
        return f" {self._core.topic!r}"


class Tasks(Iterator[Task]):
    """The iterator over a queue."""

    __slots__ = ("_prepares", "_queue", "_taker")

    def __init__(self, queue: Queue, worker: Worker) -> None:
        self._queue = queue
        self._prepares = queue._core.config.serde is not None
        self._taker = Taker(worker)

    def __next__(self) -> Task:
        queue, taker, core = self._queue, self._taker, self._queue._core
        while queue._usable and not core.is_stopped:
            chunk = taker.chunk
            at, tasks = chunk.at, chunk.tasks
            if at < len(tasks):
                if not at:
                    taker.began_at = monotonic()
                task = tasks[at]
                if task.is_lost or (self._prepares and not core.prepare(task)):
                    chunk.at = at + 1
                    continue
                if chunk.may_begin(task):
                    if chunk.at == at:  # else a signal handler has taken it
                        chunk.at = at + 1  # now the caller has it: nothing is called from here on
                        if chunk.tasks is tasks:
                            return task
                        chunk.at = at  # see Chunk
                    continue
            taker.measure(monotonic())
            try:
                queue._wait(taker, None)
            except Closed:
                break
        with suppress(Closed):
            queue._check_open()  # it may be another process's
        raise StopIteration


def _queue_of(owner: Any, topic: str, config: QueueConfig) -> Queue:
    """The same queue in another process."""
    made: Queue = owner._queue(topic, config)
    return made
