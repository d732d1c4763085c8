"""Administration of queues of tasks: list, describe, reset and delete them. All of it is asynchronous and
runs on the cluster client's loop."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from typing import TYPE_CHECKING, ClassVar, Final, Literal

from raftlog.client.admin.methods import CALL_TIMEOUT_S, ClusterMethods, OfCluster
from raftlog.client.admin.shown import Description
from raftlog.client.cluster.cluster_client import REQUEST_TIMEOUT_S
from raftlog.errors import ConfigError, RaftlogError, UnknownQueue
from raftlog.net.rpc_cluster import OFFSET_END
from raftlog.net.rpc_queues import (
    DELETE,
    MOVE,
    AlterQueueRequest,
    DescribeQueuesRequest,
    DescribeQueuesResponse,
    QueueRow,
)

if TYPE_CHECKING:
    from raftlog.client.admin.descriptions import ClusterDescription

WORKERS: Final = "workers"
"""The group of a queue, unless somebody names another one."""


class QueuePartitionDescription(Description, frozen=True):
    """A queue in one partition."""

    partition: int
    start: int
    """All tasks below this offset are finished."""
    end: int
    """The offset after the last record that is committed."""
    waiting: int
    running: int
    delayed: int
    failed: int


class QueueDescription(Description, frozen=True):
    """A queue of tasks."""

    topic: str
    group: str
    waiting: int
    """Tasks that no worker has."""
    running: int
    """Tasks that workers have."""
    delayed: int
    """Tasks that may not begin yet."""
    failed: int
    """Tasks that have failed before, and are not finished."""
    oldest_s: float | None
    """Seconds since the oldest task that is not finished was put there; None: all are."""
    workers: dict[str, int]
    """Client id of each process that takes tasks -> how many it has."""
    idle_s: float
    """Seconds since there was a worker; 0: there are some."""
    is_full: bool
    """There are so many gaps between finished tasks that only the oldest ones are given out."""
    partitions: list[QueuePartitionDescription]
    keeps: bool = True
    """Retention spares its tasks that are not finished."""
    dead: int | None = None
    """Tasks that have failed for good, and were neither retried nor removed: the dead letters in
    ``<topic>.dead``, which all groups of the topic share. Of many megabytes of letters it is an estimate
    until their leader has read them. None: that leader does not answer or runs an older release, or the user
    may not see the letters."""

    _first_fields = 11

    @property
    def size(self) -> int:
        """Tasks that are not finished."""
        return self.waiting + self.running + self.delayed


class QueueMethods(ClusterMethods):
    """What a Log can do with queues of tasks, besides using them."""

    _counts_dead: ClassVar[bool] = True

    async def describe_queues(self, topic: str | None = None) -> list[QueueDescription]:
        """Ask the brokers for all queues, by topic and group.

        Args:
            topic: only those of this topic.

        Raises:
            UnknownTopic, ConnectionLost, RequestTimeout.
        """
        return await self._describe_queues(topic, None, REQUEST_TIMEOUT_S, counts_dead=self._counts_dead)

    async def _describe_queues(
        self, topic: str | None, brokers: Iterable[int] | None, timeout: float, *, counts_dead: bool
    ) -> list[QueueDescription]:
        if topic is None:
            rows = (await self._cluster.metadata(None, timeout=CALL_TIMEOUT_S)).topics
            names = {row.topic_id: row.name for row in rows if not row.internal}
            request = DescribeQueuesRequest(counts_dead=counts_dead)
        else:
            view = await self._cluster.topic(topic, timeout=CALL_TIMEOUT_S)
            names = {view.topic_id: view.name}
            request = DescribeQueuesRequest([view.topic_id], counts_dead=counts_dead)
        if brokers is None:
            brokers = list(self._cluster.connections.links)  # all that the metadata have named
        answers = await asyncio.gather(*(self._ask_for_queues(each, request, timeout) for each in brokers))
        found: dict[tuple[str, str], dict[int, QueueRow]] = {}
        dead: dict[str, dict[int, int]] = {}
        for answer in filter(None, answers):
            for letters in answer.dead:
                dead.setdefault(names.get(letters.topic_id, ""), {})[letters.partition] = letters.count
            for row in answer.queues:
                if row.topic_id in names:
                    found.setdefault((names[row.topic_id], row.group_id), {})[row.partition] = row
        return [_describe(*name, list(found[name].values()), dead.get(name[0], {})) for name in sorted(found)]

    async def _ask_for_queues(
        self, broker_id: int, request: DescribeQueuesRequest, timeout: float
    ) -> DescribeQueuesResponse | None:
        """The queues that a broker leads; None if it does not answer, or has none because it is too old."""
        try:
            async with asyncio.timeout(timeout):
                connection = await self._cluster.connections.to(broker_id)
                answer, _ = await self._cluster.call(connection, request, timeout=timeout)
        except (RaftlogError, TimeoutError):
            return None
        return answer

    async def describe_queue(self, topic: str, group: str = WORKERS) -> QueueDescription:
        """Describe one queue.

        Raises:
            UnknownQueue, UnknownTopic, ConnectionLost, RequestTimeout.
        """
        for found in await self.describe_queues(topic):
            if found.group == group:
                return found
        raise UnknownQueue(f"topic {topic!r} has no queue of group {group!r}", group=group)

    async def reset_queue(self, topic: str, to: Literal["earliest", "latest"], group: str = WORKERS) -> None:
        """Let a queue begin again: with the first record that there is, or with the next one that is written.
        All that was finished, or has failed, is forgotten.

        Raises:
            GroupNotEmpty: workers have tasks of it.
            UnknownQueue, UnknownTopic, ConnectionLost, RequestTimeout.
        """
        starts = {"earliest": 0, "latest": OFFSET_END}
        if to not in starts:
            raise ConfigError(f"to={to!r} is neither 'earliest' nor 'latest'")
        await self._alter_queue(topic, group, MOVE, starts[to])

    async def delete_queue(self, topic: str, group: str = WORKERS) -> None:
        """Forget a queue. The records stay, and retention does not spare them any more.

        Raises:
            GroupNotEmpty: workers have tasks of it.
            UnknownQueue, UnknownTopic, ConnectionLost, RequestTimeout.
        """
        await self._alter_queue(topic, group, DELETE, 0)

    async def _alter_queue(self, topic: str, group: str, action: str, start: int) -> None:
        described = await self.describe_queue(topic, group)
        view = await self._cluster.topic(topic, timeout=CALL_TIMEOUT_S)
        for each in described.partitions:
            request = AlterQueueRequest(view.topic_id, each.partition, group, action, start)
            await self._cluster.call_leader(view.partitions[each.partition], request, timeout=CALL_TIMEOUT_S)


class QueueAdmin(QueueMethods, OfCluster):
    """These methods for one client. Workers that look at their queue need no count of its dead letters."""

    _counts_dead = False

    async def survey(self, cluster: ClusterDescription, timeout: float) -> list[QueueDescription]:
        """Describe all queues of a cluster that was just described, as far as brokers answer in time."""
        alive = [broker.id for broker in cluster.brokers if broker.state != "lost"]
        try:
            return await self._describe_queues(None, alive, timeout, counts_dead=True)
        except (RaftlogError, TimeoutError):  # nobody can say which topics there are
            return []


def _describe(topic: str, group: str, rows: list[QueueRow], dead: dict[int, int]) -> QueueDescription:
    """``dead``: partition of the dead letters -> how many it has."""
    workers: dict[str, int] = {}
    for row in rows:
        for name, count in row.workers.items():
            workers[name] = workers.get(name, 0) + count
    ages = [row.oldest_ms for row in rows if row.oldest_ms >= 0]
    return QueueDescription(
        topic,
        group,
        sum(row.waiting for row in rows),
        sum(row.running for row in rows),
        sum(row.delayed for row in rows),
        sum(row.failed for row in rows),
        max(ages) / 1000 if ages else None,
        workers,
        0.0 if workers else min((row.idle_ms for row in rows), default=0) / 1000,
        any(row.is_full for row in rows),
        [
            QueuePartitionDescription(
                row.partition, row.start, row.end, row.waiting, row.running, row.delayed, row.failed
            )
            for row in sorted(rows, key=lambda row: row.partition)
        ],
        any(row.keeps for row in rows),
        sum(dead.values()) if 0 <= max(row.dead_partitions for row in rows) <= len(dead) else None,
    )
