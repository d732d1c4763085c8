"""Lets a log continue after damaged or lost entries that no replica has any more.

The frames (encoded entries) in the segment stay as they are. The segment's sparse index gets an item for each
damaged range, so that readers can find the valid frames after it::

    frames    | 7 | 8 | ### no valid frames ### | 14 | 15 | …
    index       ^       ^ 9, a missing range      ^ 14

A faulty disk may have written another log's frames after the damage. A frame there therefore counts as valid
only if the checksum chain leads from it to an entry whose CRC is known from the damaged frame's header, the
index file or the journal (WAL). If there is no such frame, the segment ends with the missing range, and the
log continues in a new segment.

Frames between two damaged places may have correct checksums, and yet lead to no known CRC. Their records are
*unproven*. They are part of the missing range, but are deleted only if the user has accepted the loss.

A range that the disk cannot read may be intact, so it is skipped only if the user has accepted the loss. A
skipped range stays in its file, and is checked again by each restart and scrub, and before the segment is
converted to a volume.

A segment whose file is *absent* gets a placeholder of zeros, and is skipped as a whole. The operator may
still put the file back, so the segment is converted to a volume only if the user has accepted the loss.

The missing ranges are listed in the file ``MISSING`` in the broker's directory.
"""

import contextlib
from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Final, NamedTuple

import msgspec

from raftlog.errors import DamagedData
from raftlog.record.frame import FRAME_HEADER_BYTES, FrameHeader, FrameKind
from raftlog.storage.checked_file import decode_checked_as, encode_checked
from raftlog.storage.disk import Disk, DiskFile, Write
from raftlog.storage.repair.intact_frames import READ_BYTES, frames_after
from raftlog.storage.segments.damage import BrokenLog
from raftlog.storage.segments.index import SparseIndex, read_index, read_summary, write_index
from raftlog.storage.segments.missing import MissingRecords, OnUnreadable
from raftlog.storage.segments.scan import scan_frames
from raftlog.storage.segments.segment import (
    SEGMENT_HEADER_BYTES,
    Checkpoint,
    Segment,
    batch_base_offset,
    decode_segment_header,
    parse_segment_name,
    replica_folder,
    segment_path,
)
from raftlog.storage.snapshot_file import read_snapshot
from raftlog.storage.unreadable import UnreadablePage, unreadable_error, unreadable_ranges

MISSING_PATH: Final = "MISSING"
_MAGIC: Final = b"RLOGMISS"
_VERSION: Final = 1
_BEYOND_ANY_SEGMENT: Final = 1 << 40


class _Missing(msgspec.Struct, frozen=True, array_like=True):
    replicas: dict[int, tuple[MissingRecords, ...]]


async def read_missing(disk: Disk) -> dict[int, tuple[MissingRecords, ...]]:
    """Read the ``MISSING`` file, which lists the permanently lost records of each replica.

    Raises:
        FileNotFoundError, DamagedData: The file does not exist, or is damaged.
    """
    data = await disk.read_file(MISSING_PATH)
    return decode_checked_as(_Missing, magic=_MAGIC, version=_VERSION, data=data, path=MISSING_PATH).replicas


async def load_missing(disk: Disk) -> dict[int, tuple[MissingRecords, ...]]:
    """Return the permanently lost ranges of each replica, by replica id."""
    try:
        return await read_missing(disk)
    except FileNotFoundError, DamagedData:
        return {}  # Ignoring the list of lost ranges is safe, because readers will find the damage again.


async def store_missing(disk: Disk, replicas: Mapping[int, tuple[MissingRecords, ...]]) -> None:
    """Write the list of permanently lost ranges to the ``MISSING`` file."""
    body = msgspec.msgpack.encode(_Missing(dict(replicas)))
    await disk.replace_file(MISSING_PATH, encode_checked(_MAGIC, _VERSION, body))


@dataclass(frozen=True, slots=True)
class _SegmentEnd:
    """Describes the last entry of a segment."""

    index: int
    term: int
    crc: int
    offset: int
    """The record offset after the segment's last entry."""
    position: int = 0
    """The file position at which the last entry ends, or 0 if unknown."""

    @classmethod
    def of(cls, segment: Segment) -> _SegmentEnd:
        return cls(
            index=segment.last_index,
            term=segment.last_term,
            crc=segment.last_crc,
            offset=segment.end_offset,
            position=segment.end_position,
        )


