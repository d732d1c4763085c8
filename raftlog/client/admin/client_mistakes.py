"""Finds mistakes in the setup of clients that no single call can reject, for ``raftlog health``.

Each function yields pairs of what is wrong and what to do.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from raftlog.client.admin.descriptions import ClusterDescription, TopicDescription
from raftlog.client.admin.queues import QueueDescription
from raftlog.util.visible import visible


def mixed_partitioners(cluster: ClusterDescription) -> Iterator[tuple[str, str]]:
    """Report topics whose producers send the same key to different partitions."""
    for topic in sorted({name for broker in cluster.brokers for name in broker.mixed_partitioners}):
        yield (
            f"some producers of topic {visible(topic)} hash keys with CRC-32 and others with murmur2, so the "
            "records of a key go to two partitions",
            "set partitioner=murmur2_random in librdkafka's producers, or partitioner=consistent_random in "
            "raftlog's",
        )


def unprotected_queues(
    queues: Iterable[QueueDescription], topics: Iterable[TopicDescription]
) -> Iterator[tuple[str, str]]:
    """Report queues whose unfinished tasks retention can delete, because their users may only read the topic.

    Queues without stored settings are left out, because Kafka's share groups are meant to work that way.
    """
    expiring = {
        topic.name
        for topic in topics
        if "delete" in topic.config.get("cleanup_policy", "delete")
        and any(topic.config.get(name) is not None for name in ("retention_ms", "retention_bytes"))
    }
    for queue in queues:
        if not queue.keeps and queue.settings is not None and queue.topic in expiring:
            yield (
                f"retention can delete unfinished tasks of queue {visible(queue.topic)} of group "
                f"{visible(queue.group)}, because its workers may only read the topic",
                "call queue.create() as a user who may write to the topic",
            )
