"""Handlers for the cluster administration requests of Kafka's tools: replica placement, and features that
raftlog does not need.
"""

import asyncio
import contextlib
from collections import defaultdict
from collections.abc import Iterator
from typing import Any, Final
from uuid import UUID

from kio.schema.errors import ErrorCode

from raftlog.broker.metadata.internal_topics import METADATA_TOPIC
from raftlog.broker.partitions.partition_replica import PartitionReplica
from raftlog.errors import RaftlogError
from raftlog.kafka.entities import response_to
from raftlog.kafka.errors import error_code
from raftlog.kafka.items import failure
from raftlog.kafka.metadata import missing_topic_error
from raftlog.kafka.permissions import authorized_operations
from raftlog.kafka.session import Session
from raftlog.kafka.settings import BROKER, GROUP, TOPIC
from raftlog.net.rpc_status import BrokerStatusRequest, ReplicaRow
from raftlog.security.acls import Operation, Resource
from raftlog.state.image import Topic
from raftlog.util.commands import UNKNOWN_CLUSTER, shell_command

KAFKA_METADATA_TOPIC: Final = "__cluster_metadata"
PARTITIONS_MAX: Final = 2000
"""The maximum number of partitions in one DescribeTopicPartitions response, as in Kafka."""
_REASSIGNMENT_UNSUPPORTED: Final = (
    "replicas cannot be reassigned, because the controller places them; use "
    f"{shell_command('raftlog drain', cluster=UNKNOWN_CLUSTER)} to empty a broker"
)


async def describe_log_dirs(session: Session, request: Any) -> Any:
    """Describe this broker's data directory, and the size of its replicas."""
    refusal = session.refusal(Operation.DESCRIBE, Resource.CLUSTER)
    if refusal is not None:
        return response_to(request, error_code=error_code(refusal))

    # ``requested`` stays None if the request is for all topics.
    requested = None
    if request.topics is not None:
        requested = {entry.topic: set(entry.partitions) for entry in request.topics}

    rows_by_topic: dict[str, list[dict[str, Any]]] = defaultdict(list)
    for replica in session.replicas:
        spec = replica.log.spec
        # The log does not belong to a topic in the cluster's metadata, for example because the topic was
        # deleted.
        if spec.topic not in session.image.topics:
            continue
        if requested is not None and spec.partition not in requested.get(spec.topic, ()):
            continue
        lag = 0
        if isinstance(replica, PartitionReplica):
            lag = max(replica.log.end_offset - replica.committed_offset, 0)
        rows_by_topic[spec.topic].append(
            {"partition_index": spec.partition, "partition_size": replica.log.size_bytes, "offset_lag": lag}
        )

    # Kafka uses -1 for an unknown size. The directory is named by the id of its disk instead of a path.
    usable_bytes = -1
    with contextlib.suppress(OSError):
        usable_bytes = await session.free_bytes()
    directory = {
        "log_dir": session.identity.disk_id.hex(),
        "topics": [{"name": name, "partitions": rows} for name, rows in rows_by_topic.items()],
        "total_bytes": -1,
        "usable_bytes": usable_bytes,
    }
    return response_to(request, results=[directory])


async def alter_replica_log_dirs(session: Session, request: Any) -> Any:
    """Handle AlterReplicaLogDirs. Each broker has only one directory, so the request succeeds only if it
    names that directory.
    """
    # The broker's directory is named by the id of its disk, as in DescribeLogDirs.
    own_directory = session.identity.disk_id.hex()
    refusal = session.refusal(Operation.ALTER, Resource.CLUSTER)

    def code(path: str, topic: str, partition: int) -> ErrorCode:
        if refusal is not None:
            return error_code(refusal)
        known_topic = session.image.topics.get(topic)
        if known_topic is None or (known_topic.topic_id, partition) not in session.replicas.by_partition:
            return ErrorCode.replica_not_available
        return ErrorCode.none if path == own_directory else ErrorCode.log_dir_not_found

    results = [
        {
            "topic_name": topic.name,
            "partitions": [
                {"partition_index": index, "error_code": code(directory.path, topic.name, index)}
                for index in topic.partitions
            ],
        }
        for directory in request.dirs
        for topic in directory.topics
    ]
    return response_to(request, results=results)


