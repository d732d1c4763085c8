"""Handlers for the committed offsets of groups: OffsetCommit, TxnOffsetCommit, OffsetFetch and
OffsetDelete.
"""

from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping, Sequence
from typing import Any, Final
from uuid import UUID

from kio.schema.errors import ErrorCode

from raftlog.broker.coordinators.classic_group_coordinator import MemberName
from raftlog.broker.coordinators.group_offsets import OFFSET_METADATA_MAX, check_epoch, is_reset
from raftlog.broker.coordinators.group_replica import GroupReplica
from raftlog.broker.requests.save_point import save_point
from raftlog.errors import (
    ConcurrentTransactions,
    GroupNotEmpty,
    InvalidTransaction,
    PermissionDenied,
    RaftlogError,
    TransactionAborted,
)
from raftlog.kafka.coordinators import find_group, group_error
from raftlog.kafka.entities import response_to
from raftlog.kafka.errors import error_code
from raftlog.kafka.items import serve_distinct, unseen_partitions
from raftlog.kafka.partitions import find_topic_id, partition_error
from raftlog.kafka.permissions import topic_denials
from raftlog.kafka.session import Session
from raftlog.kafka.share_queues import reject_if_share_group
from raftlog.kafka.transaction_errors import rejected_offsets_error
from raftlog.net.rpc import POINT_IF_POSSIBLE
from raftlog.net.rpc_groups import LEAVE_EPOCH, DeleteOffsetsRequest, GroupOffset
from raftlog.net.rpc_points import SavePointRequest
from raftlog.net.rpc_transactions import KafkaTransaction
from raftlog.security.acls import Operation, Resource
from raftlog.state.groups import Key, Offset
from raftlog.state.transactions import Identity
from raftlog.storage.config import ReplicaSpec

_IMPLICIT_ADD_OFFSETS_VERSION: Final = 5
"""The first version of TxnOffsetCommit in which the broker adds the group to the transaction (KIP-890)."""
_GENERATION_VERSION: Final = 3
"""The first version of TxnOffsetCommit that has the generation of the group's member."""
_LOAD_IN_PROGRESS_VERSION: Final = 2
"""The first version of TxnOffsetCommit whose clients all retry after COORDINATOR_LOAD_IN_PROGRESS."""


async def offset_commit(session: Session, request: Any) -> Any:
    """Commit offsets for a consumer group. If the group has members, the client must be one of them."""
    generation = request.generation_id_or_member_epoch

    async def commit(group: GroupReplica, name: MemberName, offsets: Sequence[GroupOffset]) -> None:
        reject_if_share_group(group, request.group_id, "group_id_not_found")
        # A commit without a generation comes from outside the group, for example from a tool that resets
        # offsets.
        if (
            generation < 0
            and session.image.archive
            and is_reset(group.check_serving(), request.group_id, offsets)
        ):
            saving = SavePointRequest(f"resetting group {request.group_id!r}")
            await save_point(session.router, saving, POINT_IF_POSSIBLE)
        await group.classic.commit(request.group_id, name, generation, offsets)

    refusal = session.refusal(Operation.READ, Resource.GROUP, request.group_id)
    return await _commit(session, request, refusal, commit=commit, code_of=group_error)


