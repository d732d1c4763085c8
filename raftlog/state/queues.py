"""The state of task queues: which records of a partition are finished, and how often the others failed.

A queue is a group that consumes a partition's records individually. Each record is a task::

    offset    0 ……………… 40 │ 41   42   43   44 …… 90 │ 91 …
              finished    │      done      done      │
                          ▲ start          returned: {41: (2 attempts, due at …)}

The partition's own log records what is finished, so a task and its acknowledgement cannot disagree. Which
worker holds which task is kept only in the leader's memory (``raftlog/broker/queues/deliveries.py``).

A transaction can also finish tasks. Until its marker arrives, those tasks are *staged*: they cannot be
delivered to another worker, and an abort returns them to their previous state.

A queue's *life* lasts from its creation or reset until its next reset or its deletion. A task can end once in
each life, so its result is labelled with the group and the life.

A *placeholder* is a queue of the default group that only programs without a group have opened, to add tasks
or to ask about them. It protects those tasks from retention until workers arrive. The leader deletes it if
the workers turn out to have another group, unless tasks have been cancelled in it.
"""

from collections.abc import Iterable
from typing import Final, TypeAlias

import msgspec

from raftlog.errors import ConfigError, GroupNotEmpty, OffsetOutOfRange, RaftlogError, TaskLost, UnknownQueue
from raftlog.model.queue_settings import StoredSettings
from raftlog.model.runs import OFFSET_MAX, PackedRuns, Runs
from raftlog.model.task_records import result_label
from raftlog.model.worker_status import RecentCount
from raftlog.record.gap import offsets_between
from raftlog.state.command import CommandStruct
from raftlog.state.outbox import Outbox, OutboxRow, Result
from raftlog.state.task_ends import BeginQueuePeriod, PeriodRow, TaskEnds

_MARKERS_KEPT: Final = 256
QUEUES_MAX: Final = 1_000
"""The maximum number of queues per partition.

The limit is part of the state machine, so changing it needs a new feature level.
"""

FailedAttempts: TypeAlias = tuple[int, int]
"""A failed task's number of attempts, and the log time before which it is not redelivered."""


class OpenQueue(CommandStruct, frozen=True):
    """Create a queue if it does not exist. Its tasks are the records from offset ``start`` onwards."""

    type = 8
    needs_level = 6
    group: str
    start: int
    keeps: bool
    """If True, retention keeps unfinished tasks. This also turns the option on for an existing queue."""
    moves: bool
    """If True and the queue already exists, reset it to offset ``start`` and forget which tasks have finished
    or failed.
    """


class OpenPlaceholder(OpenQueue, frozen=True):
    """Create a queue as a placeholder. It becomes permanent when it is opened normally or configured."""

    version = 2
    needs_level = 8


class ConfigureQueue(CommandStruct, frozen=True):
    """Store a queue's settings, unless it has newer ones."""

    type = 15
    needs_level = 8
    group: str
    settings: StoredSettings
    delivered_below: int = 0
    """The tasks below this offset may be held by workers that still have the previous settings."""


class BeginQueueLife(CommandStruct, frozen=True):
    """Choose a new life number for the queues that are created or reset from now on. The existing queues keep
    theirs.
    """

    type = 16
    needs_level = 8
    wall_ms: int
    """The leader's wall-clock time. It becomes the life number, unless that would not increase the number."""


class SettleTasks(CommandStruct, frozen=True):
    """Mark some tasks as finished and others as failed.

    A finished task stays finished, and attempt counts never decrease. The command does not name the workers,
    so reports from many workers fit into one command.
    """

    type = 9
    needs_level = 6
    group: str
    done: PackedRuns
    returned: tuple[tuple[int, int, int], ...] = ()
    """The failed tasks, as (offset, attempts, log time before which the task is not redelivered)."""


class SettleWithResults(SettleTasks, frozen=True):
    """Settle tasks as :class:`SettleTasks` does, and add their results to the partition's outbox."""

    type = 12
    needs_level = 7
    results: tuple[Result, ...] = ()


class SettleWithLabelledResults(SettleWithResults, frozen=True):
    """Settle tasks as :class:`SettleWithResults` does, and label their results with the queue's group and
    life.
    """

    version = 2
    needs_level = 8


class SettleLostTasks(SettleTasks, frozen=True):
    """Settle tasks as :class:`SettleTasks` does, and count a lost worker for each task in ``returned``."""

    type = 17
    needs_level = 8


