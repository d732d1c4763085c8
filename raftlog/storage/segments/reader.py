"""Reads frames (encoded log entries) from segment files, using the sparse index.

Every read verifies each frame's CRC, and that the frame follows the previous one. Data that the disk has
corrupted or written to the wrong place is therefore never returned. A read stops before an invalid frame, and
fails if that is the first frame requested.
"""

import struct
from bisect import bisect_left
from collections import OrderedDict
from collections.abc import Callable
from typing import Final, TypeAlias

from raftlog.errors import DamagedData, StorageFailed
from raftlog.raft.types import Entry
from raftlog.record.checksum import crc32c
from raftlog.record.frame import FRAME_HEADER_BYTES, Buffer, FrameKind
from raftlog.storage.config import StorageConfig
from raftlog.storage.disk import Disk, DiskFile
from raftlog.storage.read_turns import ANY_ENTRIES, BYTES_PER_COST, READ_COST, PartialFrames, ReadTicket
from raftlog.storage.segments.index import SparseIndex, read_index
from raftlog.storage.segments.scan import scan_frames
from raftlog.storage.segments.segment import Segment, batch_base_offset, batch_fields
from raftlog.util.ensure import ensure

_HEADER: Final = struct.Struct(">IIIB9xQ8x")
"""The frame header fields that the reader needs: length, CRC, the previous frame's CRC, kind and index."""
ensure(_HEADER.size == FRAME_HEADER_BYTES)
_Frame: TypeAlias = tuple[int, int, int, int]
"""(start, end, kind, log index) of an encoded entry. ``start`` and ``end`` are positions in the bytes that
were read.
"""
_LOG_INDEX: Final = 3


