"""Objects in the archive are read in chunks, which are cached and prefetched."""

import asyncio
import random

import pytest

from raftlog.broker.archiving.access import chunks
from raftlog.broker.archiving.access.chunks import PREFETCH_CHUNKS, ArchivedFile, ChunkCache

CHUNK = 64


class Bucket:
    """A bucket with one object, which records the chunks that are read."""

    def __init__(self, size: int) -> None:
        self.data = random.Random(size).randbytes(size)
        self.asked: list[int] = []

    async def read(self, name: str, start: int = 0, size: int | None = None) -> bytes:
        self.asked.append(start // CHUNK)
        await asyncio.sleep(0)
        return self.data[start : None if size is None else start + size]


@pytest.fixture(autouse=True)
def small_chunks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(chunks, "CHUNK_BYTES", CHUNK)


async def settled() -> None:
    for _ in range(5):
        await asyncio.sleep(0)


@pytest.mark.parametrize("size", [1, 63, 64, 65, 1000])
def test_any_byte_range_of_an_object_can_be_read(size: int) -> None:
    async def main() -> None:
        bucket = Bucket(size)
        file = ArchivedFile(ChunkCache(bucket, 40 * CHUNK), "a", size)
        rng = random.Random(size)
        for _ in range(100):
            start, length = rng.randrange(size + 1), rng.randrange(3 * CHUNK)
            found = await file.read(start, length)
            assert found == bucket.data[start : start + length] == file.try_read(start, length)
        await settled()

    asyncio.run(main())


def test_sequential_reads_prefetch_the_next_chunks() -> None:
    async def main() -> None:
        bucket = Bucket(20 * CHUNK)
        file = ArchivedFile(ChunkCache(bucket, 40 * CHUNK), "a", 20 * CHUNK)
        await file.read(0, 10)
        await settled()
        assert bucket.asked == [0], "a single small read should not trigger prefetching"
        await file.read(CHUNK // 2, 10)
        await settled()
        assert bucket.asked == [0, 1]
        assert file.try_read(CHUNK, 10) is not None
        await settled()
        assert bucket.asked == [0, 1, *range(2, 2 + PREFETCH_CHUNKS)]

    asyncio.run(main())


def test_prefetching_uses_only_part_of_the_cache() -> None:
    async def main() -> None:
        bucket = Bucket(100 * CHUNK)
        cache = ChunkCache(bucket, 40 * CHUNK)
        for number in range(100):
            cache.fetch_ahead(("a", number))
        await settled()
        assert len(bucket.asked) == 10

    asyncio.run(main())
