"""The queue implementation that the blocking and asyncio handles share.

Everything runs on one event loop, except the methods that settle a task. Any thread may call those: they
append the outcome to a deque, which the event loop drains.
"""

from __future__ import annotations

import asyncio
import itertools
import logging
import math
import os
import weakref
from collections import deque
from collections.abc import Callable, Coroutine, Iterable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from operator import attrgetter
from typing import Any, Final, TypeAlias

import msgspec

from raftlog.client.admin.methods import CALL_TIMEOUT_S
from raftlog.client.admin.transactions import TransactionAdmin
from raftlog.client.cluster.cluster_client import ClusterClient
from raftlog.client.cluster.metadata_cache import PartitionView, TopicView
from raftlog.client.cluster.retry import is_retriable, retry
from raftlog.client.processing.dead_letters import (
    DeadLetterTopics,
    dead_letter,
    dead_letter_topic_for,
    format_error,
)
from raftlog.client.processing.work import Output
from raftlog.client.producer.core import ProducerCore
from raftlog.client.producer.transaction_manager import FinishedTasks, TaskOwner
from raftlog.client.queue.custom_ids import find_by_custom_id, is_valid_custom_id, put_once
from raftlog.client.queue.outcomes import (
    ACK_LINGER_S,
    ORDERED_ACK_LINGER_S,
    SMALL_RESULT_BYTES,
    Acknowledgements,
    TaskCompletion,
    TransactionalFinisher,
)
from raftlog.client.queue.receiver import TaskReceiver
from raftlog.client.queue.results import EXPIRED, Results, ResultTopic, unknown_task
from raftlog.client.queue.state_queries import TaskStateQueries
from raftlog.client.queue.task import HeldTask, Task, TaskDescription, TaskId, TaskStatus
from raftlog.client.queue.task_ids import TaskIds
from raftlog.client.queue.worker import Worker
from raftlog.config import KIB, ProducerConfig, QueueConfig
from raftlog.errors import (
    Busy,
    Closed,
    ConfigError,
    DeserializationError,
    IncompatibleVersion,
    InvalidRecord,
    InvalidTopic,
    NeedsUpgrade,
    PermissionDenied,
    RaftlogError,
    SerializationError,
    TaskLost,
    UnknownTopic,
    UseAfterFork,
)
from raftlog.net.network import ignore_exception
from raftlog.net.rpc_queues import (
    FINISHED,
    NO_WORKER,
    OPEN,
    AlterQueueRequest,
    DescribeQueuesRequest,
    TaskRow,
    transactional_id_of,
)
from raftlog.record.rows import as_bytes
from raftlog.record.runs import Runs
from raftlog.record.task_records import CANCELLED, DONE, DUE_HEADER, FAILED, PRIORITY_HEADER, PRIORITY_MAX
from raftlog.record.types import BatchRange, Record, RecordMetadata
from raftlog.util.names import validate_topic_name
from raftlog.util.units import Span, seconds_of

log = logging.getLogger("raftlog.client")

PUT_SETTINGS: Final = ProducerConfig(batch_bytes=16 * KIB)
"""The settings of the producer that writes tasks. Batches are kept small, because a worker that receives one
task of a batch has to download the whole batch.
"""
Header: TypeAlias = tuple[str, bytes | None]
DELAY_MAX_S: Final = 3600.0
"""Maximum backoff before a task is retried. An explicit delay passed to ``retry`` is not capped."""
CLOSE_TIMEOUT_S: Final = 30.0
"""How long ``close`` waits for the brokers to commit the remaining task outcomes."""
MIN_OPEN_TIMEOUT_S: Final = 5.0
"""Minimum time allowed for opening a queue, so that a missing topic is reported even if the caller's timeout
is very short.
"""
RESULT_BYTES_MAX: Final = 64 << 20
"""The process starts no new tasks while more than this many bytes of task results are waiting to be
written.
"""
_DELAY_LIMIT_S: Final = 10 * 365 * 86_400
_offset_of: Final = attrgetter("offset")
_TRACEBACKS_MAX: Final = 20
"""Only this many task failures are logged with a traceback. Later ones get a single line."""


