"""Builds up the changes to a KIP-848 group, whose coordinator assigns the partitions, during one decision.

Such a group may also have members that use the classic protocol (``mixed_groups.py``). When the last KIP-848
member leaves, they continue as a classic group.
"""

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Final

import msgspec

from raftlog.broker.coordinators.assignors import ASSIGNORS, uniform
from raftlog.broker.coordinators.consumer_protocol import (
    CONSUMER,
    Subscription,
    assigned_partitions,
    assignor_data,
    read_subscription,
    write_assignment,
)
from raftlog.broker.coordinators.topic_patterns import is_pattern, resolve
from raftlog.errors import GroupNotEmpty
from raftlog.state.groups import (
    Assignment,
    BecomeClassicGroup,
    ChangeGroup,
    ChangeMixedGroup,
    ChangeStaticMember,
    ClassicGroup,
    ClassicMember,
    Command,
    Group,
    GroupsState,
    Key,
    Member,
    MemberState,
    NewOffset,
    Protocols,
    PutOffsets,
    StaticMember,
    assignment_from_keys,
    keys_of,
)

ASSIGNMENT_COST: Final = 4
"""The cost of assigning a group, for each of its members and partitions."""


@dataclass(frozen=True, slots=True)
class TopicView:
    """A view of the topics in this broker's metadata.

    Args:
        version: The applied index of the metadata.
        find: Looks up a topic by name, and returns (topic id, number of partitions) or None.
        names: Returns the names of all topics.
    """

    version: int
    find: Callable[[str], tuple[bytes, int] | None]
    names: Callable[[], Iterable[str]] = tuple


