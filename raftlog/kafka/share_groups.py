"""Share group (KIP-932) requests from members and tools: ShareGroupHeartbeat, ShareGroupDescribe, and the
requests for a group's start offsets.

A share group is a raftlog task queue, which native workers may use at the same time. A share group exists as
long as it has a member, or some partition stores queue state for it.
"""

import asyncio
from collections import defaultdict
from collections.abc import Iterable, Sequence
from datetime import timedelta
from typing import Any, Final
from uuid import UUID

from kio.schema.errors import ErrorCode

from raftlog.broker.coordinators.group_offsets import refusal
from raftlog.broker.coordinators.share_groups import ShareGroup, ShareHeartbeat
from raftlog.errors import ConfigError, ProtocolError, RaftlogError, UnknownPartition
from raftlog.kafka.coordinators import group_error
from raftlog.kafka.entities import response_to
from raftlog.kafka.errors import error_code
from raftlog.kafka.group_settings import GroupSettings
from raftlog.kafka.groups import assignment_rows, describe_assignment
from raftlog.kafka.items import serve_distinct
from raftlog.kafka.permissions import authorized_operations
from raftlog.kafka.session import Session
from raftlog.kafka.share_queues import ask_leader, delete_queues, find_queues, find_share_coordinator
from raftlog.kafka.share_sessions import check_member
from raftlog.net.rpc import POINT_IF_POSSIBLE
from raftlog.net.rpc_groups import JOIN_EPOCH, LEAVE_EPOCH
from raftlog.net.rpc_queues import MOVE, AlterQueueRequest, QueueRow
from raftlog.security.acls import Operation, Resource
from raftlog.state.image import Topic

_ASSIGNOR: Final = "simple"
_UNKNOWN: Final = -1


async def share_group_heartbeat(session: Session, request: Any) -> Any:
    """Handle a heartbeat with which a member joins, stays in or leaves a share group."""
    topics = request.subscribed_topic_names
    try:
        _check_heartbeat(session, request)
        replica = find_share_coordinator(session, request.group_id)
        settings = GroupSettings(session.image.group_settings.get(request.group_id, {}))
        heartbeat = ShareHeartbeat(
            request.group_id,
            request.member_id,
            request.member_epoch,
            topics=None if topics is None else tuple(topics),
            rack=request.rack_id,
            client_id=session.client_id,
            host=session.host,
            session_ms=settings.session_ms,
        )
        await replica.turns.spend(replica.shares.heartbeat_cost(heartbeat, replica.topic_view()))
        # The replica may have lost its leadership during the wait, or a consumer may have taken the group id.
        replica = find_share_coordinator(session, request.group_id)
        epoch, assigned = replica.shares.heartbeat(heartbeat, session.now_ms(), replica.topic_view())
    except RaftlogError as error:
        code = error_code(error) if isinstance(error, ProtocolError) else group_error(error)
        return response_to(request, error_code=code, error_message=str(error))

    interval_ms = 0 if epoch == LEAVE_EPOCH else settings.heartbeat_ms
    return response_to(
        request,
        member_id=request.member_id,
        member_epoch=epoch,
        heartbeat_interval=timedelta(milliseconds=interval_ms),
        assignment=None if assigned is None else {"topic_partitions": assignment_rows(assigned)},
    )


def _check_heartbeat(session: Session, request: Any) -> None:
    """Raise unless the request is well-formed, and the client has the permissions for it."""
    topics = request.subscribed_topic_names
    check_member(session, request.group_id, request.member_id)
    for name in topics or ():
        session.check(Operation.DESCRIBE, Resource.TOPIC, name)
    if not request.group_id or request.rack_id == "":
        raise ProtocolError("the group id and the rack id must not be empty")
    if request.member_epoch < LEAVE_EPOCH:
        raise ProtocolError(
            f"member epoch {request.member_epoch} is invalid: it must be at least {LEAVE_EPOCH}"
        )
    if request.member_epoch == JOIN_EPOCH and not topics:
        raise ProtocolError("a joining member must send its subscribed topic names")


async def share_group_describe(session: Session, request: Any) -> Any:
    """Describe share groups and their members."""

    async def describe(group_id: str) -> dict[str, Any]:
        try:
            session.check(Operation.DESCRIBE, Resource.GROUP, group_id)
            if not group_id:
                raise ConfigError("the group id must not be empty")
            row = _describe(session, await _find(session, group_id))
        except RaftlogError as error:
            return {"group_id": group_id, "error_code": group_error(error), "error_message": str(error)}
        if request.include_authorized_operations:
            row["authorized_operations"] = authorized_operations(session, Resource.GROUP, group_id)
        return {"group_id": group_id, **row}

    return response_to(request, groups=await serve_distinct(request.group_ids, describe))


