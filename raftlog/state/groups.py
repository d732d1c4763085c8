"""The state machine of a ``__groups`` partition: consumer groups, their members and committed offsets.

The leader makes all decisions (``raftlog.broker.coordinators.group_coordinator``) and logs them. Applying an
entry only stores the result: it runs no assignor, and depends neither on a clock nor on topic metadata.
Everything that follows from one heartbeat is a single command, so a crash never leaves a partial change.

A member *owns* the partitions in its ``assigned``, and also those in ``revoking`` until it reports that it
has given them up. Two members of a group never own the same partition (:meth:`GroupsState.check_invariants`).

A *static* member (KIP-848) may leave and return under another member id. It keeps its partitions until it
returns or its session expires. ``static`` maps each instance id to its current member.

Groups that use Kafka's classic protocol are in ``classic``. Their members assign the partitions themselves:
the group leader, which is one of the members, computes the assignment, and the state machine only stores it.
The group epoch serves as their generation.

A group can switch protocols while it has members. As long as at least one member uses the KIP-848 protocol,
the group is *mixed*: the coordinator also assigns the partitions of the classic members, and
``classic_members`` stores the assignors and subscriptions that those members sent.

A transaction's offsets stay in ``pending`` until its marker (:class:`EndOffsets`) commits or drops them.
Ended transactions are remembered, so that requests that arrive after the marker have no effect. If a producer
keeps its epoch across transactions, they are numbered consecutively within the epoch.

The groups of raftlog's own processors and pipelines are in ``kept``. Their offsets do not expire while their
topics exist.
"""

from collections.abc import Collection, Iterable, Iterator, Mapping
from enum import IntEnum
from typing import ClassVar, Final, TypeAlias

import msgspec

from raftlog.errors import (
    GroupNotEmpty,
    InvalidTransaction,
    ProducerFenced,
    RaftlogError,
    StaleCoordinator,
    UnknownGroup,
    UnstableOffsets,
)
from raftlog.raft.types import Entry
from raftlog.record.frame import Buffer
from raftlog.state.command import (
    ApplyMismatch,
    CommandCodec,
    CommandStruct,
    SnapshotStruct,
    decode_snapshot,
)

_SNAPSHOT_VERSION: Final = 4

Assignment: TypeAlias = dict[bytes, tuple[int, ...]]
"""Maps topic ids to partition numbers, both sorted and without empty tuples. Never modified in place."""
Key: TypeAlias = tuple[bytes, int]
"""Identifies a partition as (topic id, partition number)."""
Protocols: TypeAlias = dict[str, bytes]
"""Maps each assignor that a classic member supports to the member's subscription for it.

The preferred assignor comes first. The dict is never empty.
"""


def keys_of(assignment: Assignment) -> Iterator[Key]:
    """Yield each partition of an assignment as (topic id, partition number)."""
    for topic_id, partitions in assignment.items():
        for partition in partitions:
            yield topic_id, partition


def assignment_from_keys(keys: Iterable[Key]) -> Assignment:
    """Build an assignment from (topic id, partition number) pairs."""
    by_topic: dict[bytes, list[int]] = {}
    for topic_id, partition in sorted(keys):
        by_topic.setdefault(topic_id, []).append(partition)
    return {topic_id: tuple(partitions) for topic_id, partitions in by_topic.items()}


# -- groups and members --------------------------------------------------------------------------------------


class MemberState(IntEnum):
    """How far a member has reconciled its assignment with its target (KIP-848)."""

    STABLE = 0
    """The member has the full target assignment of its epoch."""
    UNREVOKED = 1
    """The member must give up the partitions in ``revoking``, and has not confirmed that yet."""
    UNRELEASED = 2
    """The member has revoked what it had to, and is waiting for partitions that others still own."""


class Member(msgspec.Struct, frozen=True, array_like=True):
    member_id: str
    client_id: str
    host: str
    topics: tuple[str, ...]
    """The names of the topics that the member subscribes to, sorted."""
    session_timeout_ms: int
    rebalance_timeout_ms: int
    epoch: int = 0
    """The member epoch (KIP-848), which never decreases. Offset commits are checked against it.

    The member epoch catches up with the group epoch once the member has given up its revoked partitions.
    """
    previous_epoch: int = 0
    """The member's previous epoch, which it still sends if the last heartbeat response was lost."""
    revision: int = 0
    """The version of the member's assignment, incremented whenever ``assigned`` changes."""
    state: MemberState = MemberState.STABLE
    assigned: Assignment = {}
    revoking: Assignment = {}
    target: Assignment = {}
    """The member's target assignment, computed for the current group epoch."""
    held_since: dict[int, Assignment] = {}
    """The partitions that the member received in an earlier epoch and still owns, by that epoch (KIP-1251).

    The member's other partitions count as received in its current epoch.
    """

    def has_held_since(self, key: Key, epoch: int) -> bool:
        """Return True if this member has owned the partition without a break since ``epoch``."""
        topic_id, partition = key
        if epoch >= self.epoch:
            return epoch == self.epoch and self.holds(key)
        return any(
            since <= epoch and partition in held.get(topic_id, ()) for since, held in self.held_since.items()
        )

    def holds(self, key: Key) -> bool:
        """Return True if this member owns the partition, which means that no other member may have it."""
        topic_id, partition = key
        return partition in self.assigned.get(topic_id, ()) or partition in self.revoking.get(topic_id, ())