class SegmentScan(NamedTuple):
    """The result of scanning a whole segment file."""

    segment: Segment
    """A new Segment object, whose ``missing`` attribute lists the ranges without valid entries."""
    is_unreadable: bool
    """True if the disk could not read some pages, so that those ranges may be intact."""
    unproven: list[tuple[int, int]]
    """The start and end offsets of the missing ranges that have unproven records."""
    absent: list[tuple[int, int]]
    """The start and end offsets of the missing range, if it is the placeholder for an absent file."""

    def check(self, on_unreadable: OnUnreadable) -> None:
        """Call ``on_unreadable`` if the ranges without valid entries may be intact."""
        if self.is_unreadable and self.segment.missing:
            on_unreadable([part.span(self.segment.spec) for part in self.segment.missing])


class _WatchedFile:
    """Reads a file, and notes whether any page was unreadable.

    The scan itself has to notice that. A separate check afterwards would miss a fault that has just passed,
    and the scan's intact entries would then count as corrupt.
    """

    def __init__(self, file: DiskFile) -> None:
        self.path: Final = file.path
        self.try_read: Final = file.try_read
        self.close: Final = file.close
        self.is_unreadable = False
        self._file = file

    async def read(self, position: int, size: int) -> bytes:
        data = await self._file.read(position, size)
        self.is_unreadable |= bool(unreadable_ranges(data))
        return data


class DamagedRange(NamedTuple):
    """A range of a segment without valid entries."""

    lost: MissingRecords
    """The records in this range, which are lost unless an intact copy is found elsewhere."""
    prev_crc: int
    """The CRC of the entry before the range."""
    end: int
    """The file position after the range."""


async def find_damaged_ranges(
    disk: Disk, segment: Segment, checkpoint: Checkpoint | None
) -> list[DamagedRange]:
    """Return the ranges of a segment that have no valid entries.

    Args:
        checkpoint: The checkpoint of a log that could not be recovered, or None if the log is running.
    """
    end = _SegmentEnd.of(segment) if checkpoint is None else await _find_end(disk, segment, checkpoint)
    if checkpoint is not None or _may_be_longer(segment):
        # The segment's real size is unknown, so pretend that the segment is huge. The scan then continues
        # past a damaged entry, and a peer's copy is not cut off at a size that recovery has guessed.
        end = replace(end, position=_BEYOND_ANY_SEGMENT)

    scanned = (await _scan_for_lost_ranges(disk, segment, end)).segment
    assert scanned.index is not None
    positions = [*scanned.index.positions, scanned.end_position]
    ranges = []
    for part in scanned.missing:
        slot = positions.index(part.position)
        ranges.append(DamagedRange(part, prev_crc=scanned.index.prev_crcs[slot], end=positions[slot + 1]))
    return ranges


async def scan_running_segment(disk: Disk, segment: Segment) -> SegmentScan:
    """Scan the flushed entries in a segment of a running log."""
    end = _SegmentEnd.of(segment)
    if _may_be_longer(segment):
        with contextlib.suppress(FileNotFoundError):
            # Some of the lost entries may have returned, so that the file has outgrown its guessed size.
            end = replace(end, position=max(end.position, await disk.file_size(segment.path)))
    return await _scan_for_lost_ranges(disk, segment, end)


def is_placeholder(segment: Segment) -> bool:
    """Return whether a segment stands for a file that was absent, or had no entries, when it was skipped."""
    return _may_be_longer(segment) and segment.end_position == SEGMENT_HEADER_BYTES + FRAME_HEADER_BYTES


def _may_be_longer(segment: Segment) -> bool:
    """Return whether a sealed segment ends with a missing range, so that its size may be a guess."""
    return segment.sealed and any(part.last_index == segment.last_index for part in segment.missing)