class QueueCore:
    """Implements a task queue on the running event loop, for one blocking or asyncio queue handle.

    Args:
        cluster: the cluster client.
        topic: the name of the topic that holds the tasks.
        config: the queue's settings.
        call_soon: schedules a callback on the event loop, and may be called from any thread.
    """

    def __init__(
        self, cluster: ClusterClient, topic: str, config: QueueConfig, call_soon: Callable[..., object]
    ) -> None:
        self.topic: Final = topic
        self.config: Final = config
        self._keeps_results: Final = config.results == "keep"
        self._cluster = cluster
        self._call_soon = call_soon
        self._pending_outcomes: deque[tuple[Task, Callable[[Task], None] | None]] = deque()
        """Tasks that user code has settled (finished, retried, released or failed), and that the event loop
        has yet to process.

        Each item pairs a task with the function that applies its outcome. The function is None for a task
        that is done and has no result.
        """
        self._collect_count = 0
        """The number of times that :meth:`collect` has processed the pending task outcomes. Threads use it to
        tell whether they must schedule another call.
        """
        self._collect_scheduled_at = -1
        """The value of ``_collect_count`` when :meth:`collect` was last scheduled. It prevents duplicate
        scheduling.

        A thread sets this value only after it has scheduled the call. If the thread is interrupted between
        the two steps, the next thread schedules the call again.
        """
        self._dropped_tasks: deque[HeldTask] = deque()
        self._open_task: asyncio.Task[TopicView] | None = None
        self._view: TopicView | None = None
        self._opened_partitions = 0
        """The number of partitions in which the queue has been opened."""
        self._worker: Worker | None = None
        self._acknowledgements: Acknowledgements
        self._finisher: TransactionalFinisher | None = None
        self._cancel_finisher: TransactionalFinisher | None = None
        self._writers: list[ProducerCore] = []
        self._results: Results | None = None
        self._state_queries = TaskStateQueries(cluster, config.group)
        self._tasks_with_new_progress: set[Task] = set()
        """Tasks with a progress update that the event loop has not processed yet."""
        self._ids: TaskIds
        self._result_topic: ResultTopic
        self._dead_letters: DeadLetterTopics
        self._unwritten_result_sizes: dict[Task, int] = {}
        """Maps each task whose result is still being written to the size of that result in bytes."""
        self._unwritten_bytes = 0
        self._background_tasks: set[asyncio.Task[None]] = set()
        """Background asyncio tasks that prepare dead letters and results."""
        self._traceback_counter = itertools.count(1)
        self._has_warned = False
        self._permission_error: PermissionDenied | None = None
        """The PermissionDenied error that prevented a task's outcome from being written. The next
        :meth:`flush` raises it.
        """
        self.is_stopped = False
        """True once :meth:`stop` has been called. The process then starts no new tasks."""
        self._worker_wait_timeouts: set[asyncio.Timeout] = set()
        self._is_closed = False
        self._is_inherited = False
        """True in a forked child process, where this object still belongs to the parent."""
        _cores.add(self)

    # -- opening ---------------------------------------------------------------------------------------------

    async def open(self) -> TopicView:
        """Look up the topic, and make sure that the queue exists in all of its partitions.

        Raises:
            UnknownTopic, InvalidTopic, NeedsUpgrade, ConnectionLost, RequestTimeout.
        """
        if self._is_closed:
            raise Closed("the queue is closed")
        if self._open_task is None or (self._open_task.done() and not self.is_open):
            self._open_task = asyncio.get_running_loop().create_task(self._open())
            self._open_task.add_done_callback(ignore_exception)
        opening = self._open_task
        if not opening.done():
            # Unlike a plain await, this does not cancel the shared task if this caller times out.
            await asyncio.wait([opening])
        # The queue was closed during the wait. Raise, because anything that the caller started now would
        # never be cleaned up.
        if self._is_closed:
            raise Closed("the queue is closed")
        return opening.result()

    @property
    def is_open(self) -> bool:
        """Whether the queue is open in all current partitions and its topic has not been deleted. Safe to
        read from any thread.
        """
        view = self._view
        return (
            view is not None
            and len(view.partitions) == self._opened_partitions
            and not view.partitions[0].deleted
        )

    async def _open(self) -> TopicView:
        began_ms = self.now_ms()
        view = await self._cluster.topic(self.topic, timeout=CALL_TIMEOUT_S)
        if view.internal:
            raise InvalidTopic(f"topic {self.topic!r} is internal and cannot be used as a task queue")
        is_new, count = view is not self._view, len(view.partitions)
        try:
            await self._open_in(view.partitions[0 if is_new else self._opened_partitions :])
        # This user may add tasks but may not create the queue. The workers will create it instead.
        except PermissionDenied:
            pass
        except UnknownTopic:  # the metadata cache held a topic that has since been deleted
            return await self._open()
        if is_new:
            self._ids = TaskIds(self._cluster, view, began_ms)
            self._result_topic = ResultTopic(self._cluster, view)
            self._dead_letters = DeadLetterTopics(self._cluster, (self.topic,))
            results, self._results = self._results, None
            if results is not None:
                self._cluster.spawn(results.close())
            cancel_finisher, self._cancel_finisher = self._cancel_finisher, None
            if cancel_finisher is not None:
                self._cluster.spawn(cancel_finisher.finish())
        self._view, self._opened_partitions = view, count
        return view

    async def _open_in(self, partitions: Iterable[PartitionView]) -> None:
        """Make sure that the queue exists in these partitions."""
        requests = [
            self._cluster.call_leader(
                each,
                AlterQueueRequest(each.topic_id, each.index, self.config.group, OPEN),
                timeout=CALL_TIMEOUT_S,
            )
            for each in partitions
        ]
        if not all(answer.keeps for answer, _ in await asyncio.gather(*requests)):
            log.warning(
                "retention can delete unfinished tasks of queue %s of topic %s, because this user may "
                "only read the topic: to protect them, call queue.create() as a user who may write to it",
                self.config.group,
                self.topic,
            )

    async def create(self) -> None:
        """Create the queue and its result and dead-letter topics, unless they already exist."""
        await self._open_in((await self.open()).partitions)
        if self._keeps_results:
            await self._result_topic.create()
        await self._dead_letters.create(self.config.dead_letters or dead_letter_topic_for(self.topic))

    async def worker(self) -> Worker:
        """Return the worker that fetches tasks for this process, creating it if needed.

        If the brokers are unreachable, wait for them indefinitely, just as a running worker does.

        Raises:
            UnknownTopic, InvalidTopic, NeedsUpgrade, Closed.
        """
        view = await retry(
            self.open, random=self._cluster.runtime.random, deadline=math.inf, retriable=self._is_outage
        )
        if self._worker is None or self._worker.is_outdated:
            self._discard_old_worker()
            config = self.config
            self._worker = Worker(
                self._cluster,
                view,
                config,
                returns=self,
                owner=self,
                call_soon=self._call_soon,
            )
            linger_s = ORDERED_ACK_LINGER_S if config.order == "key" else ACK_LINGER_S
            self._acknowledgements = Acknowledgements(
                self._cluster, view, config.group, self._worker, self, linger_s
            )
        return self._worker

    async def worker_within(self, timeout: float | None) -> Worker | None:
        """Return the :meth:`worker`, or None if the queue is stopped or the timeout expires. The timeout is
        raised to at least :data:`MIN_OPEN_TIMEOUT_S`.
        """
        if self.is_stopped:
            return None
        with suppress(TimeoutError):
            async with asyncio.timeout(
                None if timeout is None else max(timeout, MIN_OPEN_TIMEOUT_S)
            ) as waiting:
                self._worker_wait_timeouts.add(waiting)
                try:
                    worker = await self.worker()
                finally:
                    self._worker_wait_timeouts.discard(waiting)
                return None if self.is_stopped else worker
        return None

    def stop(self) -> None:
        """Stop starting new tasks. Thread-safe, and safe to call from a signal handler."""
        self.is_stopped = True
        if not (self._is_closed or self._is_inherited):
            self._call_soon(self._stop)

    def _stop(self) -> None:
        for waiting in self._worker_wait_timeouts:
            if not waiting.expired():
                waiting.reschedule(asyncio.get_running_loop().time())
        if self._worker is not None and not self._is_closed:
            self._worker.stop()
            self._acknowledgements.send()

    def _is_outage(self, error: BaseException) -> bool:
        if is_retriable(error):
            log.warning(
                "queue %s of topic %s is waiting for the brokers: %s", self.config.group, self.topic, error
            )
        return is_retriable(error)

    def _discard_old_worker(self) -> None:
        """Discard the previous worker and its tasks, if any, because the topic was deleted and recreated."""
        worker, finisher, self._finisher = self._worker, self._finisher, None
        self._unwritten_result_sizes.clear()
        self._unwritten_bytes = 0
        if worker is not None:
            worker.lose_all()
            self._cluster.spawn(worker.close())
        if finisher is not None:
            self._cluster.spawn(finisher.stop())

    # -- adding tasks ----------------------------------------------------------------------------------------

    def own(self, producer: ProducerCore) -> None:
        """Take ownership of a producer that writes tasks, so that it is closed with the queue.
        Thread-safe.
        """
        producer.has_owner = True
        self._writers.append(producer)

    def now_ms(self) -> int:
        """Return the wall-clock time in milliseconds since the epoch."""
        return self._cluster.runtime.wall_ms()

    def record(
        self,
        value: Any,
        key: Any = None,
        delay: Span = 0.0,
        headers: Iterable[Header] = (),
        priority: int = 0,
    ) -> tuple[str, bytes | None, Any, Iterable[Header]]:
        """Build the record for a task, as (topic, value, key, headers). Thread-safe.

        Raises:
            ConfigError, InvalidRecord, SerializationError: an argument is invalid or cannot be serialised.
        """
        delay = _seconds(delay)
        if delay:
            due_ms = self.now_ms() + int(delay * 1000)
            headers = (*headers, (DUE_HEADER, b"%d" % due_ms))
        if priority:
            self._check_priority(priority)
            headers = (*headers, (PRIORITY_HEADER, b"%d" % priority))
        return self.topic, self._encode(value, "a task"), key, headers

    def _check_priority(self, priority: Any) -> None:
        if not isinstance(priority, int) or abs(priority) > PRIORITY_MAX:
            raise ConfigError(
                f"priority must be an integer from -{PRIORITY_MAX} to {PRIORITY_MAX}, got {priority!r}"
            )
        if self.config.order != "priority":
            raise ConfigError(
                f"priority={priority} would be ignored, because the queue has order={self.config.order!r}",
                hint='open the queue with order="priority", both here and in its workers',
            )

    async def put_once(self, task_id: str, record: tuple[str, bytes | None, Any, Iterable[Header]]) -> str:
        """Write a record built by :meth:`record`, unless a task with this id already exists."""
        await put_once(self._cluster, await self.open(), task_id, *record[1:])
        return task_id

    def records(
        self, values: Iterable[Any], keys: Iterable[Any] | None, delay: Span, priority: int
    ) -> list[tuple[str, bytes | None, Any, Iterable[Header]]]:
        """Build the records for many tasks. See :meth:`record`."""
        given, delay = list(_check_is_list(values, "values")), _seconds(delay)
        keyed = [None] * len(given) if keys is None else list(_check_is_list(keys, "keys"))
        if len(keyed) != len(given):
            raise InvalidRecord(f"expected one key per task, got {len(given)} tasks and {len(keyed)} keys")
        return [self.record(value, key, delay, (), priority) for value, key in zip(given, keyed, strict=True)]

    def encode(self, values: Iterable[Any]) -> list[bytes | None]:
        """Serialise the values of many tasks. Thread-safe.

        Raises:
            InvalidRecord, SerializationError: one of the values cannot be serialised.
        """
        return [self._encode(value, "a task") for value in _check_is_list(values, "values")]

    def _encode(self, given: Any, what: str) -> bytes | None:
        """Serialise a task's value or its result.

        Raises:
            InvalidRecord, SerializationError: the value cannot be serialised.
        """
        serde = self.config.serde
        if serde is None:
            if given is None or isinstance(given, (bytes, bytearray, memoryview)):
                return None if given is None else bytes(given)
            raise InvalidRecord(
                f"{what} must be bytes, got {type(given).__name__}",
                hint="pass bytes, or pass a serde such as raftlog.serde.json to log.queue",
            )
        try:
            return as_bytes(serde.serialize(given), f"serialised {what}")
        except Exception as error:  # user code may raise anything
            raise SerializationError(f"cannot serialise {what} of queue {self.topic!r}: {error!r}") from error

    # -- settling tasks, from any thread ---------------------------------------------------------------------

    def _add_outcome(self, task: Task, end: Callable[[Task], None] | None) -> None:
        if task.is_over:
            return
        if self._is_inherited:
            raise UseAfterFork(
                "cannot settle this task in a forked child: it belongs to the parent process",
                hint="settle the task in the parent process",
            )
        if self._is_closed:
            raise Closed(
                "cannot settle this task: the queue is closed, and the task has been released to other "
                "workers"
            )
        self._pending_outcomes.append((task, end))
        task.is_over = True
        worker = self._worker
        if end is None and worker is not None and worker.marks.is_used and not task.is_lost:
            worker.marks.done.append(task)
        collect_count = self._collect_count
        if end is not None:
            # Collect immediately: a caller may be waiting for the result, or a worker for the retry.
            self._call_soon(self.collect)
        elif self._collect_scheduled_at != collect_count:
            self._call_soon(self._collect_soon)
            self._collect_scheduled_at = collect_count

    def finish(self, task: Task, result: Any) -> None:
        """Mark a task as done, with an optional result."""
        if result is None or not self._keeps_results:
            self._add_outcome(task, None)
            return
        self._add_outcome(task, partial(self._finish_with_result, self._encode(result, "the result") or b""))

    def give_back(self, task: Task, delay: Span | None, *, counts: bool) -> None:
        """Return a task to the queue. If ``counts`` is true, count a failed attempt, and dead-letter the task
        if it has no retries left.
        """
        delay = None if delay is None else _seconds(delay)
        if not counts:
            self._add_outcome(task, partial(self._release_task, 0, delay or 0.0))
        elif task.failed >= self.config.retries:
            self.fail(task, "the task has no retries left")
        else:
            pause = min(self.config.retry_delay * 2**task.failed, DELAY_MAX_S) if delay is None else delay
            self._add_outcome(task, partial(self._release_task, 1, pause))

    def fail(self, task: Task, why: str | BaseException, dead_letters: str | None = None) -> None:
        """Fail a task permanently and move it to a dead-letter topic."""
        if dead_letters is not None:
            validate_topic_name(dead_letters)
        error = why if isinstance(why, BaseException) else RaftlogError(why or "the worker gave up")
        self._add_outcome(task, partial(self._begin_dead_letter, error, dead_letters))

    def raised(self, task: Task, error: Exception) -> None:
        """Log an exception raised while processing a task, then retry or dead-letter the task."""
        has_traceback = next(self._traceback_counter) <= _TRACEBACKS_MAX
        log.warning("%r failed: %s", task, format_error(error), exc_info=error if has_traceback else None)
        if task.failed >= self.config.retries:
            self.fail(task, error)
        else:
            self.give_back(task, None, counts=True)

    def progressed(self, task: Task) -> None:
        """Schedule a report of the task's latest progress to its partition leader."""
        if not (self._is_inherited or self._is_closed or task in self._tasks_with_new_progress):
            self._tasks_with_new_progress.add(task)
            self._call_soon(self._report_progress, task)

    def _report_progress(self, task: Task) -> None:
        self._tasks_with_new_progress.discard(task)
        if self._worker is not None and not (task.is_lost or task.is_over or self._is_closed):
            self._worker.reports.progress(task)

    def dropped(self, task: HeldTask) -> None:
        """Retry a task that was garbage-collected without being settled. Safe to call from ``__del__``, at
        any point in any thread.
        """
        if not self._is_inherited:
            self._dropped_tasks.append(task)
            self._call_soon(self.collect)

    def prepare(self, task: Task) -> bool:
        """Deserialise a task's value in place. If that fails, dead-letter the task and return False."""
        serde = self.config.serde
        if serde is None or task._raw is not None or task.value is None:
            return True
        raw = task.value
        try:
            msgspec.structs.force_setattr(task, "value", serde.deserialize(raw))
        except Exception as error:  # noqa: BLE001  user code may raise anything
            self.fail(task, DeserializationError(f"cannot deserialise {task!r}: {error!r}"))
            return False
        task._raw = raw
        return True

    # -- settling tasks, on the event loop -------------------------------------------------------------------

    def ask(self, receiver: TaskReceiver, arrived: Callable[[], object]) -> None:
        """Request tasks for a receiver (a thread or asyncio task that processes tasks). Call ``arrived`` when
        the receiver has tasks or an error.

        This method also processes the pending task outcomes. A thread may have been interrupted after it
        added an outcome, but before it scheduled :meth:`collect`.
        """
        assert self._worker is not None, "a receiver cannot exist without a worker"
        receiver.arrived = arrived
        try:
            # The order matters. Outcomes of finished tasks are sent without delay only if a receiver is
            # waiting for tasks, so register this receiver as waiting before collecting them.
            self._worker.ask(receiver)
            self.collect()
            self._acknowledgements.send_if_receiver_waits()
        # The event loop would only log the error, and the thread would wait forever.
        except Exception as bug:
            log.exception("internal error in queue %s of topic %s", self.config.group, self.topic)
            receiver.error = RaftlogError(f"the queue cannot continue after an internal error: {bug!r}")
            receiver.wake()

    def _collect_soon(self) -> None:
        """Schedule a single :meth:`collect` call for all tasks that finish within a short interval.

        One call per task would keep taking the GIL from the threads that process tasks.
        """
        self._acknowledgements.send_soon()

    def collect(self) -> None:
        """Process the pending task outcomes, and queue them for sending to the brokers."""
        # Increment before draining the outcomes, so that a thread that adds one from now on schedules another
        # call of this method.
        self._collect_count += 1
        outcomes = self._pending_outcomes
        done: dict[int, list[Task]] = {}
        while outcomes:
            task, end = outcomes.popleft()
            if task.is_lost:
                continue
            if end is None:
                done.setdefault(task.partition, []).append(task)
            else:
                end(task)
        for partition, tasks in done.items():
            newest = max(tasks, key=_offset_of)
            self._acknowledgements.done(partition, Runs.of(map(_offset_of, tasks)), newest._term)
        while self._dropped_tasks:
            self._retry_dropped(self._dropped_tasks.popleft())

    def _retry_dropped(self, task: HeldTask) -> None:
        """Retry a task that user code dropped without settling it, by mistake or because it was
        interrupted.
        """
        if self._worker is None or task.offset not in self._worker.held.get(task.partition, {}):
            return
        if not self._has_warned:
            self._has_warned = True
            log.warning(
                "a task of %s was dropped without being settled, and will be retried: wrap the work in "
                "`with task:`, or call task.done()",
                self.topic,
            )
        delay = min(self.config.retry_delay * 2**task.failed, DELAY_MAX_S)
        self._acknowledgements.returned(task, task.failed + 1, int(delay * 1000))

    def _release_task(self, failures: int, delay: float, task: Task) -> None:
        if task.is_lost:
            return
        self._acknowledgements.returned(task._held, task.failed + failures, int(delay * 1000))

    def _finish_with_result(self, value: bytes, task: Task) -> None:
        self._unwritten_result_sizes[task] = len(value)
        self._add_unwritten_bytes(len(value))
        if self._result_topic.is_known:
            self._send_result(task, value)
        else:
            self._spawn(self._create_and_send_result, task, value)

    def _send_result(self, task: Task, value: bytes) -> None:
        assert self._worker is not None, "a task cannot exist without a worker"
        if self._worker.takes_results and len(value) <= SMALL_RESULT_BYTES and not task.is_lost:
            self._acknowledgements.done_with_result(task, value)
        else:
            self.result_rejected(task, value)

    def result_acknowledged(self, task: Task) -> None:
        """Subtract a task's result from the bytes that are waiting to be written, because the partition
        leader has responded to it.
        """
        self._add_unwritten_bytes(-self._unwritten_result_sizes.pop(task, 0))

    def result_rejected(self, task: Task, value: bytes) -> None:
        """Write a task's result in a transaction. This is the fallback when the task's leader cannot accept
        the result together with the acknowledgement.
        """
        if not self._result_topic.is_known:
            self._spawn(self._create_and_send_result, task, value)
            return
        outputs = [self._result_topic.output(_id_of(task), DONE, value)]
        self._write(task, outputs, partial(self._replace_rejected_result, task, outputs))

    def _add_unwritten_bytes(self, size: int) -> None:
        """Adjust the total size of the task results that are waiting to be written. ``size`` may be negative.

        No new tasks are started while the total exceeds :data:`RESULT_BYTES_MAX`.
        """
        assert self._worker is not None, "a task cannot exist without a worker"
        self._unwritten_bytes += size
        self._worker.hold(is_full=self._unwritten_bytes > RESULT_BYTES_MAX)

    async def _create_and_send_result(self, task: Task, value: bytes) -> None:
        try:
            await self._result_topic.create()
        except RaftlogError as error:
            log.error("the result of %r cannot be written: %s", task, error)
            self._add_unwritten_bytes(-self._unwritten_result_sizes.pop(task, 0))
            self._return_unsettled(task, error)
            return
        self._send_result(task, value)

    def forget_results(self) -> None:
        """Forget that the result topic exists, because it was deleted. Its next use recreates it."""
        self._result_topic.forget()

    async def _recreate_topics(self, outputs: Sequence[Output]) -> Sequence[Output]:
        """Recreate the topics to which these records (results or dead letters) go, because one of the topics
        was deleted.
        """
        self._result_topic.forget()
        self._dead_letters.forget()
        for topic in {each.topic for each in outputs} - {self._result_topic.name, None}:
            await self._dead_letters.create(str(topic))
        if self._keeps_results:
            await self._result_topic.create()
        return outputs

    async def _replace_rejected_result(
        self, task: Task, outputs: Sequence[Output], error: RaftlogError
    ) -> Sequence[Output]:
        """Return the records to write in place of a task's result, which the brokers have rejected.

        If the result topic was deleted, recreate it and return the result again. After any other error, fail
        the task and return its dead letter.
        """
        if isinstance(error, UnknownTopic):
            return await self._recreate_topics(outputs)
        log.error("the result of %r cannot be written: %s", task, error)
        return await self._dead_letter_outputs(task, error)

    def _begin_dead_letter(self, error: BaseException, topic: str | None, task: Task) -> None:
        self._spawn(self._write_dead_letter, task, error, topic)

    async def _write_dead_letter(self, task: Task, error: BaseException, topic: str | None) -> None:
        try:
            outputs = await self._dead_letter_outputs(task, error, topic)
        except RaftlogError as failure:
            log.error("cannot write the dead letter for %r now: %s", task, failure)
            self._return_unsettled(task, failure)
            return
        log.warning("%r is being dead-lettered: %s", task, format_error(error))
        self._write(task, outputs, partial(self._fix_rejected_dead_letter, task, outputs))

    async def _dead_letter_outputs(
        self, task: Task, error: BaseException, topic: str | None = None
    ) -> list[Output]:
        """Build a task's dead letter and, if the queue keeps results, the result that records the failure."""
        topic = topic or self.config.dead_letters or dead_letter_topic_for(self.topic)
        await self._dead_letters.create(topic)
        letter = dead_letter(task.record, topic, self.config.group, error, task.failed + 1)
        return [letter, await self.failure_result_of(task, letter)] if self._keeps_results else [letter]

    async def failure_result_of(self, task: Task, letter: Output) -> Output:
        """Build the result record that reports a dead-lettered task as failed."""
        await self._result_topic.create()
        reason = next((value or b"" for name, value in letter.headers if name == "dead.error"), b"")
        return self._result_topic.output(_id_of(task), FAILED, None, reason.decode(errors="replace"))

    async def _fix_rejected_dead_letter(
        self, task: Task, outputs: list[Output], error: RaftlogError
    ) -> Sequence[Output]:
        if isinstance(error, UnknownTopic):
            return await self._recreate_topics(outputs)
        outputs[0] = await self._dead_letters.fix_rejected(outputs[0], task.record, error)
        return outputs

    def _write(self, task: Task, outputs: Sequence[Output], fix_rejected: Any) -> None:
        """Finish a task and write its output records (a result or a dead letter) in one transaction."""
        # While the output records were being prepared, the task may have been taken away from this worker.
        # Write nothing in that case: if the topic was recreated meanwhile, the offset now refers to a
        # different task.
        if task.is_lost:
            self._add_unwritten_bytes(-self._unwritten_result_sizes.pop(task, 0))
            return
        if self._finisher is None:
            assert self._worker is not None, "a task cannot exist without a worker"
            owner = self.owner
            name = transactional_id_of(owner.group, owner.worker)
            self._finisher = TransactionalFinisher(self._cluster, owner, name, self._dead_letters)
        tasks = {task.partition: Runs.of((task.offset,))}
        ended = partial(self._on_transaction_ended, task)
        self._finisher.add(TaskCompletion(tasks, {task.partition: task._term}, outputs, fix_rejected, ended))

    def _on_transaction_ended(self, task: Task, error: RaftlogError | None) -> None:
        assert self._worker is not None, "a task cannot exist without a worker"
        self._add_unwritten_bytes(-self._unwritten_result_sizes.pop(task, 0))
        tasks = Runs.of((task.offset,))
        if error is None:
            self._worker.forget(task.partition, tasks)
            return
        if isinstance(error, TaskLost):
            log.warning("%r was not finished by this worker: %s", task, error)
            self._worker.lose(task.partition, tasks)
        else:
            log.error("%r could not be settled, and will be retried: %s", task, error)
            self._return_unsettled(task, error)

    def _return_unsettled(self, task: Task, error: RaftlogError) -> None:
        """Return a task to the queue because its outcome cannot be written. Retrying does not fix a missing
        permission, so the next flush raises that error.
        """
        self._release_task(1, self.config.retry_delay, task)
        if isinstance(error, PermissionDenied):
            self._permission_error = error

    def _spawn(self, work: Callable[..., Coroutine[Any, Any, None]], *args: Any) -> None:
        running = self._cluster.spawn(work(*args))
        self._cluster.restart_if_cancelled(running, partial(self._spawn, work, *args))
        self._background_tasks.add(running)
        running.add_done_callback(self._background_tasks.discard)

    # -- in a user's transaction -----------------------------------------------------------------------------

    @property
    def owner(self) -> TaskOwner:
        """The identity (topic, group and worker id) under which this process holds tasks."""
        assert self._worker is not None, "a task cannot exist without a worker"
        return TaskOwner(self.topic, self._worker.topic_id, self.config.group, self._worker.id)

    def in_transaction(self, tasks: Sequence[Task]) -> dict[int, FinishedTasks]:
        """Prepare tasks to be finished by a transaction, and return their offsets by partition.

        Raises:
            TaskLost: one of the tasks is already settled, or is no longer held by this worker.
        """
        by_partition: dict[int, list[Task]] = {}
        for task in tasks:
            if task.is_lost or task.is_over:
                raise TaskLost(
                    f"cannot finish {task!r} in this transaction: it is already settled, or is no "
                    "longer held by this worker"
                )
            by_partition.setdefault(task.partition, []).append(task)
        return {
            partition: FinishedTasks(
                Runs.of(task.offset for task in found).packed(), max(found, key=_offset_of)._term
            )
            for partition, found in by_partition.items()
        }

    async def results_of(self, tasks: Sequence[Task]) -> list[Output]:
        """Build the result records for these tasks, to be written by the transaction that finishes them."""
        values = [
            (task, self._encode(task.result, "the result"))
            for task in tasks
            if task.result is not None and self._keeps_results
        ]
        if values:
            await self._result_topic.create()
        return [self._result_topic.output(_id_of(task), DONE, value) for task, value in values]

    def committed(self, tasks: Sequence[Task]) -> None:
        """Forget these tasks, because the transaction that finishes them has committed."""
        assert self._worker is not None, "a task cannot exist without a worker"
        for task in tasks:
            task.is_over = True
            if not task.is_lost:
                self._worker.forget(task.partition, Runs.of((task.offset,)))

    # -- tasks that this process does not start --------------------------------------------------------------

    def release_unstarted(self, task: Task, delay_ms: int) -> None:
        """Release a task that was never started, without counting an attempt."""
        task.is_over = True
        self._acknowledgements.returned(task._held, task.failed, delay_ms)

    def records_removed(self, partition: int, tasks: Runs, newest_term: int) -> None:
        """Acknowledge tasks whose records no longer exist."""
        self._acknowledgements.done(partition, tasks, newest_term)

    def attempts_exhausted(self, task: Task) -> None:
        """Dead-letter a task that arrived with no attempts left."""
        task.is_over = True
        task.failed -= 1  # the current attempt never starts, so it is not counted
        self._begin_dead_letter(RaftlogError("the task's workers died or exceeded time_limit"), None, task)

    def worker_lost(self, worker: str) -> None:
        """Abort any open transaction of a worker that the broker reported as lost."""
        self._spawn(self._abort, transactional_id_of(self.config.group, worker))

    async def _abort(self, transactional_id: str) -> None:
        """Abort a lost worker's open transaction, which would block other workers' results until it times
        out.
        """
        admin = TransactionAdmin(self._cluster)
        with suppress(RaftlogError):  # either there is no such transaction, or it will time out anyway
            if (await admin.describe_transaction(transactional_id)).state == "ongoing":
                await admin.abort_transaction(transactional_id)

    # -- queries ---------------------------------------------------------------------------------------------

    async def _find(self, task_id: str) -> TaskId:
        """Resolve a task id, generated or caller-supplied, to the task's partition and offset.

        Raises:
            ConfigError: the string is not a valid task id.
            UnknownTask: the id is unknown, or belongs to a deleted topic.
        """
        view = await self.open()
        if is_valid_custom_id(task_id):
            found = None
            with suppress(IncompatibleVersion, NeedsUpgrade):  # older clusters have no caller-supplied ids
                found = await find_by_custom_id(self._cluster, view, task_id)
            if found is not None:
                return found
        task = TaskId.parse(task_id)
        await self._ids.check(task)
        return task

    async def result(self, task_id: str) -> Any:
        """Wait for a task to end, and return its serialised result."""
        if not self._keeps_results:
            raise ConfigError(
                f"cannot return the result of a task, because queue {self.topic!r} was opened with "
                'results="none"',
                hint="use queue.status() instead",
            )
        task = await self._find(task_id)
        return (await self._reader().get(task)).get()

    def _reader(self) -> Results:
        if self._results is None:
            self._results = Results(self._cluster, self._result_topic, self.state_of)
        return self._results

    async def inspect(self, task_id: str) -> TaskStatus:
        """Return a task's state, progress or outcome. See :meth:`raftlog.Queue.inspect`."""
        task = await self._find(task_id)
        row = await self._query_state(task)
        if row.state != FINISHED or not self._keeps_results:
            progress, note = row.progress or (None, "")
            return TaskStatus(row.state, row.failed, row.due_in_ms / 1000, progress, note)
        if not await self._result_topic.exists():
            return TaskStatus(DONE.decode())
        result = await self._reader().get(task, has_ended=True)
        state = FINISHED if result.state == EXPIRED else result.state.decode(errors="replace")
        return TaskStatus(state, note=result.reason)

    async def _query_state(self, task: TaskId) -> TaskRow:
        return await self._state_queries.ask(await self.open(), task)

    def deserialize_result(self, value: bytes | None) -> Any:
        """Deserialise a result."""
        serde = self.config.serde
        if serde is None or value is None:
            return value
        try:
            return serde.deserialize(value)
        except Exception as error:  # user code may raise anything
            raise DeserializationError(
                f"cannot deserialise the result of a task in queue {self.topic!r}: {error!r}"
            ) from error

    async def describe(self, task_id: str) -> TaskDescription:
        """Return a task's state and its number of failed attempts."""
        row = await self._query_state(await self._find(task_id))
        return TaskDescription(row.state, row.failed)

    async def state_of(self, task: TaskId) -> str:
        """Return the state of a task: waiting, running, delayed or finished."""
        return (await self._query_state(task)).state

    async def size(self) -> int:
        """Return the number of unfinished tasks."""
        count = partial(self._count, await self.open())
        deadline = asyncio.get_running_loop().time() + CALL_TIMEOUT_S
        return await retry(count, random=self._cluster.runtime.random, deadline=deadline)

    async def _count(self, view: TopicView) -> int:
        """Count the unfinished tasks by querying the leaders of all partitions.

        Raises:
            Busy, ConnectionLost: a leader changed during the count.
        """
        request = DescribeQueuesRequest([view.topic_id], [self.config.group])
        leaders = await asyncio.gather(*(self._cluster.seek_leader(each) for each in view.partitions))
        answers = await asyncio.gather(
            *(self._cluster.call(each, request, timeout=CALL_TIMEOUT_S) for each in dict.fromkeys(leaders))
        )
        rows = {row.partition: row for answer, _ in answers for row in answer.queues}
        unknown = [each for each in view.partitions if each.index not in rows]
        if unknown:
            with suppress(PermissionDenied):  # the workers will open the queue in those partitions
                await self._open_in(unknown)
                raise Busy(
                    f"cannot count the tasks of queue {self.topic!r} yet, because some partitions are new "
                    "or have just changed leader: try again"
                )
        return sum(row.waiting + row.running + row.delayed for row in rows.values())

    async def cancel(self, task_id: str) -> bool:
        """Cancel a task, regardless of which worker holds it. Return False if it had already finished."""
        task = await self._find(task_id)
        view = await self.open()
        if await self.state_of(task) == FINISHED:
            return False
        if self._keeps_results:
            await self._result_topic.create()
        if view is not self._view:
            raise unknown_task(task, self.topic)
        if self._cancel_finisher is None:
            name = transactional_id_of(
                self.config.group, f"cancel-{self._cluster.runtime.random.randbytes(12).hex()}"
            )
            owner = TaskOwner(self.topic, view.topic_id, self.config.group, NO_WORKER)
            self._cancel_finisher = TransactionalFinisher(self._cluster, owner, name, self._dead_letters)
        ended: asyncio.Future[RaftlogError | None] = asyncio.get_running_loop().create_future()

        tasks = {task.partition: Runs.of((task.offset,))}
        outputs = [self._result_topic.output(task, CANCELLED, None)] if self._keeps_results else []

        async def fix_rejected(error: RaftlogError) -> Sequence[Output]:
            if isinstance(error, UnknownTopic):
                return await self._recreate_topics(outputs)
            raise error

        self._cancel_finisher.add(
            TaskCompletion(
                tasks, {task.partition: -1}, outputs, fix_rejected, partial(_set_result_if_pending, ended)
            )
        )
        error = await ended
        if error is None:
            return True
        if isinstance(error, TaskLost):
            return False
        raise error

    # -- shutdown --------------------------------------------------------------------------------------------

    async def flush(self) -> None:
        """Wait until the outcomes of all tasks settled so far are committed.

        Raises:
            PermissionDenied: a task's outcome could not be written, so the task was returned to the queue.
        """
        await self._flush()
        refusal, self._permission_error = self._permission_error, None
        if refusal is not None:
            raise refusal

    async def _flush(self) -> None:
        self.collect()
        # Flush twice, because each step can create work for the other. A result that a leader rejects is
        # written again in a transaction. A transaction that fails leads to an acknowledgement, which returns
        # the task to the queue.
        for _ in range(2):
            while self._background_tasks:
                await asyncio.wait(self._background_tasks)
            if self._finisher is not None:
                await self._finisher.flush()
            if self._worker is not None:
                await self._acknowledgements.flush()

    async def close(self) -> None:
        """Flush, release the remaining tasks, and disconnect."""
        if self._is_closed:
            return
        self._is_closed = True
        if self._open_task is not None:
            self._open_task.cancel()
        if self._worker is not None:
            try:
                async with asyncio.timeout(CLOSE_TIMEOUT_S):
                    await self._flush()
            except TimeoutError:
                log.warning(
                    "queue %s: some task outcomes were not committed before closing, so other workers "
                    "will repeat those tasks",
                    self.topic,
                )
            await self._worker.close()
        for each in (self._finisher, self._cancel_finisher):
            if each is not None:
                await each.stop()
        if self._results is not None:
            await self._results.close()
        for producer in self._writers:
            await producer.close(None)
            producer.raise_failures()


