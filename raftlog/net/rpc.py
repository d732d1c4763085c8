"""The core RPC requests and responses, with their API numbers (``catalogue`` lists them all).

A request is a msgspec struct (the *header*). Bulk data follows as a *payload* that is not decoded in transit:
record batches in Produce, and contiguous encoded log entries in Fetch and Raft messages. Structs are encoded
as msgpack arrays. New fields are added at the end with defaults, so that messages from older peers still
decode.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, ClassVar, Final, Generic, Protocol, TypeVar

import msgspec

from raftlog.model.consents import BlockedRange
from raftlog.model.losses import Loss
from raftlog.model.volume import Volume

RPC_VERSION_MIN: Final = 2
"""All releases of 1.x speak only version 1, so the handshake rejects their clients and brokers."""
RPC_VERSION_MAX: Final = 2
HEADER_BYTES_MAX: Final = 4 << 20
ITEMS_MAX: Final = 100_000
"""The maximum number of partitions, names, tasks and offset ranges in one request from a user.

``HEADER_BYTES_MAX`` limits the size of such a request, not counting its records.
"""

R = TypeVar("R", bound=msgspec.Struct)


class Struct(msgspec.Struct, frozen=True, array_like=True):
    """The base class of everything that is sent in a message header."""


class Request(Struct, Generic[R], frozen=True):
    """The base class of requests. ``api`` is the request's API number, and ``response`` is the type of its
    response.
    """

    api: ClassVar[int]
    response: ClassVar[type[Struct]]


class Empty(Struct, frozen=True):
    """A response without content."""


class PointWanted(Struct, frozen=True):
    """The options for the restore point (a backup in the archive) that is taken before a request deletes
    something. They have no effect if the cluster has no archive.
    """

    wait_ms: int = 6000
    """How long the request waits for its restore point. With 0, no restore point is taken. Values above the
    default are treated as the default.
    """
    is_required: bool = False
    """If True and the wait ends without a restore point, the request fails with NoRestorePoint."""
    is_always_new: bool = False
    """If True, every deletion of a topic's old records takes a new restore point. By default, such deletions
    take at most one restore point an hour for each topic.
    """


NO_POINT: Final = PointWanted(0)
POINT_IF_POSSIBLE: Final = PointWanted()


class WireError(Struct, frozen=True):
    """An error inside a response (see ``raftlog.errors.from_wire``)."""

    name: str
    message: str
    details: dict[str, Any] = {}


# -- produce and fetch ---------------------------------------------------------------------------------------


class Produced(Struct, frozen=True):
    """The result of producing one batch: its offset and append time, or an error."""

    base_offset: int
    timestamp_ms: int
    """The leader's time when it appended the batch (Kafka's log append time). The records keep their own
    timestamps.
    """
    log_start: int = 0
    error: WireError | None = None
    """The error, if the batch was not appended or its outcome is unknown."""


class ProduceResponse(Struct, frozen=True):
    """The response to a ProduceRequest. It may be sent in parts, so that committed batches need not wait for
    slower ones.
    """

    batches: list[Produced]
    numbers: list[int] = []
    """Says which batches this partial response answers, as zero-based positions in the ProduceRequest.

    The last part has an empty list, and answers all remaining batches in order.
    """


class CommittedBefore(Struct, frozen=True):
    """Tells a partition that the producer's previous transaction has committed (see
    ``raftlog.broker.coordinators.transaction_coordinator``).
    """

    epoch: int
    coordinator_epoch: int


class ProducePartition(Struct, frozen=True):
    """The destination partition of one batch."""

    topic_id: bytes
    partition: int
    before: CommittedBefore | None = None


class ProduceRequest(Request[ProduceResponse], frozen=True):
    """Appends record batches to partitions.

    The payload holds one batch for each item of ``partitions``, concatenated. The batches are appended in
    this order, and each gets its own result. With acks=0 the request is sent one-way. If a request with a
    single batch is rejected, the response is the error itself.
    """

    partitions: list[ProducePartition]
    lengths: list[int] = []
    """The size in bytes of each batch except the last, which takes up the rest of the payload."""
    acks: int = -1
    counted: bool = False
    """True if the record count in each batch comes from the client's own encoder, so that the broker need not
    count.

    Otherwise the broker counts the records itself (``record.record_count``).
    """

    api = 10
    response = ProduceResponse


READ_UNCOMMITTED: Final = 0
READ_COMMITTED: Final = 1
"""The isolation level that reads up to the last stable offset, and excludes records of aborted or open
transactions.
"""


class FetchPartition(Struct, frozen=True):
    topic_id: bytes
    partition: int
    offset: int
    last_term: int = -1
    """The term of the last record read, which is used to detect log truncation. The value is -1 if it is
    unknown.
    """
    bytes_max: int = 1 << 20


class RemovedTombstones(Struct, frozen=True):
    """Lets a reader of a compacted partition tell whether it may have missed a deletion."""

    end: int
    """The offset after the newest tombstone that compaction has removed, or 0 if it has removed none."""
    unneeded_below: int
    """A reader that starts now does not need the tombstones below this offset. Compaction has already removed
    the values that those tombstones delete, so the reader can never see the values.
    """


class FetchedPartition(Struct, frozen=True):
    error: WireError | None
    committed: int
    """The high watermark, which is the offset after the last committed record."""
    log_start: int
    length: int
    """The number of payload bytes that hold this partition's log entries. Partitions appear in the order of
    the request.
    """
    last_stable: int = -1
    """The last stable offset, which is the first offset of the oldest open transaction. A READ_COMMITTED
    request may read up to it.
    """
    aborted: list[tuple[int, int, int]] = []
    """For READ_COMMITTED requests, the (producer id, first offset, marker offset) of each aborted transaction
    that overlaps the returned records. The reader must skip that producer's batches between the two offsets.
    """
    tombstones: RemovedTombstones | None = None
    """Says up to which offset compaction has removed tombstones. The value is None if the requested offset is
    beyond the compacted records.
    """


class FetchResponse(Struct, frozen=True):
    partitions: list[FetchedPartition]
    numbers: list[int] | None = None
    """Tells the client which partition each item of ``partitions`` belongs to, in an incremental fetch
    session (KIP-227).

    Each number is the id that the client gave the partition when it added it to the session. Without a
    session the value is None, and ``partitions`` lists all requested partitions in order.
    """


class FetchRequest(Request[FetchResponse], frozen=True):
    """Fetches records, waiting up to ``wait_ms`` until any partition has something to return.

    The log entry that contains ``offset`` is returned whole, so the first entry may begin below ``offset``.
    At least one batch is returned, even if it is larger than ``bytes_max``.

    In a fetch session (KIP-227), a request lists only the partitions to add to the session. The broker keeps
    each partition in the session until it has returned something for that partition. A session belongs to its
    connection and ends with it. A new request in the session ends the wait of the previous one.
    """

    wait_ms: int
    bytes_max: int
    partitions: list[FetchPartition]
    isolation: int = READ_UNCOMMITTED
    """The isolation level. A fetch session keeps the level of its first request."""
    session: int = 0
    """The id of the fetch session, or 0 for no session. The client chooses it, and it is unique on the
    connection. A broker whose release does not support sessions responds as if it were 0.
    """
    first: int = 0
    """The id that the first item of ``partitions`` gets in the fetch session. The following items get
    consecutive ids.

    Later requests and responses in the session refer to partitions by these ids. The client never reuses an
    id.
    """
    forget: list[int] | None = []
    """The partitions to remove from the fetch session, by the ids that the client gave them (see ``first``).

    None removes all partitions, before those in ``partitions`` are added.
    """

    api = 11
    response = FetchResponse


OFFSET_LATEST: Final = -1
OFFSET_EARLIEST: Final = -2
OFFSET_ID_CHECKSUMS: Final = -100
"""Asks for the offset from which task ids have a checksum. The first query sets it to the partition's end."""


