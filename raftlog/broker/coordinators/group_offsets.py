"""The decisions of a group coordinator about offsets: who may commit them, which ones belong to an open
transaction, and when they expire. Pure functions; ``raftlog.broker.coordinators.group_coordinator`` says how
a replica uses them.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from typing import Any, Final, Generic, TypeAlias, TypeVar

from raftlog.broker.coordinators.consumer_protocol import CONSUMER, subscribed_topics
from raftlog.errors import ConfigError, GroupNotEmpty, RaftlogError, StaleMember, UnstableOffsets
from raftlog.names import ID_LENGTH_MAX
from raftlog.net.rpc import (
    LEAVE_EPOCH,
    NO_MEMBER,
    DeleteOffsetsRequest,
    Empty,
    GroupOffset,
    OffsetCommitRequest,
    OffsetFetchRequest,
    OffsetFetchResponse,
    StageOffsetsRequest,
)
from raftlog.record.control import ANY_NUMBER, Marker
from raftlog.state.groups import (
    Command,
    DeleteGroup,
    EndNumbered,
    EndOffsets,
    ExpireProducers,
    GroupsState,
    Key,
    Member,
    NewOffset,
    Offset,
    PutOffsets,
    RemoveOffsets,
    StageNumbered,
    StageOffsets,
)
from raftlog.state.transactions import Identity

OFFSET_METADATA_MAX: Final = 4_096
EMPTY: Final = Empty()

A = TypeVar("A")
FindTopic: TypeAlias = Callable[[str], "tuple[bytes, int] | None"]
"""name -> (topic id, number of partitions), or None."""


class GroupRefusal(RaftlogError):
    """The coordinator refuses a request of a Kafka client. Details: reason, which is the name of Kafka's
    error code; member_id, if the client has to use that one."""


def refusal(reason: str, message: str, **details: Any) -> GroupRefusal:
    """A refusal with Kafka's error code of that name."""
    return GroupRefusal(message, reason=reason, **details)


@dataclass(frozen=True, slots=True)
class Decision(Generic[A]):
    """The commands to log, and the answer to send once they are committed."""

    commands: tuple[Command, ...]
    answer: A
    news: bool = True
    """Whether the answer contains something that the member does not know yet."""


def commit(staged: GroupsState, request: OffsetCommitRequest) -> Decision[Empty]:
    """Commit offsets, except those for which a later commit of the same member arrived first.

    Raises:
        StaleMember: the member was removed, is at another epoch, or does not own one of the partitions.
        GroupNotEmpty: the request is of NO_MEMBER, but the group has members.
        ConfigError: an offset is negative, or metadata is too long.
    """
    group_id, epoch, order = request.group_id, request.member_epoch, request.order
    new = _new_offsets(group_id, request.offsets)
    _check_member(staged, group_id, request.member_id, epoch, request.offsets)
    known = staged.offsets.get(group_id, {})
    new = _not_overtaken(new, known.get, order, epoch)
    for held in staged.pending.values() if order else ():
        here = {
            (topic_id, index): each
            for (name, topic_id, index), each in held.offsets.items()
            if name == group_id
        }
        new = _not_overtaken(new, here.get, order, epoch)
    return Decision((PutOffsets(group_id, new, epoch, order),) if new else (), EMPTY)


def put(
    staged: GroupsState, group_id: str, offsets: Sequence[GroupOffset], epoch: int
) -> tuple[Command, ...]:
    """Commit offsets of somebody who may do so. A negative one says that there is none, as KafkaJS does to
    begin anew: what was committed for the partition is deleted.

    Args:
        epoch: epoch or generation of the member; -1: it is none.

    Raises:
        ConfigError: as :func:`commit`, but for negative offsets.
        UnstableOffsets: an open transaction has an offset for a partition that is to have none.
    """
    new = _new_offsets(group_id, (each for each in offsets if each.offset >= 0))
    commands: list[Command] = [PutOffsets(group_id, new, epoch)] if new else []
    known = staged.offsets.get(group_id, {})
    removed = [(each.topic_id, each.partition) for each in offsets if each.offset < 0]
    if not known.keys().isdisjoint(removed):
        commands.append(RemoveOffsets(group_id, tuple(removed)))
        raise_refusal(staged.check(commands[-1]))
    return tuple(commands)


