"""Reads and verifies all batches of segments and volume files in order, as input for compaction.

A segment with permanently lost entries (``storage/repair/missing_records``) is split into several parts:
those with valid entries, and those without.
"""

from bisect import bisect_right
from collections.abc import AsyncIterator, Sequence
from typing import Final

import msgspec

from raftlog.errors import CorruptFrame, DamagedData
from raftlog.model.volume import Volume
from raftlog.record.frame import (
    BATCH,
    FRAME_BYTES_MAX,
    FRAME_HEADER_BYTES,
    FrameHeader,
    frame_length,
    parse_frame,
)
from raftlog.storage.disk import Disk
from raftlog.storage.segments.index import read_index
from raftlog.storage.segments.segment import SEGMENT_HEADER_BYTES, Segment
from raftlog.storage.unreadable import describe_bad_frame
from raftlog.storage.volumes.reader import damaged_frames, open_volume

READ_BYTES: Final = 1 << 20


class SealedSegment(msgspec.Struct, frozen=True, array_like=True):
    """Describes a sealed segment, or a part of one, as input for compaction. The first fields match those of
    :class:`Segment`.
    """

    path: str
    base_index: int
    base_offset: int
    prev_crc: int
    end_position: int
    last_index: int
    last_term: int
    last_crc: int
    start_position: int = SEGMENT_HEADER_BYTES
    lost_ms: int | None = None
    """None if this part of the segment is intact. If its entries are permanently lost, the latest time at
    which the leader can have appended them.
    """
    lost_end: int = 0
    """If this part of the segment is permanently lost, the offset after its last record."""
    end_offset: int = 0
    last_batch_ms: int = 0
    """The time at which the leader appended the segment's last batch. This field and ``end_offset`` are 0 if
    the object describes only a part of a segment.
    """

    @classmethod
    async def parts_of(cls, disk: Disk, segment: Segment) -> list[SealedSegment]:
        """Describe a segment's flushed entries as a list of contiguous parts.

        There is a single part, unless some ranges of the segment are permanently lost.

        Raises:
            DamagedData: The segment's index is needed, but is damaged or missing.
        """
        whole = cls.of(segment)
        if not segment.missing:
            return [whole]

        index = segment.index
        if index is None:
            try:
                _, index = await read_index(disk, segment.index_path)
            except (FileNotFoundError, DamagedData) as error:
                raise _damage_error(whole, segment.missing[0].position, "the index is damaged") from error

        parts = []
        # ``rest`` describes what is left of the segment after the lost ranges so far. ``end_offset`` and
        # ``last_batch_ms`` are set only for a whole segment. With 0, compaction never skips a part unread.
        rest = msgspec.structs.replace(whole, end_offset=0, last_batch_ms=0)
        for lost in segment.missing:
            # The sparse index has an item at the start of each lost range and one after it, which give the
            # CRCs on both sides.
            slot = index.positions.index(lost.position)
            crc = index.prev_crcs[slot]
            term = _term_before(segment, lost.first_index)
            if lost.position > rest.start_position:
                intact_part = msgspec.structs.replace(
                    rest,
                    end_position=lost.position,
                    last_index=lost.first_index - 1,
                    last_term=term,
                    last_crc=crc,
                )
                parts.append(intact_part)

            # A lost range that reaches the segment's end has no index item after it, so the segment's own end
            # is used instead.
            reaches_segment_end = lost.last_index == segment.last_index
            rest = msgspec.structs.replace(
                rest,
                base_index=lost.last_index + 1,
                base_offset=lost.end_offset,
                prev_crc=segment.last_crc if reaches_segment_end else index.prev_crcs[slot + 1],
                start_position=segment.end_position if reaches_segment_end else index.positions[slot + 1],
            )
            # The lost part has no bytes to read, so it starts and ends at the same file position.
            lost_part = cls(
                path=segment.path,
                base_index=lost.first_index,
                base_offset=lost.start_offset,
                prev_crc=crc,
                end_position=lost.position,
                last_index=lost.last_index,
                last_term=segment.last_term if reaches_segment_end else term,
                last_crc=rest.prev_crc,
                start_position=lost.position,
                lost_ms=segment.last_batch_ms,
                lost_end=lost.end_offset,
            )
            parts.append(lost_part)

        if rest.start_position < segment.end_position:
            parts.append(rest)
        return parts

    @classmethod
    def of(cls, segment: Segment) -> SealedSegment:
        """Describe all flushed entries of a segment."""
        return cls(
            path=segment.path,
            base_index=segment.base_index,
            base_offset=segment.base_offset,
            prev_crc=segment.prev_crc,
            end_position=segment.end_position,
            last_index=segment.last_index,
            last_term=segment.last_term,
            last_crc=segment.last_crc,
            end_offset=segment.end_offset,
            last_batch_ms=segment.last_batch_ms,
        )


