"""The client's metadata cache: topics, and the leader of each partition.

Each broker answers a MetadataRequest from its own local state, so a response may be older than the previous
one. Two rules decide which information wins. For topics, the response with the higher version wins, where the
version is the applied index of the metadata group. For a partition's leader, the higher term wins, because a
term has at most one leader.
"""

from collections.abc import Iterable
from typing import Any, Final, Protocol
from weakref import WeakSet

from raftlog.net.rpc_metadata import MetadataResponse, PartitionRow, TopicRow

NO_LEADER: Final = -1


class PartitionView:
    """The client's cached view of one partition. The same object is used until the topic is deleted."""

    __slots__ = ("deleted", "index", "leader", "replicas", "term", "topic", "topic_id")

    def __init__(self, topic: str, topic_id: bytes, index: int, row: PartitionRow) -> None:
        self.topic = topic
        self.topic_id = topic_id
        self.index = index
        self.replicas: list[int] = [*row.replicas, *row.leaving]
        """The ids of the brokers to ask who leads the partition: those that hold a replica, including one
        that is being removed.
        """
        self.leader = NO_LEADER
        """The leader's broker id, or NO_LEADER."""
        self.term = 0
        """The leader's term. Responses about older terms are ignored."""
        self.deleted = False
        self.learn(row.leader, row.term)

    def __repr__(self) -> str:
        return f"{self.topic}[{self.index}]"

    def learn(self, leader: int, term: int) -> bool:
        """Record that ``leader`` leads in ``term``, and return whether the cached leader has changed.

        A report about an older term is ignored. So is a report about the cached leader's own term, because a
        term has only one leader.
        """
        if leader == NO_LEADER or term < self.term or (term == self.term and self.leader != NO_LEADER):
            return False
        changed = leader != self.leader
        self.leader = leader
        self.term = term
        return changed

    def deny(self, broker: int, term: int) -> None:
        """Record that ``broker`` has reported, in Raft term ``term``, that it does not lead the partition.

        If that broker is the cached leader, the leader becomes unknown.

        If ``term`` is newer than the cached term, the cached term is over. The cache then advances its term
        by one, so that it rejects stale reports about the old term. It does not jump to ``term``, for two
        reasons: that term may never get a leader, and a broker that dies before persisting its term restarts
        in an older one.
        """
        if broker == self.leader and term >= self.term:
            self.leader = NO_LEADER
            if term > self.term:
                self.term += 1


class ConfigUser(Protocol):
    """A part of this client that depends on a topic's settings."""

    def config_changed(self) -> None: ...


class TopicView:
    """The client's cached view of one topic."""

    __slots__ = (
        "config",
        "config_users",
        "created_version",
        "internal",
        "name",
        "partitions",
        "topic_id",
        "version",
    )

    def __init__(self, row: TopicRow, version: int) -> None:
        self.name = row.name
        self.topic_id = row.topic_id
        self.config: dict[str, Any] = row.config
        self.config_users: WeakSet[ConfigUser] = WeakSet()
        """The objects to notify when the topic's settings change."""
        self.internal = row.internal
        self.created_version = row.created_version
        self.version = version
        self.partitions = [
            PartitionView(row.name, row.topic_id, index, partition_row)
            for index, partition_row in enumerate(row.partitions)
        ]

    def update(self, row: TopicRow, version: int) -> list[PartitionView]:
        """Merge metadata about this topic, and return the partitions that are new or whose leader has
        changed.
        """
        old_count = len(self.partitions)
        with_removed_leader: set[PartitionView] = set()
        if version >= self.version:
            self.version = version
            if row.config != self.config:
                self.config = row.config
                for user in list(self.config_users):
                    user.config_changed()
            with_removed_leader = self._update_replicas(row)
            for index in range(len(self.partitions), len(row.partitions)):
                self.partitions.append(PartitionView(self.name, self.topic_id, index, row.partitions[index]))

        # Leaders are ordered by their terms, so even a response with an older version may name a newer one.
        changed = []
        for view, partition_row in zip(self.partitions, row.partitions, strict=False):
            if view.learn(partition_row.leader, partition_row.term) or view in with_removed_leader:
                changed.append(view)
        return changed + self.partitions[old_count:]

    def _update_replicas(self, row: TopicRow) -> set[PartitionView]:
        """Update the replicas of the known partitions, and return those whose leader has lost its replica."""
        deposed = set()
        for view, partition_row in zip(self.partitions, row.partitions, strict=False):
            before = view.replicas
            view.replicas = [*partition_row.replicas, *partition_row.leaving]
            # A broker that has lost its replica cannot name the new leader. If it is the only one that
            # this client is connected to, a queue's worker would wait there for tasks forever.
            if view.leader in before and view.leader not in view.replicas:
                view.leader = NO_LEADER
                deposed.add(view)
        return deposed

    def mark_deleted(self) -> list[PartitionView]:
        """Mark the topic as deleted, and return its partitions."""
        for view in self.partitions:
            view.deleted = True
        return self.partitions


class MetadataCache:
    """Caches the metadata of the topics that this client has looked up."""

    def __init__(self) -> None:
        self.topics: dict[str, TopicView] = {}
        self.version = 0
        """The highest metadata version seen in any response."""

    def merge(self, response: MetadataResponse) -> list[PartitionView]:
        """Merge a response, which may be stale, and return the affected partitions.

        A partition is affected if its leader changed, if it was added to a known topic, or if its topic was
        deleted.
        """
        changed: list[PartitionView] = []
        for row in response.topics:
            changed += self._merge_row(row, response.version)
        return changed + self.forget(response.unknown_topics, response.version)

    def learn(self, row: TopicRow, version: int) -> list[PartitionView]:
        """Update the cache with a topic's description from the metadata leader.

        ``version`` is the metadata version of that description. Responses with an older version are ignored
        from now on.
        """
        changed = self._merge_row(row, version)
        self.version = max(self.version, version)
        return changed

    def _merge_row(self, row: TopicRow, version: int) -> list[PartitionView]:
        known = self.topics.get(row.name)
        if known is not None and known.topic_id == row.topic_id:
            return known.update(row, version)
        if known is not None and version < known.version:
            return []
        if known is None and version < self.version:  # the topic may have been deleted since
            return []
        self.topics[row.name] = TopicView(row, version)
        return [] if known is None else known.mark_deleted()  # the topic was recreated under the same name

    def forget(self, names: Iterable[str], version: int) -> list[PartitionView]:
        """Remove topics that do not exist as of ``version``, and return their partitions.

        Older responses that still list these topics are ignored from now on.
        """
        gone: list[PartitionView] = []
        for name in names:
            known = self.topics.get(name)
            if known is not None and version >= known.version:
                gone += known.mark_deleted()
                del self.topics[name]
        self.version = max(self.version, version)
        return gone
