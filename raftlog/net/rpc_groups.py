"""The requests and responses of consumer groups and their offsets."""

from typing import Final

from raftlog.net.rpc import NO_POINT, POINT_IF_POSSIBLE, Empty, PointWanted, Request, Struct
from raftlog.net.rpc_records import CommittedBefore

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
