"""Reads the data directory of a stopped broker, without changing anything in it.

``raftlog recover`` uses this to inspect a directory before it does anything irreversible.
"""

from collections.abc import AsyncIterator
from dataclasses import dataclass, field
from typing import NamedTuple

import msgspec

from raftlog.errors import DataDirError
from raftlog.raft.types import Entry
from raftlog.storage.config import ReplicaSpec, StorageConfig
from raftlog.storage.disk import Disk
from raftlog.storage.identity import NO_IDENTITY, Identity, find_identity
from raftlog.storage.journal.confirmed import recall_confirmed
from raftlog.storage.outdated import OUTDATED_PATH, check_not_outdated
from raftlog.storage.recovery.lost_writes import known_losses
from raftlog.storage.recovery.replicas import RecoveredReplica, recover_directory
from raftlog.storage.recovery.start_checks import check_has_manifest, load_or_create_manifest
from raftlog.storage.segments.reader import SegmentReader
from raftlog.storage.segments.segment import Segment

_READ_BYTES = 4 << 20


class UnusableReplica(NamedTuple):
    """A replica that cannot run, because its data is lost or damaged."""

    spec: ReplicaSpec
    problem: str
    """Describes what is wrong, for the user."""
    has_data: bool
    """True if the replica is damaged, and False if none of its data is left."""


@dataclass(slots=True)
class OfflineStore:
    """The contents of a stopped broker's data directory.

    Attributes:
        identity: The directory's cluster, broker and disk ids.
        replicas: The replicas that are able to run, by id.
        unusable: The lost or damaged replicas, by id.
        amnesiac: The ids of the replicas that may lack entries at the end of their logs (see
            :mod:`raftlog.storage.recovery.lost_writes`).
        synced_ends: The index of the last entry of each replica that cannot have lost an acknowledged entry,
            by id. It includes the replicas that ``metadata_only`` skips.
        journal_end: The highest position up to which the journal (WAL) can have been synced, or None if that
            is unknown.
        is_old_copy: True if the directory is known to lack writes that its broker had synced.
    """

    identity: Identity
    replicas: dict[int, RecoveredReplica] = field(default_factory=dict)
    unusable: dict[int, UnusableReplica] = field(default_factory=dict)
    amnesiac: frozenset[int] = frozenset()
    synced_ends: dict[int, int] = field(default_factory=dict)
    journal_end: int | None = None
    is_old_copy: bool = False


async def read_offline(
    disk: Disk, *, metadata_only: bool = False, accept_old_copy: bool = False
) -> OfflineStore:
    """Read a data directory, which the caller must have locked.

    Args:
        disk: A Disk rooted at the broker's directory.
        metadata_only: If True, read only the replica of the metadata group.
        accept_old_copy: If True, also read a directory that is marked as an old copy.

    Raises:
        DataDirError: The directory has no identity.
        ForeignDataDir: The directory's files belong to another disk.
        DamagedData: The identity is corrupt, the manifest or the journal is missing or corrupt, or the
            directory is an old copy.
    """
    identity = await find_identity(disk)
    if identity is None:
        raise DataDirError(NO_IDENTITY)
    if not accept_old_copy:
        await check_not_outdated(disk)
    await check_has_manifest(disk, identity)

    manifest = await load_or_create_manifest(disk, identity.disk_id)
    # These are the journal positions that the broker's process left in shared memory, if they are still
    # there.
    confirmed = await recall_confirmed(disk, manifest)
    manifest_to_recover = manifest
    if metadata_only:
        metadata_specs = tuple(
            spec for spec in manifest.replicas if spec.replica_id == identity.metadata_replica
        )
        manifest_to_recover = msgspec.structs.replace(manifest, replicas=metadata_specs)
    directory = await recover_directory(
        disk,
        config=StorageConfig(),
        manifest=manifest_to_recover,
        disk_id=identity.disk_id,
        confirmed=confirmed,
    )

    unusable: dict[int, UnusableReplica] = {}
    for spec in directory.lost:
        unusable[spec.replica_id] = UnusableReplica(spec, "no data is left", has_data=False)
    for spec, _, error in directory.damaged:
        unusable[spec.replica_id] = UnusableReplica(spec, error.message, has_data=True)
    intact = {replica.spec.replica_id: replica for replica in directory.intact}

    # An amnesiac replica may have lost entries that it acknowledged, and so may one whose syncs are deferred.
    # The last index of such a replica proves nothing.
    amnesiac = known_losses(manifest, directory, disk.boot_id).amnesiac
    unreliable = amnesiac | manifest.deferred_sync_replicas
    synced_ends = {
        replica_id: index
        for replica_id, index in directory.last_indexes.items()
        if replica_id not in unreliable
    }
    return OfflineStore(
        identity=identity,
        replicas=intact,
        unusable=unusable,
        amnesiac=amnesiac,
        synced_ends=synced_ends,
        journal_end=directory.synced_end_max(manifest),
        is_old_copy=await disk.exists(OUTDATED_PATH),
    )


async def entries_above(disk: Disk, replica: RecoveredReplica, index: int) -> AsyncIterator[Entry]:
    """Yield a replica's log entries above ``index`` in order, including uncommitted ones. The log must start
    at or below ``index + 1``.

    Raises:
        DamagedData: An entry is corrupt.
    """
    reader = SegmentReader(disk, StorageConfig(), _ignore)
    for segment in replica.segments:
        try:
            while index < segment.last_index:
                for entry in await reader.entries(segment, index + 1, segment.last_index + 1, _READ_BYTES):
                    yield entry
                    index = entry.index
        finally:
            reader.close_segment(segment)
    for entry in replica.recovered.tail:
        if entry.index > index:
            yield entry


def _ignore(segment: Segment) -> None:
    """Ignore a damage report. The reader also raises an error, and nothing is repaired offline."""
