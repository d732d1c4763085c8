"""Handlers for classic groups (JoinGroup, SyncGroup, Heartbeat and LeaveGroup), and for the admin requests
that list, describe and delete groups.
"""

import asyncio
import logging
from collections.abc import Iterable
from datetime import timedelta
from typing import Any
from uuid import UUID

from kio.schema.errors import ErrorCode

from raftlog.broker.coordinators.classic_group_coordinator import JoinRequest, MemberName, Phase, SyncRequest
from raftlog.broker.coordinators.group_coordinator import has_reached_target
from raftlog.broker.coordinators.group_replica import GroupReplica
from raftlog.errors import ConfigError, PermissionDenied, RaftlogError, UnknownGroup
from raftlog.kafka.coordinators import cancel_on_disconnect, find_group, group_error
from raftlog.kafka.entities import response_to
from raftlog.kafka.items import serve_distinct
from raftlog.kafka.permissions import authorized_operations
from raftlog.kafka.session import Session
from raftlog.kafka.share_queues import (
    SHARE,
    delete_queues,
    find_queues,
    list_share_groups,
    reject_if_share_group,
)
from raftlog.net.rpc_groups import DeleteGroupRequest
from raftlog.security.acls import Operation, Resource
from raftlog.state.groups import Assignment, Group

logger = logging.getLogger("raftlog.kafka")

CLASSIC = "classic"
CONSUMER = "consumer"
"""Kafka's group types. A member assigns the partitions in a classic group, and the coordinator does in a
consumer group (KIP-848).
"""


async def join_group(session: Session, request: Any) -> Any:
    """Join a classic group. The response is sent when all members have joined."""
    session_timeout_ms = _milliseconds(request.session_timeout)
    rebalance_timeout_ms = _milliseconds(getattr(request, "rebalance_timeout", None))
    if rebalance_timeout_ms < 0:  # Version 0 of JoinGroup has no rebalance timeout.
        rebalance_timeout_ms = session_timeout_ms
    joining = JoinRequest(
        request.group_id,
        _name_of(request),
        client_id=session.client_id,
        host=session.host,
        session_timeout_ms=session_timeout_ms,
        rebalance_timeout_ms=rebalance_timeout_ms,
        protocol_type=request.protocol_type,
        protocols={protocol.name: protocol.metadata for protocol in request.protocols},
        # From version 4, a new member first gets its id and then joins again (KIP-394). From version 9, a
        # static leader that rejoins can be told to skip the assignment (KIP-814).
        expects_member_id_first=request.__version__ >= 4,
        supports_skip_assignment=request.__version__ >= 9,
    )

    try:
        group = _find_group(session, request.group_id)
        with cancel_on_disconnect(session):
            joined = await group.classic.join(joining)
    except RaftlogError as error:
        # The error MEMBER_ID_REQUIRED carries the id with which the client must join again.
        member_id = getattr(error, "member_id", request.member_id)
        return response_to(request, error_code=group_error(error), generation_id=-1, member_id=member_id)

    return response_to(
        request,
        generation_id=joined.generation,
        protocol_type=joined.protocol_type,
        protocol_name=joined.protocol,
        leader=joined.leader,
        skip_assignment=joined.skip_assignment,
        member_id=joined.member_id,
        members=[
            {
                "member_id": member.member_id,
                "group_instance_id": member.instance_id,
                "metadata": member.subscription,
            }
            for member in joined.members
        ],
    )


async def sync_group(session: Session, request: Any) -> Any:
    """Return a member's assignment, once the group's leader has sent the assignments."""
    syncing = SyncRequest(
        request.group_id,
        _name_of(request),
        generation=request.generation_id,
        assignments={entry.member_id: entry.assignment for entry in request.assignments},
        protocol_type=getattr(request, "protocol_type", None),
        protocol=getattr(request, "protocol_name", None),
    )

    try:
        group = _find_group(session, request.group_id)
        with cancel_on_disconnect(session):
            synced = await group.classic.sync(syncing)
    except RaftlogError as error:
        return response_to(request, error_code=group_error(error))

    return response_to(
        request,
        protocol_type=synced.protocol_type,
        protocol_name=synced.protocol,
        assignment=synced.assignment,
    )


