"""Reads archive objects in chunks, and caches the most recently used chunks in memory.

Fetching a chunk costs one request, the same as fetching a few bytes. A read therefore fetches the whole chunk
around the wanted bytes, and concurrent readers of a chunk share one request. Downloading a chunk takes longer
than consuming it, so the next chunks are prefetched for sequential readers.
"""

import asyncio
from collections import OrderedDict
from typing import Final, TypeAlias

from raftlog.archive.bucket import Bucket, missing_object_error
from raftlog.net.network import ignore_exception
from raftlog.record.frame import Buffer
from raftlog.util.shielding import shield

CHUNK_BYTES: Final = 4 << 20
PREFETCH_CHUNKS: Final = 3
"""The number of chunks to prefetch for a sequential reader."""
_PREFETCH_CACHE_DIVISOR: Final = 4
"""Prefetching pauses while the downloads in flight add up to the cache size divided by this number."""

Chunk: TypeAlias = tuple[str, int]
"""Identifies a chunk by the object's name and the chunk's number within the object."""


class ChunkCache:
    """An LRU cache of chunks of archive objects.

    Args:
        bucket: The archive folder to read from.
        bytes_max: The maximum size of the cache.

    Attributes:
        bytes_read: The number of bytes received from the store.
    """

    def __init__(self, bucket: Bucket, bytes_max: int) -> None:
        self.bytes_read = 0
        self._bucket = bucket
        self._bytes_max = bytes_max
        self._bytes = 0
        self._chunks: OrderedDict[Chunk, memoryview] = OrderedDict()
        self._in_flight: dict[Chunk, asyncio.Task[memoryview]] = {}

    def get(self, chunk: Chunk) -> memoryview | None:
        """Return the chunk if it is cached, and None otherwise."""
        data = self._chunks.get(chunk)
        if data is not None:
            self._chunks.move_to_end(chunk)
        return data

    async def load(self, chunk: Chunk) -> memoryview:
        """Return the chunk, downloading it if it is not cached.

        Raises:
            FileNotFoundError, ArchiveUnavailable, ArchiveRefused: The download failed.
        """
        data = self.get(chunk)
        if data is not None:
            return data
        # Other readers may share the download, so cancelling this one must not cancel it.
        return await shield(self.fetch(chunk))

    def fetch(self, chunk: Chunk) -> asyncio.Task[memoryview]:
        """Start downloading a chunk that is not cached, or return the download that is already in flight."""
        task = self._in_flight.get(chunk)
        if task is None:
            task = self._in_flight[chunk] = asyncio.get_running_loop().create_task(self._fetch(chunk))
            # A download may fail while it has no waiters. The next reader of the chunk retries it.
            task.add_done_callback(ignore_exception)
        return task

    def fetch_ahead(self, chunk: Chunk) -> None:
        """Prefetch a chunk, unless it is cached or too many downloads are already in flight."""
        in_flight_max = self._bytes_max // CHUNK_BYTES // _PREFETCH_CACHE_DIVISOR
        if chunk not in self._chunks and len(self._in_flight) < in_flight_max:
            self.fetch(chunk)

    def forget(self, name: str) -> None:
        """Drop the cached chunks of this object, so that it is downloaded again next time."""
        for chunk in [(cached_name, number) for cached_name, number in self._chunks if cached_name == name]:
            self._bytes -= len(self._chunks.pop(chunk))

    def has(self, chunk: Chunk) -> bool:
        """Return whether the chunk is cached."""
        return chunk in self._chunks

    async def _fetch(self, chunk: Chunk) -> memoryview:
        name, number = chunk
        try:
            data = memoryview(await self._bucket.read(name, number * CHUNK_BYTES, CHUNK_BYTES))
        finally:
            del self._in_flight[chunk]

        self.bytes_read += len(data)
        self._chunks[chunk] = data
        self._bytes += len(data)
        while self._bytes > self._bytes_max and len(self._chunks) > 1:
            _, evicted = self._chunks.popitem(last=False)
            self._bytes -= len(evicted)
        return data

    async def close(self) -> None:
        """Cancel all downloads."""
        tasks = list(self._in_flight.values())
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)


class ArchivedFile:
    """Presents an archive object as a read-only file for the storage layer.

    Args:
        size: The size of the object, which never changes.
    """

    def __init__(self, cache: ChunkCache, name: str, size: int) -> None:
        self.path: Final = name
        self._cache = cache
        self._size = size

    def try_read(self, position: int, size: int) -> Buffer | None:
        """Return the bytes if they are all cached, and None otherwise."""
        parts = []
        for number in self._chunk_numbers(position, size):
            data = self._cache.get((self.path, number))
            if data is None:
                return None
            parts.append(data)
        self._read_ahead(position + size)
        return _slice_chunks(parts, position, size)

    async def read(self, position: int, size: int) -> Buffer:
        """Read up to ``size`` bytes. Fewer are returned at the end of the object.

        Raises:
            DamagedData: The object does not exist.
            ArchiveUnavailable, ArchiveRefused: A request to the object store failed.
        """
        loads = [self._cache.load((self.path, number)) for number in self._chunk_numbers(position, size)]
        try:
            parts = await asyncio.gather(*loads)
        except FileNotFoundError as error:
            raise missing_object_error(error, self.path) from error
        self._read_ahead(position + size)
        return _slice_chunks(parts, position, size)

    def close(self) -> None:
        """Do nothing, because this file holds no resources."""

    def _chunk_numbers(self, position: int, size: int) -> range:
        end = min(position + size, self._size)
        stop = _chunks_needed(end) if end > position else 0
        return range(position // CHUNK_BYTES, stop)

    def _read_ahead(self, end: int) -> None:
        number, rest = divmod(end, CHUNK_BYTES)
        is_sequential = number > 0 and self._cache.has((self.path, number - 1))
        if is_sequential:
            count = PREFETCH_CHUNKS
        elif rest > CHUNK_BYTES // 2:
            count = 1  # The reader is in the second half of its chunk, and may soon need the next one.
        else:
            count = 0

        last = _chunks_needed(self._size) - 1
        for following in range(number + 1, min(number + count, last) + 1):
            self._cache.fetch_ahead((self.path, following))


def _chunks_needed(size: int) -> int:
    """Return the number of chunks that hold this many bytes."""
    return (size + CHUNK_BYTES - 1) // CHUNK_BYTES


def _slice_chunks(parts: list[memoryview], position: int, size: int) -> Buffer:
    """Extract a byte range from consecutive chunks. A range within a single chunk is not copied."""
    start = position % CHUNK_BYTES
    if len(parts) <= 1:
        return parts[0][start : start + size] if parts else b""
    end = start + size - (len(parts) - 1) * CHUNK_BYTES
    return b"".join([parts[0][start:], *parts[1:-1], parts[-1][:end]])
