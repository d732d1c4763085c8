"""Tracks the damage on a broker's disk that can be repaired with data from peers.

A replica that could not be recovered does not run. It is not among the store's logs, and nothing can be
appended to it. Its journal (WAL) records are kept in memory, because they continue the repaired segments, and
peers may need them in the meantime. The journal copies them to each new file, so that no old file has to be
kept for them.

A running replica may also have damaged segments and snapshots. Reads of those parts fail, but everything else
keeps working.

Entries that no replica has any more are *skipped* (``skip_lost_entries``). The log continues after them, and
readers are told what is missing. Entries that the disk merely cannot read are skipped only with the user's
consent. Until then, their segment stays registered as damaged.
"""

from collections.abc import AsyncIterator, Awaitable, Callable, Container, Iterable, Mapping
from contextlib import AbstractAsyncContextManager, asynccontextmanager, suppress

import msgspec

from raftlog.errors import DamagedData, StorageFailed
from raftlog.model.volume import Volume
from raftlog.record.frame import Buffer
from raftlog.storage.config import ReplicaSpec, StorageConfig
from raftlog.storage.disk import Disk
from raftlog.storage.journal.replay import ReferencedFrames, UnrecoveredReplica
from raftlog.storage.recovery.replicas import RecoveredReplica, recover_replica
from raftlog.storage.recovery.segments import load_segments
from raftlog.storage.repair.intact_frames import (
    find_anchors,
    find_first_damage,
    read_intact_frames,
    run_from_entries,
)
from raftlog.storage.repair.log_repair import LogRepair
from raftlog.storage.repair.missing_entries import skip_lost_in_journal
from raftlog.storage.repair.missing_records import (
    DamagedRange,
    SegmentScan,
    apply_scan,
    find_damaged_ranges,
    load_missing,
    scan_running_segment,
    skip_lost_entries,
    store_missing,
)
from raftlog.storage.repair.segment_writer import SegmentWriter
from raftlog.storage.replica_log import ReplicaLog
from raftlog.storage.segments.damage import BrokenLog, BrokenSnapshot
from raftlog.storage.segments.missing import MissingRecords, OnUnreadable
from raftlog.storage.segments.segment import Segment
from raftlog.storage.snapshot_file import parse_snapshot, read_snapshot, snapshot_path
from raftlog.storage.volumes.volume_file import volume_path

ReopenReplica = Callable[[RecoveredReplica], Awaitable[None]]
PauseFlush = Callable[[ReplicaLog], AbstractAsyncContextManager[None]]


