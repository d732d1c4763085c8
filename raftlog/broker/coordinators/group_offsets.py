"""The group coordinator's decisions about committed offsets, as pure functions.

They determine who may commit offsets, which offsets belong to an open transaction, and when offsets expire.
``raftlog.broker.coordinators.group_coordinator`` explains how a replica uses them.
"""

from collections.abc import Callable, Container, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final, Generic, TypeAlias, TypeVar

from raftlog.broker.coordinators.consumer_protocol import CONSUMER, subscribed_topics
from raftlog.errors import ConfigError, GroupNotEmpty, RaftlogError, StaleMember, UnstableOffsets
from raftlog.net.rpc import Empty
from raftlog.net.rpc_groups import (
    LEAVE_EPOCH,
    NO_MEMBER,
    NOT_COMMITTED,
    DeleteOffsetsRequest,
    GroupOffset,
    OffsetCommitRequest,
    OffsetFetchRequest,
    OffsetFetchResponse,
    StageOffsetsRequest,
)
from raftlog.net.rpc_restores import RestoreOffsetsRequest
from raftlog.record.control import ANY_TRANSACTION_NUMBER, Marker
from raftlog.state.groups import (
    Command,
    DeleteGroup,
    EndNumberedOffsets,
    EndOffsets,
    ExpireProducers,
    GroupsState,
    KeepOffsets,
    Key,
    Member,
    NewOffset,
    Offset,
    PutOffsets,
    RemoveOffsets,
    StageNumberedOffsets,
    StageOffsets,
)
from raftlog.state.metadata import MetadataState
from raftlog.state.transactions import Identity
from raftlog.util.names import ID_LENGTH_MAX

OFFSET_METADATA_MAX: Final = 4_096
EMPTY: Final = Empty()

A = TypeVar("A")
FindTopic: TypeAlias = Callable[[str], "tuple[bytes, int] | None"]
"""Looks up a topic by name, and returns (topic id, number of partitions) or None."""


class GroupRefusal(RaftlogError):
    """The group coordinator rejected a Kafka client's request.

    Details: ``reason`` is the name of Kafka's error code. ``member_id``, if present, is the id that the
    client must use.
    """


def refusal(reason: str, message: str, **details: Any) -> GroupRefusal:
    """Create a GroupRefusal for the Kafka error code named ``reason``."""
    return GroupRefusal(message, reason=reason, **details)


@dataclass(frozen=True, slots=True)
class Decision(Generic[A]):
    """The commands to log, and the response to send once they are committed."""

    commands: tuple[Command, ...]
    answer: A
    has_update: bool = True
    """True if a heartbeat response has news for the member. If False, the response may be delayed (long
    poll).
    """


def commit(staged: GroupsState, request: OffsetCommitRequest) -> Decision[Empty]:
    """Commit offsets, skipping those for which a later commit from the same member has already arrived.

    Raises:
        StaleMember: The member was removed, has another epoch, or does not own one of the partitions.
        GroupNotEmpty: The request comes from a non-member (NO_MEMBER), but the group has members.
        ConfigError: An offset is negative, its metadata is too long, or it replaces an unexpected one.
    """
    group_id = request.group_id
    epoch = request.member_epoch
    # ``order`` is the sequence number that raftlog's own client gives its commits, or 0 if there is none.
    order = request.order
    new_offsets = _validate_offsets(group_id, request.offsets)
    _check_member(staged, group_id, request.member_id, epoch, request.offsets)

    committed = staged.offsets.get(group_id, {})
    if request.expected is not None:
        _check_expected(request, request.expected, committed)
    new_offsets = _drop_superseded_offsets(new_offsets, committed.get, order, epoch)
    if order:
        # A later commit of the same member may also be pending in a transaction.
        for transaction in staged.pending.values():
            pending_offsets = {
                (topic_id, index): offset
                for (name, topic_id, index), offset in transaction.offsets.items()
                if name == group_id
            }
            new_offsets = _drop_superseded_offsets(new_offsets, pending_offsets.get, order, epoch)

    # Kafka clients commit through ``put``, so this commit comes from raftlog's own client or admin tools.
    # Expiry recognises such offsets by a nonzero ``order``, and may keep them longer. If the commit has no
    # sequence number, give it the lowest one. The exception is a group of Kafka's classic protocol, which
    # keeps Kafka's retention even if raftlog's tools reset its offsets.
    if not order and group_id not in staged.classic:
        order = 1
    return Decision((PutOffsets(group_id, new_offsets, epoch, order),) if new_offsets else (), EMPTY)