class GroupUpdate:
    """A mutable working copy of one group, which collects the changes of one decision.

    Args:
        group: The group before the changes.
        static: The group's static members, by instance id.
        classic_members: The protocols of the members that use the classic protocol, by member id.
        committed: The partitions for which the group has committed offsets.
    """

    def __init__(
        self,
        group: Group,
        static: Mapping[str, StaticMember] = {},
        classic_members: Mapping[str, Protocols] = {},
        committed: Collection[Key] = (),
    ) -> None:
        self.group = group
        # The partitions for which the group has committed offsets.
        self._committed = committed
        self._added_partitions: dict[Key, None] = {}
        """Partitions that were added to a topic while the group was already subscribed to it.

        The group gets a committed offset of 0 for each, so that it reads them from the first record.
        """
        self.static = dict(static)
        self.classic_members = dict(classic_members)
        self.changed_static: dict[str, StaticMember] = {}
        """The static members that this update changes, by instance id. A change means that the member has
        left or come back, or that another member has taken the id.
        """
        self.changed_classic_members: dict[str, Protocols] = {}
        # True if this update converts a group from the classic protocol.
        self.was_classic = False
        self.members = dict(group.members)
        self.epoch = group.epoch
        self.topics = group.topics
        self.topics_version = group.topics_version
        self.assignor = group.assignor
        self._held: set[Key] | None = None
        """The partitions that any member owns, or None if they have to be collected again."""

    @classmethod
    def of(cls, staged: GroupsState, group_id: str) -> GroupUpdate:
        """Start an update of a group, which need not exist yet."""
        group = staged.groups.get(group_id) or Group(group_id, staged.epoch_floor)
        committed = staged.offsets.get(group_id, ())
        return cls(
            group, staged.static.get(group_id, {}), staged.classic_members.get(group_id, {}), committed
        )

    def assign_partitions(self, view: TopicView) -> None:
        """Start a new group epoch with a new target assignment for every member.

        An empty group remembers its topics, so that partitions added in the meantime can be recognised later.
        """
        self.epoch += 1
        if not self.members:
            return

        subscribed = self._refresh_topics(view)

        assignor = ASSIGNORS.get(self.assignor, uniform)
        previous_targets = {name: member.target for name, member in self.members.items()}
        targets = assignor(subscribed, self.topics, previous_targets)
        for name, target in targets.items():
            if self.members[name].target != target:
                self.members[name] = msgspec.structs.replace(self.members[name], target=target)

        # A static member that has left temporarily sends no heartbeats, so move it towards its new target
        # here.
        for static in self.static.values():
            if static.is_away and static.member_id in self.members:
                self.reconcile_absent_member(static.member_id)

    def _refresh_topics(self, view: TopicView) -> dict[str, tuple[str, ...]]:
        """Update ``topics`` to the subscribed topics that exist, and return each member's topic names."""
        # This broker's metadata may be older than that of the coordinator that last assigned the partitions.
        # The topics that the group has stored then take precedence.
        is_view_current = view.version >= self.topics_version
        names = set(view.names())
        if not is_view_current:
            names.update(self.topics)
        subscriptions = {member.topics for member in self.members.values()}
        resolved = {subscription: tuple(resolve(subscription, names)) for subscription in subscriptions}
        subscribed = {member_id: resolved[member.topics] for member_id, member in self.members.items()}

        topics: dict[str, tuple[bytes, int]] = {}
        for name in sorted({topic for member_topics in resolved.values() for topic in member_topics}):
            stored = None if is_view_current else self.topics.get(name)
            topic = stored or view.find(name)
            if topic is not None:
                topics[name] = topic
                self._note_added_partitions(name, topic)
        self.topics = topics
        self.topics_version = max(view.version, self.topics_version)
        return subscribed

    def _note_added_partitions(self, name: str, topic: tuple[bytes, int]) -> None:
        """Remember the partitions that a topic has gained since the group's previous assignment."""
        topic_id, count = topic
        former_id, former_count = self.topics.get(name, topic)
        if former_id == topic_id:
            for partition in range(former_count, count):
                self._added_partitions[topic_id, partition] = None

    def is_outdated(self, topics: Sequence[str], view: TopicView) -> bool:
        """Return True if these topics have changed since the target assignments were computed."""
        if view.version < self.topics_version:
            return False
        existing = {*view.names(), *self.topics} if any(map(is_pattern, topics)) else ()
        names = resolve(topics, existing)
        return any(view.find(name) != self.topics.get(name) for name in names)

    def reconcile(self, member: Member) -> Member:
        """Return the member after one step of KIP-848 reconciliation towards its target assignment.

        If the member has partitions that are not in its target, the step revokes them. Otherwise the step
        assigns the target partitions that no other member owns. Call this only after the member has
        acknowledged its current assignment.
        """
        if member.state == MemberState.STABLE and member.epoch == self.epoch:
            return member

        # The revision is the version of the member's assignment. A member is UNREVOKED while it has to give
        # up partitions, and keeps its old epoch until then. It is UNRELEASED while it waits for other members
        # to give up theirs.
        assigned = set(keys_of(member.assigned))
        target = set(keys_of(member.target))
        to_revoke = assigned - target
        if to_revoke:
            return msgspec.structs.replace(
                member,
                revision=member.revision + 1,
                state=MemberState.UNREVOKED,
                assigned=assignment_from_keys(assigned - to_revoke),
                revoking=assignment_from_keys(to_revoke),
            )

        missing = target - assigned
        available = missing
        if missing:
            # The member may take back a partition that it is still revoking.
            available = (missing - self._owned_partitions()) | missing.intersection(keys_of(member.revoking))
        # A new member (revision 0) gets a first revision even if it gets no partitions.
        has_new_revision = bool(available or member.revision == 0)
        return msgspec.structs.replace(
            member,
            epoch=self.epoch,
            previous_epoch=member.epoch if member.epoch != self.epoch else member.previous_epoch,
            revision=member.revision + has_new_revision,
            state=MemberState.UNRELEASED if missing - available else MemberState.STABLE,
            assigned=assignment_from_keys(assigned | available) if available else member.assigned,
            revoking={},
            held_since=_held_since(member, self.epoch),
        )

    def reconcile_absent_member(self, member_id: str) -> None:
        """Update the assignment of a static member that has left temporarily and therefore sends no
        heartbeats.

        The member moves to its target assignment at once, except for partitions that other members still own.
        """
        member = self.reconcile(self.members[member_id])
        if member.state == MemberState.UNREVOKED:
            member = self.reconcile(member)  # An absent member reads nothing, so it need not confirm.
        self.put_member(member)

    def put_member(self, member: Member) -> None:
        """Store the result of :meth:`reconcile`, in which the member may own other partitions than before."""
        former = self.members[member.member_id]
        self.members[member.member_id] = member
        if self._held is not None:
            self._held.difference_update(keys_of(former.assigned), keys_of(former.revoking))
            self._held.update(keys_of(member.assigned), keys_of(member.revoking))

    def drop_member(self, member_id: str) -> None:
        """Remove a member, whose partitions become free at once. The caller must assign them again."""
        del self.members[member_id]
        self._held = None

    def set_static(self, instance_id: str, static: StaticMember) -> None:
        """Record that the instance id now belongs to this member."""
        if self.static.get(instance_id) != static:
            self.static[instance_id] = self.changed_static[instance_id] = static

    def set_classic_member(self, member_id: str, protocols: Protocols) -> None:
        """Record that the member uses the classic protocol and supports these assignors."""
        if self.classic_members.get(member_id) != protocols:
            self.classic_members[member_id] = self.changed_classic_members[member_id] = protocols

    def _owned_partitions(self) -> set[Key]:
        if self._held is None:
            held = self._held = set()
            for other in self.members.values():
                held.update(keys_of(other.assigned))
                held.update(keys_of(other.revoking))
        return self._held

    def remove_members(self, member_ids: Iterable[str], view: TopicView) -> tuple[Command, ...]:
        """Remove members and return the resulting commands.

        Their partitions become free at once, and their offset commits are rejected.
        """
        for member_id in member_ids:
            self.drop_member(member_id)
        self.assign_partitions(view)
        return self.commands()

    def commands(self) -> tuple[Command, ...]:
        """Return the commands that write this update to the log.

        All changes to the group itself form a single command. If a subscribed topic has new partitions,
        another command comes first and commits offset 0 for them. The group then reads those partitions from
        their first record, regardless of its members' offset reset policy.
        """
        added = tuple(NewOffset(*key, 0) for key in self._added_partitions if key not in self._committed)
        begun = (PutOffsets(self.group.group_id, added),) if added else ()
        return (*begun, *self._group_change_commands())

    def _group_change_commands(self) -> tuple[Command, ...]:
        """Return the one command that logs the changes to the group, or no command if nothing has changed.

        The type of the command depends on whether static members or members of the classic protocol are
        affected too.
        """
        previous_members = self.group.members
        changed = tuple(
            member for name, member in self.members.items() if previous_members.get(name) is not member
        )
        removed = tuple(name for name in previous_members if name not in self.members)
        is_mixed = self.was_classic or bool(self.changed_classic_members)
        has_same_members_and_epoch = not changed and not removed and self.epoch == self.group.epoch
        if has_same_members_and_epoch and not is_mixed and not self.changed_static:
            return ()

        # Only members of the classic protocol are left, so the group switches back to that protocol.
        if self.members and self.members.keys() <= self.classic_members.keys():
            return (self._become_classic(),)
        # None tells the state machine that the topics are unchanged.
        topics = None if self.topics == self.group.topics else self.topics
        same_topics = {
            member.member_id: msgspec.structs.replace(member, topics=())
            for member in changed
            if (previous := previous_members.get(member.member_id)) and previous.topics == member.topics
        }
        change = ChangeGroup(
            group_id=self.group.group_id,
            epoch=self.epoch,
            assignor=self.assignor,
            topics=topics,
            topics_version=self.topics_version,
            members=tuple(same_topics.get(member.member_id, member) for member in changed),
            removed=removed,
            same_topics=tuple(same_topics),
        )

        # Only this command can change several instance ids. It needs no members of the classic protocol.
        if is_mixed or len(self.changed_static) > 1:
            return (ChangeMixedGroup(change, self.changed_classic_members, self.changed_static),)
        if self.changed_static:
            ((instance_id, static),) = self.changed_static.items()
            return (ChangeStaticMember(change, instance_id, static),)
        return (change,)

    def _become_classic(self) -> BecomeClassicGroup:
        """Return the command that switches the group back to the classic protocol, after its last KIP-848
        member has left.

        The remaining members keep using their current epochs until they rejoin.
        """
        names = {topic_id: name for name, (topic_id, _) in (*self.group.topics.items(), *self.topics.items())}
        instances = {static.member_id: instance_id for instance_id, static in self.static.items()}
        protocols = [self.classic_members[member_id] for member_id in self.members]
        # A classic member may join only if it shares an assignor with all the others, so there always is one.
        common = next(name for name in protocols[0] if all(name in supported for supported in protocols))

        members = {}
        for member_id, member in self.members.items():
            owned = {
                names[topic_id]: partitions
                for topic_id, partitions in owned_partitions(member).items()
                if topic_id in names
            }
            members[member_id] = ClassicMember(
                member_id=member_id,
                instance_id=instances.get(member_id),
                client_id=member.client_id,
                host=member.host,
                session_timeout_ms=member.session_timeout_ms,
                rebalance_timeout_ms=member.rebalance_timeout_ms,
                subscription=self.classic_members[member_id][common],
                assignment=write_assignment(owned),
            )

        # Any member can be the group leader. ``is_assigned=False`` makes the group start with a rebalance, in
        # which all members rejoin. Until then, its generation is the last epoch that was logged.
        leader = next(iter(members))
        group = ClassicGroup(CONSUMER, common, leader, is_assigned=False, members=members)
        return BecomeClassicGroup(self.group.group_id, self.group.epoch, group)


