"""Queues of tasks: which records of a partition are finished, and how often the others have failed.

A queue is a group that takes the records of a partition one by one. Each record is a task::

    offset    0 ……………… 40 │ 41   42   43   44 …… 90 │ 91 …
              finished    │      done      done      │
                          ▲ start          returned: {41: (2 attempts, due at …)}

The partition's own log says what is finished, so a task and its acknowledgement cannot disagree. Who works on
what is not here but in the memory of the leader (``raftlog/broker/partitions/deliveries.py``).

A transaction may finish tasks, too. Until its marker comes they are *staged*: nobody else may have them, and
an abort makes them what they were.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final, TypeAlias

import msgspec

from raftlog.errors import ConfigError, GroupNotEmpty, OffsetOutOfRange, RaftlogError, TaskLost, UnknownQueue
from raftlog.record.runs import OFFSET_MAX, PackedRuns, Runs
from raftlog.state.command import CommandStruct
from raftlog.state.outbox import Outbox, OutboxRow, Result

QUEUES_MAX: Final = 1_000
"""In one partition. Part of the state machine, like the next one: another number needs a new feature
level."""

Returned: TypeAlias = tuple[int, int]
"""How often a task has failed, and the leader time before which it is not given out again."""


class OpenQueue(CommandStruct, frozen=True):
    """Create a queue, unless there is one. Its tasks are the records from ``start`` on."""

    type = 8
    needs_level = 6
    group: str
    start: int
    keeps: bool
    """Retention removes no record that is not finished. An existing queue begins to do that, too."""
    moves: bool
    """An existing queue begins again at ``start``, and forgets what was finished or has failed."""


class SettleTasks(CommandStruct, frozen=True):
    """Some tasks are finished, and others have failed. Finished tasks stay so, and attempts never go down. It
    does not name who had them, so what many workers say fits into one command."""

    type = 9
    needs_level = 6
    group: str
    done: PackedRuns
    returned: tuple[tuple[int, int, int], ...] = ()
    """(offset, attempts, leader time before which it is not given out again)."""


class SettleWithResults(SettleTasks, frozen=True):
    """The same, and some of the finished tasks have results. These join the partition's outbox."""

    type = 12
    needs_level = 7
    results: tuple[Result, ...] = ()


class StageTasks(CommandStruct, frozen=True):
    """A transaction finishes tasks if it commits. The producer's epoch is noted, so that this is refused when
    it comes too late."""

    type = 10
    needs_level = 6
    producer_id: int
    epoch: int
    group: str
    done: PackedRuns


class DeleteQueue(CommandStruct, frozen=True):
    """Forget a queue. Its records stay."""

    type = 11
    needs_level = 6
    group: str


Command: TypeAlias = OpenQueue | SettleTasks | StageTasks | DeleteQueue


class QueueRow(msgspec.Struct, frozen=True, array_like=True):
    """A queue in a snapshot."""

    start: int
    done: PackedRuns
    returned: tuple[tuple[int, int, int], ...]
    keeps: bool


class Finishing(msgspec.Struct, frozen=True, array_like=True):
    """The tasks that an open transaction finishes."""

    epoch: int
    start_ms: int
    """Leader time of the first of them."""
    tasks: dict[str, PackedRuns]
    """By queue."""