async def txn_offset_commit(session: Session, request: Any) -> Any:
    """Add offsets to a transaction. They take effect when the transaction commits."""
    version = request.__version__
    # Old versions have no generation. As in Kafka, -1 (the value of LEAVE_EPOCH) means that the client does
    # not claim to be a member.
    generation = request.generation_id_or_member_epoch if version >= _GENERATION_VERSION else LEAVE_EPOCH
    # Before KIP-890, the producer adds the group to the transaction itself, which the second argument says.
    transaction = KafkaTransaction(request.transactional_id, version < _IMPLICIT_ADD_OFFSETS_VERSION)
    identity = Identity(request.producer_id, request.producer_epoch)

    async def stage(group: GroupReplica, name: MemberName, offsets: Sequence[GroupOffset]) -> None:
        reject_if_share_group(group, request.group_id, "group_id_not_found")
        await group.classic.stage(request.group_id, name, generation, offsets, identity, transaction)

    def code_of(error: RaftlogError) -> ErrorCode:
        if isinstance(error, TransactionAborted | InvalidTransaction):
            return rejected_offsets_error(session, error, version)
        # Not every client retries CONCURRENT_TRANSACTIONS, so report it like a coordinator that is loading.
        is_concurrent = isinstance(error, ConcurrentTransactions)
        code = ErrorCode.coordinator_load_in_progress if is_concurrent else group_error(error)
        # Kafka sends STALE_MEMBER_EPOCH only from version 6 on, and Java's producers before 4.4 treat it as
        # fatal. After ILLEGAL_GENERATION, they can abort and continue.
        if code == ErrorCode.stale_member_epoch:
            return ErrorCode.illegal_generation
        # Not all clients of the oldest versions retry after COORDINATOR_LOAD_IN_PROGRESS.
        if code == ErrorCode.coordinator_load_in_progress and version < _LOAD_IN_PROGRESS_VERSION:
            return ErrorCode.coordinator_not_available
        return code

    refusal = session.refusal(Operation.WRITE, Resource.TRANSACTIONAL_ID, request.transactional_id)
    if refusal is None:
        refusal = session.refusal(Operation.READ, Resource.GROUP, request.group_id)
    return await _commit(session, request, refusal, commit=stage, code_of=code_of)


async def _commit(
    session: Session,
    request: Any,
    refusal: PermissionDenied | None,
    commit: Callable[[GroupReplica, MemberName, Sequence[GroupOffset]], Awaitable[None]],
    code_of: Callable[[RaftlogError], ErrorCode],
) -> Any:
    """Commit the valid offsets of an OffsetCommit or TxnOffsetCommit request, and return a response with a
    code for each partition.

    If ``refusal`` is set, all partitions fail with it. ``commit`` stores the offsets in the group's
    coordinator, and ``code_of`` turns its errors into Kafka's codes.
    """
    offsets, rows = _validate_offsets(session, request, refusal)

    name = MemberName(getattr(request, "member_id", ""), getattr(request, "group_instance_id", None))
    try:
        if refusal is None:
            await commit(find_group(session, request.group_id), name, offsets)
    except RaftlogError as error:
        # A partition that was already rejected above keeps its own error.
        for _, partitions in rows:
            for row in partitions:
                row["error_code"] = row["error_code"] or code_of(error)

    return response_to(
        request, topics=[{**_topic_identity(topic), "partitions": partitions} for topic, partitions in rows]
    )


def _validate_offsets(
    session: Session, request: Any, refusal: PermissionDenied | None
) -> tuple[list[GroupOffset], list[tuple[Any, list[dict[str, Any]]]]]:
    """Return the valid offsets of a commit request, and each topic with a response entry per partition."""
    offsets = list[GroupOffset]()
    in_transaction = hasattr(request, "transactional_id")
    rows: list[tuple[Any, list[dict[str, Any]]]] = []
    refusals = topic_denials(session, Operation.READ, request.topics, refusal)
    for topic, topic_refusal in zip(request.topics, refusals, strict=True):
        partitions = []
        for entry in topic.partitions:
            offset_or_code: GroupOffset | ErrorCode
            if topic_refusal is not None:
                offset_or_code = error_code(topic_refusal)
            else:
                offset_or_code = _read_offset(session, topic, entry, in_transaction=in_transaction)

            if isinstance(offset_or_code, ErrorCode):
                code = offset_or_code
            else:
                code = ErrorCode.none
                offsets.append(offset_or_code)
            partitions.append({"partition_index": entry.partition_index, "error_code": code})
        rows.append((topic, partitions))
    return offsets, rows


def _read_offset(session: Session, topic: Any, row: Any, *, in_transaction: bool) -> GroupOffset | ErrorCode:
    """Return the offset in one partition entry of an OffsetCommit request, or an error code if the entry is
    invalid.
    """
    try:
        topic_id = find_topic_id(session, topic)
    except RaftlogError as error:
        return partition_error(error, topic)
    known_topic = session.image.topic_by_id(topic_id)
    if known_topic is None or not 0 <= row.partition_index < len(known_topic.partitions):
        return ErrorCode.unknown_topic_or_partition
    # Reject a negative offset only in a transaction. In an ordinary commit, it means "no offset".
    if row.committed_offset < 0 and in_transaction:
        return ErrorCode.offset_out_of_range
    metadata = row.committed_metadata or ""
    if len(metadata) > OFFSET_METADATA_MAX:
        return ErrorCode.offset_metadata_too_large
    epoch = getattr(row, "committed_leader_epoch", -1)
    return GroupOffset(
        topic_id, row.partition_index, offset=row.committed_offset, leader_epoch=epoch, metadata=metadata
    )


