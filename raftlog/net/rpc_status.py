"""The request for a broker's status, and the rows of its response."""

from collections.abc import Sequence
from typing import Any, Final

from raftlog.model.consents import BlockedRange
from raftlog.model.losses import Loss
from raftlog.net.rpc import Request, Struct
from raftlog.net.rpc_metadata import BrokerRow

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
