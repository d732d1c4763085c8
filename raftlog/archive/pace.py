"""Estimates how long an upload may take.

The obstore library reports no progress until an upload has finished. The kernel closes a connection on which
nothing gets through. The remaining failure is a store that has received everything but never responds. It is
detected with a timeout, which is based on the bandwidth of earlier uploads.
"""

from __future__ import annotations

from typing import Final

ANSWER_S: Final = 30.0
_BYTES_PER_S: Final = 100_000
"""The bandwidth that timeouts assume before any upload has been measured."""
_MARGIN: Final = 4
"""The safety factor for timeouts. Other uploads may start in the meantime and share the bandwidth."""
_MEASURED_BYTES: Final = 1 << 20
"""Smaller uploads measure latency rather than bandwidth, so they do not update the estimate."""
_AHEAD_S: Final = 10.0
"""The parts in flight should take about this many seconds to send. If a connection breaks, that much data has
to be sent again.
"""


class Pace:
    """Estimates upload bandwidth, to choose timeouts and the number of parallel parts.

    Args:
        answer_s: How many seconds to allow for the response after the last byte has been sent.
    """

    def __init__(self, answer_s: float = ANSWER_S) -> None:
        self._answer_s = answer_s
        self._least = float(_BYTES_PER_S)
        self._last = _BYTES_PER_S * 1000.0

    def limit_s(self, size: int) -> float:
        """Return the timeout in seconds for an upload of ``size`` bytes."""
        return self._answer_s + size / self._least

    def parts(self, part_bytes: int, most: int) -> int:
        """Return how many parts of an upload to send in parallel."""
        return min(max(int(self._last * _AHEAD_S / part_bytes), 1), most)

    def arrived(self, size: int, seconds: float) -> None:
        """Update the estimate after a successful upload."""
        if size >= _MEASURED_BYTES:
            self._last = size / max(seconds, 1e-3)
            self._least = min(self._last / _MARGIN, _BYTES_PER_S)

    def was_late(self) -> None:
        """Record that an upload timed out although the store is reachable. Each call lengthens the timeout,
        so that an upload eventually succeeds.
        """
        self._last, self._least = 0.0, self._least / _MARGIN
