"""Handlers for CreateTopics, DeleteTopics, CreatePartitions and DeleteRecords.

Each topic in a request succeeds or fails independently. Clients send DeleteRecords to the partitions'
leaders, and may send the other requests to any broker.
"""

import asyncio
from collections.abc import Callable, Sequence
from typing import Any, Final
from uuid import UUID

from kio.schema.errors import ErrorCode

from raftlog.broker.metadata.internal_topics import check_reserved
from raftlog.broker.metadata.metadata_service import TOPIC_PARTITIONS_MAX, check_topic
from raftlog.config import is_compacted
from raftlog.errors import (
    ConfigError,
    PermissionDenied,
    ProtocolError,
    RaftlogError,
    RequestTimeout,
    TopicExists,
    UnknownTopic,
)
from raftlog.kafka.controller import change_metadata, check_collision, wait_for_leaders
from raftlog.kafka.entities import response_to
from raftlog.kafka.items import Row, serve_each
from raftlog.kafka.partitions import find_replica, find_topic_id, partition_error
from raftlog.kafka.permissions import creation_denial, name_of, topic_denial, topic_denials
from raftlog.kafka.session import Session
from raftlog.kafka.settings import new_topic_config_rows
from raftlog.net.rpc_cluster import AlterTopicRequest, DeleteRecordsRequest
from raftlog.net.rpc_metadata import CreateTopicRequest, DeleteTopicRequest
from raftlog.net.rpc_records import OFFSET_EARLIEST, OFFSET_LATEST, ListOffsetsRequest, OffsetQuery
from raftlog.security.acls import Operation, Resource
from raftlog.state.image import Topic
from raftlog.util.commands import UNKNOWN_CLUSTER, shell_command

_DEFAULT: Final = -1
_AUTO_REPLICATION: Final = 0


def _refusal(code: ErrorCode, message: str) -> Row:
    """Return the error fields for a Kafka error code that has no corresponding raftlog error."""
    return {"error_code": code, "error_message": message}


def _countdown(request: Any) -> Callable[[], float]:
    """Return a function that reports how many seconds of the request's timeout are left."""
    loop = asyncio.get_running_loop()
    deadline = loop.time() + request.timeout.total_seconds()
    return lambda: deadline - loop.time()


# -- topics --------------------------------------------------------------------------------------------------


async def create_topics(session: Session, request: Any) -> Any:
    """Create topics, or only validate the request if ``validate_only`` is set."""
    time_left = _countdown(request)

    async def create(wanted: Any) -> Row:
        refusal = creation_denial(session, wanted.name)
        if refusal is not None:
            raise refusal

        # Either number is _DEFAULT (-1) if the client leaves it to the broker, or assigns the replicas
        # itself.
        partitions = wanted.num_partitions
        replicas = wanted.replication_factor
        placement = {entry.partition_index: tuple(entry.broker_ids) for entry in wanted.assignments}
        assignment = tuple(placement[index] for index in sorted(placement))
        if assignment:
            if (partitions, replicas) != (_DEFAULT, _DEFAULT):
                raise ProtocolError(
                    "num_partitions and replication_factor must be -1 when assignments are given"
                )
            problem = _check_placement(session, assignment)
            is_numbered_consecutively = [*range(len(wanted.assignments))] == sorted(placement)
            if not problem and not is_numbered_consecutively:
                problem = "assignments must number the partitions consecutively from 0, without duplicates"
            if problem:
                return _refusal(ErrorCode.invalid_replica_assignment, problem)
            partitions = len(assignment)
            replicas = len(assignment[0])

        if (invalid := _invalid_count_row(partitions, replicas)) is not None:
            return invalid

        return await _create(
            session,
            CreateTopicRequest(
                name=wanted.name,
                partitions=session.config.num_partitions if partitions == _DEFAULT else partitions,
                replication_factor=_AUTO_REPLICATION if replicas == _DEFAULT else replicas,
                config={config.name: config.value for config in wanted.configs if config.value is not None},
                assignment=assignment,
            ),
            time_left,
            check_only=request.validate_only,
        )

    rows = await serve_each(request.topics, lambda topic: {"name": topic.name}, create)
    return response_to(request, topics=rows)