class Group(msgspec.Struct, frozen=True, array_like=True):
    group_id: str
    epoch: int
    """The group epoch, incremented when members, subscriptions or the subscribed partitions change.

    All target assignments belong to this epoch.
    """
    assignor: str = ""
    topics: dict[str, tuple[bytes, int]] = {}
    """The topics from which the members' target assignments were computed, as name -> (topic id, partition
    count).

    The value is kept when the last member leaves.
    """
    topics_version: int = 0
    """The metadata version that ``topics`` was taken from. Older metadata is ignored."""
    members: dict[str, Member] = {}
    empty_since_ms: int = 0
    """The log time at which the group became empty or was created empty, or 0 if it has members."""

    def changed(self, change: ChangeGroup, time_ms: int) -> Group:
        """Return the group with ``change`` applied at log time ``time_ms``."""
        members = dict(self.members)
        for name in change.removed:
            members.pop(name, None)
        members.update({member.member_id: member for member in change.members})
        for name in change.same_topics:
            members[name] = msgspec.structs.replace(members[name], topics=self.members[name].topics)
        empty_since_ms = 0 if members else self.empty_since_ms or time_ms
        return Group(
            self.group_id,
            epoch=change.epoch,
            assignor=change.assignor,
            topics=self.topics if change.topics is None else change.topics,
            topics_version=change.topics_version,
            members=members,
            empty_since_ms=empty_since_ms,
        )


class StaticMember(msgspec.Struct, frozen=True, array_like=True):
    """The member that currently holds a static instance id."""

    member_id: str
    is_away: bool = False
    """True if the member has left but may return. Its partitions stay reserved and unread meanwhile."""


class ClassicMember(msgspec.Struct, frozen=True, array_like=True):
    """A member that speaks Kafka's classic protocol."""

    member_id: str
    instance_id: str | None
    """The instance id of a static member (KIP-345), whose restart causes no rebalance, or else None."""
    client_id: str
    host: str
    session_timeout_ms: int
    rebalance_timeout_ms: int
    subscription: bytes
    """The member's encoded subscription for the assignor that the group has chosen.

    The coordinator forwards it to the group leader, which computes the assignment.
    """
    assignment: bytes = b""
    """The assignment that the group leader computed for this member."""


class ClassicGroup(msgspec.Struct, frozen=True, array_like=True):
    """A group that uses Kafka's classic protocol. Its generation is stored as the group epoch."""

    protocol_type: str
    """The protocol type: "consumer" for consumers, or for example "connect" for Kafka Connect."""
    protocol: str
    """The most preferred assignor among those that all members support. Empty if there are no members."""
    leader: str
    """The id of the member that assigns the partitions. Empty if there are no members."""
    is_assigned: bool
    """True once the group leader has sent the assignment for this generation."""
    members: dict[str, ClassicMember] = {}


class Offset(msgspec.Struct, frozen=True, array_like=True):
    """A committed offset."""

    offset: int
    leader_epoch: int
    metadata: str
    time_ms: int
    """The log time of the commit."""
    index: int
    """The index of the log entry that contains this offset, which orders commits for the same partition.

    A transactional commit takes effect later, at its marker. It does not overwrite an offset with a higher
    index.
    """
    member_epoch: int = -1
    """The epoch of the member that committed the offset, or -1 if the client was not a member."""
    order: int = 0
    """The client's sequence number for this commit, or 0 if it is unknown."""

    def is_newer_than(self, order: int, member_epoch: int = -1) -> bool:
        """Return True if this stored offset supersedes an incoming commit that arrived out of order.

        That is the case if both come from the same member, and the incoming commit has the lower sequence
        number (``order``). Equal member epochs imply the same member, because a partition changes owner only
        when the group epoch changes.
        """
        return 0 < order < self.order and member_epoch == self.member_epoch


class Pending(msgspec.Struct, frozen=True, array_like=True):
    """The uncommitted offsets of a producer's open transaction."""

    epoch: int
    offsets: dict[tuple[str, bytes, int], Offset]
    """The offsets, keyed by (group id, topic id, partition)."""
    number: int = 0
    """The transaction's number within the producer epoch: how many have ended before it."""


class Ended(msgspec.Struct, frozen=True, array_like=True):
    """The outcome of a producer's last transaction."""

    epoch: int
    coordinator_epoch: int
    commit: bool
    time_ms: int
    number: int = 0
    """The transaction's number within the producer epoch.

    Data that was written below feature level 2 lacks this field.
    """


# -- commands ------------------------------------------------------------------------------------------------


