"""Reports the stalls of a broker's event loop, in its log and for the metric ``raftlog_loop_delay_seconds``.

A *stall* is the time by which the loop runs a timer late. The timer is that of the heartbeats in
``liveness.py``, so a stall is measured too short by at most one heartbeat interval.
"""

import logging
from typing import Final

from raftlog.telemetry.logs import log_event

logger = logging.getLogger("raftlog.broker")

LOGGED_STALL_MS: Final = 500
"""Stalls that are longer than this are logged."""
LOG_INTERVAL_MS: Final = 60_000
"""The minimum time between two log lines. The stalls in between are counted in the next line."""


class StallWatch:
    """Remembers the longest stall of one broker's event loop, and logs the long ones."""

    def __init__(self) -> None:
        self._broker_id: int | None = None
        """The broker's id, or None while it is starting."""
        self._is_first_timer = True
        self._longest_ms = 0
        self._unlogged_count = 0
        self._unlogged_longest_ms = 0
        self._next_log_ms = 0

    def begin(self, broker_id: int) -> None:
        """Begin to watch, because the broker has started. A start blocks the loop, but is not a stall."""
        self._broker_id = broker_id

    def timer_fired(self, now_ms: int, late_ms: int) -> None:
        """Record by how much a timer was late."""
        if self._broker_id is None:
            return
        # The first timer was set during the start, whose last step may have delayed it.
        if self._is_first_timer:
            self._is_first_timer = False
            return

        if late_ms > self._longest_ms:
            self._longest_ms = late_ms
        if late_ms > LOGGED_STALL_MS:
            self._unlogged_count += 1
            self._unlogged_longest_ms = max(self._unlogged_longest_ms, late_ms)
        if self._unlogged_count and now_ms >= self._next_log_ms:
            self._log(self._broker_id)
            self._next_log_ms = now_ms + LOG_INTERVAL_MS

    def take_longest_s(self) -> float:
        """Return the longest stall since the previous call, in seconds."""
        longest_ms = self._longest_ms
        self._longest_ms = 0
        return longest_ms / 1000

    def _log(self, broker_id: int) -> None:
        count = self._unlogged_count
        longest_ms = self._unlogged_longest_ms
        self._unlogged_count = 0
        self._unlogged_longest_ms = 0

        how_long = f"for {longest_ms} ms" if count == 1 else f"{count} times, for up to {longest_ms} ms"
        log_event(
            logger,
            logging.WARNING,
            "loop_stalled",
            "broker %d: the event loop stalled %s, and served nothing meanwhile; if this recurs, check that "
            "the broker's node has enough CPU and is not swapping, or add brokers",
            broker_id,
            how_long,
            broker=broker_id,
            stalls=count,
            longest_ms=longest_ms,
        )
