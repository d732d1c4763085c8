"""RPCs that change a running cluster, and the RPCs of the controller, which carries out those changes.

As in ``rpc``, new fields are added at the end.
"""

from typing import Any, Final

import msgspec

from raftlog.net.rpc import POINT_IF_POSSIBLE, PointWanted, Request, Struct
from raftlog.net.rpc_metadata import BrokerRow
from raftlog.net.rpc_status import FormerDataRow, RemovedFolderRow, StartObstacle


class ImageResponse(Struct, frozen=True):
    """The response to an ImageRequest.

    The payload is a snapshot of the metadata, or the log entries that the requester lacks. It is empty if the
    requester is up to date.
    """

    version: int
    """The applied index of the metadata group on its leader."""
    heard: list[int]
    """The brokers that the metadata leader can reach and gets heartbeats from, including itself."""
    voters: tuple[int, ...] = ()
    """The brokers that are voters of the metadata group."""
    term: int = 0
    payload_is_entries: bool = False
    """True if the payload holds entries of the metadata log rather than a snapshot."""


class ImageRequest(Request[ImageResponse], frozen=True):
    """A controller's request to the metadata leader for the current metadata.

    ``known`` is the log index of the controller's own copy. If that copy is up to date, no metadata is sent.
    """

    known: int
    term: int = 0
    """The Raft term of the leader from which the controller got its copy of the metadata. The leader of that
    term may respond with just the missing log entries. Any other leader sends a full snapshot.
    """

    api = 21
    response = ImageResponse


UNCHANGED: Final = -1


class AlterTopicResponse(Struct, frozen=True):
    version: int
    partitions: int
    """The topic's number of partitions after the change."""


class AlterTopicRequest(Request[AlterTopicResponse], frozen=True):
    """Asks the metadata leader to add partitions to a topic, or to change its replication factor."""

    name: str
    partitions: int = UNCHANGED
    """The new total number of partitions. New partitions are created immediately."""
    replication_factor: int = UNCHANGED
    """The new replication factor, where 0 means "auto". The controller adds or removes the replicas later."""
    allow_key_reorder: bool = False
    """True if the caller accepts that records with the same key may be in two different partitions from now
    on.
    """
    assignment: tuple[tuple[int, ...], ...] = ()
    """The broker ids for each new partition, as in CreateTopicRequest."""
    topic_id: bytes = b""
    """If this is not empty, the request is rejected unless the topic has this id."""
    is_dry_run: bool = False
    """If True, the request is checked and rejected as usual, but changes nothing."""

    api = 22
    response = AlterTopicResponse


class ConfigureTopicResponse(Struct, frozen=True):
    version: int
    config: dict[str, Any]
    """All of the topic's explicitly configured settings after the change."""


class ConfigureTopicRequest(Request[ConfigureTopicResponse], frozen=True):
    """Asks the metadata leader to change a topic's settings."""

    name: str
    config: dict[str, Any]
    """The new values by setting name. A value of None resets the setting to its default."""
    replace: bool = False
    """If True, settings that are not listed are reset to their defaults, except for immutable ones."""
    point: PointWanted = POINT_IF_POSSIBLE
    topic_id: bytes = b""
    """If this is not empty, the request is rejected unless the topic has this id."""
    is_dry_run: bool = False
    """If True, the request is checked and rejected as usual, but changes nothing."""

    api = 25
    response = ConfigureTopicResponse


OFFSET_END: Final = -1


class DeleteRecordsResponse(Struct, frozen=True):
    log_start: int
    """The lowest offset that can still be read."""


class DeleteRecordsRequest(Request[DeleteRecordsResponse], frozen=True):
    """Asks a partition's leader to delete the records below ``offset``. OFFSET_END deletes all committed
    records.
    """

    topic_id: bytes
    partition: int
    offset: int
    point: PointWanted = POINT_IF_POSSIBLE

    api = 26
    response = DeleteRecordsResponse


class DrainResponse(Struct, frozen=True):
    version: int


class DrainRequest(Request[DrainResponse], frozen=True):
    """Asks the metadata leader to start or stop moving all replicas off the given brokers."""

    brokers: list[int]
    draining: bool

    api = 23
    response = DrainResponse


class LedPartitionRow(Struct, frozen=True):
    """The status of one partition that a broker leads, as reported to the controller."""

    replica_id: int
    """The replica id of the leader."""
    voters: tuple[int, ...]
    """The replica ids of the voters in the current configuration."""
    bytes: int
    """The approximate size of one replica on disk."""
    changes: bool
    """True if a membership change is in progress: the configuration is joint or has learners."""


class ReportResponse(Struct, frozen=True):
    broker: BrokerRow
    leads: list[LedPartitionRow]
    """The partitions that the broker leads. The list is empty if ``digest`` equals the one in the request."""
    digest: bytes = b""
    """A hash of the partitions that the broker leads and their approximate sizes."""
    held_bytes: int = 0
    free_bytes: int | None = None
    """The free space on the broker's device that replicas can use. Local data that also exists in the archive
    is counted as free space, and is left out of ``held_bytes``.
    """
    processor_ms: int = 0
    """The CPU time that the broker's process has used so far."""
    received_bytes: int | None = None
    """The size so far of the replicas that are being copied to the broker."""


class ReportRequest(Request[ReportResponse], frozen=True):
    """A controller's request to a broker to report the partitions that it leads."""

    known: bytes = b""
    """The ``digest`` from the broker's previous response. If its report is unchanged, the broker omits the
    list of partitions.
    """
    nodes_without_brokers: dict[str, list[str]] = msgspec.field(default_factory=dict)
    """Maps each reason why a Ray node runs no broker to the shortened ids of the nodes to which it applies.

    The broker passes this on to clients that request its status.
    """
    former_data: list[FormerDataRow] = msgspec.field(default_factory=list)
    """The data of earlier clusters that is still on the nodes' disks. The broker reports it to clients."""
    removed_folders: list[RemovedFolderRow] = msgspec.field(default_factory=list)
    """The folders that removed brokers have left on the nodes. The broker reports them to clients."""
    gone_brokers: list[int] = msgspec.field(default_factory=list)
    """The ids of the brokers whose data is known to be lost. The repair of a damaged replica does not wait
    for these brokers to return.
    """
    bytes_awaiting_room: dict[int, int] = msgspec.field(default_factory=dict)
    """The size of the new replicas for which no broker has room, by the id of the receiving broker's replica
    of the same partition. The broker reports the sizes to clients.
    """
    nearly_full_brokers: list[int] = msgspec.field(default_factory=list)
    """The ids of the brokers that the metadata leader should avoid when it places a new topic."""
    start_obstacles: list[StartObstacle] = msgspec.field(default_factory=list)
    """The faults that keep brokers from starting. The broker reports them to clients."""

    api = 24
    response = ReportResponse