def _check_expected(
    request: OffsetCommitRequest, expected: list[int], committed: Mapping[Key, Offset]
) -> None:
    """Raise ConfigError if the group has moved since a reset was previewed."""
    stored = [committed.get((new.topic_id, new.partition)) for new in request.offsets]
    current = [NOT_COMMITTED if offset is None else offset.offset for offset in stored]
    # If the response to this request was lost, its repetition finds the new offsets.
    if current not in (expected, [new.offset for new in request.offsets]):
        raise ConfigError(
            f"nothing was done, because the position of group {request.group_id!r} has changed since it "
            "was shown"
        )


def restore(request: RestoreOffsetsRequest) -> Decision[Empty]:
    """Commit a group's offsets for a topic that is being restored.

    The usual membership checks are unnecessary, because no member can have fetched these offsets yet.
    """
    new = _validate_offsets(request.group_id, request.offsets)
    command = PutOffsets(request.group_id, new, order=int(request.is_native))
    return Decision((command,) if new else (), EMPTY)


def put(
    staged: GroupsState, group_id: str, offsets: Sequence[GroupOffset], epoch: int
) -> tuple[Command, ...]:
    """Return the commands that commit offsets for a client whose membership was already checked.

    A negative offset deletes the partition's committed offset. KafkaJS uses this to start over.

    Args:
        epoch: The member's epoch or generation, or -1 if the client is not a member.

    Raises:
        ConfigError: As for :func:`commit`, except that negative offsets are allowed.
        UnstableOffsets: An open transaction has a pending offset for a partition whose offset would be
            deleted.
    """
    new = _validate_offsets(group_id, (offset for offset in offsets if offset.offset >= 0))
    commands: list[Command] = [PutOffsets(group_id, new, epoch)] if new else []
    known = staged.offsets.get(group_id, {})
    removed = [(offset.topic_id, offset.partition) for offset in offsets if offset.offset < 0]
    if not known.keys().isdisjoint(removed):
        commands.append(RemoveOffsets(group_id, tuple(removed)))
        raise_if_error(staged.check(commands[-1]))
    return tuple(commands)


def is_reset(staged: GroupsState, group_id: str, offsets: Iterable[GroupOffset]) -> bool:
    """Return whether a commit by a Kafka client that is not a member of the group is an offset reset.

    Kafka's admin tools reset offsets with an ordinary commit request. A consumer that assigns its own
    partitions sends the same request, so the request alone does not tell the two apart. The commit counts as
    a reset if it replaces offsets that were committed by a group member or by raftlog's own client.
    """
    known = staged.offsets.get(group_id, {})
    replaced = (known.get((offset.topic_id, offset.partition)) for offset in offsets)
    return not staged.members(group_id) and any(
        offset and (offset.member_epoch >= 0 or offset.order) for offset in replaced
    )


def stage(staged: GroupsState, request: StageOffsetsRequest) -> Decision[Empty]:
    """Store offsets that take effect when the transaction commits.

    Offsets for which a later request from the same member has already arrived are skipped.

    Raises:
        StaleMember, GroupNotEmpty, ConfigError: As for :func:`commit`.
        ProducerFenced, InvalidTransaction: The transaction of this producer epoch has ended.
    """
    group_id = request.group_id
    producer_id = request.producer_id
    order = request.order
    new = _validate_offsets(group_id, request.offsets)
    _check_member(staged, group_id, request.member_id, request.member_epoch, request.offsets)
    raise_if_error(staged.check(StageOffsets(group_id, producer_id, request.producer_epoch, new)))

    known = staged.pending[producer_id].offsets if producer_id in staged.pending else {}
    new = _drop_superseded_offsets(new, lambda key: known.get((group_id, *key)), order, request.member_epoch)
    command = StageOffsets(group_id, producer_id, request.producer_epoch, new, order, request.member_epoch)
    return Decision((command,) if new else (), EMPTY)


def stage_numbered_offsets(
    staged: GroupsState,
    group_id: str,
    offsets: Iterable[GroupOffset],
    epoch: int,
    transaction: Identity,
    number: int,
) -> tuple[Command, ...]:
    """Return the commands that store offsets as pending, to take effect when a transaction commits.

    The caller has already checked the client's membership.

    Args:
        epoch: The member's epoch or generation, or -1 if the client is not a member.
        number: How many transactions the producer has already ended in its current epoch.

    Raises:
        ConfigError: As for :func:`commit`.
        ProducerFenced, InvalidTransaction: The transaction has ended.
    """
    new = _validate_offsets(group_id, offsets)
    command = StageOffsets(group_id, *transaction, new, member_epoch=epoch)
    if number:
        command = StageNumberedOffsets(group_id, *transaction, new, member_epoch=epoch, number=number)
    raise_if_error(staged.check(command))
    return (command,) if new else ()


