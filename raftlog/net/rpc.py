"""Requests and responses of all rpcs, with their api numbers (``catalogue`` lists them).

A request is a msgspec struct (the *header*). For bulk data a *payload* follows that is not decoded on the
way: record batches in Produce, contiguous log frames in Fetch and Raft. Structs are encoded as msgpack
arrays. New fields are added at the end with defaults, so that messages of older peers still decode.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, ClassVar, Final, Generic, Protocol, TypeVar

import msgspec

from raftlog.record.volume import Volume

RPC_VERSION_MIN: Final = 1
RPC_VERSION_MAX: Final = 1
HEADER_BYTES_MAX: Final = 4 << 20
ITEMS_MAX: Final = 100_000
"""Limits of a user's request: its bytes without records, and the partitions, names, tasks and ranges of
offsets in it."""

R = TypeVar("R", bound=msgspec.Struct)


class Struct(msgspec.Struct, frozen=True, array_like=True):
    """Base of everything that is sent in a header."""


class Request(Struct, Generic[R], frozen=True):
    """Base of requests: ``api`` is its number, ``response`` the type of its response."""

    api: ClassVar[int]
    response: ClassVar[type[Struct]]


class Empty(Struct, frozen=True):
    """A response without content."""


class WireError(Struct, frozen=True):
    """An error inside a response (see ``raftlog.errors.from_wire``)."""

    name: str
    message: str
    details: dict[str, Any] = {}


# -- produce and fetch ---------------------------------------------------------------------------------------


class Produced(Struct, frozen=True):
    """Offset and time of a batch that was appended."""

    base_offset: int
    timestamp_ms: int
    """The leader's time of the append (Kafka's log append time). The records keep their own timestamps."""
    log_start: int = 0
    error: WireError | None = None
    """Why the batch was not appended, or may not have been."""


class ProduceResponse(Struct, frozen=True):
    """May come in parts, so that batches that are committed need not wait for others."""

    batches: list[Produced]
    numbers: list[int] = []
    """The batches of the request that this part answers, counted from 0. Empty: all remaining ones, in order,
    and this is the last part."""


class CommittedBefore(Struct, frozen=True):
    """The producer's previous transaction has committed (see
    ``raftlog.broker.coordinators.transaction_coordinator``)."""

    epoch: int
    coordinator_epoch: int


class ProducePartition(Struct, frozen=True):
    """The partition for one batch."""

    topic_id: bytes
    partition: int
    before: CommittedBefore | None = None


class ProduceRequest(Request[ProduceResponse], frozen=True):
    """Payload: a record batch for each of ``partitions``, one after another. They are appended in this order,
    and each is answered on its own. With acks=0 the request is sent one-way. If a request with a single batch
    is refused, the answer is the error itself."""

    partitions: list[ProducePartition]
    lengths: list[int] = []
    """Bytes of each batch except the last, which is the rest of the payload."""
    acks: int = -1
    counted: bool = False
    """The encoder has counted the records of each batch. Otherwise the broker does (record.record_count)."""

    api = 10
    response = ProduceResponse


READ_UNCOMMITTED: Final = 0
READ_COMMITTED: Final = 1
"""Only records that are not part of an aborted or open transaction: up to the last stable offset."""


class FetchPartition(Struct, frozen=True):
    topic_id: bytes
    partition: int
    offset: int
    last_term: int = -1
    """Term of the last record read, to detect a truncated log; -1: unknown."""
    bytes_max: int = 1 << 20


class FetchedPartition(Struct, frozen=True):
    error: WireError | None
    committed: int
    """High watermark: the offset after the last committed record."""
    log_start: int
    length: int
    """Bytes of this partition's frames in the payload. Partitions are in the order of the request."""
    last_stable: int = -1
    """The last stable offset, up to which a READ_COMMITTED request may read: the first offset of the oldest
    open transaction."""
    aborted: list[tuple[int, int, int]] = []
    """For READ_COMMITTED requests: (producer id, first offset, offset of the marker) of the aborted
    transactions that overlap the returned records. The reader must skip that producer's batches in
    between."""


