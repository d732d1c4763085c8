"""Reads and counts the committed records of an archived partition, a few megabytes at a time."""

import asyncio
from bisect import bisect_left, bisect_right
from collections.abc import AsyncGenerator, AsyncIterator, Iterable
from contextlib import aclosing
from typing import Final, NamedTuple

from raftlog.archive.bucket import Bucket
from raftlog.archive.topics import DAMAGE_HINT, PART_BYTES, ArchivedPartition, read_range
from raftlog.archive.volumes import ArchivedVolume
from raftlog.errors import DamagedData
from raftlog.record.batch import BatchHeader, iter_batches
from raftlog.record.codec import decode_batch
from raftlog.record.control import AbortedByProducer
from raftlog.record.frame import Buffer
from raftlog.record.subset import keep_records
from raftlog.record.types import Record

_SEARCHED_OFFSETS: Final = 64
"""The search for the last record with a given key first reads this many offsets at the end of the partition.
Each further step reads a range that is larger by this same factor.
"""


class Batch(NamedTuple):
    """A record batch with its parsed header."""

    header: BatchHeader
    data: Buffer

    def count_below(self, offset: int) -> int:
        """Return the number of records in the batch whose offset is lower than ``offset``."""
        header = self.header
        if header.has_gaps and header.base_offset < offset < header.next_offset:
            return bisect_left(decode_batch(self.data, "", 0), offset, key=lambda record: record.offset)
        return min(max(offset - header.base_offset, 0), header.record_count)

    def without_first(self, count: int) -> Batch:
        """Return the batch without its first ``count`` records. At least one record must remain."""
        if not count:
            return self
        kept_bits = (1 << self.header.record_count) - (1 << count)  # One bit for each record.
        data = keep_records(self.data, self.header, kept_bits)
        return Batch(BatchHeader.parse(data), data)


async def read_batches(
    bucket: Bucket, partition: ArchivedPartition, start: int = 0, end: int | None = None
) -> AsyncGenerator[Batch]:
    """Yield the batches of committed records from offset ``start`` to offset ``end``.

    The last batch may contain records beyond ``end``.

    Raises:
        DamagedData, ArchiveUnavailable, ArchiveRefused: The archive could not be read.
    """
    start = max(start, partition.start)
    end = partition.end if end is None else min(end, partition.end)
    aborted = AbortedByProducer(() if partition.newest is None else partition.newest.aborted)
    async for frames, first in _read_frames(bucket, partition, start, end):
        for _, header, data in iter_batches(frames, check=False):
            if header.is_control or header.base_offset >= end:
                continue
            if aborted.hides(header):
                continue
            batch = Batch(header, data)
            if (skipped := batch.count_below(first)) < header.record_count:
                yield batch.without_first(skipped)
        await asyncio.sleep(0)


async def _read_frames(
    bucket: Bucket, partition: ArchivedPartition, start: int, end: int
) -> AsyncIterator[tuple[Buffer, int]]:
    """Yield (chunk of verified log entries, first offset) pairs.

    Archived files may overlap, so the caller must ignore the records in a chunk that precede its first
    offset.
    """
    # The older records are in the partition's own files (volumes). ``newest`` locates the rest, in archived
    # log files.
    volumes = partition.volumes
    try:
        first = bisect_right(volumes, start, key=lambda volume: volume.end_offset)
        for number in range(first, len(volumes)):
            if start >= end:
                return
            if (volume := volumes[number]).record_count:
                opened = await ArchivedVolume.open(bucket, partition.topic_id, partition.index, volume)
                for part in opened.parts(start, end, PART_BYTES):
                    yield await opened.read(part), start
            start = volume.end_offset

        if partition.newest is not None and start < end:
            for place in partition.newest.places:
                async for frames in read_range(bucket, place):
                    yield frames, start
    except FileNotFoundError as error:
        raise DamagedData(
            f"cannot read {partition}: the archive's object {error} is missing",
            path=str(error),
            position=0,
            hint=DAMAGE_HINT,
        ) from error


async def last_record_with(bucket: Bucket, partition: ArchivedPartition, key: bytes) -> Record | None:
    """Return the last committed record with this key, or None if there is none.

    The search starts at the end of the partition, so it is fast if the record is recent.
    """
    last = None
    end = partition.end
    count = _SEARCHED_OFFSETS
    while last is None and end > partition.start:
        async for batch in read_batches(bucket, partition, end - count, end):
            for record in decode_batch(batch.data, partition.topic, partition.index):
                if record.key == key:
                    last = record
        end -= count
        count *= _SEARCHED_OFFSETS
    return last


async def count_below(bucket: Bucket, partition: ArchivedPartition, offsets: Iterable[int]) -> dict[int, int]:
    """Return the number of committed records below each of these offsets.

    When the partition is copied into a new topic, each count is the offset in the copy that corresponds to
    the original offset. A volume file is read only if one of the offsets, or the start of the partition, lies
    inside the file.
    """
    remaining = sorted(set(offsets), reverse=True)  # The lowest offset is at the end.
    counts: dict[int, int] = {}
    total = 0

    # Each range is (start, end, number of records). The number is unknown for the records after the volumes.
    ranges: list[tuple[int, int, int | None]] = [
        (volume.base_offset, volume.end_offset, volume.record_count) for volume in partition.volumes
    ]
    volumes_end = partition.volumes[-1].end_offset if partition.volumes else partition.start
    ranges.append((volumes_end, partition.end, None))

    for start, end, count in ranges:
        while remaining and remaining[-1] <= start:
            counts[remaining.pop()] = total
        if not remaining:
            break
        # The stored count is enough if the whole volume is retained and no requested offset lies inside it.
        if count is not None and start >= partition.start and remaining[-1] >= end:
            total += count
            continue
        async for batch in read_batches(bucket, partition, start, end):
            while remaining and remaining[-1] < batch.header.next_offset:
                offset = remaining.pop()
                counts[offset] = total + batch.count_below(offset)
            total += batch.header.record_count
    return counts | dict.fromkeys(remaining, total)


async def offset_after(bucket: Bucket, partition: ArchivedPartition, count: int) -> int:
    """Return the offset reached after skipping the partition's first ``count`` committed records.

    This function is the inverse of :func:`count_below`.
    """
    ends = await count_below(bucket, partition, (volume.end_offset for volume in partition.volumes))
    # Skip the whole volume files that hold no more than ``count`` records.
    start, passed = max(((offset, below) for offset, below in ends.items() if below <= count), default=(0, 0))
    async with aclosing(read_batches(bucket, partition, start)) as batches:
        async for header, data in batches:
            if passed + header.record_count > count:
                return decode_batch(data, partition.topic, partition.index)[count - passed].offset
            passed += header.record_count
    return partition.end