class OffsetQuery(Struct, frozen=True):
    topic_id: bytes
    partition: int
    timestamp_ms: int
    """The query finds the first record whose timestamp is at least this value. OFFSET_LATEST,
    OFFSET_EARLIEST and OFFSET_ID_CHECKSUMS are also accepted.
    """


class OffsetAnswer(Struct, frozen=True):
    error: WireError | None
    offset: int
    timestamp_ms: int
    """The timestamp of the record that a lookup by time found, or -1 otherwise."""
    committed_end: int = -1
    """If ``offset`` is the end of the partition, the offset up to which a consumer must read to get every
    committed record. It exceeds the last stable offset if an open transaction holds back such records.
    """


class ListOffsetsResponse(Struct, frozen=True):
    answers: list[OffsetAnswer]


class ListOffsetsRequest(Request[ListOffsetsResponse], frozen=True):
    """Looks up offsets by timestamp. With READ_COMMITTED, OFFSET_LATEST returns the last stable offset."""

    queries: list[OffsetQuery]
    isolation: int = READ_UNCOMMITTED

    api = 12
    response = ListOffsetsResponse


class ArchivedVolumesResponse(Struct, frozen=True):
    archive: str = ""
    """The URL of the cluster's folder in its archive, or an empty string if the cluster has no archive."""
    volumes: tuple[Volume, ...] = ()
    volumes_end: int = 0
    """The offset up to which the partition's records are in volumes, archived or not. In a compacted topic,
    compaction has reached at most this offset.
    """


