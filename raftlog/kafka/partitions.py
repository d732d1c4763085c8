"""Finds the replica that a Kafka request refers to, by topic name or, in newer versions, by topic id."""

from typing import Any, Final

from kio.schema.errors import ErrorCode

from raftlog.broker.partitions.partition_replica import PartitionReplica
from raftlog.errors import InvalidTopic, RaftlogError, UnknownPartition, UnknownTopic
from raftlog.kafka.errors import error_code
from raftlog.kafka.session import Session

UNKNOWN_EPOCH: Final = 0
"""The highest leader epoch that means "unknown". Real epochs start at 1. Clients that know no epoch send -1,
or 0 in the case of some Go clients.
"""


def find_topic_id(session: Session, topic: Any) -> bytes:
    """Return the id of the topic that a request entry refers to.

    Raises:
        UnknownTopic: the topic is not in this broker's metadata.
    """
    image = session.image
    name = getattr(topic, "name", None) or getattr(topic, "topic", None)
    if name is not None:
        known_topic = image.topics.get(name)
    else:
        topic_id = getattr(topic, "topic_id", None)
        known_topic = None if topic_id is None else image.topic_by_id(topic_id.bytes)
    if known_topic is None:
        raise UnknownTopic(
            f"broker {session.broker_id} does not know this topic: it does not exist, or has only just "
            "been created",
            topic=name,
        )
    return known_topic.topic_id


def find_replica(session: Session, topic: Any, partition: int) -> PartitionReplica:
    """Return this broker's replica of a partition.

    Raises:
        UnknownTopic, UnknownPartition: the partition is not in this broker's metadata.
        UnknownReplica: the partition's replicas are on other brokers.
        InvalidTopic: the topic is internal.
        Busy: the topic is being restored.
    """
    return find_replica_by_id(session, find_topic_id(session, topic), partition)


def find_replica_by_id(session: Session, topic_id: bytes, partition: int) -> PartitionReplica:
    """Return this broker's replica of a partition, like :func:`find_replica`, given the topic's id."""
    replica = session.replicas.by_partition.get((topic_id, partition))
    if type(replica) is PartitionReplica and topic_id not in session.image.restores:
        return replica

    # Choose the error. Unless the partition does not exist, the replica table's own lookup raises it.
    known_topic = session.image.topic_by_id(topic_id)
    if known_topic is not None and not 0 <= partition < len(known_topic.partitions):
        raise UnknownPartition(
            f"topic {known_topic.name!r} has {len(known_topic.partitions)} partitions, so partition "
            f"{partition} does not exist"
        )
    return session.replicas.partition(topic_id, partition)


def partition_error(error: RaftlogError, topic: Any) -> ErrorCode:
    """Return the Kafka error code for an error in one partition of ``topic``."""
    if isinstance(error, UnknownTopic) and getattr(topic, "topic_id", None) is not None:
        return ErrorCode.unknown_topic_id
    return error_code(error)


_CODES_CONSUMERS_EXPECT: Final = frozenset(
    {
        ErrorCode.fenced_leader_epoch,
        ErrorCode.kafka_storage_error,
        ErrorCode.not_leader_or_follower,
        ErrorCode.offset_out_of_range,
        ErrorCode.topic_authorization_failed,
        ErrorCode.unknown_topic_id,
        ErrorCode.unknown_topic_or_partition,
    }
)


def consumer_error_code(error: RaftlogError, topic: Any) -> ErrorCode:
    """Return a Kafka error code that is safe to send to a consumer.

    Consumers fail on codes that they do not expect. If :func:`partition_error` gives such a code, it is
    replaced with REPLICA_NOT_AVAILABLE.
    """
    if isinstance(error, InvalidTopic):
        return ErrorCode.topic_authorization_failed  # The topic is internal, so clients may not access it.
    code = partition_error(error, topic)
    return code if code in _CODES_CONSUMERS_EXPECT else ErrorCode.replica_not_available


def check_epoch(replica: PartitionReplica, epoch: int) -> ErrorCode:
    """Compare the client's leader epoch with the leader replica's term, and return the resulting error code
    (KIP-320).
    """
    term = replica.node.term
    if epoch <= UNKNOWN_EPOCH or epoch == term:
        return ErrorCode.none
    return ErrorCode.fenced_leader_epoch if epoch < term else ErrorCode.unknown_leader_epoch