class ChangeGroup(CommandStruct, frozen=True):
    """Change the epoch, members or topics of a KIP-848 consumer group in one atomic step.

    The group is created if it does not exist.
    """

    type = 1
    group_id: str
    epoch: int
    assignor: str
    topics: dict[str, tuple[bytes, int]] | None
    """The group's new topics, or None if they are unchanged."""
    topics_version: int
    members: tuple[Member, ...]
    """The new state of each added or changed member."""
    removed: tuple[str, ...] = ()
    same_topics: tuple[str, ...] = ()
    """The ids of the changed members that keep their subscriptions, and whose ``topics`` are left empty here.

    A rebalance changes all members, and their subscriptions together may not fit into one log entry.
    """


class ChangeStaticMember(CommandStruct, frozen=True):
    """Change a group, and record which member holds a static instance id."""

    type = 9
    needs_level = 2
    change: ChangeGroup
    instance_id: str
    static: StaticMember

    @property
    def group_id(self) -> str:
        return self.change.group_id


class ChangeMixedGroup(CommandStruct, frozen=True):
    """Change a KIP-848 consumer group, and add or update members that use the classic protocol.

    When a classic group is converted to KIP-848, this command lists all of its members.
    """

    type = 10
    needs_level = 4
    change: ChangeGroup
    classic_members: dict[str, Protocols]
    """The protocols of the new and changed classic members, by member id."""
    static: dict[str, StaticMember]
    """The static instance ids that now belong to a different member."""

    @property
    def group_id(self) -> str:
        return self.change.group_id


class NewOffset(msgspec.Struct, frozen=True, array_like=True):
    """An offset to commit."""

    topic_id: bytes
    partition: int
    offset: int
    leader_epoch: int = -1
    metadata: str = ""

    def at(self, entry: Entry, order: int, member_epoch: int = -1) -> Offset:
        """Return the Offset to store when ``entry`` commits this offset."""
        time_ms = entry.leader_time_ms
        index = entry.index
        return Offset(self.offset, self.leader_epoch, self.metadata, time_ms, index, member_epoch, order)


class PutOffsets(CommandStruct, frozen=True):
    """Commit offsets. Creates the group if it does not exist."""

    type = 2
    group_id: str
    offsets: tuple[NewOffset, ...]
    member_epoch: int = -1
    order: int = 0


class StageOffsets(CommandStruct, frozen=True):
    """Store the offsets of an open transaction. Creates the group if it does not exist."""

    type = 3
    group_id: str
    producer_id: int
    epoch: int
    offsets: tuple[NewOffset, ...]
    order: int = 0
    member_epoch: int = -1


class StageNumberedOffsets(StageOffsets, frozen=True):
    """Store the offsets of an open transaction whose producer keeps its epoch across transactions."""

    version = 2
    needs_level = 2
    number: int = 0


class EndOffsets(CommandStruct, frozen=True):
    """End a transaction: commit or drop the offsets that it has pending in this ``__groups`` partition.

    This command is the transaction's marker. An abort also ends the producer's transactions of lower epochs.
    The result is False if the marker is a duplicate, and True otherwise.
    """

    type = 4
    producer_id: int
    epoch: int
    coordinator_epoch: int
    commit: bool


class EndNumberedOffsets(EndOffsets, frozen=True):
    """Apply the marker of a transaction whose producer keeps its epoch across transactions."""

    version = 2
    needs_level = 2
    number: int = 0


class RemoveOffsets(CommandStruct, frozen=True):
    """Delete committed offsets. The result is the number of offsets that existed."""

    type = 5
    group_id: str
    keys: tuple[Key, ...]


class DeleteGroup(CommandStruct, frozen=True):
    """Delete a group and its offsets."""

    type = 6
    group_id: str


class ExpireProducers(CommandStruct, frozen=True):
    """Forget transactions that ended before log time ``before_ms``. The result is how many were forgotten."""

    type = 7
    before_ms: int


class PutClassicGroup(CommandStruct, frozen=True):
    """Replace the classic members of a group. Creates the group if it does not exist."""

    type = 8
    needs_level = 2
    group_id: str
    generation: int
    group: ClassicGroup


class BecomeClassicGroup(PutClassicGroup, frozen=True):
    """Convert a mixed group back to a classic group, once only classic members are left."""

    version = 2
    needs_level = 4


class KeepOffsets(CommandStruct, frozen=True):
    """Exempt a group's offsets from expiry while their topics exist. Creates the group if it does not exist.

    The exemption ends when the group is deleted.
    """

    type = 11
    needs_level = 9
    group_id: str
    metadata_version: int
    """The leader's metadata version. A topic that is absent from older metadata may not have been deleted."""


Command: TypeAlias = (
    ChangeGroup
    | PutOffsets
    | StageOffsets
    | EndOffsets
    | RemoveOffsets
    | DeleteGroup
    | ExpireProducers
    | PutClassicGroup
    | ChangeStaticMember
    | ChangeMixedGroup
    | KeepOffsets
)