class StageTasks(CommandStruct, frozen=True):
    """Reserve tasks for a transaction, which finishes them if it commits.

    The command carries the producer's epoch, so that it is rejected if it arrives after the transaction has
    ended.
    """

    type = 10
    needs_level = 6
    producer_id: int
    epoch: int
    group: str
    done: PackedRuns


class DeleteQueue(CommandStruct, frozen=True):
    """Delete a queue's state. The records stay in the partition."""

    type = 11
    needs_level = 6
    group: str


Command: TypeAlias = OpenQueue | ConfigureQueue | SettleTasks | StageTasks | DeleteQueue | BeginQueuePeriod
QueuePeriods: TypeAlias = tuple[tuple[str, tuple[PeriodRow, ...]], ...]
"""The approximate end times of each queue's tasks, as a Raft snapshot stores them: one (group, time periods)
pair for each queue.
"""


class QueueRow(msgspec.Struct, frozen=True, array_like=True):
    """The form in which a queue is stored in a snapshot."""

    start: int
    done: PackedRuns
    returned: tuple[tuple[int, int, int], ...]
    keeps: bool


class QueueDetails(msgspec.Struct, frozen=True, array_like=True):
    """The form in which a snapshot stores the fields that feature level 8 has added to a queue."""

    life: int
    settings: StoredSettings | None
    lost_workers: tuple[tuple[int, int], ...]
    unrecorded: PackedRuns
    is_placeholder: bool


_NO_DETAILS: Final = QueueDetails(0, None, (), (), is_placeholder=False)


class PartitionDetails(msgspec.Struct, frozen=True, array_like=True):
    """The form in which a snapshot stores what feature level 8 has added to a partition's queues."""

    next_life: int
    queues: tuple[tuple[str, QueueDetails], ...]
    labels: tuple[bytes, ...]
    """One label for each task result in the :class:`Outbox`, which holds the results that are not in the
    results topic yet. A label names the group and the queue life that produced the result (see
    :func:`result_label`). The tuple is empty if no result has a label.
    """


class TransactionTasks(msgspec.Struct, frozen=True, array_like=True):
    """The queue tasks that an open transaction has acknowledged. They count as finished only if it
    commits.
    """

    epoch: int
    start_ms: int
    """The log time at which the transaction reserved its first task."""
    tasks: dict[str, PackedRuns]
    """The offsets of the tasks as packed ranges, by the name of their task queue."""


