"""Archiving: older records of ordinary topics go to the archive, and leave the disks when these need room.

::

    records   0 ………… 700 │ 700 ……… 900 │ 900 …… 1000
              volumes in the archive   │ growing segment
                         │ segments that replicas still have

1. The leader makes volumes of complete segments, with all records but aborted ones, and writes them to the
   archive.
2. Then it proposes ``AddVolumes``. Only committed entries are in volumes, so one that another leader has
   succeeded meanwhile does no harm: nobody names what it has written.
3. Each replica drops its oldest segments that volumes replace, as far as the topic's local retention says or
   its disk is nearly full. Before that it looks whether the archive has them (``volume_upkeep.py``).

Compacted topics are not archived yet: their replicas have all of their volumes. They also have the few tasks
that are left behind retention (``thinning.py``), so that a queue does not wait for the archive.
"""

from __future__ import annotations

import asyncio
import logging
from bisect import bisect_right
from collections.abc import Callable, Sequence
from typing import Final

import msgspec

from raftlog.broker.archiving.archive import Archive
from raftlog.broker.partitions.compaction import PartitionCompaction
from raftlog.broker.partitions.record_replica import RecordReplica
from raftlog.broker.partitions.retention import Retention
from raftlog.broker.partitions.volume_upkeep import VolumeUpkeep
from raftlog.errors import ArchiveRefused, ArchiveUnavailable, Busy, RaftlogError
from raftlog.record.volume import Volume
from raftlog.state.partition import AddVolumes, PartitionState
from raftlog.storage.segments.segment import SEGMENT_HEADER_BYTES, Segment

logger = logging.getLogger("raftlog.broker")

SEGMENT_BYTES: Final = 32 << 20
"""The leader ends a segment of this size, so that its records are soon in the archive."""
SEGMENT_PART_BEFORE_CUT: Final = 0.5
"""And shortly before the next cut one that has this part of it. The cut has to save what is in no volume, and
would write these records once more."""
SEGMENT_MS: Final = 3_600_000
"""And one of this age, if it has ``SEGMENT_BYTES_MIN``."""
SEGMENT_BYTES_MIN: Final = 1 << 20
FULL_PART: Final = 0.8
"""Of the disk. Above it, the oldest segments go that are in the archive."""
_NO_LIMIT: Final = 1 << 63
_AT_ONCE: Final = 16
"""How many volumes a partition archives before the others of its broker."""
_POLL_S: Final = 0.02
_PATIENCE_S: Final = 0.5
"""For the end of a segment. A slow majority would hold up other partitions."""
_HASTE: Final = 8
"""Volumes are made in memory, of what was written lately: other than a compaction, this leaves the device to
others."""
PAUSE_MS: Final = 1000
PAUSE_MS_MAX: Final = 30_000
"""Between tries while the archive does not answer, twice as long each time."""


