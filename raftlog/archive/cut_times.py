"""Determines when cuts (cluster snapshots) were taken, although a clock may have been wrong. Does no I/O.

Each cut has two timestamps. The broker's is precise, and survives a copy of the archive. The store's is
independent of the brokers, but a copy replaces it with the time of copying.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import accumulate
from math import inf
from typing import Final

_TOLERANCE_MS: Final = 30_000
"""How far the broker's and the object store's timestamps of a cluster snapshot may differ and still agree.
They always differ a little, because the store's is taken after the upload.
"""


def clocks_agree(broker_ms: int, store_ms: int) -> bool:
    """Return whether the broker's and the object store's timestamps of one event are close enough to
    trust.
    """
    return abs(broker_ms - store_ms) <= _TOLERANCE_MS


def non_decreasing(times: Sequence[int]) -> list[int]:
    """Return the timestamps with each lowered to the minimum of those after it, so that they never decrease.

    A cluster snapshot seems newer than its successor if the store's clock was ahead, or if it was rewritten
    later.
    """
    return list(accumulate(reversed(times), min))[::-1]


def corrected_times(by_broker: Sequence[int], by_store: Sequence[int], now_ms: int | None) -> list[int]:
    """Return the best estimate of when each cluster snapshot was taken. That is the broker's timestamp,
    unless it contradicts both the object store's timestamp and the order of the snapshots.

    Args:
        by_broker, by_store: The timestamps of the cuts, oldest cut first.
        now_ms: The caller's time, if it is known.
    """
    times, earliest_ms = list(by_broker), -inf
    # Collects the consecutive cluster snapshots whose broker and store timestamps disagree, grouped by how
    # far the two clocks differ.
    periods: list[list[int]] = []

    def correct_periods(latest_ms: float) -> None:
        for period in periods:
            if any(not earliest_ms <= by_broker[each] <= latest_ms + _TOLERANCE_MS for each in period):
                for each in period:
                    times[each] = by_store[each]
        periods.clear()

    for index, (broker_ms, store_ms) in enumerate(zip(by_broker, by_store, strict=True)):
        if clocks_agree(broker_ms, store_ms):
            correct_periods(broker_ms)
            earliest_ms = broker_ms - _TOLERANCE_MS
        elif periods and clocks_agree(broker_ms - by_broker[index - 1], store_ms - by_store[index - 1]):
            periods[-1].append(index)
        else:
            periods.append([index])
    correct_periods(inf if now_ms is None else now_ms)
    return times
