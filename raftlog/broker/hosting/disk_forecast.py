"""Estimates the time until a broker's disk is full, from the recent history of its free space."""

from collections import deque
from typing import Final

SAMPLE_INTERVAL_S: Final = 10.0
HISTORY_S: Final = 1_800.0
RECENT_S: Final = 300.0
"""The rate at which the disk fills is measured over this time."""
_SPAN_MIN_S: Final = 60.0
_SIGNIFICANT_SHARE: Final = 0.1
"""The disk counts as filling only if, within HISTORY_S, it has lost this share of the space that is left.

Free space falls all the time, even on a disk that never fills: retention and compaction return it in steps,
and a restarted broker catches up in a burst.
"""


class DiskForecast:
    """The history of one disk's free space."""

    def __init__(self) -> None:
        self._samples: deque[tuple[float, int]] = deque()
        """The samples, as (time, bytes) pairs. The bytes are the free space plus the size of the local data
        that is also in the archive.
        """
        self._room_bytes = 0
        """The bytes that were free at the latest sample, or that the broker could have freed."""

    def is_due(self, now: float) -> bool:
        """Return whether it is time for another sample."""
        if not self._samples:
            return True
        latest_at, _ = self._samples[-1]
        return now - latest_at >= SAMPLE_INTERVAL_S

    def add(
        self, now: float, free_bytes: int, archived_bytes: int = 0, *, can_delete_archived: bool = True
    ) -> None:
        """Record the free space, and the size of the local data that is also in the archive.

        When the rate at which the disk fills is computed, archived data always counts as free space, even if
        it cannot be deleted at the moment. Without this rule, the start of an outage of the object store
        would look like a sudden loss of space.
        """
        self._samples.append((now, free_bytes + archived_bytes))
        self._room_bytes = free_bytes + (archived_bytes if can_delete_archived else 0)
        while now - self._samples[0][0] > HISTORY_S:
            self._samples.popleft()

    def full_in_s(self) -> float | None:
        """Return the seconds until the disk is full at the recent rate, or None if it is not filling."""
        if not self._samples:
            return None

        now, free = self._samples[-1]
        _, oldest_free = self._samples[0]
        since, before = next((at, size) for at, size in self._samples if now - at <= RECENT_S)
        is_significant = oldest_free - free >= _SIGNIFICANT_SHARE * self._room_bytes
        if now - since < _SPAN_MIN_S or before <= free or not is_significant:
            return None
        return self._room_bytes * (now - since) / (before - free)
