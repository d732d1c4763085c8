"""Selects what a ``read_committed`` consumer gets from a partition.

Such a consumer gets the records below the last stable offset, where the first open transaction begins, and a
list of the aborted transactions among them. The bytes are the same as for any other consumer. They include
markers and aborted records, which the consumer must skip.
"""

import struct
from typing import Final

from raftlog.broker.partitions.partition_replica import PartitionReplica
from raftlog.broker.queues.task_finder import batches_of
from raftlog.net.rpc_records import READ_COMMITTED
from raftlog.record.batch import BatchHeader
from raftlog.record.control import ANY_PRODUCER_ID, is_aborted
from raftlog.record.frame import FRAME_HEADER_BYTES, Buffer, FrameKind, frame_length
from raftlog.state.aborted import UnmarkedAbort
from raftlog.storage.volumes.replica_volumes import VolumeFrames

_KIND_POSITION: Final = 12
_BATCH: Final = struct.Struct(">q 15x i")
"""Reads the base offset and the last offset delta from the start of a batch."""


def readable_end(replica: PartitionReplica, isolation: int) -> int:
    """Return the offset after the last record that a reader with this isolation level may get."""
    machine = replica.machine
    return machine.last_stable_offset if isolation == READ_COMMITTED else machine.next_offset


def committed_only(
    replica: PartitionReplica, offset: int, found: list[Buffer]
) -> tuple[list[Buffer], list[tuple[int, int, int]]]:
    """Trim the log entries that were read from ``offset`` to what a ``read_committed`` consumer may get.

    Returns:
        The entries below the last stable offset, and the aborted transactions among them (see
        ``FetchedPartition.aborted``).
    """
    if isinstance(found, VolumeFrames):
        return found, []  # volume files hold no aborted records or open transactions
    machine = replica.machine
    stable = machine.last_stable_offset
    if stable == machine.next_offset and not machine.aborted:
        return found, []  # most partitions never see a transaction
    found, end = truncate_before(found, stable)
    aborted = machine.aborted_in(offset, end) if end > offset else []
    return found, _name_producers(aborted, found)


def _name_producers(aborted: list[tuple[int, int, int]], buffers: list[Buffer]) -> list[tuple[int, int, int]]:
    """Replace ``ANY_PRODUCER_ID`` with the producers in these log entries. Kafka clients do not know that
    wildcard, and would deliver the records that it hides.
    """
    wildcards = [
        (producer_id, first, end) for producer_id, first, end in aborted if producer_id == ANY_PRODUCER_ID
    ]
    if not wildcards:
        return aborted

    batches = (BatchHeader.parse(buffer, at + FRAME_HEADER_BYTES) for buffer, at in batches_of(buffers))
    producer_ids = sorted({header.producer_id for header in batches if is_aborted(header, wildcards)})
    named = [
        UnmarkedAbort(producer_id, first, end) for _, first, end in wildcards for producer_id in producer_ids
    ]
    others = [transaction for transaction in aborted if transaction not in wildcards]
    return [*others, *named]


def truncate_before(buffers: list[Buffer], end: int) -> tuple[list[Buffer], int]:
    """Truncate contiguous log entries before the first batch that begins at or above offset ``end``.

    Args:
        buffers: The encoded entries. No entry is split between two buffers.

    Returns:
        The remaining entries, and the offset after their last record, or -1 if they contain no record.
    """
    next_offset = -1
    for number, buffer in enumerate(buffers):
        position = 0
        size = len(buffer)
        while position < size:
            if buffer[position + _KIND_POSITION] == FrameKind.BATCH:
                base, delta = _BATCH.unpack_from(buffer, position + FRAME_HEADER_BYTES)
                if base >= end:
                    head = [memoryview(buffer)[:position]] if position else []
                    return [*buffers[:number], *head], next_offset
                next_offset = base + delta + 1
            position += frame_length(buffer, position)
    return buffers, next_offset