def _term_before(segment: Segment, index: int) -> int:
    """Return the term of the entry before ``index``."""
    number = bisect_right(segment.terms, (index, 0)) - 1
    if number < 0:
        return segment.prev_term
    _, term = segment.terms[number]
    return term


async def read_segment(
    disk: Disk, segment: SealedSegment, after_index: int, read_bytes: int = READ_BYTES
) -> AsyncIterator[Sequence[memoryview]]:
    """Yield the segment's encoded batch entries above ``after_index``, a few at a time.

    Raises:
        DamagedData: The file is missing or damaged.
    """
    try:
        file = await disk.open(segment.path)
    except FileNotFoundError as error:
        raise DamagedData(f"{segment.path}: the file is missing", path=segment.path, position=0) from error

    try:
        position = segment.start_position
        index = segment.base_index
        crc = segment.prev_crc
        read_size = read_bytes
        while position < segment.end_position:
            data = await file.read(position, min(read_size, segment.end_position - position))
            view = memoryview(data)
            frames = []
            frame_start = 0
            while len(data) - frame_start >= FRAME_HEADER_BYTES:
                if frame_start + frame_length(data, frame_start) > len(data):
                    break  # The rest of this entry comes with the next read.
                header = _verify_frame(
                    segment, data, at=frame_start, position=position, index=index, prev_crc=crc
                )
                if header.kind == BATCH and index > after_index:
                    frames.append(view[frame_start : frame_start + header.length])
                frame_start += header.length
                index += 1
                crc = header.crc

            if not frame_start:  # The next entry is either longer than what was read, or invalid.
                frame_bytes = frame_length(data) if len(data) >= FRAME_HEADER_BYTES else 0
                if not len(data) < frame_bytes <= min(FRAME_BYTES_MAX, segment.end_position - position):
                    what = describe_bad_frame(data, 0, "the frame is truncated or has an invalid length")
                    raise _damage_error(segment, position, what)
                read_size = frame_bytes
                continue

            position += frame_start
            read_size = _next_read_size(data, frame_start, read_bytes)
            yield frames
    finally:
        file.close()


def _next_read_size(data: bytes, at: int, read_bytes: int) -> int:
    """Return how many bytes to read next, so that the read is likely to end at an entry boundary.

    A partly read entry would have to be read again. The size assumes that all entries are as long as the one
    at ``at``, and includes the header of the entry that follows them.
    """
    length = frame_length(data, at) if len(data) - at >= FRAME_HEADER_BYTES else 0
    if not FRAME_HEADER_BYTES <= length <= FRAME_BYTES_MAX:
        return read_bytes
    return max(read_bytes // length, 1) * length + FRAME_HEADER_BYTES


def _verify_frame(
    segment: SealedSegment, data: bytes, at: int, position: int, index: int, prev_crc: int
) -> FrameHeader:
    """Verify the encoded entry at ``at`` and return its header. The entry must have this ``index`` and
    ``prev_crc``.
    """
    try:
        header = parse_frame(data, at)
    except CorruptFrame as error:
        raise _damage_error(segment, position + at, describe_bad_frame(data, at, str(error))) from error
    if (header.index, header.prev_crc) != (index, prev_crc):
        raise _damage_error(
            segment,
            position + at,
            "the frame does not follow the one before: its index or previous checksum does not match",
        )
    return header


def _damage_error(segment: SealedSegment, position: int, what: str) -> DamagedData:
    message = f"{segment.path}: {what} at byte {position}"
    return DamagedData(message, path=segment.path, position=position)


async def read_volume(disk: Disk, replica_id: int, volume: Volume) -> AsyncIterator[Sequence[memoryview]]:
    """Yield all encoded entries of a volume file, a few at a time.

    Raises:
        DamagedData: The file is missing or damaged.
    """
    opened = await open_volume(disk, replica_id, volume)
    try:
        index = opened.index
        slot = 0
        while slot < len(index.positions):
            start, size = index.extent(slot, READ_BYTES)
            data = await opened.file.read(start, size)
            valid = index.valid_bytes(slot, size, data)
            if valid < size:
                raise damaged_frames(opened.file.path, start + valid)

            view = memoryview(data)
            frames = []
            frame_start = 0
            while frame_start < size:
                end = frame_start + frame_length(data, frame_start)
                frames.append(view[frame_start:end])
                frame_start = end
            slot = index.slot_after(slot, start + size)
            yield frames
    finally:
        opened.file.close()
