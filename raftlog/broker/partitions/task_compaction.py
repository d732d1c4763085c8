"""Rewrites the volume files of a topic that does not use log compaction, without its finished tasks.

``broker/queues/queue_compaction.py`` decides which tasks and files to remove, and this module carries that
out. The leader switches to the new volumes only after ``SetVolumes`` is committed, because the log order
decides whether a queue was opened before or after the removal.
"""

from collections.abc import Sequence
from contextlib import suppress

import msgspec

from raftlog.broker.partitions.record_replica import RecordReplica
from raftlog.broker.partitions.retention import Retention
from raftlog.broker.partitions.volume_files import (
    MISSING_VOLUMES_TIMEOUT_MS,
    VolumeFiles,
    as_local,
    local_volumes,
    sealed_segments,
    volumes_end_offset,
)
from raftlog.broker.queues.queue_compaction import RemovableTasks, Rewrite
from raftlog.errors import ArchiveRefused, ArchiveUnavailable, DamagedData
from raftlog.model.runs import Runs
from raftlog.model.volume import Volume
from raftlog.storage.segments.segment import Segment
from raftlog.storage.volumes.compaction import must_be_read


class TaskCompaction:
    """Removes finished tasks from a partition while this replica leads."""

    def __init__(self, partition: RecordReplica, files: VolumeFiles) -> None:
        self._partition = partition
        self._host = partition.host
        self._log = partition.log
        self._volumes = partition.log.volumes
        self._files = files

    async def compact_queues_if_due(self) -> None:
        """Run queue compaction, which removes finished tasks, on a topic that does not use log compaction."""
        partition = self._partition
        # Only the leader has a staged state.
        staged = self._partition.staged
        if staged is None or not (staged.queues or staged.volumes):
            return

        # Skip the rest if there is nothing to compact (no volume files, and no retention limit that a queue
        # could hold back) and no file is missing.
        files = local_volumes(staged.volumes)
        may_compact = files or (staged.queues and Retention.of(partition.settings).has_limit)
        if not may_compact and not await self._volumes.find_lacking(staged.volumes):
            self._files.volumes_missing_since_ms = -1
            return
        if files:
            await self._files.report_volumes_only(min(self._log.start_offset, files[-1].end_offset))

        async with self._files.volumes_lock:
            if not self._files.may_replace_volumes():
                return
            # ``may_replace_volumes`` sets this time when listed files are missing, and returns False until
            # the wait for them has timed out. If the time is still set here, no replica has supplied the
            # files.
            if self._files.volumes_missing_since_ms >= 0:
                await self._recover_lost_volumes()
                return

            await self._compact_queues_if_worthwhile()

    async def _compact_queues_if_worthwhile(self) -> None:
        """Rewrite the files from which enough finished tasks can be removed. The caller holds
        ``volumes_lock``.
        """
        partition = self._partition
        staged = partition.check_serving()
        removable_below = min(
            partition.machine.last_stable_offset, self._files.queue_compaction.retention_held_below()
        )
        if self._host.archive is None:
            segments = sealed_segments(self._log.segments, volumes_end_offset(staged), removable_below)
        else:
            segments = []  # Archiving converts the segments into volume files.

        due = await self._plan_queue_compaction(staged.volumes, segments)
        if due is not None:
            rewrite, finished = due
            await self.compact_queues(rewrite, finished)

    async def _plan_queue_compaction(
        self, volumes: Sequence[Volume], segments: Sequence[Segment]
    ) -> tuple[Rewrite, RemovableTasks] | None:
        """Return the files to rewrite and the tasks to leave out, or None if no queue compaction is due."""
        while (due := self._files.queue_compaction.choose(volumes, segments)) is not None:
            rewrite, _ = due
            if not any(volume.is_bundle for volume in rewrite.volumes):
                return due

            # The plan has selected a bundle, which is a single list entry that stands for many volume files.
            # A bundle cannot be rewritten directly, so replace it with its individual files and plan again.
            (bundle,) = rewrite.volumes
            bundled = await self._volumes.unbundle(bundle, self._partition.machine.log_start)
            volumes = (*rewrite.before, *bundled, *rewrite.after)
        return None

    async def _recover_lost_volumes(self) -> None:
        """Recover from the loss of volume files that the replicated state lists but that no replica has.

        The files are downloaded from the archive if possible. Otherwise this leader proposes replacements
        made from its own data.
        """
        volumes = self._volumes
        machine = self._partition.machine
        lost_volumes = machine.volumes
        end = volumes_end_offset(machine)
        with suppress(DamagedData, FileNotFoundError):
            await self._files.get_from_archive(lost_volumes)
        # Stop if the download has worked. Also stop if this replica lacks records itself, because it then
        # cannot build replacements.
        if await volumes.replace(lost_volumes, machine.log_start) or volumes.needs_volumes:
            return

        own_volumes = [volume for volume in volumes.listed if volume.end_offset > machine.log_start]
        start = max(volumes.end_offset, machine.log_start)
        sealed = sealed_segments(self._log.segments, start, machine.last_stable_offset)
        segments = [segment for segment in sealed if segment.base_offset < end]
        # The replacements must reach as far as the lost files did. If this leader's own files end earlier,
        # extend the last one with records from its segments.
        if start >= end:
            self._files.propose_own_volumes()
        elif segments and segments[-1].end_offset >= end:
            rewrite = Rewrite(before=own_volumes[:-1], volumes=own_volumes[-1:], segments=segments)
            await self.compact_queues(rewrite, self._files.queue_compaction.find_finished())

    async def compact_queues(self, rewrite: Rewrite, finished: RemovableTasks | None) -> None:
        """Carry out a rewrite without the ``finished`` tasks, and commit the new volume files.

        The new files replace ``rewrite.volumes`` and ``rewrite.segments``. ``rewrite.before`` and
        ``rewrite.after`` are the volume files on either side, which stay as they are.
        """
        files = await self._files.build_volumes(
            rewrite.segments, lambda: self._rewrite(rewrite, Runs() if finished is None else finished.offsets)
        )
        if files is None:
            return

        try:
            await self._files.store_copies(files)
            new_volumes = files
            unchanged = local_volumes((*rewrite.before, *rewrite.after))
            size = sum(volume.length for volume in (*files, *unchanged))
            if self._host.archive is not None and size > self._volumes.volume_target_bytes:
                # Keep large volume files only in the archive, because they may not fit on the brokers' disks.
                new_volumes = [msgspec.structs.replace(volume, is_archived=True) for volume in files]
            await self._files.commit_volumes(
                (*rewrite.before, *new_volumes, *rewrite.after), new_volumes, finished
            )
        except ArchiveUnavailable, ArchiveRefused:
            self._files.paused_until_ms = self._host.now_ms() + MISSING_VOLUMES_TIMEOUT_MS
            raise
        finally:
            # Delete the new files unless the replica now uses them. ``remove`` skips those that it does.
            await self._volumes.remove(local_volumes(files))

    async def _rewrite(self, rewrite: Rewrite, finished: Runs) -> list[Volume]:
        """Build the new volume files for a rewrite. Archived inputs that must be read are downloaded
        temporarily.
        """
        # An archived input that must be read gets the description of a local file. The inputs whose
        # descriptions have changed in this way are the ones to download.
        inputs = [
            as_local(volume) if must_be_read(volume, finished) else volume for volume in rewrite.volumes
        ]
        to_download = [volume for volume in inputs if volume not in rewrite.volumes]
        new_volumes: list[Volume] = []
        try:
            await self._files.get_from_archive(to_download)
            new_volumes = await self._volumes.compact_queue(
                inputs,
                rewrite.segments,
                aborted=self._files.aborted_in(rewrite.segments),
                log_start=self._partition.machine.log_start,
                finished=finished,
                start_offset=rewrite.before[-1].end_offset if rewrite.before else 0,
            )
            return new_volumes
        finally:
            # An unchanged volume shares its file with the downloaded input, so that file must stay.
            reused_hashes = {volume.sha256 for volume in new_volumes}
            await self._volumes.remove(
                [volume for volume in to_download if volume.sha256 not in reused_hashes]
            )
