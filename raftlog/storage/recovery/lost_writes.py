"""Determines which replicas may have lost acknowledged entries, before anything in the directory is changed.

Replicas with ``flush_interval_ms`` are affected in three cases:

- The machine rebooted, which the boot id shows.
- The file system failed. The journal (WAL) then ends below the confirmed position, or that position is
  unknown (:mod:`raftlog.storage.journal.confirmed`).
- A write-back failed, which the kernel reports to the next process that syncs the file.

All replicas are affected if the end of the journal may have been corrupted after it was synced, that is, if
the end is in doubt (:mod:`raftlog.storage.journal.scan`).

The manifest lists the affected (*amnesiac*) replicas until they have caught up with a leader. It is written
first, because truncating the journal destroys the evidence of a loss, and the kernel reports a failed
write-back only once.
"""

from collections.abc import Iterable
from dataclasses import dataclass

import msgspec

from raftlog.errors import StorageFailed
from raftlog.storage.disk import Disk, Write
from raftlog.storage.journal.scan import JournalScan
from raftlog.storage.manifest import Manifest, store_manifest
from raftlog.storage.recovery.replicas import RecoveredDirectory, RecoveredReplica
from raftlog.storage.segments.segment import parse_segment_name, replica_folder


@dataclass(frozen=True, slots=True)
class SuspectReplicas:
    """The ids of the replicas that may have lost entries which they had acknowledged."""

    amnesiac: frozenset[int] = frozenset()
    """The ids of all replicas that may have lost acknowledged entries."""
    doubtful: frozenset[int] = frozenset()
    """The ids of the replicas in ``amnesiac`` whose data loss is only suspected. They lost entries only if
    the last journal (WAL) write was corrupted after it had been synced.
    """

    def without(self, replica_id: int) -> SuspectReplicas:
        """Return a copy without this replica."""
        return SuspectReplicas(self.amnesiac - {replica_id}, self.doubtful - {replica_id})


def known_losses(manifest: Manifest, directory: RecoveredDirectory, boot_id: str) -> SuspectReplicas:
    """Return the replicas that may have lost acknowledged entries, judging only by the manifest and the
    journal (WAL).

    The kernel is not asked about failed write-backs.
    """
    is_whole = manifest.clean or (directory.has_all_acknowledged_writes and not manifest.rebooted(boot_id))
    lost = set() if is_whole else manifest.deferred_sync_replicas
    amnesiac = {*manifest.amnesiac, *lost}
    doubtful = set(manifest.doubtful) - lost
    if directory.scan.is_doubtful:
        doubtful |= {spec.replica_id for spec in manifest.replicas} - amnesiac
    return SuspectReplicas(frozenset(amnesiac | doubtful), frozenset(doubtful))


async def find_losses(disk: Disk, manifest: Manifest, directory: RecoveredDirectory) -> SuspectReplicas:
    """Determine which replicas may have lost entries, and record them in the manifest."""
    certain_losses = known_losses(manifest, directory, disk.boot_id)

    # After a crash of the process alone, only the kernel knows whether the unsynced writes have reached the
    # device. It is asked below, so store the worst case first.
    suspects: set[int] = set()
    if not (manifest.clean or manifest.rebooted(disk.boot_id)):
        # Only replicas with deferred syncs are at risk. ``amnesiac`` has the replicas that may have lost
        # entries, and ``doubtful`` those among them for which that is only suspected.
        suspects = manifest.deferred_sync_replicas - (certain_losses.amnesiac - certain_losses.doubtful)
    worst_case = SuspectReplicas(certain_losses.amnesiac | suspects, certain_losses.doubtful - suspects)

    await _store_suspects(disk, manifest, worst_case, directory.scan.dropped_end or manifest.dropped_end)
    if not suspects:
        return certain_losses
    replicas = [replica for replica in directory.intact if replica.spec.replica_id in suspects]
    if await _has_lost_writes(disk, directory.scan, replicas):
        return worst_case
    # Damaged replicas could not be checked, so assume that they lost writes.
    damaged = suspects & {spec.replica_id for spec, _, _ in directory.damaged}
    return SuspectReplicas(certain_losses.amnesiac | damaged, certain_losses.doubtful - damaged)


async def _store_suspects(
    disk: Disk, manifest: Manifest, worst_case: SuspectReplicas, dropped_end: int
) -> None:
    """Write these replicas and ``dropped_end`` to the manifest, unless it already has them."""
    is_listed = worst_case == SuspectReplicas(frozenset(manifest.amnesiac), frozenset(manifest.doubtful))
    if not is_listed or dropped_end != manifest.dropped_end:
        updated = msgspec.structs.replace(
            manifest,
            dropped_end=dropped_end,
            amnesiac=tuple(sorted(worst_case.amnesiac)),
            doubtful=tuple(sorted(worst_case.doubtful)),
        )
        await store_manifest(disk, updated)


async def _has_lost_writes(disk: Disk, scan: JournalScan, replicas: Iterable[RecoveredReplica]) -> bool:
    """Return whether the device lost any unsynced writes that the previous process made for these replicas.

    The kernel reports such a loss to the next process that syncs the file.
    """
    # Unsynced writes can be only in the newest journal file, and in a replica's last recovered segment or
    # later ones. Later segment files exist if large entries were written straight to them, and are found by
    # listing the folder.
    paths = [file.path for file in scan.files[-1:]]
    for replica in replicas:
        newest = replica.segments[-1].base_index
        folder = replica_folder(replica.spec.replica_id)
        for file_name in await disk.list(folder):
            name = parse_segment_name(file_name)
            if name is not None and name.base_index >= newest:
                paths.append(f"{folder}/{file_name}")

    # Sync every file, even after a failure, so that none of them still has a loss to report afterwards.
    has_lost = False
    for path in paths:
        file = await disk.open(path)
        try:
            # An empty write only syncs the file.
            await disk.write([Write(file, 0, ())])
        except StorageFailed:
            has_lost = True
        finally:
            file.close()
    return has_lost
