"""Describes a consumer group of either protocol, with its members and offsets."""

from raftlog.broker.coordinators.consumer_protocol import CONSUMER, assigned_partitions, subscribed_topics
from raftlog.broker.coordinators.group_coordinator import has_reached_target
from raftlog.broker.coordinators.group_offsets import FindTopic, offset_row
from raftlog.broker.coordinators.topic_patterns import restrict
from raftlog.net.rpc_groups import GroupOffset, GroupRow, MemberRow
from raftlog.state.groups import ClassicGroup, Group, GroupsState, Key


def describe_group(
    machine: GroupsState, group_id: str, find: FindTopic, *, has_offsets: bool
) -> GroupRow | None:
    """Describe a group, or return None if it does not exist.

    Args:
        machine: The applied state.
        find: Looks up a topic by name.
        has_offsets: Whether to include the committed and the pending offsets.
    """
    group = machine.groups.get(group_id)
    if group is None:
        return None

    offsets: list[GroupOffset] = []
    pending: list[Key] = []
    if has_offsets:
        committed = machine.offsets.get(group_id, {})
        offsets = [offset_row(key, offset) for key, offset in sorted(committed.items())]
        pending = sorted(machine.pending_keys(group_id))

    classic = machine.classic.get(group_id)
    if classic is None:
        return _group_row(group, offsets, pending)
    return _classic_group_row(group, classic, offsets, pending, find)


def _group_row(group: Group, offsets: list[GroupOffset], pending: list[Key]) -> GroupRow:
    """Describe a KIP-848 group. ``pending`` lists the partitions for which an open transaction has
    offsets.
    """
    members = [
        MemberRow(
            member_id=member.member_id,
            client_id=member.client_id,
            host=member.host,
            epoch=member.epoch,
            state=member.state.name.lower(),
            # The stored form of a pattern may list the topics that the member may see. This call removes that
            # list.
            topics=restrict(member.topics, (), None),
            assigned=member.assigned,
            target=member.target,
        )
        for member in group.members.values()
    ]

    is_stable = all(has_reached_target(member, group.epoch) for member in group.members.values())
    state = _group_state(has_members=bool(members), is_stable=is_stable)
    return GroupRow(group.group_id, state, group.epoch, group.assignor, members, offsets, pending)


def _classic_group_row(
    group: Group, classic: ClassicGroup, offsets: list[GroupOffset], pending: list[Key], find: FindTopic
) -> GroupRow:
    """Describe a group that uses Kafka's classic protocol, in the same form as a KIP-848 group.

    The members' subscriptions and assignments are opaque bytes, which are meaningful here only if the members
    are consumers. Until the group has its assignment, the members count as "unreleased", which means that
    they are waiting for partitions.
    """
    members = []
    for member in classic.members.values():
        assigned = {}
        for name, partitions in assigned_partitions(member.assignment).items():
            topic = find(name)
            if topic is not None and partitions:
                topic_id, _ = topic
                assigned[topic_id] = partitions

        topics = tuple(sorted(subscribed_topics(member.subscription) or ()))
        state = "stable" if classic.is_assigned else "unreleased"
        members.append(
            MemberRow(
                member_id=member.member_id,
                client_id=member.client_id,
                host=member.host,
                epoch=group.epoch,
                state=state,
                topics=topics if classic.protocol_type == CONSUMER else (),
                assigned=assigned if classic.protocol_type == CONSUMER else {},
                target={},
            )
        )

    state = _group_state(has_members=bool(members), is_stable=classic.is_assigned)
    return GroupRow(
        group.group_id, state, group.epoch, classic.protocol, members, offsets, pending, protocol="classic"
    )


def _group_state(*, has_members: bool, is_stable: bool) -> str:
    if not has_members:
        return "empty"
    return "stable" if is_stable else "reconciling"
