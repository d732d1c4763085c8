"""Expires an Iceberg table's old snapshots for ``keep_history=``, and deletes the files that only they use.

pyiceberg ignores the table's ``history.expire`` properties, and its own expiry leaves all files behind.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from pyiceberg.manifest import ManifestEntryStatus
from pyiceberg.table.update import AssertRefSnapshotId, RemoveSnapshotsUpdate, SetPropertiesUpdate

from raftlog.data.tables.iceberg_positions import offset_stores_of

if TYPE_CHECKING:
    from pyiceberg.io import FileIO
    from pyiceberg.manifest import ManifestFile
    from pyiceberg.table import Table
    from pyiceberg.table.metadata import TableMetadata
    from pyiceberg.table.snapshots import Snapshot

EXPIRED_AT_ONCE_MIN: Final = 10
"""Wait until at least this many snapshots are old enough before expiring any, because each expiry costs an
extra commit.
"""
EXPIRED_AT_ONCE_MAX: Final = 500
"""The maximum number of snapshots to expire in one write, so that no write takes very long."""


def expire_snapshots(table: Table, branch: str, before_ms: int) -> None:
    """Expire a branch's snapshots, except those needed to query it as of ``before_ms`` or later.

    Tagged snapshots and the histories of other branches stay.

    Raises:
        CommitFailedException: A branch or tag has moved in the meantime. Nothing was changed.
    """
    metadata = table.metadata
    by_id = {snapshot.snapshot_id: snapshot for snapshot in metadata.snapshots}
    history = list(_ancestors(by_id, metadata.refs[branch].snapshot_id))
    # List the snapshots that are older than ``before_ms``. The newest of them will not be expired, because a
    # time-travel query as of ``before_ms`` needs it.
    old_snapshots = [snapshot for snapshot in history if snapshot.timestamp_ms < before_ms]
    # Each expiry costs an extra commit, so wait until enough snapshots are due.
    if len(old_snapshots) <= EXPIRED_AT_ONCE_MIN:
        return

    # The list is ordered newest first. All but the first expire, or only the oldest EXPIRED_AT_ONCE_MAX, so
    # that no write takes very long.
    oldest_kept = old_snapshots[max(len(old_snapshots) - EXPIRED_AT_ONCE_MAX - 1, 0)]
    kept_in_branch = {snapshot.snapshot_id for snapshot in history[: history.index(oldest_kept) + 1]}
    pinned = _pinned_snapshots(metadata, by_id, branch)
    # Also expire old snapshots that are not ancestors of the branch, such as those that were rolled back or
    # whose tag was removed.
    expired = {
        snapshot_id: snapshot
        for snapshot_id, snapshot in by_id.items()
        if snapshot_id not in kept_in_branch
        and snapshot_id not in pinned
        and snapshot.timestamp_ms <= oldest_kept.timestamp_ms
    }
    if len(expired) < EXPIRED_AT_ONCE_MIN:
        return

    _commit_expiry(table, branch, by_id, expired, oldest_kept)

    # Delete no files if the table sets gc.enabled=false, which means that other tables may share them.
    if table.properties.get("gc.enabled", "true").lower() == "true":
        _delete_expired_files(
            table, list(expired.values()), kept_in_branch, ends_of_kept=(oldest_kept, history[0])
        )


def _delete_expired_files(
    table: Table,
    expired: list[Snapshot],
    kept_in_branch: set[int],
    *,
    ends_of_kept: tuple[Snapshot, Snapshot],
) -> None:
    """Delete the files of the expired snapshots that no remaining snapshot uses.

    ``ends_of_kept`` has the oldest and the newest snapshot that the branch keeps. To save reads, those
    between them are skipped: if one of them shares a file with an expired ancestor, so does the oldest.
    """
    # These are the rest of the table's snapshots, including any that were committed just now.
    others = [snapshot for snapshot in table.metadata.snapshots if snapshot.snapshot_id not in kept_in_branch]
    _delete_files(table, _unused_files(table.io, expired, [*ends_of_kept, *others]))


def _delete_files(table: Table, paths: Iterable[str]) -> None:
    for path in paths:
        with suppress(FileNotFoundError):
            table.io.delete(path)


def _commit_expiry(
    table: Table, branch: str, by_id: Mapping[int, Snapshot], expired: Iterable[int], oldest_kept: Snapshot
) -> None:
    """Remove the snapshots with the ids ``expired`` from the table's metadata."""
    metadata = table.metadata
    # Pipelines keep their offsets in snapshots. Save each pipeline's offsets as of the oldest remaining
    # snapshot in a table property, so that they do not expire too.
    properties: dict[str, str] = {}
    for store in offset_stores_of(metadata, branch, ".".join(table.name())):
        properties |= store.base_property(table, _ancestors(by_id, oldest_kept.snapshot_id), oldest_kept)

    # Make the commit conditional on no branch or tag having moved. Without the condition, the commit could
    # expire a snapshot to which someone has just rolled the table back.
    unmoved = [{"ref": name, "snapshot-id": ref.snapshot_id} for name, ref in metadata.refs.items()]
    removal = RemoveSnapshotsUpdate.model_validate({"snapshot-ids": list(expired)})
    table._do_commit(
        (removal, SetPropertiesUpdate(updates=properties)),
        tuple(map(AssertRefSnapshotId.model_validate, unmoved)),
    )


