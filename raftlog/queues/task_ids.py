"""Issues the ids of tasks, and checks that an id belongs to the record at its position.

An id ends in a keyed checksum (``model/id_checksums.py``) or, if it is private, in a random token. Releases
before 2.0 issued ids with neither. Each partition therefore stores the offset from which a checksum is
required, which is where the partition ended when a queue first asked. The tasks below it keep their plain
ids.

An id of another queue, of a deleted topic with the same name, or one that was made up names a position at
which this topic may have a record too. The id's timestamp and token tell the two apart. Comparing them takes
a read of the record, unless this handle has put the task, or has seen its record during an earlier check.
"""

import asyncio
from collections import defaultdict
from collections.abc import Iterable, Sequence
from contextlib import suppress
from hmac import compare_digest
from typing import Final

from raftlog.client.admin.methods import CALL_TIMEOUT_S
from raftlog.client.cluster.cluster_client import ClusterClient, partition_of
from raftlog.client.cluster.metadata_cache import PartitionView, TopicView
from raftlog.client.consumer.offsets import OffsetFinder
from raftlog.errors import (
    CorruptBatch,
    InvalidTopic,
    OffsetOutOfRange,
    PermissionDenied,
    UnknownPartition,
    UnknownTopic,
)
from raftlog.model.id_checksums import checksum_of, ids_of_range
from raftlog.model.task_records import Headers, token_of
from raftlog.net.rpc_records import OFFSET_ID_CHECKSUMS, OFFSET_LATEST, READ_UNCOMMITTED
from raftlog.queues.results import unknown_task
from raftlog.queues.task import TaskId
from raftlog.record.batch import ATTRIBUTES_AT, TIMESTAMP_TYPE, iter_batches
from raftlog.record.codec import decode_batch
from raftlog.record.types import BatchRange, Record, RecordMetadata

_READ_BYTES: Final = 16 << 10
_READ_AHEAD_RECORDS: Final = 1_000
"""Programs tend to ask for tasks in the order in which they were put, so a check also remembers the ids of up
to this many following records.
"""
_REMEMBERED_MAX: Final = 20_000
"""The number of ids after which the older of the two sets of valid ids is dropped."""


