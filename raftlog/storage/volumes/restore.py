"""Restores a volume file from the valid parts of the local copy and of other replicas' copies.

All replicas have identical files, and a volume's checksums verify each part separately. Replicas that are
damaged in different places can therefore repair one another, and only the damaged parts are transferred.
"""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Sequence
from functools import partial
from hashlib import sha256
from typing import Final

from raftlog.errors import CorruptFrame, DamagedData
from raftlog.model.volume import Volume
from raftlog.record.frame import BATCH, Buffer, iter_frames, parse_frame
from raftlog.storage.config import ReplicaSpec
from raftlog.storage.disk import Disk
from raftlog.storage.segments.missing import OnUnreadable
from raftlog.storage.segments.scan import ANY_FRAME
from raftlog.storage.segments.segment import batch_base_offset, batch_fields
from raftlog.storage.unreadable import unreadable_ranges
from raftlog.storage.volumes.transfer import IncomingVolume, read_volume_chunk
from raftlog.storage.volumes.volume_file import (
    HEADER_BYTES,
    ReadPart,
    VolumeIndex,
    encode_header,
    encode_trailer,
    read_index,
    volume_path,
)

_PART_BYTES: Final = 256 << 10
"""The size of each read. It is small because the restore shares the broker's event loop with other work."""


async def restore_volume(disk: Disk, spec: ReplicaSpec, volume: Volume, sources: Sequence[ReadPart]) -> bool:
    """Rebuild a replica's copy of a volume file.

    Args:
        sources: Functions that read the file from other replicas, and return b"" where they have no data.
            They are tried in order for the parts that the local file lacks.

    Returns:
        False if some part has no valid copy anywhere. The local file is unchanged in that case.

    Raises:
        StorageFull, StorageFailed: The disk is full or has failed.
    """
    read_here: ReadPart = partial(read_volume_chunk, disk, spec.replica_id, volume)
    all_sources = [_Source(read) for read in (read_here, *sources)]
    if volume.is_bundle:
        return await _restore_bundle(disk, spec, volume, all_sources)

    index = await _find_index(spec, volume, all_sources)
    if index is None:
        return False

    incoming = IncomingVolume(disk, spec.replica_id, volume)
    try:
        await incoming.write(encode_header(spec.topic_id, spec.partition))
        slot = 0
        while slot < len(index.positions):
            # Each item of the index is a block with its own checksum, so each may come from another copy.
            part = await _read_intact_blocks(index, slot, all_sources)
            if not part:
                return False
            slot = index.slot_after(slot, incoming.position + len(part))
            await incoming.write(part)
        await incoming.write(index.encode() + encode_trailer(volume, index))
        return True
    finally:
        # This discards the file only if it is incomplete.
        await incoming.abort()


async def read_remains(
    disk: Disk, spec: ReplicaSpec, volume: Volume, sources: Sequence[ReadPart], on_unreadable: OnUnreadable
) -> AsyncIterator[Buffer | int]:
    """Yield what can still be read of a damaged volume file, in order, using the copies on all replicas.

    A log entry that is intact in any copy is yielded as bytes. A range that is damaged in every copy is
    yielded as an integer, which is the end offset of the range. If some copy of that range is merely
    unreadable, ``on_unreadable`` is called first.
    """
    read_here: ReadPart = partial(read_volume_chunk, disk, spec.replica_id, volume)
    all_sources = [_Source(read) for read in (read_here, *sources)]
    index = await _find_index(spec, volume, all_sources)
    # The volume file's index says where its blocks begin. If no replica has an intact index, treat the whole
    # file as a single damaged block.
    if index is None:
        positions = [HEADER_BYTES, volume.length]
        offsets = [volume.base_offset, volume.end_offset]
    else:
        positions = [*index.positions, index.end]
        offsets = [*index.offsets, volume.end_offset]

    slot = 0
    # This is the offset after the last intact entry so far.
    intact_end = volume.base_offset
    while slot < len(positions) - 1:
        if index is not None and (part := await _read_intact_blocks(index, slot, all_sources)):
            for header, frame_start in iter_frames(part, check=False):
                intact_end, _ = batch_fields(part, frame_start)
                yield part[frame_start : frame_start + header.length]
            slot = index.slot_after(slot, positions[slot] + len(part))
            continue

        # No copy has the whole block intact, so search all copies for single intact entries.
        position = positions[slot]
        offset = offsets[slot]
        end = offsets[slot + 1]
        copies = [await source.read(position, positions[slot + 1] - position) for source in all_sources]
        async for remains in _search_block(copies, offset, end):
            if not isinstance(remains, int):
                intact_end, _ = batch_fields(remains)
            elif remains > intact_end and any(source.is_unreadable for source in all_sources):
                on_unreadable([(intact_end, remains)])
            yield remains
        slot += 1