def _pinned_snapshots(metadata: TableMetadata, by_id: Mapping[int, Snapshot], branch: str) -> set[int]:
    """Return the ids of the snapshots that a tag or branch points to, and of the other branches'
    histories.
    """
    pinned = {ref.snapshot_id for ref in metadata.refs.values()}
    for name, ref in metadata.refs.items():
        if name != branch and ref.snapshot_ref_type == "branch":
            pinned.update(snapshot.snapshot_id for snapshot in _ancestors(by_id, ref.snapshot_id))
    return pinned


def _ancestors(by_id: Mapping[int, Snapshot], snapshot_id: int | None) -> Iterator[Snapshot]:
    """Yield a snapshot, and then those of its ancestors that have not expired, newest first."""
    while snapshot_id is not None and snapshot_id in by_id:
        yield by_id[snapshot_id]
        snapshot_id = by_id[snapshot_id].parent_snapshot_id


def _unused_files(io: FileIO, expired: Sequence[Snapshot], remaining: Sequence[Snapshot]) -> list[str]:
    """Return the data files, manifests and manifest lists that only the expired snapshots use."""
    expired_manifests = _manifests_of(io, expired)
    remaining_manifests = _manifests_of(io, remaining)
    data_files = _removed_data_files(io, expired_manifests.values(), expired)
    if data_files:
        for manifest in remaining_manifests.values():
            data_files.difference_update(
                entry.data_file.file_path for entry in manifest.fetch_manifest_entry(io)
            )

    lists = {snapshot.manifest_list for snapshot in expired}
    lists -= {snapshot.manifest_list for snapshot in remaining}
    return [*data_files, *(expired_manifests.keys() - remaining_manifests.keys()), *lists]


def _removed_data_files(
    io: FileIO, manifests: Iterable[ManifestFile], expired: Sequence[Snapshot]
) -> set[str]:
    """Return the data files that the expired snapshots removed from the table. Any other is still in use.

    Manifests without removals are not read, which makes this cheap for an append-only table.
    """
    expired_ids = {snapshot.snapshot_id for snapshot in expired}
    return {
        entry.data_file.file_path
        for manifest in manifests
        if manifest.added_snapshot_id in expired_ids and manifest.deleted_files_count != 0
        for entry in manifest.fetch_manifest_entry(io, discard_deleted=False)
        if entry.status == ManifestEntryStatus.DELETED
    }


def _manifests_of(io: FileIO, snapshots: Iterable[Snapshot]) -> dict[str, ManifestFile]:
    return {manifest.manifest_path: manifest for snapshot in snapshots for manifest in snapshot.manifests(io)}
