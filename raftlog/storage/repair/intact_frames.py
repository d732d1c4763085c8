"""Finds valid frames (encoded log entries) in damaged segment files.

This module only reads, so it can run concurrently with anything else. Everything that it returns is verified
by checksums.
"""

import contextlib
import re
from collections.abc import AsyncIterator, Iterable, Sequence
from typing import Final

from raftlog.errors import CorruptFrame, DamagedData
from raftlog.raft.types import Entry
from raftlog.record.frame import (
    FRAME_BYTES_MAX,
    FRAME_HEADER_BYTES,
    FRAME_VERSION,
    Buffer,
    FrameHeader,
    frame_length,
    iter_frames,
    parse_frame,
)
from raftlog.storage.disk import Disk, DiskFile
from raftlog.storage.segments.damage import Anchor, BrokenLog
from raftlog.storage.segments.scan import ANY_FRAME, scan_frames
from raftlog.storage.segments.segment import (
    SEGMENT_HEADER_BYTES,
    Segment,
    decode_segment_header,
    parse_segment_name,
    replica_folder,
    segment_path,
)

READ_BYTES: Final = 256 << 10
"""The size of each read. It is small because the scan shares the broker's event loop with other work."""

_SEGMENTS_AHEAD: Final = 4
"""A repair verifies entries from peers against CRCs that are still known locally. It takes such CRCs from the
headers of at most this many segments after the damage.
"""


async def find_first_damage(disk: Disk, segment: Segment) -> BrokenLog | None:
    """Scan the flushed entries in a segment of a running log for damage.

    Returns:
        The first damage, or None if all entries are valid.
    """
    # An anchor is the (index, CRC) of a known entry, against which a repair verifies the entries from peers.
    anchors = {(segment.last_index, segment.last_crc)}
    scanned = segment.empty_copy()
    upto_index = segment.last_index

    try:
        file = await disk.open(segment.path)
    except FileNotFoundError:
        return BrokenLog.at(scanned, "the file is missing", anchors)

    try:
        # If the segment's header is missing or invalid, ``header_written`` stays False.
        with contextlib.suppress(DamagedData):
            header = decode_segment_header(await file.read(0, SEGMENT_HEADER_BYTES), segment.path)
            scanned.header_written = header == segment.header
        if not scanned.header_written:
            return BrokenLog.at(scanned, "the header is corrupt", anchors)
        await scan_frames(file, scanned, upto_index, read_bytes=READ_BYTES)
    except BrokenLog as error:
        return error.with_anchors(anchors)
    finally:
        file.close()

    if scanned.last_index < upto_index:
        return BrokenLog.at(scanned, "the file is too short", anchors)
    return None


async def find_anchors(disk: Disk, broken: BrokenLog) -> frozenset[Anchor]:
    """Return the *anchors* for a repair: the entries after the damage whose CRCs this disk still knows.

    A repair is proved correct when the entries from a peer lead to an anchor. The anchors are:

    - The entries that ``broken`` names.
    - The entry before the next valid frame (encoded entry) in the file.
    - The entry before each of the next few segments. A few are enough, because a repair stops at the first
      anchor that it reaches.
    - The start of the run of frames that leads to a known entry. This is needed because, after a misdirected
      write, the next valid frame may belong to another log.
    """
    segment = broken.segment
    # If the segment's header is damaged, the entry before the segment is needed too, because the header
    # describes it.
    if segment.header_written:
        first_needed_index = segment.last_index + 1
    else:
        first_needed_index = segment.last_index
    last_known_index = max(index for index, _ in broken.anchors)
    anchors = set(broken.anchors)

    replica_id = segment.spec.replica_id
    names = map(parse_segment_name, await disk.list(replica_folder(replica_id)))
    later_names = sorted(
        name
        for name in names
        if name is not None and segment.base_index < name.base_index <= last_known_index
    )
    segment_anchors: set[Anchor] = set()
    for name in later_names:
        segment_anchors |= await _anchor_of_header(disk, segment_path(replica_id, *name))
        if len(segment_anchors) == _SEGMENTS_AHEAD:
            break
    anchors |= segment_anchors

    try:
        file = await disk.open(segment.path)
    except FileNotFoundError:
        return frozenset(anchors)
    try:
        # A frame's header gives the CRC of the entry before it. The lowest useful anchor is the first needed
        # entry, so the search begins with the frame after that one.
        frames = frames_after(file, segment.end_position, first_needed_index + 1, last_known_index)
        return frozenset(anchors | await _anchors_in_frames(frames, known=anchors))
    finally:
        file.close()


async def _anchors_in_frames(
    frames: AsyncIterator[tuple[int, FrameHeader]], known: set[Anchor]
) -> set[Anchor]:
    """Return the entry before the first frame, and the entry before the run that leads to a ``known`` one."""
    anchors: set[Anchor] = set()
    before_run: Anchor = 0, 0
    last: Anchor | None = None
    async for _, header in frames:
        predecessor = header.index - 1, header.prev_crc
        if last is None:
            anchors.add(predecessor)
        if predecessor != last:
            before_run = predecessor

        last = (header.index, header.crc)
        if last in known:
            anchors.add(before_run)
            break
    return anchors