class TaskIds:
    """Issues the task ids of one topic, and checks them against its records.

    Args:
        cluster: the cluster client.
        topic: the topic that holds the tasks.
    """

    def __init__(self, cluster: ClusterClient, topic: TopicView) -> None:
        self._finder = OffsetFinder(cluster, READ_UNCOMMITTED)
        self._topic = topic
        self._checksums_from: dict[int, int] = {}
        """For each partition that has been loaded, the offset from which ids have a checksum."""
        self._valid: set[str] = set()
        self._valid_before: set[str] = set()
        self._ends: defaultdict[int, int] = defaultdict(int)
        """For each partition, an offset that its log is known to have reached."""
        self._is_denied = False
        self._read_locks: defaultdict[int, asyncio.Lock] = defaultdict(asyncio.Lock)
        """Let only one check at a time read from each partition. Thousands of checks may run concurrently,
        and after one read, many of them no longer need their own.
        """

    async def load(self, partitions: Iterable[int]) -> None:
        """Find out from which offset the ids of these partitions have a checksum. Call this before tasks are
        put there, and before :meth:`issue`.
        """
        views = [
            partition_of(self._topic, index) for index in partitions if index not in self._checksums_from
        ]
        if views:
            offsets = await self._finder.find_each(views, OFFSET_ID_CHECKSUMS)
            self._checksums_from.update(zip((view.index for view in views), offsets, strict=True))

    def issue(self, task: TaskId) -> TaskId:
        """Return a task's id as programs see it, with the checksum if it needs one. Thread-safe."""
        partition, offset, time_ms, token, _ = task
        # A partition that is not loaded was added a moment ago, so it has no tasks of an earlier release.
        if token or offset < self._checksums_from.get(partition, 0):
            return TaskId(partition, offset, time_ms, token)
        return TaskId(
            partition, offset, time_ms, token, checksum_of(self._topic.topic_id, partition, offset, time_ms)
        )

    def of_written(self, written: RecordMetadata, headers: Headers) -> str:
        """Return the id of a task that was just written with these headers. Thread-safe."""
        return str(
            self.issue(TaskId(written.partition, written.offset, written.timestamp_ms, token_of(headers)))
        )

    def of_batches(self, written: Iterable[BatchRange], time_ms: int) -> list[str]:
        """Return the ids of tasks that were just written, all with the timestamp ``time_ms``. Thread-safe."""
        ids = []
        for batch in written:
            offsets = range(batch.base_offset, batch.base_offset + batch.count)
            ids += ids_of_range(self._topic.topic_id, batch.partition, offsets, time_ms)
        return ids

    def remember(self, ids: Sequence[str]) -> None:
        """Note that these ids are valid, so that checking them reads nothing. Thread-safe."""
        if len(self._valid) >= _REMEMBERED_MAX:
            self._valid_before, self._valid = self._valid, set()
        self._valid.update(ids[:_REMEMBERED_MAX])

    async def check(self, task: TaskId, *, needs_permission: bool) -> None:
        """Raise UnknownTask if the id lacks its checksum, or does not belong to the record at its position.

        The record cannot be compared once it has been deleted, or if the user may not read the topic. In the
        second case, raise PermissionDenied if ``needs_permission`` is true.
        """
        await self.load([task.partition])
        issued = self.issue(task)
        # A checksum that is not required is ignored. The ids in a restored copy of a topic have such ones.
        if issued.checksum and not compare_digest(issued.checksum, task.checksum):
            raise unknown_task(task, self._topic.name)

        given = str(issued)
        if self._is_valid(given) or (self._is_denied and not needs_permission):
            return
        async with self._read_locks[task.partition]:
            try:
                # Check again, because another check may have read this record while this one waited for the
                # lock.
                if not self._is_valid(given) and await self._is_disproved(issued):
                    raise unknown_task(task, self._topic.name)
            except PermissionDenied:
                self._is_denied = True
                if needs_permission:
                    raise

    def _is_valid(self, given: str) -> bool:
        return given in self._valid or given in self._valid_before

    async def _is_disproved(self, task: TaskId) -> bool:
        view = partition_of(self._topic, task.partition)
        records = await self._read(view, task.offset)
        if not records and task.offset >= self._ends[view.index]:
            # The record has either been deleted or not been written yet. An id from beyond the end must be
            # rejected now, or it would find whichever task is put there next.
            self._ends[view.index] = await self._finder.find(view, OFFSET_LATEST)
            if task.offset >= self._ends[view.index]:
                return True
            records = await self._read(view, task.offset)

        ids = [str(self.issue(TaskId.of(record))) for record in records]
        self.remember(ids)
        return any(record.offset == task.offset for record in records) and str(task) not in ids

    async def _read(self, view: PartitionView, offset: int) -> list[Record]:
        """Return some records from this offset on, or none if they are missing or unreadable.

        A record that the broker has stamped (LogAppendTime) is returned twice, with each of its timestamps.
        ``put`` returns an id with the producer's timestamp, whereas workers and listings show the broker's.
        """
        records: list[Record] = []
        try:
            frames, _ = await self._finder.read_at(view, offset, _READ_BYTES)
            for _, header, batch in iter_batches(frames):
                records += decode_batch(batch, view.topic, view.index)
                if header.is_log_append_time:
                    as_sent = bytearray(batch)
                    # The flag is in the low byte of the big-endian attributes.
                    as_sent[ATTRIBUTES_AT + 1] &= ~TIMESTAMP_TYPE
                    records += decode_batch(as_sent, view.topic, view.index, check=False)
        except OffsetOutOfRange, CorruptBatch:
            return []
        return [record for record in records if offset <= record.offset < offset + _READ_AHEAD_RECORDS]


async def load_task_ids(cluster: ClusterClient, topic: str) -> TaskIds:
    """Return the ids of a topic on which the caller has not opened a queue."""
    view = await cluster.topic(topic, timeout=CALL_TIMEOUT_S)
    ids = TaskIds(cluster, view)
    await ids.load(range(len(view.partitions)))
    return ids


class OriginalIds:
    """Issues the ids of the tasks from which dead letters were made, whichever topics those were in."""

    def __init__(self, cluster: ClusterClient) -> None:
        self._cluster = cluster
        self._by_topic: dict[str, TaskIds | None] = {}

    async def issue(self, topic: str, task: TaskId) -> str:
        """Return a task's id. It lacks its checksum if the topic is gone, or hidden from this user."""
        if topic not in self._by_topic:
            self._by_topic[topic] = None
            with suppress(UnknownTopic, InvalidTopic, PermissionDenied):
                view = await self._cluster.topic(topic, timeout=CALL_TIMEOUT_S)
                self._by_topic[topic] = TaskIds(self._cluster, view)

        ids = self._by_topic[topic]
        if ids is not None:
            with suppress(UnknownTopic, UnknownPartition, InvalidTopic):
                await ids.load([task.partition])
                return str(ids.issue(task))
        return str(task)