def task_id_of(written: RecordMetadata) -> str:
    """Return the id of a task that was just written."""
    return str(TaskId(written.partition, written.offset, written.timestamp_ms))


def task_ids_of(written: Iterable[BatchRange], time_ms: int) -> list[str]:
    """Return the ids of tasks that were just written, all with the timestamp ``time_ms``."""
    return [
        f"{each.partition}-{offset}-{time_ms}"
        for each in written
        for offset in range(each.base_offset, each.base_offset + each.count)
    ]


_cores: weakref.WeakSet[QueueCore] = weakref.WeakSet()


def _after_fork_in_child() -> None:
    for core in _cores:
        core._is_inherited = True


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_after_fork_in_child)


def _id_of(task: Record) -> TaskId:
    return TaskId(task.partition, task.offset, task.timestamp_ms)


def _seconds(delay: Span) -> float:
    seconds = seconds_of(delay, "delay")
    if not isinstance(seconds, int | float) or not 0 <= seconds <= _DELAY_LIMIT_S:
        raise ConfigError(f"delay must be from 0 to {_DELAY_LIMIT_S} seconds (ten years), got {delay!r}")
    return seconds


def _check_is_list(given: Iterable[Any], name: str) -> Iterable[Any]:
    """Reject a single string or mapping, which would otherwise become one task per character or key."""
    if isinstance(given, str | bytes | Mapping) and given:
        raise InvalidRecord(
            f"{name} must be a list with one item per task, got a single {type(given).__name__}"
        )
    return given


def _set_result_if_pending(future: asyncio.Future[Any], value: Any) -> None:
    if not future.done():
        future.set_result(value)
