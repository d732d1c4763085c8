"""Archiving: copies older records of non-compacted topics to the archive, so that they can be deleted from
the disks.

::

    records   0 ………… 700 │ 700 ……… 900 │ 900 …… 1000
              volumes in the archive   │ growing segment
                         │ segments that replicas still have

1. The leader converts sealed segments to volumes (immutable record files), omitting only aborted records, and
   uploads them to the archive.
2. The leader then proposes ``AddVolumes``. Volumes contain only committed entries, so an upload by a deposed
   leader is harmless: nothing ever refers to it.
3. Each replica deletes its oldest archived segments when the topic's local retention says so or its disk is
   nearly full. It first verifies that the archive has the volumes (``volume_upkeep.py``).
4. The leader keeps the partition's state small. It bundles old volumes, and forgets the
   aborted transactions whose segments all replicas have deleted.

Compacted topics are not offloaded yet: their replicas keep all volumes on disk. Replicas also keep the few
unfinished tasks that outlive retention (``broker/queues/queue_compaction.py``), so that a queue does not have
to wait for the archive.
"""

import asyncio
import logging
from bisect import bisect_right
from collections.abc import Callable, Iterator, Sequence
from typing import Final

import msgspec

from raftlog.broker.archiving.access.archive import Archive
from raftlog.broker.archiving.volumes.volume_upkeep import VolumeUpkeep
from raftlog.broker.partitions.compaction import PartitionCompaction
from raftlog.broker.partitions.record_replica import RecordReplica
from raftlog.broker.partitions.retention import Retention, last_index_below
from raftlog.errors import ArchiveRefused, ArchiveUnavailable, Busy, RaftlogError
from raftlog.model.volume import LISTED_VOLUMES_MAX, Volume
from raftlog.state.partition import AddVolumes, ForgetAborted, PartitionState
from raftlog.storage.config import StorageConfig
from raftlog.storage.segments.ranges import (
    count_below_offset,
    count_beyond_size,
    count_older,
    count_sealed,
    count_up_to_index,
    sum_bytes,
)
from raftlog.storage.segments.segment import SEGMENT_HEADER_BYTES, Segment
from raftlog.storage.volumes.bundles import encode_bundle
from raftlog.util.commands import UNKNOWN_CLUSTER, shell_command

logger = logging.getLogger("raftlog.broker")

SEGMENT_BYTES: Final = 32 << 20
"""The leader rolls the active segment at this size, so that its records reach the archive soon."""
SEGMENT_FRACTION_BEFORE_CUT: Final = 0.5
"""Shortly before a cut (cluster snapshot), the active segment is rolled at this fraction of its usual size.

The segment is then archived in time. Otherwise its records would be uploaded twice: once as part of the cut,
and again when the segment is archived.
"""
SEGMENT_MS: Final = 3_600_000
"""The leader also rolls a segment at this age, if it has at least ``SEGMENT_BYTES_MIN``."""
SEGMENT_BYTES_MIN: Final = 1 << 20
DISK_FULL_FRACTION: Final = 0.8
"""When the disk is fuller than this fraction, the oldest segments that are already archived are deleted."""
_NO_LIMIT: Final = 1 << 63
_UPLOADS_PER_PASS_MAX: Final = 16
"""Maximum number of uploads per partition before the broker's other partitions get their turn."""
_POLL_S: Final = 0.02
_SEAL_TIMEOUT_S: Final = 0.5
"""How long to wait for a rolled segment to be sealed. Waiting longer for a slow quorum would delay other
partitions.
"""
_WRITE_RATE_FACTOR: Final = 8
"""Archiving may build volume files this many times faster than compaction. It works in memory on recent data,
so it puts little load on the disk.
"""
_FORGET_INTERVAL_MS: Final = 60_000
"""The minimum interval between the leader's attempts to drop old aborted transactions from the partition's
state.
"""
PAUSE_MS: Final = 1000
PAUSE_MS_MAX: Final = 30_000
"""Maximum backoff while the archive is unavailable. The backoff doubles after each failure."""