class FetchResponse(Struct, frozen=True):
    partitions: list[FetchedPartition]
    numbers: list[int] | None = None
    """In a session: the numbers of these partitions. None: there is no session, and ``partitions`` are all
    those of the request, in its order."""


class FetchRequest(Request[FetchResponse], frozen=True):
    """Wait up to ``wait_ms`` until any partition has something to return. The frame that contains ``offset``
    is returned whole, so the first frame may begin below ``offset``. At least one batch is returned even if
    it is larger than ``bytes_max``.

    In a fetch session (KIP-227) the broker remembers each partition until it has returned something of it, so
    a request names only further partitions. A session belongs to its connection and ends with it. Its next
    request ends the wait of the one before.
    """

    wait_ms: int
    bytes_max: int
    partitions: list[FetchPartition]
    isolation: int = READ_UNCOMMITTED
    """In a session that of its first request counts."""
    session: int = 0
    """Chosen by the client, unique on the connection; 0: none. A broker whose release knows no sessions
    answers as if it were 0."""
    first: int = 0
    """In a session: the number of the first of ``partitions``; the others follow. The client never uses a
    number twice."""
    forget: list[int] | None = []
    """In a session: the numbers of partitions that are not wanted any more. None: of all, before
    ``partitions`` are added."""

    api = 11
    response = FetchResponse


OFFSET_LATEST: Final = -1
OFFSET_EARLIEST: Final = -2


class OffsetQuery(Struct, frozen=True):
    topic_id: bytes
    partition: int
    timestamp_ms: int
    """Find the first record whose timestamp is at least this; or OFFSET_LATEST, OFFSET_EARLIEST."""


class OffsetAnswer(Struct, frozen=True):
    error: WireError | None
    offset: int
    timestamp_ms: int
    """Of the record that was found by its time; otherwise -1."""


class ListOffsetsResponse(Struct, frozen=True):
    answers: list[OffsetAnswer]


class ListOffsetsRequest(Request[ListOffsetsResponse], frozen=True):
    """With READ_COMMITTED, OFFSET_LATEST is the last stable offset."""

    queries: list[OffsetQuery]
    isolation: int = READ_UNCOMMITTED

    api = 12
    response = ListOffsetsResponse


class ArchivedVolumesResponse(Struct, frozen=True):
    archive: str = ""
    """URL of the cluster's folder in its archive; empty: it has none."""
    volumes: tuple[Volume, ...] = ()


class ArchivedVolumesRequest(Request[ArchivedVolumesResponse], frozen=True):
    """To the leader of a partition: which volumes does the archive have of the records from ``start`` to
    ``end``? They follow one another, and the first one has ``start``. If there are thousands, the answer has
    only the first ones."""

    topic_id: bytes
    partition: int
    start: int
    end: int

    api = 27
    response = ArchivedVolumesResponse


# -- metadata ------------------------------------------------------------------------------------------------


class BrokerRow(Struct, frozen=True):
    id: int
    host: str
    port: int
    incarnation: int
    node_id: str
    state: str
    """"alive", "draining" or "lost", as the answering broker sees it."""
    pid: int = 0
    kafka: str = ""
    """host:port for Kafka clients; empty if there is none, or if it is not known yet."""


class PartitionRow(Struct, frozen=True):
    replicas: list[int]
    """Broker ids, the preferred leader first."""
    leader: int = -1
    """Broker id as far as the answering broker knows; -1: unknown."""
    term: int = 0
    replica_ids: list[int] = []
    leaving: list[int] = []
    """Broker ids whose replicas are being removed. Until that is done, one of them may lead."""


class TopicRow(Struct, frozen=True):
    name: str
    topic_id: bytes
    partitions: list[PartitionRow]
    config: dict[str, Any]
    internal: bool = False