async def heartbeat(session: Session, request: Any) -> Any:
    """Record that a member of a classic group is alive."""
    try:
        group = _find_group(session, request.group_id)
        await group.classic.heartbeat(request.group_id, _name_of(request), request.generation_id)
    except RaftlogError as error:
        return response_to(request, error_code=group_error(error))
    return response_to(request)


async def leave_group(session: Session, request: Any) -> Any:
    """Remove a member from a classic group. From version 3, a request may name several members."""
    members = getattr(request, "members", None)
    # Before version 3, the request itself has the fields of the one member.
    leaving = (request,) if members is None else members
    names = [_name_of(member) for member in leaving]

    try:
        group = _find_group(session, request.group_id)
        results = await group.classic.leave(request.group_id, names)
    except RaftlogError as error:
        return response_to(request, error_code=group_error(error))

    codes = [ErrorCode.none if refused is None else group_error(refused) for refused in results]
    if members is None:
        return response_to(request, error_code=codes[0])
    rows = [
        {"member_id": name.member_id, "group_instance_id": name.instance_id, "error_code": code}
        for name, code in zip(names, codes, strict=True)
    ]
    return response_to(request, members=rows)


def _find_group(session: Session, group_id: str) -> GroupReplica:
    """Check that the client may be a member of the group, and return the coordinator's replica."""
    session.check(Operation.READ, Resource.GROUP, group_id)
    if not group_id:
        raise ConfigError("the group id must not be empty")
    replica = find_group(session, group_id)
    reject_if_share_group(replica, group_id, "inconsistent_group_protocol")
    return replica


def _name_of(named: Any) -> MemberName:
    return MemberName(named.member_id, getattr(named, "group_instance_id", None))


def _milliseconds(span: timedelta | None) -> int:
    return -1 if span is None else span // timedelta(milliseconds=1)


# -- tools ---------------------------------------------------------------------------------------------------


async def list_groups(session: Session, request: Any) -> Any:
    """List the groups that this broker coordinates and that the client may describe. Tools send this request
    to every broker.
    """
    may_see_all = session.allows(Operation.DESCRIBE, Resource.CLUSTER)
    states = {state.lower() for state in getattr(request, "states_filter", ())}
    types = {group_type.lower() for group_type in getattr(request, "types_filter", ())}

    serving = await _confirmed_coordinators(session)
    rows = [row for replica in serving for row in _list(replica)]
    if not types or SHARE in types:
        listed_ids = {row["group_id"] for row in rows}
        rows += [
            {"group_id": name, "protocol_type": SHARE, "group_state": state, "group_type": SHARE}
            for name, state in await list_share_groups(session, serving)
            if name not in listed_ids
        ]

    def is_shown(row: dict[str, str]) -> bool:
        if states and row["group_state"].lower() not in states:
            return False
        if types and row["group_type"] not in types:
            return False
        return may_see_all or session.allows(Operation.DESCRIBE, Resource.GROUP, row["group_id"])

    return response_to(request, groups=[row for row in rows if is_shown(row)])


async def _confirmed_coordinators(session: Session) -> list[GroupReplica]:
    """Return this broker's group coordinators whose leadership a quorum has just confirmed."""
    leading = [
        replica for replica in session.replicas if isinstance(replica, GroupReplica) and replica.is_serving
    ]
    errors = await asyncio.gather(
        *(replica.confirm_leadership() for replica in leading), return_exceptions=True
    )
    # If a replica is no longer the leader, another broker lists its groups.
    return [replica for replica, error in zip(leading, errors, strict=True) if error is None]


def _list(replica: GroupReplica) -> Iterable[dict[str, str]]:
    machine = replica.machine
    for group_id, group in machine.groups.items():
        if group.assignor:
            row = {"protocol_type": CONSUMER, "group_state": state_of(group), "group_type": CONSUMER}
        else:
            phase, classic = replica.classic.describe(machine, group_id)
            protocol_type = "" if classic is None else classic.protocol_type
            row = {"protocol_type": protocol_type, "group_state": phase.value, "group_type": CLASSIC}
        yield {"group_id": group_id, **row}


def state_of(group: Group) -> str:
    """Return Kafka's name for the state of a non-classic group (a group that has an assignor)."""
    if not group.members:
        return "Empty"
    is_stable = all(has_reached_target(member, group.epoch) for member in group.members.values())
    return "Stable" if is_stable else "Reconciling"


