"""Groups in which the coordinator assigns the partitions (KIP-848): ConsumerGroupHeartbeat and
ConsumerGroupDescribe.

raftlog's own consumers speak nearly the same protocol, so both kinds of members can share a group. A Kafka
client differs in three ways, which this module translates:

- The client omits fields that have not changed since its last heartbeat. They are filled in from the group's
  state.
- The client does not number its assignments, but lists the partitions that it owns. It has completed an
  assignment when it owns no partitions outside of it. The list does not say which assignment the client has
  seen. If a response is lost, the client may therefore keep reading a revoked partition until its next
  heartbeat. Kafka behaves the same way.
- The client's heartbeats are not long polls. The coordinator tells it when to send the next one.

A Kafka client can also be a static member, whose partitions stay reserved while it restarts.
"""

import asyncio
from datetime import timedelta
from functools import partial
from typing import Any, Final

from kio.schema.errors import ErrorCode

from raftlog.broker.coordinators.assignors import ASSIGNORS
from raftlog.broker.coordinators.group_replica import GroupReplica
from raftlog.broker.coordinators.heartbeat_steps import (
    LEAVE_STATIC_EPOCH,
    REBALANCE_TIMEOUT_MAX_MS,
    OwnedPartitions,
)
from raftlog.broker.coordinators.topic_patterns import (
    InvalidPattern,
    check_expressions,
    expression_of,
    is_pattern,
    pattern_of,
    restrict,
)
from raftlog.errors import ConfigError, GroupNotEmpty, RaftlogError, StaleMember
from raftlog.kafka.coordinators import find_group, group_error
from raftlog.kafka.entities import response_to
from raftlog.kafka.groups import assignment_rows, describe_assignment, state_of
from raftlog.kafka.items import serve_distinct
from raftlog.kafka.permissions import authorized_operations
from raftlog.kafka.session import Session
from raftlog.kafka.share_queues import reject_if_share_group
from raftlog.net.rpc_groups import JOIN_EPOCH, LEAVE_EPOCH, GroupHeartbeatRequest, GroupHeartbeatResponse
from raftlog.security.acls import Operation, Resource
from raftlog.state.groups import Assignment, Member
from raftlog.util.futures import settle

SESSION_TIMEOUT_MS: Final = 45_000
"""The session timeout, which clients cannot choose. This is Kafka's default for
group.consumer.session.timeout.ms.
"""
HEARTBEAT_MS: Final = 1_000
"""The heartbeat interval. Members learn of a rebalance from a heartbeat response, so it is shorter than
Kafka's 5 s.
"""
REBALANCE_TIMEOUT_MS: Final = 300_000
_CLIENT_MEMBER_IDS_VERSION: Final = 1
"""The first version of ConsumerGroupHeartbeat in which members generate their own ids."""
_CLASSIC_MEMBER: Final = 0
_CONSUMER_MEMBER: Final = 1
"""The ``member_type`` values in ConsumerGroupDescribe, which say whether a member speaks the classic or the
KIP-848 protocol.
"""


async def consumer_group_heartbeat(session: Session, request: Any) -> Any:
    """Handle a heartbeat with which a member joins, stays in or leaves its group."""
    session.check(Operation.READ, Resource.GROUP, request.group_id)
    for name in request.subscribed_topic_names or ():
        session.check(Operation.DESCRIBE, Resource.TOPIC, name)

    if request.server_assignor is not None and request.server_assignor not in ASSIGNORS:
        message = f"{request.server_assignor!r} is not one of {', '.join(ASSIGNORS)}"
        return response_to(request, error_code=ErrorCode.unsupported_assignor, error_message=message)
    problem = _validation_error(request)
    if problem:
        return response_to(request, error_code=ErrorCode.invalid_request, error_message=problem)

    try:
        replica = find_group(session, request.group_id)
        reject_if_share_group(replica, request.group_id, "group_id_not_found")
        # In version 0, a joining member sends no id and gets one from the coordinator.
        member_id = request.member_id or replica.new_member_suffix()
        response, assigned = await _heartbeat(session, replica, request, member_id)
    except RaftlogError as error:
        return response_to(request, error_code=_heartbeat_error(error), error_message=str(error))

    return response_to(
        request,
        member_id=member_id,
        # A negative epoch means that the member is leaving, and is echoed back.
        member_epoch=request.member_epoch if request.member_epoch < 0 else response.member_epoch,
        heartbeat_interval=timedelta(milliseconds=min(response.heartbeat_ms, HEARTBEAT_MS)),
        assignment=None if assigned is None else {"topic_partitions": assignment_rows(assigned)},
    )


