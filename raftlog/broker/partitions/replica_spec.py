"""Builds the storage settings for a new replica of a topic partition."""

from raftlog.config import TopicConfig
from raftlog.raft.types import ConfState
from raftlog.state.image import Topic
from raftlog.storage.config import ReplicaSpec


def replica_spec(topic: Topic, index: int, replica_id: int, settings: TopicConfig) -> ReplicaSpec:
    """Return the storage settings for a new replica of partition ``index``."""
    return ReplicaSpec(
        replica_id=replica_id,
        topic=topic.name,
        topic_id=topic.topic_id,
        partition=index,
        conf=ConfState(voters=topic.partitions[index].initial_members),
        segment_bytes=settings.segment_bytes,
        internal=topic.internal,
        flush_interval_ms=settings.flush_interval_ms if settings.flush == "interval" else 0,
    )
