"""Excludes offset gaps from the ranges that a Dataset reads (see ``raftlog/record/gap.py``).

Work is split by offset, so a span must not contain a gap of billions of unused offsets. There is no list of a
partition's gaps. However, all gaps have the same size, and no partition has that many records. If there is a
gap after the first record, the probe offset below must therefore lie inside the first such gap::

    position          first        probe = first + GAP_OFFSETS - 1
       |················|------records------|······▲··········gap··········|------records------|
"""

from collections.abc import Awaitable, Callable
from dataclasses import replace
from typing import Final, TypeAlias

from raftlog.data.spans import Span
from raftlog.record.batch import iter_batches
from raftlog.record.frame import Buffer
from raftlog.record.gap import GAP_OFFSETS

ReadFrames: TypeAlias = Callable[[int], Awaitable[Buffer]]
"""A function that takes an offset, and reads some encoded log entries (frames) of a partition.

The entries start with the batch that contains the offset, or with the next batch if none contains it. It
returns an empty buffer if there is no such batch.
"""

_GAP_SEARCH_MIN_OFFSETS: Final = 1 << 31
"""Offset ranges shorter than this are not searched for gaps (huge runs of unused offsets, which a partition
skips after data loss).

Such a range may still include the very end of a gap, but that part is small enough to be read like any other
range.
"""


async def split_at_gaps(span: Span, read: ReadFrames) -> list[Span]:
    """Split an offset range (span) at its gaps, which are huge runs of unused offsets, and return the parts
    that contain records.

    At least one part is always returned. A part that follows a gap stores in ``position`` where the previous
    part ended, so the parts together still cover all offsets of the span.
    """
    parts = []
    position = span.start
    end = span.end
    while end - position >= _GAP_SEARCH_MIN_OFFSETS:
        first = await _next_record(read, position, end)
        # All gaps have GAP_OFFSETS offsets, and no partition has that many records. If a gap follows
        # ``first``, this offset therefore lies inside it.
        probe = first + GAP_OFFSETS - 1
        if probe >= end:
            break

        following = await _next_record(read, probe, end)
        # Several gaps may lie between the two records without any record between them.
        gap_count = (following - first) // GAP_OFFSETS
        # The distance from ``first`` to ``following`` consists of whole gaps and of the records before them.
        # Subtracting the gaps gives the offset at which those records end.
        gap_start = following - gap_count * GAP_OFFSETS
        parts.append(_sub_span(span, position, first, gap_start))
        position = gap_start
    else:
        # The rest is too short to contain a gap, so it is taken whole.
        first = position
    parts.append(_sub_span(span, position, first, end))
    return parts


def _sub_span(span: Span, position: int, first: int, end: int) -> Span:
    return replace(span.between(first, end), position=position if position < first else None)


async def _next_record(read: ReadFrames, offset: int, end: int) -> int:
    """Return the offset of the first record at or after ``offset``, or ``end`` if there is none before
    ``end``.
    """
    while offset < end:
        before = offset
        frames = memoryview(await read(offset))
        for _, header, _ in iter_batches(frames, check=False):
            if header.next_offset > offset and header.record_count:
                return min(max(header.base_offset, offset), end)
            offset = max(header.next_offset, offset)
        if offset == before:
            break
    return end