class MetadataResponse(Struct, frozen=True):
    cluster_id: str
    brokers: list[BrokerRow]
    topics: list[TopicRow]
    unknown_topics: list[str]
    version: int
    """Applied index of the metadata group at the answering broker. Clients keep the newest metadata."""
    metadata_leader: int = -1
    """Broker id that leads the metadata group, where topics are created; -1: unknown."""
    metadata_term: int = 0
    state: int = 0
    """Grows with each change of a topic or leader at this broker."""
    refused: dict[str, WireError] = {}
    """Why the client is not told about a topic that it has named. Nobody learns from this whether there is
    such a topic."""


class MetadataRequest(Request[MetadataResponse], frozen=True):
    """``topics``: names; None for all."""

    topics: list[str] | None = None
    seen: int = 0
    """The ``state`` of an earlier answer to this request on this connection. If it is still the same, the
    answer has no topics: nothing has changed."""
    without_brokers: bool = False
    """The answer need not list them, because another broker is asked for that."""

    api = 13
    response = MetadataResponse


class CreateTopicResponse(Struct, frozen=True):
    topic: TopicRow
    version: int
    created: bool


class CreateTopicRequest(Request[CreateTopicResponse], frozen=True):
    """To the leader of the metadata group. ``replication_factor`` 0 means "auto": min(3, brokers)."""

    name: str
    partitions: int
    replication_factor: int
    config: dict[str, Any]
    exist_ok: bool = False
    assignment: tuple[tuple[int, ...], ...] = ()
    """Broker ids for each partition, the preferred leader first; empty: the least loaded ones. The controller
    may move the replicas later."""

    api = 14
    response = CreateTopicResponse


class DeleteTopicResponse(Struct, frozen=True):
    version: int


class DeleteTopicRequest(Request[DeleteTopicResponse], frozen=True):
    name: str
    topic_id: bytes = b""
    """The topic that is meant, so that a late request does not delete a newer topic of that name. Empty: any
    topic of that name."""

    api = 15
    response = DeleteTopicResponse


class InitProducerResponse(Struct, frozen=True):
    producer_id: int
    epoch: int


class InitProducerRequest(Request[InitProducerResponse], frozen=True):
    """Get a producer id that was never used before, from a block that the metadata group gave to this
    broker."""

    transactional_id: str | None = None

    api = 16
    response = InitProducerResponse


class MetadataCommandResponse(Struct, frozen=True):
    result: Any
    version: int


class MetadataCommandRequest(Request[MetadataCommandResponse], frozen=True):
    """Change the metadata: the payload is one encoded command of ``raftlog.state.metadata``. From the
    controller and brokers, to the leader of the metadata group."""

    api = 17
    response = MetadataCommandResponse


class JoinResponse(Struct, frozen=True):
    broker_id: int
    metadata_replica: int
    """Id of its replica of the metadata group."""
    founders: tuple[tuple[int, int], ...]
    """(broker id, replica id) of that group's first configuration."""
    addresses: dict[int, tuple[int, str, int]]
    """Broker id -> (incarnation, host, port)."""


class JoinRequest(Request[JoinResponse], frozen=True):
    """Sent for an empty data directory: add this process as a new broker. Any broker forwards it."""

    disk_id: bytes
    """16 random bytes. A repeated request with the same ones returns the same broker id."""
    node_id: str
    zone: str
    level: int
    """The newest feature level that this release knows."""

    api = 19
    response = JoinResponse


class UpgradeResponse(Struct, frozen=True):
    level: int
    """The cluster's feature level now."""
    known: dict[int, int]
    """Broker id -> the newest level that its release knows."""


class UpgradeRequest(Request[UpgradeResponse], frozen=True):
    """To the leader of the metadata group: raise the feature level to ``level``, or, if that is 0, to the
    newest one that every broker knows. It cannot be lowered again."""

    level: int = 0

    api = 20
    response = UpgradeResponse


# -- status --------------------------------------------------------------------------------------------------


AMNESIAC: Final = "waits for a leader before it votes: a reboot may have lost its last writes"
"""The fault of a replica with ``flush="interval"`` whose machine went down."""


UNREACHABLE: Final = "unreachable"
PROBING: Final = "probing"
SNAPSHOT_WAITS: Final = "snapshot waits"
SNAPSHOT: Final = "snapshot"
READING: Final = "reading"
SENDING: Final = "sending"
"""What a leader does about a follower that is behind."""


