"""A Disk for work whose output is not stored locally: it reads files from a real disk, but writes them to
memory.
"""

from collections.abc import Sequence
from typing import Final

from raftlog.record.frame import Buffer
from raftlog.storage.disk import Disk, DiskFile, Write
from raftlog.util.ensure import ensure

_UNLIMITED_BYTES: Final = 1 << 62


class MemoryFile:
    """An append-only file in memory."""

    def __init__(self, path: str) -> None:
        self.path: Final = path
        self.size = 0
        self.content: Final[list[Buffer]] = []
        """The file's content, as the sequence of buffers that were written."""

    def append(self, write: Write) -> None:
        """Apply a write, which must start at the end of the file."""
        ensure(write.position == self.size, "a memory file can only be appended to")
        self.content.extend(write.buffers)
        self.size += sum(map(len, write.buffers))

    def close(self) -> None:
        """Do nothing. The content stays in memory until the file is removed."""


class MemoryDisk:
    """Implements the subset of ``Disk`` that compaction needs, and keeps all written files in memory.

    Args:
        disk: The disk from which existing files are read.

    Attributes:
        files: The files that were written, by path.
    """

    def __init__(self, disk: Disk) -> None:
        self.files: dict[str, MemoryFile] = {}
        self._disk = disk

    async def open(self, path: str, *, create: bool = False) -> DiskFile | MemoryFile:
        """Open a file on the underlying disk for reading, or create one in memory."""
        if not create:
            return await self._disk.open(path)
        file = self.files[path] = MemoryFile(path)
        return file

    async def write(self, writes: Sequence[Write], *, sync: bool = True) -> None:
        """Append to files in memory."""
        for write in writes:
            self.files[write.file.path].append(write)

    async def remove(self, path: str) -> None:
        """Remove a file from memory."""
        self.files.pop(path, None)

    async def free_bytes(self) -> int:
        """Report unlimited space, because writing to memory works even if the real disk is full."""
        return _UNLIMITED_BYTES
