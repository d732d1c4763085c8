"""Lets a log continue when entries are missing from the journal (WAL) and no replica has them any more.

The entries that the journal still holds are written to segments, in which the missing ones are skipped.
"""

from __future__ import annotations

from collections.abc import Sequence

from raftlog.raft.types import Entry
from raftlog.record.frame import BATCH, FRAME_HEADER_BYTES, Buffer
from raftlog.storage.disk import Disk
from raftlog.storage.journal.replay import ReferencedFrames, UnrecoveredReplica
from raftlog.storage.repair.segment_writer import LockSegment, SegmentWriter
from raftlog.storage.segments.index import write_index
from raftlog.storage.segments.missing import MissingRecords, OnUnreadable
from raftlog.storage.segments.segment import Segment, batch_base_offset, batch_fields


async def skip_lost_in_journal(
    disk: Disk, damaged: UnrecoveredReplica, last: Segment, lock: LockSegment, on_unreadable: OnUnreadable
) -> tuple[MissingRecords, ...]:
    """Write a damaged replica's journal entries to its segments, skipping the entries that are missing.

    Args:
        last: The replica's newest segment.
        on_unreadable: Called before anything is changed, if the disk cannot read some of the entries.

    Returns:
        The missing ranges. If the offset at which the log would continue is unknown, nothing is changed and
        the result is empty.
    """
    source, replica_id = ReferencedFrames(disk), damaged.spec.replica_id
    held: list[Entry] = []
    for journaled in damaged.entries:
        if journaled.header.index > last.last_index:
            frame: Buffer | None = journaled.frame
            if frame is None:
                frame = await source.read(replica_id, journaled)
            if frame is not None:
                held.append(Entry.of(journaled.header, bytes(frame)))
    if not held or damaged.entries[-1].header.index != held[-1].index or held[-1].kind != BATCH:
        if source.unreadable:
            raise next(iter(source.unreadable.values()))
        return ()
    if source.unreadable:
        on_unreadable(_find_lost_spans(last, held))
    missing: list[MissingRecords] = []
    segment, start, buffers = last, last.end_position, list[Buffer]()
    for number, entry in enumerate(held):
        if segment.end_position >= segment.limit:
            await _save_segment(disk, segment, lock, start, buffers)
            segment = _next_segment(segment)
            start, buffers = segment.end_position, []
        if (entry.index, entry.prev_crc) != (segment.last_index + 1, segment.last_crc):
            missing.append(_skip_lost_range(segment, held[number:]))
            buffers.append(bytes(FRAME_HEADER_BYTES))
        segment.advance(entry, len(entry.frame), entry.frame)
        buffers.append(entry.frame)
    await _save_segment(disk, segment, lock, start, buffers)
    return tuple(missing)


def _find_lost_spans(last: Segment, held: Sequence[Entry]) -> list[tuple[int, int]]:
    """Return the ranges that are missing between the segment ``last`` and the entries in ``held``."""
    spans, index, offset = [], last.last_index, last.end_offset
    for number, entry in enumerate(held):
        if entry.index != index + 1:
            end = next(batch_base_offset(each.frame) for each in held[number:] if each.kind == BATCH)
            spans.append(MissingRecords(0, 0, index + 1, entry.index - 1, offset, end).span(last.spec))
            offset = end
        index = entry.index
        if entry.kind == BATCH:
            offset, _ = batch_fields(entry.frame)
    return spans


def _next_segment(segment: Segment) -> Segment:
    return Segment(
        segment.spec,
        segment.last_index + 1,
        segment.end_offset,
        segment.last_term,
        segment.last_crc,
        segment.index_interval,
    )


def _skip_lost_range(segment: Segment, following: Sequence[Entry]) -> MissingRecords:
    """Record the entries between the segment's end and ``following`` as permanently lost, and return that
    range. A block of zeros takes their place in the segment file.
    """
    index, position, entry = segment.index, segment.end_position, following[0]
    assert index is not None, "a growing segment must have its index in memory"
    offset = next(batch_base_offset(each.frame) for each in following if each.kind == BATCH)
    index.add(position, segment.last_index + 1, segment.end_offset, segment.max_timestamp, segment.last_crc)
    part = MissingRecords(
        segment.base_index, position, segment.last_index + 1, entry.index - 1, segment.end_offset, offset
    )
    segment.end_position += FRAME_HEADER_BYTES
    segment.last_index, segment.last_crc, segment.end_offset = entry.index - 1, entry.prev_crc, offset
    index.add(segment.end_position, entry.index, offset, segment.max_timestamp, entry.prev_crc)
    return part


async def _save_segment(
    disk: Disk, segment: Segment, lock: LockSegment, start: int, buffers: Sequence[Buffer]
) -> None:
    if buffers:
        writer = SegmentWriter(disk, segment, lock)
        await writer.add(start, b"".join(buffers))
        await writer.flush()
        assert segment.index is not None
        await write_index(disk, segment.index_path, segment.summary(), segment.index)