class ArchivedVolumesRequest(Request[ArchivedVolumesResponse], frozen=True):
    """Asks a partition's leader which volumes (record files in the archive) hold the offsets from ``start``
    to ``end``.

    The volumes in the response are consecutive, and the first one contains ``start``. If there are thousands,
    only the first ones are returned.
    """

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
    """The broker's state as the responding broker sees it: "alive", "draining" or "lost"."""
    pid: int = 0
    kafka: str = ""
    """The broker's "host:port" for Kafka clients, or an empty string if it has none or that is not
    known yet.
    """
    pod: str = ""
    """The name of the broker's Kubernetes pod, or an empty string if it has none or that is not known."""
    worker_group: str = ""
    """The Ray worker group of the broker's node, or an empty string if it has none or that is not known."""


class PartitionRow(Struct, frozen=True):
    replicas: list[int]
    """The broker ids of the replicas, with the preferred leader first."""
    leader: int = -1
    """The leader's broker id as far as the responding broker knows, or -1 if it is unknown."""
    term: int = 0
    replica_ids: list[int] = []
    leaving: list[int] = []
    """The ids of the brokers whose replicas are being removed. One of them may be the leader until the
    removal is complete.
    """


class TopicRow(Struct, frozen=True):
    name: str
    topic_id: bytes
    partitions: list[PartitionRow]
    config: dict[str, Any]
    internal: bool = False
    is_restoring: bool = False
    restored_from: bytes = b""
    """If the topic is a restored copy, the id of the original."""
    created_version: int = 0
    """The first version of the metadata that has the topic, or 0 if that is unknown."""


class MetadataResponse(Struct, frozen=True):
    cluster_id: str
    brokers: list[BrokerRow]
    topics: list[TopicRow]
    unknown_topics: list[str]
    version: int
    """The applied index of the metadata group on the responding broker. Clients keep the metadata with the
    highest version.
    """
    metadata_leader: int = -1
    """The id of the broker that leads the metadata group, and therefore creates topics. The value is -1 if it
    is unknown.
    """
    metadata_term: int = 0
    state: int = 0
    """A counter that increases whenever a topic or a leader changes on the responding broker.

    The client sends it back as ``MetadataRequest.seen``, so that the broker can omit unchanged metadata.
    """
    refused: dict[str, WireError] = {}
    """The error for each requested topic that the client is not allowed to see. The error does not reveal
    whether the topic exists.
    """


class MetadataRequest(Request[MetadataResponse], frozen=True):
    """Requests the brokers and the given topics. ``topics`` is a list of names, or None for all topics."""

    topics: list[str] | None = None
    seen: int = 0
    """The change counter (``MetadataResponse.state``) that the client last received for this request on this
    connection.

    If the broker's counter still has this value, the metadata is unchanged, and the response lists no topics.
    """
    without_brokers: bool = False
    """True if the response need not list the brokers, because the client gets them from another broker."""
    activity: int = 0
    """FINISHED or STILL_READING (``raftlog.net.activity``), or 0 if the client has nothing to report."""
    among: list[str] | None = None
    """If ``topics`` is None, lists only the topics with these names. Unlike a request by name, this neither
    creates an internal topic nor counts as a denial.
    """

    api = 13
    response = MetadataResponse


class CreateTopicResponse(Struct, frozen=True):
    topic: TopicRow
    version: int
    created: bool


class CreateTopicRequest(Request[CreateTopicResponse], frozen=True):
    """Asks the metadata leader to create a topic. A ``replication_factor`` of 0 means "auto", which is min(3,
    brokers).
    """

    name: str
    partitions: int
    replication_factor: int
    config: dict[str, Any]
    exist_ok: bool = False
    assignment: tuple[tuple[int, ...], ...] = ()
    """The broker ids for each partition, with the preferred leader first. If this is empty, the least loaded
    brokers are chosen. The controller may move the replicas later.
    """
    is_dry_run: bool = False
    """If True, the request is checked and rejected as usual, but changes nothing."""

    api = 14
    response = CreateTopicResponse


class DeleteTopicResponse(Struct, frozen=True):
    version: int


class DeleteTopicRequest(Request[DeleteTopicResponse], frozen=True):
    name: str
    topic_id: bytes = b""
    """The id of the topic to delete, so that a delayed request cannot delete a newer topic of the same name.
    If it is empty, any topic of that name is deleted.
    """
    point: PointWanted = POINT_IF_POSSIBLE

    api = 15
    response = DeleteTopicResponse


class InitProducerResponse(Struct, frozen=True):
    producer_id: int
    epoch: int


class InitProducerRequest(Request[InitProducerResponse], frozen=True):
    """Requests a producer id that has never been used, from a block that the metadata group allocated to this
    broker.
    """

    transactional_id: str | None = None

    api = 16
    response = InitProducerResponse


