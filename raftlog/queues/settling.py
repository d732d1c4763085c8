"""Receives the outcomes of tasks from user code, and passes them on to be written.

Any thread may settle a task. It appends the outcome to a deque, which the event loop drains.
"""

import logging
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from operator import attrgetter
from typing import Any, Final
from weakref import ref

import msgspec

from raftlog.client.cluster.metadata_cache import TopicView
from raftlog.client.producer.transaction_inputs import FinishedTasks
from raftlog.client.work.dead_letters import format_error
from raftlog.client.work.runner import retry_signal
from raftlog.client.work.work import Output
from raftlog.errors import (
    Closed,
    DeserializationError,
    ProcessingFailed,
    RaftlogError,
    TaskLost,
    TimeLimitExceeded,
    UseAfterFork,
    WorkerDied,
)
from raftlog.model.runs import Runs
from raftlog.model.task_records import DONE
from raftlog.queues.context import QueueContext
from raftlog.queues.encoding import TaskEncoder, check_delay
from raftlog.queues.failures import Retry
from raftlog.queues.outcome_records import OutcomeWriter
from raftlog.queues.outcomes import SMALL_RESULT_BYTES
from raftlog.queues.receiver import TaskReceiver
from raftlog.queues.task import ACTIVE, HeldTask, Task
from raftlog.queues.worker import Worker
from raftlog.util.names import validate_topic_name
from raftlog.util.units import Span

log = logging.getLogger("raftlog.client")

DEATHS_TO_BLAME: Final = 3
"""A task counts as killing its process after this many lost workers, of which the last ran it alone."""
_offset_of: Final = attrgetter("offset")