class DamageRegistry:
    """Tracks all known damage on one disk.

    Args:
        logs: The logs of the running replicas.
        reopen: Called with a replica that has been repaired and recovered, to add it to the running ones.
        pause_flush: Keeps the flusher and the journal from writing to a running log's segments.

    Attributes:
        unrecovered: The replicas that are too damaged to run, by id.
        restarted_from_snapshot: The ids of the replicas whose logs were restarted after a peer's snapshot.
            They may lack volume files.
        missing: The permanently lost ranges that each log skips, by replica id.
        on_damage_found: Called with a running replica's id when damage is found in one of its files.
    """

    def __init__(
        self,
        disk: Disk,
        config: StorageConfig,
        logs: Mapping[int, ReplicaLog],
        reopen: ReopenReplica,
        pause_flush: PauseFlush,
    ) -> None:
        self.unrecovered: dict[int, UnrecoveredReplica] = {}
        self.restarted_from_snapshot: set[int] = set()
        self.missing: dict[int, tuple[MissingRecords, ...]] = {}
        self.on_damage_found: Callable[[int], None] = _ignore

        self._disk = disk
        self._config = config
        self._logs = logs
        self._reopen = reopen
        self._pause_flush = pause_flush
        # The damaged files of running replicas, by replica id: segments by their base index, and snapshots by
        # their index.
        self._damaged_segments: dict[int, dict[int, Segment]] = {}
        self._damaged_snapshots: dict[int, set[int]] = {}
        self._verified_segments: dict[int, list[Segment]] = {}
        """For each replica that failed to recover, the intact segments before the damage, by replica id. The
        next recovery attempt does not verify them again.
        """

    # -- what is known ---------------------------------------------------------------------------------------

    @property
    def needing_repair(self) -> list[int]:
        """The ids of all replicas that have something to repair."""
        return sorted({*self.unrecovered, *self._damaged_segments, *self._damaged_snapshots})

    @property
    def has_damaged_segments(self) -> bool:
        """Whether any running replica has a segment that is waiting for its repair."""
        return bool(self._damaged_segments)

    def has_damage(self, replica_id: int) -> bool:
        """Return whether a running replica has damaged files or lacks volume files."""
        if replica_id in self._damaged_segments or replica_id in self._damaged_snapshots:
            return True
        log = self._logs.get(replica_id)
        return log is not None and log.volumes.needs_volumes

    def is_damaged(self, segment: Segment) -> bool:
        """Return whether a segment of a running replica is waiting for its repair."""
        return segment.base_index in self._damaged_segments.get(segment.spec.replica_id, ())

    def spec_of(self, replica_id: int) -> ReplicaSpec | None:
        """Return the replica's spec, or None if the replica was removed."""
        damaged = self.unrecovered.get(replica_id)
        if damaged is not None:
            return damaged.spec
        log = self._logs.get(replica_id)
        return log.spec if log is not None else None

    def replicas_of(self, topic_id: bytes, partition: int) -> list[int]:
        """Return the ids of all replicas of a partition on this disk, including damaged ones."""
        specs = [log.spec for log in self._logs.values()]
        specs += [damaged.spec for damaged in self.unrecovered.values()]
        return [spec.replica_id for spec in specs if (spec.topic_id, spec.partition) == (topic_id, partition)]

    def add_damaged_segment(self, segment: Segment) -> None:
        """Record that a segment of a running replica is damaged."""
        replica_id = segment.spec.replica_id
        known = self._damaged_segments.setdefault(replica_id, {})
        if segment.base_index not in known:
            known[segment.base_index] = segment
            self.on_damage_found(replica_id)

    def add_damaged_snapshot(self, replica_id: int, index: int) -> None:
        """Record that a snapshot of a running replica is corrupt or missing."""
        known = self._damaged_snapshots.setdefault(replica_id, set())
        if index not in known:
            known.add(index)
            self.on_damage_found(replica_id)

    def add_damaged_volume(self, replica_id: int, volume: Volume) -> None:
        """Record that a volume file of a running replica is damaged. The replica then fetches it again
        (``broker/partitions/compaction.py``).
        """
        log = self._logs.get(replica_id)
        if log is not None and log.volumes.is_listed(volume) and volume not in log.volumes.damaged:
            log.volumes.damaged.add(volume)
            self.on_damage_found(replica_id)

    def add_damaged_file(self, replica_id: int, path: str) -> None:
        """Record that compaction found damage in the segment or volume file at ``path`` of a running
        replica.
        """
        log = self._logs.get(replica_id)
        if log is not None:
            for segment in log.segments:
                if segment.path == path:
                    self.add_damaged_segment(segment)
            for volume in log.volumes.listed:
                if volume_path(replica_id, volume) == path:
                    self.add_damaged_volume(replica_id, volume)

    def forget(self, replica_id: int) -> None:
        """Drop everything that is recorded about a removed replica."""
        self.unrecovered.pop(replica_id, None)
        self._verified_segments.pop(replica_id, None)
        self._damaged_segments.pop(replica_id, None)
        self._damaged_snapshots.pop(replica_id, None)
        self.missing.pop(replica_id, None)

    # -- repair ----------------------------------------------------------------------------------------------

    async def next_damage(self, replica_id: int, postponed: Container[int] = ()) -> DamagedData | None:
        """Return the next damage to repair in a replica, or None if no damage is left and the replica is
        running.

        A BrokenLog or BrokenSnapshot can be repaired from peers. Any other DamagedData cannot be repaired.

        Args:
            postponed: The base indexes of the segments to leave out, if the replica's log has been recovered.
        """
        damaged = self.unrecovered.get(replica_id)
        if damaged is not None:
            return await self._try_to_recover(damaged)
        log = self._logs.get(replica_id)
        if log is None:
            self.forget(replica_id)
            return None
        return await self._next_segment(log, postponed) or await self._next_snapshot(log)

    async def _try_to_recover(self, damaged: UnrecoveredReplica) -> DamagedData | None:
        """Try again to recover a damaged replica, and put it back into service if that succeeds. Otherwise
        return the next damage to repair.
        """
        spec = damaged.spec
        try:
            replica = await recover_replica(
                self._disk,
                self._config,
                spec=spec,
                replayed=damaged.replayed,
                source=ReferencedFrames(self._disk),
                verified_segments=self._verified_segments.setdefault(spec.replica_id, []),
            )
        except DamagedData as error:
            damaged.error = error
            return error

        self._verified_segments.pop(spec.replica_id, None)
        # The replica may have been removed during the recovery. Reopen it only if it was not.
        if spec.replica_id in self.unrecovered:
            await self._reopen(replica)
        return None

    async def _next_segment(self, log: ReplicaLog, postponed: Container[int]) -> BrokenLog | None:
        known = self._damaged_segments.get(log.spec.replica_id, {})
        for base_index, segment in sorted(known.items()):
            if base_index in postponed:
                continue
            if segment in log.segments:
                broken = await find_first_damage(self._disk, segment)
                # Retention may have removed the segment during the scan.
                if broken is not None and segment in log.segments:
                    return broken
            if segment.missing and log.has_segment(segment):
                await self.recheck_missing(log, segment)
            known.pop(base_index, None)
        if not known:
            self._damaged_segments.pop(log.spec.replica_id, None)
        return None

    async def _next_snapshot(self, log: ReplicaLog) -> BrokenSnapshot | None:
        replica_id = log.spec.replica_id
        known = self._damaged_snapshots.get(replica_id, set())
        for index in sorted(known):
            try:
                log_starts_after_it = index == log.first_index - 1 > 0
                if index in log.snapshots or log_starts_after_it:
                    await read_snapshot(self._disk, replica_id, index)
            except FileNotFoundError, DamagedData:
                return BrokenSnapshot.at(log.spec, (index,))
            known.discard(index)
        if not known:
            self._damaged_snapshots.pop(replica_id, None)
        return None

    async def load_missing(self) -> None:
        """Load the list of permanently lost ranges that earlier repairs skipped."""
        self.missing = await load_missing(self._disk)

    async def mark_missing(self, log: ReplicaLog) -> None:
        """Tell each of a log's segments which of its entries are permanently lost, so that reads can report
        them. Call this before the log is read.

        The ranges are read again, because the fault that hid them may have passed.
        """
        all_parts = self.missing.get(log.spec.replica_id, ())
        if not all_parts:
            return

        for segment in list(log.segments):
            parts = tuple(part for part in all_parts if part.base_index == segment.base_index)
            if not parts or segment.missing:
                continue
            segment.missing = parts
            log.collect_missing()

            scan = await self.recheck_missing(log, segment)
            if scan.is_unreadable and segment.missing:
                self.add_damaged_segment(segment)

    async def recheck_missing(self, log: ReplicaLog, segment: Segment) -> SegmentScan:
        """Read a segment's lost ranges from the device again, and stop skipping the entries that are valid.
        Return the result of that scan.
        """
        with suppress(FileNotFoundError):
            await self._disk.drop_cache(segment.path)
        scan = await scan_running_segment(self._disk, segment)
        scanned = scan.segment
        # Unproven records have correct checksums, but no chain of CRCs shows that they belong to this log.
        segment.unproven = scan.unproven

        # Check whether each range that is missing now lies within one that was already being skipped. If not,
        # the scan has found new damage.
        is_only_known_damage = all(
            any(
                old.first_index <= new.first_index <= new.last_index <= old.last_index
                for old in segment.missing
            )
            for new in scanned.missing
        )

        if not is_only_known_damage:
            self.add_damaged_segment(segment)  # Only a repair may give up further entries.
        elif scanned.missing != segment.missing:
            await self._apply_scan(log, segment, scanned)
        return scan

    async def _apply_scan(self, log: ReplicaLog, segment: Segment, scanned: Segment) -> None:
        if not log.has_segment(segment):
            return
        await apply_scan(self._disk, segment, scanned)
        for log_segment in log.segments:
            log_segment.totals = None
        log.collect_missing()
        await self._store_missing(log.spec.replica_id, log.missing)

    async def _store_missing(self, replica_id: int, parts: Iterable[MissingRecords]) -> None:
        self.missing[replica_id] = tuple(sorted(parts, key=lambda part: part.first_index))
        await store_missing(self._disk, self.missing)

    def is_committed(self, broken: BrokenLog) -> bool:
        """Return whether the damaged entries are known to be committed.

        That is the case if the replica is running, or if the entries precede its checkpoint in the journal
        (WAL).
        """
        damaged = self.unrecovered.get(broken.segment.spec.replica_id)
        return damaged is None or broken.segment.last_index < damaged.checkpoint.index

    async def find_damaged_ranges(self, segment: Segment) -> list[DamagedRange]:
        """Return the ranges of the damaged segment that have no valid entries.

        These are the ranges that :meth:`skip_lost_entries` would skip.

        Raises:
            FileNotFoundError: The replica or the segment has been removed.
        """
        replica_id = segment.spec.replica_id
        if (damaged := self.unrecovered.get(replica_id)) is not None:
            return await find_damaged_ranges(self._disk, segment, damaged.checkpoint)
        log = self._logs.get(replica_id)
        if log is None or segment.base_index < log.first_index:
            raise FileNotFoundError(segment.path)
        return await find_damaged_ranges(self._disk, log.segment_of(segment.base_index), None)

    async def skip_lost_entries(
        self, damage: DamagedData, replica_id: int, on_unreadable: OnUnreadable
    ) -> bool:
        """Skip entries that no replica has any more, so that the log can continue after them.

        Args:
            damage: The damage that :meth:`next_damage` returned for this replica.
            on_unreadable: Called before anything is changed, if the entries may be intact.

        Returns:
            False if the entries cannot be skipped.

        Raises:
            StorageFull, StorageFailed: The disk is full or has failed.
        """
        damaged = self.unrecovered.get(replica_id)
        log = self._logs.get(replica_id)
        # The first case is a replica that is too damaged to run. If this attempt skips nothing new, another
        # one would not help.
        if damaged is not None:
            already_skipped = set(self.missing.get(replica_id, ()))
            skipped = await self._skip_lost_in_unrecovered(damaged, on_unreadable)
            if already_skipped.issuperset(skipped):
                return False
            await self._store_missing(replica_id, already_skipped.union(skipped))
            return True

        if log is None or not isinstance(damage, BrokenLog):
            return False

        # The replica is running. Scan the damaged segment, and make it skip the ranges without valid entries.
        base_index = damage.segment.base_index
        # ``damage.segment`` only describes the segment up to the damage, so look up the log's own object.
        # There is at most one, and none if the segment has been removed since.
        for segment in [candidate for candidate in log.segments if candidate.base_index == base_index]:
            scan = await scan_running_segment(self._disk, segment)
            scan.check(on_unreadable)
            segment.unproven = scan.unproven
            await self._apply_scan(log, segment, scan.segment)
        self._damaged_segments.get(replica_id, {}).pop(base_index, None)
        return True

    async def _skip_lost_in_unrecovered(
        self, damaged: UnrecoveredReplica, on_unreadable: OnUnreadable
    ) -> tuple[MissingRecords, ...]:
        """Skip the next lost entries of a replica that could not be recovered, and return their ranges. The
        result is empty if nothing can be skipped.
        """
        try:
            verified_segments = self._verified_segments.get(damaged.spec.replica_id)
            loaded = await load_segments(
                self._disk,
                self._config,
                spec=damaged.spec,
                checkpoint=damaged.checkpoint,
                verified_segments=verified_segments,
            )
        except BrokenLog as broken:
            return await skip_lost_entries(self._disk, broken, damaged.checkpoint, on_unreadable)
        except DamagedData:
            return ()
        # The segments are intact, so the lost entries are among those of the journal (WAL).
        last = loaded.segments[-1]
        return await skip_lost_in_journal(
            self._disk, damaged, last=last, lock=self._lock_segment, on_unreadable=on_unreadable
        )

    async def start_log_repair(self, broken: BrokenLog) -> LogRepair:
        """Start repairing a broken log."""
        return LogRepair(self._disk, broken, await find_anchors(self._disk, broken), self._lock_segment)

    def start_salvage(self, segment: Segment) -> SegmentWriter:
        """Return a writer for the single entries that peers or the archive have of a damaged segment."""
        return SegmentWriter(self._disk, segment, self._lock_segment, skips_unreadable=True)

    @asynccontextmanager
    async def _lock_segment(self, segment: Segment) -> AsyncIterator[int]:
        """See :data:`~raftlog.storage.repair.segment_writer.LockSegment`."""
        log = self._logs.get(segment.spec.replica_id)
        if log is None:  # A replica that does not run has no other writers.
            yield await self._disk.file_size(segment.path)
            return
        async with self._pause_flush(log):
            running = log.segment_of(segment.base_index)
            if log.removed or running.path != segment.path:
                raise FileNotFoundError(segment.path)
            yield running.end_position

    async def replace_snapshot(self, replica_id: int, index: int, data: Buffer) -> None:
        """Replace a damaged snapshot with a peer's copy. The peer's file is identical, because it captures
        the same state of the same Raft group.

        Raises:
            DamagedData: The data is corrupt, or does not match the log.
            StorageFull, StorageFailed: The disk is full or has failed.
        """
        path = snapshot_path(replica_id, index)
        snapshot = parse_snapshot(data, index, path)
        log = self._logs.get(replica_id)

        if log is not None and index == log.first_index - 1 and snapshot.crc != log.prev_crc:
            raise DamagedData(
                f"cannot repair {path}: the snapshot received from a peer belongs to another log",
                path=path,
                position=0,
            )

        await self._disk.replace_file(path, bytes(data))
        if log is not None and index not in log.snapshots:
            log.snapshots.append(index)
            log.snapshots.sort()

    async def start_after_snapshot(self, replica_id: int, index: int, data: Buffer) -> bool:
        """Make the log of an unrecovered replica start after a peer's snapshot at ``index``.

        This is used when retention has removed the earlier entries from all peers. The replica keeps its
        term, its vote and all later entries.

        Returns:
            False if the replica's log does not continue from that snapshot.

        Raises:
            DamagedData: The snapshot is corrupt.
            StorageFull, StorageFailed: The disk is full or has failed.
        """
        path = snapshot_path(replica_id, index)
        snapshot = parse_snapshot(data, index, path)

        damaged = self.unrecovered.get(replica_id)
        if damaged is None or not damaged.checkpoint.first_index <= index <= damaged.checkpoint.index:
            return False

        if index == damaged.checkpoint.index:
            continues_snapshot = damaged.checkpoint.crc == snapshot.crc
        else:
            continues_snapshot = bool(
                await read_intact_frames(
                    self._disk, replica_id, index=index + 1, prev_crc=snapshot.crc, bytes_max=1
                )
            )
        if not continues_snapshot:
            return False

        await self._disk.replace_file(path, bytes(data))
        # This change is not persisted yet. If the process ends before the journal's next checkpoint, the next
        # start finds the same damage and repairs it in the same way.
        damaged.checkpoint = msgspec.structs.replace(damaged.checkpoint, first_index=index + 1)
        self.restarted_from_snapshot.add(replica_id)
        return True

    async def drop_snapshot(self, replica_id: int, index: int) -> bool:
        """Remove a damaged snapshot of a running replica, unless its log starts after that snapshot.

        Returns:
            False if the log needs the snapshot.
        """
        log = self._logs.get(replica_id)
        if log is None or index <= log.first_index - 1:
            return False
        if index in log.snapshots:
            log.snapshots.remove(index)
        await self._disk.remove(snapshot_path(replica_id, index))
        known = self._damaged_snapshots.get(replica_id, set())
        known.discard(index)
        return True

    # -- for peers -------------------------------------------------------------------------------------------

    async def read_frames(self, replica_id: int, index: int, prev_crc: int, bytes_max: int) -> bytes:
        """Read encoded entries (frames) from ``index`` on for a peer, from any intact place on this disk.

        Args:
            prev_crc: The CRC of the entry before ``index``. Only frames that chain from it are returned.
            bytes_max: A soft limit. At least one frame is returned if there is one.

        Returns:
            Consecutive valid frames, or b"" if there are none.
        """
        log = self._logs.get(replica_id)
        if log is not None and log.first_index <= index <= log.last_index:
            try:
                entries = await log.entries(index, log.last_index + 1, bytes_max)
            except DamagedData, StorageFailed:
                pass  # The undamaged parts of the files may still have these entries.
            else:
                return run_from_entries(entries, index, prev_crc, bytes_max)

        damaged = self.unrecovered.get(replica_id)
        if damaged is not None:
            frames = run_from_entries(damaged.journaled(), index, prev_crc, bytes_max)
            if frames:
                return frames
        return await read_intact_frames(self._disk, replica_id, index, prev_crc=prev_crc, bytes_max=bytes_max)

    def read_frames_in_memory(self, replica_id: int, index: int, prev_crc: int, bytes_max: int) -> bytes:
        """Return encoded entries like :meth:`read_frames`, but only if a running log has them in memory."""
        log = self._logs.get(replica_id)
        if log is None or not log.tail.first_index <= index <= log.last_index:
            return b""
        return run_from_entries(
            log.tail.slice(index, log.last_index + 1, bytes_max), index, prev_crc, bytes_max
        )

    async def read_snapshot_chunk(
        self, replica_id: int, index: int, position: int, size: int
    ) -> tuple[bytes, int]:
        """Return up to ``size`` bytes of a snapshot file and the file's total size, or (b"", 0) if there is
        no such file. The receiver verifies the bytes, so they are not checked here.
        """
        path = snapshot_path(replica_id, index)
        try:
            file = await self._disk.open(path)
            try:
                return await file.read(position, size), await self._disk.file_size(path)
            finally:
                file.close()
        except FileNotFoundError:
            return b"", 0


def _ignore(replica_id: int) -> None:
    """Do nothing. This is the default ``on_damage_found`` callback."""