async def _search_block(copies: Sequence[Buffer], offset: int, end: int) -> AsyncIterator[Buffer | int]:
    """Search a block of a volume file that is damaged in all copies, and yield the entries with valid
    checksums.

    The block covers the offsets from ``offset`` to ``end``. For a range without valid entries, the function
    yields the range's end offset, as :func:`read_remains` does.
    """
    position = 0
    while offset < end:
        candidates = [_next_batch(copy, position, offset, end) for copy in copies]
        batches = [candidate for candidate in candidates if candidate is not None]
        if not batches:
            yield end
            return

        at, frame = min(batches, key=lambda position_and_frame: position_and_frame[0])
        if at > position:
            yield batch_base_offset(frame)
        yield frame
        position = at + len(frame)
        offset, _ = batch_fields(frame)
        await asyncio.sleep(0)


def _next_batch(data: Buffer, start: int, offset: int, end: int) -> tuple[int, Buffer] | None:
    """Find the first valid batch at or after byte ``start`` whose offsets lie between ``offset`` and ``end``.
    Return its position and its bytes.
    """
    for match in ANY_FRAME.finditer(data, start):
        at = match.start()
        with contextlib.suppress(CorruptFrame):
            header = parse_frame(data, at)
            if header.kind != BATCH:
                continue
            next_offset, _ = batch_fields(data, at)
            if offset <= batch_base_offset(data, at) < next_offset <= end:
                return at, data[at : at + header.length]
    return None


class _Source:
    """Reads one copy of the file, and repeats the read if the replica returns fewer bytes than requested.

    Attributes:
        is_unreadable: True if the last read has met a page that the copy's disk cannot read.
    """

    def __init__(self, read: ReadPart) -> None:
        self.is_unreadable = False
        self._read = read

    async def read(self, position: int, size: int) -> Buffer:
        """Read ``size`` bytes, or fewer if the source has no more."""
        data = bytearray()
        self.is_unreadable = False
        while len(data) < size:
            more = await self._read(position + len(data), size - len(data))
            self.is_unreadable |= bool(unreadable_ranges(more))
            if not more:
                break
            data += more
        return data


async def _restore_bundle(disk: Disk, spec: ReplicaSpec, bundle: Volume, sources: Sequence[_Source]) -> bool:
    """Copy a bundle (an index of many volume files) from the first source that has an intact copy. Return
    whether a source had one.

    A bundle is small, so it is copied in one piece.
    """
    for source in sources:
        data = await source.read(0, bundle.length)
        if sha256(data).digest() == bundle.sha256:
            await disk.replace_file(volume_path(spec.replica_id, bundle), bytes(data))
            return True
    return False


async def _find_index(spec: ReplicaSpec, volume: Volume, sources: Sequence[_Source]) -> VolumeIndex | None:
    path = volume_path(spec.replica_id, volume)
    for source in sources:
        with contextlib.suppress(DamagedData):
            return await read_index(source.read, path, volume.length, volume.crc)
    return None


async def _read_intact_blocks(index: VolumeIndex, slot: int, sources: Sequence[_Source]) -> Buffer:
    """Read the block of entries at item ``slot`` of the volume's index from the first source that has an
    intact copy.

    The result may include following blocks that are intact too. It is b"" if no source has the block.
    """
    start, size = index.extent(slot, _PART_BYTES)
    for source in sources:
        data = await source.read(start, size)
        valid = index.valid_bytes(slot, size, data)
        if valid:
            return memoryview(data)[:valid]
    return b""
