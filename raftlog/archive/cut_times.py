"""Determines when cuts (cluster snapshots) were taken, even if a clock was wrong. This module does no I/O.

Each cut has two timestamps, one from the broker and one from the object store. The broker's timestamp is
precise, and is preserved when the archive is copied. The store's timestamp does not depend on the brokers'
clocks, but copying the archive replaces it with the time of the copy.
"""

from collections.abc import Sequence
from itertools import accumulate
from math import inf
from typing import Final

_TOLERANCE_MS: Final = 30_000
"""A cluster snapshot has one timestamp from the broker and one from the object store. The two count as
agreeing if they differ by at most this much. They always differ a little, because the store takes its
timestamp after the upload.
"""


def clocks_agree(broker_ms: int, store_ms: int) -> bool:
    """Return whether the broker's and the object store's timestamps of one event are close enough to
    trust.
    """
    return abs(broker_ms - store_ms) <= _TOLERANCE_MS


def non_decreasing(times: Sequence[int]) -> list[int]:
    """Return a non-decreasing copy of the timestamps, in which each is capped by all timestamps after it.

    The correction is needed because a cluster snapshot can have a later timestamp than its successor. That
    happens if the object store's clock was ahead, or if the snapshot was rewritten later.
    """
    return list(accumulate(reversed(times), min))[::-1]


def corrected_times(by_broker: Sequence[int], by_store: Sequence[int], now_ms: int | None) -> list[int]:
    """Return the best estimate of when each cluster snapshot was taken.

    A snapshot is *trusted* if its two timestamps agree. Where they disagree, either the broker's clock was
    wrong, or the store's timestamp is, for example because the archive was copied. The trusted snapshots
    before and after decide which.

    The estimate is normally the broker's timestamp. The object store's timestamp is used instead if the two
    timestamps disagree and the broker's timestamp does not fit the order of the snapshots.

    Args:
        by_broker, by_store: The timestamps of the cuts, oldest cut first.
        now_ms: The caller's time, if it is known.
    """
    times = list(by_broker)
    # The loop below keeps this at the time of the last trusted snapshot, less the tolerance.
    earliest_ms = -inf
    # These are the indexes of the untrusted snapshots since the last trusted one. Consecutive snapshots whose
    # two timestamps differ by about the same amount form one period, and are corrected together.
    periods: list[list[int]] = []

    def correct_periods(latest_ms: float) -> None:
        """Use the store's times for each collected period that does not fit between the trusted snapshots
        around it.
        """
        for period in periods:
            if any(not earliest_ms <= by_broker[index] <= latest_ms + _TOLERANCE_MS for index in period):
                for index in period:
                    times[index] = by_store[index]
        periods.clear()

    for index, (broker_ms, store_ms) in enumerate(zip(by_broker, by_store, strict=True)):
        if clocks_agree(broker_ms, store_ms):
            # This trusted snapshot is the upper bound for the periods before it, and the lower bound for the
            # next ones.
            correct_periods(broker_ms)
            earliest_ms = broker_ms - _TOLERANCE_MS
        elif periods and clocks_agree(broker_ms - by_broker[index - 1], store_ms - by_store[index - 1]):
            # Both clocks have advanced equally since the previous snapshot, so its period continues.
            periods[-1].append(index)
        else:
            periods.append([index])
    correct_periods(inf if now_ms is None else now_ms)
    return times
