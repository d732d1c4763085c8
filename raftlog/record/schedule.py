"""A schedule: a task that is put into its topic again and again. Requests and replicated state both have
it."""

from __future__ import annotations

from typing import Final

import msgspec

from raftlog.errors import RecordTooLarge

NAME_HEADER: Final = "task.schedule"
"""Header of each task that a schedule has put: its name."""
TIME_HEADER: Final = "task.scheduled"
"""The same: for which time it was put, in milliseconds since the epoch."""
PARTITION: Final = 0
"""The one that has a topic's schedules and their tasks. Every topic has it, however many are added."""
SCHEDULE_BYTES_MAX: Final = 64 << 10


class Schedule(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """What to put, and when."""

    name: str
    cron: str
    """Five fields; empty: it has an interval."""
    timezone: str
    """Of the cron line."""
    every_ms: int
    """It is due at the multiples of this since the epoch; 0: it has a cron line."""
    missed_max: int
    """Of occurrences that were missed, the newest so many are made up for."""
    value: bytes | None
    headers: tuple[tuple[str, bytes | None], ...]

    @property
    def timing(self) -> tuple[str, str, int]:
        """What says when it is due."""
        return self.cron, self.timezone, self.every_ms

    def check_size(self) -> None:
        """Raise RecordTooLarge if no topic takes this schedule."""
        size = len(msgspec.msgpack.encode(self))
        if size > SCHEDULE_BYTES_MAX:
            raise RecordTooLarge(
                f"a schedule has at most {SCHEDULE_BYTES_MAX} bytes, and this one {size}",
                limit=SCHEDULE_BYTES_MAX,
            )