async def apply_scan(disk: Disk, segment: Segment, scanned: Segment) -> None:
    """Make a running log's segment skip exactly the ranges that :func:`scan_running_segment` has found,
    so that all valid entries are readable.
    """
    assert scanned.index is not None
    is_better_known = not scanned.missing or scanned.end_position > segment.end_position
    if segment.sealed and scanned.last_index == segment.last_index and is_better_known:
        # If recovery skipped entries, it had to guess the segment's size, terms and timestamps.
        scanned.full_at_position = min(scanned.full_at_position, scanned.end_position)
        segment.restore(scanned.summary(), scanned.index)
    elif segment.index is not None:
        # The segment may have grown during the scan.
        _extend_index(scanned.index, segment.index, scanned.end_position)
    segment.index = scanned.index
    segment.missing = scanned.missing

    await _restore_header(disk, segment)
    # Write the segment's index file now, even if the segment is still being appended to. Without an index
    # file, recovery after a restart would have to scan the segment, and the scan would stop at the damaged
    # range.
    await write_index(disk, segment.index_path, segment.summary(), scanned.index)


async def _restore_header(disk: Disk, segment: Segment) -> None:
    """Rewrite a corrupt header. An unreadable one stays, because the rest of its page may be intact."""
    head = segment.header.encode()
    with contextlib.closing(await disk.open(segment.path, create=True)) as file:
        if await file.read(0, SEGMENT_HEADER_BYTES) != head:
            with contextlib.suppress(UnreadablePage):
                await disk.write([Write(file, 0, (head,))])


def _extend_index(index: SparseIndex, other: SparseIndex, position: int) -> None:
    """Append to the sparse index ``index`` those items of ``other`` whose file position is at least
    ``position``.
    """
    for slot, item_position in enumerate(other.positions):
        if item_position >= position:
            index.add(
                item_position,
                other.indexes[slot],
                other.offsets[slot],
                other.max_timestamp_before[slot],
                other.prev_crcs[slot],
            )


async def skip_lost_entries(
    disk: Disk, broken: BrokenLog, checkpoint: Checkpoint, on_unreadable: OnUnreadable
) -> tuple[MissingRecords, ...]:
    """Skip the damaged ranges in a segment of a log that could not be recovered, so that the next recovery
    gets past this segment. Return those ranges.

    Args:
        broken: The damage that recovery found.
        checkpoint: The replica's checkpoint from the journal.
        on_unreadable: Called before anything is changed, if the disk cannot read the ranges.
    """
    end = await _find_end(disk, broken.segment, checkpoint)
    scan = await _scan_for_lost_ranges(disk, broken.segment, end)
    scan.check(on_unreadable)

    scanned = scan.segment
    assert scanned.index is not None
    await _restore_header(disk, scanned)

    size = await disk.file_size(scanned.path)
    if size < scanned.end_position:  # Recovery rejects a file that is shorter than its index file says.
        with contextlib.closing(await disk.open(scanned.path)) as file:
            await disk.write([Write(file, size, (bytes(scanned.end_position - size),))])
    await write_index(disk, scanned.index_path, scanned.summary(), scanned.index)
    return scanned.missing


async def _find_end(disk: Disk, segment: Segment, checkpoint: Checkpoint) -> _SegmentEnd:
    """Determine the last entry of a damaged segment.

    The entry precedes the next flushed segment. If there is no such segment, it is the entry of the journal's
    checkpoint.

    Raises:
        DamagedData: No file that describes the entry can be read. A guess would extend the segment over the
            later ones, and hide all their records.
    """
    replica_id = segment.spec.replica_id
    names = [name for name in map(parse_segment_name, await disk.list(replica_folder(replica_id))) if name]
    for base_index, base_offset in sorted(names):
        if not segment.base_index < base_index <= checkpoint.index:
            continue

        path = segment_path(replica_id, base_index, base_offset)
        with contextlib.closing(await disk.open(path)) as file:
            head = await file.read(0, SEGMENT_HEADER_BYTES)

        # Three sources can describe the entry: the next segment's header, the damaged segment's index file,
        # and a snapshot.
        with contextlib.suppress(DamagedData):
            header = decode_segment_header(head, path)
            return _SegmentEnd(base_index - 1, header.prev_term, header.prev_crc, base_offset)

        with contextlib.suppress(FileNotFoundError, DamagedData):
            summary = await read_summary(disk, segment.index_path)
            if (summary.last_index, summary.end_offset) == (base_index - 1, base_offset):
                return _SegmentEnd(summary.last_index, summary.last_term, summary.last_crc, base_offset)

        with contextlib.suppress(FileNotFoundError, DamagedData):
            snapshot = await read_snapshot(disk, replica_id, base_index - 1)
            if snapshot.next_offset == base_offset:
                return _SegmentEnd(snapshot.index, snapshot.term, snapshot.crc, base_offset)

        if unreadable_ranges(head):
            raise unreadable_error(path, 0)
        # A file whose header is still zeros was never flushed. It is left over from entries that Raft has
        # truncated, so the search continues.
        if any(head):
            what = "the header is corrupt, so the end of the damaged segment before it is unknown"
            raise DamagedData(f"{path}: {what}", path=path, position=0)
    return _SegmentEnd(checkpoint.index, checkpoint.term, checkpoint.crc, checkpoint.offset)


