"""Schedules, which enqueue a task repeatedly. Both requests and the replicated state use this definition."""

from collections.abc import Iterable
from typing import Final

import msgspec

from raftlog.errors import RecordTooLarge

NAME_HEADER: Final = "task.schedule"
"""The header of a scheduled task that holds the name of its schedule."""
TIME_HEADER: Final = "task.scheduled"
"""The name of the record header that holds the time at which a scheduled task was due, in milliseconds since
the epoch.
"""
PARTITION: Final = 0
"""The partition that stores a topic's schedules and their tasks. Partition 0 exists in every topic, even
after partitions are added.
"""
SCHEDULE_BYTES_MAX: Final = 64 << 10


class Schedule(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """A task to enqueue repeatedly, and the times at which to enqueue it."""

    name: str
    cron: str
    """A five-field cron expression, or "" if the schedule uses an interval."""
    timezone: str
    """The time zone in which the cron expression is evaluated."""
    every_ms: int
    """The interval. The task is due at each multiple of it since the epoch. The value is 0 if the schedule
    uses a cron expression.
    """
    missed_max: int
    """If several scheduled times were missed, tasks are still enqueued for at most this many of them,
    choosing the most recent.
    """
    value: bytes | None
    headers: tuple[tuple[str, bytes | None], ...]

    @property
    def timing(self) -> tuple[str, str, int]:
        """The fields that determine when the task is due."""
        return self.cron, self.timezone, self.every_ms

    def check_size(self) -> None:
        """Raise RecordTooLarge if the encoded schedule is larger than ``SCHEDULE_BYTES_MAX``."""
        size = len(msgspec.msgpack.encode(self))
        if size > SCHEDULE_BYTES_MAX:
            raise RecordTooLarge(
                f"a schedule must have at most {SCHEDULE_BYTES_MAX} bytes, got {size}",
                limit=SCHEDULE_BYTES_MAX,
            )


def partition_for_retry(key: bytes | None, headers: Iterable[tuple[str, bytes | None]]) -> int | None:
    """Return the partition to which a task must be retried, or None if its key should choose one.

    A task of a schedule has to rejoin the schedule's other tasks, which it would otherwise overlap with.
    """
    return PARTITION if key is not None and (NAME_HEADER, key) in headers else None
