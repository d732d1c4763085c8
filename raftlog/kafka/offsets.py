"""Handlers for ListOffsets, and for OffsetForLeaderEpoch, with which consumers detect log truncation."""

import asyncio
import sys
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterable
from itertools import repeat
from typing import Any, Final

from kio.schema.errors import ErrorCode

from raftlog.broker.partitions.partition_replica import PartitionReplica
from raftlog.broker.requests.offsets import find_end, find_newest_record, find_record
from raftlog.broker.requests.truncation_check import end_of_term
from raftlog.errors import PermissionDenied, RaftlogError
from raftlog.kafka.entities import response_to
from raftlog.kafka.partitions import UNKNOWN_EPOCH, check_epoch, consumer_error_code, find_replica
from raftlog.kafka.permissions import topic_denials
from raftlog.kafka.session import Session
from raftlog.net.rpc_records import OFFSET_EARLIEST, OFFSET_LATEST
from raftlog.security.acls import Operation, Resource

_OFFSET_GREATEST_TIME: Final = -3
_OFFSET_EARLIEST_LOCAL: Final = -4
"""The ListOffsets query for the earliest local offset. It equals the earliest offset, because raftlog does
not expose tiered storage (KIP-405).
"""
_EARLIEST_QUERIES: Final = (OFFSET_EARLIEST, _OFFSET_EARLIEST_LOCAL)
_MIN_VERSION_BY_TIMESTAMP: Final = {
    OFFSET_LATEST: 1,
    OFFSET_EARLIEST: 1,
    _OFFSET_GREATEST_TIME: 7,
    _OFFSET_EARLIEST_LOCAL: 8,
    -5: 9,
    -6: 11,
}
"""Maps each special negative timestamp to the first version of ListOffsets that supports it. The last two
timestamps are queries about Kafka's tiered storage.
"""

_Answer = Callable[[Session, PartitionReplica, Any], Awaitable[dict[str, Any]]]


async def list_offsets(session: Session, request: Any) -> Any:
    """Look up offsets by position (earliest or latest) or by timestamp. A timestamp lookup finds the exact
    record among the committed records.
    """
    isolation = getattr(request, "isolation_level", 0)
    searching = defaultdict[PartitionReplica, asyncio.Lock](asyncio.Lock)

    async def find(session: Session, replica: PartitionReplica, data: Any) -> dict[str, Any]:
        if data.timestamp < 0:
            version_min = _MIN_VERSION_BY_TIMESTAMP.get(data.timestamp, sys.maxsize)
            if request.__version__ < version_min:
                return {"error_code": ErrorCode.unsupported_version}
        # Each timestamp search holds a batch in memory, so run one per partition at a time.
        async with searching[replica]:
            return await _find_offset(session, replica, data.timestamp, isolation)

    refusals = topic_denials(session, Operation.DESCRIBE, request.topics)
    topics = await _answer_partitions(session, request, refusals, index="partition_index", answer=find)
    return response_to(request, topics=[{"name": name, "partitions": rows} for name, rows in topics])


async def offset_for_leader_epoch(session: Session, request: Any) -> Any:
    """Return the end offset of a leader epoch (a Raft term) for each requested partition."""
    refusals: Iterable[PermissionDenied | None] = repeat(None, len(request.topics))
    if not session.allows(Operation.CLUSTER_ACTION, Resource.CLUSTER):
        refusals = topic_denials(session, Operation.DESCRIBE, request.topics)
    topics = await _answer_partitions(session, request, refusals, index="partition", answer=_find_end_of_term)
    return response_to(request, topics=[{"topic": name, "partitions": rows} for name, rows in topics])


async def _answer_partitions(
    session: Session, request: Any, refusals: Iterable[PermissionDenied | None], index: str, answer: _Answer
) -> list[tuple[str, list[dict[str, Any]]]]:
    """Answer all partitions of a request concurrently, and return (topic name, response entries) for each
    topic.

    ``refusals`` has a permission error or None for each topic. ``index`` is the name of the field with the
    partition number, which differs between request types. ``answer`` serves one partition.
    """

    async def answer_one(topic: Any, refusal: PermissionDenied | None, data: Any) -> dict[str, Any]:
        partition = getattr(data, index)
        try:
            if refusal is not None:
                raise refusal
            replica = find_replica(session, topic, partition)
            if getattr(data, "timestamp", None) in _EARLIEST_QUERIES:
                # As for raftlog's own clients, the earliest offset is served without confirming leadership
                # with a quorum.
                replica.check_readable(replica.machine.log_start)
            else:
                # The result must cover every record acknowledged so far, even by a newer leader.
                await replica.confirm_leadership()
            code = check_epoch(replica, getattr(data, "current_leader_epoch", -1))
            row = {"error_code": code} if code else await answer(session, replica, data)
        except RaftlogError as error:
            row = {"error_code": consumer_error_code(error, topic)}
        return {index: partition, **row}

    async def answer_topic(topic: Any, refusal: PermissionDenied | None) -> tuple[str, list[dict[str, Any]]]:
        rows = await asyncio.gather(*(answer_one(topic, refusal, data) for data in topic.partitions))
        name = topic.name if hasattr(topic, "name") else topic.topic
        return name, rows

    return await asyncio.gather(*map(answer_topic, request.topics, refusals, strict=False))


async def _find_offset(
    session: Session, replica: PartitionReplica, timestamp_ms: int, isolation: int
) -> dict[str, Any]:
    if timestamp_ms in _EARLIEST_QUERIES:
        return {"offset": replica.machine.log_start}
    end = await find_end(session, replica, isolation)
    if timestamp_ms == OFFSET_LATEST:
        return {"offset": end, "leader_epoch": replica.node.term}

    if timestamp_ms == _OFFSET_GREATEST_TIME:
        record = await find_newest_record(session, replica)
    elif timestamp_ms < 0:
        # The remaining queries concern Kafka's tiered storage, in which raftlog has no records.
        return {}
    else:
        record = await find_record(session, replica, timestamp_ms)
    if record is None or record.offset >= end:
        return {}
    return {"offset": record.offset, "timestamp": record.timestamp_ms, "leader_epoch": record.term}


async def _find_end_of_term(session: Session, replica: PartitionReplica, data: Any) -> dict[str, Any]:
    if not 0 <= data.leader_epoch <= replica.node.term:
        return {}
    # If the client sent no leader epoch, report the end of the log, so that the client detects no truncation.
    end = replica.committed_offset
    if data.leader_epoch > UNKNOWN_EPOCH:
        end = await end_of_term(replica, data.leader_epoch)
    return {"leader_epoch": data.leader_epoch, "end_offset": max(end, replica.machine.log_start)}