class PartitionArchiving:
    """Uploads a partition's segments to the archive while this replica leads, and finds the local segments
    that can be deleted.

    Args:
        partition: the replica.
        compaction: manages the replica's volume files.
        propose: proposes a command that was validated against the staged state (including uncommitted
            entries).
    """

    def __init__(
        self,
        partition: RecordReplica,
        compaction: PartitionCompaction,
        propose: Callable[[PartitionState, AddVolumes | ForgetAborted], None],
    ) -> None:
        self._partition = partition
        self._compaction = compaction
        self._propose = propose
        self._host = partition.host
        self._log = partition.log
        # The current backoff after a failed upload, and the time at which it ends.
        self._backoff_ms = 0
        self._backoff_until_ms = 0
        # The earliest time for the next attempt to forget aborted transactions whose markers are deleted.
        self._next_forget_ms = 0
        self.upkeep: Final = VolumeUpkeep(
            partition,
            compaction,
            lambda: self._host.archive,
            lambda: self._host.cut_participant.retained_cuts,
        )
        self.archived_droppable_index = _NO_LIMIT
        """The highest log index that archiving allows this replica to delete from its disk.

        This is only one of two limits, so ``_NO_LIMIT`` does not allow any deletion by itself. The other,
        ``compaction.files.droppable_index``, keeps each entry until a volume file has its records.
        """
        self._last_segment_position = 0, 0
        """The base index and size of the active segment when :meth:`grows_fast` was last called."""

    @property
    def should_archive_segments(self) -> bool:
        """Whether this partition's new records should eventually be archived."""
        return self._host.archive is not None and not self._partition.settings.is_compacted

    def wants_segment_end(self, first_ms: int) -> bool:
        """Return whether the active segment is old enough to be rolled for archiving. ``first_ms`` is the log
        time of its first batch.
        """
        return (
            self.should_archive_segments
            and _size(self._log.segments[-1]) >= SEGMENT_BYTES_MIN
            and first_ms < self._partition.leader_time_ago(SEGMENT_MS)
        )

    def grows_fast(self) -> bool:
        """Return whether enough was written since the previous call that the partition should be checked
        again soon.
        """
        newest = self._log.segments[-1]
        base_index, size = self._last_segment_position
        self._last_segment_position = newest.base_index, _size(newest)
        return newest.base_index != base_index or _size(newest) - size >= SEGMENT_BYTES_MIN

    @property
    def archived_bytes(self) -> int:
        """The size of the local segments that are already archived, and can be deleted when disk space is
        needed.
        """
        volumes = self._log.volumes.listed
        last_index = volumes[-1].last_index if volumes and volumes[-1].is_archived else 0
        return sum_bytes(self._log.segments, 0, count_up_to_index(self._log.segments, last_index))

    async def update_droppable_index(self) -> None:
        """Update ``archived_droppable_index``, which says how much of the local log can be deleted because
        the archive has its records.
        """
        # Volumes are immutable files of older records. Only those that overlap the local log matter here.
        listed = self._log.volumes.listed
        start = self._log.start_offset
        volumes = listed[bisect_right(listed, start, key=lambda volume: volume.end_offset) :]
        # All remaining volume files are on this replica's own disk, so there is no need to check the archive
        # before deleting the log that they replace.
        if not any(volume.is_archived for volume in volumes):
            self.archived_droppable_index = listed[-1].last_index if listed else _NO_LIMIT
            return

        partition = self._partition
        last_index = volumes[-1].last_index
        droppable_index = await self._last_index_past_local_retention(last_index)

        # Drop the segments below the offset ``aborted_from``. The partition no longer remembers which
        # transactions were aborted there, so reading those segments could return aborted records. Normally,
        # such segments exist only if the replica was started from an old copy of its disk.
        forgotten_aborts_index = last_index_below(self._log.segments, partition.machine.aborted_from)
        # If the archived part of the local log has permanently lost entries, drop that whole part. Raft
        # cannot send those entries to a new replica, and once they are dropped, it sends a snapshot instead.
        lost_entries_index = (
            last_index if any(part.last_index <= last_index for part in self._log.missing) else 0
        )
        # Segments whose finished tasks were removed by queue compaction may go too, because the rewritten
        # volume files replace them.
        droppable_index = max(
            droppable_index,
            forgotten_aborts_index,
            lost_entries_index,
            self._last_queue_compacted_index(volumes),
        )
        # Allow only as much as a recent check has really found in the archive.
        self.archived_droppable_index = self.upkeep.limit_to_confirmed_index(droppable_index)

    async def _last_index_past_local_retention(self, archived_index: int) -> int:
        """Return the last log index of the segments that are both archived and past the topic's local
        retention, or 0 if there are none.
        """
        partition = self._partition
        # A negative setting means that there is no limit.
        keep_ms = int(partition.settings.kafka_value("local.retention.ms"))
        keep_bytes = int(partition.settings.kafka_value("local.retention.bytes"))
        segments = self._log.segments
        archived_count = count_up_to_index(segments, archived_index)
        expired_count = max(
            count_older(segments, partition.leader_time_ago(keep_ms)) if keep_ms >= 0 else 0,
            count_beyond_size(segments, keep_bytes) if keep_bytes >= 0 else 0,
        )
        droppable_index = (
            segments[min(archived_count, expired_count) - 1].last_index
            if archived_count and expired_count
            else 0
        )
        # Retention keeps all archived segments. If the disk is nearly full, drop the older half of them
        # anyway.
        if archived_count and not droppable_index:
            middle = segments[(archived_count - 1) // 2]
            # A full broker has released its reserve, so its disk may look emptier than the threshold.
            store = self._host.store
            if store.fault is not None or await store.disk_used_fraction() > DISK_FULL_FRACTION:
                droppable_index = middle.last_index
        return droppable_index

    def _last_queue_compacted_index(self, volumes: Sequence[Volume]) -> int:
        """Return the last log index in the volume files that queue compaction has rewritten, or 0 if there
        are none.

        Queue compaction removes the finished tasks from a file.
        """
        partition = self._partition
        expired = 0
        if partition.machine.queues.kept_from is not None:
            retention = Retention.of(partition.settings)
            old_ms = None if retention.ms is None else partition.leader_time_ago(retention.ms)
            expired = retention.start_offset(self._log.segments, old_ms) or 0
        compacted = (
            volume.last_index
            for volume in volumes
            if not volume.is_archived
            or (volume.end_offset <= expired and volume.record_count < volume.end_offset - volume.base_offset)
        )
        return max(compacted, default=0)

    async def run_if_due(self) -> None:
        """Upload sealed segments to the archive, if this replica is the leader.

        Raises:
            RaftlogError: the upload failed, and will be retried later.
        """
        partition = self._partition
        archive = self._host.archive
        if archive is None or not partition.is_serving:
            return
        # Without contact to the metadata leader, this broker's copy of the topic settings may be out of date.
        if not self._host.is_in_contact_with_metadata_leader or self._host.now_ms() < self._backoff_until_ms:
            return

        # Back up the volumes that replicas keep on disk, such as the output of compaction.
        await self.upkeep.store_copies(partition.machine.volumes)
        # After a restore, discarded files can be removed from the archive only once archiving has passed
        # their offsets (``forced_volumes_end``). Seal the active segment so that it can.
        if self._log.segments[-1].base_offset < self._compaction.forced_volumes_end:
            partition.end_segment()
            await self._host.store.seal(self._log)
        if self.should_archive_segments:
            await self._end_large_segment()

        if self._compaction.files.is_running:
            return  # waiting for the compaction would delay other partitions
        if self.should_archive_segments:
            await self._upload_sealed_segments(archive)
        if self.should_archive_segments:  # The topic's settings may have changed during the uploads.
            await bundle_old_volumes(partition, self._compaction, archive)
            await self._forget_aborted()

    async def _upload_sealed_segments(self, archive: Archive) -> None:
        """Upload a limited number of volume files, so that other partitions get their turn."""
        for _ in range(_UPLOADS_PER_PASS_MAX):
            if len(self._partition.check_leading().volumes) >= LISTED_VOLUMES_MAX:
                # The partition's state already lists the maximum number of volume files, so stop archiving
                # segments. The newer records stay on the brokers' disks, and are still backed up by the
                # periodic cluster snapshots.
                break
            if not await self._archive_segments(archive):
                break

    async def _forget_aborted(self) -> None:
        """Propose a command that drops old aborted transactions from the partition's state. A transaction can
        be dropped once no replica has a segment with its records.
        """
        partition = self._partition
        now_ms = self._host.now_ms()
        aborted = partition.check_leading().aborted
        if not aborted or now_ms < self._next_forget_ms:
            return
        oldest_marker = aborted[0].marker_offset
        # Check the local log first, because asking all replicas for their log start takes requests.
        if oldest_marker < self._log.start_offset:
            self._next_forget_ms = now_ms + _FORGET_INTERVAL_MS
            offset = await self._compaction.files.find_lowest_log_start()
            if oldest_marker < offset:
                self._propose(partition.check_leading(), ForgetAborted(offset))

    async def _end_large_segment(self) -> None:
        """Roll the active segment if it is large enough to archive, and wait briefly for it to be sealed."""
        segment = self._log.segments[-1]
        loop = asyncio.get_running_loop()
        is_cut_near = self._host.cut_participant.is_next_cut_near
        if _size(segment) < SEGMENT_BYTES * (SEGMENT_FRACTION_BEFORE_CUT if is_cut_near else 1):
            return
        self._partition.end_segment()
        deadline = loop.time() + _SEAL_TIMEOUT_S
        while not segment.sealed and loop.time() < deadline:
            await asyncio.sleep(_POLL_S)
            await self._host.store.seal(self._log)

    async def finish(self) -> None:
        """Archive all of the partition's records, regardless of their age. Only the leader can do this.

        Raises:
            Busy: a transaction is open.
            ArchiveUnavailable, ArchiveRefused: the upload failed.
            NotLeader: this replica is no longer the leader.
        """
        partition = self._partition
        archive = self._host.archive
        log = self._log
        if archive is None:
            raise ArchiveRefused("cannot archive the partition's records, because the cluster has no archive")
        if partition.settings.is_compacted:
            await self._compaction.finish()
            return

        # Archive one group of segments in each iteration, until the volumes (archived record files) reach the
        # end of the log. If no sealed segment is left, seal the active one.
        while True:
            staged = partition.check_serving()
            machine = partition.machine
            end = machine.volumes[-1].end_offset if machine.volumes else machine.log_start
            if end >= staged.next_offset:
                # Local volumes may remain from a time when the topic was compacted.
                await self.upkeep.store_copies(machine.volumes)
                return
            if machine.last_stable_offset < machine.next_offset:
                raise Busy(
                    f"cannot finish archiving {partition.name} while a transaction is open in it; find the "
                    f"transaction with {shell_command('raftlog transactions list', cluster=UNKNOWN_CLUSTER)}"
                )
            if not await self._archive_segments(archive):
                partition.end_segment()
                await self._host.store.seal(log)
            await asyncio.sleep(_POLL_S)

    async def _archive_segments(self, archive: Archive) -> bool:
        """Upload the next sealed segments to the archive, and return whether there were any."""
        partition = self._partition
        # The lock excludes other work that builds or replaces this partition's volume files.
        async with self._compaction.files.volumes_lock:
            # Check leadership only, and not free disk space: archiving must continue on a full disk, because
            # it frees space.
            staged = partition.check_leading()
            segments = self._choose_segments(staged)
            if not segments:
                return False
            start_offset = staged.volumes[-1].end_offset if staged.volumes else 0
            # A segment may have damaged entries that readers skip, and a volume file would omit those for
            # good. The guard raises Busy while such entries may still become readable again.
            async with self._compaction.files.loss_guard.converting(segments):
                copies = await self._log.volumes.copy_for_archive(
                    segments,
                    aborted=partition.machine.aborted_in(segments[0].base_offset, segments[-1].end_offset),
                    log_start=partition.machine.log_start,
                    start_offset=start_offset,
                    # Raise the write rate with the backlog of sealed segments, so that archiving can catch
                    # up.
                    rate_factor=_WRITE_RATE_FACTOR + self._sealed_bytes_after(segments[-1]) // SEGMENT_BYTES,
                )

            try:
                for volume, data in copies:
                    await archive.store_volume(self._log.spec, volume, *data)
            except ArchiveUnavailable, ArchiveRefused:
                self._backoff_ms = min(max(2 * self._backoff_ms, PAUSE_MS), PAUSE_MS_MAX)
                self._backoff_until_ms = self._host.now_ms() + self._backoff_ms
                raise
            self._backoff_ms = 0
            self._propose_volumes([volume for volume, _ in copies], segments[-1].last_batch_ms)
            return True

    def _sealed_bytes_after(self, last: Segment) -> int:
        """Return the size of the sealed segments after ``last``. Archiving speeds up with this backlog, which
        would otherwise fill the disks.
        """
        segments = self._log.segments
        return sum_bytes(segments, count_up_to_index(segments, last.last_index), count_sealed(segments))

    # -- segments --------------------------------------------------------------------------------------------

    def _choose_segments(self, staged: PartitionState) -> list[Segment]:
        """Return the oldest sealed segments that are not archived yet, as many as fit in one volume file."""
        end = staged.volumes[-1].end_offset if staged.volumes else 0
        last_index = staged.volumes[-1].last_index if staged.volumes else 0
        chosen: list[Segment] = []
        size = 0
        segments = self._log.segments
        first = max(count_below_offset(segments, end), count_up_to_index(segments, last_index))
        for slot in range(first, count_below_offset(segments, self._partition.machine.last_stable_offset)):
            segment = segments[slot]
            size += _size(segment)
            if chosen and size > SEGMENT_BYTES:
                break
            chosen.append(segment)
        return chosen

    def _propose_volumes(self, made: Sequence[Volume], last_batch_ms: int) -> None:
        """Propose ``AddVolumes`` for these uploaded volume files, so that all replicas can read them from the
        archive.
        """
        archived = [
            msgspec.structs.replace(volume, is_archived=True, last_batch_ms=last_batch_ms) for volume in made
        ]
        staged = self._partition.check_leading()
        command = AddVolumes(tuple(archived))
        refusal: RaftlogError | None = staged.check_command(command)
        if refusal is None:
            self._propose(staged, command)
        else:  # Retention has deleted these records meanwhile, or another leader has added other volumes.
            logger.debug("%s: the uploaded volumes are no longer needed: %s", self._partition.name, refusal)


def _size(segment: Segment) -> int:
    return segment.append_position - SEGMENT_HEADER_BYTES


# Keeps a partition's list of archived volume files short, by replacing many old entries with one bundle.
#
# A bundle is an index file that describes many volume files (:mod:`raftlog.storage.volumes.bundles`). The
# leader writes the bundle to its own disk and to the archive, and then commits `SetVolumes` with the shorter
# list. The other replicas fetch the bundle before they switch to that list, just as they fetch the output of
# a compaction.


def choose_bundles(volumes: Sequence[Volume], config: StorageConfig) -> Iterator[int]:
    """Choose groups of consecutive volume files to replace with bundles, and yield the position of each group
    in ``volumes``, oldest first.

    A bundle is one list entry that stands for many files. The function stops as soon as the list would be
    short enough. The newest volume is never bundled, because it says where the Raft log continues.
    """
    size = config.volumes_per_bundle
    excess = len(volumes) - config.volume_list_length
    run_length = 0
    for position in range(len(volumes) - 1):
        if excess <= 0:
            return
        volume = volumes[position]
        run_length = 0 if volume.is_on_disk or volume.is_lost else run_length + 1
        if run_length == size:
            yield position + 1 - size
            excess = excess - size + 1
            run_length = 0


async def bundle_old_volumes(
    partition: RecordReplica, compaction: PartitionCompaction, archive: Archive
) -> None:
    """Shorten the partition's list of volumes if it has become too long. Only the leader can do this.

    Raises:
        RaftlogError: The list is unchanged, and the caller tries again later.
    """
    files = partition.log.volumes
    config = partition.log.config

    async with compaction.files.volumes_lock:
        staged = partition.check_leading()
        term = partition.node.term
        volumes = staged.volumes
        index = staged.applied_index
        # In the new list, each bundle (an index file) replaces a run of volumes. ``end`` is the position in
        # ``volumes`` up to which the new list has been built.
        shorter: list[Volume] = []
        bundles: list[Volume] = []
        end = 0
        try:
            for start in choose_bundles(volumes, config):
                stop = start + config.volumes_per_bundle
                bundle, data = encode_bundle(volumes[start:stop], term, index)
                await archive.store_volume(partition.log.spec, bundle, data)
                await files.store_bundle(bundle, data)
                bundles.append(bundle)
                shorter += (*volumes[end:start], bundle)
                end = stop
            # Commit the shortened list of volume files only if the Raft term is unchanged. Otherwise, another
            # leader may have changed the list during the uploads above, and this commit would overwrite that
            # change.
            if bundles and partition.node.term == term:
                await compaction.files.commit_volumes((*shorter, *volumes[end:]))
        finally:
            # Delete the newly written bundle files if the commit did not happen. The call is also safe after
            # a successful commit, because ``remove`` skips the files that the replica is using.
            await files.remove(bundles)
