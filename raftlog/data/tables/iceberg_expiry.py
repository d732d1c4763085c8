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
    by_id = {each.snapshot_id: each for each in metadata.snapshots}
    history = list(_ancestors(by_id, metadata.refs[branch].snapshot_id))
    # List the snapshots that are older than ``before_ms``. The newest of them will not be expired, because a
    # time-travel query as of ``before_ms`` needs it.
    due = [each for each in history if each.timestamp_ms < before_ms]
    if len(due) <= EXPIRED_AT_ONCE_MIN:
        return
    oldest = due[-EXPIRED_AT_ONCE_MAX - 1 :][0]
    newer = {each.snapshot_id for each in history[: history.index(oldest) + 1]}
    pinned = {ref.snapshot_id for ref in metadata.refs.values()}
    for name, ref in metadata.refs.items():
        if name != branch and ref.snapshot_ref_type == "branch":
            pinned.update(each.snapshot_id for each in _ancestors(by_id, ref.snapshot_id))
    # Also expire old snapshots that are not ancestors of the branch, such as those that were rolled back or
    # whose tag was removed.
    expired = {
        key: each
        for key, each in by_id.items()
        if key not in newer and key not in pinned and each.timestamp_ms <= oldest.timestamp_ms
    }
    if len(expired) < EXPIRED_AT_ONCE_MIN:
        return

    properties: dict[str, str] = {}
    for store in offset_stores_of(metadata, branch, ".".join(table.name())):
        properties |= store.base_property(table, _ancestors(by_id, oldest.snapshot_id), oldest)
    # Make the commit conditional on no branch or tag having moved. Without the condition, the commit could
    # expire a snapshot to which someone has just rolled the table back.
    unmoved = [{"ref": name, "snapshot-id": ref.snapshot_id} for name, ref in metadata.refs.items()]
    removal = RemoveSnapshotsUpdate.model_validate({"snapshot-ids": list(expired)})
    table._do_commit(
        (removal, SetPropertiesUpdate(updates=properties)),
        tuple(map(AssertRefSnapshotId.model_validate, unmoved)),
    )

    # Delete no files if the table sets gc.enabled=false, which means that other tables may share them.
    if table.properties.get("gc.enabled", "true").lower() == "true":
        # Delete the files that no remaining snapshot uses. To save reads, skip the snapshots between
        # ``oldest`` and ``history[0]``: if one of them shares a file with an expired ancestor, ``oldest`` has
        # that file too. ``others`` holds the rest of the table's snapshots, including any that were committed
        # just now.
        others = [each for each in table.metadata.snapshots if each.snapshot_id not in newer]
        for path in _unused_files(table.io, list(expired.values()), [oldest, history[0], *others]):
            with suppress(FileNotFoundError):
                table.io.delete(path)


def _ancestors(by_id: Mapping[int, Snapshot], snapshot_id: int | None) -> Iterator[Snapshot]:
    """Yield a snapshot, and then those of its ancestors that have not expired, newest first."""
    while snapshot_id is not None and snapshot_id in by_id:
        yield by_id[snapshot_id]
        snapshot_id = by_id[snapshot_id].parent_snapshot_id


def _unused_files(io: FileIO, expired: Sequence[Snapshot], remaining: Sequence[Snapshot]) -> list[str]:
    """Return the data files, manifests and manifest lists that only the expired snapshots use."""
    old, used = _manifests_of(io, expired), _manifests_of(io, remaining)
    ids = {each.snapshot_id for each in expired}
    # Find the data files that the expired snapshots removed from the table. Only those are candidates for
    # deletion, because any other data file is still in use. Manifests without removals are not read, which
    # makes this cheap for an append-only table.
    data = {
        entry.data_file.file_path
        for manifest in old.values()
        if manifest.added_snapshot_id in ids and manifest.deleted_files_count != 0
        for entry in manifest.fetch_manifest_entry(io, discard_deleted=False)
        if entry.status == ManifestEntryStatus.DELETED
    }
    for manifest in used.values() if data else ():
        data.difference_update(entry.data_file.file_path for entry in manifest.fetch_manifest_entry(io))
    lists = {each.manifest_list for each in expired} - {each.manifest_list for each in remaining}
    return [*data, *(old.keys() - used.keys()), *lists]


def _manifests_of(io: FileIO, snapshots: Iterable[Snapshot]) -> dict[str, ManifestFile]:
    return {each.manifest_path: each for snapshot in snapshots for each in snapshot.manifests(io)}
