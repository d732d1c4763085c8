"""Writes the journal (WAL): group commit, rolling to new files, and releasing old ones.

Only one write is in flight at a time. Everything submitted during a write goes into the next one, which costs
one vectored write and one sync, plus one sync for each segment that received a large entry. If all replicas
in a write allow it, the sync is deferred (see :mod:`raftlog.storage.journal.unsynced_writes`). An ordinary
write takes one call to the disk and one callback. Anything that needs several steps (a new file, large
entries, a full device) runs in a task. A write has this layout::

    | SYNC_MARK | HARD_STATE? ENTRY ENTRY_REF … (of each append, in order) | copies | checkpoints due | end |

The *end* is present only if the write is synced. It repeats all new terms and votes, and adds another
SYNC_MARK (see :mod:`raftlog.storage.journal.scan`).

In the first write to a file, the SYNC_MARK is followed by checkpoints of all replicas. Earlier files are
therefore needed only for entries that have not been flushed yet (see :mod:`raftlog.storage.journal.files`).

If the device is full, the whole write is retried at the same position. This is safe, because a sync cannot
lose data that the kernel never accepted. The same holds for a write that meets an unreadable page. No other
error is retried, least of all a failed sync, because everything that it covered may be lost, and so may later
writes to the same file. The store has then failed, and the next start rewrites what it finds to new files
(see :mod:`raftlog.storage.recovery.rewrite_unsynced`).
"""

import asyncio
from collections.abc import Awaitable, Callable, Coroutine, Iterable
from functools import partial
from typing import Any, TypeAlias, TypeVar

import msgspec

from raftlog.errors import RaftlogError, StorageFailed, StorageFull
from raftlog.raft.types import Append
from raftlog.storage.config import StorageConfig
from raftlog.storage.disk import Disk, Write
from raftlog.storage.disk_watchdog import SHORTAGE_S_MAX, is_shortage
from raftlog.storage.journal.confirmed import WRITES_UNTRUSTED, Confirmed
from raftlog.storage.journal.files import JournalFile, JournalFiles
from raftlog.storage.journal.format import (
    CHECKPOINT_BYTES,
    ENTRY_REF_BYTES,
    FILE_HEADER_BYTES,
    HARD_STATE_BYTES,
    RECORD_HEADER_BYTES,
    SYNC_MARK_BYTES,
    FileHeader,
    RecordKind,
    encode_file_header,
    encode_sync_mark,
)
from raftlog.storage.journal.journal_write import JournalWrite
from raftlog.storage.journal.replay import UnrecoveredReplica
from raftlog.storage.journal.unsynced_writes import UnsyncedWrites
from raftlog.storage.replica_log import ReplicaLog
from raftlog.storage.segments.segment import Segment
from raftlog.storage.unreadable import PAGE_BYTES, UnreadablePage

T = TypeVar("T")
Done: TypeAlias = Callable[[BaseException | None], None]


class _PendingAppend(msgspec.Struct):
    log: ReplicaLog
    append: Append
    direct: dict[int, Segment] | None
    done: Done
    size: int
    """The total size of the appended entries in bytes."""
    written: int
    """The number of bytes that the append occupies in the journal (WAL)."""
    since: float


