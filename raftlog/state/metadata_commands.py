"""The commands of the metadata group, and their results.

Their type numbers and layouts are stored on disk and must never change (see ``raftlog.state.command``).
"""

from collections.abc import Sequence
from typing import Any, Final, TypeAlias

from raftlog.errors import ConfigError
from raftlog.model.consents import KnownLoss
from raftlog.model.restores import Restore
from raftlog.security.acls import Acl
from raftlog.security.users import User
from raftlog.state.command import CommandCodec, CommandStruct
from raftlog.state.image import Broker, Partition, Topic


class BootstrapCluster(CommandStruct, frozen=True):
    """Bootstrap the cluster: set its id, and the feature level of the release that starts it. Applied once.

    ``members`` lists the (broker id, replica id) pairs of the metadata group's initial configuration, in
    order.
    """

    type = 1
    result = str
    cluster_id: str
    members: tuple[tuple[int, int], ...]
    level: int


class RegisterBroker(CommandStruct, frozen=True):
    """Register one of the initial brokers, or update a broker whose node or release has changed."""

    type = 2
    broker_id: int
    disk_id: bytes
    node_id: str
    zone: str
    metadata_replica: int
    level: int


class CreateTopic(CommandStruct, frozen=True):
    """Create a topic and allocate its replica ids. The result is the Topic.

    ``assignment`` lists the broker ids of each partition, with the preferred leader first. ``replication`` is
    the replication factor, as in Topic.
    """

    type = 3
    result = Topic
    name: str
    topic_id: bytes
    config: dict[str, Any]
    internal: bool
    assignment: list[list[int]]
    replication: int = 0


class DeleteTopic(CommandStruct, frozen=True):
    type = 4
    name: str
    topic_id: bytes


class AllocateProducerIds(CommandStruct, frozen=True):
    """Allocate a block of ``count`` producer ids. The result is the first id."""

    type = 5
    result = int
    count: int


class TakeControl(CommandStruct, frozen=True):
    """Make the sender the controller, and fence earlier controllers. The result is the new controller
    epoch.
    """

    type = 6
    result = int


class RemoveBroker(CommandStruct, frozen=True):
    """Remove a broker that no longer holds any replicas. Sent by the controller."""

    type = 7
    controller_epoch: int
    broker_id: int


class SetFeatureLevel(CommandStruct, frozen=True):
    """Raise the feature level, which allows leaders to propose commands of that level. Sent by the
    controller.

    Every broker must run a release that supports the level. The level is never lowered.
    """

    type = 8
    result = int
    controller_epoch: int
    level: int


class AlterPartition(CommandStruct, frozen=True):
    """Change the wanted replicas of a partition. Sent by the controller. The result is the Partition.

    ``replicas`` lists (broker id, replica id) pairs, with the preferred leader first. A replica id of 0
    requests a new replica.
    """

    type = 9
    result = Partition
    controller_epoch: int
    topic_id: bytes
    partition: int
    replicas: list[tuple[int, int]]


class ReplaceReplica(CommandStruct, frozen=True):
    """Replace a permanently lost replica with a new one on the same broker. The result is the new replica id.

    The broker sends this itself instead of the controller, because only the replica id changes.
    """

    type = 10
    result = int
    topic_id: bytes
    partition: int
    replica_id: int


class CompletePartition(CommandStruct, frozen=True):
    """Report that a partition's committed Raft configuration matches its wanted replicas.

    Sent by the partition's leader. The result is the Partition, without ``leaving`` replicas.
    """

    type = 11
    result = Partition
    topic_id: bytes
    partition: int
    assignment: int
    """The version of the replica assignment (``Partition.version``) that the leader has finished applying.

    The command is rejected if the assignment has changed since.
    """


class AddBroker(CommandStruct, frozen=True):
    """Add a broker for a new data directory. A retry with the same disk id returns the same broker.

    The result is the Broker and the members of the metadata group's initial configuration.
    """

    type = 12
    result = tuple[Broker, tuple[tuple[int, int], ...]]
    disk_id: bytes
    node_id: str
    zone: str
    level: int


class AddPartitions(CommandStruct, frozen=True):
    """Add partitions to a topic. The result is the Topic.

    ``first`` is the index of the first new partition. It must equal the current partition count, so a
    repeated command is rejected. ``assignment`` is as in CreateTopic.
    """

    type = 13
    result = Topic
    topic_id: bytes
    first: int
    assignment: list[list[int]]


class SetReplication(CommandStruct, frozen=True):
    """Set a topic's replication factor, which the controller then implements. The result is the Topic."""

    type = 14
    result = Topic
    topic_id: bytes
    replication: int


class SetDraining(CommandStruct, frozen=True):
    """Mark a broker as draining because its node is about to leave, or undo that. The result is the
    Broker.
    """

    type = 15
    result = Broker
    broker_id: int
    draining: bool


class SetTopicConfig(CommandStruct, frozen=True):
    """Replace all explicit settings of a topic with ``config``. The result is the Topic."""

    type = 16
    needs_level = 2
    result = Topic
    topic_id: bytes
    config: dict[str, Any]


class SetSecurity(CommandStruct, frozen=True):
    """Replace all explicit security settings of the cluster with ``config``."""

    type = 17
    needs_level = 3
    config: dict[str, Any]


class PutUser(CommandStruct, frozen=True):
    """Create a user, or replace an existing user's passwords."""

    type = 18
    needs_level = 3
    user: User


class DropUser(CommandStruct, frozen=True):
    """Remove a user. ACLs that mention the user are kept."""

    type = 19
    needs_level = 3
    name: str


