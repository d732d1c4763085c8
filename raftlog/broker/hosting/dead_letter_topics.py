"""Determines which topics hold dead letters.

A topic's default dead-letter topic is recognised by its name, ``<topic>.dead``. A custom one is named only in
a queue's settings or in a worker's report, which the brokers that lead it never see. The broker that does see
the name therefore *registers* the topic: it creates the queue ``<source>.revive`` on it. That is the queue
which records the retried and removed dead letters, and which the first retry would create anyway. Since the
queue is replicated, the dead letters are still counted after the processor has exited or the cluster has
restarted.
"""

import asyncio
from collections.abc import Iterable, Iterator
from typing import Final

from raftlog.broker.coordinators.cluster_host import ClusterHost
from raftlog.broker.partitions.partition_replica import PartitionReplica
from raftlog.errors import RaftlogError
from raftlog.model.task_records import DEAD_LETTER_GROUP_SUFFIX, DEAD_LETTER_SUFFIX, dead_letter_admin_group
from raftlog.net.rpc_queues import OPEN, AlterQueueRequest
from raftlog.state.image import Topic
from raftlog.state.metadata import MetadataState
from raftlog.util.names import name_with_suffix

_TIMEOUT_S: Final = 1.0
_REPEAT_S: Final = 300.0
"""How long a registration is assumed to last. An operator may delete the queue that records it."""


def dead_letter_topic_of(image: MetadataState, topic: Topic) -> Topic | None:
    """Return the default dead-letter topic of ``topic``, or None if it does not exist."""
    return image.topics.get(name_with_suffix(topic.name, DEAD_LETTER_SUFFIX))


def is_registered(replica: PartitionReplica) -> bool:
    """Return whether the partition has a queue that tracks retried and removed dead letters."""
    return any(group.endswith(DEAD_LETTER_GROUP_SUFFIX) for group in replica.machine.queues.by_group)


def named_by_queues(replicas: Iterable[object]) -> Iterator[tuple[str, str | None]]:
    """Yield the topic and the ``dead_letters`` setting of each queue in the partitions led here."""
    for replica in replicas:
        if isinstance(replica, PartitionReplica) and replica.staged is not None:
            for queue in replica.machine.queues.by_group.values():
                if queue.settings is not None:
                    yield replica.log.spec.topic, queue.settings.dead_letters


class CustomDeadLetterTopics:
    """Registers the custom dead-letter topics whose names one broker learns."""

    def __init__(self, host: ClusterHost) -> None:
        self._host = host
        self._registered_at: dict[AlterQueueRequest, float] = {}

    def registrations_to_send(self, named: Iterable[tuple[str, str | None]]) -> list[AlterQueueRequest]:
        """Return the requests that register the custom dead-letter topics among ``named``, except those that
        were sent recently.

        ``named`` has (source topic, dead-letter topic) pairs. A topic is registered by creating, in each of
        its partitions, the queue that records which dead letters were retried or removed.
        """
        topics = self._host.image.topics
        now = asyncio.get_running_loop().time()
        requests = []
        for source, name in dict.fromkeys(named):
            # A dead-letter topic may not exist yet, because it is created with the first dead letter.
            dead_letter_topic = None if name is None else topics.get(name)
            if dead_letter_topic is None or dead_letter_topic.internal or source not in topics:
                continue
            # The default dead-letter topic is recognised by its name, and needs no registration. A topic is
            # never registered as its own dead-letter topic either.
            if name not in (source, name_with_suffix(source, DEAD_LETTER_SUFFIX)):
                group = dead_letter_admin_group(source)
                # The queue must neither protect records from retention (``keeps``), nor take one of the
                # places that a partition holds in reserve for queues.
                requests += [
                    AlterQueueRequest(
                        dead_letter_topic.topic_id,
                        index,
                        group,
                        OPEN,
                        keeps=False,
                        spares_reserved_slots=True,
                    )
                    for index in range(len(dead_letter_topic.partitions))
                ]

        return [
            request for request in requests if now - self._registered_at.get(request, -_REPEAT_S) >= _REPEAT_S
        ]

    async def register(self, named: Iterable[tuple[str, str | None]]) -> bool:
        """Register the dead-letter topics in these (source topic, dead-letter topic) pairs, unless that was
        done recently. Return whether any was registered. After a failure, the next call tries again.
        """
        requests = self.registrations_to_send(named)
        if not requests:
            return False
        now = asyncio.get_running_loop().time()
        self._registered_at = {
            request: at for request, at in self._registered_at.items() if now - at < _REPEAT_S
        }
        return any(await asyncio.gather(*map(self._send, requests)))

    async def _send(self, request: AlterQueueRequest) -> bool:
        try:
            async with asyncio.timeout(_TIMEOUT_S):
                place = request.topic_id, request.partition
                await self._host.router.send_to_leader(place, request, retry_for_s=_TIMEOUT_S)
        except RaftlogError, TimeoutError:
            return False
        self._registered_at[request] = asyncio.get_running_loop().time()
        return True
