"""Builds and caches the topic descriptions in metadata responses.

Clients poll for metadata while partitions have no leader, which may affect thousands of partitions at once.
Only the rows that have changed since the previous response are therefore rebuilt.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any

from raftlog.broker.replication.leader_table import LeaderTable
from raftlog.broker.replication.replica import Replica
from raftlog.net.rpc_metadata import PartitionRow, TopicRow
from raftlog.state.image import Partition, Topic


def new_topic_row(topic: Topic) -> TopicRow:
    """Describe a new topic, whose leaders are not known yet."""
    return _topic_row(topic, [_partition_row(partition, -1, 0) for partition in topic.partitions])


@dataclass(frozen=True, slots=True)
class _CachedRow:
    """The cached description of a topic, with the topic and leader table revision that it was built from."""

    topic: Topic
    revision: int
    row: TopicRow


class TopicRowCache:
    """Describes topics for metadata responses, and caches the descriptions.

    Args:
        existing: Returns all topics, by name.
        leaders: Reports which of this broker's replicas have changed.
        replicas: The replicas that run on this broker, by id. A description for raftlog's own clients names a
            partition's leader only if one of these replicas knows it.
    """

    def __init__(
        self,
        existing: Callable[[], Mapping[str, Topic]],
        leaders: LeaderTable,
        replicas: Mapping[int, Replica[Any]],
    ) -> None:
        self._existing = existing
        self._leaders = leaders
        self._replicas = replicas
        self._cache: dict[bytes, _CachedRow] = {}

    def row(self, topic: Topic) -> TopicRow:
        """Describe a topic, with the leaders that this broker knows. The caller must not modify the
        result.
        """
        cached = self._cache.get(topic.topic_id)
        revision = self._leaders.revision
        if cached is not None and cached.revision == revision and cached.topic is topic:
            return cached.row

        if cached is None:
            rows = [self._row(partition) for partition in topic.partitions]
        else:
            rows = self._updated_rows(cached, topic)
        row = _topic_row(topic, rows)

        if len(self._cache) > len(self._existing()):  # the cache still holds deleted topics
            self._cache.clear()
        self._cache[topic.topic_id] = _CachedRow(topic, revision, row)
        return row

    def _updated_rows(self, cached: _CachedRow, topic: Topic) -> list[PartitionRow]:
        rows = cached.row.partitions.copy()
        if cached.topic is not topic:
            before = cached.topic.partitions
            for index, partition in enumerate(topic.partitions):
                if index == len(rows):
                    rows.append(self._row(partition))
                elif partition is not before[index]:
                    rows[index] = self._row(partition)

        for index in self._leaders.changed_since(topic.topic_id, cached.revision):
            rows[index] = self._row(topic.partitions[index])
        return rows

    def _row(self, partition: Partition) -> PartitionRow:
        leader = -1
        term = 0
        # Of the local replicas that know a leader, the one in the highest term has the newest information.
        for replica_id, _ in partition.members:
            replica = self._replicas.get(replica_id)
            if replica is not None and replica.leader_broker is not None and replica.node.term > term:
                leader = replica.leader_broker
                term = replica.node.term
        return _partition_row(partition, leader, term)


def _topic_row(topic: Topic, partitions: list[PartitionRow]) -> TopicRow:
    return TopicRow(
        name=topic.name,
        topic_id=topic.topic_id,
        partitions=partitions,
        config=dict(topic.config),
        internal=topic.internal,
        created_version=topic.created_version,
    )


def _partition_row(partition: Partition, leader: int, term: int) -> PartitionRow:
    return PartitionRow(
        replicas=[broker_id for _, broker_id in partition.replicas],
        leader=leader,
        term=term,
        replica_ids=[replica_id for replica_id, _ in partition.replicas],
        leaving=[broker_id for _, broker_id in partition.leaving],
    )