class MetadataCommandResponse(Struct, frozen=True):
    result: Any
    version: int


class MetadataCommandRequest(Request[MetadataCommandResponse], frozen=True):
    """Changes the metadata. The controller and brokers send this to the metadata leader.

    The payload is one encoded command of ``raftlog.state.metadata``.
    """

    api = 17
    response = MetadataCommandResponse


class JoinResponse(Struct, frozen=True):
    broker_id: int
    metadata_replica: int
    """The id of the new broker's replica of the metadata group."""
    initial_members: tuple[tuple[int, int], ...]
    """The (broker id, replica id) of each initial voter of the metadata group."""
    addresses: dict[int, tuple[int, str, int]]
    """Maps each broker id to that broker's (incarnation, host, port)."""


class JoinRequest(Request[JoinResponse], frozen=True):
    """Adds a process with an empty data directory to the cluster as a new broker. Any broker forwards this
    request.
    """

    disk_id: bytes
    """16 random bytes that identify the data directory. A repeated request with the same bytes returns the
    same broker id.
    """
    node_id: str
    zone: str
    level: int
    """The newest feature level that the joining broker's release supports."""

    api = 19
    response = JoinResponse


class UpgradeResponse(Struct, frozen=True):
    level: int
    """The cluster's feature level after the request."""
    known: dict[int, int]
    """Maps each broker id to the newest feature level that its release supports."""


class UpgradeRequest(Request[UpgradeResponse], frozen=True):
    """Asks the metadata leader to raise the cluster's feature level, which cannot be lowered again.

    If ``level`` is 0, the newest level that every broker supports is used.
    """

    level: int = 0

    api = 20
    response = UpgradeResponse


# -- status --------------------------------------------------------------------------------------------------


UNREACHABLE: Final = "unreachable"
PROBING: Final = "probing"
SNAPSHOT_WAITS: Final = "snapshot waits"
SNAPSHOT: Final = "snapshot"
READING: Final = "reading"
SENDING: Final = "sending"
"""One of the values of ``FollowerRow.state``: the leader is sending entries to the lagging follower.

The constants above are the other values.
"""


class FollowerRow(Struct, frozen=True):
    """The status of a lagging follower, as its leader sees it."""

    broker: int
    state: str
    behind: int
    """The number of committed entries that the follower has not acknowledged, or -1 if it has acknowledged
    nothing to this leader.
    """
    is_new: bool = False
    """True if the follower is a new replica that does not vote yet."""
    in_flight_bytes: int = 0
    snapshot_sent: int = 0
    snapshot_bytes: int = 0


class ReplicaRow(Struct, frozen=True):
    """The status of one replica, as its own broker sees it."""

    topic: str
    partition: int
    replica_id: int
    role: str
    term: int
    leader: int
    """The leader's broker id, or -1 if it is unknown."""
    start_offset: int
    end_offset: int
    """The offset after the last record in the log, whether that is committed or not."""
    committed_offset: int
    last_index: int
    commit_index: int
    applied_index: int
    durable_index: int
    voters: list[int]
    lagging: list[int] = []
    """On a leader, the ids of the brokers whose replicas are not up to date."""
    fault: str = ""
    """Why the replica is out of service, or an empty string if it is in service."""
    markers: int = 0
    """The number of offsets that hold no record, because they are transaction markers or were removed by
    compaction.
    """
    clean_bytes: int = 0
    """The size in bytes of the records that the last compaction kept."""
    dirty_bytes: int = 0
    """In a compacted topic, the bytes written since the last compaction."""
    size_bytes: int = 0
    """The size of the log on disk, in bytes."""
    missing: list[tuple[int, int]] = []
    """The [start, end) offset ranges of records that are damaged or lost on this replica, and that no other
    replica has.
    """
    followers: Sequence[FollowerRow] = ()
    """On a leader, the details of each follower in ``lagging``."""
    forgets_task_ids: bool = False
    """True if this replica leads a partition that has to forget the ids of finished tasks early."""
    listed_volumes: int = 0
    """The number of entries in the partition's list of volume files. A bundle (a group of many volume files)
    counts as one entry.
    """
    has_overdue_transaction: bool = False
    """True if this replica is the leader, and its partition has a transaction that has been open for much
    longer than the maximum transaction timeout.
    """
    once_ids: int = 0
    """In a partition of ``__transactions``, the number of ids of ``log.once``."""
    once_ids_max: int = 0
    """How many of those ids the partition may hold."""
    blocked: Sequence[BlockedRange] = ()
    """The damaged ranges that this replica keeps until they can be read, or their loss is accepted."""
    accepted: Sequence[tuple[int, int]] = ()
    """The [start, end) offset ranges of the partition whose loss a user has accepted."""
    archive_faults: Sequence[tuple[int, int]] = ()
    """The [start, end) offset ranges that reads have found missing or damaged in the archive."""
    drained_brokers: Sequence[int] = ()
    """If the replica has a fault, the ids of the cluster's drained brokers, whose copies can be given up."""
    held_back: int = 0
    """The number of offsets from the first open transaction to the newest committed record behind it."""
    held_back_ms: int = 0
    """For how long that transaction has held back committed records."""
    bytes_awaiting_room: int = 0
    """The size of the new replicas that the partition needs, and for which no broker has room. The broker
    repeats what the controller last told it.
    """
    waits_for: str = ""
    """What has to happen before ``fault`` ends. See ``raftlog.model.replica_faults``."""
    awaited_brokers: Sequence[int] = ()
    """The ids of the brokers that are down, and that may have the replica's damaged records."""


