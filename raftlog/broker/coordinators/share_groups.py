"""The membership and partition assignment of Kafka share groups (KIP-932).

A share group is a task queue, and its members are workers. The partition leaders track which records each
worker holds and has finished (``raftlog/broker/queues/deliveries.py``). The coordinator therefore keeps
the members only in memory, and nothing is lost if it fails. Members that the new coordinator does not know
simply rejoin.

Several members share a partition. So that a slow member does not hold up the others, each member gets all
partitions of its topics, unless there are very many. ::

    12 partitions, 3 members      200 partitions, 3 members
    0 ............ 11             0 ............................ 199
    [   ann, bob, cid   ]         [  ann   ][  bob   ][   cid   ]
"""

from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Final

from raftlog.broker.coordinators.group_offsets import refusal
from raftlog.broker.coordinators.group_update import ASSIGNMENT_COST, TopicView
from raftlog.net.rpc_groups import JOIN_EPOCH, LEAVE_EPOCH
from raftlog.state.groups import Assignment

MEMBERS_MAX: Final = 200
"""The maximum number of members in one share group, as in Kafka."""
PARTITIONS_MAX: Final = 64
"""The number of subscribed partitions up to which a share group member is assigned all of them.

Above this number, each member gets only a subset, because every ShareFetch request checks all of the member's
partitions.
"""

_TARGETS_OUTDATED: Final = -1
"""A value of ``ShareGroup.view_version`` that no metadata has, and that so forces new assignments."""


@dataclass(slots=True)
class ShareMember:
    """A member of a share group.

    Attributes:
        epoch: The group epoch at which the member was last told its assignment.
        previous_epoch: The member's previous epoch, which is still accepted because the last response may
            have been lost.
        session_deadline_ms: When the member's session expires.
    """

    member_id: str
    client_id: str = ""
    host: str = ""
    rack: str | None = None
    topics: tuple[str, ...] = ()
    epoch: int = 0
    previous_epoch: int = 0
    assigned: Assignment = field(default_factory=dict)
    session_deadline_ms: int = 0


@dataclass(slots=True)
class ShareGroup:
    """A share group that has at least one member."""

    epoch: int = 0
    members: dict[str, ShareMember] = field(default_factory=dict)
    targets: dict[str, Assignment] = field(default_factory=dict)
    """Each member's target assignment, by member id."""
    view_version: int = -1
    """The metadata version that ``targets`` was computed from, or -1 if it must be recomputed."""


@dataclass(frozen=True, slots=True)
class ShareHeartbeat:
    """A share group member's heartbeat. ``topics`` and ``rack`` are None if they have not changed."""

    group_id: str
    member_id: str
    epoch: int
    topics: tuple[str, ...] | None
    rack: str | None
    client_id: str
    host: str
    session_ms: int