async def elect_leaders(session: Session, request: Any) -> Any:
    """Handle ElectLeaders by reporting that no election is needed. Partitions elect their own leaders, and
    the preferred leader takes over when it can.
    """
    refusal = session.refusal(Operation.ALTER, Resource.CLUSTER)
    denied = {} if refusal is None else failure(refusal)

    def row(topic: Topic | None, partition: int) -> dict[str, Any]:
        if denied:
            return {"partition_id": partition, **denied}
        if topic is None or not 0 <= partition < len(topic.partitions):
            return {"partition_id": partition, "error_code": ErrorCode.unknown_topic_or_partition}
        return {
            "partition_id": partition,
            "error_code": ErrorCode.election_not_needed,
            "error_message": "partitions elect their leaders themselves",
        }

    topics = session.image.topics
    results = [
        {
            "topic": entry.topic,
            "partition_result": [row(topics.get(entry.topic), index) for index in entry.partitions],
        }
        for entry in request.topic_partitions or ()
    ]
    code = denied.get("error_code", ErrorCode.none)
    return response_to(request, error_code=code, replica_election_results=results)


async def alter_partition_reassignments(session: Session, request: Any) -> Any:
    """Handle AlterPartitionReassignments. A reassignment is accepted only if it names the brokers that
    already hold the partition. The controller places replicas, and would undo any other assignment.
    """
    refusal = session.refusal(Operation.ALTER, Resource.CLUSTER)
    denied = {} if refusal is None else failure(refusal)

    def answer(topic: Topic | None, reassignment: Any) -> dict[str, Any]:
        if denied:
            return denied
        if topic is None or not 0 <= reassignment.partition_index < len(topic.partitions):
            return {"error_code": ErrorCode.unknown_topic_or_partition}
        # A null list asks to cancel a reassignment.
        if reassignment.replicas is None:
            return {"error_code": ErrorCode.no_reassignment_in_progress}
        hosts = {broker_id for _, broker_id in topic.partitions[reassignment.partition_index].replicas}
        if set(reassignment.replicas) == hosts:
            return {}
        return {
            "error_code": ErrorCode.invalid_replica_assignment,
            "error_message": _REASSIGNMENT_UNSUPPORTED,
        }

    topics = session.image.topics
    responses = [
        {
            "name": topic.name,
            "partitions": [
                {"partition_index": partition.partition_index, **answer(topics.get(topic.name), partition)}
                for partition in topic.partitions
            ],
        }
        for topic in request.topics
    ]
    return response_to(request, **denied, responses=responses)


async def list_partition_reassignments(session: Session, request: Any) -> Any:
    """List the partitions from which replicas are being removed."""
    session.check(Operation.DESCRIBE, Resource.CLUSTER)
    topics = session.image.topics
    # Map each requested topic to its requested partitions. None stands for all of them.
    requested: dict[str, Any] = dict.fromkeys(topics)
    if request.topics is not None:
        requested = {
            entry.name: set(entry.partition_indexes) for entry in request.topics if entry.name in topics
        }

    rows = []
    for name, indexes in requested.items():
        moving = [
            {
                "partition_index": index,
                "replicas": [broker_id for _, broker_id in partition.members],
                "removing_replicas": [broker_id for _, broker_id in partition.leaving],
            }
            for index, partition in enumerate(topics[name].partitions)
            if partition.leaving and (indexes is None or index in indexes)
        ]
        if moving:
            rows.append({"name": name, "partitions": moving})
    return response_to(request, topics=rows)


async def describe_topic_partitions(session: Session, request: Any) -> Any:
    """Describe topics in name order, with as many partitions as fit in one response."""
    requested_names = {entry.name for entry in request.topics}
    denied_names = {
        name for name in requested_names if session.refusal(Operation.DESCRIBE, Resource.TOPIC, name)
    }
    names = sorted(requested_names or _visible_topic_names(session))

    # The cursor of a follow-up request says where the previous response stopped.
    cursor_topic = ""
    cursor_partition = 0
    if request.cursor is not None:
        cursor_topic = request.cursor.topic_name
        cursor_partition = max(request.cursor.partition_index, 0)
        names = [name for name in names if name >= cursor_topic]

    partitions_left = min(max(request.response_partition_limit, 1), PARTITIONS_MAX)
    alive = session.alive_brokers()
    rows = []
    next_cursor = None
    for name in names:
        if name in denied_names:
            rows.append({"name": name, "error_code": ErrorCode.topic_authorization_failed})
            continue
        topic = session.image.topics.get(name)
        if topic is None:
            rows.append({"name": name, "error_code": missing_topic_error(name)})
            continue

        if not partitions_left:
            next_cursor = {"topic_name": name, "partition_index": 0}
            break
        first = cursor_partition if name == cursor_topic else 0
        indexes = range(first, min(first + partitions_left, len(topic.partitions)))
        partitions_left -= len(indexes)
        rows.append(_describe_topic(session, topic, indexes, alive))
        if indexes.stop < len(topic.partitions):
            next_cursor = {"topic_name": name, "partition_index": indexes.stop}
            break
    return response_to(request, topics=rows, next_cursor=next_cursor)


