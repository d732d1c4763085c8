"""Browses the tasks of a queue without taking them, by reading their records and asking the leader for their
states.
"""

from collections.abc import AsyncGenerator, Iterator, Sequence
from typing import Final, NamedTuple

from raftlog.client.admin.methods import CALL_TIMEOUT_S
from raftlog.client.cluster.cluster_client import ClusterClient
from raftlog.client.cluster.metadata_cache import PartitionView, TopicView
from raftlog.client.consumer.offsets import OffsetFinder
from raftlog.errors import InvalidTopic, OffsetOutOfRange
from raftlog.model.runs import Runs
from raftlog.model.task_records import ID_HEADER, is_for_another_group
from raftlog.net.rpc_queues import (
    FINISHED,
    NO_WORKER,
    OPEN,
    AlterQueueRequest,
    DescribeQueuesRequest,
    DescribeQueuesResponse,
    QueueRow,
    SettledTasks,
    SettleTasksRequest,
    TaskRow,
)
from raftlog.net.rpc_records import OFFSET_EARLIEST, OFFSET_LATEST
from raftlog.record.batch import TRANSACTIONAL, iter_batches
from raftlog.record.codec import decode_batch
from raftlog.record.types import Record
from raftlog.util.names import validate_topic_name

PAGE_RECORDS: Final = 2_000
_READ_BYTES: Final = 1 << 20


class Page(NamedTuple):
    """The unfinished tasks in one range of a partition's offsets."""

    unfinished: list[tuple[Record, TaskRow | None]]
    """Each task's record and its state. The state is None if the queue does not exist in the partition
    yet.
    """
    empty_offsets: Runs
    """Offsets without a visible record: transaction markers, aborted records and compacted records."""


async def current_topic(cluster: ClusterClient, name: str) -> TopicView:
    """Refresh the metadata and return the topic that currently has this name, with all of its partitions.

    Raises:
        UnknownTopic, InvalidTopic, ConnectionLost, RequestTimeout.
    """
    await cluster.metadata([validate_topic_name(name)], timeout=CALL_TIMEOUT_S)
    view = await cluster.topic(name, timeout=CALL_TIMEOUT_S)
    if view.internal:
        raise InvalidTopic(f"topic {name!r} is internal and cannot be used as a task queue")
    return view


async def record_at(cluster: ClusterClient, view: PartitionView, offset: int) -> Record | None:
    """Return the committed record at this offset, or None if there is none."""
    try:
        records, _ = await _read(cluster, view, offset, 1)
    except OffsetOutOfRange:
        return None
    return records[0] if records and records[0].offset == offset else None


async def read_from(cluster: ClusterClient, view: PartitionView, offset: int) -> tuple[list[Record], int]:
    """Return some committed records starting at this offset, and the next offset to read."""
    try:
        return await _read(cluster, view, offset, _READ_BYTES)
    except OffsetOutOfRange:
        return [], offset


async def _read(
    cluster: ClusterClient, view: PartitionView, offset: int, bytes_max: int
) -> tuple[list[Record], int]:
    """Return committed records starting at this offset, and the next offset to read.

    Unlike a consumer, this function raises if the brokers are unreachable.
    """
    frames, aborted = await OffsetFinder(cluster).read_at(view, offset, bytes_max)

    records: list[Record] = []
    end = offset
    for _, header, batch in iter_batches(frames):
        end = max(end, header.next_offset)
        is_aborted = header.attributes & TRANSACTIONAL and any(
            producer == header.producer_id and first <= header.base_offset < marker
            for producer, first, marker in aborted
        )
        if not (header.is_control or is_aborted):
            records += [
                record for record in decode_batch(batch, view.topic, view.index) if record.offset >= offset
            ]
    return records, end


def custom_id_of(record: Record) -> str:
    """Return the id that the caller of ``put`` gave a task, or "". The record may be its dead letter."""
    return (dict(record.headers).get(ID_HEADER) or b"").decode(errors="replace")


async def describe_at_leader(
    cluster: ClusterClient, view: PartitionView, request: DescribeQueuesRequest
) -> DescribeQueuesResponse:
    """Send the request to the current leader of this partition, and return its response."""
    while True:
        response, _ = await cluster.call_leader(view, request, timeout=CALL_TIMEOUT_S)
        if response.queues:
            return response

        asked_leader = view.leader, view.term
        # The response says that the queue does not exist, but a former leader would say the same. Check with
        # an offset lookup, which a former leader rejects with the id of the current leader.
        await OffsetFinder(cluster).find(view, OFFSET_LATEST)
        if (view.leader, view.term) == asked_leader:
            response, _ = await cluster.call_leader(view, request, timeout=CALL_TIMEOUT_S)
            return response


