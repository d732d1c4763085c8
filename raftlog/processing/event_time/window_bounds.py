"""Computes the tumbling and hopping windows to which a time belongs, also in a time zone."""

from bisect import bisect_left
from datetime import UTC, datetime, timedelta
from functools import lru_cache
from zoneinfo import ZoneInfo

HOUR_MS = 3_600_000
_NEAR_MS = 3 * HOUR_MS
"""A change of the clocks that is further from a time than this affects none of its short windows."""
_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_MS = timedelta(milliseconds=1)


def bounds_at(at: int, size: int, step: int, offset: int, zone: str | None) -> list[tuple[int, int]]:
    """Return the start and end of each window that contains the time ``at``, the earliest first.

    In a time zone, a window begins when the local clock first reaches its local start, and likewise ends, so
    a day may have 23 or 25 hours. Windows that fit into an hour keep their length when the clocks change by a
    multiple of their step.
    """
    if zone is not None and not _keeps_length(at, size, step, zone):
        return _local_bounds(at, size=size, step=step, offset=offset, zone=zone)
    if zone is not None:
        offset -= _utc_offset(at, zone)
    last_start = at - (at - offset) % step
    return [(start, start + size) for start in reversed(range(last_start, at - size, -step))]


def _keeps_length(at: int, size: int, step: int, zone: str) -> bool:
    if size > HOUR_MS or HOUR_MS % step:
        return False
    # Lord Howe Island changes its clocks by 30 minutes, so hours of full length would overlap there.
    return (_utc_offset(at + _NEAR_MS, zone) - _utc_offset(at - _NEAR_MS, zone)) % step == 0


def _local_bounds(at: int, size: int, step: int, offset: int, zone: str) -> list[tuple[int, int]]:
    local = at + _utc_offset(at, zone)
    start = local - (local - offset) % step
    while _first_reached(start + step, zone) <= at:  # the clocks have gone back
        start += step

    windows = set()  # two windows are the same if they differ only by times that the clocks skip
    while (end := _first_reached(start + size, zone)) > at:
        windows.add((_first_reached(start, zone), end))
        start -= step
    return sorted(windows)


def _utc_offset(at: int, zone: str) -> int:
    return ((_EPOCH + at * _MS).astimezone(ZoneInfo(zone)).utcoffset() or timedelta()) // _MS


@lru_cache(maxsize=8192)
def _first_reached(local: int, zone: str) -> int:
    """Return the first time at which the zone's clocks show this local time or a later one."""
    shown = (_EPOCH + local * _MS).replace(tzinfo=ZoneInfo(zone))
    first, second = ((shown.replace(fold=fold) - _EPOCH) // _MS for fold in (0, 1))
    if first <= second:
        return first
    # The clocks skip this local time, at some moment between the two readings.
    return second + bisect_left(range(second, first), local, key=lambda at: at + _utc_offset(at, zone))