def stage(staged: GroupsState, request: StageOffsetsRequest) -> Decision[Empty]:
    """Store offsets that are committed when the transaction commits, except those for which a later request
    of the same member arrived first.

    Raises:
        StaleMember, GroupNotEmpty, ConfigError: as :func:`commit`.
        ProducerFenced, InvalidTransaction: the transaction of the producer's epoch has ended.
    """
    group_id, producer_id, order = request.group_id, request.producer_id, request.order
    new = _new_offsets(group_id, request.offsets)
    _check_member(staged, group_id, request.member_id, request.member_epoch, request.offsets)
    raise_refusal(staged.check(StageOffsets(group_id, producer_id, request.producer_epoch, new)))
    known = staged.pending[producer_id].offsets if producer_id in staged.pending else {}
    new = _not_overtaken(new, lambda key: known.get((group_id, *key)), order, request.member_epoch)
    command = StageOffsets(group_id, producer_id, request.producer_epoch, new, order, request.member_epoch)
    return Decision((command,) if new else (), EMPTY)


def stage_numbered(
    staged: GroupsState,
    group_id: str,
    offsets: Iterable[GroupOffset],
    epoch: int,
    transaction: Identity,
    number: int,
) -> tuple[Command, ...]:
    """Store offsets of somebody who may do so, until the transaction of this number commits.

    Args:
        epoch: epoch or generation of the member; -1: it is none.

    Raises:
        ConfigError: as :func:`commit`.
        ProducerFenced, InvalidTransaction: the transaction has ended.
    """
    new = _new_offsets(group_id, offsets)
    command = StageOffsets(group_id, *transaction, new, member_epoch=epoch)
    if number:
        command = StageNumbered(group_id, *transaction, new, member_epoch=epoch, number=number)
    raise_refusal(staged.check(command))
    return (command,) if new else ()


def end(staged: GroupsState, marker: Marker) -> Decision[Empty]:
    """Apply a marker: the producer's transaction has committed or aborted.

    Raises:
        StaleCoordinator, ProducerFenced, InvalidTransaction: the marker is outdated, or contradicts an
            earlier one.
    """
    fields = marker.producer_id, marker.epoch, marker.coordinator_epoch, marker.commit
    number = marker.number
    if number == ANY_NUMBER:
        pending = staged.pending.get(marker.producer_id)
        number = 0 if pending is None or pending.epoch != marker.epoch else pending.number
    command = EndNumbered(*fields, number) if number else EndOffsets(*fields)
    raise_refusal(staged.check(command))
    return Decision(() if staged.is_ended(command) else (command,), EMPTY)


def fetch(machine: GroupsState, request: OffsetFetchRequest) -> OffsetFetchResponse:
    """Committed offsets.

    Args:
        machine: the applied state.

    Raises:
        UnstableOffsets: an open transaction may change them; ask again.
    """
    known = machine.offsets.get(request.group_id, {})
    keys = known if request.partitions is None else dict.fromkeys(request.partitions)
    pending = machine.pending_keys(request.group_id)
    if pending and (request.partitions is None or not pending.isdisjoint(keys)):
        raise UnstableOffsets(f"an open transaction has offsets of group {request.group_id!r}")
    return OffsetFetchResponse([offset_row(key, known[key]) for key in keys if key in known])


def delete(staged: GroupsState, request: DeleteOffsetsRequest, find: FindTopic) -> Decision[Empty]:
    """Delete committed offsets.

    Args:
        find: finds topics by their names.

    Raises:
        UnknownGroup.
        GroupNotEmpty: a member subscribes to one of the topics.
        UnstableOffsets: an open transaction has an offset for one of the partitions.
    """
    group = staged.group(request.group_id)
    read = read_topics(staged, group.group_id, find)
    if any(read is None or topic_id in read for topic_id, _ in request.partitions):
        raise GroupNotEmpty(
            f"group {group.group_id!r} subscribes to the topic",
            members=sorted(staged.members(group.group_id)),
        )
    command = RemoveOffsets(group.group_id, tuple(request.partitions))
    raise_refusal(staged.check(command))
    return Decision((command,) if command.keys else (), EMPTY)


def check_epoch(staged: GroupsState, group_id: str, member_id: str, epoch: int) -> None:
    """Raise StaleMember unless a member has this epoch."""
    member = staged.group(group_id).members.get(member_id)
    if member is None or member.epoch != epoch:
        raise stale_member(group_id, member_id, member)


def read_topics(staged: GroupsState, group_id: str, find: FindTopic) -> set[bytes] | None:
    """The ids of the topics to which members of the group subscribe; None if only the members know them."""
    classic, group = staged.classic.get(group_id), staged.groups[group_id]
    if classic is None or not classic.members:
        return {topic_id for topic_id, _ in group.topics.values()} if group.members else set()
    found: set[bytes] = set()
    for member in classic.members.values():
        names = subscribed_topics(member.subscription) if classic.protocol_type == CONSUMER else None
        if names is None:
            return None
        found.update(topic[0] for topic in map(find, names) if topic is not None)
    return found


