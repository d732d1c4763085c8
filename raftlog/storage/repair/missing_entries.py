"""Lets a log continue when entries are missing from the journal (WAL) and no replica has them any more.

The entries that the journal still holds are written to segments, in which the missing ones are skipped.
"""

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
    source = ReferencedFrames(disk)
    replica_id = damaged.spec.replica_id
    entries: list[Entry] = []
    for journaled in damaged.entries:
        if journaled.header.index > last.last_index:
            frame: Buffer | None = journaled.frame
            if frame is None:
                frame = await source.read(replica_id, journaled)
            if frame is not None:
                entries.append(Entry.of(journaled.header, bytes(frame)))

    # Only a batch says at which offset the log continues, so the journal's last entry must be a readable
    # batch.
    ends_with_batch = (
        bool(entries) and damaged.entries[-1].header.index == entries[-1].index and entries[-1].kind == BATCH
    )
    if not ends_with_batch:
        # Nothing can be skipped. If the disk could not read some entries, report its error, since those
        # entries may be intact.
        if source.unreadable:
            raise next(iter(source.unreadable.values()))
        return ()

    # Unreadable entries may be intact, so this call raises unless the user has accepted their loss.
    if source.unreadable:
        on_unreadable(_find_lost_spans(last, entries))

    return await _append_entries(disk, last, entries, lock)


async def _append_entries(
    disk: Disk, last: Segment, entries: Sequence[Entry], lock: LockSegment
) -> tuple[MissingRecords, ...]:
    """Write entries to the segment ``last`` and its successors, and return the gaps between them."""
    missing: list[MissingRecords] = []
    segment = last
    start = last.end_position
    buffers: list[Buffer] = []
    for number, entry in enumerate(entries):
        if segment.end_position >= segment.full_at_position:
            await _save_segment(disk, segment, lock, start=start, buffers=buffers)
            segment = _next_segment(segment)
            start = segment.end_position
            buffers = []

        # Entries are missing before this one. A block of zeros takes their place in the file.
        if (entry.index, entry.prev_crc) != (segment.last_index + 1, segment.last_crc):
            missing.append(_skip_lost_range(segment, entries[number:]))
            buffers.append(bytes(FRAME_HEADER_BYTES))
        segment.advance(entry, len(entry.frame), entry.frame)
        buffers.append(entry.frame)

    await _save_segment(disk, segment, lock, start=start, buffers=buffers)
    return tuple(missing)


def _find_lost_spans(last: Segment, entries: Sequence[Entry]) -> list[tuple[int, int]]:
    """Return the ranges that are missing between the segment ``last`` and the entries in ``entries``."""
    spans = []
    index = last.last_index
    offset = last.end_offset
    for number, entry in enumerate(entries):
        if entry.index != index + 1:
            # Only batches have offsets, so the lost records end where the next batch begins.
            end = next(batch_base_offset(later.frame) for later in entries[number:] if later.kind == BATCH)
            # The object serves only to compute the span, so it needs no place in a file.
            lost = MissingRecords(
                base_index=0,
                position=0,
                first_index=index + 1,
                last_index=entry.index - 1,
                start_offset=offset,
                end_offset=end,
            )
            spans.append(lost.span(last.spec))
            offset = end
        index = entry.index
        if entry.kind == BATCH:
            offset, _ = batch_fields(entry.frame)
    return spans


def _next_segment(segment: Segment) -> Segment:
    return Segment(
        segment.spec,
        base_index=segment.last_index + 1,
        base_offset=segment.end_offset,
        prev_term=segment.last_term,
        prev_crc=segment.last_crc,
        interval=segment.index_interval,
    )


def _skip_lost_range(segment: Segment, following: Sequence[Entry]) -> MissingRecords:
    """Record the entries between the segment's end and ``following`` as permanently lost, and return that
    range.

    Only the segment's state in memory changes. It leaves room for one frame header, which the caller fills
    with zeros when it writes the file.
    """
    sparse_index = segment.index
    position = segment.end_position
    entry = following[0]
    assert sparse_index is not None, "a growing segment must have its index in memory"
    resume_offset = next(batch_base_offset(later.frame) for later in following if later.kind == BATCH)

    # The sparse index maps Raft log indexes (``index=``) and offsets to file positions. It gets an item for
    # the lost range and one for the entry after it, so that readers can continue there.
    sparse_index.add(
        position=position,
        index=segment.last_index + 1,
        offset=segment.end_offset,
        max_timestamp_before=segment.max_timestamp,
        prev_crc=segment.last_crc,
    )
    lost_range = MissingRecords(
        base_index=segment.base_index,
        position=position,
        first_index=segment.last_index + 1,
        last_index=entry.index - 1,
        start_offset=segment.end_offset,
        end_offset=resume_offset,
    )

    segment.end_position += FRAME_HEADER_BYTES
    segment.last_index = entry.index - 1
    segment.last_crc = entry.prev_crc
    segment.end_offset = resume_offset
    sparse_index.add(
        position=segment.end_position,
        index=entry.index,
        offset=resume_offset,
        max_timestamp_before=segment.max_timestamp,
        prev_crc=entry.prev_crc,
    )
    return lost_range


async def _save_segment(
    disk: Disk, segment: Segment, lock: LockSegment, start: int, buffers: Sequence[Buffer]
) -> None:
    if buffers:
        writer = SegmentWriter(disk, segment, lock)
        await writer.add(start, b"".join(buffers))
        await writer.flush()
        assert segment.index is not None
        await write_index(disk, segment.index_path, segment.summary(), segment.index)
