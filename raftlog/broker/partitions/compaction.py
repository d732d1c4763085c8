"""Compaction: of each key the newest record stays, in volumes below the log.

::

    records   0 ………… 700 │ 700 ……… 900 │ 900 …… 1000
              volumes    │ segments    │ growing segment
                                       ▲ border

1. The leader has new volumes made of its volumes and of its complete segments up to a border. Then it reads
   these volumes, and proposes ``SetVolumes``.
2. Each follower that applies this gets the volumes from another replica, and then reads them.
3. Each replica drops its log up to the end of its own volumes.
4. When all have done that, the leader proposes ``VolumesOnly``: from then on nobody reads aborted records or
   replaced values below that offset.

A replica never drops anything before it has what replaces it, so it can always read every record, whoever
fails and whenever (:mod:`raftlog.storage.volumes.replica_volumes`). If the only one that has the new volumes
is lost, the next leader compacts its own. A replica that is too far behind for the log, or new, gets the
leader's volumes before its log begins behind them. So it cannot vote for what it cannot read, and a learner
that has caught up with the log has the volumes.

Finished tasks are removed in the same way, from any topic (``thinning.py``). But then the leader reads the
new volumes only when ``SetVolumes`` is committed: the log says whether a queue was opened before or after.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Coroutine, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from itertools import takewhile
from typing import Any, Final, Self

import msgspec

from raftlog.broker.partitions.record_replica import RecordReplica
from raftlog.broker.partitions.retention import Retention, StoredVolume
from raftlog.broker.partitions.thinning import THINNING_LEVEL, Finished, Rewrite, Thinning
from raftlog.broker.partitions.volume_transfer import VOLUME_CHUNK_BYTES, VolumeTransfer
from raftlog.config import TopicConfig
from raftlog.errors import (
    ArchiveRefused,
    ArchiveUnavailable,
    Busy,
    CorruptBatch,
    DamagedData,
    IncompatibleVersion,
    RaftlogError,
)
from raftlog.net.rpc_repair import VolumeBytesRequest, VolumeBytesResponse, VolumesResponse
from raftlog.raft.types import Entry
from raftlog.record.batch import BatchHeader
from raftlog.record.frame import FRAME_HEADER_BYTES, Buffer, iter_frames
from raftlog.record.record_keys import keys_of
from raftlog.record.runs import Runs
from raftlog.record.volume import Volume
from raftlog.state.partition import PartitionState, SetVolumes, VolumesOnly
from raftlog.storage.segments.segment import SEGMENT_HEADER_BYTES, Segment, batch_fields
from raftlog.storage.snapshot_file import LogSnapshot
from raftlog.storage.volumes.compaction import is_read
from raftlog.storage.volumes.replica_volumes import cover

logger = logging.getLogger("raftlog.broker")

PATIENCE_MS: Final = 30_000
"""A leader that lacks the volumes that the state names waits this long for a replica that has them, before it
compacts its own."""
READER_PAUSE_MS: Final = 10_000
"""When another replica has got nothing of the volumes for so long, they may be replaced."""
_READ_BYTES: Final = 1 << 20
VOLUMES_ONLY_PER_RETENTION: Final = 16
"""How many offsets of ``VolumesOnly`` the state remembers at most."""
_POLL_S: Final = 0.02


@dataclass(frozen=True, slots=True)
class Compaction:
    """When a partition is compacted.

    Args:
        dirty_ratio: when more than this part of its bytes is new.
        lag_min_ms: only records older than this are.
        lag_max_ms: when a new record is older than this, whatever the ratio; None: there is no such limit.
    """

    dirty_ratio: float
    lag_min_ms: int
    lag_max_ms: int | None

    @classmethod
    def of(cls, config: TopicConfig) -> Self | None:
        """As the topic's settings say; None: it is not compacted."""
        if not config.is_compacted:
            return None
        return cls(
            config.min_cleanable_dirty_ratio, config.min_compaction_lag_ms, config.max_compaction_lag_ms
        )

    def choose(
        self, segments: Sequence[Segment], clean_end: int, clean_bytes: int, stable: int, now_ms: int
    ) -> list[Segment]:
        """The segments to compact now, oldest first; [] if it is not time yet.

        Args:
            segments: of the log, oldest first.
            clean_end: record offset at which the present volumes end.
            clean_bytes: their size.
            stable: the last stable offset: no open transaction begins below it.
            now_ms: leader time.
        """
        chosen = self.find_ripe(segments, clean_end, stable, now_ms)
        if not chosen:
            return []
        dirty_bytes = sum(segment.end_position - SEGMENT_HEADER_BYTES for segment in chosen)
        is_dirty = dirty_bytes > self.dirty_ratio * (clean_bytes + dirty_bytes)
        is_late = self.lag_max_ms is not None and chosen[0].first_batch_ms < now_ms - self.lag_max_ms
        lacks_records = any(segment.missing for segment in chosen)  # only volumes get an archive past these
        return chosen if is_dirty or is_late or lacks_records else []

    def find_ripe(
        self, segments: Sequence[Segment], clean_end: int, stable: int, now_ms: int
    ) -> list[Segment]:
        """The segments that may be compacted. The arguments are those of :meth:`choose`."""
        ripe: list[Segment] = []
        for segment in _complete(segments, clean_end, stable):
            is_old = segment.last_batch_ms <= now_ms - self.lag_min_ms
            if not is_old:
                break
            ripe.append(segment)
        return ripe


