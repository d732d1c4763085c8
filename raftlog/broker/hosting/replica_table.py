"""The table of a broker's replicas, in which requests and Raft messages look up their target."""

from collections.abc import Iterator
from typing import Any, Final

from raftlog.broker.archiving.volumes.volume_upkeep import VolumeUpkeep
from raftlog.broker.coordinators.group_replica import GroupReplica
from raftlog.broker.coordinators.transaction_markers import ParticipantReplica
from raftlog.broker.coordinators.transaction_replica import TransactionReplica
from raftlog.broker.metadata.metadata_replica import MetadataReplica
from raftlog.broker.partitions.assigned_replica import AssignedReplica
from raftlog.broker.partitions.partition_replica import PartitionReplica
from raftlog.broker.replication.replica import Replica
from raftlog.errors import IncompatibleVersion, InvalidTopic, UnknownReplica
from raftlog.raft.types import VoteRequest

_EARLY_VOTES_MAX: Final = 10_000


class ReplicaTable:
    """The replicas of one broker. Iterating over the table yields the running replicas.

    Args:
        broker_id: The id of the broker.

    Attributes:
        metadata: The replica of the metadata group. The attribute is not set until that replica is opened.
        by_id: The running replicas by replica id, including that of the metadata group.
        by_partition: The running replicas by (topic id, partition).
        retired: The ids of replicas in ``by_id`` that are out of service until the broker is restarted.
        halted: The replicas that do not run because their logs hold data that only a newer release
            understands.
        early_votes: The last VoteRequest for each replica that is not running here yet. In a new group, the
            first voter may campaign before the other brokers have created their replicas.
        unrepairable: The ids of damaged replicas that have to be replaced.
    """

    metadata: MetadataReplica

    def __init__(self, broker_id: int) -> None:
        self.by_id: dict[int, Replica[Any]] = {}
        self.by_partition: dict[tuple[bytes, int], AssignedReplica[Any]] = {}
        self.retired: set[int] = set()
        self.halted: dict[int, IncompatibleVersion] = {}
        self.early_votes: dict[int, VoteRequest] = {}
        self.unrepairable: set[int] = set()
        self._broker_id = broker_id

    def keep_vote(self, request: VoteRequest) -> None:
        """Keep a VoteRequest until its replica is opened."""
        self.early_votes[request.to] = request
        if len(self.early_votes) > _EARLY_VOTES_MAX:
            del self.early_votes[next(iter(self.early_votes))]

    def __iter__(self) -> Iterator[Replica[Any]]:
        return iter(self.by_id.values())

    def find(self, topic_id: bytes, partition: int) -> AssignedReplica[Any]:
        """Return the local replica of a partition of any topic, including internal ones.

        Raises:
            UnknownReplica: This broker has no replica of the partition.
        """
        replica = self.by_partition.get((topic_id, partition))
        if replica is None:
            topic = self.metadata.machine.topic_by_id(topic_id)
            name = topic.name if topic is not None else topic_id.hex()
            raise UnknownReplica(f"broker {self._broker_id} has no replica of {name}/{partition}")
        return replica

    def partition(self, topic_id: bytes, partition: int) -> PartitionReplica:
        """Return the local replica of a partition that holds user records.

        Raises:
            UnknownReplica: This broker has no replica of the partition.
            InvalidTopic: The topic is internal.
            Busy: The topic is being restored.
        """
        replica = self.by_partition.get((topic_id, partition))
        if replica is None:
            replica = self.find(topic_id, partition)
        if topic_id in self.metadata.machine.restores:
            self.metadata.machine.check_complete(topic_id)
        if not isinstance(replica, PartitionReplica):
            raise InvalidTopic(
                f"topic {replica.log.spec.topic!r} is internal: only brokers can read and write it"
            )
        return replica

    def upkeeps(self) -> dict[tuple[bytes, int], VolumeUpkeep]:
        """Return, by (topic id, partition), the objects that maintain each partition's volume files in the
        archive.
        """
        return {
            group: replica.archiving.upkeep
            for group, replica in self.by_partition.items()
            if isinstance(replica, PartitionReplica)
        }

    def partition_replica_by_id(self, replica_id: int) -> PartitionReplica:
        """Return the replica with this id, which must belong to a partition that holds user records.

        Raises:
            UnknownReplica: No such replica runs on this broker.
        """
        replica = self.by_id.get(replica_id)
        if not isinstance(replica, PartitionReplica):
            raise UnknownReplica(f"broker {self._broker_id} does not run replica {replica_id}")
        return replica

    def participant(self, topic_id: bytes, partition: int) -> ParticipantReplica:
        """Return the replica of a partition that accepts transaction markers: a data partition or a group
        coordinator.

        Raises:
            UnknownReplica: This broker has no replica of the partition.
            InvalidTopic: The partition does not accept markers.
        """
        replica = self.find(topic_id, partition)
        if not isinstance(replica, PartitionReplica | GroupReplica):
            raise InvalidTopic(
                f"cannot write a transaction marker to {replica.name}: only data partitions and group "
                "coordinators accept transaction markers"
            )
        return replica

    def coordinators(self) -> list[TransactionReplica]:
        """Return the replicas that are currently serving as transaction coordinators."""
        return [
            replica
            for replica in self
            if isinstance(replica, TransactionReplica) and replica.staged is not None
        ]