class Settler:
    """The object to which one worker's tasks report their outcomes. It creates and owns that worker."""

    def __init__(self, context: QueueContext, view: TopicView) -> None:
        self.worker: Final = Worker(context, view, self)
        self.writer: Final = OutcomeWriter(context, view, self.worker, self.collect)
        self.owner: Final = self.writer.owner
        """The identity (topic, group and worker id) under which this process holds tasks."""
        self._context = context
        self._failures = context.failures
        self._failures.on_changed = self._on_failures_changed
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
        self._dropped_tasks: deque[tuple[HeldTask, ref[TaskReceiver] | None]] = deque()
        self._tasks_with_new_progress: set[Task] = set()
        """Tasks with a progress update that the event loop has not processed yet."""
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
        end = None
        is_certain = True
        if result is not None and self._context.keeps_results:
            value = self._encoder.serialize_result(result) or b""
            end = partial(self._finish_with_result, value)
            # A large result may still be rejected, so the writer reports its success.
            is_certain = len(value) <= SMALL_RESULT_BYTES
        if self._failures.needs_success_reports and is_certain and not task.is_over:
            self._failures.note_success()
        self._add_outcome(task, end)

    def give_back(self, task: Task, delay: Span | None, *, counts: bool) -> None:
        """Return a task to the queue. If ``counts`` is true, count a failed attempt, and dead-letter the task
        if it has no retries left.
        """
        delay = None if delay is None else check_delay(delay)
        if not counts:
            self._add_outcome(task, partial(self.writer.release_task, 0, delay or 0.0))
        elif not task.is_over:
            why = RaftlogError("the function has called task.retry(), or the task's transaction has aborted")
            retry = self._failures.decide_on_request(task, why, delay)
            self._retry_or_fail(task, why if retry else RaftlogError("the task has no retries left"), retry)

    def _retry_or_fail(self, task: Task, error: BaseException, retry: Retry | None) -> None:
        if retry is None:
            self.fail(task, error)
        else:
            self._context.counts.note_failure(format_error(error))
            self._add_outcome(task, partial(self.writer.retry_task, retry))

    def _on_failures_changed(self) -> None:
        if not (self._context.is_closed or self._context.is_inherited):
            with suppress(RuntimeError):  # the event loop is closed
                self._context.call_soon(self.worker.follow_failures)

    def cancelled(self, task: Task) -> None:
        """Release a task whose asyncio task was cancelled. See :meth:`Worker.note_cancelled`."""
        self._add_outcome(task, self._release_cancelled)

    def _release_cancelled(self, task: Task) -> None:
        self.worker.note_cancelled(task)
        self.writer.release_task(0, 0.0, task)

    def fail(self, task: Task, why: str | BaseException, dead_letters: str | None = None) -> None:
        """Fail a task permanently and move it to a dead-letter topic."""
        if dead_letters is not None:
            validate_topic_name(dead_letters)
        error = why if isinstance(why, BaseException) else RaftlogError(why or "the worker gave up")
        self._context.counts.note_failure(format_error(error))
        self._add_outcome(task, partial(self.writer.begin_dead_letter, error, dead_letters))

    def raised(self, task: Task, error: BaseException) -> None:
        """Log an exception raised while processing a task, then retry or dead-letter the task."""
        error = retry_signal(error) or error
        self._retry_or_fail(task, error, self._failures.decide(task, error))

    def progressed(self, task: Task) -> None:
        """Schedule a report of the task's latest progress to its partition leader."""
        if not (
            self._context.is_inherited or self._context.is_closed or task in self._tasks_with_new_progress
        ):
            self._tasks_with_new_progress.add(task)
            self._context.call_soon(self._report_progress, task)

    def dropped(self, task: HeldTask, passed_by: ref[TaskReceiver] | None) -> None:
        """Retry a task that was garbage-collected without being settled. Safe to call from ``__del__``, at
        any point in any thread.
        """
        if not self._context.is_inherited:
            self._dropped_tasks.append((task, passed_by))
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
            unreadable = DeserializationError(f"cannot deserialise {task!r}: {error!r}", hint="")
            unreadable.__cause__ = error
            self.raised(task, retry_signal(error) or unreadable)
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
            self._retry_dropped(*self._dropped_tasks.popleft())

    def _retry_dropped(self, task: HeldTask, passed_by: ref[TaskReceiver] | None) -> None:
        """Retry a task that user code dropped without settling it, by mistake or because it was interrupted.

        ``passed_by`` is the receiver of the loop that has gone on to another task, if one has.
        """
        if task.offset not in self.worker.leases.held.get(task.partition, {}):
            return
        delay_s = self._failures.delay_s(task.failed + 1)
        self._acknowledgements.returned(task, task.failed + 1, int(delay_s * 1000))

        topic = self._context.topic
        advice = "wrap the work in `with task:`, or call task.done()"
        if passed_by is not None and (receiver := passed_by()) is not None:
            # The loop would repeat the work of each task for ever.
            error = ProcessingFailed(
                f"a loop over queue {topic!r} has dropped the task at {topic}[{task.partition}] offset "
                f"{task.offset} without settling it, so that task will run again",
                hint=advice,
                topic=topic,
                partition=task.partition,
                offset=task.offset,
            )
            self.worker.interrupt(receiver, error)
        elif not self._has_warned:
            self._has_warned = True
            log.warning(
                "a task of %s was dropped without being settled, and will be retried: %s", topic, advice
            )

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
        if self._failures.needs_success_reports:
            self._failures.note_success()
        for task in tasks:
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

    def skip_reason(self, task: Task, *, has_timed_out: bool) -> RaftlogError | None:
        """Return why a task that has failed before must not start again, or None if it may.

        Its workers could not decide that themselves if they died, or lost the task to its time limit.
        """
        rule = self._failures.rule
        lost = task._lost_workers
        if has_timed_out:
            timed_out = TimeLimitExceeded("the task has exceeded time_limit")
            if rule.names(timed_out):
                return timed_out
            self._failures.note_timed_out(task, timed_out)
        if task.is_suspect and lost >= DEATHS_TO_BLAME:
            died = WorkerDied(f"{lost} workers died while they processed this task")
            if rule.names(died):
                return died
            log.warning(
                "%d workers have died while they processed %r. If it is bad, pass %s to skip it",
                lost,
                task,
                rule.skip_argument(died),
            )
        if rule.retries is None or task.failed <= rule.retries:
            return None

        causes = [f"the task's workers died in {lost}"] if lost else []
        if task.failed > lost:
            ending = "failed or exceeded time_limit" if self._context.config.time_limit else "failed"
            causes.append(f"the task {ending} in {task.failed - lost}")
        reason = f"no retries are left after {task.failed} attempts (retries={rule.retries}): "
        return RaftlogError(reason + ", and ".join(causes) + " of them")

    def skip_unstarted(self, task: Task, reason: RaftlogError) -> None:
        """Dead-letter a task for the reason that :meth:`skip_reason` has given."""
        task._settle()
        task.failed -= 1  # the current attempt never starts, so it is not counted
        self._failures.count_dead_letter(task, reason, is_named=type(reason) is not RaftlogError)
        self.writer.begin_dead_letter(reason, None, task)

    def count_cancellation(self, task: Task) -> None:
        """Retry or dead-letter a task whose previous attempt in this worker was cancelled."""
        why = "the attempt was cancelled, for example by a timeout around `async with task`"
        self.raised(task, TimeLimitExceeded(why))

    def worker_lost(self, worker: str) -> None:
        """Abort any open transaction of a worker that the broker reported as lost."""
        self.writer.worker_lost(worker)
