"""Receives the outcomes of tasks from user code, and decides between a retry and a dead letter.

Any thread may settle a task. It appends the outcome to a deque, which the event loop drains.
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from operator import attrgetter
from traceback import walk_tb
from typing import Any, Final

import msgspec

from raftlog.client.cluster.metadata_cache import TopicView
from raftlog.client.producer.transaction_inputs import FinishedTasks
from raftlog.client.work.counted_retries import judge_task, retry_delay_s
from raftlog.client.work.dead_letters import (
    format_error,
)
from raftlog.client.work.work import Output
from raftlog.errors import (
    Closed,
    DeserializationError,
    RaftlogError,
    TaskLost,
    UseAfterFork,
)
from raftlog.queues.context import QueueContext
from raftlog.queues.encoding import TaskEncoder, check_delay
from raftlog.queues.outcome_records import OutcomeWriter
from raftlog.queues.receiver import TaskReceiver
from raftlog.queues.task import ACTIVE, HeldTask, Task
from raftlog.queues.worker import Worker
from raftlog.record.runs import Runs
from raftlog.record.task_records import DONE
from raftlog.util.names import validate_topic_name
from raftlog.util.units import Span
from raftlog.util.visible import redact_secrets, warn_with_traceback

log = logging.getLogger("raftlog.client")

_offset_of: Final = attrgetter("offset")
_TRACEBACK_INTERVAL_S: Final = 60.0
"""An exception is logged with its traceback if none from the same lines of code was logged in this interval.
Repetitions get a single line.
"""


class Settler:
    """The object to which one worker's tasks report their outcomes. It creates and owns that worker."""

    def __init__(self, context: QueueContext, view: TopicView) -> None:
        self.worker: Final = Worker(context, view, self)
        self.writer: Final = OutcomeWriter(context, view, self.worker, self.collect)
        self.owner: Final = self.writer.owner
        """The identity (topic, group and worker id) under which this process holds tasks."""
        self._context = context
        self._encoder = TaskEncoder(context)
        self._acknowledgements = self.writer.acknowledgements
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
        # These tasks were garbage-collected without being settled, and will be retried.
        self._dropped_tasks: deque[HeldTask] = deque()
        self._tasks_with_new_progress: set[Task] = set()
        """Tasks with a progress update that the event loop has not processed yet."""
        self._logged_tracebacks: set[object] = set()
        self._tracebacks_expire_at = 0.0
        self._has_warned = False

    # -- from any thread -------------------------------------------------------------------------------------

    def _add_outcome(self, task: Task, apply_outcome: Callable[[Task], None] | None) -> None:
        """Record how a task has ended, and have the event loop process that. Any thread may call this.

        ``apply_outcome`` applies the outcome on the event loop. It is None for a task that is done and has no
        result.
        """
        if task.is_over:
            return
        if self._context.is_inherited:
            raise UseAfterFork(
                "cannot settle this task in a forked child: it belongs to the parent process",
                hint="settle the task in the parent process",
            )
        if self._context.is_closed:
            raise Closed(
                "cannot settle this task: the queue is closed, and the task has been released to other "
                "workers"
            )

        self._pending_outcomes.append((task, apply_outcome))
        task._settle()
        # A *mark* is a message that a thread sends directly to the leader when it starts a task. The next one
        # also reports that this task is done.
        marks = self.worker.leases.marks
        if apply_outcome is None and marks.is_used and not task.is_lost:
            marks.done.append(task)

        collect_count = self._collect_count
        if apply_outcome is not None:
            # Collect immediately: a caller may be waiting for the result, or a worker for the retry.
            self._context.call_soon(self.collect)
        elif self._collect_scheduled_at != collect_count:
            # Plain completions are batched, so schedule only one call between two runs of :meth:`collect`.
            self._context.call_soon(self._collect_soon)
            self._collect_scheduled_at = collect_count

    def finish(self, task: Task, result: Any) -> None:
        """Mark a task as done, with an optional result."""
        if result is None or not self._context.keeps_results:
            end = None
        else:
            end = partial(self._finish_with_result, self._encoder.serialize_result(result) or b"")
        if (judge := self._context.judge) is not None and judge.needs_success_reports and not task.is_over:
            judge.note_success(task)
        self._add_outcome(task, end)

    def fail_with_unwritable_result(self, task: Task, error: RaftlogError) -> None:
        """Dead-letter a task whose work is done, but whose result cannot be written."""
        if (judge := self._context.judge) is not None:
            judge.note_unwritable_result(task, error)
        self.fail(task, error)

    def give_back(self, task: Task, delay: Span | None, *, counts: bool) -> None:
        """Return a task to the queue. If ``counts`` is true, count a failed attempt, and dead-letter the task
        if it has no retries left.
        """
        delay = None if delay is None else check_delay(delay)
        if not counts:
            self._add_outcome(task, partial(self.writer.release_task, 0, delay or 0.0))
        elif task.failed >= self._context.config.retries:
            self.fail(task, "the task has no retries left")
        else:
            self._context.counts.note_failure("the function has called task.retry()")
            pause = self._backoff_s(task.failed) if delay is None else delay
            self._add_outcome(task, partial(self.writer.release_task, 1, pause))

    def cancelled(self, task: Task) -> None:
        """Release a task whose asyncio task was cancelled. See :meth:`Worker.note_cancelled`."""
        self._add_outcome(task, self._release_cancelled)

    def _release_cancelled(self, task: Task) -> None:
        self.worker.note_cancelled(task)
        self.writer.release_task(0, 0.0, task)

    def _backoff_s(self, failed: int) -> float:
        """Return the delay before retrying a task that had failed ``failed`` times before this attempt."""
        return retry_delay_s(self._context.config.retry_delay, failed + 1)

    def fail(self, task: Task, why: str | BaseException, dead_letters: str | None = None) -> None:
        """Fail a task permanently and move it to a dead-letter topic."""
        if dead_letters is not None:
            validate_topic_name(dead_letters)
        error = why if isinstance(why, BaseException) else RaftlogError(why or "the worker gave up")
        self._context.counts.note_failure(format_error(error))
        self._add_outcome(task, partial(self.writer.begin_dead_letter, error, dead_letters))

    def raised(self, task: Task, error: Exception) -> None:
        """Log an exception raised while processing a task, then retry or dead-letter the task."""
        config = self._context.config
        # ``delay_s`` is None if the task has no retries left. ``is_counted`` is False if the function has
        # raised RetryLater.
        delay_s, is_counted = judge_task(error, task.failed, config.retries, config.retry_delay)
        # Some failures, such as a call that a service has refused, are *excused*, and use up no attempt.
        if is_counted and self._release_if_excused(task, error):
            return

        if not is_counted:
            log.info("%r is postponed: %s", task, redact_secrets(str(error)))
        elif self._is_new_traceback(error) or delay_s is None:
            warn_with_traceback(log, f"{task!r} failed: {format_error(error)}", error)
        else:
            log.warning("%r failed: %s", task, format_error(error))

        if delay_s is None:
            if (judge := self._context.judge) is not None:
                judge.note_dead_letter(error)
            self.fail(task, error)
        else:
            self._context.counts.note_failure(format_error(error))
            # Return the task to the queue, with one more failed attempt if this one counts.
            self._add_outcome(task, partial(self.writer.release_task, int(is_counted), delay_s))

    def _release_if_excused(self, task: Task, error: BaseException) -> bool:
        """Release a failed task without counting the attempt if the judge excuses it. Return True if so."""
        judge = self._context.judge
        if judge is None or (delay_s := judge.excuse(task, error, self._context.config.retry_delay)) is None:
            return False

        message = f"{task!r} failed, but the attempt is not counted: {format_error(error)}"
        if self._is_new_traceback(error):
            warn_with_traceback(log, message, error)
        else:
            log.info("%s", message)

        self._context.counts.note_failure(format_error(error))
        self._add_outcome(task, partial(self.writer.release_task, 0, delay_s))
        return True

    def _is_new_traceback(self, error: BaseException) -> bool:
        now = self._context.cluster.runtime.clock_s()
        if now >= self._tracebacks_expire_at:
            self._logged_tracebacks = set()
            self._tracebacks_expire_at = now + _TRACEBACK_INTERVAL_S
        origin = type(error), *((frame.f_code, line) for frame, line in walk_tb(error.__traceback__))
        is_new = origin not in self._logged_tracebacks
        self._logged_tracebacks.add(origin)
        return is_new

    def progressed(self, task: Task) -> None:
        """Schedule a report of the task's latest progress to its partition leader."""
        if not (
            self._context.is_inherited or self._context.is_closed or task in self._tasks_with_new_progress
        ):
            self._tasks_with_new_progress.add(task)
            self._context.call_soon(self._report_progress, task)

    def dropped(self, task: HeldTask) -> None:
        """Retry a task that was garbage-collected without being settled. Safe to call from ``__del__``, at
        any point in any thread.
        """
        if not self._context.is_inherited:
            self._dropped_tasks.append(task)
            with suppress(RuntimeError):  # the event loop is closed, so the broker takes the task back
                self._context.call_soon(self.collect)

    def deserialize_or_settle(self, task: Task) -> bool:
        """Deserialise a task's value in place. If that fails, settle the task and return False."""
        serde = self._context.config.serde
        if serde is None or task._raw is not None or task.value is None:
            return True
        raw = task.value
        try:
            msgspec.structs.force_setattr(task, "value", serde.deserialize(raw))
        except Exception as error:  # noqa: BLE001  user code may raise anything
            if not self._release_if_excused(task, error):
                self.fail(task, DeserializationError(f"cannot deserialise {task!r}: {error!r}", hint=""))
            return False
        task._raw = raw
        return True

    # -- on the event loop -----------------------------------------------------------------------------------

    def _finish_with_result(self, result: bytes, task: Task) -> None:
        self._context.counts.done += 1
        self.writer.finish_with_result(result, task)

    def _report_progress(self, task: Task) -> None:
        self._tasks_with_new_progress.discard(task)
        if task._state in ACTIVE and not self._context.is_closed:
            self.worker.leases.reports.progress(task)

    def ask(self, receiver: TaskReceiver, arrived: Callable[[], object]) -> None:
        """Request tasks for a receiver (a thread or asyncio task that processes tasks). Call ``arrived`` when
        the receiver has tasks or an error.

        This method also processes the pending task outcomes. A thread may have been interrupted after it
        added an outcome, but before it scheduled :meth:`collect`.
        """
        receiver.on_arrival = arrived
        try:
            # The order matters. Outcomes of finished tasks are sent without delay only if a receiver is
            # waiting for tasks, so register this receiver as waiting before collecting them.
            self.worker.ask(receiver)
            self.collect()
            self._acknowledgements.send_if_receiver_waits()
        # The event loop would only log the error, and the thread would wait forever.
        except Exception as bug:
            log.exception(
                "internal error in queue %s of topic %s", self._context.config.group, self._context.topic
            )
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
            # ``end`` is the function that applies the outcome, or None for a task that is done and has no
            # result.
            if end is None:
                done.setdefault(task.partition, []).append(task)
            else:
                end(task)

        for partition, tasks in done.items():
            self._context.counts.done += len(tasks)
            newest = max(tasks, key=_offset_of)
            self._acknowledgements.done(partition, Runs.of(map(_offset_of, tasks)), newest._term)
        # These tasks were garbage-collected without being settled.
        while self._dropped_tasks:
            self._retry_dropped(self._dropped_tasks.popleft())

    def _retry_dropped(self, task: HeldTask) -> None:
        """Retry a task that user code dropped without settling it, by mistake or because it was
        interrupted.
        """
        if task.offset not in self.worker.leases.held.get(task.partition, {}):
            return
        if not self._has_warned:
            self._has_warned = True
            log.warning(
                "a task of %s was dropped without being settled, and will be retried: wrap the work in "
                "`with task:`, or call task.done()",
                self._context.topic,
            )
        delay = self._backoff_s(task.failed)
        self._acknowledgements.returned(task, task.failed + 1, int(delay * 1000))

    # -- in a user's transaction -----------------------------------------------------------------------------

    def in_transaction(self, tasks: Sequence[Task]) -> dict[int, FinishedTasks]:
        """Prepare tasks to be finished by a transaction, and return their offsets by partition.

        Raises:
            TaskLost: one of the tasks is already settled, or is no longer held by this worker.
        """
        by_partition: dict[int, list[Task]] = {}
        for task in tasks:
            if task._state not in ACTIVE:
                raise TaskLost(
                    f"cannot finish {task!r} in this transaction: it is already settled, or is no "
                    "longer held by this worker"
                )
            by_partition.setdefault(task.partition, []).append(task)

        finished: dict[int, FinishedTasks] = {}
        for partition, partition_tasks in by_partition.items():
            offsets = Runs.of(task.offset for task in partition_tasks)
            newest = max(partition_tasks, key=_offset_of)
            finished[partition] = FinishedTasks(offsets.packed(), newest._term)
        return finished

    async def results_of(self, tasks: Sequence[Task]) -> list[Output]:
        """Build the result records for these tasks, to be written by the transaction that finishes them."""
        values = [
            (task, self._encoder.serialize_result(task.result))
            for task in tasks
            if task.result is not None and self._context.keeps_results
        ]
        if values:
            await self._context.results.create()
        return [self.writer.result_record(task, DONE, value) for task, value in values]

    def forget_result_topic(self) -> None:
        """Forget that the result topic exists, because it was deleted. Its next use recreates it."""
        self._context.results.forget()

    def committed(self, tasks: Sequence[Task]) -> None:
        """Forget these tasks, because the transaction that finishes them has committed."""
        self._context.counts.done += len(tasks)
        for task in tasks:
            if (judge := self._context.judge) is not None and judge.needs_success_reports:
                judge.note_success(task)
            task._settle()
            if not task.is_lost:
                self.worker.leases.forget(task.partition, Runs.of((task.offset,)))

    # -- tasks that this process does not start --------------------------------------------------------------

    def release_unstarted(self, task: Task, delay_ms: int) -> None:
        """Release a task that was never started, without counting an attempt."""
        task._settle()
        self._acknowledgements.returned(task._held, task.failed, delay_ms)

    def records_removed(self, partition: int, tasks: Runs, newest_term: int) -> None:
        """Acknowledge tasks whose records no longer exist."""
        self._acknowledgements.done(partition, tasks, newest_term)

    def attempts_exhausted(self, task: Task) -> None:
        """Dead-letter a task that arrived with no attempts left, and give what is known as the reason."""
        task._settle()
        config = self._context.config
        other_failures = task.failed - task._lost_workers
        causes = [f"the task's workers died in {task._lost_workers}"] if task._lost_workers else []
        if other_failures:
            ending = "failed or exceeded time_limit" if config.time_limit else "failed"
            causes.append(f"the task {ending} in {other_failures}")

        reason = f"no retries are left after {task.failed} attempts (retries={config.retries}): "
        task.failed -= 1  # the current attempt never starts, so it is not counted
        self.writer.begin_dead_letter(RaftlogError(reason + ", and ".join(causes) + " of them"), None, task)

    def count_cancellation(self, task: Task) -> None:
        """Retry or dead-letter a task whose previous attempt in this worker was cancelled."""
        why = "the attempt was cancelled, for example by a timeout around `async with task`"
        log.warning("%r failed: %s", task, why)
        if task.failed >= self._context.config.retries:
            self.fail(task, why)
        else:
            self._context.counts.note_failure(why)
            self._add_outcome(task, partial(self.writer.release_task, 1, self._backoff_s(task.failed)))

    def worker_lost(self, worker: str) -> None:
        """Abort any open transaction of a worker that the broker reported as lost."""
        self.writer.worker_lost(worker)