def expire(staged: GroupsState, before_ms: int, producers_before_ms: int) -> tuple[Command, ...]:
    """Delete what has expired; to be called now and then.

    Offsets expire when they are older than ``before_ms`` and their group has had no members since then, or
    has members of which none subscribes to the topic. Offsets that an open transaction is about to replace
    stay, because the group must still exist when the transaction ends
    (https://github.com/redpanda-data/redpanda/issues/31483). A group without members and offsets is deleted
    too. Offsets of groups with classic members stay.

    Args:
        before_ms: a leader time.
        producers_before_ms: the leader time before which ended transactions are forgotten.
    """
    commands: list[Command] = []
    held = {key for pending in staged.pending.values() for key in pending.offsets}
    held_groups = {group_id for group_id, _, _ in held}
    for group in staged.groups.values():
        name = group.group_id
        classic = staged.classic.get(name)
        if group.empty_since_ms > before_ms or (classic is not None and classic.members):
            continue
        offsets = staged.offsets.get(name, {})
        read = {topic_id for topic_id, _ in group.topics.values()} if group.members else set()
        old = tuple(
            key
            for key, each in offsets.items()
            if each.time_ms <= before_ms and key[0] not in read and (name, *key) not in held
        )
        if not group.members and len(old) == len(offsets) and name not in held_groups:
            commands.append(DeleteGroup(name))
        elif old:
            commands.append(RemoveOffsets(name, old))
    oldest = next(iter(staged.ended.values()), None)
    if oldest is not None and oldest.time_ms < producers_before_ms:
        commands.append(ExpireProducers(producers_before_ms))
    return tuple(commands)


# -- checks, also for group_coordinator ---


def raise_refusal(refusal: RaftlogError | None) -> None:
    """Raise the error, if there is one."""
    if refusal is not None:
        raise refusal


def check_id(what: str, name: str) -> None:
    """Raise ConfigError for a name that is empty or too long."""
    if not 1 <= len(name) <= ID_LENGTH_MAX:
        raise ConfigError(f"a {what} id has 1 to {ID_LENGTH_MAX} characters, not {len(name)}")


def stale_member(group_id: str, member_id: str, member: Member | None) -> StaleMember:
    """The error for a request with an epoch other than the member's. ``member`` is None if there is no such
    member."""
    if member is None:
        return StaleMember(f"{member_id!r} is not a member of group {group_id!r}", member_epoch=LEAVE_EPOCH)
    return StaleMember(
        f"member {member_id!r} of group {group_id!r} is at epoch {member.epoch}", member_epoch=member.epoch
    )


def offset_row(key: Key, offset: Offset) -> GroupOffset:
    """Convert an offset to its form in rpcs."""
    return GroupOffset(*key, offset.offset, offset.leader_epoch, offset.metadata)


def _check_member(
    staged: GroupsState, group_id: str, member_id: str, member_epoch: int, offsets: Sequence[GroupOffset]
) -> None:
    """Raise unless this member may commit these offsets now."""
    group = staged.groups.get(group_id)
    if member_id == NO_MEMBER and member_epoch == LEAVE_EPOCH:
        members = staged.members(group_id)
        if members:
            raise GroupNotEmpty(
                f"group {group_id!r} has {len(members)} members, and only they may commit offsets",
                members=sorted(members),
            )
        return
    member = group.members.get(member_id) if group is not None else None
    if member is None or member.epoch != member_epoch:
        raise stale_member(group_id, member_id, member)
    for each in offsets:
        if not member.holds((each.topic_id, each.partition)):
            raise StaleMember(
                f"member {member_id!r} of group {group_id!r} does not own partition {each.partition} of "
                f"topic {each.topic_id.hex()}",
                member_epoch=member.epoch,
            )


def _not_overtaken(
    new: Iterable[NewOffset], last: Callable[[Key], Offset | None], order: int, member_epoch: int
) -> tuple[NewOffset, ...]:
    """The offsets for which ``last`` has no later commit of the same member."""
    return tuple(
        each
        for each in new
        if (known := last((each.topic_id, each.partition))) is None
        or not known.overtakes(order, member_epoch)
    )


def _new_offsets(group_id: str, offsets: Iterable[GroupOffset]) -> tuple[NewOffset, ...]:
    check_id("group", group_id)
    new: list[NewOffset] = []
    for each in offsets:
        if each.offset < 0 or each.partition < 0:
            raise ConfigError(f"offset {each.offset} of partition {each.partition}: neither may be negative")
        if len(each.metadata) > OFFSET_METADATA_MAX:
            raise ConfigError(
                f"metadata has {len(each.metadata)} characters, more than {OFFSET_METADATA_MAX}"
            )
        new.append(NewOffset(each.topic_id, each.partition, each.offset, each.leader_epoch, each.metadata))
    return tuple(new)