class Journal:
    """Writes the journal (WAL) of one broker. The module docstring describes how.

    Args:
        logs: The running replicas' logs, by replica id. The store adds and removes them.
        unrecovered: The damaged replicas, by replica id. The store maintains these too.
        sequence, base: The sequence number and starting position of the file that the first write creates.
        old: (sequence, base, needed) of each file that recovery found, oldest first.
        on_fault: Called with StorageFull or StorageFailed, and with None once the fault has cleared.
        on_durable: Called after each sync.
        on_roll: Called after a new file has been started.
    """

    def __init__(
        self,
        disk: Disk,
        config: StorageConfig,
        disk_id: bytes,
        logs: dict[int, ReplicaLog],
        unrecovered: dict[int, UnrecoveredReplica],
        *,
        sequence: int,
        base: int,
        old: Iterable[tuple[int, int, dict[int, int]]] = (),
        on_fault: Callable[[RaftlogError | None], None],
        on_durable: Callable[[], None],
        on_roll: Callable[[], None],
    ) -> None:
        self._disk = disk
        self._config = config
        self._disk_id = disk_id
        self._logs = logs
        self._unrecovered_replicas = unrecovered
        self._files = JournalFiles(disk, config, logs=logs, sequence=sequence, old=old)
        for replica_id, damaged in unrecovered.items():
            self._files.on_checkpoint(replica_id, damaged.checkpoint.index)

        self._position = base
        """The journal position at which the next write starts."""
        self._synced_position = base
        """Everything below this position is durable."""
        self._unsynced_writes = UnsyncedWrites()
        self._sync_timer: asyncio.TimerHandle | None = None
        self._sync_at = 0.0
        """The loop time at which the sync timer fires. It is stored separately because uvloop's timer handle
        does not report the time if the timer is due immediately.
        """

        self._on_fault = on_fault
        self._on_durable = on_durable
        self._on_roll = on_roll

        self._current_file: JournalFile | None = None
        self._queue: list[_PendingAppend] = []
        self._appends_in_flight: list[_PendingAppend] = []
        # Further work for the coming writes, by replica id: the logs that need a checkpoint record, those
        # that a snapshot has replaced, and those whose entries are to be written again from the given index
        # on.
        self._due_checkpoints: dict[int, ReplicaLog] = {}
        self._resets: dict[int, ReplicaLog] = {}
        self._logs_to_copy: dict[int, tuple[ReplicaLog, int]] = {}
        # The callers of :meth:`checkpoint` that wait for the next write, and those that wait for the write in
        # flight.
        self._waiters_of_next_write: list[asyncio.Future[None]] = []
        self._waiters_of_write_in_flight: list[asyncio.Future[None]] = []

        self._loop = asyncio.get_running_loop()
        self._busy = True
        """True while a write is in flight, and also before the journal has started and after it has
        stopped.
        """
        self._advance_scheduled = False
        """True if a call of :meth:`_start_next_write` is already scheduled on the event loop."""
        # A SYNC_MARK record tells recovery how far the journal had been synced. Once the journal has been
        # idle for a while since ``_last_write`` (a loop time), the timer requests a mark, unless there
        # already is one after the last sync.
        self._mark_timer: asyncio.TimerHandle | None = None
        self._sync_mark_due = False
        self._has_mark_after_last_sync = True
        self._last_write = 0.0

        self._closing = False
        self._stopped: asyncio.Future[None] = self._loop.create_future()
        self._task: asyncio.Task[None] | None = None
        """The task that performs a multi-step write, if any."""
        self.failed: RaftlogError | None = None
        self.pending_bytes = 0
        self.write_count = 0
        """The number of writes so far. Anything appended now belongs to the next write."""

    # -- for the store ---------------------------------------------------------------------------------------

    def publish_confirmed_positions(self) -> None:
        """Store the journal's written and synced positions in shared memory, so that the next startup can
        detect lost writes. Call this before acknowledging a write.
        """
        self._disk.remember(Confirmed(self._position, self._synced_position).encode())

    def start(self) -> None:
        """Start writing to a new file, on the running event loop."""
        self._sync_mark_due = True
        self._busy = False
        self._schedule_advance()
        self._mark_timer = self._loop.call_later(self._config.idle_sync_mark_seconds, self._on_idle)

    def submit(self, log: ReplicaLog, append: Append, direct: dict[int, Segment] | None, done: Done) -> int:
        """Queue an append for the next :meth:`start_write`, and return the size of its entries in bytes. The
        entries must already be in ``log``.

        ``done`` is called once the append is durable or, for a replica with ``flush_interval_ms``, once it is
        written.
        """
        size = 0
        for entry in append.entries:
            size += len(entry.frame)
        written = HARD_STATE_BYTES + RECORD_HEADER_BYTES * len(append.entries) + size
        if direct is not None:
            for index in direct:
                written += ENTRY_REF_BYTES - len(log.tail.at(index).frame)
        # This runs for every append, and keywords would make the call slower.
        self._queue.append(_PendingAppend(log, append, direct, done, size, written, self._loop.time()))
        self.pending_bytes += size
        return size

    def start_write(self) -> None:
        """Start writing the queued appends. If a write is in flight, they go into the next one."""
        if self._queue and not self._busy:
            self._start_next_write()

    def checkpoint_due(self, log: ReplicaLog) -> None:
        """Schedule a checkpoint record for a replica that has flushed more entries to its segments. The
        record tells recovery that these entries are no longer needed from the journal.

        It is normally added to the next synced write. If the journal has several files, it is written
        immediately, because that may allow old files to be removed.
        """
        self._due_checkpoints[log.spec.replica_id] = log
        if len(self._files) > 1:
            self._schedule_advance()

    async def checkpoint(self, logs: Iterable[ReplicaLog]) -> None:
        """Write checkpoints of these replicas now, and return when they are durable.

        Raises:
            StorageFailed: The journal has failed.
        """
        if self.failed is not None:
            raise self.failed
        for log in logs:
            self._due_checkpoints[log.spec.replica_id] = log
        waiter = self._loop.create_future()
        self._waiters_of_next_write.append(waiter)
        self._schedule_advance()
        await waiter

    async def reset(self, log: ReplicaLog) -> None:
        """Record that ``log`` was replaced by a snapshot and is empty, and return when that record is
        durable. No append for this log may be queued already, or be submitted until this returns.

        Raises:
            StorageFailed: The journal has failed.
        """
        self._resets[log.spec.replica_id] = log
        await self.checkpoint(())

    async def stop_direct_writes(self, log: ReplicaLog) -> None:
        """Keep all of the log's unflushed entries in the journal itself, including the large ones.

        When this returns, the log's segment files hold nothing of value after their flushed entries, and the
        journal does not write to them until the log's next flush.

        Raises:
            StorageFailed: The journal has failed.
        """
        log.stop_direct_writes()
        self._logs_to_copy[log.spec.replica_id] = (log, log.flushed_index + 1)
        await self.checkpoint([log])

    def fail(self, error: RaftlogError) -> None:
        """Reject all further writes, because another part of the store has failed."""
        self._fail(error)
        self._schedule_advance()

    def forget(self, replica_id: int) -> None:
        """Drop all state of a removed replica, so that no journal file is kept for it."""
        self._files.forget_removed(replica_id)
        self._due_checkpoints.pop(replica_id, None)
        self._resets.pop(replica_id, None)
        self._logs_to_copy.pop(replica_id, None)

    def copy_from_oldest_file(self) -> None:
        """Make the oldest journal (WAL) file removable, if there are too many files or a file is damaged.

        The oldest file may hold the only durable copy of some uncommitted entries. Those entries are copied
        to the newest file.
        """
        if not self._files.must_release_oldest or self.failed is not None:
            return
        for replica_id in self._files.oldest.needed:
            log = self._logs.get(replica_id)
            if log is not None and log.flushed_index >= log.flushable_index:
                self._logs_to_copy[replica_id] = (log, log.flushed_index + 1)
                self._due_checkpoints[replica_id] = log
        if self._logs_to_copy:
            self._schedule_advance()

    @property
    def oldest_pending_since(self) -> float | None:
        """The loop time at which the oldest unconfirmed append was submitted, or None if there is none."""
        for items in (self._appends_in_flight, self._queue):
            if items:
                return items[0].since
        return None

    @property
    def position(self) -> int:
        """The journal position at which the next write starts."""
        return self._position

    @property
    def synced_position(self) -> int:
        """The journal position below which everything is synced."""
        return self._synced_position

    @property
    def sequence(self) -> int:
        """The sequence number of the newest durable file."""
        return self._files.sequence

    @property
    def files(self) -> JournalFiles:
        """The journal files that are still needed."""
        return self._files

    async def close(self) -> None:
        """Write the queued appends, sync everything, and stop."""
        self._closing = True
        self._cancel_timers()
        self._schedule_advance()
        if self.failed is None:
            await self._stopped
        self._files.close()

    async def abort(self) -> None:
        """Stop without writing the queued appends and without calling their callbacks."""
        self._closing = True
        self._cancel_timers()
        self._stopped.cancel()
        if self._task is not None:
            self._task.cancel()
            await asyncio.wait((self._task,))
        for waiter in self._waiters_of_write_in_flight + self._waiters_of_next_write:
            waiter.cancel()
        self._files.close()

    # -- one write after another -----------------------------------------------------------------------------

    def _schedule_advance(self) -> None:
        """Schedule a call of :meth:`_start_next_write` on the event loop, unless one is scheduled or a write
        is in flight.
        """
        if not self._busy and not self._advance_scheduled:
            self._advance_scheduled = True
            self._loop.call_soon(self._start_next_write)

    def _start_next_write(self) -> None:
        """Start the next write, if there is anything to write."""
        self._advance_scheduled = False
        if self._busy or self._stopped.done() or self.failed is not None:
            return

        # A SYNC_MARK is a record that says how far the journal has been synced. If one is due, it is written
        # even alone.
        if not (self._queue or self._has_due_work() or self._sync_mark_due):
            if not self._closing:
                return
            # The journal is closing. It can stop unless a deferred sync is outstanding.
            if self._unsynced_writes.due is None:
                self._stopped.set_result(None)
                return
            self._sync_mark_due = True  # Force one final sync before stopping.

        self._busy = True
        file = self._current_file
        # Roll to a new file if there is none yet, if damage was found in the current one, or if it is full.
        if file is None or file.sequence <= self._files.damaged_sequence or self._is_full(file):
            self._start_task(self._roll)
        else:
            self._write(file)

    def _write(self, file: JournalFile, *, header: bytes = b"") -> None:
        """Write the queued appends to the journal, and sync them unless their replicas allow a deferred sync.

        All queued appends are taken at once, without yielding to the event loop. The journal's content after
        this write therefore matches the in-memory logs at this moment.
        """
        # Swap the lists. No write is in flight, so the queue becomes empty without allocating a list.
        self._appends_in_flight, self._queue = self._queue, self._appends_in_flight
        file_position = FILE_HEADER_BYTES + self._position - file.base
        now = self._loop.time()
        write = self._build_write(self._appends_in_flight, is_first_in_file=bool(header), now=now)

        # ``header`` is given only for the first write to a new file.
        if header:
            write.buffers.insert(0, header)
            file_position = 0
        assert file.file is not None
        journal_part = Write(file.file, file_position, write.buffers)
        syncs_earlier_writes = write.sync and self._unsynced_writes.due is not None
        # Syncing the files of earlier writes, or opening a segment for a large entry (``direct_entries``),
        # takes several disk operations, and so a task.
        if syncs_earlier_writes or (write.direct_entries and not write.segments_are_open):
            self._start_task(partial(self._write_in_steps, file, journal_part, write, now))
        else:
            parts = [journal_part, *write.direct_writes()] if write.direct_entries else [journal_part]
            self._disk.begin_commit(parts, partial(self._on_write_done, file, parts, write, now), write.sync)

    def _on_write_done(
        self,
        file: JournalFile,
        parts: list[Write],
        write: JournalWrite,
        now: float,
        error: BaseException | None,
    ) -> None:
        """Handle the completion of a journal write that needed only one call to the disk. ``parts[0]`` is the
        write to the journal file itself.
        """
        if self._stopped.done() or self.failed is not None:
            return
        if error is None:
            if not write.sync:
                self._add_unsynced(parts, write, now)
            self._finish_write(file, write)
        elif isinstance(error, StorageFull | UnreadablePage) or is_shortage(error):
            self._start_task(partial(self._write_in_steps, file, parts[0], write, now))
        else:
            self._fail(error)

    def _start_task(self, work: Callable[[], Coroutine[Any, Any, None]]) -> None:
        self._task = self._loop.create_task(self._fail_on_error(work), name="raftlog-journal")

    async def _fail_on_error(self, work: Callable[[], Coroutine[Any, Any, None]]) -> None:
        try:
            await work()
        except Exception as error:  # noqa: BLE001 - otherwise writes would stop silently
            if not self._stopped.done():
                self._fail(error)

    async def _roll(self) -> None:
        """Start a new journal file. Earlier writes are synced first, because the new file's header promises
        that everything below its base is durable.
        """
        if self._unsynced_writes.due is not None:
            await self._retry_with_unsynced(self._disk.commit)
            self._synced_position = self._position
            self._unsynced_writes.clear()
        file = await self._retry_while_full(lambda: self._files.create(self._position))
        if self.failed is not None:
            # The store failed while the file was being created. Write nothing, because the file's checkpoints
            # would describe appends that were never written.
            return
        self._write(file, header=encode_file_header(FileHeader(self._disk_id, file.sequence, file.base)))

    def _build_write(
        self, appends: list[_PendingAppend], *, is_first_in_file: bool, now: float
    ) -> JournalWrite:
        """Assemble the records of the next write from the queued appends (``appends``), and decide whether it
        must be synced.
        """
        self.write_count += 1
        write = JournalWrite(self._position)
        # Each write begins with a SYNC_MARK record, which tells recovery how far the journal had been synced
        # before it.
        write.add(encode_sync_mark(write.position, self._synced_position))
        # RESET records come before the checkpoints, which describe the logs after the reset.
        write.resets = list(self._resets.values())
        self._resets = {}
        for log in write.resets:
            write.add_checkpoint(log, RecordKind.RESET)

        # A new file begins with a checkpoint of every replica, so that older files are needed only for
        # unflushed entries.
        if is_first_in_file:
            for log in self._logs.values():
                write.add_checkpoint(log)
            for damaged in self._unrecovered_replicas.values():
                write.add_unrecovered(damaged)
        for item in appends:
            write.add_append(item.log, item.append, item.direct)
        # These entries are copied from the oldest file, so that it can be released.
        for log, index in self._logs_to_copy.values():
            write.add_copy(log, index)
        self._logs_to_copy.clear()

        self._waiters_of_write_in_flight = self._waiters_of_next_write
        self._waiters_of_next_write = []
        # ``add_append`` has already set ``write.sync`` if an append needs it. These are the other reasons not
        # to defer the sync.
        if (
            is_first_in_file
            or self._sync_mark_due
            or self._waiters_of_write_in_flight
            or write.resets
            # Checkpoints are urgent only if there are older files, which they may allow to be released.
            or (self._due_checkpoints and len(self._files) > 1)
            # No append in this write comes from a replica with a flush interval.
            or not write.interval_ms
            # An earlier write has waited for its sync as long as it may.
            or (self._unsynced_writes.due is not None and now >= self._unsynced_writes.due)
        ):
            write.sync = True
        if write.sync:  # Checkpoints need a sync, so they wait for a write that is synced anyway.
            due = self._due_checkpoints
            self._due_checkpoints = {}
            for log in due.values():
                write.add_checkpoint(log)

        self._sync_mark_due = False
        has_only_mark = write.position == self._position + SYNC_MARK_BYTES
        # A write that holds only a SYNC_MARK proves that the earlier writes were synced. After any other
        # write, the idle timer adds such a mark.
        self._has_mark_after_last_sync = self._synced_position == self._position and has_only_mark
        # A synced write ends with a second SYNC_MARK, which shows recovery where the write ends.
        if write.sync and not has_only_mark:
            write.finish(self._synced_position)
        return write

    # This runs for every write, so its steps are not separate methods.
    def _finish_write(self, file: JournalFile, write: JournalWrite) -> None:
        """Update the journal's state and notify the waiting callers after a write has succeeded. The write
        has also been synced, unless its sync was deferred.
        """
        self._position = write.position
        # ``direct_entries`` has the large entries, which went straight to their segments, together with any
        # missing header.
        for _, segment, _, _ in write.direct_entries:
            segment.header_written = True
        if write.sync:
            self._synced_position = write.position
        self.publish_confirmed_positions()

        if file is not self._current_file:
            self._current_file = file
            self._files.add(file)
            self._on_roll()
        for log in write.resets:
            self._files.forget(log.spec.replica_id)
        # Record that this file now holds the entries, so that earlier files are no longer needed for them.
        # This is safe only now that the write is complete. Replicas that have been removed are skipped.
        for replica_id, first, last in write.entries:
            if replica_id in self._logs or replica_id in self._unrecovered_replicas:
                self._files.mark_needed(file, replica_id, first, last)
        for log, index in write.checkpoints:
            if not log.removed:
                self._files.on_checkpoint(log.spec.replica_id, index)

        appends = self._appends_in_flight
        self._appends_in_flight = []
        # Count the appends of each replica. They are reported as durable with the next sync, which may be
        # this one.
        counts = self._unsynced_writes.appends
        for item in appends:
            self.pending_bytes -= item.size
            replica_id = item.log.spec.replica_id
            counts[replica_id] = counts.get(replica_id, 0) + 1
        self._last_write = self._loop.time()

        if write.sync:
            for replica_id, count in counts.items():
                replica_log = self._logs.get(replica_id)
                if replica_log is not None:
                    replica_log.on_durable(count)
            counts.clear()
            self._unsynced_writes.clear()
            self._on_durable()

        waiters = self._waiters_of_write_in_flight
        self._waiters_of_write_in_flight = []
        for waiter in waiters:
            if not waiter.done():
                waiter.set_result(None)
        self._busy = False
        for item in appends:
            self._call_back(item.done, None)
        if self._queue or self._has_due_work() or self._sync_mark_due or self._closing:
            self._schedule_advance()

    def _fail(self, cause: BaseException) -> None:
        """Stop the journal for good, and fail all appends and checkpoints that are waiting for it."""
        if self.failed is not None:
            return
        if isinstance(cause, RaftlogError):
            error = cause
        else:
            error = StorageFailed(repr(cause))
        self.failed = error
        self._cancel_timers()
        # After a failed write or sync, the next process must not trust anything that was only written.
        self._disk.remember(Confirmed(WRITES_UNTRUSTED, self._synced_position).encode())
        self._on_fault(error)

        appends = self._appends_in_flight + self._queue
        self._appends_in_flight = []
        self._queue = []
        self.pending_bytes = 0
        waiters = self._waiters_of_write_in_flight + self._waiters_of_next_write
        self._waiters_of_write_in_flight = []
        self._waiters_of_next_write = []

        for item in appends:
            self._call_back(item.done, error)
        for waiter in waiters:
            if not waiter.done():
                waiter.set_exception(error)
        if self._closing and not self._stopped.done():
            self._stopped.set_result(None)

    def _call_back(self, done: Done, error: BaseException | None) -> None:
        try:
            done(error)
        except Exception as raised:  # noqa: BLE001 - an error in one callback must not stop the journal
            self._loop.call_exception_handler(
                {"message": "a storage callback raised an error", "exception": raised}
            )

    # -- writing ---------------------------------------------------------------------------------------------

    async def _write_in_steps(
        self, file: JournalFile, journal_part: Write, write: JournalWrite, now: float
    ) -> None:
        """Perform a journal (WAL) write that cannot be done with a single disk operation.

        There are three such cases: a large entry needs a new segment file to be opened, the sync must also
        cover earlier writes, or the first attempt failed in a way that allows a retry.
        """
        parts: list[Write] = []

        async def attempt(unsynced_files: list[Write]) -> None:
            nonlocal parts
            for _, segment, _, _ in write.direct_entries:
                await segment.open(self._disk)
            parts = [journal_part, *write.direct_writes()]
            earlier = unsynced_files if write.sync else []
            try:
                await self._disk.commit([*earlier, *parts], sync=write.sync)
            except UnreadablePage:
                # A segment cannot be written, or the journal file itself. Put the large entries into the
                # journal instead, and keep trying that alone.
                write.store_direct_entries(self._synced_position)
                parts = [journal_part]
                await self._commit_despite_unreadable_page(earlier, journal_part, sync=write.sync)

        await self._retry_with_unsynced(attempt)
        if self.failed is not None:
            return
        if not write.sync:
            self._add_unsynced(parts, write, now)
        self._finish_write(file, write)

    async def _commit_despite_unreadable_page(
        self, unsynced_files: list[Write], journal_part: Write, *, sync: bool
    ) -> None:
        """Repeat a write to the journal file while it fails on an unreadable page, for a limited time.

        To write part of a page, the kernel must read that page. The write begins in the middle of the
        journal's last page, so that read cannot be avoided. Failing at once would restart the broker, and
        replicas with ``flush_interval_ms`` would then have to assume that they have lost entries.
        """
        # Avoid such a read where the write ends by padding it to a page boundary. Nothing valid follows it.
        end = journal_part.position + sum(map(len, journal_part.buffers))

        padded = Write(
            journal_part.file, journal_part.position, [*journal_part.buffers, bytes(-end % PAGE_BYTES)]
        )
        deadline = self._loop.time() + SHORTAGE_S_MAX
        stop_watching = self._disk.watchdog.begin("its disk cannot read the last page of its write-ahead log")
        try:
            while True:
                try:
                    return await self._disk.commit([*unsynced_files, padded], sync=sync)
                except UnreadablePage:
                    if self._closing or self._loop.time() >= deadline:
                        raise
                # A file system that has shut itself down fails writes with the same error code. It also fails
                # this sync, which ends the retries.
                await self._disk.commit([Write(journal_part.file, 0, ())])
                await asyncio.sleep(self._config.retry_seconds)
        finally:
            stop_watching()

    def _add_unsynced(self, parts: list[Write], write: JournalWrite, now: float) -> None:
        """Track a write whose sync was deferred, and schedule that sync.

        The sync is due within the flush interval. It is due immediately if too much unsynced data has
        accumulated.
        """
        self._unsynced_writes.add(parts, now + write.interval_ms / 1000)
        if self._unsynced_writes.size >= self._config.unflushed_bytes_max // 2:
            self._unsynced_writes.due = now
        self._schedule_sync()

    def _is_full(self, file: JournalFile) -> bool:
        used_bytes = self._position - file.base
        coming_bytes = (
            2 * SYNC_MARK_BYTES + (len(self._due_checkpoints) + len(self._resets)) * CHECKPOINT_BYTES
        )
        for item in self._queue:
            coming_bytes += item.written
        return used_bytes > 0 and FILE_HEADER_BYTES + used_bytes + coming_bytes > self._config.journal_bytes

    async def _retry_with_unsynced(self, attempt: Callable[[list[Write]], Awaitable[None]]) -> None:
        """Call ``attempt`` with the files that have unsynced writes, so that it can sync them too. Retry for
        as long as the device is full.
        """
        await self._retry_while_full(lambda: attempt(self._unsynced_writes.files()))

    async def _retry_while_full(self, attempt: Callable[[], Awaitable[T]]) -> T:
        """Call ``attempt``, and retry with backoff for as long as the device is full."""
        delay = self._config.retry_seconds
        was_full = False

        while True:
            try:
                result = await attempt()
            except StorageFull as error:
                if self._closing:
                    raise StorageFailed(
                        "cannot finish a journal write, because storage was closed while the device was "
                        f"full: {error.message}"
                    ) from error
                if not was_full:
                    was_full = True
                    self._on_fault(error)
                await asyncio.sleep(delay)
                delay = min(2 * delay, self._config.retry_seconds_max)
            else:
                if was_full:
                    self._on_fault(None)
                return result

    # -- waking ----------------------------------------------------------------------------------------------

    def _has_due_work(self) -> bool:
        return bool(
            self._waiters_of_next_write
            or self._logs_to_copy
            or (self._due_checkpoints and len(self._files) > 1)
        )

    def _schedule_sync(self) -> None:
        """Set a timer for the deferred sync, in case no other write triggers a sync first."""
        due = self._unsynced_writes.due
        assert due is not None
        if self._sync_timer is None or self._sync_at > due:
            if self._sync_timer is not None:
                self._sync_timer.cancel()
            self._sync_at = due
            self._sync_timer = self._loop.call_at(due, self._on_sync_timer)

    def _on_sync_timer(self) -> None:
        self._sync_timer = None
        if self._unsynced_writes.due is None:
            return
        if self._loop.time() < self._unsynced_writes.due:
            # The sync for which this timer was set has already happened. Set the timer for the next one.
            self._schedule_sync()
            return
        self._sync_mark_due = True
        self._schedule_advance()

    def _cancel_timers(self) -> None:
        for timer in (self._mark_timer, self._sync_timer):
            if timer is not None:
                timer.cancel()

    def _on_idle(self) -> None:
        """When the journal has been idle for a while, write a SYNC_MARK to prove that the last write was
        synced.
        """
        loop = self._loop
        due = self._last_write + self._config.idle_sync_mark_seconds
        is_idle = not self._queue and not self._appends_in_flight and loop.time() >= due
        if is_idle and not self._has_mark_after_last_sync:
            self._sync_mark_due = True
            self._schedule_advance()

        if due > loop.time():
            next_check = due
        else:
            next_check = loop.time() + self._config.idle_sync_mark_seconds
        self._mark_timer = loop.call_at(next_check, self._on_idle)
