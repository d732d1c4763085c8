"""Looks up offsets: the start and end of a partition, and its first record at or after a timestamp."""

import asyncio
from collections import defaultdict
from collections.abc import Callable
from functools import partial
from typing import Final, NamedTuple, Protocol

from raftlog.broker.coordinators.transaction_outcomes import TransactionOutcomes
from raftlog.broker.partitions.partition_replica import PartitionReplica
from raftlog.broker.replication.wire_error import read_error
from raftlog.broker.requests.read_committed import readable_end
from raftlog.errors import CorruptBatch, RaftlogError
from raftlog.net import rpc_records
from raftlog.net.network import Runtime
from raftlog.record.batch import iter_batches
from raftlog.record.find_time import find_time
from raftlog.state.partition import RequireIdChecksums
from raftlog.util.futures import resolve

_READ_BYTES: Final = 256 << 10


class OffsetHost(Protocol):
    """The parts of the broker that offset lookups need."""

    @property
    def outcomes(self) -> TransactionOutcomes: ...
    @property
    def runtime(self) -> Runtime: ...


class FoundRecord(NamedTuple):
    """A record that was found by its timestamp."""

    offset: int
    timestamp_ms: int
    term: int


async def list_offsets(
    host: OffsetHost, request: rpc_records.ListOffsetsRequest, find: Callable[[bytes, int], PartitionReplica]
) -> rpc_records.ListOffsetsResponse:
    """Answer all queries of a ListOffsets request.

    ``find`` returns this broker's replica of a partition, or raises the error to report for that partition.
    """
    searching = defaultdict[tuple[bytes, int], asyncio.Lock](asyncio.Lock)

    async def answer(query: rpc_records.OffsetQuery) -> rpc_records.OffsetAnswer:
        if query.timestamp_ms in (rpc_records.OFFSET_EARLIEST, rpc_records.OFFSET_LATEST):
            return await _answer_query(host, query, request.isolation, find)
        async with searching[query.topic_id, query.partition]:  # each search holds a batch in memory
            return await _answer_query(host, query, request.isolation, find)

    queries = dict.fromkeys(request.queries)
    answers = dict(zip(queries, await asyncio.gather(*map(answer, queries)), strict=True))
    return rpc_records.ListOffsetsResponse([answers[query] for query in request.queries])


async def _answer_query(
    host: OffsetHost,
    query: rpc_records.OffsetQuery,
    isolation: int,
    find: Callable[[bytes, int], PartitionReplica],
) -> rpc_records.OffsetAnswer:
    """Look up a partition's start, its end, or its first record at or after a timestamp. If no record is that
    recent, the answer is the end. Errors are returned in the answer.
    """
    try:
        replica = find(query.topic_id, query.partition)
        if query.timestamp_ms == rpc_records.OFFSET_EARLIEST:
            # Skip the leadership check with a quorum, which is too costly when a consumer starts with
            # thousands of partitions. A deposed leader may return a start offset that retention has already
            # passed. That is harmless, because any start offset can be outdated a moment after the response.
            begin = replica.machine.log_start
            replica.check_readable(begin)
            return rpc_records.OffsetAnswer(None, begin, -1)

        if query.timestamp_ms == rpc_records.OFFSET_ID_CHECKSUMS:
            return rpc_records.OffsetAnswer(None, await _find_id_checksums(replica), -1)

        # A client that reads to the end must get every record that was acknowledged before this request,
        # including those acknowledged by a newer leader.
        await replica.confirm_leadership()
        if query.timestamp_ms != rpc_records.OFFSET_LATEST:
            record = await find_record(host, replica, query.timestamp_ms)
            if record is not None:
                return rpc_records.OffsetAnswer(None, record.offset, record.timestamp_ms)

        # The answer also says where the committed records end, which may be behind an open transaction. The
        # scan finds that out if it is not known yet.
        if isolation == rpc_records.READ_COMMITTED and replica.machine.open:
            await replica.held_back.scan()
        end = await find_end(host, replica, isolation)
        return rpc_records.OffsetAnswer(None, end, -1, replica.held_back.committed_end)
    except RaftlogError as error:
        return rpc_records.OffsetAnswer(read_error(error), -1, -1)


