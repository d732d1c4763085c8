"""The manifest: a file that lists the replicas created in a data directory. Every update is synced.

A replica that is in the manifest but has no data is *lost*. Its term and vote are forgotten, so it must never
vote under that id again.
"""

from typing import Final

import msgspec

from raftlog.storage.checked_file import decode_checked_as, encode_checked
from raftlog.storage.config import ReplicaSpec
from raftlog.storage.disk import Disk

MANIFEST_PATH: Final = "MANIFEST"
SOUND_PATH: Final = "SOUND"
_MAGIC: Final = b"RLOGMANI"
_VERSION: Final = 1


class Manifest(msgspec.Struct, frozen=True, array_like=True):
    """The contents of a data directory's ``MANIFEST`` file."""

    disk_id: bytes
    replicas: tuple[ReplicaSpec, ...] = ()
    journal_sequence: int = 0
    """The sequence number of the newest durable journal (WAL) file when the manifest was written. If recovery
    finds only older files, the end of the journal is missing.
    """
    clean: bool = False
    """True from a clean stop until the next start."""
    boot_id: str = ""
    """The operating system's boot id at the time when the manifest was written."""
    amnesiac: tuple[int, ...] = ()
    """The ids of the replicas that may have lost entries which they acknowledged before syncing, because the
    machine, the file system or a sync failed. A replica stays in this list until it has caught up with a
    leader.
    """
    metadata_index: int = 0
    """The metadata log index at which a replica was last removed from this directory. Older metadata may
    still list that replica, but it must not be recreated under the same id.
    """
    has_sound_marker: bool = False
    """True if the directory was last used by an earlier raftlog build, which kept a file named ``SOUND`` for
    as long as no sync had failed. If this is True and that file is missing, unsynced writes may be lost.
    """
    records_confirmed_position: bool = False
    """True if the broker records its confirmed journal positions in shared memory
    (:mod:`raftlog.storage.journal.confirmed`). False if an earlier build was the last to run here.
    """
    doubtful: tuple[int, ...] = ()
    """The ids of the replicas that may have lost acknowledged entries, but probably have not. This is a
    subset of ``amnesiac``.

    Startup discarded an invalid write at the end of the journal (WAL). These replicas lost entries only if
    that write had been synced and was corrupted afterwards.
    """
    journal_end: int = 0
    """The position at which the journal (WAL) ended at a clean stop, or 0 if unknown."""
    dropped_end: int = 0
    """The position up to which the journal (WAL) had been synced before startup began to discard a corrupt
    write at its end.

    The value is stored only during that step, and is 0 otherwise. If the startup is interrupted, the value
    tells the next one why the journal is shorter than its synced position.
    """

    def rebooted(self, boot_id: str) -> bool:
        """Return whether the machine has rebooted without a clean stop of the broker. If so, unsynced writes
        may be lost.
        """
        return not self.clean and self.boot_id != boot_id

    @property
    def deferred_sync_replicas(self) -> set[int]:
        """The ids of the replicas that confirm entries before syncing them."""
        return {spec.replica_id for spec in self.replicas if spec.flush_interval_ms}


async def load_manifest(disk: Disk) -> Manifest | None:
    """Read the manifest, or return None if there is none yet. Raises DamagedData if it is corrupt."""
    if not await disk.exists(MANIFEST_PATH):
        return None
    data = await disk.read_file(MANIFEST_PATH)
    return decode_checked_as(Manifest, magic=_MAGIC, version=_VERSION, data=data, path=MANIFEST_PATH)


async def store_manifest(disk: Disk, manifest: Manifest) -> None:
    """Write the manifest atomically and durably."""
    await disk.replace_file(MANIFEST_PATH, encode_checked(_MAGIC, _VERSION, msgspec.msgpack.encode(manifest)))
