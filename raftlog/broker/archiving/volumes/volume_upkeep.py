"""Maintains a partition's volumes (immutable record files) in the archive: uploads missing ones again, and
deletes unneeded ones.

Every replica takes part, because each has its own disk:

- Before a replica deletes segments that volumes replace, it checks that the archive has those volumes in
  full. If the object store does not respond, the segments are kept.
- A volume that is missing, truncated or damaged is rebuilt from local segments. The result has the same name
  and the same bytes, as verified by its SHA-256. The leader tries first. Other replicas, which may have kept
  more segments, try later if the volume is still missing.

A reader that finds damage in a volume writes an empty marker object, ``<volume>.damaged``, next to it. The
marker is needed because a listing does not reveal the damage, and another replica may be the only one that
still has the records.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager, suppress
from typing import Final, Protocol

from raftlog.archive.volumes import volume_name, volumes_folder
from raftlog.broker.archiving.access.archive import Archive
from raftlog.broker.archiving.access.removal import KnownCuts, UnneededObjects, split_marker
from raftlog.errors import ArchiveRefused, ArchiveUnavailable, DamagedData
from raftlog.raft.raw_node import RawNode
from raftlog.record.frame import Buffer
from raftlog.record.volume import Volume
from raftlog.state.partition import PartitionState
from raftlog.storage.replica_log import ReplicaLog

logger = logging.getLogger("raftlog.broker")

FRESH_S: Final = 60.0
"""How long the result of an archive listing is trusted."""
RECHECK_INTERVAL_S: Final = 10.0
"""The minimum interval between listings of the archive while segments are waiting to be deleted. A segment
waits until a listing shows that its records are archived.
"""
FOLLOWER_REPAIR_DELAY_S: Final = 60.0
"""Followers give the leader this much time to upload a missing volume file before they try themselves."""
RETRY_S: Final = 600.0
"""Interval between attempts to rebuild a volume file for which this replica lacks records."""
_BACKOFF_S: Final = 30.0
"""Backoff after an error from the object store."""
_DAMAGED: Final = ".damaged"
_WRITE_RATE_FACTOR: Final = 8


class Partition(Protocol):
    """The parts of a partition replica that this module uses."""

    log: ReplicaLog
    machine: PartitionState
    node: RawNode

    @property
    def staged(self) -> PartitionState | None: ...
    @property
    def name(self) -> str: ...
    def check_serving(self) -> PartitionState: ...
    async def confirm_leadership(self) -> None: ...


class Compaction(Protocol):
    """The parts of a replica's compaction component that this module uses."""

    @property
    def changing(self) -> asyncio.Lock: ...
    def reporting_damage(self) -> AbstractContextManager[None]: ...