async def frames_after(
    file: DiskFile, start: int, lowest: int, highest: int
) -> AsyncIterator[tuple[int, FrameHeader]]:
    """Yield the position and header of each valid frame (encoded entry) from ``start`` on whose index is
    between ``lowest`` and ``highest``.
    """
    end = start
    async for position, data in _read_overlapping_chunks(file, start):
        for match in ANY_FRAME.finditer(data):
            at = position + match.start()
            if at < end:
                continue  # This match is inside a frame that was already yielded.
            if len(data) - match.start() < FRAME_HEADER_BYTES:
                break  # The next window contains this header in full.
            header = FrameHeader(data, match.start())
            if not lowest <= header.index <= highest:
                continue
            if await _is_valid_frame(file, at, memoryview(data)[match.start() :], header.length):
                end = at + header.length
                yield at, header


async def _anchor_of_header(disk: Disk, path: str) -> set[Anchor]:
    try:
        file = await disk.open(path)
    except FileNotFoundError:
        return set()
    try:
        header = decode_segment_header(await file.read(0, SEGMENT_HEADER_BYTES), path)
    except DamagedData:
        return set()
    finally:
        file.close()
    return {(header.base_index - 1, header.prev_crc)}


async def read_intact_frames(disk: Disk, replica_id: int, index: int, prev_crc: int, bytes_max: int) -> bytes:
    """Read encoded entries (frames) from ``index`` on from a replica's segment files, even if those are
    damaged.

    Args:
        prev_crc: The CRC of the entry before ``index``. Only frames that chain from it are returned.
        bytes_max: A soft limit. At least one frame is returned if there is one.

    Returns:
        Consecutive valid frames, or b"" if the files have none.
    """
    names = await disk.list(replica_folder(replica_id))
    parsed = [
        name for name in map(parse_segment_name, names) if name is not None and name.base_index <= index
    ]
    for name in sorted(parsed, reverse=True):
        try:
            file = await disk.open(segment_path(replica_id, *name))
        except FileNotFoundError:
            continue  # The file was removed after it was listed.
        try:
            frames = await _find_run(file, index, prev_crc, bytes_max)
        finally:
            file.close()
        if frames:
            return frames
    return b""


async def _find_run(file: DiskFile, index: int, prev_crc: int, bytes_max: int) -> bytes:
    """Search a segment file for the entry with this index and previous CRC, and return the valid entries from
    there on, or b"".

    The file may be damaged, so the entry is found by the bytes of its header instead of by following the
    lengths.
    """
    # The pattern matches the header of a frame with this previous CRC and this index.
    header_pattern = re.compile(
        b"(?s)(?=.{8}%s.%c.{8}%s)"
        % (
            re.escape(prev_crc.to_bytes(4, "big")),
            FRAME_VERSION,
            re.escape(index.to_bytes(8, "big")),
        )
    )

    async for position, data in _read_overlapping_chunks(file, SEGMENT_HEADER_BYTES):
        for match in header_pattern.finditer(data):
            frame_position = position + match.start()
            length = frame_length(data, match.start())
            if await _is_valid_frame(file, frame_position, data[match.start() :], length):
                read_size = max(bytes_max, length)
                return valid_run(await file.read(frame_position, read_size), index, prev_crc, bytes_max)
    return b""


async def _read_overlapping_chunks(file: DiskFile, position: int) -> AsyncIterator[tuple[int, bytes]]:
    """Yield (position, bytes) windows of a file. The windows overlap, so each frame header is complete in at
    least one of them.
    """
    while True:
        data = await file.read(position, READ_BYTES)
        if len(data) < FRAME_HEADER_BYTES:
            return
        yield position, data
        position += len(data) - FRAME_HEADER_BYTES + 1


async def _is_valid_frame(file: DiskFile, position: int, known: Buffer, length: int) -> bool:
    """Return whether a valid frame (encoded entry) of ``length`` bytes starts at ``position``."""
    if not FRAME_HEADER_BYTES <= length <= FRAME_BYTES_MAX:
        return False
    data = known if len(known) >= length else await file.read(position, length)
    try:
        parse_frame(data)
    except CorruptFrame:
        return False
    return True


def valid_run(data: Buffer, index: int, prev_crc: int, bytes_max: int) -> bytes:
    """Return the valid frames (encoded entries) at the start of ``data`` that form a chain from ``index`` and
    ``prev_crc``.

    The result is limited to ``bytes_max`` bytes, but includes the first valid frame even if that is larger.
    """
    end = 0
    try:
        for header, at in iter_frames(data):
            is_next = (header.index, header.prev_crc) == (index, prev_crc)
            is_full = end > 0 and at + header.length > bytes_max
            if not is_next or is_full:
                break
            index = header.index + 1
            prev_crc = header.crc
            end = at + header.length
    except CorruptFrame:
        pass  # the frames before the corrupt one are valid
    return bytes(memoryview(data)[:end])


def run_from_entries(
    entries: Iterable[Entry] | Sequence[Entry], index: int, prev_crc: int, bytes_max: int
) -> bytes:
    """Return a chain of encoded entries like :func:`valid_run` does, but take them from entries in memory."""
    run: list[Buffer] = []
    size = 0
    for entry in entries:
        if entry.index < index:
            continue
        is_next = (entry.index, entry.prev_crc) == (index, prev_crc)
        is_full = bool(run) and size + entry.size > bytes_max
        if not is_next or is_full:
            break
        run.append(entry.frame)
        size += entry.size
        index = index + 1
        prev_crc = entry.crc
    return b"".join(run)
