"""The schedules (repeating tasks) of a partition, and the progress of each.

For each occurrence of a schedule, the leader appends two entries::

    … │ AnnounceOccurrence(name, due at 9:00, crc) │ a batch with that crc │ …

The schedule advances only when the *batch* is applied. The log therefore contains the task exactly if the
state says so, wherever the log ends after a leader change, a power failure or a restore. An announcement that
is followed by a different batch is ignored, and the next leader announces the occurrence again.

The state machine does not decide when a schedule is due, because that depends on clocks and time zone tables
(``raftlog/broker/queues/occurrences.py``).
"""

from collections.abc import Iterable
from typing import Final, TypeAlias

import msgspec

from raftlog.errors import ConfigError, RaftlogError
from raftlog.model.schedule import Schedule
from raftlog.record.batch import BatchHeader
from raftlog.state.command import CommandStruct

SCHEDULES_MAX: Final = 1_000
"""The maximum number of schedules per partition.

Like ``BYTES_MAX``, this limit is part of the state machine, so changing it needs a new feature level.
"""
BYTES_MAX: Final = 1 << 20
"""The maximum total size of a partition's schedules, which is limited because every snapshot holds them."""


class SetSchedule(CommandStruct, frozen=True):
    """Create a schedule, or replace the one with the same name."""

    type = 20
    needs_level = 7
    schedule: Schedule
    now_ms: int
    """The leader's wall-clock time. If the schedule is new or its timing has changed, occurrences up to this
    time are skipped.
    """


class DeleteSchedule(CommandStruct, frozen=True):
    """Delete the schedule with this name, if it exists. Tasks that it has already created are kept."""

    type = 21
    needs_level = 7
    name: str


class AnnounceOccurrence(CommandStruct, frozen=True):
    """Announce that the next batch in the log is the task that a schedule creates for time ``due_ms``.

    The schedule advances when that batch is applied, provided that its checksum equals ``crc``.
    """

    type = 22
    needs_level = 7
    name: str
    due_ms: int
    crc: int


Command: TypeAlias = SetSchedule | DeleteSchedule | AnnounceOccurrence


class ScheduleState(msgspec.Struct, frozen=True, array_like=True):
    """A schedule and its progress."""

    schedule: Schedule
    after_ms: int
    """The wall-clock time up to which all occurrences have been handled."""
    last: tuple[int, int, int] | None = None
    """The (due time, offset, timestamp) of the schedule's latest task, or None if it has had none."""


class PartitionSchedules:
    """The schedules of one partition.

    Args:
        states: All schedules, with their progress.
        announced: The occurrence whose task is expected as the next batch, if any.
    """

    __slots__ = ("announced", "by_name")

    def __init__(
        self, states: Iterable[ScheduleState] = (), announced: AnnounceOccurrence | None = None
    ) -> None:
        self.by_name = {state.schedule.name: state for state in states}
        self.announced = announced

    def __bool__(self) -> bool:
        return bool(self.by_name)

    def check(self, command: Command) -> RaftlogError | None:
        """Return the error that would reject the command, or None if it is valid."""
        if isinstance(command, AnnounceOccurrence) and command.name not in self.by_name:
            return ConfigError(f"there is no schedule {command.name!r}")

        if isinstance(command, SetSchedule):
            others = [state.schedule for name, state in self.by_name.items() if name != command.schedule.name]
            if len(others) >= SCHEDULES_MAX:
                return ConfigError(
                    f"a topic can have at most {SCHEDULES_MAX} schedules", hint="delete some schedules"
                )
            if len(msgspec.msgpack.encode([*others, command.schedule])) > BYTES_MAX:
                return ConfigError(
                    f"the schedules of a topic can have at most {BYTES_MAX} bytes in total",
                    hint="delete some schedules, or store large data elsewhere and put only a reference "
                    "in the task",
                )
        return None

    def apply(self, command: Command) -> None:
        """Apply a command that :meth:`check` accepts."""
        self.announced = None
        if isinstance(command, AnnounceOccurrence):
            self.announced = command
        elif isinstance(command, DeleteSchedule):
            self.by_name.pop(command.name, None)
        else:
            schedule = command.schedule
            after_ms = command.now_ms
            known = self.by_name.get(schedule.name)
            if known is not None:
                has_same_times = known.schedule.timing == schedule.timing
                after_ms = known.after_ms if has_same_times else max(known.after_ms, after_ms)
            self.by_name[schedule.name] = ScheduleState(schedule, after_ms, known.last if known else None)

    def batch_applied(self, header: BatchHeader) -> None:
        """Handle the first batch after an announcement, and advance the schedule if it is the announced
        one.
        """
        announced, self.announced = self.announced, None
        if announced is not None and announced.crc == header.crc:
            last = announced.due_ms, header.base_offset, header.max_timestamp
            schedule = self.by_name[announced.name].schedule
            self.by_name[announced.name] = ScheduleState(schedule, announced.due_ms, last)

    def rows(self) -> tuple[tuple[ScheduleState, ...], AnnounceOccurrence | None]:
        """Return the constructor arguments for an independent copy."""
        return tuple(self.by_name.values()), self.announced
