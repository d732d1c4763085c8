"""Computes the expected results of windows in plain Python, by the rules in the manual.

Times are in seconds. Each function takes one key's events in their order of arrival, and returns the events
that count in each window, by the window's start and end.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple


class Event(NamedTuple):
    second: int
    amount: int
    user: str


type Windows = dict[tuple[int, int], list[Event]]


def _with_watermarks(events: Sequence[Event], lateness: int) -> Iterator[tuple[Event, float]]:
    """Yield each event with the watermark at its arrival."""
    watermark = -math.inf
    for event in events:
        yield event, watermark
        watermark = max(watermark, event.second - lateness)


def fixed(events: Sequence[Event], lateness: int, *, size: int, step: int, offset: int = 0) -> Windows:
    """Return hopping windows, which are tumbling windows if ``step`` equals ``size``."""
    windows: Windows = {}
    for event, watermark in _with_watermarks(events, lateness):
        newest_start = event.second - (event.second - offset) % step
        for start in range(newest_start, event.second - size, -step):
            if start + size > watermark:
                windows.setdefault((start, start + size), []).append(event)
    return windows


def sessions(events: Sequence[Event], lateness: int, *, gap: int) -> Windows:
    """Return session windows."""
    windows: Windows = {}
    for event, watermark in _with_watermarks(events, lateness):
        start, end = event.second, event.second + gap
        touched = [each for each in windows if each[1] > watermark and each[0] <= end and start <= each[1]]
        if touched or end > watermark:
            members = [member for each in touched for member in windows.pop(each)]
            starts, ends = zip(*touched, (start, end), strict=True)
            windows[min(starts), max(ends)] = [*members, event]
    return windows


def aggregates(events: Sequence[Event]) -> dict[str, Any]:
    """Return the exact value of each named aggregate."""
    amounts = sorted(event.amount for event in events)
    users = {event.user for event in events}
    return {
        "count": len(events),
        "sum": sum(amounts),
        "mean": sum(amounts) / len(amounts),
        "min": amounts[0],
        "max": amounts[-1],
        "first": min(events).user,
        "last": max(events).user,
        "distinct": len(users),
        "approx_distinct": len(users),
        "median": amounts[math.ceil(len(amounts) / 2) - 1],
    }
