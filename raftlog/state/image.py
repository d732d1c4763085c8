"""The immutable records that make up the metadata: brokers, topics and the replicas of each partition.

A partition's replicas are defined in two places. The metadata says which replicas are *wanted*. The Raft
configuration in the partition's own log says which replicas are members now. The partition's leader moves the
configuration towards the wanted one. A replica that is no longer wanted stays in ``leaving`` until it has
also left the configuration. Only then may its broker delete it.
"""

from collections.abc import Iterable
from typing import Any, Final, TypeAlias

import msgspec

Member: TypeAlias = tuple[int, int]
"""A replica, as (replica id, broker id). Replica ids are never reused."""
REPLICATION_AUTO: Final = 3
"""The default replication factor, which applies as soon as the cluster has this many brokers."""
_INTERNAL_REPLICATION_MAX: Final = 5
"""The highest replication factor of the internal topics ``__groups`` and ``__transactions``.

The metadata group has at most this many voters, and the cluster needs a majority of them. More replicas would
therefore not let the cluster survive more failures.
"""


class Broker(msgspec.Struct, frozen=True, array_like=True):
    """A registered broker. Its address is not replicated: brokers exchange addresses themselves."""

    broker_id: int
    disk_id: bytes
    """A random id created with the data directory. A broker whose disk was wiped counts as a new broker."""
    node_id: str
    zone: str
    metadata_replica: int
    """The id of this broker's replica of the metadata group."""
    level: int = 1
    """The highest feature level that this broker's release supports."""
    draining: bool = False
    """True if the broker's node is about to leave, so that the controller moves its replicas away.

    A draining broker gets no new replicas.
    """


class Partition(msgspec.Struct, frozen=True, array_like=True):
    """The replicas of a partition."""

    replicas: tuple[Member, ...]
    """The wanted replicas, with the preferred leader first."""
    leaving: tuple[Member, ...]
    """Replicas that are no longer wanted, but may still be in the Raft configuration."""
    initial_members: tuple[int, ...]
    """The replica ids of the voters with which the partition's Raft group was created.

    Every replica starts with this Raft configuration, even one that is added later. Such a replica is not in
    the list, so it cannot vote until it receives the configuration change that adds it.
    """
    version: int = 1
    """The version of this replica assignment, incremented with every change."""

    @classmethod
    def founded(cls, replicas: tuple[Member, ...]) -> Partition:
        """Create a new partition whose initial voters are these replicas."""
        return cls(replicas, (), tuple(replica_id for replica_id, _ in replicas))

    @property
    def members(self) -> tuple[Member, ...]:
        """All replicas that are or will be in the Raft configuration, including the leaving ones."""
        return self.replicas + self.leaving

    @property
    def wanted(self) -> tuple[int, ...]:
        """The ids of the replicas that should be voters, with the preferred leader first."""
        return tuple(replica_id for replica_id, _ in self.replicas)

    @property
    def hosts(self) -> dict[int, int]:
        """The broker id of each member, by replica id."""
        return dict(self.members)

    def altered(self, replicas: tuple[Member, ...]) -> Partition:
        """Return a copy with these wanted replicas, in which all other members are ``leaving``."""
        kept = {replica_id for replica_id, _ in replicas}
        leaving = tuple(
            (replica_id, broker_id) for replica_id, broker_id in self.members if replica_id not in kept
        )
        return Partition(replicas, leaving, self.initial_members, self.version + 1)

    def replaced(self, old: int, new: int) -> Partition:
        """Return a copy in which replica ``new`` replaces replica ``old`` on the same broker."""
        replicas = tuple(
            (new if replica_id == old else replica_id, broker_id) for replica_id, broker_id in self.replicas
        )
        return self.altered(replicas)

    def completed(self) -> Partition:
        """Return a copy without ``leaving`` replicas, for when the reconfiguration has finished."""
        return Partition(self.replicas, (), self.initial_members, self.version + 1)


class Topic(msgspec.Struct, frozen=True, array_like=True):
    name: str
    topic_id: bytes
    """The topic's 16 random id bytes. A topic that is deleted and recreated gets a different id."""
    config: dict[str, Any]
    """The settings that were set explicitly, named as in ``raftlog.config.TopicConfig``."""
    internal: bool
    partitions: tuple[Partition, ...]
    replication: int = 0
    """The replication factor, or 0 to choose it automatically.

    The automatic factor is three, or the number of brokers if there are fewer. With the automatic factor, a
    partition's existing replicas are never reduced.
    """
    created_version: int = 0
    """The index of the metadata entry that created the topic. It may be 0 if a release before 2.0 did."""

    def with_partition(self, index: int, partition: Partition) -> Topic:
        """Return a copy of the topic with one partition replaced."""
        changed = (*self.partitions[:index], partition, *self.partitions[index + 1 :])
        return msgspec.structs.replace(self, partitions=changed)


def internal_replication(topics: Iterable[Topic]) -> int:
    """Return the replication factor for internal topics: three, or five if any topic has five or more
    replicas.

    This way, the groups that read a topic and the transactions that write to it survive the same failures as
    its records.
    """
    factors = (
        topic.replication or len(partition.replicas)
        for topic in topics
        if not topic.internal
        for partition in topic.partitions
    )
    most = max(factors, default=0)
    return _INTERNAL_REPLICATION_MAX if most >= _INTERNAL_REPLICATION_MAX else REPLICATION_AUTO
