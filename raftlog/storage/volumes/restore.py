"""Restores a volume file from the valid parts of the local copy and of other replicas' copies.

All replicas have identical files, and a volume's checksums verify each part separately. Replicas that are
damaged in different places can therefore repair one another, and only the damaged parts are transferred.
"""

from __future__ import annotations

import contextlib
from collections.abc import Sequence
from hashlib import sha256
from typing import Final

from raftlog.errors import DamagedData
from raftlog.record.frame import Buffer
from raftlog.record.volume import Volume
from raftlog.storage.config import ReplicaSpec
from raftlog.storage.disk import Disk
from raftlog.storage.volumes.transfer import IncomingVolume, read_volume_chunk
from raftlog.storage.volumes.volume_file import (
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

    async def read_here(position: int, size: int) -> Buffer:
        return await read_volume_chunk(disk, spec.replica_id, volume, position, size)

    everywhere = [_Source(read) for read in (read_here, *sources)]
    if volume.is_bundle:
        return await _restore_bundle(disk, spec, volume, everywhere)
    index = await _find_index(spec, volume, everywhere)
    if index is None:
        return False
    incoming = IncomingVolume(disk, spec.replica_id, volume)
    try:
        await incoming.write(encode_header(spec.topic_id, spec.partition))
        slot = 0
        while slot < len(index.positions):
            part = await _find_part(index, slot, everywhere)
            if not part:
                return False
            slot = index.slot_after(slot, incoming.position + len(part))
            await incoming.write(part)
        await incoming.write(index.encode() + encode_trailer(volume, index))
        return True
    finally:
        await incoming.abort()


class _Source:
    """Reads one copy of the file, and repeats the read if the replica returns fewer bytes than requested."""

    def __init__(self, read: ReadPart) -> None:
        self._read = read

    async def read(self, position: int, size: int) -> Buffer:
        """Read ``size`` bytes, or fewer if the source has no more."""
        data = bytearray(await self._read(position, size))
        while data and len(data) < size:
            more = await self._read(position + len(data), size - len(data))
            if not more:
                break
            data += more
        return data


async def _restore_bundle(disk: Disk, spec: ReplicaSpec, bundle: Volume, sources: Sequence[_Source]) -> bool:
    """Copy a bundle from the first source that has it intact. A bundle is small, so it is not split."""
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


async def _find_part(index: VolumeIndex, slot: int, sources: Sequence[_Source]) -> Buffer:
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
