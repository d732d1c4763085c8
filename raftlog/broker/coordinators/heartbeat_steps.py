"""Applies the heartbeats of one decision to a KIP-848 group, whose partitions are then assigned only once.

A decision has three steps. :func:`admit` validates each heartbeat, and changes the group's members and their
subscriptions. The coordinator then assigns the partitions, if any heartbeat needs that. :func:`advance`
finally moves each sender towards its target assignment. ``group_coordinator.py`` describes the protocol.
"""

from collections.abc import Hashable
from dataclasses import dataclass
from enum import Enum, auto
from typing import Final, NamedTuple

import msgspec

from raftlog.broker.coordinators.assignors import ASSIGNORS
from raftlog.broker.coordinators.group_offsets import check_id, refusal, stale_member_error
from raftlog.broker.coordinators.group_update import GroupUpdate
from raftlog.broker.coordinators.topic_patterns import check_patterns
from raftlog.errors import ConfigError
from raftlog.net.rpc_groups import JOIN_EPOCH, LEAVE_EPOCH, GroupHeartbeatRequest
from raftlog.state.groups import Key, Member, MemberState, Protocols, StaticMember, keys_of

LEAVE_STATIC_EPOCH: Final = -2
"""The member epoch with which a static member announces that it is leaving and may come back."""
MEMBERS_MAX: Final = 1_000
CLIENT_CHARS_MAX: Final = 32_767
"""The maximum length of a member's client id or instance id, as in Kafka's protocol."""
SESSION_TIMEOUT_MAX_MS: Final = 30 * 60_000
REBALANCE_TIMEOUT_MAX_MS: Final = 2**31 - 1
"""The longest rebalance timeout. The limit is high because some programs process one poll for days."""


@dataclass(frozen=True, slots=True)
class OwnedPartitions:
    """The partitions that a Kafka client says it owns in a heartbeat.

    The coordinator uses them to see whether the client has given up its revoked partitions. raftlog's own
    client reports that by echoing the version number of its assignment instead.

    Args:
        keys: The owned partitions, or None if they are unchanged since the previous heartbeat.
    """

    keys: frozenset[Key] | None

    def are_within_assignment(self, member: Member) -> bool:
        """Return True if the client has given up all partitions that are not in the member's assignment."""
        if self.keys is None:
            return member.state != MemberState.UNREVOKED
        return self.keys.issubset(keys_of(member.assigned))


class Heartbeat(NamedTuple):
    """A heartbeat, with which a member joins, stays in or leaves a group."""

    request: GroupHeartbeatRequest
    host: str = ""
    """The member's host, shown in descriptions of the group."""
    connection: Hashable = None
    """The connection that the request arrived on. If it breaks, the member's session is shortened."""
    owned: OwnedPartitions | None = None
    """The owned partitions, which a Kafka client sends instead of a revision."""
    instance_id: str | None = None
    """The instance id, if the sender is a Kafka client's static member."""
    protocols: Protocols | None = None
    """The supported assignors, if this is the JoinGroup of a classic member (``mixed_groups.py``)."""
    wants_assignment: bool = False
    """True if the response has to contain the member's assignment even if that is unchanged."""
    is_delayed: bool = False
    """True if the heartbeat arrived earlier and is decided again. Its sender may be dead."""


class Step(Enum):
    """What a valid heartbeat does to its sender."""

    JOIN = auto()
    RECONCILE = auto()
    REPEAT = auto()
    """The heartbeat follows a lost response, or is a late duplicate. It must not release a partition."""
    LEAVE = auto()
    LEAVE_TEMPORARILY = auto()
    """A static member is away, and keeps its partitions for one session timeout."""


class Admitted(NamedTuple):
    """A valid heartbeat, and whether it has changed the group's members or their subscriptions."""

    heartbeat: Heartbeat
    step: Step
    needs_assignment: bool = False