def _visible_topic_names(session: Session) -> list[str]:
    """Return the topics that the client may describe, without the internal ones."""
    return [
        name
        for name, topic in session.image.topics.items()
        if not topic.internal and session.allows(Operation.DESCRIBE, Resource.TOPIC, name)
    ]


def _describe_topic(session: Session, topic: Topic, indexes: range, alive: set[int]) -> dict[str, Any]:
    """Return the DescribeTopicPartitions entry for these partitions of a topic."""
    name = topic.name
    return {
        "name": name,
        "topic_id": UUID(bytes=topic.topic_id),
        "is_internal": topic.internal,
        "partitions": [_describe_partition(session, topic, index, alive) for index in indexes],
        "topic_authorized_operations": authorized_operations(session, Resource.TOPIC, name),
    }


def _describe_partition(session: Session, topic: Topic, index: int, alive: set[int]) -> dict[str, Any]:
    hosts = [broker_id for _, broker_id in topic.partitions[index].members]
    epoch, leader = session.leaders.announced(topic, index)
    return {
        "partition_index": index,
        "leader_id": leader,
        "leader_epoch": epoch,
        "replica_nodes": hosts,
        "isr_nodes": [broker_id for broker_id in hosts if broker_id in alive],
        "eligible_leader_replicas": (),
        "last_known_elr": (),
        "offline_replicas": [broker_id for broker_id in hosts if broker_id not in alive],
    }


async def describe_quorum(session: Session, request: Any) -> Any:
    """Describe the metadata Raft group under Kafka's name for it, ``__cluster_metadata``."""
    session.check(Operation.DESCRIBE, Resource.CLUSTER)
    # Collect each live broker's own report on its replica of the metadata log.
    replica_by_broker: dict[int, ReplicaRow] = {}

    async def ask(broker_id: int) -> None:
        with contextlib.suppress(RaftlogError):
            status = await session.ask(broker_id, BrokerStatusRequest([METADATA_TOPIC]), timeout=2.0)
            replica_by_broker.update((broker_id, row) for row in status.replicas)

    await asyncio.gather(*map(ask, session.alive_brokers()))
    # A deposed leader may still report itself as the leader, so prefer the one with the highest term.
    leader = max(replica_by_broker.values(), key=lambda row: (row.role == "leader", row.term), default=None)
    if leader is None or leader.role != "leader":
        return response_to(request, error_code=ErrorCode.leader_not_available)

    def state(broker_id: int) -> dict[str, Any]:
        end = replica_by_broker[broker_id].last_index + 1 if broker_id in replica_by_broker else -1
        times = dict.fromkeys(("last_fetch_timestamp", "last_caught_up_timestamp"), -1)
        return {"replica_id": broker_id, "log_end_offset": end, **times}

    partition = {
        "leader_id": leader.leader,
        "leader_epoch": leader.term,
        "high_watermark": leader.commit_index + 1,
        "current_voters": [state(broker_id) for broker_id in leader.voters],
        "observers": [
            state(broker_id) for broker_id in session.image.brokers if broker_id not in leader.voters
        ],
    }
    return response_to(request, topics=[{"topic_name": KAFKA_METADATA_TOPIC, "partitions": [partition]}])


async def list_config_resources(session: Session, request: Any) -> Any:
    """List the topics, brokers and groups that have settings."""
    session.check(Operation.DESCRIBE_CONFIGS, Resource.CLUSTER)
    # Version 0 lists only client metrics resources, which raftlog does not have.
    wanted = set(getattr(request, "resource_types", ()))

    def resources() -> Iterator[tuple[int, str]]:
        if request.__version__ >= 1:
            yield from ((TOPIC, name) for name in session.image.topics)
            yield from ((BROKER, str(broker_id)) for broker_id in session.image.brokers)
            yield from ((GROUP, name) for name in session.image.group_settings)

    rows = [
        {"resource_type": kind, "resource_name": name}
        for kind, name in resources()
        if not wanted or kind in wanted
    ]
    return response_to(request, config_resources=rows)


async def describe_delegation_token(_session: Session, request: Any) -> Any:
    """Report that delegation tokens are disabled, because raftlog does not support them."""
    return response_to(request, error_code=ErrorCode.delegation_token_auth_disabled)
