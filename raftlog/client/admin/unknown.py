"""Represents figures that are unknown during an outage, so that no display shows them as zero or as healthy.

A display that keeps polling still lists the names from its last description while nothing responds. The
``…_without_…`` functions remove everything else from such a description.
"""

from collections.abc import Iterable
from typing import Final

from msgspec.structs import replace

from raftlog.client.admin.descriptions import (
    BrokerDescription,
    ClusterDescription,
    GroupDescription,
    PartitionDescription,
    TopicDescription,
)
from raftlog.client.admin.queues import QueueDescription
from raftlog.client.admin.replicas import describe_replicas
from raftlog.util.totals import Total

UNKNOWN_STATE: Final = "unknown"
"""The state of a group whose coordinator does not respond."""


def total_lag(groups: Iterable[GroupDescription]) -> Total:
    """Return the lag of several groups together, such as the stages of a pipeline."""
    groups = list(groups)
    is_complete = not any(group.unavailable or group.state == UNKNOWN_STATE for group in groups)
    return Total(sum(group.lag for group in groups), is_complete)


def cluster_without_brokers(cluster: ClusterDescription) -> ClusterDescription:
    """Return what remains known of a cluster when no broker responds any longer."""
    brokers = [
        BrokerDescription(
            broker.id,
            broker.node_id,
            broker.address,
            state="lost",
            pid=broker.pid,
            replicas=broker.replicas,
            leaders=0,
            totals={},
            kafka=broker.kafka,
            pod=broker.pod,
            worker_group=broker.worker_group,
        )
        for broker in cluster.brokers
    ]
    internal = list(map(topic_without_brokers, cluster.internal))
    return ClusterDescription(cluster.name, cluster.cluster_id, brokers, internal=internal)


def topic_without_brokers(topic: TopicDescription) -> TopicDescription:
    """Return what remains known of a topic when no broker responds any longer."""
    partitions = [
        PartitionDescription(
            partition.index,
            leader=None,
            replicas=partition.replicas,
            term=0,
            start_offset=0,
            end_offset=0,
            committed=0,
            records=None,
            size_bytes=None,
            lagging=sorted(partition.replicas),
            replica_states=describe_replicas(partition.replicas, None, {}, {}),
        )
        for partition in topic.partitions
    ]
    return replace(topic, partitions=partitions)


def group_without_coordinator(group: GroupDescription) -> GroupDescription:
    """Return what remains known of a group when its coordinator does not respond any longer."""
    offsets = [
        replace(offset, end=None, lag=None, member_id=None, oldest_s=None, held_back=0)
        for offset in group.offsets
    ]
    return GroupDescription(
        group.name, UNKNOWN_STATE, group.epoch, group.assignor, [], offsets, protocol=group.protocol
    )


def queue_without_leaders(queue: QueueDescription) -> QueueDescription:
    """Return what remains known of a queue when none of its partitions has a leader any longer."""
    return QueueDescription(
        queue.topic,
        queue.group,
        waiting=0,
        running=0,
        delayed=0,
        failed=0,
        oldest_s=None,
        workers={},
        idle_s=0.0,
        is_full=False,
        partitions=[],
        settings=queue.settings,
        unavailable=sorted([*queue.unavailable, *(each.partition for each in queue.partitions)]),
    )