class StartObstacle(Struct, frozen=True):
    """A fault of a node that keeps a broker from starting there."""

    reason: str
    broker_id: int | None = None
    """The broker that fails to start, or None if raftlog cannot tell whose data the node holds."""


class FormerDataRow(Struct, frozen=True):
    """Describes records that an earlier cluster has left on its disks, and that the current cluster lacks.
    See ``FormerDataDescription``.
    """

    cluster_id: str
    folders: list[str]
    partitions: int
    ranges: list[tuple[str, int, int, int]]
    doubt: str = ""


class RemovedFolderRow(Struct, frozen=True):
    """The folder that a removed broker has left on its node. See ``RemovedFolderDescription``."""

    broker_id: int
    folder: str
    size_bytes: int


class BrokerStatusResponse(Struct, frozen=True):
    broker: BrokerRow
    replicas: list[ReplicaRow]
    clients: list[str]
    """The client ids of the connected clients."""
    version: str
    started_ms: int
    totals: dict[str, int] = {}
    """The broker's counters since it started (``raftlog.telemetry.counters``)."""
    storage_fault: str = ""
    """Why the broker cannot write to its disk, or an empty string if it can."""
    free_bytes: int = -1
    """The free bytes on the broker's device, or -1 if that is unknown."""
    certificate_expires_ms: int = 0
    """When the broker's certificate file expires, or 0 if it has none."""
    archive_fault: str = ""
    """Why the broker could not write to the archive. The string is empty if it could, or if there is no
    archive.
    """
    unsaved_s: int = -1
    """How many seconds the archive lags behind the acknowledged writes, as far as the broker knows.

    The value is -1 if the cluster has no archive.
    """
    left_out: int = 0
    """The number of partitions whose newest records are missing from the archive because they have no
    leader.
    """
    archive_taken_by: str = ""
    """The id of another cluster that has taken over the archive, or an empty string if none has."""
    archive_missing: list[str] = []
    """The objects that the broker knows to be missing from the archive."""
    archive_rewritten: list[str] = []
    """The archive objects that were missing and have been rewritten within the last hour."""
    archive_unremoved: str = ""
    """The error that prevents deleting obsolete objects from the archive, or an empty string if deleting
    works.
    """
    archive: str = ""
    """The URL of the cluster's folder in the archive."""
    archive_claimed_s: int = -1
    """The seconds since the cluster last recorded in the archive that it is running, or -1 if that is
    unknown.
    """
    knows_no_cut: bool = False
    """True if the broker has seen no cluster snapshot (cut) saved to the archive since it started.

    The broker then does not know the archive's true lag, and ``unsaved_s`` counts from the broker's start.
    """
    disk_wait_ms: int = 0
    """How long the broker's oldest pending append has been waiting for the disk."""
    controller_silent_s: int = -1
    """The seconds since the broker last received a request from a controller, or -1 if it never has."""
    settings: dict[str, Any] | None = None
    """The broker's explicitly configured settings, with possible secrets removed from addresses. The value is
    None if the broker does not report them.
    """
    nodes_without_brokers: dict[str, list[str]] = {}
    """Maps each reason why a Ray node runs no broker to the shortened ids of the nodes to which it applies.

    The broker repeats what the controller last told it.
    """
    disk_full_in_s: int = -1
    """The seconds until the broker's disk is full at the recent rate, or -1 if it is not filling."""
    mixed_partitioners: list[str] = []
    """The topics whose producers send the same key to different partitions."""
    losses: list[Loss] | None = None
    """The unacknowledged reports of lost or skipped data. The value is None unless this broker is the
    metadata leader.
    """
    client_certificates: list[tuple[str, int, bool]] = []
    """The certificates that clients have recently presented, as (user, expiry time, whether a connection
    that has presented it is still open).
    """
    former_data: list[FormerDataRow] = []
    """The data of earlier clusters that is still on the nodes' disks, as the controller last reported it."""
    restoring: dict[str, str] = {}
    """Maps each topic that is still being restored to the shell command that finishes its restore."""
    archive_held_bytes: int = 0
    """The number of bytes in the archive that are kept only because restore points need them. Each broker
    counts a part of the archive, so the total is the sum over all brokers.
    """
    archive_oldest_time_ms: int = 0
    """The time of the oldest restore point. Only the leader of the metadata reports it."""
    removed_folders: list[RemovedFolderRow] = []
    """The data folders that removed brokers have left on the nodes, as the controller last reported them."""
    alive_brokers: list[int] = []
    """The ids of the other brokers that this one knows to be running."""
    read_fault: str = ""
    """The reason why the broker cannot read from its disk, or an empty string if it can."""
    scrub_age_s: int = -1
    """The seconds since the broker last finished scrubbing its disk, or -1 if it does not report that."""
    background_failures: list[str] = []
    """A phrase for each kind of background work that an unexpected exception has stopped or interrupted."""
    is_disk_full: bool = False
    """True if ``storage_fault`` is a full disk, rather than a failed one."""
    start_obstacles: list[StartObstacle] = []
    """The faults that keep brokers from starting, as the controller last reported them."""
    archive_checked_s: int = -1
    """Seconds since this broker last checked its files in the archive, or -1 if it has not done so yet."""