CODEC: Final[CommandCodec[Command]] = CommandCodec(
    "groups",
    ChangeGroup,
    PutOffsets,
    StageOffsets,
    StageNumberedOffsets,
    EndOffsets,
    EndNumberedOffsets,
    RemoveOffsets,
    DeleteGroup,
    ExpireProducers,
    PutClassicGroup,
    BecomeClassicGroup,
    ChangeStaticMember,
    ChangeMixedGroup,
    KeepOffsets,
)


class _Snapshot(SnapshotStruct, frozen=True):
    applied_index: int
    epoch_floor: int
    groups: list[Group]
    offsets: list[tuple[str, list[tuple[bytes, int, Offset]]]]
    pending: list[tuple[int, int, list[tuple[str, bytes, int, Offset]]]]
    ended: list[tuple[int, Ended]]
    """The ended transactions, oldest first. The order is part of the state, because it decides eviction."""
    classic: tuple[tuple[str, ClassicGroup], ...] = ()
    static: tuple[tuple[str, dict[str, StaticMember]], ...] = ()
    numbers: tuple[tuple[int, int], ...] = ()
    """The (producer id, transaction number) of each open transaction in ``pending``. Transactions with the
    number 0 are omitted.
    """
    classic_members: tuple[tuple[str, dict[str, Protocols]], ...] = ()
    kept: tuple[tuple[str, int], ...] = ()