async def _find_id_checksums(replica: PartitionReplica) -> int:
    """Return the offset from which task ids have a checksum. If there is none yet, make it the end."""
    # The offset never changes once it is committed, so reading it needs no confirmation of the leadership.
    if replica.machine.id_checksums_from is None:
        applied: asyncio.Future[RaftlogError | None] = asyncio.get_running_loop().create_future()
        replica.queue_command(RequireIdChecksums(), lambda _, error: resolve(applied, error))
        if (error := await applied) is not None:
            raise error
    assert replica.machine.id_checksums_from is not None, "the command has been applied"
    return replica.machine.id_checksums_from


async def find_end(host: OffsetHost, replica: PartitionReplica, isolation: int) -> int:
    """Return the offset after the last record that readers with this isolation level may see."""
    if isolation == rpc_records.READ_COMMITTED and replica.machine.open:
        await host.outcomes.catch_up(replica)
    return readable_end(replica, isolation)


async def find_record(host: OffsetHost, replica: PartitionReplica, timestamp_ms: int) -> FoundRecord | None:
    """Find the first committed record whose timestamp is at least ``timestamp_ms``.

    Returns:
        The record's offset, timestamp and term, or None if there is no such record.

    Raises:
        StorageFailed, DamagedData, OffsetOutOfRange: The log cannot be read.
    """
    log = replica.log
    machine = replica.machine
    limit = replica.node.applied
    batch_offset = await log.find_time(timestamp_ms, limit, machine.log_start)
    if batch_offset is None:
        return None

    # The time index points to a batch that usually contains the record. Read further batches if retention has
    # removed part of that batch, or if it is a transaction marker.
    offset = max(batch_offset, machine.log_start)
    # A limit of one byte reads a single batch.
    bytes_max = 1
    while buffers := await log.read(offset, limit, bytes_max):
        for buffer in buffers:
            for frame, header, batch in iter_batches(buffer, check=False):
                offset = header.next_offset
                if header.max_timestamp < timestamp_ms or header.is_control:
                    continue
                search = partial(find_time, batch, timestamp_ms, machine.log_start)
                try:
                    record: tuple[int, int] | None = await host.runtime.compute(search)
                # An old release wrote this batch. A consumer that reads it is told how to skip it.
                except CorruptBatch:
                    return FoundRecord(header.base_offset, header.max_timestamp, frame.term)
                if record is not None:
                    return FoundRecord(*record, frame.term)
        bytes_max = _READ_BYTES
    return None


async def find_newest_record(host: OffsetHost, replica: PartitionReplica) -> FoundRecord | None:
    """Find the first committed record with the greatest timestamp.

    The search starts at the greatest timestamp of any batch. That timestamp may belong to a transaction
    marker instead of a record. In that case, earlier timestamps are tried with exponentially growing steps,
    followed by a binary search. The result and the errors are as for :func:`find_record`.
    """
    time_ms = replica.log.greatest_time(replica.node.applied)
    newest = None
    step_ms = 1
    too_late_ms = time_ms
    while time_ms >= 0:
        newest = await find_record(host, replica, time_ms)
        if newest is not None or time_ms == 0:
            break
        too_late_ms = time_ms
        time_ms = max(time_ms - step_ms, 0)
        step_ms *= 2

    # A step may have gone back too far. Look for a later record, up to ``too_late_ms``, where none was found.
    while newest is not None and newest.timestamp_ms + 1 < too_late_ms:
        middle_ms = (newest.timestamp_ms + 1 + too_late_ms) // 2
        later = await find_record(host, replica, middle_ms)
        if later is None:
            too_late_ms = middle_ms
        else:
            newest = later
    return newest
