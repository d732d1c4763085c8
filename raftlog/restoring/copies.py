"""Copies topics from the archive into new topics, which clients cannot use until all copies are complete."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Sequence
from typing import Final, TypeVar

from raftlog.archive.bucket import Bucket
from raftlog.archive.records import count_below, read_batches
from raftlog.archive.topics import ArchivedPartition, ArchivedTopics
from raftlog.client.admin.methods import CALL_TIMEOUT_S
from raftlog.client.cluster.cluster_client import ClusterClient
from raftlog.client.cluster.metadata_cache import PartitionView
from raftlog.errors import ArchiveUnavailable, DamagedData
from raftlog.net.rpc import CreateTopicRequest
from raftlog.net.rpc_restores import RESTORED_BATCHES_MAX, RestoreBatchesRequest
from raftlog.record.batch import BatchHeader
from raftlog.record.codec import encode_batch
from raftlog.record.pipeline_layout import pipeline_of
from raftlog.record.subset import renumbered
from raftlog.restoring.results import OnProgress
from raftlog.util.commands import shell_command

T = TypeVar("T")
R = TypeVar("R")

PARALLEL_PARTITIONS: Final = 8
_REQUEST_BYTES: Final = 1 << 20
_PATIENCE_S: Final = 120.0
"""How long a copy waits for brokers or for the archive without making progress."""
_BACKOFF_S: Final = 2.0


async def in_parallel(work: Callable[[T], Awaitable[R]], items: Iterable[T]) -> list[R]:
    """Run ``work`` for each item, a few at a time, and return the results. Stop at the first error."""
    waiting, results = enumerate(items), dict[int, R]()

    async def take_items() -> None:
        for number, item in waiting:
            results[number] = await work(item)

    tasks = [asyncio.create_task(take_items()) for _ in range(PARALLEL_PARTITIONS)]
    try:
        await asyncio.gather(*tasks)
    finally:
        for task in tasks:
            task.cancel()
    return [results[number] for number in range(len(results))]


class PartitionCopy:
    """Copies one partition from a restore point into a new topic, and tracks the progress."""

    def __init__(self, bucket: Bucket, source: ArchivedPartition, records: int) -> None:
        self._bucket = bucket
        self.source: Final = source
        self.records: Final = records
        self._first = int(source.start > 0 and pipeline_of(source.topic) is not None)
        """The offset of the first record in the restored partition, which is normally 0.

        It is 1 for a pipeline's internal topic whose oldest records had been deleted. If that topic started
        at 0, the pipeline would wrongly assume that no record was ever deleted from it.
        """
        self.copied = 0
        self.last_batch: bytes | None = None
        """A batch of one record to append after the archived records."""

    async def translate(self, offsets: Iterable[int]) -> dict[int, int]:
        """Map offsets in the original partition to the corresponding offsets in the restored partition."""
        counts = await count_below(self._bucket, self.source, offsets)
        return {offset: self._first + count for offset, count in counts.items()}

    async def run(self, cluster: ClusterClient, view: PartitionView, report: Callable[[int], None]) -> None:
        """Append the records that the restored partition still lacks.

        After each request, call ``report`` with the number of newly copied records.
        """
        clock = asyncio.get_running_loop().time

        async def send(batches: Sequence[bytes], log_start: int = self._first) -> int:
            request = RestoreBatchesRequest(view.topic_id, view.index, log_start)
            response, _ = await cluster.call_leader(view, request, batches, timeout=_PATIENCE_S)
            before, self.copied = self.copied, min(response.end_offset - self._first, self.records)
            report(self.copied - before)
            return response.end_offset - self._first

        if self._first:
            await send([encode_batch([b""], [b""], 0)], log_start=0)
        end, deadline = await send(()), clock() + _PATIENCE_S
        while True:
            try:
                async for batches in self._requests_from(end):
                    end, deadline = await send(batches), clock() + _PATIENCE_S
                break
            except ArchiveUnavailable:
                if clock() > deadline:
                    raise
                await asyncio.sleep(_BACKOFF_S)
        if self.last_batch is not None:
            last = renumbered(self.last_batch, BatchHeader.parse(self.last_batch), self._first + self.records)
            end = await send([last]) - 1
        if end != self.records:
            raise DamagedData(
                f"the copy of {self.source} has {end} offsets, expected {self.records}",
                path=self._bucket.url,
                position=0,
                hint=f"run {shell_command('raftlog topics delete', view.topic, cluster=cluster.name)}, and "
                "repeat the command",
            )

    async def _requests_from(self, end: int) -> AsyncIterator[list[bytes]]:
        """Yield the batches after the first ``end`` records, in groups that fit into a request."""
        if end >= self.records:
            return
        start, offset = 0, 0
        # An earlier attempt has copied some records. Skip the archived files that it has copied completely.
        if end:
            ends = await count_below(
                self._bucket, self.source, (each.end_offset for each in self.source.volumes)
            )
            start, offset = max((each for each in ends.items() if each[1] <= end), default=(0, 0))
        batches, size = list[bytes](), 0
        async for header, data in read_batches(self._bucket, self.source, start):
            if batches and (size + len(data) > _REQUEST_BYTES or len(batches) == RESTORED_BATCHES_MAX):
                yield batches
                batches, size = [], 0
            if offset >= end:
                batches.append(renumbered(data, header, self._first + offset))
                size += len(data)
            offset += header.record_count
        yield batches


class TopicCopy:
    """A topic in a restore point, which is to be copied to a new topic called ``name``."""

    def __init__(self, bucket: Bucket, archived: ArchivedTopics, source: str, name: str) -> None:
        self._bucket = bucket
        self._archived = archived
        self.source: Final = archived.topic(source)
        self.name: Final = name
        self.partitions: list[PartitionCopy] = []

    async def load(self) -> None:
        """Find and count the records of all partitions."""

        async def load_one(index: int) -> PartitionCopy:
            source = await self._archived.partition(self.source, index, "read_committed")
            counts = await count_below(self._bucket, source, [source.end])
            return PartitionCopy(self._bucket, source, counts[source.end])

        self.partitions = await in_parallel(load_one, range(len(self.source.partitions)))

    @property
    def records(self) -> int:
        """The number of records to copy."""
        return sum(each.records for each in self.partitions)

    @property
    def queues(self) -> list[str]:
        """The groups that read the topic as a task queue."""
        return sorted({group for each in self.partitions for group in each.source.queues})

    @property
    def defects(self) -> list[str]:
        """A sentence for each range of this topic's records that is missing from the restore point."""
        found = []
        for source in (each.source for each in self.partitions):
            if (source.topic_id, source.index) in self._archived.cut.left_out:
                found.append(f"{source} had no leader at this point, so its newest records may be missing")
            found += [
                f"{source} had lost the records at offsets {each.base_offset} to {each.end_offset - 1}"
                for each in source.volumes
                if each.is_lost
            ]
        return found

    def creation(self, brokers: int) -> CreateTopicRequest:
        """Return the request that creates the new topic, with at most ``brokers`` replicas."""
        topic = self.source
        return CreateTopicRequest(
            self.name, len(topic.partitions), min(topic.replication, brokers), topic.config
        )


async def copy_records(
    cluster: ClusterClient, topics: Sequence[TopicCopy], on_progress: OnProgress | None
) -> None:
    """Copy the records of these topics, several partitions at a time."""
    total, copied = sum(each.records for each in topics), 0

    def report(more: int) -> None:
        nonlocal copied
        copied += more
        if on_progress is not None:
            on_progress(copied, total)

    pairs: list[tuple[PartitionCopy, PartitionView]] = []
    for topic in topics:
        views = (await cluster.topic(topic.name, timeout=CALL_TIMEOUT_S)).partitions
        pairs += zip(topic.partitions, views, strict=False)
    await in_parallel(lambda pair: pair[0].run(cluster, pair[1], report), pairs)