class VolumeUpkeep:
    """Verifies, repairs and cleans up one partition's volume files in the archive, on behalf of one replica.

    Args:
        partition: the replica.
        compaction: the replica's compaction component.
        find_archive: returns the current archive, or None if there is none.
        find_cuts: returns the known archive cuts (cluster snapshots) that are being retained.
    """

    def __init__(
        self,
        partition: Partition,
        compaction: Compaction,
        find_archive: Callable[[], Archive | None],
        find_cuts: Callable[[], KnownCuts],
    ) -> None:
        self._partition = partition
        self._compaction = compaction
        self._find_archive = find_archive
        self._find_cuts = find_cuts
        self._log = partition.log
        self._archive = find_archive()
        self._forget()

    def _forget(self) -> None:
        """Reset all cached knowledge about the archive."""
        self._term = 0
        """The Raft term in which this replica most recently was the leader."""
        self._copied_volume_names: set[str] = set()
        """The names of locally stored volume files whose archive copies this leader has found or uploaded."""
        self._unneeded_objects: UnneededObjects | None = None
        self._stale_markers: list[str] = []
        """The names of obsolete marker objects, to be deleted from the archive."""
        self._missing_volumes: dict[Volume, float] = {}
        """Maps each volume file that is missing from the archive to the event loop time at which to upload it
        again.
        """
        self._damaged_volumes: set[Volume] = set()
        """Volume files in which this replica has found damage that it has not yet marked in the archive."""
        self._needs_full_check = False
        """True if the archive seems to have lost a volume file. The next check then covers all of the
        partition's files, and not only those that overlap the local segments.
        """
        self._last_check = -FRESH_S, 0
        """The result of the last archive check, as (time, log index). The archive had all volume files up to
        that index.
        """
        self._is_check_requested = False
        """True if local segments are due for deletion, but the archive must first be listed to confirm that
        it has their records.
        """
        self._paused_until_s = 0.0

    # -- archive state ---------------------------------------------------------------------------------------

    def _current_archive(self) -> Archive | None:
        """Return the current archive. If it has changed, discard everything known about the previous one."""
        archive = self._find_archive()
        if archive is not self._archive:
            has_moved, self._archive = self._archive is not None, archive
            self._forget()
            self._needs_full_check = has_moved
        return archive

    def repairable(self) -> list[Volume]:
        """Return the volume files in the archive that this leader could upload again from local data."""
        if self._current_archive() is None or self._partition.staged is None:
            return []
        start = self._log.start_offset
        return [
            each for each in self._expected_volumes() if not each.is_archived or each.base_offset >= start
        ]

    def missing(self) -> list[str]:
        """Describe the offset ranges that this leader knows to be missing from the archive."""
        if self._current_archive() is None or self._partition.staged is None:
            return []
        return [self._describe(each) for each in self._missing_volumes]

    def _describe(self, volume: Volume) -> str:
        return f"{self._partition.name}, offsets {volume.base_offset} to {volume.end_offset - 1}"

    def found_damage(self, volume: Volume) -> None:
        """Record that a reader found this volume file to be damaged or missing in the archive."""
        if volume not in self._missing_volumes:
            self._damaged_volumes.add(volume)

    def compare(self, found: Mapping[str, int]) -> None:
        """Check a broker-wide listing of the archive for this partition's volume files.

        A file that is absent may have been uploaded after the listing was made. This method therefore only
        schedules a fresh check for such files.

        Args:
            found: maps the name of each object in the partition's folder to its size.
        """
        self._current_archive()
        self._needs_full_check = bool(self._missing_volumes) or not all(
            self._is_listed_in_full(volume, found) for volume in self._expected_volumes()
        )
        if self._partition.staged is not None:
            self._note_unneeded(found)

    def _expected_volumes(self) -> list[Volume]:
        """Return the volume files that should be in the archive."""
        return [
            volume
            for volume in self._partition.machine.volumes
            if volume.is_archived or self._name_of(volume) in self._copied_volume_names
        ]

    def _is_listed_in_full(self, volume: Volume, found: Mapping[str, int]) -> bool:
        name = self._name_of(volume)
        return found.get(name) == volume.length and name + _DAMAGED not in found

    # -- before segments are deleted -------------------------------------------------------------------------

    def confirmed(self, index: int) -> int:
        """Return the highest log index, at most ``index``, up to which local segments can safely be deleted.

        A segment is safe to delete if a recent listing of the archive showed its records. If the last listing
        is too old, a new one is scheduled.
        """
        if index < self._log.segments[0].last_index:
            return index  # no segment would be deleted
        self._current_archive()
        age_s, seen_index = asyncio.get_running_loop().time() - self._last_check[0], self._last_check[1]
        if age_s > FRESH_S or (index > seen_index and age_s > RECHECK_INTERVAL_S):
            self._is_check_requested = True
        return min(index, seen_index) if age_s <= FRESH_S else 0

    # -- periodic work ---------------------------------------------------------------------------------------

    async def run(self) -> None:
        """Perform any archive checks, repairs and deletions that are due.

        Raises:
            RaftlogError: an operation failed, and will be retried later.
        """
        archive, partition, loop = self._current_archive(), self._partition, asyncio.get_running_loop()
        if archive is None or loop.time() < self._paused_until_s:
            return
        if partition.staged is not None and self._term != partition.node.term:
            self._term, self._unneeded_objects, self._stale_markers = partition.node.term, None, []
            self._copied_volume_names.clear()  # another leader may have deleted the copies meanwhile
        try:
            if self._damaged_volumes:
                await self._write_damage_markers(archive)
            if self._needs_full_check or self._is_check_requested:
                await self._check_archive(archive)
            if self._missing_volumes:
                await self._reupload_missing(archive)
            if partition.staged is not None:
                await self._remove_unneeded(archive)
        except (ArchiveUnavailable, ArchiveRefused):
            self._paused_until_s = loop.time() + _BACKOFF_S
            raise

    async def _write_damage_markers(self, archive: Archive) -> None:
        for volume in list(self._damaged_volumes):
            archive.chunks.forget(self._name_of(volume))
            if volume in self._partition.machine.volumes:
                await archive.bucket.put(self._name_of(volume) + _DAMAGED, b"")
                self._needs_full_check = True
            self._damaged_volumes.discard(volume)

    async def _check_archive(self, archive: Archive) -> None:
        """List the archive and record which volume files are missing.

        Check all volumes if a loss is suspected, and otherwise only those that overlap the local segments.
        """
        now_s, is_complete = asyncio.get_running_loop().time(), self._needs_full_check
        begin = self._log.start_offset
        volumes = [each for each in self._expected_volumes() if is_complete or each.end_offset > begin]
        found: dict[str, int] = {}
        if volumes:
            after = f"{self._folder}/{volumes[0].base_offset:016x}"
            async for part in archive.bucket.list(self._folder, after):
                found.update((each.name, each.size) for each in part)
        self._is_check_requested = False
        if is_complete:
            self._needs_full_check = False
        index, has_all = 0, True
        due_s = now_s + (FOLLOWER_REPAIR_DELAY_S if self._partition.staged is None else 0.0)
        for volume in volumes:
            if self._is_listed_in_full(volume, found):
                self._missing_volumes.pop(volume, None)
            else:
                self._missing_volumes.setdefault(volume, due_s)
                has_all = has_all and volume.end_offset <= begin
            if has_all:
                index = volume.last_index
        self._last_check = now_s, index

    # -- missing volumes -------------------------------------------------------------------------------------

    async def _reupload_missing(self, archive: Archive) -> None:
        """Upload each missing volume file again, if this replica has all of its records."""
        spec, loop = self._log.spec, asyncio.get_running_loop()
        for volume in [each for each in self._missing_volumes if each not in self._partition.machine.volumes]:
            del self._missing_volumes[volume]
        for volume, due_s in list(self._missing_volumes.items()):
            if loop.time() < due_s:
                continue
            self._missing_volumes[volume] = loop.time() + RETRY_S
            data = await self._read_or_rebuild_volume(volume)
            if data is None:
                continue
            name, what = self._name_of(volume), self._describe(volume)
            await archive.store_volume(spec, volume, *data)
            await archive.remove([name + _DAMAGED])
            archive.chunks.forget(name)
            self._missing_volumes.pop(volume, None)
            archive.losses.add(name, what)
            archive.losses.written([name])
            logger.warning("restored %s, which had been missing from the archive", what)

    async def _read_or_rebuild_volume(self, volume: Volume) -> Sequence[Buffer] | None:
        """Read or rebuild the contents of a volume file, or return None if this replica lacks the data."""
        log, machine = self._log, self._partition.machine
        if not volume.is_archived:
            with suppress(DamagedData, FileNotFoundError):
                return [await log.volumes.read_file(volume)]
            return None
        segments = [
            each
            for each in log.segments
            if each.sealed and each.end_offset > volume.base_offset and each.last_index <= volume.last_index
        ]
        if not segments or segments[-1].last_index != volume.last_index:
            return None
        if segments[0].base_offset > volume.base_offset:
            return None
        async with self._compaction.changing:
            # A rebuilt volume file must match the original byte for byte. The original omitted the records
            # below the log start offset of that time, which is unknown, so try the two likely values.
            for log_start in {0, machine.log_start}:
                with self._compaction.reporting_damage():
                    copies = await log.volumes.copy_for_archive(
                        segments,
                        aborted=machine.aborted_in(segments[0].base_offset, segments[-1].end_offset),
                        log_start=log_start,
                        rate_factor=_WRITE_RATE_FACTOR,
                    )
                for made, data in copies:
                    if made.sha256 == volume.sha256:
                        return data
        return None

    # -- copies of locally stored volumes --------------------------------------------------------------------

    def has_copies(self, volumes: Sequence[Volume]) -> bool:
        """Return whether the archive has all of these volume files, as far as this replica knows."""
        self._current_archive()
        return all(
            volume.is_archived or self._name_of(volume) in self._copied_volume_names for volume in volumes
        )

    async def store_copies(self, volumes: Sequence[Volume]) -> None:
        """Upload copies of these locally stored volume files, unless the archive already has them.

        Raises:
            ArchiveUnavailable, ArchiveRefused: the upload failed.
            DamagedData, FileNotFoundError: this replica has no intact copy of a file.
        """
        archive = self._current_archive()
        if archive is None or self.has_copies(volumes):
            return
        if not self._copied_volume_names:
            found: dict[str, int] = {}
            async for part in archive.bucket.list(self._folder):
                found.update((each.name, each.size) for each in part)
            self._copied_volume_names.update(
                self._name_of(volume) for volume in volumes if self._is_listed_in_full(volume, found)
            )
        for volume in volumes:
            if not self.has_copies([volume]):
                await archive.store_volume(self._log.spec, volume, await self._log.volumes.read_file(volume))
                self._copied_volume_names.add(self._name_of(volume))

    # -- unneeded volumes ------------------------------------------------------------------------------------

    def _note_unneeded(self, found: Mapping[str, int]) -> None:
        """Find the archived objects that are no longer needed: those deleted by retention, replaced by
        compaction, or left unused by a previous leader.
        """
        staged, machine, archive = self._partition.staged, self._partition.machine, self._find_archive()
        assert staged is not None, "only the leader knows which volumes are needed"
        assert archive is not None, "a listing requires an archive"
        needed = {self._name_of(volume) for volume in (*machine.volumes, *staged.volumes)}
        end = machine.volumes[-1].end_offset if machine.volumes else machine.log_start
        unneeded: dict[str, set[int]] = {}
        self._stale_markers = []
        for name in found:
            object_name, number = split_marker(name.removesuffix(_DAMAGED))
            if object_name >= f"{self._folder}/{end:016x}":
                continue  # Keep this file: it may be a new upload that the leader is about to commit.
            if object_name in found and object_name not in needed:
                unneeded.setdefault(object_name, set()).update([number] if number else [])
            elif number or object_name not in found:
                self._stale_markers.append(name)
        if self._unneeded_objects is None:
            self._unneeded_objects = UnneededObjects(archive)
        self._unneeded_objects.note(unneeded)

    async def _remove_unneeded(self, archive: Archive) -> None:
        """Delete unneeded volume files, unless a retained archive cut (cluster snapshot) refers to them. A
        cluster can be restored from any of those cuts.
        """
        unneeded, cuts = self._unneeded_objects, self._find_cuts()
        if self._stale_markers:
            await archive.remove(self._stale_markers)
            self._stale_markers = []
        if unneeded is None or not unneeded.has_news(cuts):
            return
        await self._partition.confirm_leadership()
        staged = self._partition.check_serving()
        if self._partition.node.term != self._term:
            return  # another leader may have changed the volumes meanwhile
        unneeded.keep(self._name_of(each) for each in (*self._partition.machine.volumes, *staged.volumes))
        await unneeded.mark(cuts)
        due = unneeded.due(cuts)
        if due:
            await unneeded.remove(due)
            self._copied_volume_names.difference_update(due)

    @property
    def _folder(self) -> str:
        return volumes_folder(self._log.spec.topic_id, self._log.spec.partition)

    def _name_of(self, volume: Volume) -> str:
        return volume_name(self._log.spec.topic_id, self._log.spec.partition, volume)