def end(staged: GroupsState, marker: Marker) -> Decision[Empty]:
    """Handle the marker of a committed or aborted transaction.

    Raises:
        StaleCoordinator, ProducerFenced, InvalidTransaction: The marker is outdated, or contradicts an
        earlier one.
    """
    fields = marker.producer_id, marker.epoch, marker.coordinator_epoch, marker.commit
    number = marker.number
    if number == ANY_TRANSACTION_NUMBER:
        pending = staged.pending.get(marker.producer_id)
        number = 0 if pending is None or pending.epoch != marker.epoch else pending.number
    command = EndNumberedOffsets(*fields, number) if number else EndOffsets(*fields)
    raise_if_error(staged.check(command))
    return Decision(() if staged.is_ended(command) else (command,), EMPTY)


def fetch(machine: GroupsState, request: OffsetFetchRequest) -> OffsetFetchResponse:
    """Return a group's committed offsets.

    Args:
        machine: The applied state.

    Raises:
        UnstableOffsets: An open transaction may change the offsets. The client should retry.
    """
    known = machine.offsets.get(request.group_id, {})
    keys = known if request.partitions is None else dict.fromkeys(request.partitions)
    pending = machine.pending_keys(request.group_id)
    if pending and (request.partitions is None or not pending.isdisjoint(keys)):
        raise UnstableOffsets(
            "cannot fetch the committed offsets yet: an open transaction has pending offsets for group "
            f"{request.group_id!r}; try again when it has ended"
        )
    return OffsetFetchResponse([offset_row(key, known[key]) for key in keys if key in known])


def delete(staged: GroupsState, request: DeleteOffsetsRequest, find: FindTopic) -> Decision[Empty]:
    """Delete committed offsets.

    Args:
        find: Looks up a topic by name.

    Raises:
        UnknownGroup: The group does not exist.
        GroupNotEmpty: A member subscribes to one of the topics.
        UnstableOffsets: An open transaction has a pending offset for one of the partitions.
    """
    group = staged.group(request.group_id)
    subscribed = subscribed_topic_ids(staged, group.group_id, find)
    if any(subscribed is None or topic_id in subscribed for topic_id, _ in request.partitions):
        raise GroupNotEmpty(
            f"cannot delete a topic's committed offsets while group {group.group_id!r} subscribes to the "
            "topic: stop the group's consumers first",
            members=sorted(staged.members(group.group_id)),
        )
    command = RemoveOffsets(group.group_id, tuple(request.partitions))
    raise_if_error(staged.check(command))
    return Decision((command,) if command.keys else (), EMPTY)


def check_epoch(staged: GroupsState, group_id: str, member_id: str, epoch: int) -> None:
    """Raise StaleMember unless the member exists and has this epoch."""
    member = staged.group(group_id).members.get(member_id)
    if member is None or member.epoch != epoch:
        raise stale_member_error(group_id, member_id, member)


def check_commit_epoch(
    staged: GroupsState, group_id: str, member_id: str, epoch: int, offsets: Iterable[GroupOffset]
) -> None:
    """Raise StaleMember unless a Kafka client's member may commit these offsets with this epoch.

    An older epoch is valid for the partitions that the member has owned since then (KIP-1251), so a rebalance
    does not abort the transactions of members whose partitions stay.
    """
    member = staged.group(group_id).members.get(member_id)
    if member is None or not 0 <= epoch <= member.epoch:
        raise stale_member_error(group_id, member_id, member)
    keys = ((offset.topic_id, offset.partition) for offset in offsets)
    if epoch < member.epoch and not all(member.has_held_since(key, epoch) for key in keys):
        raise stale_member_error(group_id, member_id, member)


def subscribed_topic_ids(staged: GroupsState, group_id: str, find: FindTopic) -> set[bytes] | None:
    """Return the ids of the topics that the group subscribes to, or None if the subscriptions are opaque."""
    classic = staged.classic.get(group_id)
    group = staged.groups[group_id]
    if classic is None or not classic.members:
        return {topic_id for topic_id, _ in group.topics.values()} if group.members else set()
    topic_ids: set[bytes] = set()
    for member in classic.members.values():
        names = subscribed_topics(member.subscription) if classic.protocol_type == CONSUMER else None
        if names is None:
            return None
        for topic_id, _ in filter(None, map(find, names)):
            topic_ids.add(topic_id)
    return topic_ids


