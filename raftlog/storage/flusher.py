"""The background flush, which writes committed entries from memory to segments, followed by index files and
snapshots.

Only the removal of old journal (WAL) files waits for the flush, so it runs alongside the journal and is not
latency-critical. It never writes an entry that could still be truncated, or one that is not yet durable in
the journal.

If the disk cannot read a segment's last page, nothing can be appended to that file. The flush of that log is
then *held*: its entries stay in the journal, and the other logs are not affected. The hold ends when the page
is readable again, or when a repair has rewritten it from a verified copy. If neither happens in time, the log
continues in a new segment.
"""

import asyncio
import logging
from bisect import bisect_left, insort
from collections import deque
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Final, NamedTuple
from weakref import ReferenceType, ref

from raftlog.errors import RaftlogError, StorageFailed, StorageFull
from raftlog.raft.types import ENTRY_BYTES, Entry
from raftlog.record.frame import Buffer
from raftlog.storage.config import StorageConfig
from raftlog.storage.disk import PART_BYTES, Disk, Write
from raftlog.storage.journal.journal import Journal
from raftlog.storage.log_tail import TailMemory
from raftlog.storage.replica_log import ReplicaLog
from raftlog.storage.segments.index import SparseIndex, write_index
from raftlog.storage.segments.segment import Segment
from raftlog.storage.snapshot_file import snapshot_path, write_snapshot
from raftlog.storage.unreadable import UnreadablePage, round_up_to_page
from raftlog.telemetry.logs import log_event

logger = logging.getLogger("raftlog.broker")

HOLD_S_MAX: Final = 30.0
"""How long a log's flush waits for an unreadable page, before the log continues in a new segment."""
_HOLD_RETRY_S_MIN: Final = 1.0
_PAUSE_S: Final = 0.001
"""The pause between two chunks of a background write to a segment file, during which the device can serve the
journal (WAL). It limits background writes to about 100 MB/s.
"""
_NO_PAUSE_BACKLOG_FACTOR: Final = 2
"""The flush stops pausing between writes once the unflushed data exceeds this multiple of ``flush_bytes``."""
_CACHE_ITEM_BYTES: Final = 112
"""The memory that one item of the ``Flusher._eviction_queue`` queue uses."""


class _PostponedFlush(NamedTuple):
    """The loop times at which the flush of a log first met an unreadable page, and at which it is retried."""

    since: float
    retry_at: float


