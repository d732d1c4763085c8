"""Writes the outcomes of a queue's tasks to the log of one partition.

``deliveries`` decides which worker gets which task, and keeps that only in memory. This module proposes the
commands that make an outcome durable: a task has finished, has failed an attempt, or has joined a
transaction. It responds to the worker once the command has committed.
"""

import asyncio
import logging
from collections.abc import Callable, Iterable, Mapping
from functools import partial
from itertools import chain
from typing import Any, Final, Protocol

from raftlog.broker.partitions.record_replica import RecordReplica, ignore_result
from raftlog.broker.queues.queue_listener import ERROR, LOST_WORKER, QueueListener
from raftlog.broker.queues.task_table import TaskState, TaskTable
from raftlog.broker.replication.replica import Done
from raftlog.errors import RaftlogError, TaskLost
from raftlog.model.runs import OFFSET_MAX, PackedRuns, Runs
from raftlog.net.rpc_queues import NO_WORKER
from raftlog.net.rpc_records import CommittedBefore
from raftlog.state.outbox import Result
from raftlog.state.queues import (
    QueueState,
    SettleLostTasks,
    SettleTasks,
    SettleWithLabelledResults,
    StageTasks,
)
from raftlog.state.task_ends import BeginQueuePeriod
from raftlog.state.transactions import Identity

logger = logging.getLogger("raftlog.broker")

FAILED_MAX: Final = 100_000
"""A soft limit on the number of failed tasks that a task queue keeps track of, to bound its memory use.

At the limit, the queue delivers only its oldest tasks. At twice the limit, it stops recording failures of
tasks that have not failed before.
"""
_RESULT_BYTES_MAX: Final = 1 << 20
"""A soft limit on the total size of the task results in one log entry. Further results go into the next
entry.
"""


class TaskPool(Protocol):
    """The methods of ``Deliveries`` that are called when a task finishes or fails. See ``Deliveries`` for
    their documentation.
    """

    @property
    def life(self) -> int: ...

    def take_back(self, worker: str, tasks: Runs) -> None: ...

    def requeue(self, worker: str, delays_ms: Mapping[int, int]) -> None: ...

    def resume(self, tasks: Runs) -> None: ...

    def clean_up_finished_tasks(self, done: Runs) -> None: ...