async def offset_fetch(session: Session, request: Any) -> Any:
    """Return committed offsets. From version 8, a request may name several groups."""
    require_stable = getattr(request, "require_stable", False)
    groups = getattr(request, "groups", None)
    seen = set[Any]()
    if groups is None:
        row = await _fetch(session, request.group_id, request.topics, require_stable, seen)
        return response_to(request, **row)

    async def fetch(group: Any) -> dict[str, Any]:
        member = getattr(group, "member_id", None), getattr(group, "member_epoch", -1)
        by_id = request.__version__ >= 10
        row = await _fetch(
            session, group.group_id, group.topics, require_stable, seen, by_id=by_id, member=member
        )
        return {"group_id": group.group_id, **row}

    return response_to(request, groups=await serve_distinct(groups, fetch))


async def _fetch(
    session: Session,
    group_id: str,
    topics: Collection[Any] | None,
    require_stable: bool,
    seen: set[Any],
    *,
    by_id: bool = False,
    member: tuple[str | None, int] = (None, -1),
) -> dict[str, Any]:
    """Return the OffsetFetch response entry for one group.

    Args:
        topics: the requested topics, or None for all topics that the group has offsets for and the client may
            describe.
        seen: the groups and partitions that the request has already named. Duplicates are not answered again.
        by_id: whether to identify topics by id instead of by name when ``topics`` is None.
        member: the (id, epoch) of the requesting member, if the client is a member.
    """
    offsets: Mapping[Key, Offset] = {}
    unstable: set[Key] = set()
    error = ErrorCode.none
    try:
        offsets, unstable = await _read_committed_offsets(
            session, group_id, topics, member, require_stable=require_stable
        )
    except RaftlogError as refused:
        error = group_error(refused)

    def describe(topic_id: bytes | None, partition: int) -> dict[str, Any]:
        row = {"partition_index": partition, "committed_offset": -1, "metadata": "", "error_code": error}
        if topic_id is None:
            return row
        committed = offsets.get((topic_id, partition))
        if (topic_id, partition) in unstable:
            row["error_code"] = ErrorCode.unstable_offset_commit
        elif committed is not None:
            row |= {
                "committed_offset": committed.offset,
                "committed_leader_epoch": committed.leader_epoch,
                "metadata": committed.metadata,
            }
        return row

    rows: list[dict[str, Any]] = []
    if topics is None:
        if group_id not in seen:
            rows = _all_topics(session, offsets.keys() | unstable, describe, by_id=by_id)
        seen.add(group_id)
    else:
        for topic, refusal in zip(topics, topic_denials(session, Operation.DESCRIBE, topics), strict=True):
            topic_id = None if refusal is not None else _topic_id(session, topic)
            topic_key = group_id, *_topic_identity(topic).values()
            partitions = [
                describe(topic_id, partition)
                for partition in unseen_partitions(seen, topic_key, topic.partition_indexes)
            ]
            if refusal is not None:
                partitions = [{**row, "error_code": error or error_code(refusal)} for row in partitions]
            rows.append({**_topic_identity(topic), "partitions": partitions})
    return {"error_code": error, "topics": rows}


async def _read_committed_offsets(
    session: Session,
    group_id: str,
    topics: Collection[Any] | None,
    member: tuple[str | None, int],
    *,
    require_stable: bool,
) -> tuple[Mapping[Key, Offset], set[Key]]:
    """Return a group's up-to-date offsets and, with ``require_stable``, the partitions whose offset an open
    transaction may still change.
    """
    session.check(Operation.DESCRIBE, Resource.GROUP, group_id)
    replica = find_group(session, group_id)
    # A transaction may have ended before its marker has reached this log. Write such markers first, so
    # that its offsets are visible.
    await session.outcomes.catch_up_groups(replica, (group_id,))
    await replica.confirm_leadership()
    _check_member(replica, group_id, *member)
    # A topic that is still being restored from the archive has no valid offsets yet, so make the client
    # retry.
    if topics and session.image.restores:
        for topic in topics:
            session.image.check_complete(_topic_id(session, topic) or b"")
    offsets = replica.machine.offsets.get(group_id, {})
    unstable = replica.machine.pending_keys(group_id) if require_stable else set()
    return offsets, unstable