class QueueState:
    """One queue of one partition."""

    __slots__ = ("done", "keeps", "returned", "staged", "start")

    def __init__(self, start: int, *, keeps: bool) -> None:
        self.start = start
        """All tasks below are finished."""
        self.done = Runs()
        """The finished tasks above it."""
        self.returned: dict[int, Returned] = {}
        """Tasks that have failed and are not finished."""
        self.staged = Runs()
        """Tasks that open transactions finish."""
        self.keeps = keeps

    def is_done(self, offset: int) -> bool:
        """Whether this task is finished."""
        return offset < self.start or offset in self.done

    def attempts(self, offset: int) -> int:
        """How often this task has failed."""
        return self.returned[offset][0] if offset in self.returned else 0

    def finish(self, tasks: Runs) -> None:
        """Finish these tasks."""
        returned = self.returned
        self.done.update(Runs(tasks.within(self.start, OFFSET_MAX)))
        for start, end in tasks if returned else ():
            if end - start <= len(returned):
                for offset in range(start, end):
                    returned.pop(offset, None)
            else:
                for offset in [each for each in returned if start <= each < end]:
                    del returned[offset]
        self._advance()

    def give_back(self, offset: int, attempts: int, due_ms: int) -> None:
        """A task has failed."""
        if not self.is_done(offset) and attempts >= self.attempts(offset):
            self.returned[offset] = attempts, due_ms

    def follow(self, log_start: int) -> None:
        """The records below were removed."""
        if log_start > self.start:
            self.start = log_start
            self.done.remove(0, log_start)
            for offset in [each for each in self.returned if each < log_start]:
                del self.returned[offset]
            self._advance()

    def _advance(self) -> None:
        end = self.done.end_of(self.start)
        if end > self.start:
            self.done.remove(self.start, end)
            self.start = end

    def copy(self) -> QueueState:
        """An independent copy."""
        copied = QueueState(self.start, keeps=self.keeps)
        copied.done, copied.staged = self.done.copy(), self.staged.copy()
        copied.returned = self.returned.copy()
        return copied

    def row(self) -> QueueRow:
        """The queue for a snapshot, without what is staged."""
        returned = tuple((offset, *each) for offset, each in sorted(self.returned.items()))
        return QueueRow(self.start, self.done.packed(), returned, self.keeps)

    @classmethod
    def restore(cls, row: QueueRow) -> QueueState:
        """The queue of a snapshot."""
        restored = cls(row.start, keeps=row.keeps)
        restored.done = Runs.unpack(row.done)
        restored.returned = {offset: (attempts, due_ms) for offset, attempts, due_ms in row.returned}
        return restored