def assignment_rows(assignment: Assignment) -> list[dict[str, Any]]:
    """Return a member's assignment as the heartbeat responses of consumer and share groups list it."""
    return [
        {"topic_id": UUID(bytes=topic_id), "partitions": partitions}
        for topic_id, partitions in assignment.items()
    ]


def describe_assignment(session: Session, assignment: Assignment) -> dict[str, Any]:
    """Describe a member's assignment with the names of its topics. Deleted topics are left out.

    Raises:
        PermissionDenied: The client may not describe one of the topics.
    """
    rows = []
    for row in assignment_rows(assignment):
        topic = session.image.topic_by_id(row["topic_id"].bytes)
        if topic is not None:
            rows.append({**row, "topic_name": topic.name})

    if not all(session.allows(Operation.DESCRIBE, Resource.TOPIC, row["topic_name"]) for row in rows):
        message = "the group's members read topics that the client may not describe"
        raise PermissionDenied(message, resource=Resource.TOPIC.name)
    return {"topic_partitions": rows}


async def describe_groups(session: Session, request: Any) -> Any:
    """Describe classic groups. As in Kafka, other groups are reported as missing, and tools use
    ConsumerGroupDescribe for them.
    """
    wants_operations = getattr(request, "include_authorized_operations", False)

    async def describe(group_id: str) -> dict[str, Any]:
        try:
            session.check(Operation.DESCRIBE, Resource.GROUP, group_id)
            row = await _describe(find_group(session, group_id), group_id, request.__version__)
        except RaftlogError as error:
            return {"group_id": group_id, "error_code": group_error(error), "error_message": error.message}
        if wants_operations:
            row["authorized_operations"] = authorized_operations(session, Resource.GROUP, group_id)
        return {"group_id": group_id, **row}

    return response_to(request, groups=await serve_distinct(request.groups, describe))


async def _describe(replica: GroupReplica, group_id: str, version: int) -> dict[str, Any]:
    """Return the fields of a DescribeGroups entry for one classic group.

    Any other group is reported as "Dead", which is how Kafka says that there is none. From version 6, that
    comes with an error code.
    """
    await replica.confirm_leadership()
    group = replica.machine.groups.get(group_id)
    phase, classic = replica.classic.describe(replica.machine, group_id)

    is_unknown = group is None and classic is None
    is_consumer_group = group is not None and bool(group.assignor)
    if is_unknown or is_consumer_group:
        missing = {"group_state": "Dead"}
        if version < 6:
            return missing
        return missing | {
            "error_code": ErrorCode.group_id_not_found,
            "error_message": f"there is no classic group {group_id!r}",
        }

    # The group exists, but has no state of the classic protocol, such as members.
    if classic is None:
        return {"group_state": phase.value}
    return {
        "group_state": phase.value,
        "protocol_type": classic.protocol_type,
        "protocol_data": classic.protocol if phase is Phase.STABLE else "",
        "members": [
            {
                "member_id": member.member_id,
                "group_instance_id": member.instance_id,
                "client_id": member.client_id,
                "client_host": f"/{member.host}",
                "member_metadata": member.subscription,
                "member_assignment": member.assignment,
            }
            for member in classic.members.values()
        ],
    }


async def delete_groups(session: Session, request: Any) -> Any:
    """Delete empty groups and their offsets. For a share group, delete its queues if the client may read all
    their topics.
    """

    async def delete(group_id: str) -> dict[str, Any]:
        try:
            session.check(Operation.DELETE, Resource.GROUP, group_id)
            replica = find_group(session, group_id)
            # This raises only for a share group that has members, which is therefore reported as not empty.
            reject_if_share_group(replica, group_id, "non_empty_group")
            spec = replica.log.spec
            try:
                await session.call(DeleteGroupRequest(spec.topic_id, spec.partition, group_id))
            except UnknownGroup:
                # The id may belong to a share group without members, which exists only as queues in the
                # partitions.
                queues = await find_queues(session, group_id)
                if not queues:
                    raise
                await delete_queues(session, queues)
        except RaftlogError as error:
            return {"group_id": group_id, "error_code": group_error(error)}
        return {"group_id": group_id}

    return response_to(request, results=await serve_distinct(request.groups_names, delete))
