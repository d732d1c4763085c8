"""Handles reads of records that no replica has any more.

The reader gets an error that says where the next records are. The read skips to those records
automatically, as it does after compaction, if a user has accepted this loss or the topic has
``unclean_leader_election``. Records that are merely unreadable do not count as lost until a user accepts
that.
"""

from __future__ import annotations

from raftlog.broker.partitions.partition_replica import PartitionReplica
from raftlog.errors import CorruptBatch, DamagedData, RaftlogError
from raftlog.record.frame import BATCH, Buffer, encode_frame
from raftlog.record.gap import BATCH_OFFSETS_MAX
from raftlog.record.subset import batch_without_records
from raftlog.storage.read_turns import ReadTicket
from raftlog.storage.replica_log import ReplicaLog
from raftlog.util.commands import UNKNOWN_CLUSTER, shell_command


async def read_skipping_lost(
    replica: PartitionReplica, offset: int, bytes_max: int, end: int, ticket: ReadTicket
) -> list[Buffer]:
    """Read like :meth:`PartitionReplica.read`, but skip lost records if the user has agreed to that.

    ``end`` is the offset up to which the reader may read.

    Raises:
        CorruptBatch: The records at ``offset`` are permanently lost.
    """
    following = offset
    while following < end:
        try:
            return await replica.read(following, bytes_max, ticket)
        except DamagedData as error:
            lost = replica.find_lost_range(following, error)
            if lost is None or not (
                replica.settings.unclean_leader_election or replica.is_loss_accepted(*lost)
            ):
                raise _explain(replica, following, lost, error) from None
        replica.unreported_skipped_ranges |= {lost}
        _, following = lost
    return [_empty_entry(offset, end)]


def _explain(
    replica: PartitionReplica, offset: int, lost: tuple[int, int] | None, error: DamagedData
) -> RaftlogError:
    """Return the error for a reader that cannot get past ``offset``."""
    log = replica.log
    if lost is None and offset in log.unreadable_offsets:
        why = "unreadable on every replica's disk, but may be intact"
        return _missing_records_error(log, offset, log.unreadable_offsets.end_of(offset), why)
    if archive_fault := replica.find_archive_fault(offset, error):
        _, fault_end = archive_fault
        why = f"damaged or missing in the archive: {error.message}"
        return _missing_records_error(log, offset, fault_end, why)
    if lost is not None:
        _, lost_end = lost
        return _missing_records_error(log, offset, lost_end, "damaged, and no other replica has them")
    return error  # The damage may still be repaired, so the reader waits.


def _empty_entry(start: int, end: int) -> bytes:
    """Return an empty log entry that spans these offsets, so that a reader can advance past records that were
    lost at the end of the log.
    """
    # The Raft term of the lost records is unknown. Send term 0 (leader epoch -1 for Kafka clients), which
    # turns off the check for log truncation in the reader's next fetch.
    batch = batch_without_records(max(start, end - BATCH_OFFSETS_MAX), end, leader_epoch=-1)
    return encode_frame(prev_crc=0, kind=BATCH, term=0, index=0, leader_time_ms=0, payload=batch)


def _missing_records_error(log: ReplicaLog, offset: int, next_offset: int, why: str) -> CorruptBatch:
    """Create the error for a read of lost records. ``next_offset`` is the offset after them, and ``why``
    completes the sentence "the records are ...".
    """
    topic = log.spec.topic
    partition = log.spec.partition
    upto = f" to {next_offset - 1}" if next_offset - offset > 1 else ""
    health = shell_command("raftlog health", cluster=UNKNOWN_CLUSTER)
    return CorruptBatch(
        f"{topic}[{partition}]: the records at offset {offset}{upto} are {why}",
        topic=topic,
        partition=partition,
        offset=offset,
        next_offset=next_offset,
        hint=f"skip them with consumer.seek(({topic!r}, {partition}), {next_offset}), or for a group "
        f"without members with log.reset_offsets(group, {topic!r}, "
        f"{{({topic!r}, {partition}): {next_offset}}}); {health} says how to let all "
        "consumers skip them",
    )