class GroupsState:
    """The consumer groups of one ``__groups`` partition, as of the entry at ``applied_index``.

    ``groups`` maps each group id to its Group, and ``classic`` maps it to its ClassicGroup, if any. Three
    more dicts are keyed by group id and omit groups that have nothing to store: ``offsets`` (by topic id and
    partition), ``static`` (static members by instance id) and ``classic_members`` (the classic members of a
    mixed group, by member id). ``pending`` and ``ended`` are keyed by producer id. The values in these dicts
    are immutable.
    """

    codec: ClassVar[CommandCodec[Command]] = CODEC
    PRODUCERS_MAX: ClassVar[int] = 100_000
    """The maximum number of ended transactions to remember. Beyond that, the oldest is forgotten.

    This number is part of the state machine, so changing it needs a new feature level.
    """

    __slots__ = (
        "applied_index",
        "classic",
        "classic_members",
        "ended",
        "epoch_floor",
        "groups",
        "kept",
        "offsets",
        "pending",
        "static",
    )

    def __init__(self) -> None:
        self.applied_index = 0
        self.epoch_floor = 0
        """The highest epoch of any deleted group.

        New groups start above it, so a group that is deleted and recreated does not reuse epochs.
        """
        self.groups: dict[str, Group] = {}
        self.classic: dict[str, ClassicGroup] = {}
        """The classic groups by id. An empty group keeps its entry, which records the protocol it used."""
        # By group id: the static members by instance id, the members of a KIP-848 group that use the classic
        # protocol, and the committed offsets.
        self.static: dict[str, dict[str, StaticMember]] = {}
        self.classic_members: dict[str, dict[str, Protocols]] = {}
        self.offsets: dict[str, dict[Key, Offset]] = {}
        self.kept: dict[str, int] = {}
        """The groups whose offsets are exempt from expiry, each with the metadata version of its latest
        :class:`KeepOffsets`.
        """
        # By producer id: the offsets of each open transaction, and the outcome of each producer's last one.
        self.pending: dict[int, Pending] = {}
        self.ended: dict[int, Ended] = {}

    # -- look up ---------------------------------------------------------------------------------------------

    def group(self, group_id: str) -> Group:
        """Return the group with this id.

        Raises:
            UnknownGroup: The group does not exist.
        """
        group = self.groups.get(group_id)
        if group is None:
            raise UnknownGroup(f"group {group_id!r} does not exist", group=group_id)
        return group

    def members(self, group_id: str) -> Collection[str]:
        """Return the ids of a group's members, for either protocol. An unknown group has none."""
        group = self.groups.get(group_id)
        classic = self.classic.get(group_id)
        if classic is not None and classic.members:
            return classic.members.keys()
        return group.members.keys() if group is not None else ()

    def pending_keys(self, group_id: str) -> set[Key]:
        """Return the partitions for which open transactions have pending offsets in this group."""
        return {
            (topic_id, partition)
            for pending in self.pending.values()
            for owner, topic_id, partition in pending.offsets
            if owner == group_id
        }

    # -- decide (leader, on its staged state) ----------------------------------------------------------------

    def check(self, command: Command) -> RaftlogError | None:
        """Return the error that would reject the command in this state, or None if it is valid.

        The leader calls this before it proposes a command.
        """
        if isinstance(command, StageOffsets):
            return self._check_stage(command)
        if isinstance(command, EndOffsets):
            return self._check_end(command)
        if isinstance(command, DeleteGroup):
            return self._check_delete(command.group_id)
        if isinstance(command, RemoveOffsets):
            pending = self.pending_keys(command.group_id).intersection(command.keys)
            return _unstable_offsets_error(command.group_id, pending) if pending else None
        return None

    def is_ended(self, command: EndOffsets) -> bool:
        """Return True if this transaction marker was already applied."""
        ended = self.ended.get(command.producer_id)
        return (
            ended is not None
            and _transaction_order(ended) == _transaction_order(command)
            and ended.commit == command.commit
        )

    def _check_stage(self, command: StageOffsets) -> RaftlogError | None:
        """Return an error if a transaction may not store these offsets, or else None.

        ``ended`` is the producer's last finished transaction, and ``pending`` its open one. Transactions are
        ordered by their producer epoch, and then by their number within that epoch.
        """
        producer_id = command.producer_id
        epoch = command.epoch
        ended = self.ended.get(producer_id)
        pending = self.pending.get(producer_id)

        newest_epoch = max(ended.epoch if ended else -1, pending.epoch if pending else -1)
        if epoch < newest_epoch:
            return ProducerFenced(
                f"cannot store the transaction's offsets: producer {producer_id} is at epoch {newest_epoch}, "
                f"not {epoch}"
            )

        if ended is not None and _transaction_order(command) <= _transaction_order(ended):
            return InvalidTransaction(
                f"cannot store offsets: the transaction of producer {producer_id}, epoch {epoch}, has ended"
            )
        if pending is not None and _transaction_order(command) != _transaction_order(pending):
            return InvalidTransaction(
                f"cannot store offsets for a new transaction: the transaction of producer {producer_id}, "
                f"epoch {pending.epoch}, has not ended yet"
            )
        return None

    def _check_end(self, command: EndOffsets) -> RaftlogError | None:
        """Return an error if this marker may not end a transaction, or else None.

        ``ended`` is the producer's last finished transaction, and ``pending`` its open one. Transactions are
        ordered by their producer epoch, and then by their number within that epoch.
        """
        producer_id = command.producer_id
        epoch = command.epoch
        ended = self.ended.get(producer_id)
        pending = self.pending.get(producer_id)

        if ended is not None and command.coordinator_epoch < ended.coordinator_epoch:
            return StaleCoordinator(
                f"the marker for producer {producer_id} has coordinator epoch "
                f"{command.coordinator_epoch}, but epoch {ended.coordinator_epoch} has replaced that "
                "coordinator",
                epoch=ended.coordinator_epoch,
            )

        marker_order = _transaction_order(command)
        newest_order = max(_transaction_order(ended), _transaction_order(pending))
        if marker_order < newest_order:
            newest_epoch, _ = newest_order
            return ProducerFenced(
                f"the transaction marker is outdated: producer {producer_id} is at epoch {newest_epoch}, "
                f"not {epoch}"
            )

        # An abort may also end an earlier open transaction, but a commit must match it exactly.
        if pending is not None and command.commit and marker_order != _transaction_order(pending):
            return InvalidTransaction(
                f"cannot commit epoch {epoch} of producer {producer_id}: its transaction of epoch "
                f"{pending.epoch} has not ended yet"
            )
        # A repeated marker is accepted only if it has the same outcome.
        if ended is not None and marker_order == _transaction_order(ended) and command.commit != ended.commit:
            return InvalidTransaction(
                f"the transaction of producer {producer_id}, epoch {epoch}, "
                f"has {'committed' if ended.commit else 'aborted'}"
            )
        return None

    def _check_delete(self, group_id: str) -> RaftlogError | None:
        group = self.groups.get(group_id)
        if group is None:
            return UnknownGroup(f"group {group_id!r} does not exist", group=group_id)
        members = self.members(group_id)
        if members:
            return GroupNotEmpty(
                f"cannot delete the group: group {group_id!r} has {len(members)} members",
                members=sorted(members),
            )
        pending = self.pending_keys(group_id)
        return _unstable_offsets_error(group_id, pending) if pending else None

    # -- apply (every replica) -------------------------------------------------------------------------------

    def apply(self, entry: Entry) -> object:
        """Apply the entry that follows ``applied_index``.

        Returns:
            The command's result (see the command classes), or a RaftlogError if the command is rejected,
            which leaves the state unchanged. Entries without a command return None.

        Raises:
            ApplyMismatch, UnknownCommand: The replica must halt. The state is unchanged.
        """
        command = CODEC.command_of(entry, self.applied_index)
        result = None if command is None else self._apply_command(command, entry)
        self.applied_index = entry.index
        return result

    def _apply_command(self, command: Command, entry: Entry) -> object:
        """Apply a command, and return its result for the caller that proposed it.

        If the command is rejected, the result is the error, and the state is unchanged.
        """
        refusal = self.check(command)
        if refusal is not None:
            return refusal

        if isinstance(command, PutOffsets):
            self._put_offsets(command, entry)
        elif isinstance(command, ChangeGroup):
            self._change(command, entry.leader_time_ms)
        elif isinstance(command, ChangeStaticMember):
            self._change(command.change, entry.leader_time_ms, {command.instance_id: command.static})
        elif isinstance(command, ChangeMixedGroup):
            self._change(command.change, entry.leader_time_ms, command.static, command.classic_members)
        elif isinstance(command, PutClassicGroup):
            self._put_classic(command, entry.leader_time_ms)
        elif isinstance(command, StageOffsets):
            self._stage(command, entry)
        elif isinstance(command, EndOffsets):
            return self._end_staged_offsets(command, entry.leader_time_ms)
        elif isinstance(command, RemoveOffsets):
            return self._remove(command)
        elif isinstance(command, DeleteGroup):
            self._delete(command.group_id)
        elif isinstance(command, KeepOffsets):
            self._ensure_group(command.group_id, entry.leader_time_ms)
            self.kept[command.group_id] = command.metadata_version
        else:
            return self._expire(command.before_ms)
        return None

    def _change(
        self,
        change: ChangeGroup,
        time_ms: int,
        static: Mapping[str, StaticMember] = {},
        classic_members: Mapping[str, Protocols] | None = None,
    ) -> None:
        """Apply a change to a KIP-848 group, creating the group or converting it from the classic protocol if
        necessary.

        ``static`` has the changed static members by instance id. ``classic_members`` has the changed members
        that speak the classic protocol, and is None if the command does not allow for any.
        """
        # A new group starts at the highest epoch of any deleted group, so that no epoch is reused.
        old_group = self.groups.get(change.group_id) or Group(change.group_id, self.epoch_floor)
        _check_change(old_group, change)
        classic = self.classic.get(change.group_id)
        if classic is not None and classic.members and classic_members is None:
            raise ApplyMismatch(
                f"cannot apply a change that is only for KIP-848 members: group {change.group_id!r} has "
                "classic members"
            )

        self.classic.pop(change.group_id, None)
        group = self.groups[change.group_id] = old_group.changed(change, time_ms)

        self._update_member_details(group, static, classic_members or {})

    def _update_member_details(
        self, group: Group, static: Mapping[str, StaticMember], classic_members: Mapping[str, Protocols]
    ) -> None:
        """Store these static and classic members, and drop the entries of members that have left."""
        all_static = {**self.static.pop(group.group_id, {}), **static}
        remaining_static = {
            instance_id: member
            for instance_id, member in all_static.items()
            if member.member_id in group.members
        }
        if remaining_static:
            self.static[group.group_id] = remaining_static

        all_classic = {**self.classic_members.pop(group.group_id, {}), **classic_members}
        remaining_classic = {
            member_id: protocols for member_id, protocols in all_classic.items() if member_id in group.members
        }
        if remaining_classic:
            self.classic_members[group.group_id] = remaining_classic

    def _put_classic(self, command: PutClassicGroup, time_ms: int) -> None:
        """Replace the state of a group that uses Kafka's classic protocol. Its generation is stored as the
        group epoch.
        """
        group_id = command.group_id
        group = command.group
        old_group = self.groups.get(group_id) or Group(group_id, self.epoch_floor)
        # Only an explicit conversion may replace the members of a KIP-848 group.
        if old_group.members and not isinstance(command, BecomeClassicGroup):
            raise ApplyMismatch(
                f"cannot apply a change for Kafka's classic protocol: group {group_id!r} has members "
                "that are not classic"
            )
        if command.generation < old_group.epoch:
            raise ApplyMismatch(
                f"cannot apply a change with an older generation: group {group_id!r} is at epoch "
                f"{old_group.epoch}, not {command.generation}"
            )

        # The value is 0 while the group has members. A group that was already empty keeps its time.
        empty_since_ms = 0 if group.members else old_group.empty_since_ms or time_ms
        self.groups[group_id] = Group(group_id, command.generation, empty_since_ms=empty_since_ms)
        self.classic[group_id] = group
        self.static.pop(group_id, None)
        self.classic_members.pop(group_id, None)

    def _put_offsets(self, command: PutOffsets, entry: Entry) -> None:
        self._ensure_group(command.group_id, entry.leader_time_ms)
        offsets = self.offsets.setdefault(command.group_id, {})
        for new in command.offsets:
            offsets[new.topic_id, new.partition] = new.at(entry, command.order, command.member_epoch)

    def _ensure_group(self, group_id: str, time_ms: int) -> None:
        if group_id not in self.groups:
            self.groups[group_id] = Group(group_id, self.epoch_floor, empty_since_ms=time_ms)

    def _stage(self, command: StageOffsets, entry: Entry) -> None:
        self._ensure_group(command.group_id, entry.leader_time_ms)
        known = self.pending.get(command.producer_id)
        offsets = dict(known.offsets) if known is not None else {}
        for new in command.offsets:
            key = command.group_id, new.topic_id, new.partition
            offsets[key] = new.at(entry, command.order, command.member_epoch)
        number = command.number if isinstance(command, StageNumberedOffsets) else 0
        self.pending[command.producer_id] = Pending(command.epoch, offsets, number)

    def _end_staged_offsets(self, command: EndOffsets, time_ms: int) -> bool:
        producer_id = command.producer_id
        is_new = not self.is_ended(command)
        # Look up the pending offsets by producer id alone. A marker that fences the producer has a higher
        # epoch than the transaction that it aborts.
        pending = self.pending.pop(producer_id, None)
        if pending is not None and command.commit:
            for (group_id, topic_id, partition), new in pending.offsets.items():
                offsets = self.offsets.setdefault(group_id, {})
                known = offsets.get((topic_id, partition))
                if known is None or known.index < new.index:
                    offsets[topic_id, partition] = msgspec.structs.replace(new, time_ms=time_ms)

        # Remove and reinsert the entry, to move it to the end of the eviction order.
        if self.ended.pop(producer_id, None) is None and len(self.ended) >= self.PRODUCERS_MAX:
            del self.ended[next(iter(self.ended))]
        epoch, number = _transaction_order(command)
        self.ended[producer_id] = Ended(epoch, command.coordinator_epoch, command.commit, time_ms, number)
        return is_new

    def _remove(self, command: RemoveOffsets) -> int:
        offsets = self.offsets.get(command.group_id, {})
        removed = sum(offsets.pop(key, None) is not None for key in command.keys)
        if not offsets:
            self.offsets.pop(command.group_id, None)
        return removed

    def _delete(self, group_id: str) -> None:
        self.epoch_floor = max(self.epoch_floor, self.groups.pop(group_id).epoch)
        self.classic.pop(group_id, None)
        self.offsets.pop(group_id, None)
        self.kept.pop(group_id, None)

    def _expire(self, before_ms: int) -> int:
        expired: list[int] = []
        for producer_id, ended in self.ended.items():
            if ended.time_ms >= before_ms:
                break
            expired.append(producer_id)
        for producer_id in expired:
            del self.ended[producer_id]
        return len(expired)

    # -- invariants ------------------------------------------------------------------------------------------

    def check_invariants(self) -> None:
        """Assert the invariants that hold after every entry."""
        for group in self.groups.values():
            self._check_invariants_of_group(group)
        self._check_invariants_of_classic_groups()
        self._check_invariants_of_static_and_mixed_groups()
        self._check_invariants_of_offsets()

    def _check_invariants_of_group(self, group: Group) -> None:
        # A group has an ``empty_since_ms`` exactly if it has no members.
        assert bool(self.members(group.group_id)) != bool(group.empty_since_ms), group

        # No partition has two owners. A member still owns the partitions that it is revoking.
        holders: dict[Key, str] = {}
        for name, member in group.members.items():
            assert name == member.member_id, (name, member)
            _check_invariants_of_member(member, group)
            for assignment in (member.assigned, member.revoking):
                for key in keys_of(assignment):
                    other = holders.setdefault(key, name)
                    assert other == name, f"{key} of {group.group_id!r} is owned by {other} and {name}"

        targets = [key for member in group.members.values() for key in keys_of(member.target)]
        assert len(targets) == len(set(targets)), f"targets of {group.group_id!r} overlap"

    def _check_invariants_of_classic_groups(self) -> None:
        assert self.classic.keys() <= self.groups.keys()
        for group_id, classic in self.classic.items():
            assert not (classic.members and self.groups[group_id].members), f"{group_id!r} has both kinds"
            assert bool(classic.members) == (classic.leader in classic.members), classic
            instances = [
                member.instance_id for member in classic.members.values() if member.instance_id is not None
            ]
            assert len(instances) == len(set(instances)), classic

    def _check_invariants_of_static_and_mixed_groups(self) -> None:
        for group_id, static in self.static.items():
            ids = [member.member_id for member in static.values()]
            assert ids, "groups without static members are not in the dict"
            assert set(ids) <= self.groups[group_id].members.keys(), (group_id, static)

        for group_id, classic_members in self.classic_members.items():
            assert classic_members, "groups without classic members are not in the dict"
            assert classic_members.keys() < self.groups[group_id].members.keys(), (
                "a mixed group has at least one KIP-848 member"
            )
            assert all(classic_members.values()), classic_members

    def _check_invariants_of_offsets(self) -> None:
        assert self.offsets.keys() <= self.groups.keys()
        assert self.kept.keys() <= self.groups.keys()
        assert all(self.offsets.values()), "groups without offsets are not in the dict"
        for producer_id, pending in self.pending.items():
            ended = self.ended.get(producer_id)
            assert _transaction_order(ended) < _transaction_order(pending), (producer_id, pending, ended)
            assert {group_id for group_id, _, _ in pending.offsets} <= self.groups.keys(), pending

    # -- copies ----------------------------------------------------------------------------------------------

    def copy(self) -> GroupsState:
        """Return an independent copy. This is cheap, because the values in the dicts are immutable."""
        copied = type(self)()
        copied.applied_index = self.applied_index
        copied.epoch_floor = self.epoch_floor
        copied.groups = self.groups.copy()
        copied.classic = self.classic.copy()
        copied.static = self.static.copy()
        copied.classic_members = self.classic_members.copy()
        copied.offsets = {group_id: offsets.copy() for group_id, offsets in self.offsets.items()}
        copied.kept = self.kept.copy()
        copied.pending = self.pending.copy()
        copied.ended = self.ended.copy()
        return copied

    def snapshot(self) -> bytes:
        """Encode the whole state for :meth:`restore`."""
        numbers = tuple(
            (producer_id, pending.number) for producer_id, pending in self.pending.items() if pending.number
        )
        snapshot = _Snapshot(
            _SNAPSHOT_VERSION,
            applied_index=self.applied_index,
            epoch_floor=self.epoch_floor,
            groups=list(self.groups.values()),
            offsets=[
                (group_id, [(*key, offset) for key, offset in offsets.items()])
                for group_id, offsets in self.offsets.items()
            ],
            pending=[
                (producer_id, pending.epoch, [(*key, offset) for key, offset in pending.offsets.items()])
                for producer_id, pending in self.pending.items()
            ],
            ended=list(self.ended.items()),
            classic=tuple(self.classic.items()),
            static=tuple(self.static.items()),
            numbers=numbers,
            classic_members=tuple(self.classic_members.items()),
            kept=tuple(self.kept.items()),
        )
        return msgspec.msgpack.encode(snapshot)

    @classmethod
    def restore(cls, data: Buffer) -> GroupsState:
        """Restore the state that :meth:`snapshot` encoded.

        Raises:
            UnknownSnapshot: The data has an unknown version, or is not a snapshot of this state machine.
        """
        state = decode_snapshot(data, _Snapshot, oldest=1, newest=_SNAPSHOT_VERSION)

        restored = cls()
        restored.applied_index = state.applied_index
        restored.epoch_floor = state.epoch_floor
        restored.groups = {group.group_id: group for group in state.groups}
        restored.classic = dict(state.classic)
        restored.static = dict(state.static)
        restored.classic_members = dict(state.classic_members)
        restored.kept = dict(state.kept)

        restored.offsets = {
            group_id: {(topic_id, partition): offset for topic_id, partition, offset in offsets}
            for group_id, offsets in state.offsets
        }
        numbers = dict(state.numbers)
        for producer_id, epoch, rows in state.pending:
            staged = {
                (group_id, topic_id, partition): offset for group_id, topic_id, partition, offset in rows
            }
            restored.pending[producer_id] = Pending(epoch, staged, numbers.get(producer_id, 0))
        restored.ended = dict(state.ended)
        return restored

    def __eq__(self, other: object) -> bool:
        return isinstance(other, GroupsState) and self.snapshot() == other.snapshot()