def admit(update: GroupUpdate, heartbeat: Heartbeat) -> Admitted:
    """Validate a heartbeat, and add, change or remove its sender.

    All checks precede the first change, because the other heartbeats of the decision still use ``update``
    after an error.

    Raises:
        StaleMember: The member is unknown, or has another epoch.
        GroupRefusal: The instance id belongs to another member that has not left.
        ConfigError: The request has an invalid value, or the group is full.
    """
    request = heartbeat.request
    instance_id = heartbeat.instance_id
    # This is the static member that has the sender's instance id now, if any. It is *away* if it has left
    # temporarily and still keeps its partitions.
    holder = (
        None if instance_id is None else _check_instance(update, request, instance_id, heartbeat.protocols)
    )

    if request.member_epoch == LEAVE_EPOCH:
        is_member = request.member_id in update.members
        if is_member:
            update.drop_member(request.member_id)
        return Admitted(heartbeat, Step.LEAVE, needs_assignment=is_member)
    if holder is not None and instance_id is not None:
        if request.member_epoch == LEAVE_STATIC_EPOCH:
            update.set_static(instance_id, StaticMember(holder.member_id, is_away=True))
            return Admitted(heartbeat, Step.LEAVE_TEMPORARILY)
        # A static member that is away can come back only by joining again.
        if holder.is_away and request.member_epoch != JOIN_EPOCH:
            raise stale_member_error(request.group_id, request.member_id, update.members[holder.member_id])

    _check_heartbeat(request)
    member = update.members.get(request.member_id)
    # An invalid pattern would otherwise fail the assignment, and with it the heartbeats of other members.
    if member is None or member.topics != request.topics:
        check_patterns(request.topics)
    is_classic_request = heartbeat.protocols is not None
    if member is not None and is_classic_request != (request.member_id in update.classic_members):
        # The request uses a different group protocol than the member joined with.
        raise stale_member_error(request.group_id, request.member_id, None)
    if member is None and holder is not None:
        member = update.members[holder.member_id]
    step = _choose_step(update, member, heartbeat)

    if heartbeat.protocols is not None:
        update.set_classic_member(request.member_id, heartbeat.protocols)
    if instance_id is not None:
        update.set_static(instance_id, StaticMember(request.member_id))
    if member is None:
        _add_member(update, heartbeat)
        return Admitted(heartbeat, step, needs_assignment=True)

    # A static member has restarted under a new member id, and takes over its former partitions.
    if member.member_id != request.member_id:
        member = _resume_static_member(update, member, heartbeat)
    if step is Step.REPEAT:
        return Admitted(heartbeat, step)
    _store_settings(update, member, request)
    return Admitted(heartbeat, step, needs_assignment=member.topics != request.topics or update.was_classic)


def advance(update: GroupUpdate, admitted: Admitted) -> None:
    """Move the sender of a heartbeat towards its target assignment, which must be up to date."""
    member_id = admitted.heartbeat.request.member_id
    if admitted.step is Step.JOIN:
        update.put_member(update.reconcile(update.members[member_id]))
    elif admitted.step is Step.RECONCILE:
        _reconcile_as_far_as_confirmed(update, member_id, admitted.heartbeat.owned)
    elif admitted.step is Step.LEAVE_TEMPORARILY:
        update.reconcile_absent_member(member_id)


def _choose_step(update: GroupUpdate, member: Member | None, heartbeat: Heartbeat) -> Step:
    """Return what the heartbeat of a member that is not leaving does. ``member`` is None if it is unknown."""
    request = heartbeat.request
    if member is None:
        if request.member_epoch != JOIN_EPOCH:
            raise stale_member_error(request.group_id, request.member_id, None)
        if len(update.members) >= MEMBERS_MAX:
            raise ConfigError(
                f"cannot join: group {request.group_id!r} already has {MEMBERS_MAX} members, the maximum"
            )
        return Step.JOIN

    is_known_epoch = request.member_epoch in (JOIN_EPOCH, member.epoch, member.previous_epoch)
    if heartbeat.owned is not None and is_known_epoch:
        return Step.RECONCILE  # A Kafka client sends its owned partitions instead of a revision.
    if request.member_epoch == member.epoch and request.revision == member.revision:
        return Step.RECONCILE
    if not is_known_epoch or request.revision > member.revision:
        raise stale_member_error(request.group_id, request.member_id, member)
    return Step.REPEAT


def _add_member(update: GroupUpdate, heartbeat: Heartbeat) -> None:
    request = heartbeat.request
    update.assignor = request.assignor
    update.members[request.member_id] = Member(
        member_id=request.member_id,
        client_id=request.client_id,
        host=heartbeat.host,
        topics=request.topics,
        session_timeout_ms=request.session_timeout_ms,
        rebalance_timeout_ms=request.rebalance_timeout_ms,
    )