async def _find(session: Session, group_id: str) -> ShareGroup:
    """Return a share group, which may have no members.

    Raises:
        NotLeader: another broker is the coordinator.
        GroupRefusal: there is no such group.
    """
    replica = find_share_coordinator(session, group_id)
    await replica.confirm_leadership()
    group = replica.shares.find(group_id, session.now_ms())
    if group is None and not await find_queues(session, group_id, names_only=True):
        raise refusal("group_id_not_found", f"there is no share group {group_id!r}")
    return group or ShareGroup()


def _describe(session: Session, group: ShareGroup) -> dict[str, Any]:
    """Return the fields of a ShareGroupDescribe entry for a group and its members."""
    members = [
        {
            "member_id": member.member_id,
            "rack_id": member.rack,
            "member_epoch": member.epoch,
            "client_id": member.client_id,
            "client_host": f"/{member.host}",
            "subscribed_topic_names": member.topics,
            "assignment": describe_assignment(session, member.assigned),
        }
        for member in group.members.values()
    ]
    return {
        "group_state": "Stable" if members else "Empty",
        "group_epoch": group.epoch,
        "assignment_epoch": group.epoch,
        "assignor_name": _ASSIGNOR,
        "members": members,
    }


# -- offsets -------------------------------------------------------------------------------------------------


async def describe_share_group_offsets(session: Session, request: Any) -> Any:
    """Return the start offset (the first unfinished record) and the lag of share groups in each partition."""

    async def describe(group: Any) -> dict[str, Any]:
        group_id = group.group_id
        try:
            session.check(Operation.DESCRIBE, Resource.GROUP, group_id)
            replica = find_share_coordinator(session, group_id)
            queues = await find_queues(session, group_id)
        except RaftlogError as error:
            return {"group_id": group_id, "error_code": group_error(error), "error_message": str(error)}

        queue_by_partition = {(row.topic_id, row.partition): row for row in queues}
        requested = group.topics
        # The request names no topics, so describe all that the members subscribe to or that the group has
        # state for.
        if requested is None:
            share_group = replica.shares.find(group_id, session.now_ms()) or ShareGroup()
            subscribed = {name for member in share_group.members.values() for name in member.topics}
            with_queues = {
                topic.name
                for topic_id, _ in queue_by_partition
                if (topic := session.image.topic_by_id(topic_id))
            }
            requested = _all_partitions(session, sorted(subscribed | with_queues))
        else:
            requested = [(entry.topic_name, entry.partitions) for entry in requested]
        return {"group_id": group_id, "topics": _describe_topics(session, requested, queue_by_partition)}

    return response_to(request, groups=await serve_distinct(request.groups, describe))


def _all_partitions(session: Session, names: Iterable[str]) -> list[tuple[str, Sequence[int]]]:
    """Return (name, all partitions) for each named topic that exists and that the client may describe."""
    topics = session.image.topics
    return [
        (name, range(len(topics[name].partitions)))
        for name in names
        if name in topics and session.allows(Operation.DESCRIBE, Resource.TOPIC, name)
    ]


def _describe_topics(
    session: Session,
    requested: Iterable[tuple[str, Sequence[int]]],
    queues: dict[tuple[bytes, int], QueueRow],
) -> list[dict[str, Any]]:
    """Return the DescribeShareGroupOffsets entries for the ``requested`` (topic name, partitions) pairs.
    ``queues`` has the group's state by topic id and partition.
    """
    image = session.image
    rows = []
    for name, partitions in requested:
        topic = image.topics.get(name)
        denied = session.refusal(Operation.DESCRIBE, Resource.TOPIC, name)
        if denied is not None:
            error_fields = {
                "error_code": ErrorCode.topic_authorization_failed,
                "error_message": denied.message,
            }
            # Treat the topic as missing, so that the response reveals nothing about it.
            topic = None
        else:
            error_fields = {}
        rows.append(
            {
                "topic_name": name,
                "topic_id": None if topic is None else UUID(bytes=topic.topic_id),
                "partitions": [
                    _describe_partition(session, topic, partition, queues) | error_fields
                    for partition in partitions
                ],
            }
        )
    return rows


