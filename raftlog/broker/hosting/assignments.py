"""The replicas that the metadata assign to one broker."""

from __future__ import annotations

from collections.abc import Iterable

from raftlog.state.image import Topic
from raftlog.state.topic_changes import TopicChanges


class Assignments:
    """Follows the metadata.

    Args:
        broker_id: of the broker.

    Attributes:
        by_id: replica id -> (topic, partition) of the replicas that should be here.
    """

    def __init__(self, broker_id: int) -> None:
        self.by_id: dict[int, tuple[Topic, int]] = {}
        self._broker_id = broker_id
        self._changes = TopicChanges()
        self._by_topic: dict[bytes, dict[int, int]] = {}
        """Topic id -> replica id -> partition: wanted replicas, and leaving ones until they have left their
        group."""

    def update(self, topics: Iterable[Topic]) -> set[int]:
        """Take over the newest topics. Returns the ids of the replicas whose topics have changed."""
        changed: set[int] = set()
        for change in self._changes.take(topics):
            own = self._by_topic.pop(change.topic_id, {})
            for index, before, after in change.partitions():
                for replica_id, broker_id in () if before is None else before.members:
                    if broker_id == self._broker_id:
                        del own[replica_id], self.by_id[replica_id]
                for replica_id, broker_id in () if after is None else after.members:
                    if broker_id == self._broker_id:
                        own[replica_id] = index
            if own and change.after is not None:
                self._by_topic[change.topic_id] = own
                self.by_id |= {replica_id: (change.after, index) for replica_id, index in own.items()}
                changed.update(own)
        return changed

    def partners(self) -> set[int]:
        """The brokers that have replicas of the same partitions."""
        return {
            broker_id
            for topic, index in self.by_id.values()
            for _, broker_id in topic.partitions[index].members
        }