class ShareGroups:
    """The share groups of one coordinator."""

    def __init__(self) -> None:
        self._groups: dict[str, ShareGroup] = {}

    def find(self, group_id: str, now_ms: int) -> ShareGroup | None:
        """Remove the group's expired members and return the group, or None if it has no members."""
        group = self._groups.get(group_id)
        if group is None:
            return None
        gone = [member.member_id for member in group.members.values() if member.session_deadline_ms <= now_ms]
        self._remove(group_id, group, gone)
        return group if group.members else None

    def heartbeat_cost(self, request: ShareHeartbeat, view: TopicView) -> int:
        """Estimate the cost of :meth:`heartbeat`, in the unit of ``util/turns.py``."""
        group = self._groups.get(request.group_id)
        members = 0 if group is None else len(group.members)
        # Only a heartbeat with topics, or the first one after a change, makes the group be assigned.
        if request.topics is None:
            return members
        topics = filter(None, map(view.find, request.topics))
        return ASSIGNMENT_COST * (members + sum(count for _, count in topics))

    def names(self, now_ms: int) -> list[str]:
        """Return the ids of the share groups that have members."""
        return [group_id for group_id in list(self._groups) if self.find(group_id, now_ms) is not None]

    def _remove(self, group_id: str, group: ShareGroup, members: Iterable[str]) -> None:
        for member_id in members:
            del group.members[member_id]
            group.epoch += 1
            group.view_version = -1
        if not group.members:
            del self._groups[group_id]

    def heartbeat(
        self, request: ShareHeartbeat, now_ms: int, view: TopicView
    ) -> tuple[int, Assignment | None]:
        """Handle a heartbeat, with which a member joins, stays in or leaves a share group.

        Returns:
            The member's epoch, and its assignment if that needs to be sent, or else None.

        Raises:
            GroupRefusal: The member is unknown or has another epoch, or the group is full.
        """
        group_id = request.group_id
        member_id = request.member_id
        group = self.find(group_id, now_ms)
        if group is None and request.epoch == JOIN_EPOCH:
            self.names(now_ms)  # called for its side effect of dropping abandoned groups
            group = self._groups[group_id] = ShareGroup()

        member = None if group is None else group.members.get(member_id)
        if group is None or (member is None and request.epoch != JOIN_EPOCH):
            raise refusal("unknown_member_id", f"{member_id} is not a member of share group {group_id!r}")
        if request.epoch == LEAVE_EPOCH:
            self._remove(group_id, group, [member_id])
            return LEAVE_EPOCH, None

        if member is None:
            if len(group.members) >= MEMBERS_MAX:
                raise refusal(
                    "group_max_size_reached", f"a share group can have at most {MEMBERS_MAX} members"
                )
            member = ShareMember(member_id)
        elif request.epoch not in (JOIN_EPOCH, member.epoch, member.previous_epoch):
            message = (
                f"member {member_id} is at epoch {member.epoch}, not {request.epoch}, and must join again"
            )
            raise refusal("fenced_member_epoch", message)
        return self._renew(group, member, request, now_ms, view)

    def _renew(
        self, group: ShareGroup, member: ShareMember, request: ShareHeartbeat, now_ms: int, view: TopicView
    ) -> tuple[int, Assignment | None]:
        """Renew a member's session, add it to the group if it is new, and recompute the assignments if the
        members, their subscriptions or the topics have changed.

        Return the member's epoch, and its assignment if that needs to be sent, or else None.
        """
        member.client_id = request.client_id
        member.host = request.host
        member.rack = request.rack or member.rack
        member.session_deadline_ms = now_ms + request.session_ms

        topics = member.topics if request.topics is None else tuple(sorted({*request.topics}))
        if topics != member.topics or member.member_id not in group.members:
            member.topics = topics
            group.members[member.member_id] = member
            group.epoch += 1
            group.view_version = _TARGETS_OUTDATED

        if group.view_version != view.version:
            _recompute_targets(group, view)

        assigned = group.targets[member.member_id]
        # A member that sends its topics is joining, has changed them, or may have missed a response.
        must_send_assignment = request.topics is not None or assigned != member.assigned
        if member.epoch != group.epoch:
            member.previous_epoch = member.epoch
            member.epoch = group.epoch
        member.assigned = assigned
        return member.epoch, assigned if must_send_assignment else None


def _recompute_targets(group: ShareGroup, view: TopicView) -> None:
    """Compute each member's target assignment, and raise the group epoch if the topics have changed it."""
    targets = _assign(group.members.values(), view)
    # If the targets were marked as outdated, a change of the members has already raised the epoch.
    if group.view_version >= 0 and targets != group.targets:
        group.epoch += 1
    group.targets = targets
    group.view_version = view.version


def _assign(members: Iterable[ShareMember], view: TopicView) -> dict[str, Assignment]:
    """Compute each member's partitions."""
    members = sorted(members, key=lambda member: member.member_id)
    # For each topic, number its subscribers. A member's number selects its share of the topic's partitions.
    subscribers: dict[str, dict[str, int]] = {}
    for member in members:
        for topic in member.topics:
            positions = subscribers.setdefault(topic, {})
            positions[member.member_id] = len(positions)

    # Map each subscribed topic that exists to its (topic id, partition count).
    topics = {name: topic_info for name in subscribers if (topic_info := view.find(name)) is not None}
    targets: dict[str, Assignment] = {}
    for member in members:
        subscribed = [(name, *topics[name]) for name in member.topics if name in topics]
        subscribed_partition_count = sum(count for _, _, count in subscribed)
        targets[member.member_id] = {
            topic_id: _share_of_partitions(
                subscribers[name][member.member_id], len(subscribers[name]), count, subscribed_partition_count
            )
            for name, topic_id, count in subscribed
        }
    return targets


def _share_of_partitions(position: int, subscribers: int, count: int, total: int) -> tuple[int, ...]:
    """Return one subscriber's share of a topic's partitions. The shares together cover the topic.

    Args:
        position: The subscriber's index among the topic's subscribers.
        subscribers: The number of subscribers.
        count: The number of partitions in the topic.
        total: The number of partitions in all topics that this member subscribes to.
    """
    if total <= PARTITIONS_MAX:
        return tuple(range(count))
    fair_share = -(-count // subscribers)  # Rounded up.
    size = max(fair_share, count * PARTITIONS_MAX // total)
    first = position * count // subscribers
    return tuple(sorted({(first + step) % count for step in range(size)}))
