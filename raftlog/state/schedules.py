"""The schedules of a partition, and how far each has come.

The leader puts the task of an occurrence as two entries::

    … │ AnnounceOccurrence(name, due at 9:00, crc) │ a batch with that crc │ …

The schedule advances when the *batch* is applied. So a log has the task exactly if its state says so,
wherever it ends: after a change of leader, a power cut or a restore. An announcement that another batch
follows counts for nothing, and the next leader makes a new one.

When a schedule is due is no matter of the state machine: that depends on clocks and on tables of time zones
(``raftlog/broker/partitions/occurrences.py``).
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final, TypeAlias

import msgspec

from raftlog.errors import ConfigError, RaftlogError
from raftlog.record.batch import BatchHeader
from raftlog.record.schedule import Schedule
from raftlog.state.command import CommandStruct

SCHEDULES_MAX: Final = 1_000
"""In one partition. Part of the state machine, like the next one: another number needs a new feature
level."""
BYTES_MAX: Final = 1 << 20
"""Of all of them together: each snapshot has them."""


class SetSchedule(CommandStruct, frozen=True):
    """Create a schedule, or replace that of its name."""

    type = 20
    needs_level = 7
    schedule: Schedule
    now_ms: int
    """By the leader's wall clock. A new schedule, or one with other times, begins after that."""


class DeleteSchedule(CommandStruct, frozen=True):
    """Forget a schedule, if there is one of this name. Its tasks stay."""

    type = 21
    needs_level = 7
    name: str


class AnnounceOccurrence(CommandStruct, frozen=True):
    """If the next batch has this ``crc``, it is the schedule's task for the time ``due_ms``."""

    type = 22
    needs_level = 7
    name: str
    due_ms: int
    crc: int


Command: TypeAlias = SetSchedule | DeleteSchedule | AnnounceOccurrence


class ScheduleState(msgspec.Struct, frozen=True, array_like=True):
    """A schedule, and how far it has come."""

    schedule: Schedule
    after_ms: int
    """Occurrences up to this time, by the wall clock, are over."""
    last: tuple[int, int, int] | None = None
    """(when it was due, offset, timestamp) of its newest task."""


class PartitionSchedules:
    """The schedules of one partition.

    Args:
        states: all of them.
        announced: what the next batch may be.
    """

    __slots__ = ("announced", "by_name")

    def __init__(
        self, states: Iterable[ScheduleState] = (), announced: AnnounceOccurrence | None = None
    ) -> None:
        self.by_name = {each.schedule.name: each for each in states}
        self.announced = announced

    def __bool__(self) -> bool:
        return bool(self.by_name)

    def check(self, command: Command) -> RaftlogError | None:
        """The error with which the command would be refused, or None."""
        if isinstance(command, AnnounceOccurrence) and command.name not in self.by_name:
            return ConfigError(f"there is no schedule {command.name!r}")
        if isinstance(command, SetSchedule):
            others = [each.schedule for name, each in self.by_name.items() if name != command.schedule.name]
            if len(others) >= SCHEDULES_MAX:
                return ConfigError(f"a topic has at most {SCHEDULES_MAX} schedules", hint="delete some")
            if len(msgspec.msgpack.encode([*others, command.schedule])) > BYTES_MAX:
                return ConfigError(
                    f"the schedules of a topic have at most {BYTES_MAX} bytes together",
                    hint="delete some, or let their tasks only name what is large",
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
            schedule, after_ms = command.schedule, command.now_ms
            known = self.by_name.get(schedule.name)
            if known is not None:
                has_same_times = known.schedule.timing == schedule.timing
                after_ms = known.after_ms if has_same_times else max(known.after_ms, after_ms)
            self.by_name[schedule.name] = ScheduleState(schedule, after_ms, known.last if known else None)

    def batch_applied(self, header: BatchHeader) -> None:
        """The first batch after an announcement was applied."""
        announced, self.announced = self.announced, None
        if announced is not None and announced.crc == header.crc:
            last = announced.due_ms, header.base_offset, header.max_timestamp
            schedule = self.by_name[announced.name].schedule
            self.by_name[announced.name] = ScheduleState(schedule, announced.due_ms, last)

    def rows(self) -> tuple[tuple[ScheduleState, ...], AnnounceOccurrence | None]:
        """The arguments that make an independent copy."""
        return tuple(self.by_name.values()), self.announced