class FollowerRow(Struct, frozen=True):
    """A follower that is behind, as its leader sees it."""

    broker: int
    state: str
    behind: int
    """Committed entries that it has not acknowledged; -1: it has acknowledged nothing to this leader."""
    is_new: bool = False
    """It does not vote yet."""
    in_flight_bytes: int = 0
    snapshot_sent: int = 0
    snapshot_bytes: int = 0


class ReplicaRow(Struct, frozen=True):
    """One replica as its own broker sees it."""

    topic: str
    partition: int
    replica_id: int
    role: str
    term: int
    leader: int
    """Broker id; -1: unknown."""
    start_offset: int
    end_offset: int
    """After the last record in the log, whether committed or not."""
    committed_offset: int
    last_index: int
    commit_index: int
    applied_index: int
    durable_index: int
    voters: list[int]
    lagging: list[int] = []
    """On a leader: broker ids whose replicas are not up to date."""
    fault: str = ""
    """Why the replica is out of service; empty if it is not."""
    markers: int = 0
    """Number of its offsets that have no record: transaction markers, and what compaction has removed."""
    clean_bytes: int = 0
    """Bytes of the records that the last compaction has left."""
    dirty_bytes: int = 0
    """Bytes that were written since, in a compacted topic."""
    size_bytes: int = 0
    """Bytes of the log on disk."""
    missing: list[tuple[int, int]] = []
    """(first offset, the one after the last) of records that are damaged or lost here and that no other
    replica has."""
    followers: Sequence[FollowerRow] = ()
    """On a leader: those of ``lagging``."""


class BrokerStatusResponse(Struct, frozen=True):
    broker: BrokerRow
    replicas: list[ReplicaRow]
    clients: list[str]
    """Client ids of the connected clients."""
    version: str
    started_ms: int
    totals: dict[str, int] = {}
    """Counters since its start (``raftlog.telemetry.counters``)."""
    storage_fault: str = ""
    """Why it cannot write to its disk; empty if it can."""
    free_bytes: int = -1
    """Free bytes on its device; -1: unknown."""
    certificate_expires_ms: int = 0
    """When the certificate in its files expires; 0: it has none."""
    archive_fault: str = ""
    """Why it could not write to the archive; empty: it could, or there is none."""
    unsaved_s: int = -1
    """For how many seconds the archive lacks what was acknowledged, as far as it knows; -1: there is none."""
    left_out: int = 0
    """How many partitions lack their newest records there, because they have no leader."""
    archive_taken_by: str = ""
    """Id of the cluster that has gone on from the archive; empty: none has."""
    archive_missing: list[str] = []
    """What it knows to be missing in the archive."""
    archive_rewritten: list[str] = []
    """What was missing there, and was written again within the last hour."""
    archive_unremoved: str = ""
    """Why the store does not remove what nobody needs any more; empty: it does."""
    archive: str = ""
    """URL of the cluster's folder in the archive."""
    archive_claimed_s: int = -1
    """So long ago the cluster last said there that it runs; -1: unknown."""
    knows_no_cut: bool = False
    """It has had part in none since its start, from which ``unsaved_s`` counts then."""
    disk_wait_ms: int = 0
    """How long its oldest append has waited for the disk."""
    controller_silent_s: int = -1
    """So long ago a controller last asked it anything; -1: none has."""
    settings: dict[str, Any] | None = None
    """Its settings that were set explicitly, without what may be secret in addresses; None: it does not
    say."""


class BrokerStatusRequest(Request[BrokerStatusResponse], frozen=True):
    """``topics``: names; None for all replicas, including that of the metadata group; [] for none."""

    topics: list[str] | None = None

    api = 18
    response = BrokerStatusResponse


# -- groups --------------------------------------------------------------------------------------------------

# All of these go to the leader of the ``__groups`` partition (topic_id, partition) to which the group's name
# hashes.

JOIN_EPOCH: Final = 0
LEAVE_EPOCH: Final = -1
NO_MEMBER: Final = ""