def keep(staged: GroupsState, group_id: str, metadata_version: int) -> Decision[Empty]:
    """Exempt a group's offsets from expiry. A repeated request is logged only if the metadata has changed.

    Raises:
        ConfigError: The group's id is invalid.
    """
    check_id("group", group_id)
    is_current = staged.kept.get(group_id, -1) >= metadata_version
    return Decision(() if is_current else (KeepOffsets(group_id, metadata_version),), EMPTY)


def _may_exist(staged: GroupsState, group_id: str, topic_id: bytes, image: MetadataState) -> bool:
    """Return False if a topic in which the group has offsets has been deleted."""
    # A broker whose metadata is behind must not mistake a topic that it has not seen yet for a deleted one.
    is_behind = image.applied_index < max(
        staged.kept.get(group_id, 0), staged.groups[group_id].topics_version
    )
    return is_behind or image.topic_by_id(topic_id) is not None


def has_native_client_offsets(staged: GroupsState, group_id: str) -> bool:
    """Return whether raftlog's own client has committed any of the group's current offsets.

    Only that client gives its commits sequence numbers.
    """
    return any(offset.order for offset in staged.offsets.get(group_id, {}).values())


def expire(
    staged: GroupsState,
    before_ms: int,
    producers_before_ms: int,
    image: MetadataState,
    native_before_ms: int | None = None,
    *,
    keeps_native: bool = False,
    group_ids: Iterable[str] | None = None,
) -> tuple[Command, ...]:
    """Return the commands that delete expired offsets, groups and transactions. Call this periodically.

    An offset that is older than ``before_ms`` expires in two cases:

    - Its group has had no members since ``before_ms``.
    - Its group has members, but none of them subscribes to the topic. This rule does not apply to groups that
      use the classic protocol.

    Neither rule applies to a group in ``staged.kept``, unless the offset's topic has been deleted.

    Offsets that an open transaction is about to replace are kept, because the group must still exist when the
    transaction ends (https://github.com/redpanda-data/redpanda/issues/31483). A group without members or
    offsets is deleted too.

    Args:
        before_ms: The log time before which offsets count as old.
        producers_before_ms: The log time before which ended transactions are forgotten.
        image: The broker's metadata, which says which topics exist.
        native_before_ms: If given, replaces ``before_ms`` for the groups of raftlog's own consumers. It must
            not be later than ``before_ms``.
        keeps_native: Whether those groups are treated like the ones in ``staged.kept``.
        group_ids: The groups to check. The default is all.
    """
    commands: list[Command] = []
    pending_offsets = {key for pending in staged.pending.values() for key in pending.offsets}
    groups_with_pending = {group_id for group_id, _, _ in pending_offsets}
    for name in staged.groups if group_ids is None else group_ids:
        group = staged.groups[name]
        limit_ms = _expiry_limit_ms(staged, name, before_ms, native_before_ms)
        if limit_ms is None:
            continue

        is_kept = name in staged.kept or (keeps_native and has_native_client_offsets(staged, name))
        expired = _expired_offsets(staged, name, limit_ms, pending_offsets, image, is_kept=is_kept)
        have_all_expired = len(expired) == len(staged.offsets.get(name, {}))
        if not group.members and have_all_expired and name not in groups_with_pending:
            commands.append(DeleteGroup(name))
        elif expired:
            commands.append(RemoveOffsets(name, expired))

    # ``staged.ended`` has each producer's last ended transaction, oldest first.
    oldest = next(iter(staged.ended.values()), None)
    if oldest is not None and oldest.time_ms < producers_before_ms:
        commands.append(ExpireProducers(producers_before_ms))
    return tuple(commands)


def _expiry_limit_ms(
    staged: GroupsState, group_id: str, before_ms: int, native_before_ms: int | None
) -> int | None:
    """Return the log time before which the group's offsets count as old, or None if none can expire now."""
    group = staged.groups[group_id]
    classic = staged.classic.get(group_id)
    # Skip a group that became empty only recently, and a classic group that has members.
    # ``empty_since_ms`` is 0 while a group has members, so a KIP-848 group with members is not skipped.
    if group.empty_since_ms > before_ms or (classic is not None and classic.members):
        return None

    # The groups of raftlog's own consumers may have a longer retention, so repeat the test with their
    # limit. That limit can be negative, and ``max`` keeps a group with members from being skipped then.
    limit_ms = before_ms
    if native_before_ms is not None and has_native_client_offsets(staged, group_id):
        limit_ms = native_before_ms
    return None if group.empty_since_ms > max(limit_ms, 0) else limit_ms


