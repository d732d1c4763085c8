"""Tells the user of a full disk at once. Requests are tried again for minutes, because room may be made."""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import Final

from raftlog.errors import StorageFull

log = logging.getLogger("raftlog.client")

WARN_AGAIN_MS: Final = 60_000
RECENT_MS: Final = 10_000
"""Longer than the pause between two attempts."""


class FullDisk:
    """What one client has heard of full disks.

    Args:
        wall_ms: returns the time.
    """

    def __init__(self, wall_ms: Callable[[], int]) -> None:
        self._wall_ms = wall_ms
        self._heard: tuple[int, StorageFull] | None = None
        self._warned_ms: int | None = None

    def note(self, error: StorageFull) -> None:
        """A broker has refused a request with this."""
        now_ms = self._wall_ms()
        self._heard = now_ms, error
        if self._warned_ms is None or now_ms - self._warned_ms >= WARN_AGAIN_MS:
            self._warned_ms = now_ms
            log.warning("a broker's disk is full, and writes wait for room: %s", error)

    @property
    def recent(self) -> StorageFull | None:
        """The last such refusal, unless it is past. Any thread may ask."""
        heard = self._heard
        return heard[1] if heard is not None and self._wall_ms() - heard[0] <= RECENT_MS else None
