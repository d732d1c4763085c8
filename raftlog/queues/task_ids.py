"""Checks that a task id belongs to the record at its position.

An id of another queue, of a deleted topic with the same name, or one that was made up names a position at
which this topic may have a record too. The id's timestamp and token tell the two apart. Comparing them takes
a read of the record, unless this handle has put the task, or has seen its record during an earlier check.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Sequence
from typing import Final

from raftlog.client.cluster.cluster_client import ClusterClient, partition_of
from raftlog.client.cluster.metadata_cache import PartitionView, TopicView
from raftlog.client.consumer.offsets import OffsetFinder
from raftlog.errors import CorruptBatch, OffsetOutOfRange, PermissionDenied
from raftlog.net.rpc import OFFSET_LATEST, READ_UNCOMMITTED
from raftlog.queues.results import unknown_task
from raftlog.queues.task import TaskId
from raftlog.record.batch import ATTRIBUTES_AT, TIMESTAMP_TYPE, iter_batches
from raftlog.record.codec import decode_batch
from raftlog.record.types import Record

_READ_BYTES: Final = 16 << 10
_READ_AHEAD_RECORDS: Final = 1_000
"""Programs tend to ask for tasks in the order in which they were put, so a check also remembers the ids of up
to this many following records.
"""
_REMEMBERED_MAX: Final = 20_000
"""The number of ids after which the older of the two sets of valid ids is dropped."""


class TaskIds:
    """Checks task ids against the records of one topic.

    Args:
        cluster: the cluster client.
        topic: the topic that holds the tasks.
    """

    def __init__(self, cluster: ClusterClient, topic: TopicView) -> None:
        self._finder = OffsetFinder(cluster, READ_UNCOMMITTED)
        self._topic = topic
        self._valid: set[str] = set()
        self._valid_before: set[str] = set()
        self._ends: defaultdict[int, int] = defaultdict(int)
        """For each partition, an offset that its log is known to have reached."""
        self._is_denied = False
        self._read_locks: defaultdict[int, asyncio.Lock] = defaultdict(asyncio.Lock)
        """Let only one check at a time read from each partition. Thousands of checks may run concurrently,
        and after one read, many of them no longer need their own.
        """

    def remember(self, ids: Sequence[str]) -> None:
        """Note that these ids are valid, so that checking them reads nothing. Thread-safe."""
        if len(self._valid) >= _REMEMBERED_MAX:
            self._valid_before, self._valid = self._valid, set()
        self._valid.update(ids[:_REMEMBERED_MAX])

    async def check(self, task: TaskId, *, needs_permission: bool) -> None:
        """Raise UnknownTask if the id provably does not belong to the record at its position.

        Nothing can be proved once the record has been deleted, or if the user may not read the topic. In the
        second case, raise PermissionDenied if ``needs_permission`` is true.
        """
        given = str(task)
        if self._is_valid(given) or (self._is_denied and not needs_permission):
            return
        async with self._read_locks[task.partition]:
            try:
                # Check again, because another check may have read this record while this one waited for the
                # lock.
                if not self._is_valid(given) and await self._is_disproved(task):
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

        ids = [str(TaskId.of(record)) for record in records]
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
