"""A compact in-memory time series."""

import math
from array import array
from typing import Final

POINTS_MAX: Final = 240


class Series:
    """A time series that keeps the values of the last ``span_s`` seconds.

    When the series exceeds ``POINTS_MAX`` points, every second point is dropped. For a run of equal values,
    only the first and the last point are kept.
    """

    __slots__ = ("_times", "_values", "span_s")

    def __init__(self, span_s: float) -> None:
        self.span_s = span_s
        self._times = array("d")
        self._values = array("d")

    def add(self, at: float, value: float) -> None:
        """Append a value. ``at`` must not be earlier than the time of the previous value."""
        times = self._times
        values = self._values
        # A run of equal values needs only its first and last point, so move the last one forward.
        if len(values) > 1 and values[-1] == values[-2] == value:
            times[-1] = at
        else:
            times.append(at)
            values.append(value)

        if len(times) > POINTS_MAX:
            # Drop every second point, counting from the end. The newest point must be kept, because the next
            # value is compared with it.
            self._times = times[::-2][::-1]
            self._values = values[::-2][::-1]

        # Drop the points that are older than the span, except the newest of them, which gives the value at
        # the span's start.
        expired = 0
        while expired + 1 < len(self._times) and self._times[expired + 1] < at - self.span_s:
            expired += 1
        if expired:
            del self._times[:expired], self._values[:expired]

    def __len__(self) -> int:
        return len(self._times)

    @property
    def last_at(self) -> float:
        """The time of the newest value."""
        return self._times[-1]

    def points(self, max_points: int = POINTS_MAX) -> list[tuple[float, float]]:
        """Return at most ``max_points`` points as (time, value), oldest first.

        If the series has more points, it is divided into time buckets of equal length, and only the first and
        last point of each bucket are returned. The bucket boundaries are stable, so that a chart does not
        jitter as values are added.
        """
        times = [round(at, 1) for at in self._times]
        if len(times) <= max_points:
            return list(zip(times, self._values, strict=True))

        # Each bucket gives two points. Its length is rounded up to a power of two, so that it rarely changes.
        duration_s = max(times[-1] - times[0], 1)
        bucket_count = max_points // 2 - 1
        bucket_s = 2.0 ** math.ceil(math.log2(duration_s / bucket_count))

        kept: dict[tuple[float, str], tuple[float, float]] = {}
        for at, value in zip(times, self._values, strict=True):
            bucket = at // bucket_s
            slot = "last" if (bucket, "first") in kept else "first"
            kept[bucket, slot] = (at, value)
        return list(kept.values())