class GroupHeartbeatResponse(Struct, frozen=True):
    member_epoch: int
    """The epoch to name in offset commits from now on. LEAVE_EPOCH: the member has left, as it asked."""
    revision: int
    """Number of the assignment. The member sends it back once it has carried the assignment out."""
    assigned: dict[bytes, tuple[int, ...]] | None
    """Topic id -> all partitions of the member; None: unchanged."""
    heartbeat_ms: int
    """The next heartbeat must follow within this time."""
    in_place: bool = True
    """Whether the member has its whole share, and neither it nor others must release partitions first. True
    if the coordinator's release does not send this field."""


class GroupHeartbeatRequest(Request[GroupHeartbeatResponse], frozen=True):
    """Join a group (JOIN_EPOCH), remain in it, or leave it (LEAVE_EPOCH) (KIP-848). Every heartbeat contains
    everything that the member wants, so lost, late or repeated ones are harmless."""

    topic_id: bytes
    partition: int
    group_id: str
    member_id: str
    """Chosen by the client; unique, and new for each time it joins."""
    member_epoch: int
    """From the newest response."""
    revision: int
    """Of the newest assignment that the member has carried out: it neither reads nor commits any other
    partitions."""
    topics: tuple[str, ...]
    """Names, sorted."""
    session_timeout_ms: int
    rebalance_timeout_ms: int
    client_id: str = ""
    assignor: str = "uniform"
    """The group uses that of the newest member."""
    wait_ms: int = 0
    """The coordinator may wait this long for a change before it answers."""

    api = 40
    response = GroupHeartbeatResponse


class GroupOffset(Struct, frozen=True):
    """A position in one partition."""

    topic_id: bytes
    partition: int
    offset: int
    """Of the next record to read."""
    leader_epoch: int = -1
    """Of the last record read; -1: unknown."""
    metadata: str = ""


class OffsetCommitRequest(Request[Empty], frozen=True):
    """Commit offsets, as a member for its own partitions; or as NO_MEMBER with LEAVE_EPOCH, for a group
    without members."""

    topic_id: bytes
    partition: int
    group_id: str
    member_id: str
    member_epoch: int
    offsets: list[GroupOffset]
    order: int = 0
    """Number of the commit, which grows with each commit of the member's client (0: none). After a reconnect,
    a repeated older commit may arrive after a newer one: this number tells it from a commit that deliberately
    goes back."""

    api = 41
    response = Empty


class OffsetFetchResponse(Struct, frozen=True):
    offsets: list[GroupOffset]
    """Partitions without a committed offset are left out."""


class OffsetFetchRequest(Request[OffsetFetchResponse], frozen=True):
    """``partitions``: (topic id, partition); None for all."""

    topic_id: bytes
    partition: int
    group_id: str
    partitions: list[tuple[bytes, int]] | None = None

    api = 42
    response = OffsetFetchResponse


class MemberRow(Struct, frozen=True):
    member_id: str
    client_id: str
    host: str
    epoch: int
    state: str
    """"stable", "unrevoked" (has to release partitions) or "unreleased" (waits for others to release
    some)."""
    topics: tuple[str, ...]
    assigned: dict[bytes, tuple[int, ...]]
    target: dict[bytes, tuple[int, ...]]


class GroupRow(Struct, frozen=True):
    group_id: str
    state: str
    """"empty", "reconciling" or "stable"."""
    epoch: int
    assignor: str
    members: list[MemberRow]
    offsets: list[GroupOffset]
    pending: list[tuple[bytes, int]] = []
    """(topic id, partition) for which an open transaction has pending offsets."""
    protocol: str = "consumer"
    """"consumer" (KIP-848), or "classic": the members assign the partitions among themselves, and
    ``assignor`` is the one that they have chosen."""


class DescribeGroupsResponse(Struct, frozen=True):
    groups: list[GroupRow]
    """Unknown groups are missing."""


class DescribeGroupsRequest(Request[DescribeGroupsResponse], frozen=True):
    """``groups``: names; None for all of this partition, without their offsets."""

    topic_id: bytes
    partition: int
    groups: list[str] | None = None

    api = 43
    response = DescribeGroupsResponse