async def _scan_for_lost_ranges(disk: Disk, segment: Segment, end: _SegmentEnd) -> SegmentScan:
    """Scan a whole segment file, without changing its content, and find the ranges without valid entries.

    A missing file is created empty, so that all of its entries count as lost. The file's header is not
    checked, but is assumed to be that of ``segment``.
    """
    scanned = segment.empty_copy()
    unproven = []
    with contextlib.closing(_WatchedFile(await disk.open(segment.path, create=True))) as file:
        scanned.header_written = True
        known_crcs = {end.index: end.crc} | await _indexed_crcs(disk, segment)
        # ``known_crcs`` has the expected checksums of the log entries. The index file on disk may lack the
        # newest entries, so also add the checksums from the index in memory.
        if segment.index is not None:
            known_crcs |= _crcs_in(segment.index)

        # Scan up to each damaged place, skip it, and continue. A skipped range is unproven if it has records
        # with correct checksums that no chain of CRCs connects to this log.
        while True:
            with contextlib.suppress(BrokenLog):
                await scan_frames(file, scanned, end.index, read_bytes=READ_BYTES)
            if scanned.last_index >= end.index:
                break
            if await _skip_lost_range(disk, file, segment=scanned, end=end, known_crcs=known_crcs):
                unproven.append(scanned.missing[-1].span(segment.spec))
        absent = [scanned.missing[0].span(segment.spec)] if await _begins_with_zeros(file, scanned) else []

    scanned.append_position = scanned.end_position
    return SegmentScan(scanned, file.is_unreadable, unproven, absent)


async def _begins_with_zeros(file: DiskFile, scanned: Segment) -> bool:
    """Return whether the segment begins with a missing range that has no bytes other than zeros."""
    if not scanned.missing or scanned.missing[0].position != SEGMENT_HEADER_BYTES:
        return False
    assert scanned.index is not None
    # The file may have received further entries since it went missing. They follow the range.
    later_positions = (position for position in scanned.index.positions if position > SEGMENT_HEADER_BYTES)
    end = next(later_positions, scanned.end_position)
    data = await file.read(SEGMENT_HEADER_BYTES, min(end - SEGMENT_HEADER_BYTES, READ_BYTES))
    return data.count(0) == len(data)


async def _indexed_crcs(disk: Disk, segment: Segment) -> dict[int, int]:
    """Return the entry CRCs that the segment's index file records, by log index."""
    try:
        _, index = await read_index(disk, segment.index_path)
    except FileNotFoundError, DamagedData:
        return {}
    if index.first != (segment.base_index, segment.prev_crc):
        return {}  # The index file belongs to another segment.
    return _crcs_in(index)


def _crcs_in(index: SparseIndex) -> dict[int, int]:
    return {at - 1: crc for at, crc in zip(index.indexes, index.prev_crcs, strict=True)}


