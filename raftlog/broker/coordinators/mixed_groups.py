"""The group coordinator's decisions for the classic members of a mixed group.

A *mixed* group is a KIP-848 group, whose coordinator assigns the partitions, in which some members still use
Kafka's classic protocol. This lets a group switch protocols one member at a time (KIP-848, "online upgrade
and downgrade"). ::

    classic group
        |   a KIP-848 member joins
        v
    mixed group -----> KIP-848 group    when the last classic member leaves
        |
        '------------> classic group    when the last KIP-848 member leaves: the classic members
                                        rejoin, and one of them assigns the partitions

A classic member sends its usual requests, but in a mixed group they have a different meaning:

- JoinGroup reports the subscribed topics and the owned partitions, as a heartbeat does for KIP-848 members.
  The response is immediate, and has the member epoch as the generation. It names no group leader, so no
  member sends an assignment.
- SyncGroup requests the member's current partitions.
- Heartbeat fails with REBALANCE_IN_PROGRESS when there is something new for the member, which makes it
  rejoin. The member must send JoinGroup and then SyncGroup, each within its rebalance timeout, or it is
  removed.

The rules are those of Apache Kafka with ``group.consumer.migration.policy=bidirectional``.
"""

from collections.abc import Callable, Container, Iterable, Mapping, Sequence
from typing import Final

from raftlog.broker.coordinators.classic_group_coordinator import (
    Joined,
    JoinRequest,
    MemberName,
    Synced,
    SyncRequest,
    check_group_size,
    check_join,
    fenced_instance_error,
    member_id_required,
    rebalance_in_progress_error,
    unknown_member_error,
    unsupported_protocols,
)
from raftlog.broker.coordinators.consumer_protocol import CONSUMER, read_subscription, write_assignment
from raftlog.broker.coordinators.group_coordinator import GroupCoordinator
from raftlog.broker.coordinators.group_offsets import Decision, GroupRefusal, refusal
from raftlog.broker.coordinators.group_update import GroupUpdate, TopicView, topics_of
from raftlog.broker.coordinators.heartbeat_steps import REBALANCE_TIMEOUT_MAX_MS, Heartbeat, OwnedPartitions
from raftlog.net.rpc_groups import JOIN_EPOCH, GroupHeartbeatRequest
from raftlog.state.groups import GroupsState, Member, MemberState, StaticMember

_NO_LEADER: Final = ""


