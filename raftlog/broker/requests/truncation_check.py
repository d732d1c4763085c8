"""Detects that records which a consumer has read are no longer in the log (KIP-320).

With ``flush="interval"``, a power failure can lose committed records, and later records then reuse their
offsets. The permanent loss of a majority can do the same in any topic
(``broker/recovery/forced/loss_assessment.py``). A consumer therefore sends the term of the last record that
it has read. Only the leader of a term assigns offsets in that term, so the same term at that offset means the
same record, and the same records before it. If the term differs or the log is shorter, the consumer and the
log agree only up to the log's last entry with that term or a lower one.
"""

from raftlog.broker.partitions.partition_replica import PartitionReplica
from raftlog.broker.replication.timelines import TERMS_PER_TIMELINE
from raftlog.errors import LogTruncated
from raftlog.net.rpc_records import FetchPartition
from raftlog.record.frame import FrameHeader, FrameKind
from raftlog.storage.segments.segment import batch_base_offset

_READ_BYTES = 64 << 10


def may_be_truncated(replica: PartitionReplica, wanted: FetchPartition) -> bool:
    """Return True if the consumer may have read records that are no longer in the log.

    This test is cheap. If the result is True, call :func:`check` to find out for certain. The result is True
    in two cases:

    - The consumer's position is beyond the end of the log.
    - The log may have lost records, and its record just before that position has a different term than the
      one that the consumer read.
    """
    if wanted.offset > replica.committed_offset:
        return True
    return (
        _may_have_lost_records(replica, wanted) and replica.log.term_before(wanted.offset) != wanted.last_term
    )


def _may_have_lost_records(replica: PartitionReplica, wanted: FetchPartition) -> bool:
    """Return True if this log could have lost committed records that the consumer has read.

    That is possible only if the topic acknowledges records before it syncs them to disk, or after the
    permanent loss of a majority of the replicas.
    """
    log = replica.log
    lossy = log.spec.flush_interval_ms > 0 or replica.node.term >= TERMS_PER_TIMELINE
    return lossy and wanted.last_term > 0 and wanted.offset > log.start_offset


async def check(replica: PartitionReplica, wanted: FetchPartition) -> None:
    """Compare the log with what a consumer has read.

    A quorum must first confirm this replica's leadership, because a leader that does not yet know it was
    deposed may lack its successor's entries.

    Raises:
        LogTruncated: The record before ``wanted.offset`` is gone. The error's ``offset`` detail says up to
            where the consumer and the log agree.
        OffsetOutOfRange: The log has not reached this offset, and no data loss explains that.
        NotLeader: This replica is not the leader.
        StorageFailed, DamagedData: The log cannot be read.
    """
    await replica.confirm_leadership()
    if not _may_have_lost_records(replica, wanted):
        replica.check_readable(wanted.offset)
        return

    # The consumer's offset may be beyond the end of the log, so check with an offset that is valid. This
    # raises only if the replica may not serve reads.
    replica.check_readable(replica.committed_offset)
    log = replica.log
    offset = wanted.offset
    term = wanted.last_term
    # If the record before the consumer's position still has the term that the consumer saw, the logs agree.
    if offset <= replica.committed_offset:
        frames = await log.read(offset - 1, replica.node.applied, 1)
        if frames and FrameHeader(frames[0]).term == term:
            return

    agreed_end = await end_of_term(replica, term)
    if agreed_end >= offset:
        # The log and the consumer are known to differ at ``offset - 1``, so they can agree only below it.
        agreed_end = offset - 1
    raise LogTruncated(
        f"the log was truncated: {replica.name} no longer holds the record before offset {offset} (term "
        f"{term}), which the consumer has already read; records from offset {agreed_end} onwards were "
        "lost or replaced",
        offset=max(agreed_end, replica.machine.log_start),
    )


async def end_of_term(replica: PartitionReplica, term: int) -> int:
    """Return the record offset after the last entry whose term is at most ``term``.

    The caller must have confirmed this replica's leadership with a quorum.
    """
    log = replica.log
    node = replica.node
    index = node.last_index_of(term) + 1
    while index <= node.applied:
        for entry in await log.entries(max(index, log.first_index), node.applied + 1, _READ_BYTES):
            if entry.kind == FrameKind.BATCH:
                return batch_base_offset(entry.frame)
            index = entry.index + 1
    return replica.committed_offset
