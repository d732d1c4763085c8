"""FindCoordinator, and helpers shared by the handlers of coordinator requests.

A group id or transactional id hashes to a partition of an internal topic, and that partition's leader is its
coordinator. Clients ask any broker for the coordinator, and then send their requests directly to it.
"""

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, Final

from kio.schema.errors import ErrorCode

from raftlog.broker.coordinators.group_offsets import GroupRefusal
from raftlog.broker.coordinators.group_replica import GroupReplica
from raftlog.broker.metadata.internal_topics import GROUPS_TOPIC, TRANSACTIONS_TOPIC, partition_of
from raftlog.errors import ConfigError, NotLeader, RaftlogError, StaleMember, StorageFailed, StorageFull
from raftlog.kafka.entities import response_to
from raftlog.kafka.errors import error_code
from raftlog.kafka.session import Session
from raftlog.net.rpc_groups import LEAVE_EPOCH
from raftlog.security.acls import Operation, Resource
from raftlog.state.transactions import Target

_KEY_TYPES: Final = {0: (Resource.GROUP, GROUPS_TOPIC), 1: (Resource.TRANSACTIONAL_ID, TRANSACTIONS_TOPIC)}
"""Maps the key type in a FindCoordinator request to its ACL resource type and the coordinators' internal
topic.
"""
_ATTEMPTS: Final = 50
_INTERVAL_S: Final = 0.02
"""While a coordinator is being elected, FindCoordinator checks for it up to ``_ATTEMPTS`` times, at this
interval.
"""


async def find_coordinator(session: Session, request: Any) -> Any:
    """Return the broker that coordinates a group or transactional id. From version 4, a request may name
    several.
    """
    kind = getattr(request, "key_type", 0)
    names = getattr(request, "coordinator_keys", None)
    if names is None:
        return response_to(request, **await _find_coordinator(session, kind, request.key))
    coordinators = await asyncio.gather(*(_find_coordinator(session, kind, name) for name in names))
    rows = [{"key": name, **row} for name, row in zip(names, coordinators, strict=True)]
    return response_to(request, coordinators=rows)


async def _find_coordinator(session: Session, kind: int, name: str) -> dict[str, Any]:
    """Return the response fields with the coordinator of a group or transactional id. ``kind`` is the
    request's key type.

    The coordinator is the leader of the internal topic's partition to which ``name`` hashes. If it has no
    live leader, wait briefly for the election.
    """
    if kind not in _KEY_TYPES:
        return _failure(ErrorCode.invalid_request, f"coordinator key type {kind} is not supported")
    resource, topic_name = _KEY_TYPES[kind]
    refusal = session.refusal(Operation.DESCRIBE, resource, name)
    if refusal is not None:
        return _failure(error_code(refusal), refusal.message)

    await session.internal_topics.ensure([topic_name])
    topic = session.image.topics[topic_name]
    partition = partition_of(name, len(topic.partitions))

    for _ in range(_ATTEMPTS):
        leader = session.leaders.find(topic.topic_id, partition)
        if leader is not None:
            _, broker_id = leader
            if broker_id in session.alive_brokers():
                address = session.leaders.kafka_addresses.get(broker_id)
                if address is not None:
                    host, port = address
                    return {"node_id": broker_id, "host": host, "port": port}
        await asyncio.sleep(_INTERVAL_S)

    # Clients retry FindCoordinator after this error code.
    return _failure(ErrorCode.coordinator_not_available, "the coordinator is being elected")


def _failure(code: ErrorCode, message: str) -> dict[str, Any]:
    return {"error_code": code, "error_message": message, "node_id": -1, "port": -1}


def find_group(session: Session, group_id: str) -> GroupReplica:
    """Return this broker's replica of the internal partition that holds a group. The replica serves requests
    only if it is the leader.

    Raises:
        NotLeader: this broker has no such replica, so another broker is the coordinator.
    """
    topic = session.image.topics.get(GROUPS_TOPIC)
    if topic is not None:
        partition_key = topic.topic_id, partition_of(group_id, len(topic.partitions))
        replica = session.replicas.by_partition.get(partition_key)
        if isinstance(replica, GroupReplica):
            return replica
    raise NotLeader(f"broker {session.broker_id} does not coordinate group {group_id!r}")


def find_transaction_partition(session: Session, transactional_id: str) -> Target:
    """Return the partition of ``__transactions`` that holds a transactional id.

    Raises:
        NotLeader: the topic is not in this broker's metadata yet.
    """
    topic = session.image.topics.get(TRANSACTIONS_TOPIC)
    if topic is None:
        raise NotLeader(f"broker {session.broker_id} does not know the transaction coordinators yet")
    return topic.topic_id, partition_of(transactional_id, len(topic.partitions))


def group_error(error: RaftlogError) -> ErrorCode:
    """Return the Kafka error code for an error from a group coordinator."""
    if isinstance(error, GroupRefusal):
        return ErrorCode[error.reason]
    if isinstance(error, ConfigError):
        return ErrorCode.invalid_group_id
    if isinstance(error, StaleMember) and error.member_epoch != LEAVE_EPOCH:
        return ErrorCode.stale_member_epoch
    if isinstance(error, StorageFull | StorageFailed):
        # Report a storage problem with this retriable code, because clients treat other codes as fatal.
        return ErrorCode.coordinator_not_available
    return error_code(error, coordinator=True)


@contextmanager
def cancel_on_disconnect(session: Session) -> Iterator[None]:
    """Cancel the current task if the client disconnects. Use this around a long wait."""
    task = asyncio.current_task()
    assert task is not None, "handlers run in tasks"

    def cancel(_: object) -> None:
        task.cancel()

    session.disconnected.add_done_callback(cancel)
    try:
        yield
    finally:
        session.disconnected.remove_done_callback(cancel)