class PartitionQueues:
    """The queues of one partition, and the tasks that open transactions finish.

    ``by_group`` has the queues, ``finishing`` maps the id of a producer to what its transaction finishes.
    ``outbox`` has results that are not in their topic yet, also of queues that were deleted since.
    """

    __slots__ = ("by_group", "finishing", "outbox")

    def __init__(self) -> None:
        self.by_group: dict[str, QueueState] = {}
        self.finishing: dict[int, Finishing] = {}
        self.outbox = Outbox()

    def __bool__(self) -> bool:
        return bool(self.by_group)

    def queue(self, group: str) -> QueueState:
        """The queue of that group; raises UnknownQueue if there is none."""
        found = self.by_group.get(group)
        if found is None:
            raise UnknownQueue(f"there is no queue of group {group!r} here", group=group)
        return found

    @property
    def kept_from(self) -> int | None:
        """Retention removes no records from here on. None: queues do not limit it."""
        return min((queue.start for queue in self.by_group.values() if queue.keeps), default=None)

    # -- decide ----------------------------------------------------------------------------------------------

    def check(self, command: Command, end: int) -> RaftlogError | None:
        """The error with which the command would be refused, or None. ``end``: the offset after the last
        record. The caller has checked the epoch of a transaction."""
        queue = self.by_group.get(command.group)
        if isinstance(command, OpenQueue):
            if not 0 <= command.start <= end:
                return OffsetOutOfRange(f"no queue can begin at offset {command.start}", start=0, end=end)
            if queue is None and len(self.by_group) >= QUEUES_MAX:
                return ConfigError(f"a partition has at most {QUEUES_MAX} queues: delete some")
            if queue is not None and command.moves and queue.staged:
                return _in_transaction(command.group)
            return None
        if queue is None:
            return UnknownQueue(f"there is no queue of group {command.group!r} here", group=command.group)
        if isinstance(command, DeleteQueue):
            return _in_transaction(command.group) if queue.staged else None
        try:
            done = Runs.unpack(command.done)
        except ValueError as error:
            return ConfigError(str(error))
        returned = command.returned if isinstance(command, SettleTasks) else ()
        if done.end > end or any(not 0 <= offset < end for offset, _, _ in returned):
            return OffsetOutOfRange(f"the records end at offset {end}, and tasks behind it", start=0, end=end)
        if isinstance(command, StageTasks):
            return self._check_staged(command, queue, done) if done else ConfigError("it finishes no tasks")
        return None

    def _check_staged(self, command: StageTasks, queue: QueueState, done: Runs) -> RaftlogError | None:
        """A transaction may stage a task again, but none that is finished or another one's."""
        known = self.finishing.get(command.producer_id)
        own = Runs.unpack(known.tasks.get(command.group, ())) if known is not None else Runs()
        lost = Runs(done.within(0, queue.start))
        lost.update(done.common(queue.done))
        lost.update(done.common(queue.staged))
        lost.subtract(own)
        if not lost:
            return None
        return TaskLost(
            f"{lost.size} of the tasks, the first at offset {next(lost.offsets())}, are finished already, or "
            "another transaction finishes them",
            offsets=list(lost.packed()),
        )

    # -- apply -----------------------------------------------------------------------------------------------

    def apply(self, command: Command, log_start: int, time_ms: int) -> None:
        """Apply a command that :meth:`check` accepts."""
        if isinstance(command, OpenQueue):
            self._open(command, log_start)
        elif isinstance(command, SettleTasks):
            queue = self.by_group[command.group]
            queue.finish(Runs.unpack(command.done))
            for offset, attempts, due_ms in command.returned:
                queue.give_back(offset, attempts, due_ms)
            if isinstance(command, SettleWithResults):
                self.outbox.add(command.results)
        elif isinstance(command, StageTasks):
            self._stage(command, time_ms)
        else:
            del self.by_group[command.group]

    def _open(self, command: OpenQueue, log_start: int) -> None:
        known = self.by_group.get(command.group)
        keeps = command.keeps or (known is not None and known.keeps)
        if known is None or command.moves:
            self.by_group[command.group] = QueueState(max(command.start, log_start), keeps=keeps)
        else:
            known.keeps = keeps

    def _stage(self, command: StageTasks, time_ms: int) -> None:
        known = self.finishing.get(command.producer_id)
        tasks = dict(known.tasks) if known is not None else {}
        all_tasks = Runs.unpack(tasks.get(command.group, ()))
        added = Runs.unpack(command.done)
        all_tasks.update(added)
        self.by_group[command.group].staged.update(added)
        tasks[command.group] = all_tasks.packed()
        start_ms = known.start_ms if known is not None else time_ms
        self.finishing[command.producer_id] = Finishing(command.epoch, start_ms, tasks)

    def end(self, producer_id: int, *, commit: bool) -> None:
        """The transaction of a producer has ended."""
        ended = self.finishing.pop(producer_id, None)
        if ended is None:
            return
        for group, packed in ended.tasks.items():
            queue, tasks = self.by_group[group], Runs.unpack(packed)
            queue.staged.subtract(tasks)
            if commit:
                queue.finish(tasks)

    def forget_transactions(self) -> None:
        """Nobody knows what has become of them: their tasks are given out again."""
        self.finishing.clear()
        for queue in self.by_group.values():
            queue.staged = Runs()

    def follow(self, log_start: int) -> None:
        """The records below were removed."""
        for queue in self.by_group.values():
            queue.follow(log_start)

    # -- copies ----------------------------------------------------------------------------------------------

    def copy(self) -> PartitionQueues:
        """An independent copy."""
        copied = PartitionQueues()
        copied.by_group = {group: queue.copy() for group, queue in self.by_group.items()}
        copied.finishing = self.finishing.copy()
        copied.outbox = Outbox(self.outbox.row())
        return copied

    def rows(self) -> tuple[tuple[tuple[str, QueueRow], ...], tuple[tuple[int, Finishing], ...]]:
        """Both dicts, for a snapshot."""
        queues = tuple((group, queue.row()) for group, queue in self.by_group.items())
        return queues, tuple(self.finishing.items())

    @classmethod
    def restore(
        cls,
        queues: Iterable[tuple[str, QueueRow]],
        finishing: Iterable[tuple[int, Finishing]],
        outbox: OutboxRow | None = None,
    ) -> PartitionQueues:
        """What :meth:`rows` has returned."""
        restored = cls()
        restored.by_group = {group: QueueState.restore(row) for group, row in queues}
        restored.finishing, restored.outbox = dict(finishing), Outbox(outbox)
        for each in restored.finishing.values():
            for group, packed in each.tasks.items():
                restored.by_group[group].staged.update(Runs.unpack(packed))
        return restored


def _in_transaction(group: str) -> GroupNotEmpty:
    return GroupNotEmpty(
        f"a transaction is finishing tasks of queue {group!r}",
        members=[],
        hint="try again when it has ended",
    )