class Flusher:
    """Flushes committed entries from memory to segments for all replicas of a broker, in one background task.

    Args:
        memory: Counts the memory that in-memory entries use.
        on_fault: Called with StorageFull or StorageFailed, and with None once the fault has cleared.
        on_unreadable: Called with a segment whose last page has to be repaired before the flush can continue.
    """

    def __init__(
        self,
        disk: Disk,
        config: StorageConfig,
        journal: Journal,
        memory: TailMemory,
        on_fault: Callable[[RaftlogError | None], None],
        on_unreadable: Callable[[Segment], None],
    ) -> None:
        self._disk = disk
        self._config = config
        self._journal = journal
        self._memory = memory
        self._on_fault = on_fault
        self._on_unreadable = on_unreadable
        # The logs whose flush is postponed because the disk cannot read their segment's last page, by replica
        # id.
        self._postponed_flushes: dict[int, _PostponedFlush] = {}

        self._dirty_logs: dict[int, ReplicaLog] = {}
        self._eviction_queue: deque[tuple[ReferenceType[ReplicaLog], int]] = deque()
        """The order in which cached entries are evicted from memory, oldest first. An item (log, index)
        stands for that log's flushed entries up to the index.
        """
        self.unflushed_bytes = 0
        """The size of the entries in memory that have not been written to a segment yet."""
        self._unflushed_entries = 0
        # The backlog that was left after the last flush pass. Only growth beyond it starts another pass.
        self._unflushable_backlog = 0
        self._unflushable_memory = 0
        """The memory used by entries that the last flush could not write to segments, because they were not
        yet committed and durable.
        """
        self._has_waiting_snapshots = False
        """True if the last flush pass could not write some snapshots, because the log was not yet synced up
        to their index.
        """

        self._flush_requested = False
        self._wake: asyncio.Future[None] | None = None
        self._closing = False
        self._task: asyncio.Task[None] | None = None
        self._is_disk_full = False
        self._flush_lock = asyncio.Lock()

    def start(self) -> None:
        """Start the background task on the running event loop."""
        self._task = asyncio.get_running_loop().create_task(self._run(), name="raftlog-flusher")

    def on_appended(self, log: ReplicaLog, size: int, count: int) -> None:
        """Record that ``count`` entries with a total of ``size`` bytes were appended to the log in memory.
        The numbers are negative if a truncation removed more than was added.
        """
        self._dirty_logs[log.spec.replica_id] = log
        self.unflushed_bytes += size
        self._unflushed_entries += count

    def on_recovered(self, log: ReplicaLog) -> None:
        """Register a recovered log, whose in-memory entries still have to be flushed to segments."""
        entries = log.tail.entries
        self.on_appended(log, sum(len(entry.frame) for entry in entries), len(entries))

    @property
    def _unflushed_memory(self) -> int:
        """The memory used by the entries that have not been written to a segment yet, including overhead."""
        return self.unflushed_bytes + ENTRY_BYTES * self._unflushed_entries

    @property
    def _backlog(self) -> int:
        """The amount of data that is waiting to be written to segments. It is compared with ``flush_bytes``
        to decide when to flush.

        The amount is the larger of two values: the size of the unflushed entries, and half of the memory that
        they use.
        """
        return max(self.unflushed_bytes, self._unflushed_memory // 2)

    @property
    def is_behind(self) -> bool:
        """True if too many entries are waiting to be written to segments, so the broker should stop accepting
        records.

        Uncommitted entries do not count. If they did, all brokers might stop accepting records, and those
        entries could then never be committed. This backpressure therefore waits only for a disk, and never
        for a quorum.
        """
        # This is ``_unflushed_memory``, inlined because every append checks it.
        memory = self.unflushed_bytes + ENTRY_BYTES * self._unflushed_entries
        return memory - self._unflushable_memory > self._config.unflushed_bytes_max

    def on_write_durable(self) -> None:
        """Start a flush if one is needed. Called after each sync of the journal (WAL)."""
        has_enough_backlog = self._backlog - self._unflushable_backlog >= self._config.flush_bytes
        if (
            has_enough_backlog
            or self.is_behind
            or self._has_waiting_snapshots
            or self._journal.files.can_release()
        ):
            self.request_flush()

    def request_flush(self, log: ReplicaLog | None = None) -> None:
        """Schedule a flush pass, and include ``log`` in it if given."""
        if log is not None:
            self._dirty_logs[log.spec.replica_id] = log
        self._flush_requested = True
        if self._wake is not None and not self._wake.done():
            self._wake.set_result(None)

    def forget(self, log: ReplicaLog) -> None:
        """Stop flushing the log, because its replica was removed or the log is being replaced by a
        snapshot.
        """
        self._dirty_logs.pop(log.spec.replica_id, None)
        self._postponed_flushes.pop(log.spec.replica_id, None)
        tail = log.tail
        unflushed = tail.entries[max(0, log.flushed_index + 1 - tail.first_index) :]
        self.unflushed_bytes -= sum(len(entry.frame) for entry in unflushed)
        self._unflushed_entries -= len(unflushed)
        tail.forget()

    async def close(self) -> None:
        """Wait for the current flush pass to finish, and do not start another."""
        self._closing = True
        if self._wake is not None and not self._wake.done():
            self._wake.set_result(None)
        if self._task is not None:
            await self._task

    async def abort(self) -> None:
        """Stop immediately, without flushing."""
        self._closing = True
        if self._task is not None:
            self._task.cancel()
            await asyncio.wait((self._task,))

    # -- passes ----------------------------------------------------------------------------------------------

    async def _run(self) -> None:
        """Run a flush pass whenever one is requested, and then release the journal (WAL) files that are no
        longer needed.

        A full disk is retried with backoff. Any other error ends the task.
        """
        delay = self._config.retry_seconds
        while not self._closing:
            if not self._flush_requested:
                self._wake = asyncio.get_running_loop().create_future()
                await self._wake
                self._wake = None
                if not self._flush_requested:
                    continue  # Woken by close(), so the loop ends.
            self._flush_requested = False

            try:
                await self.flush_all()
                await self._journal.files.release_unneeded()
            except StorageFull as error:
                if not self._is_disk_full:
                    self._is_disk_full = True
                    self._on_fault(error)
                await asyncio.sleep(delay)
                delay = min(2 * delay, self._config.retry_seconds_max)
                self._flush_requested = True
            except Exception as error:  # noqa: BLE001 - otherwise flushing would stop silently
                self._on_fault(error if isinstance(error, RaftlogError) else StorageFailed(repr(error)))
                return
            else:
                delay = self._config.retry_seconds
                if self._is_disk_full:
                    self._is_disk_full = False
                    self._on_fault(None)
                # If uncommitted entries keep too many journal files alive, copy them to the newest file.
                self._journal.copy_from_oldest_file()

    async def flush_all(self) -> None:
        """Flush every log that has unflushed entries or pending snapshots."""
        for log in list(self._dirty_logs.values()):
            await self.flush(log)
            if log.flushed_index == log.last_index and not log.pending_snapshots:
                self._dirty_logs.pop(log.spec.replica_id, None)
        unflushable_memory = self._measure_unflushable()
        self._unflushable_backlog = self._backlog
        self._unflushable_memory = unflushable_memory
        self._has_waiting_snapshots = any(
            log.pending_snapshots and not self.is_held(log) for log in self._dirty_logs.values()
        )
        if self.is_behind:
            # Flush again immediately. The broker is rejecting records, so there may be no further append to
            # trigger a flush.
            self._flush_requested = True

    def _measure_unflushable(self) -> int:
        """Return the memory used by entries that cannot be written to segments yet, because Raft may still
        truncate them.
        """
        size = 0
        for log in self._dirty_logs.values():
            unflushable = log.tail.entries[max(0, log.flushable_index + 1 - log.tail.first_index) :]
            size += ENTRY_BYTES * len(unflushable) + sum(len(entry.frame) for entry in unflushable)
        return size

    async def flush(self, log: ReplicaLog, *, save_index: bool = False) -> None:
        """Write the log's committed entries to its segments and sync them. Then write the snapshots that were
        waiting for those entries.

        Args:
            save_index: Also write the index file of the last segment, so that recovery need not scan it.
        """
        async with self._flush_lock:
            if not log.removed and log.flushed_index >= log.first_index:
                # An earlier attempt to seal the segment may have failed on a full device.
                await self._seal_if_due(log, log.segment_of(log.flushed_index))

            target = log.flushable_index
            # The loop also ends while the flush is postponed because the disk cannot read the segment's last
            # page. A later flush then writes the remaining entries.
            while log.flushed_index < target and not log.removed and not self._is_postponed(log):
                try:
                    await self._flush_next_batch(log, target)
                except UnreadablePage as error:
                    if not log.removed:
                        await self._postpone_or_end_segment(log, error)
                else:
                    self._postponed_flushes.pop(log.spec.replica_id, None)
            if log.removed:
                return

            await self._write_snapshots(log)
            if save_index:
                await self._save_index_of_last_segment(log)

    async def _save_index_of_last_segment(self, log: ReplicaLog) -> None:
        """Write the index file of the segment that is being appended to, unless it is up to date."""
        segment = log.segment_of(max(log.flushed_index, log.first_index))
        has_unsaved_index = segment.end_position > segment.index_saved_position
        if has_unsaved_index and segment.header_written and not segment.sealed:
            await self._save_index(segment)

    async def _write_snapshots(self, log: ReplicaLog) -> None:
        """Write the pending snapshots up to the flushed index.

        A snapshot at the end of a segment is kept, because the log can later start there. Any other snapshot
        only speeds up restarts, and is removed when there is a newer one.
        """
        replica_id = log.spec.replica_id
        writable_indexes = [index for index in sorted(log.pending_snapshots) if index <= log.flushed_index]
        for index in writable_indexes:
            await write_snapshot(self._disk, replica_id, log.pending_snapshots[index])
            del log.pending_snapshots[index]
            insort(log.snapshots, index)

        if not writable_indexes:
            return

        # Earlier calls have pruned the snapshots below ``pruned_snapshot_index``. Skip those, but none that
        # has just been written.
        first_unchecked = bisect_left(log.snapshots, min(writable_indexes[0], log.pruned_snapshot_index))
        *older, newest = log.snapshots[first_unchecked:]
        for index in older:
            # A snapshot below ``first_index`` is kept, because the log may start from it. Another task may
            # have removed a snapshot while this loop was waiting, so check that it still exists.
            if index >= log.first_index and not log.is_segment_end(index) and log.has_snapshot(index):
                del log.snapshots[bisect_left(log.snapshots, index)]
                await self._disk.remove(snapshot_path(replica_id, index))
        log.pruned_snapshot_index = newest

    async def finish_sealing(self, log: ReplicaLog) -> None:
        """Write the missing index files of the full segments that recovery found."""
        for segment in log.segments:
            is_complete = segment.is_full and segment.append_position == segment.end_position
            if is_complete and not segment.sealed:
                segment.file = await self._disk.open(segment.path)
                await self._seal(log, segment)

    async def _flush_next_batch(self, log: ReplicaLog, target: int) -> None:
        """Flush one size-limited batch of entries, all of which belong to the same segment."""
        first = log.flushed_index + 1
        segment = log.segment_of(first)
        last = min(target, log.last_index_in_segment_of(first))
        entries = self._next_batch(log, first, last)

        await segment.open(self._disk)
        await self._write(_segment_writes(log, segment, entries))
        segment.header_written = True

        size = 0
        for entry in entries:
            length = len(entry.frame)
            segment.advance(entry, length, entry.frame)
            size += length
        log.on_flushed(segment)
        self.unflushed_bytes -= size
        self._unflushed_entries -= len(entries)
        # The flushed entries stay in memory as a cache, until newer ones evict them.
        self._keep_as_cache(log, entries[-1].index)

        await self._seal_if_due(log, segment)
        if segment.end_position - segment.index_saved_position >= self._config.index_checkpoint_bytes:
            await self._save_index(segment)
        # Tell the journal (WAL) that it no longer has to keep these entries.
        self._journal.checkpoint_due(log)

    async def _write(self, writes: list[Write]) -> None:
        """Write and sync the data in small chunks, so that the journal's (WAL's) syncs are not held up."""
        chunk: list[Write] = []
        size = 0
        for write in writes:
            if chunk and size + _size(write) > PART_BYTES:
                await self._disk.write(chunk, sync=False)
                # Pause between chunks to let the journal use the device, unless the flush is falling behind.
                may_pause = (
                    not self._closing
                    and self.unflushed_bytes < _NO_PAUSE_BACKLOG_FACTOR * self._config.flush_bytes
                )
                if may_pause:
                    await asyncio.sleep(_PAUSE_S)
                chunk = []
                size = 0
            chunk.append(write)
            size += _size(write)

        if chunk:
            await self._disk.write(chunk)  # This sync covers all chunks, because they go to the same file.

    def _next_batch(self, log: ReplicaLog, first: int, last: int) -> list[Entry]:
        tail = log.tail
        bytes_max = self._config.flush_write_bytes
        chosen: list[Entry] = []
        size = 0
        start = first - tail.first_index
        for entry in tail.entries[start : last + 1 - tail.first_index]:
            if chosen and size >= bytes_max:
                break
            chosen.append(entry)
            size += len(entry.frame)
        return chosen

    async def _seal_if_due(self, log: ReplicaLog, segment: Segment) -> None:
        is_complete = segment.is_full and segment.append_position == segment.end_position
        if is_complete and not segment.sealed:
            await self._seal(log, segment)

    async def _seal(self, log: ReplicaLog, segment: Segment) -> None:
        """Finalize a full segment by writing its index file.

        The segment file is first truncated to its valid end. It can be longer if a large entry was written to
        it and later replaced by Raft.
        """
        if await self._disk.file_size(segment.path) > segment.end_position:
            assert segment.file is not None
            await segment.trim(self._disk, segment.file)
        await self._save_index(segment)
        log.on_segment_sealed(segment)

    async def _save_index(self, segment: Segment) -> None:
        assert segment.index is not None
        await write_index(self._disk, segment.index_path, segment.summary(), segment.index)
        segment.index_saved_position = segment.end_position

    async def rewrite_index(self, log: ReplicaLog, segment: Segment, index: SparseIndex) -> None:
        """Write a segment's index file again, unless the segment has been removed."""
        async with self._flush_lock:
            if log.has_segment(segment):
                await write_index(self._disk, segment.index_path, segment.summary(), index)

    async def wait_until_idle(self) -> None:
        """Wait until no flush is running."""
        async with self._flush_lock:
            pass

    # -- unreadable pages ------------------------------------------------------------------------------------

    def is_held(self, log: ReplicaLog) -> bool:
        """Return whether the log's flush is waiting for a page that the disk cannot read."""
        return log.spec.replica_id in self._postponed_flushes

    @asynccontextmanager
    async def paused(self, log: ReplicaLog) -> AsyncIterator[None]:
        """Keep all other writers away from the log's segment files. Within the block, these files hold
        nothing of value after their flushed entries.
        """
        async with self._flush_lock:
            await self._journal.stop_direct_writes(log)
            yield

    @property
    def _is_urgent(self) -> bool:
        """True if no flush may stay held, because the journal or the memory would fill up."""
        return self.is_behind or self._journal.files.must_release_oldest

    def _is_postponed(self, log: ReplicaLog) -> bool:
        hold = self._postponed_flushes.get(log.spec.replica_id)
        return hold is not None and asyncio.get_running_loop().time() < hold.retry_at and not self._is_urgent

    async def _postpone_or_end_segment(self, log: ReplicaLog, error: UnreadablePage) -> None:
        """Decide how a flush continues after the disk could not read the segment's last page, so that nothing
        can be appended.

        The flush of this log is first held (postponed) and retried, while the page may be repaired. If that
        takes too long, or memory or the journal is filling up, the log continues in a new segment.
        """
        loop = asyncio.get_running_loop()
        replica_id = log.spec.replica_id
        segment = log.segment_of(log.flushed_index + 1)
        postponed = self._postponed_flushes.get(replica_id)
        is_empty = segment.last_index < segment.base_index
        now = loop.time()

        if postponed is None:  # This is the first failure.
            # The unreadable page may lie beyond the flushed entries. Truncating the file then removes it, and
            # the next attempt succeeds.
            await self._cut_off_unflushed_pages(log, segment, is_empty=is_empty)
            if not log.removed:
                self._postponed_flushes[replica_id] = _PostponedFlush(now, now)  # Retry at once.
        elif now - postponed.since < HOLD_S_MAX and not self._is_urgent:
            # The delay equals the time waited so far, so it doubles with each retry.
            delay = max(now - postponed.since, _HOLD_RETRY_S_MIN)
            self._postponed_flushes[replica_id] = _PostponedFlush(postponed.since, now + delay)
            loop.call_later(delay, self.request_flush)
            if not is_empty:
                # While the flush waits, report the segment for repair, and ask for a SEGMENT_END entry, which
                # would end it on all replicas.
                log.wants_segment_end = True
                self._on_unreadable(segment)
        elif is_empty:
            raise error  # A new file cannot be written either, so the disk has failed.
        else:
            del self._postponed_flushes[replica_id]
            await self._end_segment(log, segment)

    async def _cut_off_unflushed_pages(self, log: ReplicaLog, segment: Segment, *, is_empty: bool) -> None:
        """Truncate the segment's file after its flushed entries, because the unreadable page may lie there.

        Only large entries have been written to those pages. They are moved to the journal first.
        """
        await self._journal.stop_direct_writes(log)
        kept_bytes = 0 if is_empty else round_up_to_page(segment.end_position)
        if await self._disk.file_size(segment.path) > kept_bytes:
            segment.header_written = not is_empty
            await self._disk.truncate(await segment.open(self._disk), kept_bytes)

    async def _end_segment(self, log: ReplicaLog, segment: Segment) -> None:
        """Seal a segment whose last page is unreadable, and move the log's unflushed entries to a new one."""
        spec = log.spec
        # The other replicas do not end their segments here. Ask for a SEGMENT_END entry, which aligns them
        # again.
        log.wants_segment_end = True
        unused = log.end_segment_early()
        self._on_unreadable(segment)
        log_event(
            logger,
            logging.WARNING,
            "segment_unreadable",
            "%s/%d continues in a new segment, because the disk cannot read the last page of %s",
            spec.topic,
            spec.partition,
            segment.path,
            path=segment.path,
        )

        for unused_segment in unused:
            await self._disk.remove(unused_segment.path)
        await self._seal(log, segment)

    # -- what stays in memory --------------------------------------------------------------------------------

    def _keep_as_cache(self, log: ReplicaLog, index: int) -> None:
        """Add flushed entries to the broker's cache, and evict the oldest entries if the cache is full."""
        self._eviction_queue.append((ref(log), index))
        while self._eviction_queue and self.cached_bytes > self._config.cache_bytes:
            log_ref, upto = self._eviction_queue.popleft()
            cached_log = log_ref()
            if cached_log is not None and not cached_log.removed:
                cached_log.evict(upto)

    @property
    def cached_bytes(self) -> int:
        """The memory used by entries that have been flushed but are still cached."""
        return self._memory.bytes - self._unflushed_memory + _CACHE_ITEM_BYTES * len(self._eviction_queue)


def _segment_writes(log: ReplicaLog, segment: Segment, entries: list[Entry]) -> list[Write]:
    """Return the writes that store these entries in the segment file, each limited in size.

    Large entries are left out, because they were already written to the segment when they were appended. A
    new write starts after each of them.
    """
    assert segment.file is not None
    writes: list[Write] = []
    if not segment.header_written:
        writes.append(Write(segment.file, 0, (segment.header.encode(),)))

    adjacent_frames: list[Buffer] = []
    run_position = 0
    start = entries[0].index - log.tail.first_index
    directly_written = log.directly_written
    positions = log.tail.positions[start : start + len(entries)]
    for entry, position in zip(entries, positions, strict=True):
        is_written = entry.index in directly_written
        if adjacent_frames and (is_written or position + len(entry.frame) - run_position > PART_BYTES):
            writes.append(Write(segment.file, run_position, adjacent_frames))
            adjacent_frames = []
        if is_written:
            continue
        if not adjacent_frames:
            run_position = position
        adjacent_frames.append(entry.frame)

    if adjacent_frames:
        writes.append(Write(segment.file, run_position, adjacent_frames))
    return writes


def _size(write: Write) -> int:
    return sum(map(len, write.buffers))