class DeleteGroupRequest(Request[Empty], frozen=True):
    """Delete a group without members, with its offsets."""

    topic_id: bytes
    partition: int
    group_id: str

    api = 44
    response = Empty


class StageOffsetsRequest(Request[Empty], frozen=True):
    """Offsets that take effect when the transaction of (producer_id, producer_epoch) commits (Kafka's
    TxnOffsetCommit). The group must have been added to the transaction."""

    topic_id: bytes
    partition: int
    group_id: str
    member_id: str
    member_epoch: int
    producer_id: int
    producer_epoch: int
    offsets: list[GroupOffset]
    before: CommittedBefore | None = None
    order: int = 0
    """As in OffsetCommitRequest."""
    transactional_id: str = ""
    """The producer's, by which its coordinator is found."""

    api = 45
    response = Empty


class DeleteOffsetsRequest(Request[Empty], frozen=True):
    """Delete committed offsets of these (topic id, partition), except of topics that a member is subscribed
    to."""

    topic_id: bytes
    partition: int
    group_id: str
    partitions: list[tuple[bytes, int]]

    api = 46
    response = Empty


class OneWay(Protocol):
    """A message without a response: its class is in ``catalogue.ONE_WAY``."""

    @property
    def api(self) -> int:
        """Its number."""


# -- between brokers -----------------------------------------------------------------------------------------


class Leads(Struct, frozen=True):
    """What a broker has said of itself, as another one passes it on."""

    incarnation: int
    kafka: tuple[str, int]
    """(host, port) at which Kafka clients reach this incarnation."""
    leads: dict[bytes, dict[int, int]]
    """Topic id -> partition -> term."""


class Addresses(Struct, frozen=True):
    """One-way: the addresses of brokers, broker id -> (incarnation, host, port). The highest incarnation
    counts."""

    brokers: dict[int, tuple[int, str, int]]
    kafka: tuple[str, int] | None = None
    """(host, port) at which Kafka clients reach the sender."""
    leads: dict[bytes, dict[int, int]] = {}
    """What the sender leads: topic id -> partition -> term. It is complete in the first message of a
    connection, and news afterwards."""
    kafka_others: dict[int, tuple[str, int]] = {}
    """Where Kafka clients reach the others that the sender knows, in the first message of a connection. Some
    of them may be down, and a new broker has never heard them."""
    relayed: dict[int, Leads] = {}
    """From a voter of the metadata: by broker id, for those that have no connection to that broker."""

    api: ClassVar[int] = 30


class RaftMessages(Struct, frozen=True):
    """One-way: Raft messages for replicas of the receiving broker, encoded by
    ``raftlog.broker.replication.message_codec``; the payload has the entries of each AppendRequest, in order,
    with these ``lengths``."""

    messages: list[Any]
    lengths: list[int]

    api: ClassVar[int] = 31


OFTEN: Final = 0
CALMLY: Final = 1
RARELY: Final = 2
NEVER: Final = 3
"""Paces of heartbeats: one in each heartbeat interval, two or one in each election timeout, and none."""


class BrokerHeartbeat(Struct, frozen=True):
    """One-way, at a steady pace: this broker is alive, and so are its replicas except those named (replica
    ids). Quiet groups rely on it."""

    retired: list[int] = []
    full: bool = False
    """Its device is full: it should not lead if another replica can."""
    sent_ms: int = 0
    """All that the sender had to send by then, by its own clock, is sent. 0: it does not say."""
    answered_ms: int = 0
    """The newest ``sent_ms`` of the receiver such that all that came before it is answered, or never will
    be."""
    wanted: int = OFTEN
    """At which pace the sender needs the receiver's heartbeats."""
    pause_ms: int = 0
    """The next one may come so much later than after a heartbeat interval."""
    is_transient: bool = False
    """Its node may be taken away at any time."""
    away: list[int] | None = None
    """From a voter of the metadata: the brokers that it cannot reach."""

    api: ClassVar[int] = 32
