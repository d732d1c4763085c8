"""Locates the invalid rows in a batch, given a decoder that rejects the whole batch if any row is invalid."""

from collections.abc import Callable
from typing import Any, Final, TypeAlias

from raftlog.record.arrow import Booleans, np, pa

SMALL_RANGE_ROWS: Final = 64
"""The search for invalid rows stops splitting a range once it has at most this many rows. Decoding so few
rows one by one is just as fast.
"""
DENSE_ERROR_DISTANCE: Final = 4
"""Invalid rows that are closer together than this suggest that many more will follow. The next
:data:`SMALL_RANGE_ROWS` rows are then all marked as suspect, instead of being searched.
"""
PARTS: Final = 8
SEARCHED_ROWS_MAX: Final = 512
"""The longest range that is searched. A decoder may scan its whole input before it reports the first invalid
row, so searching all remaining rows after each invalid one would take quadratic time.
"""

Attempt: TypeAlias = Callable[[int, int], Any]
"""A function that decodes rows ``start`` to ``end - 1``, and returns an array on success.

On failure, it returns the index of the first invalid row relative to ``start``, or None if that is unknown.
"""


def mark_rejected_rows(try_decode: Attempt, is_rejected: Booleans) -> None:
    """Set ``is_rejected`` to true for the rows that the decoder rejects, and possibly for some of their
    neighbours.

    If no single row turns out to be invalid, all rows are marked, because they may be invalid only in
    combination.
    """
    marked_before = int(is_rejected.sum())
    ranges = ranges_of(len(is_rejected), SEARCHED_ROWS_MAX)
    while ranges:
        start, end = ranges.pop()
        # The result is an array if the range decodes. Otherwise it is the index of the first invalid row
        # within the range, or None if the decoder does not say which.
        result = try_decode(start, end)
        if isinstance(result, pa.Array):
            continue
        if result is None:
            if end - start <= SMALL_RANGE_ROWS:
                is_rejected[start:end] = True
            else:
                ranges += parts_of(start, end)
            continue

        first_invalid = start + result
        if result >= DENSE_ERROR_DISTANCE:
            # The invalid row seems to be isolated, so mark only that one.
            resume_at = first_invalid + 1
        else:
            # An invalid row so soon after the start suggests that many more follow. Mark a whole run of rows,
            # because searching for each one would be slower than decoding them one by one.
            resume_at = min(first_invalid + SMALL_RANGE_ROWS, end)
        is_rejected[first_invalid:resume_at] = True
        if resume_at < end:
            ranges.append((resume_at, end))

    if int(is_rejected.sum()) == marked_before:
        is_rejected[:] = np.True_


def ranges_of(row_count: int, size: int) -> list[tuple[int, int]]:
    """Split rows into ranges of up to ``size``, in reverse order so that they can be used as a stack."""
    return [(at, min(at + size, row_count)) for at in reversed(range(0, row_count, size))]


def parts_of(start: int, end: int) -> list[tuple[int, int]]:
    """Split a range of rows into up to ``PARTS`` ranges, in reverse order so that they can be pushed on a
    stack.
    """
    step = -(-(end - start) // PARTS)
    return [(at, min(at + step, end)) for at in reversed(range(start, end, step))]