class QueueState:
    """The state of one task queue in one partition."""

    __slots__ = (
        "done",
        "end_times",
        "is_placeholder",
        "life",
        "lost_workers",
        "postponed",
        "protects_from_retention",
        "returned",
        "settings",
        "skipped",
        "staged",
        "start",
        "unrecorded",
    )

    def __init__(self, start: int, *, keeps: bool) -> None:
        self.start = start
        """The offset below which all tasks are finished."""
        self.done = Runs()
        """The offsets of the finished tasks above ``start``."""
        self.returned: dict[int, FailedAttempts] = {}
        """The unfinished tasks that have failed at least once or were released with a delay, by offset."""
        self.postponed: set[int] = set()
        """The tasks in ``returned`` that have never failed."""
        self.lost_workers: dict[int, int] = {}
        """For the tasks in ``returned``, how many of their attempts ended with the loss of the worker."""
        self.staged = Runs()
        """The tasks that open transactions have reserved, and will finish if they commit."""
        # If ``keeps`` is True, retention does not delete unfinished tasks.
        self.protects_from_retention = keeps
        self.life = 0
        """Identifies the queue's life, which lasts from its creation or reset until the next reset. The
        number is also a wall-clock time in ms, before which the life had not begun. It is 0 if the queue was
        created or reset below feature level 8.
        """
        self.settings: StoredSettings | None = None
        self.unrecorded = Runs()
        """A finished task without a stored result normally counts as a success. These tasks are the
        exceptions, which may not have succeeded: those that the queue has skipped, those whose records were
        removed, and those that had been delivered when the queue began to keep results again.
        """
        # A placeholder is a queue that exists only to protect tasks from retention until a worker opens it.
        self.is_placeholder = False
        # Roughly when the finished tasks have ended.
        self.end_times = TaskEnds()
        self.skipped = RecentCount()
        """The unfinished tasks whose records were deleted, on the clock of log time.

        The count is only reported. No decision depends on it, and snapshots and copies omit it.
        """

    def is_recorded(self, offset: int) -> bool:
        """Return True if this task, once finished, has succeeded unless a result says otherwise."""
        return (self.settings is None or self.settings.results != "none") and offset not in self.unrecorded

    def configure(self, settings: StoredSettings, delivered_below: int) -> None:
        """Replace the settings, unless the current ones are newer."""
        self.is_placeholder = False
        if not settings.is_newer_than(self.settings):
            return
        if self.settings is not None and self.settings.results == "none" and settings.results != "none":
            self.unrecorded.update(self.done)
            self.unrecorded.add(0, max(self.start, delivered_below))
        self.settings = settings

    def is_done(self, offset: int) -> bool:
        """Return True if the task at this offset is finished."""
        return offset < self.start or offset in self.done

    def attempts(self, offset: int) -> int:
        """Return how many times the task at this offset has failed."""
        if offset not in self.returned:
            return 0
        attempts, _ = self.returned[offset]
        return attempts

    def finish(self, tasks: Runs) -> None:
        """Finish these tasks."""
        returned = self.returned
        self.done.update(Runs(tasks.within(self.start, OFFSET_MAX)))
        if returned:
            for start, end in tasks:
                # Iterate over the smaller of the two collections.
                if end - start <= len(returned):
                    self._forget_failures([offset for offset in range(start, end) if offset in returned])
                else:
                    self._forget_failures([offset for offset in returned if start <= offset < end])
        self._advance_start_offset()

    def _forget_failures(self, offsets: list[int]) -> None:
        for offset in offsets:
            del self.returned[offset]
            self.lost_workers.pop(offset, None)
            self.postponed.discard(offset)

    def record_failure(self, offset: int, attempts: int, due_ms: int, *, lost_worker: bool = False) -> None:
        """Record a task's number of failed attempts, and the log time from which it may be redelivered."""
        if self.is_done(offset) or attempts < self.attempts(offset):
            return
        if lost_worker and attempts > self.attempts(offset):
            self.lost_workers[offset] = self.lost_workers.get(offset, 0) + 1
        self.returned[offset] = attempts, due_ms
        if attempts:
            self.postponed.discard(offset)
        else:
            self.postponed.add(offset)

    def drop_below(self, log_start: int) -> None:
        """Forget the tasks below the new log start offset, whose records have been removed."""
        if log_start > self.start:
            # Below feature level 8, none of these is set, and the state must be the same as in release 1.0.
            if self.life or self.settings is not None or self.is_placeholder:
                self.unrecorded.add(0, log_start)
            self.start = log_start
            self.done.remove(0, log_start)
            self._forget_failures([offset for offset in self.returned if offset < log_start])
            self._advance_start_offset()

    def _advance_start_offset(self) -> None:
        end = self.done.end_of(self.start)
        if end > self.start:
            self.done.remove(self.start, end)
            self.start = end

    def copy(self) -> QueueState:
        """Return an independent copy."""
        copied = QueueState(self.start, keeps=self.protects_from_retention)
        copied.done = self.done.copy()
        copied.staged = self.staged.copy()
        copied.returned = self.returned.copy()
        copied.postponed = self.postponed.copy()
        copied.restore_details(self.details())
        copied.end_times = self.end_times.copy()
        return copied

    def row(self) -> QueueRow:
        """Return the queue's snapshot form, which omits the tasks reserved by open transactions."""
        returned = tuple(
            (offset, attempts, due_ms) for offset, (attempts, due_ms) in sorted(self.returned.items())
        )
        return QueueRow(self.start, self.done.packed(), returned, self.protects_from_retention)

    @classmethod
    def restore(cls, row: QueueRow) -> QueueState:
        """Restore a queue from its snapshot form."""
        restored = cls(row.start, keeps=row.keeps)
        restored.done = Runs.unpack(row.done)
        restored.returned = {offset: (attempts, due_ms) for offset, attempts, due_ms in row.returned}
        restored.postponed = {offset for offset, attempts, _ in row.returned if not attempts}
        return restored

    def details(self) -> QueueDetails:
        """Return the snapshot form of the fields that :meth:`row` omits."""
        lost_workers = tuple(sorted(self.lost_workers.items()))
        return QueueDetails(
            life=self.life,
            settings=self.settings,
            lost_workers=lost_workers,
            unrecorded=self.unrecorded.packed(),
            is_placeholder=self.is_placeholder,
        )

    def restore_details(self, details: QueueDetails) -> None:
        """Restore the fields that :meth:`details` returned."""
        self.life = details.life
        self.settings = details.settings
        self.is_placeholder = details.is_placeholder
        self.lost_workers = dict(details.lost_workers)
        self.unrecorded = Runs.unpack(details.unrecorded)