def _held_since(member: Member, new_epoch: int) -> dict[int, Assignment]:
    """Return ``held_since`` for a member that gives up its revoked partitions and moves to ``new_epoch``."""
    remaining = set(keys_of(member.assigned))
    held_since = {}
    for epoch, held in member.held_since.items():
        if kept := remaining.intersection(keys_of(held)):
            held_since[epoch] = assignment_from_keys(kept)
            remaining -= kept
    if remaining and new_epoch != member.epoch:
        held_since[member.epoch] = assignment_from_keys(remaining)
    return held_since


def assignment_cost(group: Group) -> int:
    """Estimate the cost of assigning a group, in the unit of ``util/turns.py``."""
    partitions = sum(count for _, count in group.topics.values())
    return ASSIGNMENT_COST * (len(group.members) + partitions)


def owned_partitions(member: Member) -> Assignment:
    """Return all partitions that the member owns, including those that it is still revoking."""
    return assignment_from_keys((*keys_of(member.assigned), *keys_of(member.revoking)))


def from_classic(
    staged: GroupsState, group_id: str, view: TopicView, current_member_ids: Collection[str] | None = None
) -> GroupUpdate:
    """Start an update that converts a classic group to a mixed group.

    The classic members keep their partitions until they learn of their new assignment.

    Args:
        current_member_ids: The ids of the members that are still in the group, or None for all logged
            members. The two can differ, because a departure is only logged once the others have rejoined.

    Raises:
        GroupNotEmpty: The members assign something other than topic partitions.
    """
    classic = staged.classic[group_id]
    group = staged.groups[group_id]
    update = GroupUpdate(group, committed=staged.offsets.get(group_id, ()))
    update.was_classic = True
    already_claimed: set[Key] = set()

    def take(partitions: Mapping[str, Iterable[int]]) -> set[Key]:
        """Claim and return those of the partitions that exist and that no other member has claimed."""
        claimed: set[Key] = set()
        for name, numbers in partitions.items():
            topic_id, count = view.find(name) or (b"", 0)
            claimed.update((topic_id, number) for number in numbers if 0 <= number < count)
        claimed -= already_claimed
        already_claimed.update(claimed)
        return claimed

    members = {
        name: member
        for name, member in classic.members.items()
        if current_member_ids is None or name in current_member_ids
    }
    assigned = {name: take(assigned_partitions(member.assignment)) for name, member in members.items()}
    for name, member in members.items():
        subscription = _convertible_subscription(group_id, classic, member, members)

        # The member may report partitions that are assigned to nobody. If the group has an assignment, the
        # member is about to give these up. During a rebalance, it keeps them.
        still_owned = take(subscription.owned)
        revoking = still_owned if classic.is_assigned else set()
        kept_assignment = assignment_from_keys(assigned[name] | (still_owned - revoking))
        update.members[name] = Member(
            member_id=name,
            client_id=member.client_id,
            host=member.host,
            topics=topics_of(subscription.topics),
            session_timeout_ms=member.session_timeout_ms,
            rebalance_timeout_ms=member.rebalance_timeout_ms,
            epoch=group.epoch,
            previous_epoch=group.epoch,
            revision=1,
            state=MemberState.UNREVOKED if revoking else MemberState.STABLE,
            assigned=kept_assignment,
            revoking=assignment_from_keys(revoking),
            target=kept_assignment,
        )
        update.set_classic_member(name, {classic.protocol: member.subscription})
        if member.instance_id is not None:
            update.set_static(member.instance_id, StaticMember(name))
    return update


def _convertible_subscription(
    group_id: str, classic: ClassicGroup, member: ClassicMember, members: Collection[str]
) -> Subscription:
    """Return a classic member's subscription, or raise GroupNotEmpty if a conversion would lose data."""
    subscription = read_subscription(member.subscription) if classic.protocol_type == CONSUMER else None
    # A KIP-848 assignment holds only partitions. The assignor's extra data may be dropped only if it is
    # empty or repeats the data of the subscription.
    if subscription is None or assignor_data(member.assignment) not in (b"", subscription.data):
        raise GroupNotEmpty(
            f"group {group_id!r} cannot switch from Kafka's classic protocol while it has "
            f"{len(members)} members: their assignments contain more than partitions, and the extra "
            f"data would be lost (protocol type {classic.protocol_type!r}, assignor "
            f"{classic.protocol!r}); stop those members first",
            members=sorted(members),
        )
    return subscription


def topics_of(names: Iterable[str]) -> tuple[str, ...]:
    """Return a classic member's subscription, which may contain only topic names and no patterns."""
    return tuple(sorted({name for name in names if not is_pattern(name)}))