class MixedGroupCoordinator:
    """Makes the decisions for classic members of KIP-848 groups in one ``__groups`` partition.

    As in GroupCoordinator, ``staged`` is the leader's state including uncommitted entries.

    Args:
        coordinator: Makes the decisions for KIP-848 members, and tracks the sessions of all members.
        new_suffix: Returns a random string that makes a member id unique.
    """

    def __init__(self, coordinator: GroupCoordinator, new_suffix: Callable[[], str]) -> None:
        self._coordinator = coordinator
        self._new_suffix = new_suffix

    def join(
        self, staged: GroupsState, request: JoinRequest, now_ms: int, view: TopicView
    ) -> Decision[Joined]:
        """Handle JoinGroup from a classic member that is new, or is rejoining to get its new assignment.

        Raises:
            GroupRefusal, ConfigError.
        """
        check_join(request)
        _check_protocols(staged, request)
        # The first protocol is the member's preferred one.
        protocol, metadata = next(iter(request.protocols.items()))
        subscription = read_subscription(metadata)
        if subscription is None:
            raise refusal("inconsistent_group_protocol", f"the subscription for {protocol!r} is malformed")

        name = request.name
        group_id = request.group_id
        member_id = self._member_id_for_join(staged, request)
        owned = _keys_of_existing_topics(subscription.owned, view)

        # Translate the request into a KIP-848 heartbeat. ``topic_id`` and ``partition`` only route such a
        # request to its coordinator, and are not needed here.
        translated = GroupHeartbeatRequest(
            topic_id=b"",
            partition=0,
            group_id=group_id,
            member_id=member_id,
            member_epoch=JOIN_EPOCH,
            revision=0,
            topics=topics_of(subscription.topics),
            session_timeout_ms=request.session_timeout_ms,
            rebalance_timeout_ms=min(max(request.rebalance_timeout_ms, 1), REBALANCE_TIMEOUT_MAX_MS),
            client_id=request.client_id,
            assignor=staged.groups[group_id].assignor,
        )
        heartbeat = Heartbeat(
            translated,
            host=request.host,
            owned=OwnedPartitions(frozenset(owned)),
            instance_id=name.instance_id,
            protocols=request.protocols,
        )
        decided = self._coordinator.heartbeat(staged, heartbeat, now_ms, view)

        # The member has to send SyncGroup next, so its deadline for JoinGroup is replaced with a new one. The
        # response names no group leader, so that no member computes an assignment.
        self._coordinator.start_rejoin_timeout(group_id, member_id, now_ms, replaces_deadline=True)
        joined = Joined(
            generation=decided.answer.member_epoch,
            protocol_type=CONSUMER,
            protocol=protocol,
            leader=_NO_LEADER,
            member_id=member_id,
        )
        return Decision(decided.commands, joined)

    def _member_id_for_join(self, staged: GroupsState, request: JoinRequest) -> str:
        """Return the joining member's id, which is generated if it has none.

        Raises:
            GroupRefusal: Another member has the instance id, or the member must join again with its new id.
        """
        name = request.name
        group_id = request.group_id
        if name.member_id and name.instance_id is not None:
            static_member = staged.static.get(group_id, {}).get(name.instance_id)
            if static_member is not None and static_member.member_id != name.member_id:
                raise fenced_instance_error(group_id, name.instance_id)

        member_id = name.member_id or f"{name.instance_id or request.client_id}-{self._new_suffix()}"
        # A new dynamic member first gets only its id, and then joins again with it (KIP-394).
        if not name.member_id and name.instance_id is None and request.expects_member_id_first:
            raise member_id_required(member_id)
        return member_id

    def sync(
        self, staged: GroupsState, request: SyncRequest, now_ms: int, view: TopicView
    ) -> Decision[Synced]:
        """Handle SyncGroup, with which a classic member requests its assignment.

        Raises:
            GroupRefusal.
        """
        group_id = request.group_id
        group = staged.groups[request.group_id]
        member = self._find(staged, group_id, request.name, request.generation, now_ms)
        protocol = next(iter(staged.classic_members[group_id][member.member_id]))
        for requested, actual in ((request.protocol_type, CONSUMER), (request.protocol, protocol)):
            if requested is not None and requested != actual:
                raise refusal(
                    "inconsistent_group_protocol",
                    f"the member uses protocol {actual!r}, but the request has {requested!r}",
                )

        # The group has changed since the member joined, so the member must join again. A member that has
        # partitions to give up (UNREVOKED) is behind on purpose, and learns from this response which ones to
        # keep.
        if member.epoch < group.epoch and member.state != MemberState.UNREVOKED:
            self._coordinator.start_rejoin_timeout(group_id, member.member_id, now_ms)
            raise rebalance_in_progress_error(group_id)
        self._coordinator.clear_rejoin_timeout(group_id, member.member_id)

        names = {topic_id: name for name, (topic_id, _) in group.topics.items()}
        assigned = {
            names[topic_id]: partitions
            for topic_id, partitions in member.assigned.items()
            if topic_id in names
        }
        return Decision((), Synced(CONSUMER, protocol, write_assignment(assigned)))

    def heartbeat(
        self,
        staged: GroupsState,
        group_id: str,
        name: MemberName,
        generation: int,
        now_ms: int,
        view: TopicView,
    ) -> Decision[GroupRefusal | None]:
        """Handle a classic member's Heartbeat. The response is an error if the member must rejoin.

        Raises:
            GroupRefusal: The sender is not a classic member with this generation.
        """
        member = self._find(staged, group_id, name, generation, now_ms)
        update = GroupUpdate.of(staged, group_id)
        if update.is_outdated(member.topics, view):
            update.assign_partitions(view)
        if not _must_rejoin(update, member):
            return Decision((), None, has_update=False)
        self._coordinator.start_rejoin_timeout(group_id, member.member_id, now_ms)
        return Decision(update.commands(), rebalance_in_progress_error(group_id))

    def leave(
        self, staged: GroupsState, group_id: str, names: Sequence[MemberName], view: TopicView
    ) -> Decision[list[GroupRefusal | None]]:
        """Handle LeaveGroup, with which classic members leave or an operator removes members of either
        protocol.

        A static member may be identified by its instance id alone. For each name, the response has the error,
        or None on success.
        """
        results: list[GroupRefusal | None] = []
        leaving: dict[str, None] = {}
        for name in names:
            try:
                leaving[_member_id(staged, group_id, name, staged.groups[group_id].members)] = None
                results.append(None)
            except GroupRefusal as refused:
                results.append(refused)
        commands = GroupUpdate.of(staged, group_id).remove_members(leaving, view) if leaving else ()
        return Decision(commands, results)

    def check_commit(
        self, staged: GroupsState, group_id: str, name: MemberName, generation: int, now_ms: int
    ) -> None:
        """Raise GroupRefusal unless this classic member may commit offsets now."""
        self._find(staged, group_id, name, generation, now_ms)

    def _find(
        self, staged: GroupsState, group_id: str, name: MemberName, generation: int, now_ms: int
    ) -> Member:
        """Return the named classic member, after checking its generation and renewing its session."""
        classic_members = staged.classic_members.get(group_id, {})
        member = staged.groups[group_id].members[_member_id(staged, group_id, name, classic_members)]
        if generation != member.epoch:
            raise refusal(
                "illegal_generation",
                f"member {member.member_id!r} of group {group_id!r} is at generation {member.epoch}, not "
                f"{generation} as in the request: rejoin the group",
            )
        self._coordinator.renew_session(group_id, member, now_ms)
        self._coordinator.record_heartbeat_arrival(group_id, member.member_id)
        return member


