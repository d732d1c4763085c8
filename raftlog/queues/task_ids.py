"""Detects task ids that belong to a deleted topic with the same name, which used the same offsets.

An id contains the timestamp of its record. If the current topic is known to have existed at that time,
nothing has to be read. This is the case for all tasks that the process added itself.
"""

from __future__ import annotations

import asyncio

from raftlog.client.cluster.cluster_client import ClusterClient, partition_of
from raftlog.client.cluster.metadata_cache import TopicView
from raftlog.client.consumer.offsets import OffsetFinder
from raftlog.errors import CorruptBatch, OffsetOutOfRange, PermissionDenied
from raftlog.net.rpc import READ_UNCOMMITTED
from raftlog.queues.results import unknown_task
from raftlog.queues.task import TaskId
from raftlog.record.batch import iter_batches
from raftlog.record.codec import decode_batch


class TaskIds:
    """Checks that task ids belong to the current topic, and not to a deleted topic with the same name.

    Args:
        cluster: the cluster client.
        topic: the topic that holds the tasks.
        since_ms: a wall-clock time at which the topic is known to have existed.
    """

    def __init__(self, cluster: ClusterClient, topic: TopicView, since_ms: int) -> None:
        self._finder = OffsetFinder(cluster, READ_UNCOMMITTED)
        self._topic = topic
        self._since_ms = since_ms
        self._read_lock = asyncio.Lock()
        """Lets only one id check at a time read a record from the topic. Thousands of checks may run
        concurrently, and after the first read, most of them no longer need one.
        """

    async def check(self, task: TaskId) -> None:
        """Raise UnknownTask if the id belongs to a deleted topic with the same name.

        That is the case if the record at the task's offset is newer than the timestamp in the id.
        """
        if task.time_ms >= self._since_ms:
            return
        if self._topic.config.get("message_timestamp_type") == "LogAppendTime":
            # Ids from put_many contain the client's time, so they cannot be compared with the broker's
            # timestamps.
            return
        async with self._read_lock:
            if task.time_ms >= self._since_ms:
                return
            time_ms = await self._time_of(task)
            if time_ms is not None and time_ms > task.time_ms:
                raise unknown_task(task, self._topic.name)
            if time_ms is not None:
                self._since_ms = task.time_ms

    async def _time_of(self, task: TaskId) -> int | None:
        """Return the timestamp of the record at the task's offset, or None if it is missing or unreadable."""
        view = partition_of(self._topic, task.partition)
        try:
            frames, _ = await self._finder.read_at(view, task.offset, 1)
            for _, _, batch in iter_batches(frames):
                for record in decode_batch(batch, view.topic, view.index):
                    if record.offset == task.offset:
                        return record.timestamp_ms
        except (OffsetOutOfRange, CorruptBatch, PermissionDenied):
            return None
        return None
