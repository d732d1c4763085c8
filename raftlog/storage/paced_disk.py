"""A read-only Disk for scrubbing, which bypasses the page cache and limits the rate of reads."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass
from typing import Final

from raftlog.storage.disk import Disk

READ_BYTES: Final = 256 << 10
"""The size of a read. Its data is verified on the event loop, while producers may be waiting."""
_READ_COST_MIN: Final = 16 << 10
"""A smaller read counts as this many bytes, so that the rate also limits the number of operations."""


class PacedDisk:
    """Implements the subset of ``Disk`` that is needed to verify files."""

    def __init__(self, disk: Disk, bytes_per_s: float) -> None:
        self.bytes_per_s = bytes_per_s
        self.exists: Final = disk.exists
        self.file_size: Final = disk.file_size
        self._disk = disk

    async def open(self, path: str) -> _PacedFile:
        """Return a file object that opens the file only during each read, so that it never keeps a deleted
        file's space allocated.
        """
        return _PacedFile(self, path)

    async def read(self, path: str, position: int, size: int) -> bytes:
        """Read from the device, and sleep as needed to stay within the rate limit."""
        loop = asyncio.get_running_loop()
        began = loop.time()
        data = await self._disk.read_uncached(path, position, size)
        await asyncio.sleep(began + max(len(data), _READ_COST_MIN) / self.bytes_per_s - loop.time())
        return data

    async def read_file(self, path: str) -> bytes:
        """Read a whole file in one step, because it may be replaced at any time."""
        while True:
            size = await self.file_size(path)
            data = await self.read(path, 0, size + 1)
            if len(data) <= size or await self.file_size(path) == size:
                return data


@dataclass(frozen=True, slots=True)
class _PacedFile:
    disk: PacedDisk
    path: str

    async def read(self, position: int, size: int) -> bytes:
        return await self.disk.read(self.path, position, size)

    def close(self) -> None:
        """Do nothing, because each read opens the file."""
