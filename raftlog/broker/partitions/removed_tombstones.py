"""Tells the readers of a compacted partition which tombstones they can no longer read.

A reader misses a deletion if it has read a value, and compaction removes the value's tombstone before the
reader reaches it. The leader commits the offset of the newest removed tombstone (``NoteCompaction``) before
it switches to the volumes that lack it. No replica can therefore serve such volumes without knowing that
offset, whether it is a new leader, a new replica or one that was restored from the archive.

The reader itself decides whether it has missed a deletion (``client/consumer/missed_tombstones.py``), because
only the reader knows when it began to read.
"""

from raftlog.broker.partitions.record_replica import RecordReplica
from raftlog.net.rpc_records import RemovedTombstones
from raftlog.state.partition import NoteCompaction


def compaction_so_far(replica: RecordReplica) -> NoteCompaction:
    """Return the offsets up to which the partition has been compacted and its tombstones have been removed.

    A partition that was last compacted below feature level 10 has not stored these offsets. The result is
    then an estimate, which assumes that every tombstone that is old enough has been removed.
    """
    machine = replica.machine
    settings = replica.settings
    if machine.compacted is not None:
        return machine.compacted
    if not settings.is_compacted:
        return NoteCompaction(0, 0)
    expired_ms = replica.leader_time_ago(settings.delete_retention_ms)
    return NoteCompaction(machine.volumes_only_offset, machine.volumes_only_before(expired_ms))


def removed_tombstones(replica: RecordReplica, offset: int) -> RemovedTombstones | None:
    """Return how far compaction has removed tombstones, for a reader at this offset. Return None if the
    reader is beyond the compacted records.
    """
    # Compaction removes tombstones only below ``volumes_only_offset``, so a reader at or above it cannot have
    # missed any.
    volumes_only = replica.machine.volumes_only_offset
    if offset >= volumes_only:
        return None
    compacted = compaction_so_far(replica)
    # ``volumes_only`` is the offset below which records are stored only in volume files. Those files may
    # include records that were archived but not yet compacted, so limit the result to the offset that
    # compaction has reached.
    return RemovedTombstones(compacted.removed_tombstones_end, min(volumes_only, compacted.end_offset))