def _invalid_count_row(partitions: int, replicas: int) -> Row | None:
    """Return the error entry if a new topic's number of partitions or replicas is out of range."""
    if partitions != _DEFAULT and not 0 < partitions <= TOPIC_PARTITIONS_MAX:
        return _refusal(
            ErrorCode.invalid_partitions,
            f"the number of partitions must be 1 to {TOPIC_PARTITIONS_MAX}, got {partitions}",
        )
    if replicas != _DEFAULT and replicas < 1:
        return _refusal(
            ErrorCode.invalid_replication_factor,
            f"the replication factor must be at least 1, got {replicas}",
        )
    return None


def _check_placement(session: Session, assignment: Sequence[tuple[int, ...]]) -> str:
    """Return the reason why a client's replica assignment is invalid, or "" if it is valid."""
    brokers = session.image.brokers
    for replicas in assignment:
        if not replicas or len(set(replicas)) != len(replicas) or not brokers.keys() >= set(replicas):
            return f"a partition needs one or more distinct brokers from {sorted(brokers)}, got {replicas}"
        if len(replicas) != len(assignment[0]):
            return "all partitions need the same number of replicas"
    return ""


async def _create(
    session: Session, request: CreateTopicRequest, time_left: Callable[[], float], *, check_only: bool
) -> Row:
    """Create one topic, or only validate the request if ``check_only`` is set. Return the fields of its
    response entry.
    """
    config = check_topic(request.name, request.partitions, request.config)
    if request.name in session.image.topics:
        raise TopicExists(f"topic {request.name!r} already exists", topic=request.name)
    check_collision(session, request.name)

    # A request that is only validated creates no topic, and reports an id of zeros.
    topic_id = bytes(16)
    if check_only:
        replicas = len(session.metadata.plan_topic(session.image, request, config).assignment[0])
    else:
        await change_metadata(session, request, time_left())
        await wait_for_leaders(session, request.name, time_left())
        topic = session.image.topic(request.name)
        topic_id = topic.topic_id
        replicas = len(topic.partitions[0].replicas)

    # As in Kafka, a client that may not describe the topic's settings is told only its id.
    if not session.allows(Operation.DESCRIBE_CONFIGS, Resource.TOPIC, request.name):
        denied = ErrorCode.topic_authorization_failed
        return {"topic_id": UUID(bytes=topic_id), "topic_config_error_code": denied}
    return {
        "topic_id": UUID(bytes=topic_id),
        "num_partitions": request.partitions,
        "replication_factor": replicas,
        "configs": list(new_topic_config_rows(config)),
    }


async def delete_topics(session: Session, request: Any) -> Any:
    """Delete topics, by name or by id."""
    time_left = _countdown(request)

    may_delete_all = session.allows(Operation.DELETE, Resource.CLUSTER)

    async def delete(topic: Any) -> Row:
        has_id = getattr(topic, "topic_id", None) is not None
        has_name = topic.name is not None
        if has_id == has_name:
            raise ProtocolError(
                "a topic must be identified by either its name or its id, but the request gives both or "
                "neither"
            )

        # The permission on the cluster covers every topic.
        refusal = None if may_delete_all else topic_denial(session, Operation.DELETE, topic)
        # ``name`` is None for an unknown topic id, which is reported as unknown below.
        name = name_of(session, topic)
        if refusal is not None and name is not None:
            # Raise the permission error if the topic exists, or if the client may not learn whether it does.
            # Otherwise, the client gets "unknown topic" below.
            may_see = session.allows(Operation.DESCRIBE, Resource.TOPIC, name)
            if name in session.image.topics or not may_see:
                raise refusal

        try:
            known_topic = session.image.topic_by_id(find_topic_id(session, topic))
        except UnknownTopic as error:
            return _refusal(partition_error(error, topic), error.message)
        assert known_topic is not None

        check_reserved(known_topic.name, internal=False)
        change = DeleteTopicRequest(known_topic.name, known_topic.topic_id)
        # If the first response is lost, a retry that does not find the topic means that the deletion has
        # succeeded.
        await change_metadata(session, change, time_left(), error_if_already_done=UnknownTopic)
        return {"name": known_topic.name, "topic_id": UUID(bytes=known_topic.topic_id)}

    if request.__version__ < 6:
        names = [_TopicByName(name) for name in request.topic_names]
        rows = await serve_each(names, lambda topic: {"name": topic.name}, delete)
    else:
        rows = await serve_each(
            request.topics, lambda topic: {"name": topic.name, "topic_id": topic.topic_id}, delete
        )
    return response_to(request, responses=rows)


