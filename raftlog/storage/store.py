"""A broker's storage: the logs of all its replicas, which share one journal (WAL).

:meth:`BrokerStore.append` never blocks, and calls its callbacks in order. Reads and all other per-replica
operations are methods of :class:`ReplicaLog`.
"""

import asyncio
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterable
from contextlib import AbstractAsyncContextManager
from typing import Final, TypeAlias

from raftlog.errors import Closed, DamagedData, RaftlogError, StorageFailed, StorageFull
from raftlog.model.volume import Volume
from raftlog.raft.types import Append, HardState
from raftlog.record.frame import Buffer
from raftlog.storage.config import ReplicaSpec, StorageConfig
from raftlog.storage.disk import Disk, ReadableFile
from raftlog.storage.disk_space import DiskSpace
from raftlog.storage.flusher import Flusher
from raftlog.storage.journal.confirmed import recall_confirmed
from raftlog.storage.journal.journal import Done, Journal
from raftlog.storage.journal.replay import UnrecoveredReplica
from raftlog.storage.journal.scan import JournalScan
from raftlog.storage.log_tail import TailMemory
from raftlog.storage.manifest import SOUND_PATH, Manifest, store_manifest
from raftlog.storage.read_turns import ReadTurns
from raftlog.storage.recovery.lost_writes import SuspectReplicas, find_losses
from raftlog.storage.recovery.replicas import (
    Progress,
    RecoveredDirectory,
    RecoveredReplica,
    recover_directory,
)
from raftlog.storage.recovery.rewrite_unsynced import rewrite_unsynced, truncate_unsynced
from raftlog.storage.recovery.start_checks import load_or_create_manifest
from raftlog.storage.repair.damage_registry import DamageRegistry
from raftlog.storage.replica_log import ConfirmInstall, RecoveredLogState, ReplicaLog
from raftlog.storage.segments.ranges import count_up_to_index
from raftlog.storage.segments.reader import SegmentReader
from raftlog.storage.segments.segment import Checkpoint, Segment, replica_folder
from raftlog.storage.snapshot_file import LogSnapshot, parse_snapshot, read_snapshot, snapshot_path
from raftlog.storage.volumes.reader import VolumeReader
from raftlog.storage.volumes.replica_volumes import ReplicaVolumes
from raftlog.util.ensure import ensure

_USUAL_JOURNAL_FILES: Final = 2
"""A busy broker has the journal (WAL) file that it writes, and one that it keeps for reuse."""
_DISK_SPACE: Final = "disk space"
OnFault: TypeAlias = Callable[[RaftlogError | None], None]


_LOGS_PER_YIELD: Final = 128
"""Yield to the event loop after preparing this many new logs, which takes a few milliseconds."""
_RECOVERY_READ_BYTES_MAX: Final = 16 << 20
"""On a clean stop, logs are flushed until the next startup has at most this many bytes to re-read. Reading
that much takes less than 0.1 s.
"""


