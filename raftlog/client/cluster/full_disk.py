"""Warns the user immediately when a broker's disk is full.

Without a warning the problem would stay hidden for minutes, while requests are retried in case space is
freed.
"""

import logging
from collections.abc import Callable
from typing import Final

from raftlog.errors import StorageFull

log = logging.getLogger("raftlog.client")

WARN_AGAIN_MS: Final = 60_000
RECENT_MS: Final = 10_000
"""A disk-full error counts as recent for this time, which is longer than the backoff between retries."""


class FullDiskTracker:
    """Remembers the last disk-full error that a client received, and rate-limits the warnings.

    Args:
        wall_ms: Returns the wall-clock time in milliseconds.
    """

    def __init__(self, wall_ms: Callable[[], int]) -> None:
        self._wall_ms = wall_ms
        self._last_error: tuple[int, StorageFull] | None = None
        self._warned_ms: int | None = None

    def note(self, error: StorageFull) -> None:
        """Record that a broker rejected a request because its disk is full, and warn at most once a
        minute.
        """
        now_ms = self._wall_ms()
        self._last_error = now_ms, error
        if self._warned_ms is None or now_ms - self._warned_ms >= WARN_AGAIN_MS:
            self._warned_ms = now_ms
            log.warning("a broker's disk is full, and writes are waiting for free space: %s", error)

    @property
    def recent(self) -> StorageFull | None:
        """The last disk-full error, or None if there was none within RECENT_MS. Thread-safe."""
        last_error = self._last_error  # Read it only once, because another thread may replace it.
        if last_error is None:
            return None
        received_ms, error = last_error
        return error if self._wall_ms() - received_ms <= RECENT_MS else None
