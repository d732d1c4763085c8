"""Copies volume files between brokers: the sender's reads, and the receiver's writes."""

import asyncio
from hashlib import sha256
from typing import Final

from raftlog.errors import DamagedData
from raftlog.model.volume import Volume
from raftlog.record.frame import Buffer
from raftlog.storage.disk import PART_BYTES, Disk, DiskFile, Write
from raftlog.storage.volumes.volume_file import SYNC_BYTES, UNFINISHED, volume_path
from raftlog.util.ensure import ensure

_PAUSE_S: Final = 0.002
"""The pause between writing two chunks of the same received buffer."""


async def has_volume(disk: Disk, replica_id: int, volume: Volume) -> bool:
    """Return whether the replica has the volume's file, with the right size. Damage inside the file is
    detected only when it is read.
    """
    try:
        return await disk.file_size(volume_path(replica_id, volume)) == volume.length
    except FileNotFoundError:
        return False


async def read_volume_chunk(disk: Disk, replica_id: int, volume: Volume, position: int, size: int) -> bytes:
    """Read up to ``size`` bytes of a volume file for a peer, or return b"" if there is no such file. The
    receiver verifies the bytes, so they are not checked here.
    """
    try:
        file = await disk.open(volume_path(replica_id, volume))
    except FileNotFoundError:
        return b""
    try:
        return await file.read(position, size)
    finally:
        file.close()


class IncomingVolume:
    """A volume file that is being received from a peer. It gets its final name once it is complete, verified
    and synced.

    Attributes:
        position: The number of bytes received so far, which is where the next chunk starts.
        is_complete: True once the file is in place under its final name.
    """

    def __init__(self, disk: Disk, replica_id: int, volume: Volume) -> None:
        self.position = 0
        self.is_complete = False
        self._disk = disk
        self._volume = volume
        self._path = volume_path(replica_id, volume)
        self._temporary_path = self._path + UNFINISHED
        self._file: DiskFile | None = None
        self._sha256 = sha256()
        self._unsynced_bytes = 0

    async def write(self, data: Buffer) -> None:
        """Append the next bytes of the file.

        Raises:
            DamagedData: These bytes complete the file, but its size or SHA-256 is wrong. The received data is
                discarded.
            StorageFull, StorageFailed: The disk is full or has failed.
        """
        ensure(not self.is_complete, self._path)
        if self._file is None:
            await self._disk.remove(self._temporary_path)
            self._file = await self._disk.open(self._temporary_path, create=True)
        for start in range(0, len(data), PART_BYTES):
            if start:
                await asyncio.sleep(_PAUSE_S)  # Let the device serve journal (WAL) syncs in between.
            await self._write_part(self._file, memoryview(data)[start : start + PART_BYTES])
        if self.position >= self._volume.length:
            await self._finish()

    async def _write_part(self, file: DiskFile, data: memoryview) -> None:
        end = self.position + len(data)
        self._unsynced_bytes += len(data)
        is_due = end >= self._volume.length or self._unsynced_bytes >= SYNC_BYTES
        await self._disk.write([Write(file, self.position, [data])], sync=is_due)
        self._sha256.update(data)
        self.position = end
        if is_due:
            self._unsynced_bytes = 0

    async def _finish(self) -> None:
        if self.position != self._volume.length or self._sha256.digest() != self._volume.sha256:
            await self.abort()
            raise DamagedData(
                f"{self._path}: the received data does not match the volume's size or SHA-256",
                path=self._path,
                position=0,
            )
        assert self._file is not None
        self._file.close()
        await self._disk.rename(self._temporary_path, self._path)
        self.is_complete = True

    async def abort(self) -> None:
        """Discard the received data, unless the file is complete. The transfer may then be restarted."""
        if self.is_complete:
            return
        if self._file is not None:
            self._file.close()
            self._file = None
            await self._disk.remove(self._temporary_path)
        self.position = self._unsynced_bytes = 0
        self._sha256 = sha256()