def _keys_of_existing_topics(
    partitions_by_name: Mapping[str, Iterable[int]], view: TopicView
) -> set[tuple[bytes, int]]:
    """Return the (topic id, partition) pairs of these partitions, without those of unknown topics."""
    keys: set[tuple[bytes, int]] = set()
    for topic_name, partitions in partitions_by_name.items():
        topic = view.find(topic_name)
        if topic is not None:
            topic_id, _ = topic
            keys.update((topic_id, partition) for partition in partitions)
    return keys


def _member_id(staged: GroupsState, group_id: str, name: MemberName, members: Container[str]) -> str:
    """Return the member id of a request's sender. A static member is looked up by its instance id.

    Raises:
        GroupRefusal: The id is not in ``members``, or another client has taken over the instance id.
    """
    member_id = name.member_id
    if name.instance_id is not None:
        known: StaticMember | None = staged.static.get(group_id, {}).get(name.instance_id)
        if known is not None and member_id not in ("", known.member_id):
            raise fenced_instance_error(group_id, name.instance_id)
        member_id = "" if known is None else known.member_id
    if member_id not in members:
        raise unknown_member_error(group_id, name.member_id)
    return member_id


def _must_rejoin(update: GroupUpdate, member: Member) -> bool:
    """Return True if a classic-protocol member must send JoinGroup again to learn its new assignment.

    Any one of these reasons is enough:

    - The member's epoch is lower than the group epoch.
    - The member must give up partitions.
    - All partitions that the member is waiting for have become free.
    """
    if member.epoch < update.epoch or member.state == MemberState.UNREVOKED:
        return True
    return member.state == MemberState.UNRELEASED and update.reconcile(member).state != MemberState.UNRELEASED


def _check_protocols(staged: GroupsState, request: JoinRequest) -> None:
    """Raise GroupRefusal if the joining member is incompatible with the group, or the group is full.

    The member must share at least one assignor with all other classic-protocol members. They will need that
    assignor if the group switches back to the classic protocol.
    """
    name = request.name
    group_id = request.group_id
    # Do not compare the member with itself. A restarted static member is still listed under its former member
    # id.
    former = staged.static.get(group_id, {}).get(name.instance_id or "")
    own_ids = {name.member_id, former.member_id if former is not None else ""}
    others = [
        protocols
        for member_id, protocols in staged.classic_members.get(group_id, {}).items()
        if member_id not in own_ids
    ]
    has_common_protocol = any(
        all(protocol in protocols for protocols in others) for protocol in request.protocols
    )
    if request.protocol_type != CONSUMER or not has_common_protocol:
        raise unsupported_protocols(request)

    size = sum(len(data) for protocols in (*others, request.protocols) for data in protocols.values())
    count = len(staged.groups[group_id].members.keys() - own_ids)
    check_group_size(group_id, count, size)