class PartitionCompaction:
    """The part of one replica in the compaction of its partition.

    Args:
        partition: the replica.
        propose: proposes a command that was decided against the staged state.
        store_copies: has the archive, if there is one, keep copies of these volumes.
    """

    def __init__(
        self,
        partition: RecordReplica,
        propose: Callable[[PartitionState, SetVolumes | VolumesOnly], None],
        store_copies: Callable[[Sequence[Volume]], Awaitable[None]],
    ) -> None:
        self._partition = partition
        self._propose = propose
        self._store_copies = store_copies
        self._host = partition.host
        self._log = partition.log
        self._volumes = partition.log.volumes
        self._replica_id: Final = partition.log.spec.replica_id
        self._transfer = VolumeTransfer(self._host.router, self._replica_id, partition.hosts, self._volumes)
        self.changing: Final = asyncio.Lock()
        """Held by whoever makes, gets or replaces volumes."""
        self.thinning: Final = Thinning(partition, self._volumes.full_bytes)
        self._compacting: asyncio.Task[list[Volume]] | None = None
        self._read_ms = -READER_PAUSE_MS
        """When another replica last got a part of a volume from here."""
        self._last_times: dict[Volume, int] = {}
        """Leader time of the last entry in each volume, once it was read."""
        self._oldest = -1, 0
        """(log start, leader time of the first batch from there on), as found last in a volume."""
        self._counted: tuple[Volume | None, int, int] = None, 0, 0
        """(first volume, offset up to which its records were counted, their number)."""
        self._paused_until_ms = 0
        """When to compact again after a failure."""
        self._lacking_since_ms = -1
        """Since when this leader lacks volumes that the state names; -1: it does not."""

    @property
    def is_running(self) -> bool:
        """Whether this leader is making volumes, which may take minutes."""
        return self._compacting is not None

    @property
    def clean_bytes(self) -> int:
        """Bytes of the records that the last compaction has left."""
        return self._volumes.size_bytes

    @property
    def dirty_bytes(self) -> int:
        """Bytes that were written since, whether or not they can be compacted yet."""
        end = self._volumes.end_offset
        return sum(
            segment.append_position - SEGMENT_HEADER_BYTES
            for segment in self._log.segments
            if not segment.sealed or segment.end_offset > end
        )

    @property
    def droppable_index(self) -> int:
        """The log may be dropped up to this index, because volumes replace it; 0: it may not."""
        last = self._volumes.listed[-1] if self._volumes.listed else None
        for segment in self._log.segments:
            if last is not None and (segment.last_index, segment.last_crc) == (
                last.last_index,
                last.last_crc,
            ):
                return last.last_index
        return 0

    def _are_of_this_log(self) -> bool:
        """Whether the log continues the volumes. After the loss of a majority they may hold records that the
        others have lost. Then the log stays until another replica, whose volumes fit, has it compacted."""
        return self._volumes.end_offset <= self._log.start_offset or self.droppable_index > 0

    # -- every replica ---------------------------------------------------------------------------------------

    async def follow(self) -> None:
        """Get the volumes that the state names, and read them from then on.

        Raises:
            StorageFull, StorageFailed, DamagedData: that is tried again.
        """
        partition, volumes = self._partition, self._volumes
        if not (partition.machine.volumes or volumes.listed or volumes.is_incomplete):
            return
        if self.changing.locked():
            return  # this leader makes new ones, which may take minutes
        async with self.changing:
            self.find_gap()
            named, start = partition.machine.volumes, partition.machine.log_start
            if named == volumes.listed and not volumes.is_impaired:
                return
            reached = max(self._log.start_offset, volumes.end_offset)
            if (
                cover(named, start, reached)
                and await self._transfer.fetch(named, partition.node.leader)
                and await volumes.replace(named, start)
            ):
                end = volumes.end_offset
                logger.info("broker %d: %s reads volumes up to %d", self._host.broker_id, partition.name, end)
            elif volumes.is_impaired:
                for member in [each for each in partition.hosts if each != self._replica_id]:
                    if await self._take_from(member, reached):
                        break
            self.find_gap()

    def find_gap(self) -> None:
        """Note whether records are missing below the log, which can be so after a repair."""
        machine, volumes = self._partition.machine, self._volumes
        if machine.volumes or volumes.listed or volumes.is_incomplete:
            volumes.is_incomplete = not cover(volumes.listed, machine.log_start, self._log.start_offset)

    async def _take_from(self, member: int, end: int) -> bool:
        """Get the volumes that another replica reads, if they reach ``end``, and read them. Returns whether
        this replica then has all records below ``end``."""
        try:
            found = await self._transfer.ask(member)
        except IncompatibleVersion:  # from a release without volumes
            return True
        except RaftlogError as error:  # its broker may be down, and others may have the same
            logger.debug("replica %d cannot be asked for its volumes: %s", member, error)
            return False
        start = max(self._partition.machine.log_start, found.log_start)
        if not cover(found.volumes, start, end):
            return False
        return not found.volumes or (
            await self._transfer.fetch(found.volumes, member)
            and await self._volumes.replace(found.volumes, start)
        )

    async def prepare_snapshot(self, snapshot: LogSnapshot) -> bool:
        """Get the leader's volumes before the log begins anew behind them. So this replica never lacks
        records that it could read before. Returns whether it has them."""
        async with self.changing:
            return await self._take_from(self._partition.node.leader, snapshot.next_offset)

    async def describe_stored(self) -> list[StoredVolume]:
        """The volumes below the log, for retention."""
        volumes, found = self._volumes, []
        for volume in volumes.listed:
            if volume.end_offset > self._log.start_offset:
                break
            if volume.last_batch_ms:
                found.append(StoredVolume(volume.end_offset, volume.length, volume.last_batch_ms))
                continue
            if volume not in self._last_times:
                frames = await volumes.read(volume.end_offset - 1, 1)
                *_, (last, _) = iter_frames(frames[-1], check=False)
                self._last_times = {
                    each: time for each, time in self._last_times.items() if each in volumes.listed
                }
                self._last_times[volume] = last.leader_time_ms
            found.append(StoredVolume(volume.end_offset, volume.length, self._last_times[volume]))
        return found

    async def find_expired(self, old_ms: int, due_ms: int) -> int:
        """The offset below which all records in volumes are older than the leader time ``old_ms``. If none is
        older than ``due_ms``, which is earlier, this is the log start.

        Compaction merges old records with new ones, so that a volume may never get old as a whole. Those in
        the archive do, and to look into them would take its store.
        """
        start = self._partition.machine.log_start
        if any(volume.is_archived for volume in self._volumes.listed):
            return start
        end = min(self._volumes.end_offset, self._log.start_offset)
        if start >= end:
            return start
        if self._oldest[0] != start:
            self._oldest = start, (await self._batch_from(start)).leader_time_ms
        if self._oldest[1] >= due_ms:
            return start
        while start < end:  # times never decrease
            middle = (start + end) // 2
            batch = await self._batch_from(middle)
            if batch.leader_time_ms < old_ms:
                start = batch_fields(batch.frame)[0]
            else:
                end = middle
        return start

    async def _batch_from(self, offset: int) -> Entry:
        """The batch in a volume that contains this offset or is the next one after it."""
        (frames,) = await self._volumes.read(offset, 1)
        return Entry.parse(frames, check=False)

    async def count_gaps_below_start(self) -> int:
        """How many offsets below the log start have no record in the first volume, which also has later
        offsets."""
        start = self._partition.machine.log_start
        volume = next(iter(self._volumes.listed), None)
        if volume is None or not volume.base_offset < start < volume.end_offset <= self._log.start_offset:
            return 0
        known, offset, records = self._counted
        if known != volume or offset > start:
            offset, records = volume.base_offset, 0
        within = None
        while within is None:
            (frames,) = await self._volumes.read(offset, _READ_BYTES)
            for frame, at in iter_frames(frames, check=False):
                header = BatchHeader.parse(frames, at + FRAME_HEADER_BYTES)
                if header.next_offset > start:
                    within = _count_below(frames[at + FRAME_HEADER_BYTES : at + frame.length], header, start)
                    break
                offset, records = header.next_offset, records + header.record_count
        self._counted = volume, offset, records
        return max(start - volume.base_offset - records - within, 0)

    def describe(self) -> VolumesResponse:
        """What this replica has of the records below its log, for others."""
        volumes, start, begin = self._volumes, self._partition.machine.log_start, self._log.start_offset
        if not (volumes.listed or volumes.is_incomplete):
            start = max(start, begin)  # nothing is left below its log
        return VolumesResponse(volumes.listed, start, begin)

    async def serve_bytes(self, request: VolumeBytesRequest) -> tuple[VolumeBytesResponse, bytes]:
        """Give a part of a volume to another replica."""
        if request.volume not in self._volumes.listed or request.position < 0:
            return VolumeBytesResponse(), b""
        self._read_ms = self._host.now_ms()
        size = max(0, min(request.bytes_max, VOLUME_CHUNK_BYTES))
        return VolumeBytesResponse(), await self._volumes.read_chunk(request.volume, request.position, size)

    # -- the leader ------------------------------------------------------------------------------------------

    async def run_if_due(self) -> None:
        """As leader, compact the partition if that is due.

        Raises:
            RaftlogError: that is tried again.
        """
        partition = self._partition
        if partition.staged is None or not self._host.follows_metadata:
            return
        rules = Compaction.of(partition.settings)
        if rules is None:
            await self._thin_if_due()
            return
        if self._host.feature_level < SetVolumes.needs_level:
            return
        if any(volume.is_archived for volume in self._volumes.listed):
            async with self.changing:
                await self._bring_back()
            return
        await self._report_volumes_only(self._log.start_offset)
        async with self.changing:
            if not self._may_replace_volumes():
                return
            volumes, segments = self._volumes, self._log.segments
            stable, now_ms = partition.machine.last_stable_offset, partition.leader_time_ago(0)
            chosen = rules.choose(segments, volumes.end_offset, volumes.size_bytes, stable, now_ms)
            if chosen:
                await self._compact(chosen, self.thinning.find_finished())
                return
            due = self.thinning.choose(
                volumes.listed, rules.find_ripe(segments, volumes.end_offset, stable, now_ms)
            )
            if due is not None:  # with all volumes, or an older record of a key could outlive the newest
                await self._compact(due[0].segments, due[1])

    async def finish(self) -> None:
        """As leader, have all records in volumes, and copies of these in the archive. Raises as
        :meth:`PartitionArchiving.finish`."""
        partition, log, volumes = self._partition, self._log, self._volumes
        if any(volume.is_archived for volume in volumes.listed):
            async with self.changing:
                await self._bring_back()
        while True:
            staged, machine = partition.check_serving(), partition.machine
            if _end_of(machine) >= staged.next_offset:
                break  # also applied: a snapshot names these volumes
            if machine.last_stable_offset < machine.next_offset:
                raise Busy(f"a transaction is open in {partition.name}, see `raftlog transactions list`")
            async with self.changing:  # a compaction that runs may replace volumes
                segments = [
                    each for each in log.segments if each.sealed and each.end_offset > volumes.end_offset
                ]
                if segments and segments[-1].end_offset == machine.next_offset:
                    with self.reporting_damage():
                        made = await volumes.copy_segments(
                            segments,
                            aborted=machine.aborted_in(segments[0].base_offset, segments[-1].end_offset),
                            log_start=machine.log_start,
                        )
                    if await volumes.replace((*volumes.listed, *made), machine.log_start):
                        self._name_volumes()
                    else:
                        await volumes.remove(made)
                elif volumes.end_offset < machine.next_offset:
                    partition.end_segment()
                    await self._host.store.seal(log)
            await asyncio.sleep(_POLL_S)
        await self._store_copies(volumes.listed)

    async def _bring_back(self) -> None:
        """The topic was archived before it became compacted. Get its volumes, which compaction reads and
        replaces."""
        if self._host.archive is None:
            return
        files = [_as_file(volume) for volume in self._volumes.listed]
        await self._get_from_archive(files)
        if await self._volumes.replace(files, self._partition.machine.log_start):
            self._name_volumes()

    async def _get_from_archive(self, files: Sequence[Volume]) -> None:
        """Get those of these volumes that are not on this disk."""
        archive, volumes = self._host.archive, self._volumes
        for volume in files:
            if archive is not None and not await volumes.has(volume):
                source = archive.open_volume(self._log.spec, volume)
                if not await volumes.restore(volume, [source.read]):
                    raise DamagedData(f"{source.path} is damaged", path=source.path, position=0)

    def stop(self) -> None:
        """This replica leads no more: end a compaction that runs."""
        if self._compacting is not None:
            self._compacting.cancel()

    def _may_replace_volumes(self) -> bool:
        partition, volumes, now_ms = self._partition, self._volumes, self._host.now_ms()
        staged = partition.check_serving()
        if now_ms < self._paused_until_ms or not self._are_of_this_log():
            return False
        if volumes.end_offset > (staged.volumes[-1].end_offset if staged.volumes else staged.log_start):
            self._name_volumes()  # what was proposed before is lost
            return False
        has_named = volumes.listed == staged.volumes or (
            # The archive gets new volumes more often than replicas look for them.
            not partition.settings.is_compacted
            and _files_among(volumes.listed) == _files_among(staged.volumes)
        )
        if has_named and not volumes.is_impaired:
            self._lacking_since_ms = -1
        elif self._lacking_since_ms < 0:
            self._lacking_since_ms = now_ms
        if self._lacking_since_ms >= 0 and now_ms - self._lacking_since_ms < PATIENCE_MS:
            return False  # another replica may have them
        if volumes.is_impaired and len(partition.node.conf.voters) > 1:
            # Nobody has what is damaged here. Another replica may still have what these volumes replace, and
            # has to lead to compact that.
            self._lacking_since_ms = -1
            partition.node.step_down(now_ms)
            self._host.mark(partition)
            return False
        return now_ms - self._read_ms >= READER_PAUSE_MS  # whoever gets them would have to begin anew

    @contextmanager
    def reporting_damage(self) -> Iterator[None]:
        """Have damage repaired that is found while volumes are made: perhaps nobody else reads there."""
        try:
            yield
        except DamagedData as error:
            self._host.store.damage.add_damaged_file(self._replica_id, str(error.details.get("path")))
            raise

    async def _compact(self, segments: Sequence[Segment], finished: Finished | None = None) -> None:
        partition, volumes = self._partition, self._volumes
        machine = partition.machine
        expired_ms = partition.leader_time_ago(partition.settings.delete_retention_ms)
        made = await self._make(
            volumes.compact(
                segments,
                aborted=self._aborted_in(segments),
                tombstones_below=machine.volumes_only_before(expired_ms),
                log_start=machine.log_start,
                finished=None if finished is None else finished.offsets,
            )
        )
        if made is None:
            return
        with suppress(ArchiveUnavailable, ArchiveRefused):  # it is tried again, and cuts wait for it
            await self._store_copies(made)
        if finished is not None:
            try:
                await self._commit(made, made, finished)
            finally:
                await volumes.remove(made)
        elif await volumes.replace(made, machine.log_start):
            self._name_volumes()
        else:
            await volumes.remove(made)

    def _aborted_in(self, segments: Sequence[Segment]) -> list[tuple[int, int, int]]:
        machine = self._partition.machine
        return machine.aborted_in(segments[0].base_offset, segments[-1].end_offset) if segments else []

    async def _make(self, work: Coroutine[Any, Any, list[Volume]]) -> list[Volume] | None:
        """Have volumes made. None: the leadership has ended."""
        self._compacting = asyncio.ensure_future(work)
        try:
            with self.reporting_damage():
                return await self._compacting
        except asyncio.CancelledError:
            task = asyncio.current_task()
            if task is not None and task.cancelling():
                self._compacting.cancel()
                raise
            return None
        except RaftlogError:
            self._paused_until_ms = self._host.now_ms() + PATIENCE_MS
            raise
        finally:
            self._compacting = None

    # -- finished tasks --------------------------------------------------------------------------------------

    async def _thin_if_due(self) -> None:
        """Remove finished tasks of a topic that is not compacted."""
        partition, staged = self._partition, self._partition.staged
        if (
            staged is None
            or not (staged.queues or staged.volumes)
            or self._host.feature_level < THINNING_LEVEL
        ):
            return
        files = _files_among(staged.volumes)
        if not files and not (staged.queues and Retention.of(partition.settings).has_limit):
            return
        if files:
            await self._report_volumes_only(min(self._log.start_offset, files[-1].end_offset))
        async with self.changing:
            if not self._may_replace_volumes():
                return
            if self._lacking_since_ms >= 0:
                await self._make_up_for_lost()
                return
            staged = partition.check_serving()
            segments = _complete(self._log.segments, _end_of(staged), partition.machine.last_stable_offset)
            due = self.thinning.choose(staged.volumes, segments if self._host.archive is None else [])
            if due is not None:
                await self._thin(*due)

    async def _make_up_for_lost(self) -> None:
        """No replica has the volumes that the state names. Get them from the archive, or name others."""
        volumes, machine = self._volumes, self._partition.machine
        named, end = machine.volumes, _end_of(machine)
        with suppress(DamagedData, FileNotFoundError):
            await self._get_from_archive(named)
        if await volumes.replace(named, machine.log_start) or volumes.is_impaired:
            return
        own = [each for each in volumes.listed if each.end_offset > machine.log_start]
        start = max(volumes.end_offset, machine.log_start)
        complete = _complete(self._log.segments, start, machine.last_stable_offset)
        segments = [each for each in complete if each.base_offset < end]
        if start >= end:
            self._name_volumes()
        elif segments and segments[-1].end_offset >= end:
            await self._thin(Rewrite(own[:-1], own[-1:], segments), self.thinning.find_finished())

    async def _thin(self, rewrite: Rewrite, finished: Finished | None) -> None:
        files = await self._make(self._rewrite(rewrite, Runs() if finished is None else finished.offsets))
        if files is None:
            return
        try:
            await self._store_copies(files)
            made, others = files, _files_among((*rewrite.before, *rewrite.after))
            size = sum(each.length for each in (*files, *others))
            if (
                self._host.archive is not None and size > self._volumes.full_bytes
            ):  # they may not fit on the disks
                made = [msgspec.structs.replace(each, is_archived=True) for each in files]
            await self._commit((*rewrite.before, *made, *rewrite.after), made, finished)
        except (ArchiveUnavailable, ArchiveRefused):
            self._paused_until_ms = self._host.now_ms() + PATIENCE_MS
            raise
        finally:
            await self._volumes.remove(_files_among(files))

    async def _rewrite(self, rewrite: Rewrite, finished: Runs) -> list[Volume]:
        """Make its volumes. Those that have to be read and are in the archive are here meanwhile."""
        inputs = [_as_file(each) if is_read(each, finished) else each for each in rewrite.volumes]
        fetched = [each for each in inputs if each not in rewrite.volumes]
        made: list[Volume] = []
        try:
            await self._get_from_archive(fetched)
            made = await self._volumes.thin(
                inputs,
                rewrite.segments,
                aborted=self._aborted_in(rewrite.segments),
                log_start=self._partition.machine.log_start,
                finished=finished,
            )
            return made
        finally:
            same = {each.sha256 for each in made}  # these have the same files
            await self._volumes.remove([each for each in fetched if each.sha256 not in same])

    async def _commit(
        self, volumes: Sequence[Volume], made: Sequence[Volume], finished: Finished | None
    ) -> None:
        """Have the state name these volumes, if those that were made still have all tasks, and read them."""
        partition, command = self._partition, SetVolumes(tuple(volumes))
        staged = partition.check_serving()
        if finished is not None and not self.thinning.still_holds(finished):
            return
        if staged.check_command(command) is not None:
            return  # retention has removed these records meanwhile
        if finished is not None:
            self.thinning.note_made(volumes, made, finished)
        self._propose(staged, command)
        applied: asyncio.Queue[RaftlogError | None] = asyncio.Queue()
        partition.wait_for(staged.applied_index, lambda _, error: applied.put_nowait(error))
        if await applied.get() is None:
            await self._volumes.replace(partition.machine.volumes, partition.machine.log_start)

    # -- proposals -------------------------------------------------------------------------------------------

    def _name_volumes(self) -> None:
        """Propose that all replicas read the volumes that this leader reads."""
        staged, command = self._partition.check_serving(), SetVolumes(self._volumes.listed)
        if staged.check_command(command) is None:  # else retention has removed them meanwhile
            self._propose(staged, command)

    async def _report_volumes_only(self, reached: int) -> None:
        """Once every replica reads volumes up to an offset, ``reached`` at most, say so in the log."""
        partition = self._partition
        staged = partition.check_serving()
        offset, since_ms = staged.volumes_only[-1] if staged.volumes_only else (0, 0)
        retention_ms = partition.settings.delete_retention_ms
        if reached <= offset or since_ms > partition.leader_time_ago(
            retention_ms // VOLUMES_ONLY_PER_RETENTION
        ):
            return
        for member in partition.node.conf.members:
            if member != self._replica_id:
                try:
                    reached = min(reached, (await self._transfer.ask(member)).start_offset)
                except RaftlogError:
                    return
        if reached > offset:
            expired_ms = partition.leader_time_ago(retention_ms)
            self._propose(partition.check_serving(), VolumesOnly(reached, expired_ms))


def _end_of(state: PartitionState) -> int:
    """Up to which offset nobody needs the log."""
    return max(state.volumes[-1].end_offset if state.volumes else 0, state.log_start)


def _complete(segments: Sequence[Segment], start: int, stable: int) -> list[Segment]:
    """The sealed segments with records from ``start`` on, up to the last stable offset."""
    found = takewhile(lambda each: each.sealed and each.end_offset <= stable, segments)
    return [each for each in found if each.end_offset > start]


def _files_among(volumes: Sequence[Volume]) -> list[Volume]:
    """Those that replicas have on their disks."""
    return [each for each in volumes if not each.is_archived]


def _as_file(volume: Volume) -> Volume:
    return msgspec.structs.replace(volume, is_archived=False)


def _count_below(batch: Buffer, header: BatchHeader, end: int) -> int:
    """How many records of a batch have offsets below ``end``."""
    offsets = max(end - header.base_offset, 0)
    if offsets and header.record_count < header.next_offset - header.base_offset:
        with suppress(CorruptBatch):
            return sum(offset < end for offset, _ in keys_of(batch, header))
    return offsets