class Settler:
    """Logs the outcomes of the tasks of one queue in one partition, for the duration of one leadership.

    Args:
        replica: the leader replica.
        group: the queue's group.
        table: the states and leases of the tasks, which ``pool`` shares.
        pool: delivers unfinished tasks again, and forgets finished ones.
        listener: counts the finished tasks and the failed attempts.
        commit_previous_transaction: writes the marker of a producer's previous transaction, if that is still
            open in this partition.
    """

    def __init__(
        self,
        replica: RecordReplica,
        group: str,
        table: TaskTable,
        pool: TaskPool,
        listener: QueueListener,
        *,
        commit_previous_transaction: Callable[[Identity, CommittedBefore], None],
    ) -> None:
        self._replica = replica
        self._group = group
        self._table = table
        self._pool = pool
        self._listener = listener
        self._commit_previous_transaction = commit_previous_transaction
        self._is_closed = False
        self._pending_settlement = _Settlement()
        self._start = self._queue.start
        """The queue's start offset at the time of the last cleanup. All in-memory state for tasks below this
        offset has been discarded.
        """
        self._tasks_being_cancelled = Runs()
        """The tasks that an open transaction is cancelling. Unlike other tasks in a transaction, they are not
        leased to the client that runs it.
        """

    @property
    def _queue(self) -> QueueState:
        """The queue's staged state, which includes this leader's uncommitted entries."""
        staged = self._replica.check_leading()
        return staged.queues.queue(self._group)

    def close(self, error: RaftlogError) -> None:
        """Stop proposing commands. Workers whose task outcomes have not been proposed yet receive
        ``error``.
        """
        self._is_closed = True
        settlement = self._pending_settlement
        self._pending_settlement = _Settlement()
        settlement.answer(error)

    # -- outcomes that workers report ------------------------------------------------------------------------

    def settle(
        self,
        worker: str,
        done: Runs,
        returned: Iterable[tuple[int, int, int]],
        respond: Done,
        results: Iterable[Result] = (),
    ) -> None:
        """Record the outcomes that a worker reports: finish some of its tasks, and put others back into the
        queue.

        All outcomes that arrive in one event loop iteration are combined into one log command.

        Args:
            worker: the worker that held the tasks, or NO_WORKER.
            done: the finished tasks.
            returned: (offset, failed attempts, milliseconds until redelivery) for each task to put back.
            respond: the response callback. It receives the packed offsets of the tasks whose outcomes were
                rejected because the worker no longer holds them.
            results: the results of finished tasks. A result is ignored if its task was already finished.

        Raises:
            NotLeader: another broker is the leader.
        """
        if self._pending_settlement.result_bytes > _RESULT_BYTES_MAX:
            self.flush()

        queue = self._queue
        table = self._table
        settlement = self._pending_settlement
        leased_to_worker = table.of(worker)
        # Reject the outcomes of tasks that belong to an open transaction or to another worker.
        # ``queue.staged`` has the tasks that open transactions have reserved, and will finish if they commit.
        rejected = done.common(queue.staged)
        if worker != NO_WORKER:
            rejected.update(done.without(leased_to_worker).common(table.leased))
        end = self._replica.machine.next_offset
        # ``done`` is what the worker reports now, whereas ``queue.done`` has the tasks above ``queue.start``
        # that were already finished before this report.
        accepted = Runs(done.without(rejected).within(queue.start, end)).without(queue.done)

        # ``returns_to_log`` has the returned tasks whose failed attempt or delay has to be logged.
        returns_to_log = self._requeue_returned_tasks(worker, returned, accepted, rejected)
        # The worker forgets tasks whose outcomes are rejected, so end its leases on them. Such a task may
        # belong to an open transaction, and must be deliverable again if that transaction aborts.
        self._pool.take_back(worker, rejected)
        if not accepted and not returns_to_log:
            # There is nothing to log. However, ``queue`` includes the effects of this leader's uncommitted
            # log entries, so the entries that finished the reported tasks may have yet to commit. The
            # response waits for them.
            if done:
                self._replica.reply_when_confirmed(rejected.packed(), None, respond)
            else:
                respond(rejected.packed(), None)
            return

        # The tasks are ENDING until the command is committed. For the metrics, count the returned tasks that
        # have failed, and were not merely postponed.
        table.move(accepted, TaskState.ENDING)
        self._listener.ended.failed[ERROR] += sum(
            attempts > queue.attempts(offset) for offset, (attempts, _) in returns_to_log.items()
        )
        # The first outcome of this event loop iteration schedules the command.
        if not settlement.pending_responses:
            asyncio.get_running_loop().call_soon(self.flush)
        settlement.add(accepted, returns_to_log, results)
        settlement.pending_responses.append((worker, accepted, rejected.packed(), respond))

    def _requeue_returned_tasks(
        self, worker: str, returned: Iterable[tuple[int, int, int]], done: Runs, rejected: Runs
    ) -> dict[int, tuple[int, int]]:
        """Put the tasks that a worker has returned back into the queue.

        Returns:
            For each task whose failed attempt or delay must be logged, its offset mapped to (attempts,
            redelivery delay in ms).
        """
        # ``returned`` has (offset, failed attempts, delay in ms) for each task, and ``done`` the tasks that
        # the same report finishes. The tasks that the worker no longer holds are added to ``rejected``, in
        # place.
        queue = self._queue
        returns_to_log: dict[int, tuple[int, int]] = {}
        delays_ms: dict[int, int] = {}
        held = self._table.of(worker)
        end = self._replica.machine.next_offset
        for offset, reported_attempts, delay_ms in returned:
            if (
                queue.is_done(offset)
                or offset in done
                or offset in self._pending_settlement.done
                or not 0 <= offset < end
            ):
                continue
            # The worker has lost this task to an open transaction or to another worker.
            if offset not in held and (offset in queue.staged or offset in self._table.leased):
                rejected.add(offset, offset + 1)
                continue

            known_attempts = queue.attempts(offset)
            # ``queue.returned`` tracks the failed tasks, and its size is limited. A repeated report does not
            # count as another attempt, because its number is not above the known one.
            has_room = offset in queue.returned or len(queue.returned) < 2 * FAILED_MAX
            has_failed = reported_attempts > known_attempts
            if has_room and (has_failed or delay_ms):
                attempts = known_attempts + 1 if has_failed else known_attempts
                returns_to_log[offset] = attempts, delay_ms
            delays_ms[offset] = delay_ms
        if delays_ms:
            self._pool.requeue(worker, delays_ms)
        return returns_to_log

    def flush(self) -> None:
        """Propose the collected task outcomes as one command."""
        settlement = self._pending_settlement
        if not settlement.pending_responses or self._is_closed:
            return

        self._pending_settlement = _Settlement()
        leader_ms = self._replica.leader_time_ms()
        returned = tuple(
            (offset, attempts, leader_ms + delay_ms)
            for offset, (attempts, delay_ms) in settlement.returned.items()
        )
        # Adjacent offsets without a task, such as transaction markers, are finished too, so that the finished
        # ranges merge.
        extended = self._extend_over_non_tasks(settlement.done)
        command = SettleTasks(self._group, extended.packed(), returned)
        if settlement.results:
            command = SettleWithLabelledResults(
                self._group, command.done, returned, tuple(settlement.results.items())
            )

        try:
            # Append a timestamp entry first if the last one is too old, so that the approximate end time of
            # each task can be looked up later.
            self._begin_period_if_due()
            self._replica.queue_command(command, partial(self._on_settle_result, settlement))
        except RaftlogError as error:
            # The command was not appended, so its tasks are unfinished again.
            self._pool.resume(settlement.done)
            settlement.answer(error)
        else:
            self._table.move(extended.without(settlement.done), TaskState.DONE)

    def _begin_period_if_due(self) -> None:
        """Append a timestamp entry to the log if the previous timestamp entry is too old.

        These entries later show approximately when each task ended.
        """
        replica = self._replica
        wall_ms = self._replica.host.wall_ms()
        if self._queue.end_times.needs_new_period(wall_ms):
            command = BeginQueuePeriod(self._group, wall_ms, replica.check_leading().next_offset)
            replica.queue_command(command, ignore_result)

    def _extend_over_non_tasks(self, done: Runs) -> Runs:
        """Return the offset ranges in ``done``, widened to include adjacent offsets that hold no task (such
        as transaction markers).
        """
        non_tasks = self._table[TaskState.NO_TASK]
        if non_tasks:
            return Runs((non_tasks.start_of(start), non_tasks.end_of(end)) for start, end in done)
        return done

    def _on_settle_result(self, settlement: _Settlement, _: Any, error: RaftlogError | None) -> None:
        if error is None:
            for worker, tasks, _refused, _answered in settlement.pending_responses:
                self._table.end_lease(worker, tasks)
            self._listener.ended.finished += settlement.done.size
            self._pool.clean_up_finished_tasks(settlement.done)
        settlement.answer(error)

    # -- attempts that end without a report ------------------------------------------------------------------

    def count_attempts(self, worker: str, tasks: Runs, reason: str, attempts_max: int) -> Runs:
        """Append a command that counts a failed attempt for these tasks, without waiting for it to commit.

        Returns:
            The tasks for which an attempt was counted.
        """
        queue = self._queue
        failed_tasks = tasks.without(queue.done).without(queue.staged)
        failed_tasks = Runs(failed_tasks.within(queue.start, OFFSET_MAX))
        self._listener.ended.failed[reason] += failed_tasks.size
        if len(queue.returned) >= 2 * FAILED_MAX:
            # The queue tracks too many failed tasks, so count only those that it tracks already.
            failed_tasks = Runs.of(failed_tasks.among(queue.returned))
        # A per-user budget limits how many tasks of a lost worker count as failed.
        failed_tasks = failed_tasks.first(self._listener.count_lost_attempts(worker, failed_tasks.size))

        # Tasks without attempts left are finished. The others return to the queue with one more failed
        # attempt, and no delay.
        exhausted = self.tasks_without_attempts_left(failed_tasks, attempts_max)
        returned = tuple(
            (offset, queue.attempts(offset) + 1, 0) for offset in failed_tasks.without(exhausted).offsets()
        )
        if returned or exhausted:
            command_type = SettleLostTasks if reason == LOST_WORKER else SettleTasks
            command = command_type(self._group, exhausted.packed(), returned)
            try:
                self._replica.queue_command(command, partial(self._on_attempts_counted, exhausted))
            except RaftlogError as error:
                logger.info(
                    "%s: could not record failed attempts for queue %s: %s",
                    self._replica.name,
                    self._group,
                    error,
                )
        return failed_tasks

    def tasks_without_attempts_left(self, failed: Runs, attempts_max: int) -> Runs:
        """Return the failed tasks for which this was the last allowed attempt."""
        if not attempts_max:
            return Runs()
        queue = self._queue
        return Runs.of(offset for offset in failed.offsets() if queue.attempts(offset) + 1 >= attempts_max)

    def _on_attempts_counted(self, tasks: Runs, _: Any, error: RaftlogError | None) -> None:
        if error is None and tasks:
            self._pool.clean_up_finished_tasks(tasks)

    # -- transactions and upkeep -----------------------------------------------------------------------------

    def stage(
        self,
        worker: str,
        producer: Identity,
        previous_commit: CommittedBefore | None,
        tasks: Runs,
        respond: Done,
    ) -> None:
        """Add these tasks to a transaction, which finishes them when it commits. Either all are added or
        none.

        Raises:
            NotLeader, Busy: nothing was changed.
            TaskLost: another worker holds one of the tasks.
        """
        self.flush()
        if worker != NO_WORKER:
            held_by_others = tasks.without(self._table.of(worker)).common(self._table.leased)
            if held_by_others:
                raise TaskLost(
                    f"cannot add tasks of {self._replica.name} to the transaction: another worker holds "
                    f"{held_by_others.size} of them",
                    offsets=list(held_by_others.packed()),
                )

        # ``previous_commit`` reports that the producer's previous transaction has committed. Its marker may
        # not have arrived here yet.
        if previous_commit is not None:
            self._commit_previous_transaction(producer, previous_commit)
        command = StageTasks(*producer, self._group, tasks.packed())
        refusal = self._replica.check_leading().check_command(command)
        if refusal is not None:
            self._replica.reply_when_confirmed(None, refusal, respond)
            return

        self._begin_period_if_due()
        self._replica.queue_command(command, partial(self._on_stage_result, tasks, respond))
        self._table.move(tasks, TaskState.ENDING)
        # Without a worker, the transaction cancels the tasks.
        if worker == NO_WORKER:
            self._tasks_being_cancelled.update(tasks)

    def _on_stage_result(self, tasks: Runs, answered: Done, _: Any, error: RaftlogError | None) -> None:
        if error is None:
            self._table.move(tasks.common(self._table[TaskState.ENDING]), TaskState.STAGED)
        answered((), error)

    def entries_applied(self) -> None:
        """Update the task states after log entries were applied, since transactions may have ended or records
        been deleted.
        """
        queue = self._replica.machine.queues.by_group.get(self._group)
        if queue is None:
            return
        if self._table[TaskState.STAGED]:
            self._end_transactions(queue)
        if queue.start > self._start:
            passed = Runs([(self._start, queue.start)])
            self._start = queue.start
            self._pool.clean_up_finished_tasks(passed)

    def _end_transactions(self, queue: QueueState) -> None:
        ended = self._table[TaskState.STAGED].without(queue.staged)
        if not ended:
            return
        aborted = Runs(ended.within(queue.start, OFFSET_MAX)).without(queue.done)
        done = ended.without(aborted)
        if done:
            self._table.end_leases(done.without(self._tasks_being_cancelled))
            self._listener.ended.finished += done.size
            self._pool.clean_up_finished_tasks(done)
        self._tasks_being_cancelled.subtract(ended)
        if aborted:
            self._pool.resume(aborted)

    def finish_non_tasks(self) -> None:
        """Finish offsets that are not tasks and are adjacent to finished tasks, so that retention can advance
        past them.
        """
        queue = self._queue
        non_tasks = self._table[TaskState.NO_TASK]
        candidates: Iterable[tuple[int, int]] = non_tasks
        # Find the ranges in ``non_tasks`` that touch a range of finished tasks. For speed, iterate over the
        # smaller of the two collections: ``non_tasks`` is huge if a transaction marker follows every record.
        if len(queue.done) < len(non_tasks):
            candidates = (
                (non_tasks.start_of(touched), non_tasks.end_of(touched))
                for start, end in chain([(0, queue.start)], queue.done)
                for touched, _ in non_tasks.within(start - 1, end + 1)
            )

        finishable = Runs(
            (start, end)
            for start, end in candidates
            if start <= queue.start or end in queue.done or queue.is_done(start - 1)
        )
        if finishable:
            self._replica.queue_command(SettleTasks(self._group, finishable.packed()), ignore_result)
            self._table.move(finishable, TaskState.DONE)


class _Settlement:
    """The task outcomes that workers reported within one event loop iteration, to be proposed as one
    command.
    """

    __slots__ = ("done", "pending_responses", "result_bytes", "results", "returned")

    def __init__(self) -> None:
        self.done = Runs()
        self.returned: dict[int, tuple[int, int]] = {}
        """Maps each returned task's offset to (failed attempts, redelivery delay in milliseconds)."""
        self.results: dict[int, bytes] = {}
        self.result_bytes = 0
        self.pending_responses: list[tuple[str, Runs, PackedRuns, Done]] = []
        """One entry per request: (worker, accepted tasks, rejected tasks, response callback)."""

    def add(self, done: Runs, returned: dict[int, tuple[int, int]], results: Iterable[Result]) -> None:
        for offset, value in results:
            if offset in done and offset not in self.done:
                self.results[offset] = value
                self.result_bytes += len(value)
        self.done.update(done)
        self.returned.update(returned)

    def answer(self, error: RaftlogError | None) -> None:
        for _worker, _tasks, refused, answered in self.pending_responses:
            answered(None if error is not None else refused, error)