class BrokerStatusRequest(Request[BrokerStatusResponse], frozen=True):
    """Requests the status of a broker and of its replicas of the named ``topics``.

    None selects all replicas, including that of the metadata group. An empty list selects no replicas.
    """

    topics: list[str] | None = None

    api = 18
    response = BrokerStatusResponse


# -- groups --------------------------------------------------------------------------------------------------

# All group requests go to the leader of the ``__groups`` partition (topic_id, partition) to which the group's
# name hashes.

JOIN_EPOCH: Final = 0
LEAVE_EPOCH: Final = -1
NO_MEMBER: Final = ""


class SilentOwner(Struct, frozen=True):
    """A member that owns partitions of another member's topics, and has not shown that it is alive."""

    member_id: str
    client_id: str
    host: str
    session_timeout_ms: int
    partitions: dict[str, tuple[int, ...]]
    """The partitions of those topics that the member has, or is about to get, by topic name."""
    is_away: bool
    """True for a static member that has left, and keeps its partitions for the case that it returns."""


class GroupHeartbeatResponse(Struct, frozen=True):
    member_epoch: int
    """The epoch that the member must use in offset commits from now on. LEAVE_EPOCH confirms that the member
    has left as requested.
    """
    revision: int
    """The revision number of the assignment. The member echoes it once it has applied the assignment."""
    assigned: dict[bytes, tuple[int, ...]] | None
    """All partitions that are assigned to the member, by topic id. The value is None if the assignment has
    not changed.
    """
    heartbeat_ms: int
    """The member must send its next heartbeat within this time."""
    in_place: bool = True
    """True if the consumer group's rebalance is complete for this member.

    The member then has all the partitions intended for it, and neither it nor another member still has to
    release any. An empty assignment is complete only once the partitions' owners have shown that they are
    alive. The default is True, because older coordinators do not send the field.
    """
    silent_owners: tuple[SilentOwner, ...] = ()
    """The owners that have not answered the request's ``roll_call``, beginning with those that are not away.
    A long list is truncated.
    """


class GroupHeartbeatRequest(Request[GroupHeartbeatResponse], frozen=True):
    """Joins a consumer group (JOIN_EPOCH), stays in it, or leaves it (LEAVE_EPOCH), as in KIP-848.

    Every heartbeat carries the member's full desired state, so lost, late or duplicated heartbeats are
    harmless.
    """

    topic_id: bytes
    partition: int
    group_id: str
    member_id: str
    """A unique id that the client chooses anew each time it joins."""
    member_epoch: int
    """The member epoch from the latest response."""
    revision: int
    """The revision of the latest assignment that the member has applied. It no longer reads or commits any
    partitions outside that assignment.
    """
    topics: tuple[str, ...]
    """The sorted names of the subscribed topics."""
    session_timeout_ms: int
    rebalance_timeout_ms: int
    client_id: str = ""
    assignor: str = "uniform"
    """The partition assignor. The group uses the assignor of its newest member."""
    wait_ms: int = 0
    """How long the coordinator may wait for a change before it responds."""
    roll_call: int = 0
    """The number of the member's latest bounded read, or 0. When the number rises, the coordinator begins to
    wait for a new heartbeat from every other owner of the member's topics.
    """

    api = 40
    response = GroupHeartbeatResponse