class PartitionArchiving:
    """The part of one replica in archiving its partition.

    Args:
        partition: the replica.
        compaction: knows its volumes.
        propose: proposes a command that was decided against the staged state.
    """

    def __init__(
        self,
        partition: RecordReplica,
        compaction: PartitionCompaction,
        propose: Callable[[PartitionState, AddVolumes], None],
    ) -> None:
        self._partition = partition
        self._compaction = compaction
        self._propose = propose
        self._host = partition.host
        self._log = partition.log
        self._pause_ms = 0
        self._paused_until_ms = 0
        self.upkeep: Final = VolumeUpkeep(
            partition, compaction, lambda: self._host.archive, lambda: self._host.cut_part.kept
        )
        self.spare_index = _NO_LIMIT
        """The log may be dropped up to this index, as far as volumes replace it."""
        self._seen = 0, 0
        """Where the log ended when :meth:`grows_fast` was last called: base index and size of its newest
        segment."""

    @property
    def is_wanted(self) -> bool:
        """Whether new records of the partition go to the archive some day."""
        return (
            self._host.archive is not None
            and self._host.feature_level >= AddVolumes.needs_level
            and not self._partition.settings.is_compacted
        )

    def wants_segment_end(self, first_ms: int) -> bool:
        """Whether to end the newest segment because of its age. Its first batch has this leader time."""
        return (
            self.is_wanted
            and _size(self._log.segments[-1]) >= SEGMENT_BYTES_MIN
            and first_ms < self._partition.leader_time_ago(SEGMENT_MS)
        )

    def grows_fast(self) -> bool:
        """Whether so much was written since this was last asked that the partition should soon have its turn
        again."""
        newest, (base_index, size) = self._log.segments[-1], self._seen
        self._seen = newest.base_index, _size(newest)
        return newest.base_index != base_index or _size(newest) - size >= SEGMENT_BYTES_MIN

    @property
    def archived_bytes(self) -> int:
        """Size of the segments whose records the archive has: they go when the disk needs their room."""
        volumes = self._log.volumes.listed
        last_index = volumes[-1].last_index if volumes and volumes[-1].is_archived else 0
        return sum(
            _size(each) for each in self._log.segments if each.sealed and each.last_index <= last_index
        )

    async def find_spare(self) -> None:
        """Find out which segments this replica need not keep, because the archive has their records."""
        listed, start = self._log.volumes.listed, self._log.start_offset
        volumes = listed[bisect_right(listed, start, key=lambda volume: volume.end_offset) :]
        if not any(volume.is_archived for volume in volumes):  # replicas read volumes only that they have
            self.spare_index = listed[-1].last_index if listed else _NO_LIMIT
            return
        partition, last_index = self._partition, volumes[-1].last_index
        keep_ms, keep_bytes = (
            int(partition.settings.kafka_value(f"local.retention.{each}")) for each in ("ms", "bytes")
        )
        complete = [each for each in self._log.segments if each.sealed and each.last_index <= last_index]
        left = sum(_size(segment) for segment in self._log.segments)
        spare = 0
        for segment in complete:
            left -= _size(segment)
            is_old = keep_ms >= 0 and segment.last_batch_ms < partition.leader_time_ago(keep_ms)
            if not (is_old or 0 <= keep_bytes <= left):
                break
            spare = segment.last_index
        if complete and not spare and await self._host.store.used_part() > FULL_PART:
            spare = complete[(len(complete) - 1) // 2].last_index
        spare = max(spare, self._find_thinned(volumes))
        self.spare_index = self.upkeep.confirmed(spare)

    def _find_thinned(self, volumes: Sequence[Volume]) -> int:
        """Up to which index the log has records that retention has removed from these volumes."""
        partition, expired = self._partition, 0
        if partition.machine.queues.kept_from is not None:
            retention = Retention.of(partition.settings)
            old_ms = None if retention.ms is None else partition.leader_time_ago(retention.ms)
            expired = retention.start_offset(self._log.segments, old_ms) or 0
        thinned = (
            each.last_index
            for each in volumes
            if not each.is_archived
            or (each.end_offset <= expired and each.record_count < each.end_offset - each.base_offset)
        )
        return max(thinned, default=0)

    async def run_if_due(self) -> None:
        """As leader, write complete segments to the archive.

        Raises:
            RaftlogError: that is tried again.
        """
        partition, archive = self._partition, self._host.archive
        if archive is None or partition.staged is None or self._host.feature_level < AddVolumes.needs_level:
            return
        if not self._host.follows_metadata or self._host.now_ms() < self._paused_until_ms:
            return
        await self.upkeep.store_copies(partition.machine.volumes)
        if self.is_wanted:
            await self._end_large_segment()
        if self._compaction.is_running:
            return  # other partitions must not wait for that
        for _ in range(_AT_ONCE if self.is_wanted else 0):  # then it is the other partitions' turn
            if not await self._archive_segments(archive):
                break

    async def _end_large_segment(self) -> None:
        """End the newest segment if it has enough for a volume, and have it written."""
        segment, loop = self._log.segments[-1], asyncio.get_running_loop()
        is_cut_near = self._host.cut_part.is_next_near
        if _size(segment) < SEGMENT_BYTES * (SEGMENT_PART_BEFORE_CUT if is_cut_near else 1):
            return
        self._partition.end_segment()
        deadline = loop.time() + _PATIENCE_S
        while not segment.sealed and loop.time() < deadline:
            await asyncio.sleep(_POLL_S)
            await self._host.store.seal(self._log)

    async def finish(self) -> None:
        """As leader, archive all records that there are, whatever their age.

        Raises:
            Busy: a transaction is open.
            ArchiveUnavailable, ArchiveRefused: the archive.
            NotLeader: this replica leads no more.
        """
        partition, archive, log = self._partition, self._host.archive, self._log
        if archive is None:
            raise ArchiveRefused("the cluster has no archive")
        if partition.settings.is_compacted:
            await self._compaction.finish()
            return
        while True:
            staged, machine = partition.check_serving(), partition.machine
            end = machine.volumes[-1].end_offset if machine.volumes else machine.log_start
            if end >= staged.next_offset:
                await self.upkeep.store_copies(
                    machine.volumes
                )  # of volumes from when the topic was compacted
                return
            if machine.last_stable_offset < machine.next_offset:
                raise Busy(f"a transaction is open in {partition.name}, see `raftlog transactions list`")
            if not await self._archive_segments(archive):
                partition.end_segment()
                await self._host.store.seal(log)
            await asyncio.sleep(_POLL_S)

    async def _archive_segments(self, archive: Archive) -> bool:
        """Write the next complete segments to the archive. Returns whether there are any."""
        partition = self._partition
        async with self._compaction.changing:
            segments = self._choose_segments(partition.check_leading())  # it makes room
            if not segments:
                return False
            with self._compaction.reporting_damage():
                copies = await self._log.volumes.copy_for_archive(
                    segments,
                    aborted=partition.machine.aborted_in(segments[0].base_offset, segments[-1].end_offset),
                    log_start=partition.machine.log_start,
                    haste=_HASTE + self._bytes_behind(segments[-1]) // SEGMENT_BYTES,
                )
            try:
                for volume, data in copies:
                    await archive.store_volume(self._log.spec, volume, *data)
            except (ArchiveUnavailable, ArchiveRefused):
                self._pause_ms = min(max(2 * self._pause_ms, PAUSE_MS), PAUSE_MS_MAX)
                self._paused_until_ms = self._host.now_ms() + self._pause_ms
                raise
            self._pause_ms = 0
            self._name([volume for volume, _ in copies], segments[-1].last_batch_ms)
            return True

    def _bytes_behind(self, last: Segment) -> int:
        """How much is complete behind a segment. If it grew for ever, the disks would be full one day."""
        return sum(
            _size(each) for each in self._log.segments if each.sealed and each.base_index > last.base_index
        )

    # -- segments --------------------------------------------------------------------------------------------

    def _choose_segments(self, staged: PartitionState) -> list[Segment]:
        """The complete segments behind the volumes, as many as fit into one."""
        end = staged.volumes[-1].end_offset if staged.volumes else 0
        last_index = staged.volumes[-1].last_index if staged.volumes else 0
        chosen: list[Segment] = []
        size = 0
        for segment in self._log.segments:
            if not segment.sealed or segment.end_offset > self._partition.machine.last_stable_offset:
                break
            if segment.end_offset <= end or segment.last_index <= last_index:
                continue
            size += _size(segment)
            if chosen and size > SEGMENT_BYTES:
                break
            chosen.append(segment)
        return chosen

    def _name(self, made: Sequence[Volume], last_batch_ms: int) -> None:
        """Propose that everybody reads these volumes from the archive."""
        archived = [
            msgspec.structs.replace(each, is_archived=True, last_batch_ms=last_batch_ms) for each in made
        ]
        staged, command = self._partition.check_leading(), AddVolumes(tuple(archived))
        refusal: RaftlogError | None = staged.check_command(command)
        if refusal is None:
            self._propose(staged, command)
        else:  # retention has removed these records meanwhile, or another leader has named others
            logger.debug("%s: volumes in the archive are not needed: %s", self._partition.name, refusal)


def _size(segment: Segment) -> int:
    return segment.append_position - SEGMENT_HEADER_BYTES
