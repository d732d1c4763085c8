"""Writes one volume file."""

from collections import deque
from hashlib import sha256

import msgspec

from raftlog.model.volume import Volume
from raftlog.record.frame import Buffer
from raftlog.storage.config import ReplicaSpec
from raftlog.storage.disk import PART_BYTES, Disk, DiskFile, Write
from raftlog.storage.volumes.layout import VolumeLayout
from raftlog.storage.volumes.volume_file import SYNC_BYTES, encode_header


class VolumeWriter:
    """Writes a volume to a new file at ``path``. The caller renames the file afterwards.

    Args:
        base_offset: The record offset at which the volume starts.
        granule_bytes: The distance in bytes between index items.
        part_bytes: The number of bytes to write at a time.

    Attributes:
        size: The number of bytes added so far.
        unwritten_bytes: The number of those bytes that are still buffered in memory.
    """

    def __init__(
        self,
        disk: Disk,
        path: str,
        spec: ReplicaSpec,
        base_offset: int,
        granule_bytes: int,
        part_bytes: int = PART_BYTES,
    ) -> None:
        self._disk = disk
        self._path = path
        self._layout = VolumeLayout(base_offset, granule_bytes)
        self._file: DiskFile | None = None
        head = encode_header(spec.topic_id, spec.partition)
        self.size = self.unwritten_bytes = len(head)
        self._part_bytes = part_bytes
        self._unwritten_buffers: deque[Buffer] = deque([head])
        self._unsynced_bytes = 0
        self._sha256 = sha256()

    @property
    def end_offset(self) -> int:
        """The record offset after the last batch."""
        return self._layout.end_offset

    @property
    def is_empty(self) -> bool:
        """True if the volume covers no record offsets."""
        return self.end_offset == self._layout.base_offset

    def add(self, frame: Buffer, record_count: int, tombstone_count: int) -> None:
        """Add an encoded batch entry that holds the given numbers of records and tombstones."""
        self._layout.add(frame, record_count, tombstone_count)
        self._buffer_output(frame)

    def _buffer_output(self, data: Buffer) -> None:
        self._unwritten_buffers.append(data)
        self.unwritten_bytes += len(data)
        self.size += len(data)

    def copy_unwritten(self) -> None:
        """Copy the buffered output into one buffer, so that a few small entries do not pin the large read
        buffers that they came from.
        """
        self._unwritten_buffers = deque([b"".join(self._unwritten_buffers)])

    @property
    def next_write_bytes(self) -> int:
        """The number of bytes that the next :meth:`write` will write."""
        return min(self.unwritten_bytes, self._part_bytes)

    async def write(self, *, is_last: bool = False) -> None:
        """Write the next chunk of the buffered output. The file is synced periodically, and after the last
        chunk.

        Raises:
            StorageFull, StorageFailed: The disk is full or has failed.
        """
        if self._file is None:
            await self._disk.remove(self._path)
            self._file = await self._disk.open(self._path, create=True)

        position = self.size - self.unwritten_bytes
        size = self.next_write_bytes
        data = self._pop_buffered(size)
        for buffer in data:
            self._sha256.update(buffer)

        self._unsynced_bytes += size
        is_due = is_last or self._unsynced_bytes >= SYNC_BYTES
        await self._disk.write([Write(self._file, position, data)], sync=is_due)
        if is_due:
            self._unsynced_bytes = 0

    def _pop_buffered(self, size: int) -> list[Buffer]:
        """Remove the first ``size`` bytes from the buffer and return them."""
        taken: list[Buffer] = []
        self.unwritten_bytes -= size
        while size:
            first = self._unwritten_buffers.popleft()
            if len(first) > size:
                view = memoryview(first)
                first = view[:size]
                self._unwritten_buffers.appendleft(view[size:])
            taken.append(first)
            size -= len(first)
        return taken

    async def finish(self, last_index: int, last_term: int, last_crc: int) -> Volume:
        """Write the index and trailer, close the file, and return the volume's description. The arguments
        describe the last log entry that the volume covers.
        """
        end, volume = self._layout.finish(last_index, last_term, last_crc)
        self._buffer_output(end)
        while self.unwritten_bytes:
            await self.write(is_last=self.unwritten_bytes <= self._part_bytes)
        self.close()
        return msgspec.structs.replace(volume, sha256=self._sha256.digest())

    def close(self) -> None:
        """Close the file."""
        if self._file is not None:
            self._file.close()