def _expired_offsets(
    staged: GroupsState,
    group_id: str,
    limit_ms: int,
    pending: Container[tuple[str, bytes, int]],
    image: MetadataState,
    *,
    is_kept: bool,
) -> tuple[Key, ...]:
    """Return the partitions whose offsets were committed by ``limit_ms``, and that nothing protects.

    ``pending`` has the (group id, topic id, partition) of the offsets that open transactions will replace.
    """
    group = staged.groups[group_id]
    subscribed = {topic_id for topic_id, _ in group.topics.values()} if group.members else set()
    return tuple(
        (topic_id, partition)
        for (topic_id, partition), offset in staged.offsets.get(group_id, {}).items()
        if offset.time_ms <= limit_ms
        and topic_id not in subscribed
        and (group_id, topic_id, partition) not in pending
        and not (is_kept and _may_exist(staged, group_id, topic_id, image))
    )


# -- checks, also for group_coordinator ---


def raise_if_error(refusal: RaftlogError | None) -> None:
    """Raise the error, if there is one."""
    if refusal is not None:
        raise refusal


def check_id(what: str, name: str) -> None:
    """Raise ConfigError for a name that is empty or too long."""
    if not 1 <= len(name) <= ID_LENGTH_MAX:
        raise ConfigError(f"a {what} id must have 1 to {ID_LENGTH_MAX} characters, got {len(name)}")


def stale_member_error(group_id: str, member_id: str, member: Member | None) -> StaleMember:
    """Create the error for a request with the wrong member epoch. ``member`` is None for an unknown
    member.
    """
    if member is None:
        return StaleMember(f"{member_id!r} is not a member of group {group_id!r}", member_epoch=LEAVE_EPOCH)
    return StaleMember(
        f"the request has the wrong member epoch: member {member_id!r} of group {group_id!r} is at epoch "
        f"{member.epoch}",
        member_epoch=member.epoch,
    )


def offset_row(key: Key, offset: Offset) -> GroupOffset:
    """Convert a stored offset to the form used in responses."""
    return GroupOffset(*key, offset.offset, offset.leader_epoch, offset.metadata)


def _check_member(
    staged: GroupsState, group_id: str, member_id: str, member_epoch: int, offsets: Sequence[GroupOffset]
) -> None:
    """Raise unless this member may commit these offsets now."""
    group = staged.groups.get(group_id)
    # This id and epoch mean that the sender is not a member, as with an admin tool or a consumer that assigns
    # its own partitions.
    if member_id == NO_MEMBER and member_epoch == LEAVE_EPOCH:
        members = staged.members(group_id)
        if members:
            raise GroupNotEmpty(
                f"cannot commit offsets from outside the group: group {group_id!r} has {len(members)} "
                "members, and only they may commit offsets",
                members=sorted(members),
            )
        return

    member = group.members.get(member_id) if group is not None else None
    if member is None or member.epoch != member_epoch:
        raise stale_member_error(group_id, member_id, member)
    for offset in offsets:
        if not member.holds((offset.topic_id, offset.partition)):
            raise StaleMember(
                f"cannot commit the offset: member {member_id!r} of group {group_id!r} does not own "
                f"partition {offset.partition} of topic {offset.topic_id.hex()}",
                member_epoch=member.epoch,
            )


def _drop_superseded_offsets(
    new: Iterable[NewOffset], last: Callable[[Key], Offset | None], order: int, member_epoch: int
) -> tuple[NewOffset, ...]:
    """Filter out the offsets of a commit request that arrived out of order.

    An offset in ``new`` is dropped if the same member has already committed a later one for that partition.
    ``last`` looks up the stored offset of a partition.
    """
    return tuple(
        offset
        for offset in new
        if (known := last((offset.topic_id, offset.partition))) is None
        or not known.is_newer_than(order, member_epoch)
    )


def _validate_offsets(group_id: str, offsets: Iterable[GroupOffset]) -> tuple[NewOffset, ...]:
    """Validate the offsets of a commit request, and convert them to the form in which they are logged."""
    check_id("group", group_id)
    new: list[NewOffset] = []
    for offset in offsets:
        if offset.offset < 0 or offset.partition < 0:
            raise ConfigError(
                f"the offset and partition must not be negative, got offset {offset.offset} for partition "
                f"{offset.partition}"
            )
        if len(offset.metadata) > OFFSET_METADATA_MAX:
            raise ConfigError(
                f"the offset metadata has {len(offset.metadata)} characters, but at most "
                f"{OFFSET_METADATA_MAX} are allowed"
            )
        new.append(
            NewOffset(offset.topic_id, offset.partition, offset.offset, offset.leader_epoch, offset.metadata)
        )
    return tuple(new)
