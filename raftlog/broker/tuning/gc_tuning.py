"""Tunes how often Python's cyclic garbage collector runs in a broker process."""

import gc
from typing import Final

_THRESHOLDS: Final = 10_000, 20, 50


def raise_gc_thresholds() -> None:
    """Make the cyclic garbage collector run less often than by default.

    A broker creates few reference cycles, but keeps many objects per partition, and each collection traverses
    all new objects. With 10,000 partitions, that accounts for 40 % of the work of creating them.
    """
    gc.set_threshold(*_THRESHOLDS)
