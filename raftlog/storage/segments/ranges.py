"""Searches and sums a log's segments without visiting each of them.

A log can have tens of thousands of segments, and retention, compaction and status requests ask about them
every few seconds. Searches therefore use bisection, and sums use running totals that each sealed segment
caches. All functions take the log's segments, oldest first, of which only the newest few are not sealed.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Sequence

from raftlog.storage.segments.index import NO_TIMESTAMP
from raftlog.storage.segments.segment import SEGMENT_HEADER_BYTES, RunningTotals, Segment

_NO_TOTALS = RunningTotals(0, 0, NO_TIMESTAMP, 0)


def count_sealed(segments: Sequence[Segment]) -> int:
    """Return the number of consecutive sealed segments at the start of the log."""
    count = len(segments)
    # ``_totals_through`` caches ``totals`` on each segment up to the first one that is not sealed. Call it
    # for that side effect, and then count the segments that have ``totals``.
    _totals_through(segments, count - 1)
    while count and segments[count - 1].totals is None:
        count -= 1
    return count


def count_below_offset(segments: Sequence[Segment], offset: int) -> int:
    """Return how many sealed segments have only records below ``offset``."""
    return bisect_right(segments, offset, hi=count_sealed(segments), key=lambda segment: segment.end_offset)


def count_up_to_index(segments: Sequence[Segment], index: int) -> int:
    """Return how many sealed segments end at or before the log index ``index``."""
    return bisect_right(segments, index, hi=count_sealed(segments), key=lambda segment: segment.last_index)


def count_older(segments: Sequence[Segment], time_ms: int) -> int:
    """Return how many sealed segments have only batches from before the log time ``time_ms``."""
    # A binary search needs sorted keys. The segments' last batch times are not sorted, because a segment
    # without batches has the time 0. Search the running maximum of those times instead.
    slots = range(count_sealed(segments))
    return bisect_left(slots, time_ms, key=lambda slot: _totals_through(segments, slot).last_batch_ms)


def count_beyond_size(segments: Sequence[Segment], kept_bytes: int) -> int:
    """Return how many of the oldest sealed segments can be removed while the log keeps at least
    ``kept_bytes`` bytes.
    """
    spare_bytes = sum_bytes(segments) - kept_bytes
    counts = range(1, count_sealed(segments) + 1)
    return bisect_right(counts, spare_bytes, key=lambda count: sum_bytes(segments, 0, count))


def count_before_timestamp(segments: Sequence[Segment], timestamp_ms: int) -> int:
    """Return how many of the oldest segments have only records from before ``timestamp_ms``. A search for
    that timestamp can skip these segments.

    The count may be too low if a segment that has since been deleted had a record at or after that timestamp.
    """
    slots = range(len(segments))
    return bisect_left(slots, timestamp_ms, key=lambda slot: _totals_through(segments, slot).max_timestamp)


def sum_bytes(segments: Sequence[Segment], start: int = 0, end: int | None = None) -> int:
    """Return the size of the entries in ``segments[start:end]``, including those that are not flushed yet."""
    end = len(segments) if end is None else end
    if start >= end:
        return 0
    # The totals may include removed segments, so only their differences are meaningful.
    later_bytes = _totals_through(segments, end - 1).bytes - _totals_through(segments, start).bytes
    return segments[start].append_position - SEGMENT_HEADER_BYTES + later_bytes


def sum_markers(segments: Sequence[Segment], end: int | None = None) -> int:
    """Return the number of flushed transaction markers in ``segments[:end]``."""
    end = len(segments) if end is None else end
    if not end:
        return 0
    later_markers = _totals_through(segments, end - 1).markers - _totals_through(segments, 0).markers
    return segments[0].markers + later_markers


def _totals_through(segments: Sequence[Segment], slot: int) -> RunningTotals:
    """Return the running totals over all segments up to and including ``segments[slot]``.

    The totals may also include older segments that retention has since removed.
    """
    # Start from the nearest earlier segment that has cached totals.
    cached_slot = slot
    while cached_slot >= 0 and segments[cached_slot].totals is None:
        cached_slot -= 1
    totals = _NO_TOTALS
    if cached_slot >= 0:
        totals = segments[cached_slot].totals or _NO_TOTALS

    # A segment's totals can be cached only if it and all earlier segments are sealed.
    is_final = True
    for segment in segments[cached_slot + 1 : slot + 1]:
        totals = RunningTotals(
            totals.bytes + segment.append_position - SEGMENT_HEADER_BYTES,
            totals.markers + segment.markers,
            max(totals.max_timestamp, segment.max_timestamp),
            max(totals.last_batch_ms, segment.last_batch_ms),
        )
        is_final = is_final and segment.sealed
        if is_final:
            segment.totals = totals
    return totals
