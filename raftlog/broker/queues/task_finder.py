"""Scans a partition for a queue, to find which offsets are tasks and to read their due times, priorities and
keys.
"""

import asyncio
from collections.abc import Iterable
from contextlib import suppress
from typing import Final

from raftlog.broker.partitions.record_replica import RecordReplica
from raftlog.errors import CorruptBatch, DamagedData
from raftlog.model.runs import OFFSET_MAX, Runs
from raftlog.model.task_records import (
    DUE_HEADER,
    ONLY_FOR_HEADER,
    PRIORITY_HEADER,
    due_ms,
    is_for_another_group,
    priority_of,
)
from raftlog.record.batch import BatchHeader
from raftlog.record.codec import decode_batch, uncompressed
from raftlog.record.control import is_aborted
from raftlog.record.frame import BATCH, FRAME_HEADER_BYTES, Buffer, frame_length
from raftlog.record.gap import is_gap
from raftlog.record.record_keys import keys_of
from raftlog.state.queues import QueueState
from raftlog.storage.segments.segment import batch_base_offset, batch_fields, is_marker
from raftlog.storage.volumes.replica_volumes import VolumeFrames

_READ_BYTES: Final = 256 << 10
_FRAME_KIND_POSITION: Final = 12
_DUE: Final = DUE_HEADER.encode()
_ONLY_FOR: Final = ONLY_FOR_HEADER.encode()
_PRIORITY: Final = PRIORITY_HEADER.encode()


class ScanResult:
    """What one scan of the log found at offsets that had not been scanned before.

    Attributes:
        tasks: the offsets of the tasks.
        non_tasks: the offsets that are not tasks, such as transaction markers and other groups' retries.
        tasks_by_due_ms: maps each wall-clock due time to the tasks that are delayed until then.
        priorities: maps each nonzero priority to its tasks.
        keys: (offset, key) for each task that has a key, in offset order.
    """

    __slots__ = ("keys", "non_tasks", "priorities", "tasks", "tasks_by_due_ms")

    def __init__(self) -> None:
        self.tasks = Runs()
        self.non_tasks = Runs()
        self.tasks_by_due_ms: dict[int, list[int]] = {}
        self.priorities: dict[int, list[int]] = {}
        self.keys: list[tuple[int, bytes]] = []


class TaskFinder:
    """Scans the log for the tasks of one queue, and reports each task once.

    Args:
        replica: the leader replica.
        queue: the queue's state, used to skip finished tasks.
        group: the queue's group, used to skip the retries of other groups, or None to skip none.

    Attributes:
        unscanned: the offsets that have not been scanned yet. Workers may hold some of them from a previous
            leader.
        wants_keys, wants_priorities: whether the scan also extracts keys and priorities.
    """

    def __init__(self, replica: RecordReplica, queue: QueueState, group: str | None = None) -> None:
        self._replica = replica
        self._group = group
        self.unscanned = queue.done.complement(queue.start)
        self.wants_keys = False
        self.wants_priorities = False

    def restart_scan(self, queue: QueueState) -> None:
        """Restart the scan from the queue's start, because keys or priorities are now needed."""
        self.unscanned = queue.done.complement(queue.start)

    def first_unscanned(self, start: int, end: int) -> int | None:
        """Return the first unscanned offset in this range, or None if there is none."""
        return next((first for first, _ in self.unscanned.within(start, end)), None)

    def count(self, start: int, end: int) -> int:
        """Return the number of unscanned offsets in this range."""
        if start:
            return sum(last - first for first, last in self.unscanned.within(start, end))
        return self.unscanned.size - sum(
            last - first for first, last in self.unscanned.within(end, OFFSET_MAX)
        )

    async def read(self, offset: int) -> list[Buffer]:
        """Read log frames, starting with the batch that contains this offset."""
        replica = self._replica
        frames = replica.log.try_read(offset, replica.node.applied, _READ_BYTES)
        if frames is None:
            return await replica.read(offset, _READ_BYTES)
        return frames

    def skip_missing(self, offset: int, error: DamagedData) -> bool:
        """Skip a range of permanently lost records, so that the tasks after it can still be delivered.

        Return False if this offset, at which a read has raised ``error``, is not in such a range.
        """
        lost = self._replica.find_lost_range(offset, error)
        if lost is not None:
            self.unscanned.remove(*lost)
            self._replica.unreported_skipped_ranges |= {lost}
        return lost is not None

    def classify(self, frames: list[Buffer], start: int, end: int) -> ScanResult | None:
        """Classify the offsets from ``start`` to ``end`` that these frames cover, and mark them as scanned.
        Return None if the frames contain no batch in that range.
        """
        # Volume files (of compacted or archived records) are written without the aborted records.
        has_no_aborted_records = isinstance(frames, VolumeFrames)
        aborted = [] if has_no_aborted_records else self._replica.machine.aborted_in(start, end)

        next_offset = start
        scanned = ScanResult()
        for buffer, at in batches_of(frames):
            batch_start = batch_base_offset(buffer, at)
            batch_end, _ = batch_fields(buffer, at)
            if batch_start >= end:
                break
            if batch_end <= next_offset:
                continue

            # No batch has these offsets, because compaction has removed them.
            if batch_start > next_offset:
                scanned.non_tasks.add(next_offset, batch_start)
                next_offset = batch_start
            if is_marker(buffer, at) or is_gap(buffer, at) or (aborted and _is_aborted(buffer, at, aborted)):
                scanned.non_tasks.add(next_offset, batch_end)
            elif self.unscanned.overlaps(next_offset, batch_end):
                scanned.tasks.add(next_offset, batch_end)
                self._read_records(_batch_in(buffer, at), scanned)
            next_offset = batch_end

        scanned.tasks = scanned.tasks.common(self.unscanned)
        scanned.non_tasks = scanned.non_tasks.common(self.unscanned)
        self.unscanned.remove(start, next_offset)
        return scanned if next_offset > start else None

    def _read_records(self, batch: memoryview, scanned: ScanResult) -> None:
        """Extract due times, priorities, keys and other groups' retries from a batch. Most batches need not
        be decoded, because the header names do not occur in their bytes.
        """
        unread = self.unscanned
        with suppress(CorruptBatch):  # the worker that receives the batch reports the corruption
            header = BatchHeader.parse(batch)
            uncompressed_batch = bytes(uncompressed(batch, header))

            # A retried dead letter is a task for only one group, which its ``_ONLY_FOR`` header names.
            if _ONLY_FOR in uncompressed_batch and (
                skipped := self._retries_of_other_groups(uncompressed_batch)
            ):
                scanned.tasks.subtract(skipped)
                scanned.non_tasks.update(skipped)
                unread = Runs(unread.within(header.base_offset, header.next_offset)).without(skipped)

            if self.wants_keys:
                keys = keys_of(uncompressed_batch, BatchHeader.parse(uncompressed_batch))
                scanned.keys += [
                    (offset, key) for offset, key in keys if key is not None and offset in unread
                ]
            if _DUE in uncompressed_batch or (self.wants_priorities and _PRIORITY in uncompressed_batch):
                self._read_headers(uncompressed_batch, unread, scanned)

    def _read_headers(self, batch: bytes, unread: Runs, scanned: ScanResult) -> None:
        """Extract the due times and priorities of the ``unread`` records of an uncompressed batch."""
        for record in decode_batch(batch, "", 0, check=False):
            if record.headers and record.offset in unread:
                if due := due_ms(record.headers):
                    scanned.tasks_by_due_ms.setdefault(due, []).append(record.offset)
                if self.wants_priorities and (priority := priority_of(record.headers)):
                    scanned.priorities.setdefault(priority, []).append(record.offset)

    def _retries_of_other_groups(self, batch: bytes) -> Runs:
        topic = self._replica.log.spec.topic
        group = self._group
        if group is None:
            return Runs()
        records = decode_batch(batch, "", 0, check=False)
        return Runs.of(
            record.offset for record in records if is_for_another_group(record.headers, topic, group)
        )