class BrokerStore:
    """Holds all logs of one broker. Create it with :meth:`open`.

    Attributes:
        logs: The logs of the running replicas, by replica id.
        lost: The replicas that were created here but have no data left. No replica may ever vote under these
            ids again.
        damage: Tracks damaged replicas, which do not run, and damaged files of running replicas. The broker's
            other replicas are not affected.
        fault: StorageFull while the device is out of space, in which case appends wait and are retried, and
            nothing is lost. StorageFailed from the first failed write or sync until the broker is restarted.
        on_fault: Called whenever ``fault`` changes.
        watchdog: Reports reads that hang, and shortages of file descriptors or memory.
        was_clean: True if the previous stop was clean.
        metadata_index: The newest metadata log index at which a replica was removed here. The broker must not
            act on older metadata.
        rebooted: True if the machine rebooted without a clean stop of the store, so that unsynced writes may
            be lost.
    """

    def __init__(self, disk: Disk, config: StorageConfig, disk_id: bytes) -> None:
        self.logs: dict[int, ReplicaLog] = {}
        self.lost: dict[int, ReplicaSpec] = {}
        self.fault: RaftlogError | None = None
        self.on_fault: OnFault = _ignore
        self.watchdog: Final = disk.watchdog
        self.read_turns: Final = ReadTurns(config.read_turn_entries)
        self.was_clean = True
        self.rebooted = False
        self.metadata_index = 0
        self.recovered_position: int | None = None
        """The highest position up to which an earlier process can have synced this directory's journal (WAL),
        or None if that is unknown.
        """
        self.may_have_cut_journal = False
        """True if the journal (WAL) may now be shorter than an earlier process had synced it."""

        self._disk = disk
        self._config = config
        self._disk_id = disk_id
        self._specs: dict[int, ReplicaSpec] = {}
        # The replicas that may have lost acknowledged entries: as they are now, and as the manifest last
        # stored them.
        self._suspect_replicas = self._stored_suspect_replicas = SuspectReplicas()
        self.damage = DamageRegistry(
            disk, config, logs=self.logs, reopen=self._reopen_replica, pause_flush=self._pause_flush
        )
        self._reader = SegmentReader(disk, config, self.damage.add_damaged_segment)
        self._volume_reader = VolumeReader(disk, config, self.damage.add_damaged_volume)
        self._memory = TailMemory()
        self._journal: Journal
        self._flusher: Flusher
        self._faults: dict[str, RaftlogError] = {}
        self._disk_space = DiskSpace(
            disk, config, self._unwritten_bytes, lambda error: self._set_fault(_DISK_SPACE, error)
        )
        self._manifest_lock = asyncio.Lock()
        self._closed = False

    @classmethod
    async def open(
        cls,
        disk: Disk,
        config: StorageConfig | None = None,
        *,
        disk_id: bytes,
        progress: Progress | None = None,
        check: Callable[[RecoveredDirectory], None] | None = None,
    ) -> BrokerStore:
        """Lock the directory and recover its replicas.

        Args:
            disk_id: The disk id from the directory's identity.
            check: Called with the recovered replicas before any data is changed. It may raise an error to
                reject the directory.

        Raises:
            DataDirLocked: Another broker has the directory open.
            ForeignDataDir: The journal or the manifest belongs to another disk.
            DamagedData: The manifest, or a synced part of the journal, is missing or corrupt.
            StorageFull, StorageFailed: The disk is full or has failed.
        """
        await disk.lock()
        try:
            fitted_config = (config or StorageConfig()).for_device(await disk.device_bytes())
            store = cls(disk, fitted_config, disk_id)
            await store._disk_space.prepare()
            await store._recover(progress, check)
        except BaseException:  # Release the lock, even on cancellation.
            await disk.close()
            raise
        return store

    # -- replicas --------------------------------------------------------------------------------------------

    async def create(self, spec: ReplicaSpec) -> ReplicaLog:
        """Create one replica; see :meth:`create_many`."""
        return (await self.create_many([spec]))[0]

    async def create_many(self, specs: Iterable[ReplicaSpec]) -> list[ReplicaLog]:
        """Create empty replicas. When this returns, they are in the synced manifest.

        Raises:
            StorageFailed: the store has failed.
        """
        logs = []
        for spec in specs:
            ensure(spec.replica_id not in self._specs, "this replica id was used before", spec.replica_id)
            logs.append(self._new_log(spec))
            if len(logs) % _LOGS_PER_YIELD == 0:
                await asyncio.sleep(0)

        for log in logs:
            self.logs[log.spec.replica_id] = log
        try:
            # Write the journal's record of each empty replica before the manifest, because a replica that is
            # in the manifest but not in the journal counts as lost.
            await self._journal.checkpoint(logs)
            async with self._manifest_lock:
                for log in logs:
                    self._specs[log.spec.replica_id] = log.spec
                await self._store_manifest()
        except BaseException:  # Roll back, even on cancellation.
            for log in logs:
                self.logs.pop(log.spec.replica_id, None)
                self._specs.pop(log.spec.replica_id, None)
            raise
        return logs

    async def remove(self, replica_id: int, metadata_index: int) -> None:
        """Remove a replica and its data, if it exists.

        Args:
            metadata_index: The metadata log index at which the replica was removed. A restarted broker that
                acted on older metadata would recreate the replica, empty and without its vote.
        """
        self.metadata_index = max(self.metadata_index, metadata_index)
        log = self.logs.pop(replica_id, None)
        self.lost.pop(replica_id, None)
        self.damage.forget(replica_id)
        self._journal.forget(replica_id)

        if log is not None:
            log.removed = log.volumes.is_removed = True
            self._flusher.forget(log)
            await self._flusher.wait_until_idle()
            await self._journal.checkpoint(())  # After this, no write to the replica's segments is pending.
            if log.spec.flush_interval_ms:
                # This replica's writes may have been unsynced until the write above. Each journal write
                # begins with a SYNC_MARK that records how far the journal was synced, so write once more.
                # Otherwise recovery would find references to the large entries that are deleted below, and
                # mistake them for a torn write.
                await self._journal.checkpoint(())
            log.close()
            log.release_entries()

        # Remove the data before writing the manifest, because a full device has no room for the manifest
        # until then. After a crash in between, the replica counts as lost. It never votes, and is removed
        # again once the broker applies the metadata.
        await self._disk.remove_tree(replica_folder(replica_id))
        self._disk_space.check_soon()
        if self._specs.pop(replica_id, None) is not None:
            async with self._manifest_lock:
                await self._store_manifest()

    @property
    def out_of_service(self) -> dict[int, tuple[ReplicaSpec, str]]:
        """The spec of each lost or damaged replica, with a description of the problem, by id. These replicas
        must not run, and no other replica may use their ids.
        """
        replicas: dict[int, tuple[ReplicaSpec, str]] = {}
        for replica_id, spec in self.lost.items():
            problem = f"replica {replica_id} of {spec.topic}-{spec.partition} has no data left on this disk"
            replicas[replica_id] = (spec, problem)
        for replica_id, error in self.damaged.items():
            replicas[replica_id] = (self._specs[replica_id], error.message)
        return replicas

    @property
    def damaged(self) -> dict[int, DamagedData]:
        """The error of each replica that could not be recovered, by replica id."""
        return {replica_id: replica.error for replica_id, replica in self.damage.unrecovered.items()}

    # -- append ----------------------------------------------------------------------------------------------

    def append(self, log: ReplicaLog, append: Append, done: Done) -> None:
        """Append entries in memory, without blocking. :meth:`start_write` then makes them durable.

        Args:
            done: Called on the event loop, in order for each replica. It receives None once the append is
                durable, or StorageFailed if the append will never be durable.
        """
        failed = self._journal.failed
        if failed is not None or self._closed:
            error = failed or Closed("the store is closed")
            asyncio.get_running_loop().call_soon(done, error)
            return

        in_memory = log.tail.entries
        count_before = len(in_memory)
        dropped, direct = log.append(append.entries)
        size = self._journal.submit(log, append, direct, done)
        self._flusher.on_appended(log, size - dropped, len(in_memory) - count_before)
        self._disk_space.count_appended(size)

    def start_write(self) -> None:
        """Start one journal write for everything appended since the last call. If another write is in flight,
        this one follows it.
        """
        self._journal.start_write()

    @property
    def pending_bytes(self) -> int:
        """The number of bytes that have been appended but are not durable yet."""
        return self._journal.pending_bytes

    @property
    def entries_memory_bytes(self) -> int:
        """The memory used by log entries, both unflushed and cached."""
        return self._memory.bytes

    @property
    def accepts_records(self) -> bool:
        """True if this broker's follower replicas may accept records from their leaders.

        The value is False while too many entries are waiting to be flushed, or while the disk is so full that
        the remaining space is needed for deleting data.
        """
        return not self._disk_space.is_nearly_full and not self._flusher.is_behind

    @property
    def unusable_free_bytes(self) -> int:
        """The part of the device's free space that replicas cannot use.

        The device counts as full shortly before it really is. A broker that has written little also has yet
        to create its second journal (WAL) file, which it then keeps.
        """
        journal_files_to_come = max(0, _USUAL_JOURNAL_FILES - len(self._journal.files.on_disk))
        return self._disk_space.margin_bytes + journal_files_to_come * self._config.journal_bytes

    def admit_copy(self, size: int, headroom_bytes: float) -> bool:
        """Return whether a replica that is being copied may append ``size`` more bytes. See
        :meth:`~raftlog.storage.disk_space.DiskSpace.admit_copy`.
        """
        return self._disk_space.admit_copy(size, headroom_bytes)

    @property
    def should_hand_over(self) -> bool:
        """True if this broker should transfer its leaderships to other brokers, because it cannot write to
        its disk or cannot read from it.
        """
        return self.fault is not None or bool(self.watchdog.problem)

    @property
    def is_behind(self) -> bool:
        """True if the entries waiting to be flushed to segments have reached their memory limit."""
        return self._flusher.is_behind

    def _unwritten_bytes(self) -> int:
        return self._journal.pending_bytes + self._flusher.unflushed_bytes

    @property
    def synced_position(self) -> int:
        """The position up to which the journal (WAL) is synced. A restart normally does not lower it."""
        return self._journal.synced_position

    @property
    def write_count(self) -> int:
        """The number of journal (WAL) writes since the store was opened. Anything appended now belongs to the
        next write.
        """
        return self._journal.write_count

    @property
    def oldest_pending_since(self) -> float | None:
        """The loop time of the oldest append that is not durable yet, or None if there is none."""
        return self._journal.oldest_pending_since

    def attach_archive(
        self,
        open_archived: Callable[[ReplicaSpec, Volume], ReadableFile],
        on_damage: Callable[[int, Volume], None],
    ) -> None:
        """Set the function that opens volume files which exist only in the archive. Archived volumes that are
        already open are reopened on their next read.

        Args:
            on_damage: Called with the replica id and the volume when an archived volume is damaged or
                missing.
        """
        self._volume_reader.close_archived()
        self._volume_reader.on_archived_damage = on_damage
        self._volume_reader.open_archived = lambda replica_id, volume: open_archived(
            self.logs[replica_id].spec, volume
        )

    async def seal(self, log: ReplicaLog, *, save_index: bool = False) -> None:
        """Flush the log's committed entries to its segments, which also seals the segments that are full.
        Entries stay unflushed while the flush is held (:meth:`is_flush_postponed`).

        Args:
            save_index: Also write the index file of the last segment, so that recovery need not scan it.
        """
        await self._flusher.flush(log, save_index=save_index)

    def is_flush_postponed(self, log: ReplicaLog) -> bool:
        """Return whether the log's flush is waiting for a page that the disk cannot read."""
        return self._flusher.is_held(log)

    async def disk_used_fraction(self) -> float:
        """Return the fraction of the device that is in use, from 0 to 1."""
        return 1 - await self._disk.free_bytes() / max(await self._disk.device_bytes(), 1)

    @property
    def disk_busy_since(self) -> float | None:
        """The loop time at which the device started the journal (WAL) write that is in flight, or None if
        there is none.
        """
        return self._disk.busy_since

    async def flush(self) -> None:
        """Flush all committed entries to segments now. This is used by tests, and when a broker is
        drained.
        """
        await self._flusher.flush_all()
        await self._journal.checkpoint(self.logs.values())
        await self._journal.files.release_unneeded()

    async def close(self) -> None:
        """Write and flush everything, record a clean stop, and release the directory."""
        if self._closed:
            return
        self._closed = True
        await self._disk_space.stop()
        try:
            # A lack of free space does not prevent a clean stop, but any other fault does.
            if self._faults.keys() <= {_DISK_SPACE}:
                await self._stop_cleanly()
            else:
                await self._flusher.close()
                await self._journal.close()
        except RaftlogError as error:
            self._set_fault("close", error)
        finally:
            await self._release()

    async def _stop_cleanly(self) -> None:
        """Make everything durable, and record a clean stop unless that has met a fault."""
        await self._flusher.close()
        # An empty checkpoint only waits until all queued appends are durable, so that they can be flushed.
        await self._journal.checkpoint(())
        await self.flush_largest_logs()
        await self._journal.checkpoint(self.logs.values())
        await self._journal.files.release_unneeded()
        await self._journal.close()
        # The steps above may have met a new fault.
        if self._faults.keys() <= {_DISK_SPACE}:
            await self._store_manifest(clean=True)
            # After a clean stop, the journal positions in shared memory are no longer needed.
            self._disk.forget()

    async def flush_largest_logs(self) -> None:
        """Flush the logs with the most unflushed data, so that the next startup has little to re-read.

        Small logs keep their entries in the journal (WAL). There may be thousands of them, and each flush
        costs several syncs.
        """
        read_bytes = {log: log.recovery_read_bytes for log in self.logs.values()}
        total = sum(read_bytes.values())
        for log in sorted(read_bytes, key=read_bytes.__getitem__, reverse=True):
            if total <= _RECOVERY_READ_BYTES_MAX and not log.pending_snapshots:
                continue
            total -= read_bytes[log]
            await self._flusher.flush(log, save_index=True)

    async def abort(self) -> None:
        """Stop as if the process had been killed. Only in-flight writes finish, no callbacks are called, and
        no clean stop is recorded.
        """
        if self._closed:
            return
        self._closed = True
        await self._disk_space.stop()
        await self._flusher.abort()
        await self._journal.abort()
        await self._release()

    async def _release(self) -> None:
        for log in self.logs.values():
            log.close()
        self._volume_reader.close()
        await self._disk.close()

    # -- for the scrubber ------------------------------------------------------------------------------------

    @property
    def journal_files(self) -> dict[int, range]:
        """Maps the sequence number of each journal (WAL) file to the range of journal positions that its
        synced records occupy.
        """
        files = self._journal.files.on_disk
        ends = [*(file.base for file in files[1:]), self.synced_position]
        return {file.sequence: range(file.base, end) for file, end in zip(files, ends, strict=False)}

    async def replace_journal_file(self, sequence: int) -> None:
        """Save everything that is still needed from a damaged journal (WAL) file, so that the file can be
        removed.

        All entries that are still needed from the file are also in memory. The journal starts a new file. The
        flusher then writes the committed entries to their segments, and the uncommitted entries are copied to
        the new journal file.
        """
        self._journal.files.damaged_sequence = sequence
        await self._journal.checkpoint(())
        self._flusher.request_flush()

    async def rewrite_manifest(self) -> None:
        """Write the manifest again, because its file is damaged."""
        async with self._manifest_lock:
            await self._store_manifest()

    async def rewrite_index(self, log: ReplicaLog, segment: Segment) -> None:
        """Write a segment's index again, because its file is damaged."""
        await self._flusher.rewrite_index(log, segment, await self._reader.load_index(segment))

    # -- recovery --------------------------------------------------------------------------------------------

    async def _recover(
        self, progress: Progress | None, check: Callable[[RecoveredDirectory], None] | None
    ) -> None:
        """Recover the directory's replicas, and open them for writing. ``check`` may reject the directory
        before any data is changed.
        """
        manifest = await load_or_create_manifest(self._disk, self._disk_id)

        self.was_clean = manifest.clean
        self.rebooted = manifest.rebooted(self._disk.boot_id)
        self.metadata_index = manifest.metadata_index
        self._specs = {spec.replica_id: spec for spec in manifest.replicas}

        # These are the journal positions that the previous process left in shared memory, if they are still
        # there.
        confirmed = await recall_confirmed(self._disk, manifest)
        directory = await recover_directory(
            self._disk,
            config=self._config,
            manifest=manifest,
            disk_id=self._disk_id,
            confirmed=confirmed,
            progress=progress,
        )
        if check is not None:
            check(directory)

        self.lost = {spec.replica_id: spec for spec in directory.lost}
        for spec, replayed, error in directory.damaged:
            self.damage.unrecovered[spec.replica_id] = UnrecoveredReplica.of(spec, replayed, error)
        await self._start(manifest, directory)

    async def _start(self, manifest: Manifest, directory: RecoveredDirectory) -> None:
        """Open the recovered replicas for writing. This is the first step of recovery that modifies the
        directory.
        """
        scan = directory.scan
        # If a corrupt last write of the journal is being discarded, this is the position up to which it had
        # been synced, and otherwise 0. The manifest keeps it until this start has finished, in case that is
        # interrupted.
        dropped_end = scan.dropped_end or manifest.dropped_end
        self.recovered_position = directory.synced_end_max(manifest)
        self.may_have_cut_journal = bool(manifest.doubtful or dropped_end)
        self._suspect_replicas = await find_losses(self._disk, manifest, directory)

        await self._open_logs(manifest, directory)
        self._create_journal_and_flusher(directory)

        for log in self.logs.values():
            self._flusher.on_recovered(log)
            await self._flusher.finish_sealing(log)

        # The order of these three steps matters. The journal positions that the previous process left in
        # shared memory are the only evidence of lost writes, so store the affected replicas in the manifest
        # before overwriting those positions. ``dropped_end`` explains why the journal is shorter than the old
        # positions say, so clear it only after they are gone.
        await self._store_manifest(dropped_end=dropped_end)
        self._journal.publish_confirmed_positions()
        if dropped_end:
            await self._store_manifest()
        # Earlier builds kept this file as long as no sync had failed. It is no longer used.
        if manifest.has_sound_marker:
            await self._disk.remove(SOUND_PATH)

        self._journal.start()
        self._flusher.start()
        await self._disk_space.start()

    def _create_journal_and_flusher(self, directory: RecoveredDirectory) -> None:
        """Create, but do not start, the flusher and a journal that continues after the recovered files."""
        scan = directory.scan
        needed = self._needed_journal_entries(directory)
        self._journal = Journal(
            disk=self._disk,
            config=self._config,
            disk_id=self._disk_id,
            logs=self.logs,
            unrecovered=self.damage.unrecovered,
            sequence=scan.sequence + 1,
            base=scan.end,
            old=[(file.sequence, file.base, needed[file.sequence]) for file in scan.files],
            on_fault=lambda error: self._set_fault("journal", error),
            on_durable=self._on_durable,
            on_roll=self._on_new_file,
        )
        self._flusher = Flusher(
            disk=self._disk,
            config=self._config,
            journal=self._journal,
            memory=self._memory,
            on_fault=lambda error: self._set_fault("segments", error),
            on_unreadable=self.damage.add_damaged_segment,
        )

    async def _open_logs(self, manifest: Manifest, directory: RecoveredDirectory) -> None:
        """Bring the files into a durable, consistent state, and create the log of each intact replica."""
        scan = directory.scan
        # After a crash of the process alone, recovery may have read writes that are only in the page cache.
        may_have_unsynced_writes = not (manifest.clean or self.rebooted)

        # A newest journal file without a valid header was never completed. It is removed only after the next
        # step, which saves any terms and votes that recovery has found in it.
        unfinished = None
        if scan.files and not scan.files[-1].header_valid:
            unfinished = scan.files.pop()
        # Write everything that may not be on the device to a new file, because from now on it counts as
        # durable. Do the same if the journal ends with a corrupt write that may have been acknowledged
        # (``is_doubtful``), to keep the terms and votes from that write.
        if may_have_unsynced_writes or scan.is_doubtful:
            unrecovered = self.damage.unrecovered.values()
            await rewrite_unsynced(
                self._disk, scan, replicas=directory.intact, unrecovered=unrecovered, source=directory.frames
            )
        else:
            await self._truncate_torn_tail(scan)
        if unfinished is not None:
            await self._disk.remove(unfinished.path)

        for replica in directory.intact:
            if may_have_unsynced_writes:
                await truncate_unsynced(self._disk, replica)
            for path in replica.unreferenced_files:
                await self._disk.remove(path)
            self.logs[replica.spec.replica_id] = self._recovered_log(replica)

    def _needed_journal_entries(self, directory: RecoveredDirectory) -> dict[int, dict[int, int]]:
        """Map each journal file's sequence number to the last index that each replica still needs from it."""
        needed: dict[int, dict[int, int]] = {file.sequence: {} for file in directory.scan.files}
        for replica in directory.intact:
            for sequence, index in replica.last_needed_index_by_file.items():
                needed[sequence][replica.spec.replica_id] = index
        for damaged in self.damage.unrecovered.values():
            for entry in damaged.entries:
                needed[entry.sequence][damaged.spec.replica_id] = entry.header.index
        return needed

    async def _truncate_torn_tail(self, scan: JournalScan) -> None:
        if scan.files:
            last = scan.files[-1]
            if len(last.data) > last.size:
                # Remove the torn bytes. Otherwise they could later look like a valid continuation of new
                # records.
                file = await self._disk.open(last.path)
                await self._disk.truncate(file, last.size)
                file.close()

    async def _reopen_replica(self, replica: RecoveredReplica) -> None:
        """Put a damaged replica back into service after it has been repaired and recovered."""
        await truncate_unsynced(self._disk, replica)
        for path in replica.unreferenced_files:
            await self._disk.remove(path)
        log = self._recovered_log(replica)
        await self._flusher.finish_sealing(log)  # If this fails, the replica stays damaged.
        # The replica is no longer listed if it was removed in the meantime.
        if self.damage.unrecovered.pop(log.spec.replica_id, None) is not None:
            self.logs[log.spec.replica_id] = log
            self._flusher.on_recovered(log)

    def _new_log(self, spec: ReplicaSpec) -> ReplicaLog:
        """Build the empty log of a new replica."""
        # The CRC chain of each Raft group starts from its own value, so that another group's entries never
        # fit.
        origin = spec.origin_crc
        recovered = RecoveredLogState(
            hard_state=HardState(),
            confs=((0, spec.conf),),
            first_index=1,
            prev_term=0,
            prev_crc=origin,
            terms=(),
            last_index=0,
            tail=(),
            last_crc=origin,
            last_leader_time_ms=0,
        )
        segment = Segment(
            spec,
            base_index=1,
            base_offset=0,
            prev_term=0,
            prev_crc=origin,
            interval=self._config.index_interval_bytes,
        )
        flushed = Checkpoint(
            hard_state=HardState(), index=0, term=0, crc=origin, offset=0, leader_time_ms=0, first_index=1
        )
        return self._make_log(spec, recovered, [segment], flushed)

    def _recovered_log(self, replica: RecoveredReplica) -> ReplicaLog:
        """Build the log of a recovered replica, and register the damage that recovery found in its files."""
        log = self._make_log(
            spec=replica.spec,
            recovered=replica.recovered,
            segments=replica.segments,
            flushed=replica.flushed,
            listed=replica.volumes or (),
        )
        # The replica must fetch volume files if their list is lost (None), or if its log was restarted after
        # a peer's snapshot.
        log.volumes.is_incomplete = (
            replica.volumes is None or log.spec.replica_id in self.damage.restarted_from_snapshot
        )
        log.volumes.damaged = replica.missing_volumes
        log.snapshot = replica.snapshot
        log.snapshots = replica.snapshots
        # An amnesiac replica may have lost acknowledged entries. If it is doubtful, that is only suspected.
        log.amnesiac = replica.spec.replica_id in self._suspect_replicas.amnesiac
        log.is_doubtful = replica.spec.replica_id in self._suspect_replicas.doubtful

        for index in replica.damaged_snapshots:
            self.damage.add_damaged_snapshot(replica.spec.replica_id, index)
        for index, location in replica.locations.items():
            segment = log.segment_of(index)
            # A large entry need not be written again if it already lies where the log now places it.
            if location == (segment.base_index, segment.base_offset, log.tail.position_of(index)):
                log.set_direct_location(index, location)
        return log

    def _make_log(
        self,
        spec: ReplicaSpec,
        recovered: RecoveredLogState,
        segments: list[Segment],
        flushed: Checkpoint,
        listed: tuple[Volume, ...] = (),
    ) -> ReplicaLog:
        volumes = ReplicaVolumes(
            self._disk, self._config, spec=spec, reader=self._volume_reader, listed=listed
        )
        return ReplicaLog(
            spec,
            self._config,
            reader=self._reader,
            recovered=recovered,
            segments=segments,
            flushed=flushed,
            volumes=volumes,
            memory=self._memory,
            owner=self,
        )

    # -- what the logs ask for -------------------------------------------------------------------------------

    def request_flush(self, log: ReplicaLog) -> None:
        """Flush the log soon, because it has a snapshot to write."""
        self._flusher.request_flush(log)

    async def drop_prefix(self, log: ReplicaLog, index: int) -> None:
        """See :meth:`ReplicaLog.drop_prefix`."""
        last_dropped_index = await self._last_droppable_end(log, index)
        await self._flusher.wait_until_idle()
        # Compare with the start of the next segment, because a segment's last entries may not be flushed yet.
        count = bisect_right(log.segments, last_dropped_index + 1, key=lambda segment: segment.base_index) - 1
        if count <= 0:
            return

        dropped = log.segments[:count]
        del log.segments[:count]

        first = log.first_index
        log.evict_below(first)
        old_snapshots = log.snapshots[: bisect_left(log.snapshots, first - 1)]
        del log.snapshots[: len(old_snapshots)]

        await self._journal.checkpoint([log])  # If we crash after this, recovery removes the files.
        await self._remove_files(log, dropped, old_snapshots)

    async def _last_droppable_end(self, log: ReplicaLog, index: int) -> int:
        """Return the highest log index, at most ``index``, up to which old segments can be removed. Return 0
        if none can be removed.

        A sealed segment must end at the returned index, and there must be a valid snapshot at that index.
        """
        count = min(count_up_to_index(log.segments, index), len(log.segments) - 1)
        for segment in reversed(log.segments[:count]):
            end = segment.last_index
            if log.has_snapshot(end):
                try:
                    await read_snapshot(self._disk, log.spec.replica_id, end)
                except DamagedData, FileNotFoundError:
                    self.damage.add_damaged_snapshot(log.spec.replica_id, end)
                    continue
                return end
        return 0

    async def _remove_files(self, log: ReplicaLog, segments: list[Segment], snapshots: list[int]) -> None:
        # When a Raft snapshot is installed, the log starts over with a new first segment, which may have the
        # same path as one of the old segments that are removed here. Do not delete that file, because the log
        # is using it.
        path_in_use = log.segments[0].path
        for segment in segments:
            self._reader.close_segment(segment)
            if segment.path != path_in_use:
                await self._disk.remove(segment.path)
                await self._disk.remove(segment.index_path)
        for index in snapshots:
            await self._disk.remove(snapshot_path(log.spec.replica_id, index))
        self._disk_space.check_soon()

    async def read_snapshot_chunk(
        self, log: ReplicaLog, index: int, position: int, size: int
    ) -> tuple[bytes, int]:
        """See :meth:`ReplicaLog.read_snapshot_chunk`."""
        replica_id = log.spec.replica_id
        # Verify the whole snapshot before its first chunk is sent.
        if position == 0:
            try:
                await read_snapshot(self._disk, replica_id, index)
            except DamagedData as error:
                self.damage.add_damaged_snapshot(replica_id, index)
                raise StorageFailed(
                    f"the snapshot at index {index} cannot be sent to a follower: {error}"
                ) from error
            except FileNotFoundError:
                # The log needs the snapshot just before its start, so that one counts as damaged if it is
                # missing.
                if index == log.first_index - 1:
                    self.damage.add_damaged_snapshot(replica_id, index)

        data, total = await self.damage.read_snapshot_chunk(replica_id, index, position, size)
        if not total:
            raise StorageFailed(f"{snapshot_path(replica_id, index)}: there is no such snapshot")
        return data, total

    async def save_received_snapshot(self, log: ReplicaLog, index: int, data: Buffer) -> LogSnapshot:
        """See :meth:`ReplicaLog.save_received_snapshot`."""
        path = snapshot_path(log.spec.replica_id, index)
        snapshot = parse_snapshot(data, index, path)
        await self._disk.replace_file(path, bytes(data))
        return snapshot

    async def install_snapshot(self, log: ReplicaLog, snapshot: LogSnapshot, confirm: ConfirmInstall) -> bool:
        """See :meth:`ReplicaLog.install_snapshot`.

        A crash is harmless at every step. A snapshot file above the log's end is ignored, a single journal
        record switches from the old log to the new one, and recovery removes the old log's files.
        """
        await self._journal.checkpoint(())  # After this, the journal has no queued appends for this log.
        await self._flusher.wait_until_idle()
        if log.removed or not confirm():
            return False

        self._flusher.forget(log)
        segments = log.reset_to_snapshot(snapshot)
        snapshots = log.snapshots
        log.snapshots = [snapshot.index]
        await self._journal.reset(log)
        await self._remove_files(log, segments, [old for old in snapshots if old != snapshot.index])
        return True

    # -- writes that no sync has covered ---------------------------------------------------------------------

    async def clear_amnesia(self, log: ReplicaLog) -> None:
        """See :meth:`ReplicaLog.clear_amnesia`."""
        log.amnesiac = log.is_doubtful = False
        self._suspect_replicas = self._suspect_replicas.without(log.spec.replica_id)
        async with self._manifest_lock:
            # Thousands of replicas may catch up at once. Skip the write if another caller has already stored
            # this change while we waited for the lock.
            if self.fault is None and self._stored_suspect_replicas != self._suspect_replicas:
                await self._store_manifest()

    # -- inside ----------------------------------------------------------------------------------------------

    async def _store_manifest(self, *, clean: bool = False, dropped_end: int = 0) -> None:
        """Write the manifest, which lists this directory's replicas and those that may have lost acknowledged
        entries.

        ``clean`` records a clean stop. ``dropped_end`` is set only while a start discards a corrupt end of
        the journal.
        """
        journal_sequence = self._journal.sequence
        losses = self._suspect_replicas
        # More replicas may catch up during the write, so the losses are read only once.
        manifest = Manifest(
            disk_id=self._disk_id,
            replicas=tuple(self._specs.values()),
            journal_sequence=journal_sequence,
            clean=clean,
            boot_id=self._disk.boot_id,
            amnesiac=tuple(sorted(losses.amnesiac & self._specs.keys())),
            metadata_index=self.metadata_index,
            records_confirmed_position=True,
            doubtful=tuple(sorted(losses.doubtful & self._specs.keys())),
            journal_end=self._journal.position if clean else 0,
            dropped_end=dropped_end,
        )

        await store_manifest(self._disk, manifest)
        self._stored_suspect_replicas = losses

    def _pause_flush(self, log: ReplicaLog) -> AbstractAsyncContextManager[None]:
        return self._flusher.paused(log)

    def _on_durable(self) -> None:
        self._flusher.on_write_durable()

    def _on_new_file(self) -> None:
        self._flusher.request_flush()

    def _set_fault(self, source: str, error: RaftlogError | None) -> None:
        """Set or clear the fault of one part of the store, such as "journal", and update the store's overall
        ``fault``.
        """
        previous_fault = self.fault
        if error is None:
            self._faults.pop(source, None)
        else:
            self._faults[source] = error

        # A failure outranks a full disk.
        failures = [fault for fault in self._faults.values() if not isinstance(fault, StorageFull)]
        if failures:
            self.fault = failures[0]
        elif not self._faults or previous_fault is None:
            # Either the last fault has been cleared, or the disk has just become full. While it stays full,
            # ``fault`` keeps the first error, so that ``on_fault`` is not called for each retry.
            self.fault = next(iter(self._faults.values()), None)

        if isinstance(error, StorageFull) and source != _DISK_SPACE:
            self._disk_space.check_soon(is_full=True)
        # After a failure anywhere in the store, no further append may be acknowledged.
        if failures and self._journal.failed is None:
            self._journal.fail(failures[0])
        if self.fault is not previous_fault:
            self.on_fault(self.fault)


def _ignore(fault: RaftlogError | None) -> None:
    """Do nothing. This is the default ``on_fault`` callback."""
