"""Copies topics from the archive into new topics, which clients cannot use until all copies are complete."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Sequence
from typing import Final

from raftlog.archive.bucket import Bucket
from raftlog.archive.records import count_below, read_batches
from raftlog.archive.topics import ArchivedPartition, ArchivedTopics
from raftlog.client.admin.methods import CALL_TIMEOUT_S
from raftlog.client.cluster.cluster_client import ClusterClient
from raftlog.client.cluster.metadata_cache import PartitionView
from raftlog.errors import ArchiveUnavailable, DamagedData
from raftlog.model.pipeline_layout import pipeline_of
from raftlog.net.rpc_metadata import CreateTopicRequest
from raftlog.net.rpc_restores import RESTORED_BATCHES_MAX, RestoreBatchesRequest
from raftlog.record.batch import BatchHeader
from raftlog.record.codec import encode_batch
from raftlog.record.subset import renumbered
from raftlog.restoring.results import OnProgress
from raftlog.util.callbacks import call_not_async
from raftlog.util.commands import shell_command

PARALLEL_PARTITIONS: Final = 8
_REQUEST_BYTES: Final = 1 << 20
_PATIENCE_S: Final = 120.0
"""How long a copy waits for brokers or for the archive without making progress."""
_BACKOFF_S: Final = 2.0


async def in_parallel[T, R](work: Callable[[T], Awaitable[R]], items: Iterable[T]) -> list[R]:
    """Run ``work`` for each item, a few at a time, and return the results. Stop at the first error."""
    waiting = enumerate(items)  # All tasks take their items from this one iterator.
    results: dict[int, R] = {}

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
        self._first_offset = int(source.start > 0 and pipeline_of(source.topic) is not None)
        """The offset of the first record in the restored partition, which is normally 0.

        It is 1 for a pipeline's internal topic whose oldest records had been deleted. If that topic started
        at 0, the pipeline would wrongly assume that no record was ever deleted from it.
        """
        self.copied = 0
        self.extra_batch: bytes | None = None
        """A batch of one record to append after the archived records."""

    async def translate(self, offsets: Iterable[int]) -> dict[int, int]:
        """Map offsets in the original partition to the corresponding offsets in the restored partition."""
        counts = await count_below(self._bucket, self.source, offsets)
        return {offset: self._first_offset + count for offset, count in counts.items()}

    async def run(self, cluster: ClusterClient, view: PartitionView, report: Callable[[int], None]) -> None:
        """Append the records that the restored partition still lacks.

        After each request, call ``report`` with the number of newly copied records.
        """
        clock = asyncio.get_running_loop().time

        async def send(batches: Sequence[bytes], log_start: int = self._first_offset) -> int:
            """Append the batches, and return the number of records that the restored partition then has."""
            request = RestoreBatchesRequest(view.topic_id, view.index, log_start)
            response, _ = await cluster.call_leader(view, request, batches, timeout=_PATIENCE_S)
            copied_before = self.copied
            self.copied = min(response.end_offset - self._first_offset, self.records)
            report(self.copied - copied_before)
            return response.end_offset - self._first_offset

        # ``_first_offset`` is 1 instead of 0 for a pipeline's internal topic whose oldest records were
        # deleted. The pipeline detects such a deletion by a log start above 0, so the copy needs one too.
        if self._first_offset:
            # Fill offset 0 with a placeholder. The later requests move the start of the log beyond it.
            await send([encode_batch([b""], [b""], 0)], log_start=0)

        # A request without batches reports how many records an earlier attempt has already copied.
        copied_count = await send(())
        deadline = clock() + _PATIENCE_S
        while True:
            try:
                async for batches in self._requests_from(copied_count):
                    copied_count = await send(batches)
                    deadline = clock() + _PATIENCE_S
                break
            except ArchiveUnavailable:
                if clock() > deadline:
                    raise
                await asyncio.sleep(_BACKOFF_S)

        # A rewind may add one batch after the copied records, with a pipeline's updated progress. It is not
        # counted.
        if self.extra_batch is not None:
            last = renumbered(
                self.extra_batch, BatchHeader.parse(self.extra_batch), self._first_offset + self.records
            )
            copied_count = await send([last]) - 1

        if copied_count != self.records:
            raise DamagedData(
                f"the copy of {self.source} has {copied_count} offsets, expected {self.records}",
                path=self._bucket.url,
                position=0,
                hint=f"run {shell_command('raftlog topics delete', view.topic, cluster=cluster.name)}, and "
                "repeat the command",
            )

    async def _requests_from(self, copied_count: int) -> AsyncIterator[list[bytes]]:
        """Yield the batches that follow the first ``copied_count`` records, which are already copied, in
        groups that fit into a request. The batches get the consecutive offsets of the restored partition.
        """
        if copied_count >= self.records:
            return

        # Reading resumes at the start of an archived file, which may be before ``copied_count``. The loop
        # counts the batches that are already copied, but does not yield them.
        start_offset, record_number = await self._resume_point(copied_count)

        batches: list[bytes] = []
        size = 0
        async for header, data in read_batches(self._bucket, self.source, start_offset):
            if batches and (size + len(data) > _REQUEST_BYTES or len(batches) == RESTORED_BATCHES_MAX):
                yield batches
                batches = []
                size = 0
            if record_number >= copied_count:
                batches.append(renumbered(data, header, self._first_offset + record_number))
                size += len(data)
            record_number += header.record_count
        yield batches

    async def _resume_point(self, copied_count: int) -> tuple[int, int]:
        """Return the archived offset at which to begin reading, and the number of records before it.

        This skips the archived files that an earlier attempt has copied completely.
        """
        if not copied_count:
            return 0, 0
        volume_ends = (volume.end_offset for volume in self.source.volumes)
        records_below = await count_below(self._bucket, self.source, volume_ends)
        copied_volumes = [
            (volume_end, count) for volume_end, count in records_below.items() if count <= copied_count
        ]
        return max(copied_volumes, default=(0, 0))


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
        return sum(partition.records for partition in self.partitions)

    @property
    def queues(self) -> list[str]:
        """The groups that read the topic as a task queue."""
        return sorted({group for partition in self.partitions for group in partition.source.queues})

    @property
    def defects(self) -> list[str]:
        """A sentence for each range of this topic's records that is missing from the restore point."""
        found = []
        for source in (partition.source for partition in self.partitions):
            if (source.topic_id, source.index) in self._archived.cut.left_out:
                found.append(f"{source} had no leader at this point, so its newest records may be missing")
            found += [
                f"{source} had lost the records at offsets {volume.base_offset} to {volume.end_offset - 1}"
                for volume in source.volumes
                if volume.is_lost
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
    total = sum(topic.records for topic in topics)
    copied = 0

    def report(more: int) -> None:
        nonlocal copied
        copied += more
        if on_progress is not None:
            call_not_async("on_progress", on_progress, copied, total)

    pairs: list[tuple[PartitionCopy, PartitionView]] = []
    for topic in topics:
        views = (await cluster.topic(topic.name, timeout=CALL_TIMEOUT_S)).partitions
        pairs += zip(topic.partitions, views, strict=False)

    async def copy_partition(pair: tuple[PartitionCopy, PartitionView]) -> None:
        partition, view = pair
        await partition.run(cluster, view, report)

    await in_parallel(copy_partition, pairs)