class QueuePartition:
    """Lets a client that is not a worker inspect a queue in one partition.

    Args:
        cluster: the cluster client.
        view: the partition.
        group: the queue's group.
    """

    def __init__(self, cluster: ClusterClient, view: PartitionView, group: str) -> None:
        self.view: Final = view
        self._cluster = cluster
        self._group = group

    async def open(self, *, start: int = 0, keeps: bool = False) -> None:
        """Create the queue in this partition, beginning at the offset ``start``, if it does not exist.
        ``keeps`` protects its unfinished tasks from the topic's retention.
        """
        request = AlterQueueRequest(
            self.view.topic_id, self.view.index, self._group, OPEN, start=start, keeps=keeps
        )
        await self._cluster.call_leader(self.view, request, timeout=CALL_TIMEOUT_S)

    async def finish(self, offsets: Runs) -> None:
        """Finish these tasks, whichever worker holds them."""
        if offsets:
            finished = [SettledTasks(self.view.index, offsets.packed())]
            request = SettleTasksRequest(self.view.topic_id, self._group, NO_WORKER, finished)
            await self._cluster.call_leader(self.view, request, timeout=CALL_TIMEOUT_S)

    async def status(self) -> QueueRow | None:
        """Return the state of the queue in this partition, or None if the queue does not exist."""
        rows = (await self._describe_offsets([0])).queues
        return next((row for row in rows if row.partition == self.view.index), None)

    async def rows(self, offsets: Sequence[int]) -> dict[int, TaskRow]:
        """Return the states of these tasks by offset, or an empty dict if the queue does not exist."""
        return {row.offset: row for row in (await self._describe_offsets(offsets)).tasks}

    async def _describe_offsets(self, offsets: Sequence[int]) -> DescribeQueuesResponse:
        view = self.view
        request = DescribeQueuesRequest(
            [view.topic_id], [self._group], [(view.index, offset) for offset in offsets]
        )
        return await describe_at_leader(self._cluster, view, request)

    async def pages(self, start: int = 0, stop: int | None = None) -> AsyncGenerator[Page]:
        """Yield the unfinished tasks in offset order, from ``start`` to ``stop``. The default is the current
        committed end of the partition.
        """
        finder = OffsetFinder(self._cluster)
        first = await finder.find(self.view, OFFSET_EARLIEST)
        end = await finder.find(self.view, OFFSET_LATEST) if stop is None else stop
        # Only the queue's own row is needed from this response, and not the state of the task at offset 0.
        queues = (await self._describe_offsets([0])).queues
        # All tasks below the queue's ``start`` are finished, so they need not be read.
        offset = max(start, first, *(queue.start for queue in queues))

        while offset < end:
            try:
                records, next_offset = await _read(self._cluster, self.view, offset, _READ_BYTES)
            except OffsetOutOfRange:  # retention deleted these records meanwhile
                records = []
                next_offset = await finder.find(self.view, OFFSET_EARLIEST)
            if next_offset <= offset:
                return

            next_offset = min(next_offset, end)
            records = [record for record in records if record.offset < end]
            for page_records, page_end in _split_into_pages(records, next_offset):
                used_offsets = Runs.of(record.offset for record in page_records)
                empty_offsets = Runs([(offset, page_end)]).without(used_offsets)
                yield Page(await self.unfinished(page_records), empty_offsets)
                offset = page_end

    async def unfinished(self, records: Sequence[Record]) -> list[tuple[Record, TaskRow | None]]:
        """Return the records whose tasks are unfinished, each with its state."""
        topic = self.view.topic
        records = [
            record for record in records if not is_for_another_group(record.headers, topic, self._group)
        ]
        rows = await self.rows([record.offset for record in records]) if records else {}
        with_rows = ((record, rows.get(record.offset)) for record in records)
        return [(record, row) for record, row in with_rows if row is None or row.state != FINISHED]


def _split_into_pages(records: list[Record], end: int) -> Iterator[tuple[list[Record], int]]:
    """Yield the records of each page, and the offset at which the page ends. The last one ends at ``end``.

    A read without records still yields one page, which reports its offsets as empty.
    """
    for first_index in range(0, max(len(records), 1), PAGE_RECORDS):
        next_index = first_index + PAGE_RECORDS
        page_end = records[next_index].offset if next_index < len(records) else end
        yield records[first_index:next_index], page_end