class WithheldOffsets:
    """Finds out what is at the offsets that a new leader withholds from workers, in order to describe them.

    The queue's own scan must not touch these offsets yet, because it would deliver their tasks. Without this
    scan, markers and delayed tasks would count as waiting tasks after each change of leader.

    Attributes:
        tasks, non_tasks: the scanned offsets, as in :class:`ScanResult`.
        due_ms: the wall-clock due time of each task that was added with a delay, by offset.
    """

    def __init__(self, replica: RecordReplica, queue: QueueState, group: str) -> None:
        self._finder = TaskFinder(replica, queue, group)
        self.tasks = Runs()
        self.non_tasks = Runs()
        self.due_ms: dict[int, int] = {}

    async def scan(self, end: int, reads_max: int) -> None:
        """Continue the scan up to the offset ``end``."""
        finder = self._finder
        # After damage, the count stays an estimate. The queue's own scan reports the damage.
        with suppress(DamagedData):
            for _ in range(reads_max):
                start = finder.first_unscanned(0, end)
                scanned = None if start is None else finder.classify(await finder.read(start), start, end)
                if scanned is None:
                    return
                self.tasks.update(scanned.tasks)
                self.non_tasks.update(scanned.non_tasks)
                for time_ms, offsets in scanned.tasks_by_due_ms.items():
                    self.due_ms.update(dict.fromkeys(offsets, time_ms))
                # Reads from the in-memory end of the log never yield to the event loop.
                await asyncio.sleep(0)


def has_only_due_tasks(frame: Buffer) -> bool:
    """Return whether all records in this batch are tasks for every group and have no delay, judging only
    by the batch itself.
    """
    if is_marker(frame, 0) or is_gap(frame):
        return False
    batch = _batch_in(frame, 0)
    try:
        plain = bytes(uncompressed(batch, BatchHeader.parse(batch)))
    except CorruptBatch:
        return False
    return _DUE not in plain and _ONLY_FOR not in plain


def batches_of(buffers: list[Buffer]) -> Iterable[tuple[Buffer, int]]:
    """Yield the buffer and position of each log frame that contains a record batch."""
    for buffer in buffers:
        at = 0
        size = len(buffer)
        while at < size:
            if buffer[at + _FRAME_KIND_POSITION] == BATCH:
                yield buffer, at
            at += frame_length(buffer, at)


def _batch_in(buffer: Buffer, at: int) -> memoryview:
    return memoryview(buffer)[at + FRAME_HEADER_BYTES : at + frame_length(buffer, at)]


def _is_aborted(buffer: Buffer, at: int, aborted: list[tuple[int, int, int]]) -> bool:
    return is_aborted(BatchHeader.parse(buffer, at + FRAME_HEADER_BYTES), aborted)