class SegmentReader:
    """Reads the segments of all logs of a broker, and limits the number of cached indexes and open files.

    Args:
        on_damage: Called with each segment in which damage is found.
    """

    def __init__(
        self,
        disk: Disk,
        config: StorageConfig,
        on_damage: Callable[[Segment], None],
    ) -> None:
        self._disk = disk
        self._on_damage = on_damage
        self._config = config
        self._segments_with_index: OrderedDict[str, Segment] = OrderedDict()
        self._segments_with_open_file: OrderedDict[str, Segment] = OrderedDict()

    # -- by record offset ------------------------------------------------------------------------------------

    def read_cost(self, segment: Segment, offset: int, bytes_max: int, entries_max: int) -> int:
        """Estimate the cost of reading from ``offset``, as ``read_turns`` defines it."""
        index = segment.index
        if index is None:
            entries = min(segment.last_index + 1 - segment.base_index, entries_max)
            size = min(segment.end_position, bytes_max)
        else:
            _, size, entries, _ = _read_range(
                segment, index, index.slot_of_offset(offset), bytes_max, entries_max
            )
        return READ_COST + entries + size // BYTES_PER_COST

    def try_read(
        self, segment: Segment, offset: int, limit_index: int, bytes_max: int, entries_max: int
    ) -> list[Buffer] | None:
        """Return the segment's encoded entries, starting with the batch that contains ``offset``, or None if
        reading would block.
        """
        index = segment.index
        file = segment.file
        if index is None or file is None:
            return None
        slot = index.slot_of_offset(offset)
        start, size, _, next_offset = _read_range(segment, index, slot, bytes_max, entries_max)
        data = file.try_read(start, size)
        if data is None:
            return None
        # This runs for every fetch, so the calls are positional.
        frames, damage = self._verify_frames(segment, index, slot, start, size, data)
        return _select_frames(data, frames, offset, limit_index, damage, next_offset)

    async def read(
        self, segment: Segment, offset: int, limit_index: int, bytes_max: int, ticket: ReadTicket | None
    ) -> list[Buffer]:
        """Read like :meth:`try_read`, but wait for the disk if necessary."""
        index = await self.load_index(segment)
        slot = index.slot_of_offset(offset)
        entries_max = ANY_ENTRIES if ticket is None else ticket.entries_max
        start, size, entries, next_offset = _read_range(segment, index, slot, bytes_max, entries_max)
        data = await self._read(segment, start, size)

        # Many reads can return from the disk together, and would all be verified in one turn.
        if ticket is not None:
            await ticket.spend(entries)
        frames, damage = self._verify_frames(segment, index, slot, start, size, data)
        return _select_frames(data, frames, offset, limit_index, damage, next_offset)

    async def _frames(
        self, segment: Segment, index: SparseIndex, slot: int, bytes_max: int
    ) -> tuple[Buffer, list[_Frame], DamagedData | None]:
        """Read the segment, starting at the block of entries that item ``slot`` of the sparse index points
        to.

        Return (the bytes, the valid entries in them, any damage that follows those entries).
        """
        start, size, _, _ = _read_range(segment, index, slot, bytes_max, ANY_ENTRIES)
        data = await self._read(segment, start, size)
        return data, *self._verify_frames(segment, index, slot, start, size, data)

    def _verify_frames(
        self, segment: Segment, sparse: SparseIndex, slot: int, start: int, size: int, data: Buffer
    ) -> tuple[list[_Frame], DamagedData | None]:
        """Verify the CRCs of the entries in ``data``, which was read from the file position of item ``slot``
        of the sparse index. That position is ``start``, and ``size`` is the number of bytes requested.
        ``data`` is shorter than that if the file is too short.

        Returns (the valid entries, an error for the damage that follows them or None).
        """
        view = memoryview(data)
        frames: list[_Frame] = []
        index = sparse.indexes[slot]
        expected_prev_crc = sparse.prev_crcs[slot]
        at = 0
        read_bytes = len(data)

        while at < size:
            if read_bytes - at < FRAME_HEADER_BYTES:
                return frames, self._report_damage(segment, start + at, "the file is too short")
            length, crc, prev_crc, kind, stored_index = _HEADER.unpack_from(data, at)
            end = at + length
            if (
                not FRAME_HEADER_BYTES <= length <= read_bytes - at
                # The CRC covers everything after the frame's first two fields, which are its length and that
                # CRC.
                or crc32c(view[at + 8 : end]) != crc
                or stored_index != index
                or prev_crc != expected_prev_crc
            ):
                return frames, self._report_damage(segment, start + at, f"entry {index} is corrupt")
            frames.append((at, end, kind, index))
            at = end
            expected_prev_crc = crc
            index += 1
        return frames, None

    # -- by log index and time -------------------------------------------------------------------------------

    async def entries(self, segment: Segment, lo: int, hi: int, bytes_max: int) -> list[Entry]:
        """Return the entries [lo, hi) that are in this segment, limited to ``bytes_max`` bytes but including
        at least one.
        """
        index = await self.load_index(segment)
        slot = index.slot_of_index(lo)
        data, frames, damage = await self._frames(segment, index, slot, bytes_max)
        entries: list[Entry] = []
        total_bytes = 0
        for at, end, _, entry_index in frames:
            if entry_index >= hi or (entries and total_bytes + end - at > bytes_max):
                break
            if entry_index >= lo:
                entries.append(Entry.parse(data, at, check=False))
                total_bytes += end - at
        if not entries and damage is not None:
            raise damage
        return entries

    async def find_time(self, segment: Segment, timestamp_ms: int, limit_index: int) -> int | None:
        """Return the base offset of the segment's first batch with a timestamp of at least ``timestamp_ms``,
        or None if that batch is above ``limit_index``.
        """
        index = await self.load_index(segment)
        slot = index.slot_of_time(timestamp_ms)
        # The sparse index gives the block that must contain the batch. A size of 1 reads only that block.
        data, frames, damage = await self._frames(segment, index, slot, 1)

        for frame_start, _, kind, entry_index in frames:
            if entry_index > limit_index:
                return None
            if kind != FrameKind.BATCH:
                continue
            _, max_timestamp_ms = batch_fields(data, frame_start)
            if max_timestamp_ms >= timestamp_ms:
                return batch_base_offset(data, frame_start)

        if damage is not None:
            for lost_range in segment.missing:
                if lost_range.position == damage.position:
                    # The timestamps of the lost records are unknown, so continue after them.
                    return lost_range.end_offset
            raise damage
        return None

    # -- files and indexes -----------------------------------------------------------------------------------

    async def load_index(self, segment: Segment) -> SparseIndex:
        """Return the segment's index, loading it from its file if necessary."""
        index = segment.index
        if index is None:
            try:
                _, index = await read_index(self._disk, segment.index_path)
            except FileNotFoundError, DamagedData:
                index = None
            if index is None or index.first != (segment.base_index, segment.prev_crc):
                # The index file is missing, is damaged, or belongs to another segment.
                index = await self._index_from_frames(segment)
            segment.index = index
        if segment.sealed:
            self._cache_index(segment)
        return index

    async def _index_from_frames(self, segment: Segment) -> SparseIndex:
        """Rebuild a missing or damaged index by scanning the segment, which holds the same information."""
        rebuilt = segment.empty_copy()
        try:
            await scan_frames(await self.open(segment), rebuilt, segment.last_index)
        except DamagedData:
            self._on_damage(segment)
            raise
        if rebuilt.last_index < segment.last_index:
            raise self._report_damage(segment, rebuilt.end_position, "the file is too short")
        assert rebuilt.index is not None
        return rebuilt.index

    async def open(self, segment: Segment) -> DiskFile:
        """Return the segment's file, opening it if necessary."""
        file = segment.file
        if file is None:
            try:
                file = await self._disk.open(segment.path)
            except FileNotFoundError as error:
                raise self._report_damage(segment, 0, "the file is missing") from error
            except StorageFailed as error:
                raise self._report_damage(segment, 0, f"the file cannot be opened ({error})") from error
            if segment.file is not None:  # A concurrent read opened the file first.
                file.close()
                file = segment.file
            segment.file = file

        # Only the files of sealed segments may be closed to stay within the limit on open files.
        if segment.sealed:
            self._cache_file(segment)
        return file

    def cache_sealed(self, segment: Segment) -> None:
        """Make a newly sealed segment's index and open file subject to the cache limits."""
        self._cache_index(segment)
        self._cache_file(segment)

    def _cache_index(self, segment: Segment) -> None:
        _mark_recently_used(self._segments_with_index, segment)
        while len(self._segments_with_index) > self._config.index_cache_entries:
            _, oldest = self._segments_with_index.popitem(last=False)
            oldest.index = None

    def _cache_file(self, segment: Segment) -> None:
        _mark_recently_used(self._segments_with_open_file, segment)
        while len(self._segments_with_open_file) > self._config.open_files_max:
            _, oldest = self._segments_with_open_file.popitem(last=False)
            _close(oldest)

    def close_segment(self, segment: Segment) -> None:
        """Close the file of a segment that was removed."""
        self._segments_with_index.pop(segment.path, None)
        self._segments_with_open_file.pop(segment.path, None)
        _close(segment)

    async def _read(self, segment: Segment, start: int, size: int) -> Buffer:
        file = await self.open(segment)
        data = file.try_read(start, size)
        if data is None:
            data = await file.read(start, size)
        return data

    def _report_damage(self, segment: Segment, position: int, what: str) -> DamagedData:
        if all(part.position != position for part in segment.missing):
            self._on_damage(segment)
        return DamagedData(
            f"{segment.path}: {what} at byte {position}: this replica of "
            f"{segment.spec.topic}-{segment.spec.partition} will be repaired from other replicas",
            path=segment.path,
            position=position,
            replica_id=segment.spec.replica_id,
        )