class GroupOffset(Struct, frozen=True):
    """A consumer group's committed offset in one partition."""

    topic_id: bytes
    partition: int
    offset: int
    """The offset of the next record to read."""
    leader_epoch: int = -1
    """The leader epoch of the last record read, or -1 if it is unknown."""
    metadata: str = ""


NOT_COMMITTED: Final = -1
"""Stands for the offset of a partition in which a group has committed none."""


class OffsetCommitRequest(Request[Empty], frozen=True):
    """Commits a consumer group's offsets.

    A member commits offsets for its own partitions. To set the offsets of a group that has no members, pass
    NO_MEMBER as ``member_id`` and LEAVE_EPOCH as ``member_epoch``.
    """

    topic_id: bytes
    partition: int
    group_id: str
    member_id: str
    member_epoch: int
    offsets: list[GroupOffset]
    order: int = 0
    """A sequence number that increases with each commit from the member's client, or 0 if the client sends
    none.

    After a reconnect, a resent older commit may arrive after a newer one. The number lets the coordinator
    tell such a stale commit from a deliberate rewind.
    """
    point: PointWanted = NO_POINT
    """Whether to take a restore point before committing the offsets. Clients request a restore point only
    when they reset a group's offsets.
    """
    expected: list[int] | None = None
    """For a reset that was previewed, the offset that each item of ``offsets`` replaces, or NOT_COMMITTED.
    The request is rejected if the group has committed another one since.
    """

    api = 41
    response = Empty


class OffsetFetchResponse(Struct, frozen=True):
    offsets: list[GroupOffset]
    """The committed offsets. Partitions without one are omitted."""


class OffsetFetchRequest(Request[OffsetFetchResponse], frozen=True):
    """Requests a group's committed offsets. ``partitions`` lists (topic id, partition) pairs, or is None for
    all partitions.
    """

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
    """The member's state: "stable", "unrevoked" (it has to release partitions) or "unreleased" (it is waiting
    for other members to release some).
    """
    topics: tuple[str, ...]
    assigned: dict[bytes, tuple[int, ...]]
    target: dict[bytes, tuple[int, ...]]


class GroupRow(Struct, frozen=True):
    group_id: str
    state: str
    """The group's state: "empty", "reconciling" or "stable"."""
    epoch: int
    assignor: str
    members: list[MemberRow]
    offsets: list[GroupOffset]
    pending: list[tuple[bytes, int]] = []
    """The (topic id, partition) pairs for which an open transaction has pending offsets."""
    protocol: str = "consumer"
    """The group protocol: "consumer" (KIP-848) or "classic". In a classic group the members assign the
    partitions themselves, and ``assignor`` is the one that they have chosen.
    """
    is_partial: bool = False
    """Whether the group also reads topics that the user may not see, which this row omits."""


class DescribeGroupsResponse(Struct, frozen=True):
    groups: list[GroupRow]
    """The requested groups. Unknown groups are omitted."""


class DescribeGroupsRequest(Request[DescribeGroupsResponse], frozen=True):
    """Describes the named ``groups``. With None, it describes all groups of this coordinator partition,
    without their offsets.
    """

    topic_id: bytes
    partition: int
    groups: list[str] | None = None

    api = 43
    response = DescribeGroupsResponse


class DeleteGroupRequest(Request[Empty], frozen=True):
    """Deletes a group that has no members, together with its offsets."""

    topic_id: bytes
    partition: int
    group_id: str
    point: PointWanted = POINT_IF_POSSIBLE

    api = 44
    response = Empty


class StageOffsetsRequest(Request[Empty], frozen=True):
    """Adds offsets that take effect when the transaction of (producer_id, producer_epoch) commits, like
    Kafka's TxnOffsetCommit.

    The group must already have been added to the transaction.
    """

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
    """The commit's sequence number, which detects stale retries as in OffsetCommitRequest."""
    transactional_id: str = ""
    """The producer's transactional id, which is used to find its transaction coordinator."""

    api = 45
    response = Empty


class DeleteOffsetsRequest(Request[Empty], frozen=True):
    """Deletes a group's committed offsets for the given (topic id, partition) pairs.

    Offsets are kept in topics to which a member is subscribed.
    """

    topic_id: bytes
    partition: int
    group_id: str
    partitions: list[tuple[bytes, int]]
    point: PointWanted = NO_POINT

    api = 46
    response = Empty


class KeepOffsetsRequest(Request[Empty], frozen=True):
    """Exempts a group's committed offsets from expiry, for as long as their topics and the group exist.

    A missing group is created.
    """

    topic_id: bytes
    partition: int
    group_id: str

    api = 47
    response = Empty


class OneWay(Protocol):
    """A message that gets no response. Its class must be listed in ``catalogue.ONE_WAY``."""

    @property
    def api(self) -> int:
        """The message's API number."""