class _TopicByName:
    """A topic entry for request versions that have only topic names."""

    def __init__(self, name: str) -> None:
        self.name = name


async def create_partitions(session: Session, request: Any) -> Any:
    """Add partitions to topics. As in Kafka, no confirmation is needed even though keys may move to other
    partitions. A compacted topic with records is rejected, as in raftlog's own client, because its old values
    and deleted keys would reappear.
    """
    time_left = _countdown(request)

    async def add(wanted: Any) -> Row:
        session.check(Operation.ALTER, Resource.TOPIC, wanted.name)
        topic = session.image.topic(wanted.name)
        check_reserved(wanted.name, internal=False)
        current = len(topic.partitions)
        assignment = tuple(tuple(entry.broker_ids) for entry in wanted.assignments or ())

        if not current < wanted.count <= TOPIC_PARTITIONS_MAX:
            return _refusal(
                ErrorCode.invalid_partitions,
                f"topic {topic.name!r} has {current} partitions: the new count must be greater than that "
                f"and at most {TOPIC_PARTITIONS_MAX}, got {wanted.count}",
            )
        if assignment:
            problem = _check_placement(session, assignment)
            if not problem and len(assignment) != wanted.count - current:
                problem = (
                    f"expected assignments for {wanted.count - current} new partitions, got {len(assignment)}"
                )
            if problem:
                return _refusal(ErrorCode.invalid_replica_assignment, problem)

        if is_compacted(topic.config) and await _has_records(session, topic, time_left()):
            insist = shell_command(
                "raftlog topics alter",
                topic.name,
                partitions=wanted.count,
                allow_key_reorder=True,
                force=True,
                cluster=UNKNOWN_CLUSTER,
            )
            return _refusal(
                ErrorCode.policy_violation,
                f"cannot add partitions to topic {topic.name!r}: it is compacted, and most keys would move "
                "away from their records, so old values and deleted keys would reappear. Copy the records by "
                f"key to a new topic with more partitions, or add them anyway with {insist}",
            )

        if not request.validate_only:
            change = AlterTopicRequest(
                wanted.name, partitions=wanted.count, allow_key_reorder=True, assignment=assignment
            )
            await change_metadata(session, change, time_left())
            await wait_for_leaders(session, wanted.name, time_left())
        return {}

    rows = await serve_each(request.topics, lambda topic: {"name": topic.name}, add)
    return response_to(request, results=rows)


async def _has_records(session: Session, topic: Topic, timeout: float) -> bool:
    """Ask the leaders whether any partition of a topic has records."""
    for index in range(len(topic.partitions)):
        queries = [OffsetQuery(topic.topic_id, index, where) for where in (OFFSET_EARLIEST, OFFSET_LATEST)]
        response = await session.router.send_to_leader(
            (topic.topic_id, index), ListOffsetsRequest(queries), retry_for_s=timeout
        )
        start, end = response.answers
        error = start.error or end.error
        if error is not None:
            raise RequestTimeout(f"cannot check whether {topic.name}[{index}] has records: {error.message}")
        if start.offset != end.offset:
            return True
    return False


# -- records -------------------------------------------------------------------------------------------------


async def delete_records(session: Session, request: Any) -> Any:
    """Delete the records before an offset, in partitions that this broker leads."""

    async def delete(topic: Any, refusal: PermissionDenied | None, partition: Any) -> Row:
        index = partition.partition_index
        try:
            if refusal is not None:
                raise refusal
            find_replica(session, topic, index)  # This raises if the partition is not on this broker.
            change = DeleteRecordsRequest(find_topic_id(session, topic), index, partition.offset)
            response, _ = await session.call(change)
        except RaftlogError as error:
            # ConfigError means that the topic's cleanup.policy forbids deletion.
            is_forbidden_by_policy = isinstance(error, ConfigError)
            code = ErrorCode.policy_violation if is_forbidden_by_policy else partition_error(error, topic)
            return {"partition_index": index, "low_watermark": -1, "error_code": code}
        return {"partition_index": index, "low_watermark": response.log_start}

    async def row(topic: Any, refusal: PermissionDenied | None) -> Row:
        deleted = asyncio.gather(*(delete(topic, refusal, partition) for partition in topic.partitions))
        return {"name": topic.name, "partitions": await deleted}

    refusals = topic_denials(session, Operation.DELETE, request.topics)
    return response_to(
        request, topics=await asyncio.gather(*map(row, request.topics, refusals, strict=False))
    )
