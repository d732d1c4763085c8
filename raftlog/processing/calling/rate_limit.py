"""Spaces out the calls of one worker of ``log.process``. This module does no I/O and reads no clock."""

from __future__ import annotations

import math
from typing import Final

_SLACK_S: Final = 0.02
"""A worker may catch up on this much time, because timers are late. It saves up no larger burst."""


class RateLimit:
    """Limits the number of records for which a worker calls its function.

    Args:
        per_second: the limit for the whole group.
    """

    def __init__(self, per_second: float) -> None:
        self.share = 1.0
        """The fraction of the limit that belongs to this worker."""
        self.next_at = -math.inf
        """The earliest time of the next call."""
        self._per_second = per_second

    def available(self, now: float) -> int:
        """Return how many records may be passed to the function now, one after another."""
        if now < self.next_at:
            return 0
        return 1 + int(min(now - self.next_at, _SLACK_S) * self._per_second * self.share)

    def spend(self, records: int, now: float) -> None:
        """Note that the function is called for this many records."""
        self.next_at = max(self.next_at, now - _SLACK_S) + records / (self._per_second * self.share)
