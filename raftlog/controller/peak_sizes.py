"""Remembers the recent peak of each partition's size.

Retention and compaction make sizes swing. A plan that balanced the sizes of one moment would be undone by the
next plan, and replicas would move for ever.
"""

from collections.abc import Iterable
from typing import Final

PERIOD_MS: Final = 24 * 3_600_000
"""A peak is remembered for at least one such period, and at most two. That covers the swings of a day."""


class PeakSizes:
    """The largest recent size of each partition, by (topic id, partition index).

    A new controller has no history, and begins with the present sizes.
    """

    def __init__(self) -> None:
        self._period_start_ms: int | None = None
        self._current: dict[tuple[bytes, int], int] = {}
        self._previous: dict[tuple[bytes, int], int] = {}

    def get(self, key: tuple[bytes, int]) -> int:
        """Return the partition's recent peak in bytes, or 0 if it is unknown."""
        return max(self._current.get(key, 0), self._previous.get(key, 0))

    def record(self, key: tuple[bytes, int], size: int) -> None:
        """Record a partition's size. Call this whenever the size has changed."""
        if size > self._current.get(key, 0):
            self._current[key] = size

    def advance(self, now_ms: int, sizes: Iterable[tuple[tuple[bytes, int], int]]) -> None:
        """Forget the old peaks if a period has ended. Only then are the present ``sizes`` read."""
        if self._period_start_ms is None:
            self._period_start_ms = now_ms
        if now_ms - self._period_start_ms >= PERIOD_MS:
            self._period_start_ms = now_ms
            self._previous = self._current
            self._current = dict(sizes)
