"""Finds the rows that make a conversion of a whole block fail, so that they can become dead letters."""

from collections.abc import Callable

from raftlog.errors import InvalidRecord
from raftlog.record.arrow import np, pa


def invalid_rows(rows: pa.Table, convert: Callable[[pa.Table], object]) -> dict[int, str]:
    """Return the reason for each row on which ``convert`` raises InvalidRecord, by the row's number."""
    reasons = {}
    ranges = [(0, len(rows))] if len(rows) else []
    while ranges:
        start, end = ranges.pop()
        try:
            # take() copies the rows. A cast of a slice may also convert nested values that are outside of it.
            convert(rows.take(np.arange(start, end)))
        except InvalidRecord as error:
            middle = (start + end) // 2
            if middle == start:
                reasons[start] = error.message
            else:
                ranges += [(middle, end), (start, middle)]
    return reasons