def _select_frames(
    data: Buffer,
    frames: list[_Frame],
    offset: int,
    limit_index: int,
    damage: DamagedData | None,
    next_offset: int | None,
) -> list[Buffer]:
    """Return the encoded entries, starting with the batch that contains ``offset``.

    The result ends at ``limit_index`` or at the first damaged entry. If the damage comes before the requested
    batch, ``damage`` is raised. ``next_offset`` comes from :func:`_read_range`.
    """
    allowed = frames
    if frames and frames[-1][_LOG_INDEX] > limit_index:
        allowed = [frame for frame in frames if frame[_LOG_INDEX] <= limit_index]

    for begin, _, kind, _ in allowed:
        if kind != FrameKind.BATCH:
            continue
        batch_end_offset, _ = batch_fields(data, begin)
        if batch_end_offset <= offset:
            continue

        _, end, _, _ = allowed[-1]
        selected: list[Buffer] = [memoryview(data)[begin:end]]
        if next_offset is not None and end == len(data) and damage is None:
            return PartialFrames(selected, next_offset)
        return selected

    if damage is not None:
        raise damage
    return []


def _mark_recently_used(cache: OrderedDict[str, Segment], segment: Segment) -> None:
    cache[segment.path] = segment
    cache.move_to_end(segment.path)


def _close(segment: Segment) -> None:
    if segment.file is not None:
        segment.file.close()
        segment.file = None


def _read_range(
    segment: Segment, index: SparseIndex, slot: int, bytes_max: int, entries_max: int
) -> tuple[int, int, int, int | None]:
    """Choose the file range to read, starting at item ``slot`` of the sparse index.

    The range consists of whole indexed blocks. It covers at least ``bytes_max`` bytes or ``entries_max``
    entries, or else the rest of the segment.

    Returns:
        The position and size of the range, and the number of its entries. The last value is the record offset
        after the range if ``entries_max`` has shortened it, and otherwise None.
    """
    start = index.positions[slot]
    first_index = index.indexes[slot]
    after_bytes = index.slot_after(slot, start + bytes_max)
    after = bisect_left(index.indexes, first_index + entries_max, slot + 1, after_bytes)
    if after == len(index.positions):
        return start, segment.end_position - start, segment.last_index + 1 - first_index, None

    next_offset = index.offsets[after] if after < after_bytes else None
    return start, index.positions[after] - start, index.indexes[after] - first_index, next_offset