def _check_invariants_of_member(member: Member, group: Group) -> None:
    assert member.previous_epoch <= member.epoch <= group.epoch, (member, group.epoch)
    assert bool(member.revoking) == (member.state == MemberState.UNREVOKED), member
    assert not member.target.keys() - {topic_id for topic_id, _ in group.topics.values()}, member
    assert not set(keys_of(member.assigned)).intersection(keys_of(member.revoking)), member
    if member.state == MemberState.STABLE and member.epoch == group.epoch:
        assert member.assigned == member.target, member


def _check_change(old_group: Group, change: ChangeGroup) -> None:
    """Raise ApplyMismatch if a change lowers an epoch or revision, puts a member ahead of its group, or
    refers to a subscription that the group does not have.
    """
    if change.epoch < old_group.epoch:
        raise ApplyMismatch(
            f"cannot apply a change with an older epoch: group {change.group_id!r} is at epoch "
            f"{old_group.epoch}, not {change.epoch}"
        )

    changed_ids = old_group.members.keys() & {member.member_id for member in change.members}
    if not changed_ids.issuperset(change.same_topics):
        raise ApplyMismatch(
            f"cannot apply a change that keeps the subscription of an unknown member of {change.group_id!r}"
        )

    for member in change.members:
        old_member = old_group.members.get(member.member_id)
        if old_member is not None and (
            member.epoch < old_member.epoch or member.revision < old_member.revision
        ):
            raise ApplyMismatch(
                f"cannot apply a change in which member {member.member_id} of {change.group_id!r} "
                "goes back to an earlier epoch or revision"
            )
        if member.epoch > change.epoch:
            raise ApplyMismatch(
                f"cannot apply a change in which member {member.member_id} of {change.group_id!r} has "
                "a later epoch than the group"
            )


def _transaction_order(transaction: Pending | Ended | StageOffsets | EndOffsets | None) -> tuple[int, int]:
    """Return (epoch, number), which orders a producer's transactions. None sorts before all of them."""
    if transaction is None:
        return -1, 0
    return transaction.epoch, getattr(transaction, "number", 0)


def _unstable_offsets_error(group_id: str, keys: Iterable[Key]) -> UnstableOffsets:
    names = [f"{topic_id.hex()}:{partition}" for topic_id, partition in sorted(keys)[:3]]
    return UnstableOffsets(
        f"an open transaction has pending offsets for group {group_id!r}: {', '.join(names)}"
    )