def _validation_error(request: Any) -> str:
    """Return the reason why the request is invalid for any group, or "" if it is valid."""
    epoch = request.member_epoch
    # Only a static member, which has an instance id, may leave with LEAVE_STATIC_EPOCH.
    lowest_epoch = LEAVE_EPOCH if request.instance_id is None else LEAVE_STATIC_EPOCH
    if epoch < lowest_epoch:
        return f"member epoch {epoch} is invalid with instance id {request.instance_id!r}"
    if not request.member_id and (epoch != JOIN_EPOCH or request.__version__ >= _CLIENT_MEMBER_IDS_VERSION):
        return "the member id must not be empty"
    if "" in (request.instance_id, request.rack_id):
        return "the instance id and the rack id must be null or a non-empty string"

    return _join_validation_error(request) if epoch == JOIN_EPOCH else ""


def _join_validation_error(request: Any) -> str:
    """Return the reason why a joining member's request is invalid, or "" if it is valid."""
    if request.rebalance_timeout < timedelta(0):
        return "a joining member must send its rebalance timeout"
    if request.topic_partitions is None or request.topic_partitions:
        return "a joining member must send an empty list of owned partitions"
    if request.subscribed_topic_names is None and getattr(request, "subscribed_topic_regex", None) is None:
        return "a joining member must send its subscribed topic names or regex"
    return ""


async def _heartbeat(
    session: Session, replica: GroupReplica, request: Any, member_id: str
) -> tuple[GroupHeartbeatResponse, Assignment | None]:
    """Pass the heartbeat to the coordinator. Return its response, and the assignment if the client needs to
    receive it.
    """
    group_id = request.group_id
    group = replica.check_serving().groups.get(group_id)
    member = None if group is None else group.members.get(member_id)
    heartbeat = _translate_heartbeat(session, replica, request, member_id, member)

    response_future: asyncio.Future[GroupHeartbeatResponse] = asyncio.get_running_loop().create_future()
    done = partial(settle, response_future)
    replica.heartbeat(
        heartbeat,
        session.host,
        connection=None,
        done=done,
        owned=_owned_partitions(request),
        instance_id=request.instance_id,
        # A heartbeat with all fields set means that the client has restarted or missed a response.
        wants_assignment=_has_all_fields(request),
    )
    response = await response_future

    if request.member_epoch < 0:  # The member is leaving.
        return response, None
    return response, response.assigned


def _translate_heartbeat(
    session: Session, replica: GroupReplica, request: Any, member_id: str, member: Member | None
) -> GroupHeartbeatRequest:
    """Convert a Kafka client's heartbeat to raftlog's own request.

    The client omits the fields that have not changed, so those are taken from ``member``, its stored state.
    """
    rebalance_timeout_ms = request.rebalance_timeout // timedelta(milliseconds=1)
    if rebalance_timeout_ms <= 0:
        rebalance_timeout_ms = REBALANCE_TIMEOUT_MS if member is None else member.rebalance_timeout_ms

    spec = replica.log.spec
    return GroupHeartbeatRequest(
        spec.topic_id,
        spec.partition,
        request.group_id,
        member_id=member_id,
        member_epoch=request.member_epoch,
        # raftlog's own members report the revision of the assignment that they have applied. A Kafka client
        # reports the partitions that it owns instead, so the stored revision is passed.
        revision=0 if member is None else member.revision,
        topics=_subscription(session, member, request),
        session_timeout_ms=SESSION_TIMEOUT_MS,
        rebalance_timeout_ms=min(rebalance_timeout_ms, REBALANCE_TIMEOUT_MAX_MS),
        client_id=session.client_id,
        assignor=request.server_assignor or "uniform",
    )


def _has_all_fields(request: Any) -> bool:
    """Return whether a heartbeat lists both the member's subscription and the partitions that it owns."""
    expression = getattr(request, "subscribed_topic_regex", None)
    is_subscribing = request.subscribed_topic_names is not None or expression is not None
    return request.topic_partitions is not None and is_subscribing