def _resume_static_member(update: GroupUpdate, former: Member, heartbeat: Heartbeat) -> Member:
    """Move a static member that has come back, together with its partitions, to its new member id."""
    request = heartbeat.request
    member = msgspec.structs.replace(
        former, member_id=request.member_id, client_id=request.client_id, host=heartbeat.host
    )
    update.drop_member(former.member_id)
    update.members[request.member_id] = member
    return member


def _store_settings(update: GroupUpdate, member: Member, request: GroupHeartbeatRequest) -> None:
    """Store the subscription and the timeouts of a heartbeat, if they have changed."""
    has_new_timeouts = (
        member.session_timeout_ms != request.session_timeout_ms
        or member.rebalance_timeout_ms != request.rebalance_timeout_ms
    )
    if has_new_timeouts or member.topics != request.topics:
        update.members[member.member_id] = msgspec.structs.replace(
            member,
            topics=request.topics,
            session_timeout_ms=request.session_timeout_ms,
            rebalance_timeout_ms=request.rebalance_timeout_ms,
        )


def _reconcile_as_far_as_confirmed(update: GroupUpdate, name: str, owned: OwnedPartitions | None) -> None:
    """Move a member towards its target assignment, unless it still has partitions to give up."""
    before = update.members[name]
    # An UNREVOKED member has been told to give up partitions, and advances only once it has done so.
    # raftlog's own client (``owned`` is None) confirms that by sending the newest revision, and a Kafka
    # client by listing what it owns.
    has_released_revoked = owned is None or owned.are_within_assignment(before)
    # A classic member learns which partitions to give up from its SyncGroup response. Wait for its
    # confirmation only if it has already been told to give some up.
    is_classic_member_behind = name in update.classic_members and before.state != MemberState.UNREVOKED
    after = update.reconcile(before) if has_released_revoked or is_classic_member_behind else before
    while owned is not None and after.state == MemberState.UNREVOKED and owned.are_within_assignment(after):
        # The client does not own any of the partitions to revoke, so there is no need to wait for it.
        after = update.reconcile(after)
    if after != before:
        update.put_member(after)


def _check_instance(
    update: GroupUpdate, request: GroupHeartbeatRequest, instance_id: str, protocols: Protocols | None
) -> StaticMember | None:
    """Check that the sender may use ``instance_id``, and return the static member that has this id, or None.

    If another member has the id, the sender may take it over only by joining, and only after that member has
    left. The classic protocol has no way to announce a temporary leave. If either of the two uses that
    protocol, the old member is therefore assumed to have left.
    """
    member_id = request.member_id
    static = update.static.get(instance_id)
    # An earlier heartbeat of this decision may have removed the member that had the id.
    if static is not None and static.member_id not in update.members:
        static = None

    is_joining = request.member_epoch == JOIN_EPOCH
    if static is None:
        if len(instance_id) > CLIENT_CHARS_MAX:
            raise ConfigError(f"an instance id must have at most {CLIENT_CHARS_MAX} characters")
        if not is_joining:
            raise stale_member_error(request.group_id, member_id, None)
    elif static.member_id != member_id:
        # ``protocols`` is given only if the sender uses the classic protocol.
        has_left = static.is_away or protocols is not None or static.member_id in update.classic_members
        if not is_joining or not has_left:
            reason = "unreleased" if is_joining else "fenced"
            raise refusal(
                f"{reason}_instance_id",
                f"instance id {instance_id!r} of group {request.group_id!r} belongs to "
                f"{static.member_id!r}, which is another member: give each consumer its own instance id",
            )
    return static


def _check_heartbeat(request: GroupHeartbeatRequest) -> None:
    check_id("group", request.group_id)
    check_id("member", request.member_id)
    if len(request.client_id) > CLIENT_CHARS_MAX:
        raise ConfigError(f"a client id must have at most {CLIENT_CHARS_MAX} characters")
    for name, value, longest in (
        ("session_timeout_ms", request.session_timeout_ms, SESSION_TIMEOUT_MAX_MS),
        ("rebalance_timeout_ms", request.rebalance_timeout_ms, REBALANCE_TIMEOUT_MAX_MS),
    ):
        if not 1 <= value <= longest:
            raise ConfigError(f"{name} must be from 1 to {longest}, got {value}")
    if request.assignor not in ASSIGNORS:
        raise ConfigError(f"unknown assignor {request.assignor!r}, expected one of {', '.join(ASSIGNORS)}")
    if list(request.topics) != sorted(set(request.topics)):
        raise ConfigError("the topic names in a heartbeat's subscription must be sorted and unique")
