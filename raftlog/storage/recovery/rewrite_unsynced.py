"""After an unclean stop, rewrites everything that may not have reached the device.

Whatever recovery has read counts as durable from then on, because the next SYNC_MARK says so. But a killed
process leaves writes that were never synced. After a failed sync, the kernel may also show pages as written
although the device never received them, and rewriting them in place may not help
(:mod:`raftlog.storage.system_calls`).

After a reboot, reads return what is really on the device. Within the same boot, all unconfirmed data is
written to other files:

- The newest journal (WAL) file is rewritten. Each older one was synced before the next was started. Large
  entries that the journal only refers to are copied into it, so that they no longer depend on a segment.
- Segments are truncated after the last entry that is known to be synced. The background flush rewrites the
  rest.

The newest journal file is also rewritten if its end is in doubt (:mod:`raftlog.storage.journal.scan`). The
new file then includes the terms and votes that were found only after that end.

A crash during this process is harmless. The new journal file replaces the old one atomically, and after that
nothing needs the truncated entries.
"""

from collections.abc import Iterable
from dataclasses import replace

from raftlog.errors import StorageFailed
from raftlog.record.frame import Buffer
from raftlog.storage.disk import Disk
from raftlog.storage.journal.format import encode_hard_state, encode_sync_mark
from raftlog.storage.journal.journal_write import JournalWrite
from raftlog.storage.journal.replay import ReferencedFrames, UnrecoveredReplica
from raftlog.storage.journal.scan import JournalScan
from raftlog.storage.recovery.replicas import RecoveredReplica
from raftlog.storage.segments.segment import segment_path


async def rewrite_unsynced(
    disk: Disk,
    scan: JournalScan,
    replicas: Iterable[RecoveredReplica],
    unrecovered: Iterable[UnrecoveredReplica],
    source: ReferencedFrames,
) -> None:
    """Rewrite the newest journal file, and update ``scan`` and the replicas in place to match.

    Recovery may have read data that is only in the kernel's cache, and a sync in place may not make it
    durable. The journal's valid records are therefore written to a new file, which replaces the old one.

    Raises:
        StorageFull, StorageFailed: The disk is full or has failed. No data is lost.
    """
    if not scan.files:
        return

    last = scan.files[-1]
    # Append to the valid records the terms and votes that were saved from the file's corrupt end. Also append
    # the large entries that the journal only refers to, because their copies in segments may be unsynced too.
    write = JournalWrite(scan.end)
    write.add(encode_sync_mark(scan.end, scan.end))
    position_without_copies = write.position
    for replica_id, salvaged in scan.salvaged_hard_states.items():
        write.add(encode_hard_state(write.position, replica_id, salvaged))
    for replica in replicas:
        _copy_frames(replica, last.sequence, write)
    for damaged in unrecovered:
        await _copy_unrecovered_frames(damaged, last.sequence, write, source)

    parts: list[Buffer] = [memoryview(last.data)[: last.size]]
    # If there is nothing to append, the leading SYNC_MARK is left out too.
    if write.position > position_without_copies:
        parts += write.buffers
        last.end = write.position
    last.data = b"".join(parts)
    await disk.replace_file(last.path, last.data)


def _copy_frames(replica: RecoveredReplica, sequence: int, write: JournalWrite) -> None:
    """Copy a replica's unflushed large entries from its segments into the journal write.

    ``replica.locations`` says where these entries lie in segments, by index. Afterwards, the replica needs
    the journal file with number ``sequence`` for them instead.
    """
    if not replica.locations:
        return
    replica_id = replica.spec.replica_id
    for entry in replica.recovered.tail:
        if entry.index in replica.locations:
            write.add_frame(replica_id, entry.frame)
            replica.last_needed_index_by_file[sequence] = max(
                entry.index, replica.last_needed_index_by_file.get(sequence, 0)
            )
    # Segment files that held only such entries are not part of the recovered log, and are no longer needed.
    log_files = {segment.path for segment in replica.segments}
    large_entry_files = {
        segment_path(replica_id, place.base_index, place.base_offset) for place in replica.locations.values()
    }
    replica.unreferenced_files += sorted(large_entry_files - log_files)
    replica.locations.clear()


async def _copy_unrecovered_frames(
    damaged: UnrecoveredReplica, sequence: int, write: JournalWrite, source: ReferencedFrames
) -> None:
    """Copy a damaged replica's large entries from its segments into the journal write, as far as they are
    valid.
    """
    replica_id = damaged.spec.replica_id
    for number, entry in enumerate(damaged.entries):
        if entry.location is None:
            continue
        frame = await source.read(replica_id, entry)
        if frame is not None:
            write.add_frame(replica_id, frame)
            damaged.entries[number] = replace(
                entry, sequence=sequence, frame=memoryview(frame), location=None
            )


async def truncate_unsynced(disk: Disk, replica: RecoveredReplica) -> None:
    """Truncate the replica's newest segment after its last synced entry.

    The segment is left unchanged if unflushed large entries were written directly to it, because the journal
    (WAL) holds only references to them.
    """
    segment = replica.segments[-1]
    if replica.locations or segment.is_full or not await disk.exists(segment.path):
        return
    if not segment.header_written:
        await disk.remove(segment.path)
    elif await disk.file_size(segment.path) > segment.end_position:
        file = await disk.open(segment.path)
        try:
            try:
                await segment.trim(disk, file)
            # Retry once. The error may concern the data being truncated, and the kernel reports it only once.
            except StorageFailed:
                await segment.trim(disk, file)
        finally:
            file.close()