# -- between brokers -----------------------------------------------------------------------------------------


class BrokerLeaderships(Struct, frozen=True):
    """A broker's Kafka address and the partitions that it leads, as relayed by another broker."""

    incarnation: int
    kafka: tuple[str, int]
    """The (host, port) at which Kafka clients reach this incarnation of the broker."""
    leads: dict[bytes, dict[int, int]]
    """The partitions that the broker leads, as a map from topic id and partition to the term."""


class Addresses(Struct, frozen=True):
    """A one-way message with broker addresses and, for Kafka clients, partition leaders.

    ``brokers`` maps a broker id to (incarnation, host, port). The highest incarnation (broker epoch) wins.
    """

    brokers: dict[int, tuple[int, str, int]]
    kafka: tuple[str, int] | None = None
    """The (host, port) at which Kafka clients reach the sender."""
    leads: dict[bytes, dict[int, int]] = {}
    """The partitions that the sender leads, as a map from topic id and partition to the term. The first
    message on a connection lists all of them, and later messages list only changes.
    """
    kafka_others: dict[int, tuple[str, int]] = {}
    """The Kafka addresses of all other brokers that the sender knows. They are sent in the first message on a
    connection, because a new broker cannot ask brokers that are down for their addresses.
    """
    relayed: dict[int, BrokerLeaderships] = {}
    """Updates from other brokers, by broker id. A metadata voter relays them to recipients that have no
    connection to those brokers.
    """
    your_journal_synced: int = 0
    """The last ``journal_synced`` that the sender has received from the recipient, or 0 if there is none. It
    is sent in the first message on a connection.
    """
    pod: tuple[str, str] | None = None
    """The sender's pod and worker group. Only the first message on a connection has them."""
    your_incarnation: int = 0
    """The incarnation (broker epoch) in which the recipient has reported ``your_journal_synced``."""

    api: ClassVar[int] = 30


class RaftMessages(Struct, frozen=True):
    """A one-way message that carries Raft messages for replicas on the receiving broker.

    ``raftlog.broker.replication.message_codec`` does the encoding. The payload holds the entries of each
    AppendRequest in order, and ``lengths`` gives their sizes.
    """

    messages: list[Any]
    lengths: list[int]

    api: ClassVar[int] = 31


HEARTBEAT_RATE_FULL: Final = 0
HEARTBEAT_RATE_REDUCED: Final = 1
HEARTBEAT_RATE_MINIMAL: Final = 2
NEVER: Final = 3
"""The heartbeat rate at which one broker sends no heartbeats to another.

The other rates are FULL (once per heartbeat interval), REDUCED (twice per election timeout) and MINIMAL (once
per election timeout).
"""


RELUCTANCE_DAMAGE: Final = 1
"""The broker has a damaged segment, in any of its partitions."""
RELUCTANCE_RELAPSE: Final = 2
"""The broker's disk works now, but its reads have hung more than once lately."""


class BrokerHeartbeat(Struct, frozen=True):
    """A periodic one-way message which says that the sending broker and its replicas are alive.

    The replicas listed in ``retired`` are the exception. Quiesced (idle) Raft groups rely on this message
    instead of sending their own heartbeats.
    """

    retired: list[int] = []
    full: bool = False
    """True if the sending broker's disk is full or has trouble reading, so that the broker should not lead
    any partition.
    """
    sent_ms: int = 0
    """The time, on the sender's clock, up to which the sender has sent all messages that were due.

    The receiver echoes it in ``answered_ms`` of a later heartbeat.
    """
    answered_ms: int = 0
    """Acknowledges one of the receiver's earlier heartbeats, by echoing its ``sent_ms``.

    The sender has handled every message that arrived before that heartbeat. The receiver can therefore stop
    waiting for responses to those messages.
    """
    wanted: int = HEARTBEAT_RATE_FULL
    """The rate at which the sender needs heartbeats from the receiver."""
    pause_ms: int = 0
    """How much later than the normal heartbeat interval the sender's next heartbeat may come, because it uses
    a lower rate.

    The receiver does not count this time as silence.
    """
    is_transient: bool = False
    """True if the sender's node may be preempted at any time."""
    away: list[int] | None = None
    """The brokers that the sender cannot reach, or None if the sender is not a metadata voter."""
    journal_synced: int = 0
    """The position up to which the sender's journal (WAL) is synced, or 0 if it is not reported."""
    reluctance: int = 0
    """If not 0, the sender's disk works, but the sender should lead only if no better broker can. A higher
    value means a worse leader.
    """
    is_out_of_space: bool = False
    """True if the sender's disk is full. Unlike ``full``, this is not set for trouble with reading."""

    api: ClassVar[int] = 32