class PartitionQueues:
    """The task queues of one partition, and the tasks that open transactions are finishing.

    ``by_group`` holds the queues. ``finishing`` maps a producer id to the tasks that its transaction will
    finish. ``outbox`` holds the results that are not in the results topic yet, including those of deleted
    queues. ``next_life`` is the life of the next queue that is created or reset.
    """

    __slots__ = ("_markers", "by_group", "finishing", "next_life", "outbox")

    def __init__(self) -> None:
        self.by_group: dict[str, QueueState] = {}
        self.finishing: dict[int, TransactionTasks] = {}
        self.outbox = Outbox()
        self.next_life = 0
        self._markers: list[int] = []
        """The offsets of recent transaction markers. :meth:`unfinished_below` needs them, so that it does not
        count markers as unfinished tasks.
        """

    def __bool__(self) -> bool:
        return bool(self.by_group)

    def queue(self, group: str) -> QueueState:
        """Return the queue of this group, or raise UnknownQueue."""
        queue = self.by_group.get(group)
        if queue is None:
            raise UnknownQueue(f"this partition has no queue for group {group!r}", group=group)
        return queue

    @property
    def kept_from(self) -> int | None:
        """The lowest offset that retention must keep for unfinished tasks, or None if no queue limits it."""
        return min(
            (queue.start for queue in self.by_group.values() if queue.protects_from_retention), default=None
        )

    def deletable_below(self, expired_below: int) -> int:
        """Return the offset below which retention may delete records.

        The records below ``expired_below`` have expired. The result is lower than that offset if a queue
        still needs some of those records as unfinished tasks.
        """
        kept_from = self.kept_from
        return expired_below if kept_from is None else min(expired_below, kept_from)

    # -- decide ----------------------------------------------------------------------------------------------

    def check(self, command: Command, end: int) -> RaftlogError | None:
        """Return the error that would reject the command, or None if it is valid.

        ``end`` is the offset after the last record. For a transaction, the caller has already checked the
        epoch.
        """
        queue = self.by_group.get(command.group)
        if isinstance(command, OpenQueue):
            return self._check_open(command, queue, end)
        if queue is None:
            return UnknownQueue(
                f"this partition has no queue for group {command.group!r}", group=command.group
            )
        if isinstance(command, ConfigureQueue | BeginQueuePeriod):
            return None
        if isinstance(command, DeleteQueue):
            return _in_transaction_error(command.group) if queue.staged else None
        return self._check_tasks(command, queue, end)

    def _check_open(self, command: OpenQueue, queue: QueueState | None, end: int) -> RaftlogError | None:
        if not 0 <= command.start <= end:
            return OffsetOutOfRange(
                f"a queue cannot start at offset {command.start}, which is outside the log",
                start=0,
                end=end,
            )
        if queue is None and len(self.by_group) >= QUEUES_MAX:
            return ConfigError(f"a partition can have at most {QUEUES_MAX} queues: delete some first")
        if queue is not None and command.moves and queue.staged:
            return _in_transaction_error(command.group)
        return None

    def _check_tasks(
        self, command: SettleTasks | StageTasks, queue: QueueState, end: int
    ) -> RaftlogError | None:
        try:
            done = Runs.unpack(command.done)
        except ValueError as error:
            return ConfigError(str(error))

        returned = command.returned if isinstance(command, SettleTasks) else ()
        if done.end > end or any(not 0 <= offset < end for offset, _, _ in returned):
            return OffsetOutOfRange(
                f"task offsets must be below the end of the log at offset {end}", start=0, end=end
            )

        if not isinstance(command, StageTasks):
            return None
        if not done:
            return ConfigError("the transaction lists no tasks")
        return self._check_tasks_can_be_reserved(command, queue, done)

    def _check_tasks_can_be_reserved(
        self, command: StageTasks, queue: QueueState, done: Runs
    ) -> RaftlogError | None:
        """Return an error if a task is already finished or is reserved by another transaction.

        A transaction may reserve its own tasks again.
        """
        known = self.finishing.get(command.producer_id)
        own = Runs.unpack(known.tasks.get(command.group, ())) if known is not None else Runs()
        unavailable = Runs(done.within(0, queue.start))
        unavailable.update(done.common(queue.done))
        unavailable.update(done.common(queue.staged))
        unavailable.subtract(own)
        if not unavailable:
            return None
        return TaskLost(
            f"{unavailable.size} of the tasks, the first at offset {next(unavailable.offsets())}, are "
            "already finished or are being finished by another transaction",
            offsets=list(unavailable.packed()),
        )

    # -- apply -----------------------------------------------------------------------------------------------

    def apply(self, command: Command | BeginQueueLife, log_start: int, time_ms: int) -> None:
        """Apply a command that :meth:`check` accepts."""
        if isinstance(command, OpenQueue):
            self._open(command, log_start)
        elif isinstance(command, SettleTasks):
            self._settle(command)
        elif isinstance(command, ConfigureQueue):
            self.by_group[command.group].configure(command.settings, command.delivered_below)
        elif isinstance(command, BeginQueueLife):
            self.next_life = max(self.next_life + 1, command.wall_ms)
        elif isinstance(command, BeginQueuePeriod):
            self.by_group[command.group].end_times.begin_period(command)
        elif isinstance(command, StageTasks):
            self._stage(command, time_ms)
        else:
            del self.by_group[command.group]

    def _settle(self, command: SettleTasks) -> None:
        queue = self.by_group[command.group]
        done = Runs.unpack(command.done)
        # Note the ends first, because tasks that are already finished are ignored there.
        queue.end_times.note(done, queue.start, queue.done)
        queue.finish(done)

        lost_worker = isinstance(command, SettleLostTasks)
        for offset, attempts, due_ms in command.returned:
            queue.record_failure(offset, attempts, due_ms, lost_worker=lost_worker)

        if isinstance(command, SettleWithLabelledResults):
            self.outbox.add(command.results, result_label(command.group, queue.life))
        elif isinstance(command, SettleWithResults):
            self.outbox.add(command.results)

    def _open(self, command: OpenQueue, log_start: int) -> None:
        known = self.by_group.get(command.group)
        keeps = command.keeps or (known is not None and known.protects_from_retention)
        if known is not None and not command.moves:
            known.protects_from_retention = keeps
            known.is_placeholder &= isinstance(command, OpenPlaceholder)
            return

        queue = self.by_group[command.group] = QueueState(max(command.start, log_start), keeps=keeps)
        queue.life = self.next_life
        queue.is_placeholder = isinstance(command, OpenPlaceholder)
        # Below feature level 8, ``next_life`` is 0, and the state must be the same as in release 1.0.
        if self.next_life:
            queue.settings = None if known is None else known.settings
            queue.unrecorded.add(0, queue.start)

    def _stage(self, command: StageTasks, time_ms: int) -> None:
        known = self.finishing.get(command.producer_id)
        tasks = dict(known.tasks) if known is not None else {}
        all_tasks = Runs.unpack(tasks.get(command.group, ()))
        added = Runs.unpack(command.done)
        all_tasks.update(added)

        queue = self.by_group[command.group]
        queue.staged.update(added)
        # Record the tasks' end time now, although their transaction has not committed yet. The end time is
        # later used to tell whether retention may have deleted a task's result, and the results are written
        # now, not at the commit.
        queue.end_times.note(added, queue.start, queue.done)

        tasks[command.group] = all_tasks.packed()
        start_ms = known.start_ms if known is not None else time_ms
        self.finishing[command.producer_id] = TransactionTasks(command.epoch, start_ms, tasks)

    def end(self, producer_id: int, *, commit: bool) -> None:
        """End a producer's transaction: finish its tasks on commit, or release them on abort."""
        ended = self.finishing.pop(producer_id, None)
        if ended is None:
            return
        for group, packed in ended.tasks.items():
            queue = self.by_group[group]
            tasks = Runs.unpack(packed)
            queue.staged.subtract(tasks)
            if commit:
                queue.finish(tasks)

    def forget_transactions(self) -> None:
        """Forget all open transactions because their outcome is unknown. Their tasks are redelivered."""
        self.finishing.clear()
        for queue in self.by_group.values():
            queue.staged = Runs()

    def note_marker(self, offset: int) -> None:
        """Remember that this offset holds no task. A leader takes some seconds to finish such offsets."""
        # Without a queue, only the last marker matters, because a first run may end just before it.
        kept = _MARKERS_KEPT if self.by_group else 1
        self._markers.append(offset)
        if len(self._markers) > 2 * kept:
            del self._markers[:-kept]

    def unfinished_below(self, log_start: int) -> dict[str, int]:
        """Return how many unfinished tasks each queue would lose if the log started at this offset. Queues
        that lose none are omitted.
        """
        counts = {}
        for group, queue in self.by_group.items():
            if queue.start < log_start and not queue.is_placeholder:
                done = sum(
                    offsets_between(start, end) for start, end in queue.done.within(queue.start, log_start)
                )
                markers = sum(offset < log_start and not queue.is_done(offset) for offset in self._markers)
                if (count := offsets_between(queue.start, log_start) - done - markers) > 0:
                    counts[group] = count
        return counts

    def count_skipped(self, log_start: int, time_ms: int) -> None:
        """Count the unfinished tasks that each queue is about to lose to a new log start offset."""
        for group, count in self.unfinished_below(log_start).items():
            queue = self.by_group[group]
            queue.skipped = queue.skipped.plus(count, time_ms / 1000)

    def drop_below(self, log_start: int) -> None:
        """Forget the tasks below the new log start offset in every queue."""
        for queue in self.by_group.values():
            queue.drop_below(log_start)

    # -- copies ----------------------------------------------------------------------------------------------

    def copy(self) -> PartitionQueues:
        """Return an independent copy."""
        copied = PartitionQueues()
        copied.by_group = {group: queue.copy() for group, queue in self.by_group.items()}
        copied.finishing = self.finishing.copy()
        copied.outbox = Outbox(self.outbox.row(), self.outbox.labels)
        copied.next_life = self.next_life
        copied._markers = self._markers.copy()
        return copied

    def rows(self) -> tuple[tuple[tuple[str, QueueRow], ...], tuple[tuple[int, TransactionTasks], ...]]:
        """Return ``by_group`` and ``finishing`` in their snapshot form."""
        queues = tuple((group, queue.row()) for group, queue in self.by_group.items())
        return queues, tuple(self.finishing.items())

    def details(self) -> PartitionDetails:
        """Return the snapshot form of the state that :meth:`rows` omits."""
        all_details = ((group, queue.details()) for group, queue in self.by_group.items())
        queues = tuple((group, details) for group, details in all_details if details != _NO_DETAILS)
        labels = tuple(self.outbox.labels) if any(self.outbox.labels) else ()
        return PartitionDetails(self.next_life, queues, labels)

    def periods(self) -> QueuePeriods:
        """Return the approximate end times of each queue's tasks, in the form in which a Raft snapshot stores
        them.
        """
        return tuple(
            (group, queue.end_times.rows()) for group, queue in self.by_group.items() if queue.end_times
        )

    def restore_periods(self, periods: QueuePeriods) -> None:
        """Load the end times of each queue's tasks from a Raft snapshot. This is the inverse of
        :meth:`periods`.
        """
        for group, rows in periods:
            self.by_group[group].end_times = TaskEnds(rows)

    @classmethod
    def restore(
        cls,
        queues: Iterable[tuple[str, QueueRow]],
        finishing: Iterable[tuple[int, TransactionTasks]],
        outbox: OutboxRow | None = None,
        details: PartitionDetails | None = None,
    ) -> PartitionQueues:
        """Restore the queues from the results of :meth:`rows` and :meth:`details`, and the stored outbox."""
        restored = cls()
        restored.by_group = {group: QueueState.restore(row) for group, row in queues}
        restored.finishing = dict(finishing)
        restored.outbox = Outbox(outbox, details.labels if details else ())
        if details is not None:
            restored.next_life = details.next_life
            for group, queue in details.queues:
                restored.by_group[group].restore_details(queue)
        for transaction in restored.finishing.values():
            for group, packed in transaction.tasks.items():
                restored.by_group[group].staged.update(Runs.unpack(packed))
        return restored


def _in_transaction_error(group: str) -> GroupNotEmpty:
    return GroupNotEmpty(
        f"a transaction is finishing tasks of queue {group!r}",
        members=[],
        hint="try again when the transaction has ended",
    )
