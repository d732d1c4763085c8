"""Lets a leader rewrite the files that have lost records, so that the partition can continue without them."""

import logging

from raftlog.broker.partitions.record_replica import RecordReplica
from raftlog.broker.partitions.task_compaction import TaskCompaction
from raftlog.broker.partitions.volume_files import VolumeFiles, sealed_segments, volumes_end_offset
from raftlog.broker.queues.queue_compaction import Rewrite
from raftlog.broker.recovery.loss.volume_salvage import salvage_volumes
from raftlog.errors import RaftlogError
from raftlog.state.partition import PartitionState
from raftlog.storage.segments.segment import Segment

logger = logging.getLogger("raftlog.broker")


class LostRecords:
    """Replaces a partition's damaged volume files and segments while this replica leads."""

    def __init__(self, partition: RecordReplica, files: VolumeFiles, tasks: TaskCompaction) -> None:
        self._partition = partition
        self._host = partition.host
        self._log = partition.log
        self._volumes = partition.log.volumes
        self._files = files
        self._tasks = tasks

    async def replace_damaged_volumes(self) -> None:
        """Replace the volume files that are damaged in every copy, keeping their intact records."""
        partition = self._partition
        volumes = self._volumes
        async with self._files.volumes_lock:
            if not volumes.damaged or volumes.is_incomplete or self._files.loss_guard.is_backing_off:
                return

            try:
                salvaged = await salvage_volumes(partition, self._files.transfer)
            except RaftlogError as error:
                self._files.loss_guard.postpone(error)
                return
            self._files.loss_guard.reset()
            # None means that a replica may still have the damaged records in other files.
            if salvaged is None or tuple(salvaged) == volumes.listed:
                return

            replacements = [volume for volume in salvaged if not volumes.is_listed(volume)]
            logger.error("%s continues without some records that are damaged in every copy", partition.name)
            try:
                await self._files.store_copies(replacements)
                # ``commit_volumes`` replaces the partition's whole list of volume files. Add the files that
                # were archived while the repair was running, or the commit would drop them from the list.
                newer = [
                    volume
                    for volume in partition.check_serving().volumes
                    if volume.base_offset >= volumes.end_offset
                ]
                await self._files.commit_volumes([*salvaged, *newer])
            finally:
                # This deletes the replacements only if the commit has failed, because ``remove`` skips the
                # files that are in use.
                await volumes.remove(replacements)

    async def move_lost_entries_to_volumes(self) -> None:
        """Convert the segments that have permanently lost entries into volume files, so that the damaged part
        of the log can be deleted.

        Raft cannot replicate a log with missing entries, but another replica can fetch the volume files and a
        snapshot instead. Compaction and archiving also convert segments into volume files, so this method is
        needed only for topics that are neither compacted nor archived.
        """
        partition = self._partition
        log = self._log
        # A partition with a single replica has nobody to replicate to.
        if not log.missing or len(partition.hosts) == 1 or self._host.archive is not None:
            return

        lost_index = log.missing[-1].last_index
        async with self._files.volumes_lock:
            staged = partition.check_serving()
            chosen = self._choose_segments_through(lost_index, staged)
            if chosen and self._files.may_replace_volumes() and self._volumes.listed == staged.volumes:
                await self._tasks.compact_queues(
                    Rewrite(before=staged.volumes, volumes=(), segments=chosen), finished=None
                )

    def _choose_segments_through(self, lost_index: int, staged: PartitionState) -> list[Segment]:
        """Return the next sealed segments to convert, so that the log can be deleted past ``lost_index``.

        The choice ends once the segments reach the size of one volume file, so several rounds may be needed.
        """
        partition = self._partition
        log = self._log
        chosen: list[Segment] = []
        size = 0
        converted_index = staged.volumes[-1].last_index if staged.volumes else 0
        sealed = sealed_segments(
            log.segments, volumes_end_offset(staged), partition.machine.last_stable_offset
        )
        for segment in sealed:
            if size >= self._volumes.volume_target_bytes:
                break
            if converted_index >= lost_index and log.has_snapshot(converted_index):
                break  # The log can be deleted up to here, which is past the last lost entry.
            chosen.append(segment)
            size = size + segment.end_position
            converted_index = segment.last_index
        return chosen