class ChangeAcls(CommandStruct, frozen=True):
    """Remove some ACLs and then add others. Removing a missing ACL or adding an existing one is not an
    error.
    """

    type = 20
    needs_level = 3
    added: tuple[Acl, ...]
    removed: tuple[Acl, ...] = ()


class SetQuota(CommandStruct, frozen=True):
    """Set the quota of a user, a client id, or a combination of both.

    For ``user`` and ``client_id``, an empty string sets the default for all that have no quota of their own,
    and None means that the quota does not depend on that field. ``limits`` uses Kafka's quota names. An empty
    dict removes the quota.
    """

    type = 21
    needs_level = 3
    user: str | None
    client_id: str | None
    limits: dict[str, float]


class SetArchive(CommandStruct, frozen=True):
    """Set the object store folder in which older records are archived.

    Once it is set, only :class:`MoveArchive` can change it.
    """

    type = 22
    needs_level = 5
    url: str


class ChangeGroupSettings(CommandStruct, frozen=True):
    """Change a group's settings, which use Kafka's names. A value of None restores the default.

    The result is the log index of this command.
    """

    type = 23
    needs_level = 6
    result = int
    group: str
    changes: dict[str, str | None]


class MoveArchive(CommandStruct, frozen=True):
    """Switch to the archive at this URL, or to no archive if the URL is empty."""

    type = 24
    needs_level = 7
    url: str

    def refusal(self, archive_flush_topics: Sequence[str]) -> ConfigError | None:
        """Return an error if this removes the archive while ``archive_flush_topics`` need it to acknowledge
        records.
        """
        if self.url or not archive_flush_topics:
            return None
        return ConfigError(
            f"topic {archive_flush_topics[0]!r} has flush='archive', so the cluster needs an archive",
            hint="set flush='commit' on such topics first",
        )


class SetDeployment(CommandStruct, frozen=True):
    """Store the declaration of a deployment, or delete it if ``value`` is None. Brokers never read the value.

    The command is rejected unless the stored declaration has the revision ``expected_revision``, where 0
    means that there is none. The result is the new revision, which is the log index of this command.
    """

    type = 25
    needs_level = 9
    result = int
    name: str
    expected_revision: int
    value: bytes | None


class StoreLoss(CommandStruct, frozen=True):
    """Record that a group has lost or skipped data, which is then reported until it is acknowledged (see
    ``state/losses.py``).
    """

    type = 26
    needs_level = 10
    cause: str
    group: str
    count: int
    wall_ms: int


class AcknowledgeLosses(CommandStruct, frozen=True):
    """Acknowledge reports of lost data. ``seen`` maps each report's number to the count that the operator has
    seen.
    """

    type = 27
    needs_level = 10
    seen: dict[int, int]


class BeginRestore(CommandStruct, frozen=True):
    """Create the topics that are about to be restored from the archive, and delete the topics that they
    replace.

    Clients cannot use the new topics until :class:`FinishRestore`. Deletion and creation are a single
    command, so that a pipeline's worker can never find its state topic missing in between, and create an
    empty one.
    """

    type = 28
    needs_level = 10
    deleted: tuple[DeleteTopic, ...]
    created: tuple[tuple[CreateTopic, Restore], ...]


class FinishRestore(CommandStruct, frozen=True):
    """Mark restored topics as complete."""

    type = 29
    needs_level = 10
    topic_ids: tuple[bytes, ...]


class ChangeKnownLosses(CommandStruct, frozen=True):
    """Add and remove consents and other known losses (see ``model/consents.py``).

    Each added loss comes with the sentence that ``raftlog health`` reports about it, or with an empty string.
    A loss that is already known is not reported again, and one whose topic is gone is ignored.
    """

    type = 30
    needs_level = 12
    added: tuple[tuple[KnownLoss, str], ...]
    removed: tuple[KnownLoss, ...]
    wall_ms: int


Command: TypeAlias = (
    BootstrapCluster
    | RegisterBroker
    | CreateTopic
    | DeleteTopic
    | AllocateProducerIds
    | TakeControl
    | RemoveBroker
    | SetFeatureLevel
    | AlterPartition
    | ReplaceReplica
    | CompletePartition
    | AddBroker
    | AddPartitions
    | SetReplication
    | SetDraining
    | SetTopicConfig
    | SetSecurity
    | PutUser
    | DropUser
    | ChangeAcls
    | SetQuota
    | SetArchive
    | ChangeGroupSettings
    | MoveArchive
    | SetDeployment
    | StoreLoss
    | AcknowledgeLosses
    | BeginRestore
    | FinishRestore
    | ChangeKnownLosses
)

COMMANDS: Final[tuple[type[Command], ...]] = (
    BootstrapCluster,
    RegisterBroker,
    CreateTopic,
    DeleteTopic,
    AllocateProducerIds,
    TakeControl,
    RemoveBroker,
    SetFeatureLevel,
    AlterPartition,
    ReplaceReplica,
    CompletePartition,
    AddBroker,
    AddPartitions,
    SetReplication,
    SetDraining,
    SetTopicConfig,
    SetSecurity,
    PutUser,
    DropUser,
    ChangeAcls,
    SetQuota,
    SetArchive,
    ChangeGroupSettings,
    MoveArchive,
    SetDeployment,
    StoreLoss,
    AcknowledgeLosses,
    BeginRestore,
    FinishRestore,
    ChangeKnownLosses,
)

CODEC: Final[CommandCodec[Command]] = CommandCodec("metadata", *COMMANDS)
"""Encodes metadata commands, both for log entries and for MetadataCommandRequest."""
