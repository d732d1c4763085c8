"""Recognises a single record whose time is far ahead of its neighbours'. Such a record is an *outlier*.

An outlier must not advance the watermark, or the following records would be late. When records are processed
live, capping event times at the worker's clock prevents that. When old records are replayed, the clock has
long passed the outlier's time, so only a comparison with the following records can detect it.
"""

from collections.abc import Callable
from itertools import islice
from typing import Final

from raftlog.processing.event_time.clock import JUMP_MS
from raftlog.processing.event_time.inputs import Input
from raftlog.record.types import Record

SUCCESSORS: Final = 3
"""A timestamp is an outlier only if it is far ahead of this many following records.

If it were compared with only one, a single late record would make a real jump in time look like an outlier.
"""
_SEARCHED_MAX: Final = 100
"""How many following records to search for valid timestamps when checking a possible outlier."""


def is_outlier(source: Input, at: int, time_of: Callable[[Input, Record], int | None]) -> bool | None:
    """Return whether the timestamp of an input's next record is far ahead of those of the records after it.

    Return None if more records must be polled to decide that.

    Args:
        at: the record's time, which exceeds ``InputClock.ordinary_time_max``.
        time_of: returns the time of a later record, or None if it has no valid one.
    """
    far_behind_count = 0
    for record in islice(source.waiting, 1, _SEARCHED_MAX):
        later = time_of(source, record)
        if later is None:
            continue
        if at - later <= JUMP_MS:
            return False
        far_behind_count += 1
        if far_behind_count == SUCCESSORS:
            return True

    if source.has_unread and len(source.waiting) < _SEARCHED_MAX:
        return None
    return far_behind_count > 0
