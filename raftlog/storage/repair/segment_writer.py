"""Writes repaired entries to their places in a segment file.

The kernel has to read a page before it can change a part of it, so an unreadable page can only be written as
a whole. The writer therefore joins adjacent entries, and splits its writes only at page boundaries. It never
makes up the rest of a page, because the bytes there may be intact.
"""

from collections.abc import Callable
from contextlib import AbstractAsyncContextManager, closing, suppress
from typing import Final, TypeAlias

from raftlog.record.frame import Buffer
from raftlog.storage.disk import Disk, DiskFile, Write
from raftlog.storage.segments.segment import SEGMENT_HEADER_BYTES, Segment
from raftlog.storage.unreadable import PAGE_BYTES, UnreadablePage

_WRITE_CHUNK_BYTES: Final = 4 << 20
"""The number of bytes to write and sync at a time."""

LockSegment: TypeAlias = Callable[[Segment], AbstractAsyncContextManager[int]]
"""Keeps all other writers away from a segment's file, and yields the position after which the file holds
nothing of value.
"""


class SegmentWriter:
    """Writes entries to one segment file. Call :meth:`flush` after the last one.

    Args:
        skips_unreadable: What to do with bytes that cover only a part of an unreadable page. If True, they
            are left out. If False, the writer raises UnreadablePage.
    """

    def __init__(
        self, disk: Disk, segment: Segment, lock: LockSegment, *, skips_unreadable: bool = False
    ) -> None:
        self._disk = disk
        self._segment = segment
        self._lock = lock
        self._ignored: tuple[type[Exception], ...] = (UnreadablePage,) if skips_unreadable else ()
        self._position = 0
        self._buffered = bytearray()

    async def add(self, position: int, data: Buffer) -> None:
        """Add the bytes that belong at ``position``. The segment's first entry also brings its header."""
        if position == SEGMENT_HEADER_BYTES:
            position = 0
            data = self._segment.header.encode() + data

        if position != self._position + len(self._buffered):
            await self.flush()
            self._position = position
        self._buffered += data
        if len(self._buffered) >= _WRITE_CHUNK_BYTES:
            partial_page_bytes = (position + len(data)) % PAGE_BYTES
            await self._write(len(self._buffered) - partial_page_bytes)

    async def flush(self) -> None:
        """Write and sync the bytes that were added."""
        if self._buffered:
            await self._write(len(self._buffered))

    async def _write(self, size: int) -> None:
        position = self._position
        data = bytes(self._buffered[:size])
        self._position += size
        del self._buffered[:size]

        with closing(await self._disk.open(self._segment.path, create=True)) as file:
            try:
                await self._disk.write([Write(file, position, (data,))])
            except UnreadablePage:
                await self._write_by_pages(file, position, data)

    async def _write_by_pages(self, file: DiskFile, position: int, data: bytes) -> None:
        """Write the partial first page, the whole pages and the partial last page separately, so that the
        failure of one does not prevent the others.
        """
        size = len(data)
        whole_start = min(-position % PAGE_BYTES, size)
        whole_end = max(size - (position + size) % PAGE_BYTES, whole_start)
        first_page = data[:whole_start]
        whole_pages = data[whole_start:whole_end]

        with suppress(*self._ignored):
            await self._disk.write([Write(file, position, (first_page,) if first_page else ())])
        await self._disk.write([Write(file, position + whole_start, (whole_pages,) if whole_pages else ())])
        with suppress(*self._ignored):
            await self._write_last_page(file, position + whole_end, data[whole_end:])

    async def _write_last_page(self, file: DiskFile, position: int, data: bytes) -> None:
        """Write the start of a page. If nothing of value follows in the file, the page need not be read."""
        if not data:
            return
        async with self._lock(self._segment) as used_end:
            end = position + len(data)
            padding = bytes(-end % PAGE_BYTES if end >= used_end else 0)
            await self._disk.write([Write(file, position, (data + padding,))])
            if padding:
                await self._disk.truncate(file, end)
