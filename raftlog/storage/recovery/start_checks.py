"""Checks whether a broker may start on a data directory. Nothing here changes the directory.

A start runs all of these checks before its first write. Opening the store releases journal (WAL) files and
deletes leftovers, so a check that came later would reject the start after the damage was done.
``raftlog verify`` runs the same functions, and therefore fails wherever they reject a start.
"""

from typing import Final

from raftlog.errors import DamagedData, ForeignDataDir
from raftlog.storage.disk import Disk
from raftlog.storage.identity import IDENTITY_PATH, Identity, load_identity
from raftlog.storage.journal.format import JOURNAL_FOLDER
from raftlog.storage.manifest import MANIFEST_PATH, Manifest, load_manifest
from raftlog.storage.outdated import check_not_outdated
from raftlog.storage.recovery.replicas import RecoveredDirectory
from raftlog.storage.segments.damage import BrokenLog, BrokenSnapshot
from raftlog.storage.segments.segment import REPLICAS_FOLDER

_REMEDY: Final = (
    "if the directory is a copy, finish copying it; otherwise move it away and keep it, so that a new broker "
    "copies the data from the others"
)


async def load_startable_identity(disk: Disk) -> Identity:
    """Return the directory's identity, if the directory has the files that a broker needs to start.

    Raises:
        DataDirError: The identity is missing, or ``raftlog recover`` or a restore has not finished.
        DamagedData: The identity is corrupt, the manifest is missing, or the directory is an old copy.
    """
    identity = await load_identity(disk)
    await check_not_outdated(disk)
    await check_has_manifest(disk, identity)
    return identity


async def check_has_manifest(disk: Disk, identity: Identity) -> None:
    """Raise DamagedData if the manifest is missing, although the identity says that it has been written."""
    if identity.has_data and not await disk.exists(MANIFEST_PATH):
        raise _missing_manifest_error()


async def load_or_create_manifest(disk: Disk, disk_id: bytes) -> Manifest:
    """Return the directory's manifest or, for a new directory, an empty one that is not stored yet.

    Raises:
        DamagedData: The manifest is corrupt, or it is missing from a directory that is not new.
    """
    manifest = await load_manifest(disk)
    if manifest is not None:
        return manifest

    # The first start stores the manifest before it creates a journal file, so even a crash cannot leave a
    # journal alone. An empty manifest would make the store release that journal, because no replica needs it.
    if await disk.list(JOURNAL_FOLDER):
        raise _missing_manifest_error()
    return Manifest(disk_id, clean=True)


def check_metadata_replica(identity: Identity, directory: RecoveredDirectory) -> None:
    """Raise DamagedData if the broker's replica of the metadata group is lost, or damaged beyond repair.

    Damaged segments and snapshots pass, because the starting broker fetches those from its peers.
    """
    replica_id = identity.metadata_replica
    if any(replica.spec.replica_id == replica_id for replica in directory.intact):
        return

    damage = next((error for spec, _, error in directory.damaged if spec.replica_id == replica_id), None)
    if isinstance(damage, BrokenLog | BrokenSnapshot):
        return
    if damage is not None:
        raise DamagedData(f"{damage.message}: {_REMEDY}", **damage.details)
    if identity.has_data:
        raise DamagedData(
            f"broker {identity.broker_id} has lost its replica of the metadata group, and cannot start "
            f"without it: {_REMEDY}"
        )


async def has_broker_data(disk: Disk) -> bool:
    """Return whether a broker has stored anything in the directory, apart from its identity."""
    if await disk.exists(MANIFEST_PATH):
        return True
    return bool(await disk.list(JOURNAL_FOLDER) or await disk.list(REPLICAS_FOLDER))


async def check_unused(disk: Disk) -> None:
    """Raise ForeignDataDir if a directory that is about to get an identity already has data.

    The data would be useless under a new identity, and a restore from the archive would delete it.
    """
    if await has_broker_data(disk):
        raise ForeignDataDir(
            f"the data directory has data, but no {IDENTITY_PATH} file that says which broker and "
            "disk it belongs to: if the directory is a copy, finish copying it; otherwise move it away",
            path=IDENTITY_PATH,
        )


def _missing_manifest_error() -> DamagedData:
    return DamagedData(
        f"the file {MANIFEST_PATH} is missing, although the data directory is not new: {_REMEDY}",
        path=MANIFEST_PATH,
    )