def _describe_partition(
    session: Session, topic: Topic | None, partition: int, queues: dict[tuple[bytes, int], QueueRow]
) -> dict[str, Any]:
    queue = None if topic is None else queues.get((topic.topic_id, partition))
    if topic is None or queue is None:
        return {"partition_index": partition, "start_offset": _UNKNOWN, "lag": _UNKNOWN}
    leader_epoch, _ = session.leaders.find(topic.topic_id, partition) or (0, _UNKNOWN)
    return {
        "partition_index": partition,
        "start_offset": queue.start,
        "leader_epoch": leader_epoch,
        "lag": queue.waiting + queue.running + queue.delayed,
    }


async def alter_share_group_offsets(session: Session, request: Any) -> Any:
    """Reset an empty share group to the given start offsets."""
    group_id = request.group_id
    try:
        session.check(Operation.READ, Resource.GROUP, group_id)
        _check_empty(session, group_id)
    except RaftlogError as error:
        return response_to(request, error_code=group_error(error), error_message=str(error))

    is_limited = not session.access.is_unrestricted(session.client)

    async def alter(topic: Any, row: Any) -> dict[str, Any]:
        index = row.partition_index
        try:
            session.check(Operation.READ, Resource.TOPIC, topic.topic_name)
            known_topic = session.image.topic(topic.topic_name)
            if not 0 <= index < len(known_topic.partitions):
                raise UnknownPartition(
                    f"topic {known_topic.name!r} has {len(known_topic.partitions)} partitions, so "
                    f"partition {index} does not exist"
                )

            # MOVE restarts the group's queue in this partition at ``start``, and creates the queue if it is
            # missing. A partition holds a limited number of queues, and ``spares_reserved_slots`` keeps a
            # user with limited permissions from taking the last few slots. ``keeps=False`` adds no protection
            # from retention, and ``point`` asks for a restore point first.
            change = AlterQueueRequest(
                known_topic.topic_id,
                index,
                group_id,
                MOVE,
                start=row.start_offset,
                keeps=False,
                spares_reserved_slots=is_limited,
                point=POINT_IF_POSSIBLE,
            )
            await ask_leader(session, change)
        except RaftlogError as error:
            return {"partition_index": index, "error_code": error_code(error), "error_message": str(error)}
        return {"partition_index": index}

    async def alter_topic(topic: Any) -> dict[str, Any]:
        partitions = await asyncio.gather(*(alter(topic, row) for row in topic.partitions))
        return {"topic_name": topic.topic_name, "topic_id": _id(session, topic), "partitions": partitions}

    return response_to(request, responses=await asyncio.gather(*map(alter_topic, request.topics)))


def _id(session: Session, topic: Any) -> UUID | None:
    known_topic = session.image.topics.get(topic.topic_name)
    is_visible = session.allows(Operation.DESCRIBE, Resource.TOPIC, topic.topic_name)
    return None if known_topic is None or not is_visible else UUID(bytes=known_topic.topic_id)


def _check_empty(session: Session, group_id: str) -> None:
    if not group_id:
        raise ConfigError("the group id must not be empty")
    replica = find_share_coordinator(session, group_id)
    if replica.shares.find(group_id, session.now_ms()) is not None:
        raise refusal("non_empty_group", f"share group {group_id!r} has members: stop them first")


async def delete_share_group_offsets(session: Session, request: Any) -> Any:
    """Delete an empty share group's state for the given topics."""
    group_id = request.group_id
    try:
        session.check(Operation.DELETE, Resource.GROUP, group_id)
        _check_empty(session, group_id)
        queues = defaultdict[bytes, list[QueueRow]](list)
        for row in await find_queues(session, group_id):
            queues[row.topic_id].append(row)
        if not queues:
            raise refusal("group_id_not_found", f"there is no share group {group_id!r}")
    except RaftlogError as error:
        return response_to(request, error_code=group_error(error), error_message=str(error))

    async def delete(topic: Any) -> dict[str, Any]:
        row = {"topic_name": topic.topic_name, "topic_id": _id(session, topic)}
        try:
            session.check(Operation.READ, Resource.TOPIC, topic.topic_name)
            topic_queues = queues.get(session.image.topic(topic.topic_name).topic_id)
            if topic_queues is None:
                raise UnknownPartition(f"group {group_id!r} does not use topic {topic.topic_name!r}")
            # Delete the topic's queues only once, even if the request repeats the topic.
            del queues[topic_queues[0].topic_id]
            await delete_queues(session, topic_queues)
        except RaftlogError as error:
            return {**row, "error_code": error_code(error), "error_message": str(error)}
        return row

    return response_to(request, responses=await asyncio.gather(*map(delete, request.topics)))