def _all_topics(
    session: Session, keys: Iterable[Key], describe: Callable[[bytes, int], dict[str, Any]], *, by_id: bool
) -> list[dict[str, Any]]:
    partitions_by_topic: dict[bytes, list[int]] = {}
    for topic_id, partition in sorted(keys):
        partitions_by_topic.setdefault(topic_id, []).append(partition)

    rows = []
    for topic_id, partitions in partitions_by_topic.items():
        topic = session.image.topic_by_id(topic_id)
        if topic is None:  # The topic was deleted.
            continue
        if session.allows(Operation.DESCRIBE, Resource.TOPIC, topic.name):
            name = {"topic_id": UUID(bytes=topic_id)} if by_id else {"name": topic.name}
            rows.append({**name, "partitions": [describe(topic_id, partition) for partition in partitions]})
    return rows


def _check_member(replica: GroupReplica, group_id: str, member_id: str | None, epoch: int) -> None:
    """Check the member id and epoch that a request gives for a non-classic (KIP-848) group.

    Raise StaleMember if they do not match a current member. A request that does not claim to come from a
    member is not checked.
    """
    group = replica.machine.groups.get(group_id)
    if member_id is not None and epoch >= 0 and group is not None and group.assignor:
        check_epoch(replica.machine, group_id, member_id, epoch)


async def offset_delete(session: Session, request: Any) -> Any:
    """Delete committed offsets of topics to which no member subscribes."""
    rows = []
    try:
        session.check(Operation.DELETE, Resource.GROUP, request.group_id)
        spec = find_group(session, request.group_id).log.spec
        refusals = topic_denials(session, Operation.READ, request.topics)
        for topic, refusal in zip(request.topics, refusals, strict=True):
            rows.append(await _delete_offsets_of_topic(session, spec, request.group_id, topic, refusal))
    except RaftlogError as error:
        return response_to(request, error_code=group_error(error))
    return response_to(request, topics=rows)


async def _delete_offsets_of_topic(
    session: Session, spec: ReplicaSpec, group_id: str, topic: Any, refusal: PermissionDenied | None
) -> dict[str, Any]:
    """Delete a group's offsets for one topic of an OffsetDelete request, and return the response entry.

    ``spec`` describes the coordinator's log.
    """
    known_topic = session.image.topics.get(topic.name)
    # A partition keeps this code unless it exists and the client has permission.
    default_code = ErrorCode.unknown_topic_or_partition if refusal is None else error_code(refusal)
    codes = {entry.partition_index: default_code for entry in topic.partitions}

    if refusal is None and known_topic is not None:
        partition_count = len(known_topic.partitions)
        existing = [(known_topic.topic_id, index) for index in codes if 0 <= index < partition_count]
        # ``point`` asks for a restore point before the deletion, so that it can be undone.
        deletion = DeleteOffsetsRequest(
            spec.topic_id, spec.partition, group_id, existing, point=POINT_IF_POSSIBLE
        )
        code = ErrorCode.none
        try:
            await session.call(deletion)
        except GroupNotEmpty:
            code = ErrorCode.group_subscribed_to_topic
        codes |= {index: code for _, index in existing}

    partitions = [{"partition_index": index, "error_code": code} for index, code in codes.items()]
    return {"name": topic.name, "partitions": partitions}


def _topic_identity(topic: Any) -> dict[str, Any]:
    """Return the fields by which a request identifies a topic: its name, or its id in newer versions."""
    return {field: getattr(topic, field) for field in ("name", "topic_id") if hasattr(topic, field)}


def _topic_id(session: Session, topic: Any) -> bytes | None:
    try:
        return find_topic_id(session, topic)
    except RaftlogError:
        return None