def _subscription(session: Session, member: Member | None, request: Any) -> tuple[str, ...]:
    """Return the topic names and patterns that the member subscribes to.

    Fields that the client omits keep their previous values. Patterns match only topics that the client may
    describe.
    """
    previous_topics = () if member is None else member.topics
    names = request.subscribed_topic_names
    if names is None:
        names = [topic for topic in previous_topics if not is_pattern(topic)]

    expression = getattr(request, "subscribed_topic_regex", None)
    if expression is None:
        patterns = [topic for topic in previous_topics if is_pattern(topic)]
    else:
        # Limit the length of the expression, except for clients with full access.
        if not session.access.is_unrestricted(session.client):
            check_expressions([expression])
        patterns = [pattern_of(expression)] if expression else []

    access = session.access
    client = session.client
    is_visible = None
    if not access.is_unrestricted(client):
        is_visible = partial(access.allows, client, Operation.DESCRIBE, Resource.TOPIC)
    return restrict({*names, *patterns}, session.image.topics, is_visible)


def _owned_partitions(request: Any) -> OwnedPartitions:
    if request.member_epoch == JOIN_EPOCH:
        return OwnedPartitions(frozenset())
    if request.topic_partitions is None:
        return OwnedPartitions(None)
    return OwnedPartitions(
        frozenset(
            (topic.topic_id.bytes, partition)
            for topic in request.topic_partitions
            for partition in topic.partitions
        )
    )


def _heartbeat_error(error: RaftlogError) -> ErrorCode:
    if isinstance(error, GroupNotEmpty):
        # The group has members that use the classic protocol, and cannot be converted to the KIP-848
        # protocol.
        return ErrorCode.group_id_not_found
    if isinstance(error, InvalidPattern):
        return ErrorCode.invalid_regular_expression
    if isinstance(error, ConfigError):
        return ErrorCode.invalid_request
    if isinstance(error, StaleMember) and error.member_epoch != LEAVE_EPOCH:
        return ErrorCode.fenced_member_epoch
    return group_error(error)


# -- descriptions --------------------------------------------------------------------------------------------


async def consumer_group_describe(session: Session, request: Any) -> Any:
    """Describe groups in which the coordinator assigns the partitions (KIP-848), including the groups of
    raftlog's own consumers.
    """

    async def describe(group_id: str) -> dict[str, Any]:
        try:
            session.check(Operation.DESCRIBE, Resource.GROUP, group_id)
            row = await _describe(session, group_id)
        except RaftlogError as error:
            return {"group_id": group_id, "error_code": group_error(error), "error_message": str(error)}
        if request.include_authorized_operations:
            row["authorized_operations"] = authorized_operations(session, Resource.GROUP, group_id)
        return {"group_id": group_id, **row}

    return response_to(request, groups=await serve_distinct(request.group_ids, describe))


async def _describe(session: Session, group_id: str) -> dict[str, Any]:
    """Return the fields of a ConsumerGroupDescribe entry for one group."""
    replica = find_group(session, group_id)
    await replica.confirm_leadership()
    group = replica.machine.groups.get(group_id)
    # A classic group has no assignor, because one of its members assigns the partitions.
    if group is None or not group.assignor:
        message = f"there is no group {group_id!r} that uses the consumer protocol"
        return {"error_code": ErrorCode.group_id_not_found, "error_message": message}

    # A static member that is away has left for a restart, and its partitions stay reserved.
    instances = {
        static_member.member_id: (instance_id, static_member.is_away)
        for instance_id, static_member in replica.machine.static.get(group_id, {}).items()
    }

    classic_members = replica.machine.classic_members.get(group_id, {})

    def describe_member(member: Member) -> dict[str, Any]:
        instance_id, is_away = instances.get(member.member_id, (None, False))
        return {
            "member_id": member.member_id,
            "instance_id": instance_id,
            "member_epoch": LEAVE_STATIC_EPOCH if is_away else member.epoch,
            "client_id": member.client_id,
            "client_host": f"/{member.host}",
            "subscribed_topic_names": [topic for topic in member.topics if not is_pattern(topic)],
            "subscribed_topic_regex": next(map(expression_of, filter(is_pattern, member.topics)), None),
            "assignment": describe_assignment(session, member.assigned),
            "target_assignment": describe_assignment(session, member.target),
            "member_type": _CLASSIC_MEMBER if member.member_id in classic_members else _CONSUMER_MEMBER,
        }

    return {
        "group_state": state_of(group),
        "group_epoch": group.epoch,
        "assignment_epoch": group.epoch,
        "assignor_name": group.assignor,
        "members": [describe_member(member) for member in group.members.values()],
    }