async def _find_proven_frame(
    file: DiskFile, segment: Segment, last_index: int, known_crcs: Mapping[int, int]
) -> tuple[tuple[int, FrameHeader] | None, bool]:
    """Find the first frame (encoded entry) after the damage from which the checksum chain leads to a known
    CRC.

    Returns:
        The frame's position and header, or None. The second item is True if unproven records precede it.
    """
    # An anchor is the (index, CRC) of an entry that is known to belong to this log. Valid frames that lead to
    # none are unproven, because a faulty disk may have written another log's frames here.
    anchors = set(known_crcs.items())
    head = await file.read(segment.end_position, FRAME_HEADER_BYTES)
    if len(head) == FRAME_HEADER_BYTES:
        damaged = FrameHeader(head)
        is_next = (damaged.index, damaged.prev_crc) == (segment.last_index + 1, segment.last_crc)
        if is_next and damaged.index not in known_crcs:
            anchors.add((damaged.index, damaged.crc))  # The damaged entry's header looks intact.

    chain_start = None
    expected_next = None
    has_records_so_far = has_records_before_chain = False
    # The damaged entry is ``segment.last_index + 1``, so the search runs from the entry after it up to
    # ``last_index``, where the segment should end.
    async for position, header in frames_after(
        file, segment.end_position, segment.last_index + 2, last_index
    ):
        previous = (header.index - 1, header.prev_crc)
        current = (header.index, header.crc)
        if (position, previous) != expected_next:
            # This frame does not continue the frame before it, so it starts a new chain. The earlier chains
            # have reached no anchor, so any records in them are unproven.
            chain_start = (position, header)
            has_records_before_chain = has_records_so_far
        if previous in anchors or current in anchors:
            return chain_start, has_records_before_chain
        expected_next = position + header.length, current
        has_records_so_far |= header.kind == FrameKind.BATCH
    return None, has_records_so_far


async def _find_offset(file: DiskFile, start: int, index: int, end: _SegmentEnd) -> int:
    """Return the offset at which the log continues with the entry ``index``, which lies at ``start``."""
    async for position, header in frames_after(file, start, index, end.index):
        if header.kind == FrameKind.BATCH:
            return batch_base_offset(await file.read(position, header.length))
    return end.offset


async def _skip_lost_range(
    disk: Disk, file: DiskFile, segment: Segment, end: _SegmentEnd, known_crcs: Mapping[int, int]
) -> bool:
    """Mark the range up to the next valid entry, or up to the segment's end, as missing, and advance
    ``segment`` past it.

    Return whether the range has unproven records, whose checksums are correct but lead to none of the
    ``known_crcs`` CRCs.
    """
    start = segment.end_position
    following, has_unproven = await _find_proven_frame(file, segment, end.index, known_crcs)
    if following is not None:
        position, header = following
        offset = await _find_offset(file, position, header.index, end)
        range_end = replace(
            end, index=header.index - 1, crc=header.prev_crc, offset=offset, position=position
        )
    else:
        # No later frame is proven, so the rest of the segment is lost. ``end.position`` is 0 if it is unknown
        # where in the file the segment ended.
        range_end = end
        if not end.position:  # End the segment here, so that no further entry is appended to this file.
            range_end = replace(
                end, position=max(await disk.file_size(file.path), start + FRAME_HEADER_BYTES)
            )
            segment.full_at_position = range_end.position

    # The sparse index gets an item for the lost range, and below one for the entry after it, so that readers
    # can continue there.
    index = segment.index
    assert index is not None
    index.add(
        position=start,
        index=segment.last_index + 1,
        offset=segment.end_offset,
        max_timestamp_before=segment.max_timestamp,
        prev_crc=segment.last_crc,
    )
    lost_range = MissingRecords(
        base_index=segment.base_index,
        position=start,
        first_index=segment.last_index + 1,
        last_index=range_end.index,
        start_offset=segment.end_offset,
        end_offset=range_end.offset,
    )
    segment.missing += (lost_range,)

    # A lost range at the start of the segment has no earlier entry from which to take a term.
    if not segment.terms:  # The terms of the lost entries are unknown, so use the next known term.
        segment.last_term = end.term if following is None else header.term
        segment.terms.append((segment.last_index + 1, segment.last_term))

    segment.last_index = range_end.index
    segment.last_crc = range_end.crc
    segment.end_offset = range_end.offset
    segment.end_position = range_end.position
    if following is None:
        segment.last_term = end.term
        _, newest_term = segment.terms[-1]
        if newest_term < end.term:  # Other replicas compare the term of the log's last entry.
            segment.terms.append((end.index, end.term))
    else:
        index.add(
            position=range_end.position,
            index=range_end.index + 1,
            offset=range_end.offset,
            max_timestamp_before=segment.max_timestamp,
            prev_crc=range_end.crc,
        )
    return has_unproven
