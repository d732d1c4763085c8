"""Reads a partition for a queue: which offsets are tasks, and what their records say of when they begin."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from typing import Final

from raftlog.broker.partitions.record_replica import RecordReplica
from raftlog.errors import CorruptBatch
from raftlog.record.batch import BatchHeader
from raftlog.record.codec import decode_batch, uncompressed
from raftlog.record.frame import BATCH, FRAME_HEADER_BYTES, Buffer, frame_length
from raftlog.record.gap import is_gap
from raftlog.record.record_keys import keys_of
from raftlog.record.runs import OFFSET_MAX, Runs
from raftlog.record.task_records import DUE_HEADER, PRIORITY_HEADER, due_ms, priority_of
from raftlog.state.queues import QueueState
from raftlog.storage.segments.segment import batch_base_offset, batch_fields, is_marker
from raftlog.storage.volumes.replica_volumes import VolumeFrames

_READ_BYTES: Final = 256 << 10
_KIND_AT: Final = 12
_DUE: Final = DUE_HEADER.encode()
_PRIORITY: Final = PRIORITY_HEADER.encode()


class Found:
    """What one read has brought that was not read before.

    Attributes:
        tasks: their offsets.
        others: offsets that are no tasks.
        due: time by the wall clock -> the tasks that do not begin before it.
        priorities: priority -> its tasks, but for 0.
        keys: (offset, key) of those that have one, in their order.
    """

    __slots__ = ("due", "keys", "others", "priorities", "tasks")

    def __init__(self) -> None:
        self.tasks = Runs()
        self.others = Runs()
        self.due: dict[int, list[int]] = {}
        self.priorities: dict[int, list[int]] = {}
        self.keys: list[tuple[int, bytes]] = []


class TaskFinder:
    """Finds the tasks of one queue, each once.

    Args:
        replica: the leader.
        queue: what is finished need not be read.

    Attributes:
        unread: the offsets that nobody has looked at. Workers may have some, from a former leader.
        wants_keys, wants_priorities: whether these are read, too.
    """

    def __init__(self, replica: RecordReplica, queue: QueueState) -> None:
        self._replica = replica
        self.unread = queue.done.complement(queue.start)
        self.wants_keys = False
        self.wants_priorities = False

    def begin_again(self, queue: QueueState) -> None:
        """Read all again: more has to be known of it."""
        self.unread = queue.done.complement(queue.start)

    def first(self, start: int, end: int) -> int | None:
        """The first of these offsets that is not read."""
        return next((first for first, _ in self.unread.within(start, end)), None)

    def count(self, start: int, end: int) -> int:
        """How many of these offsets are not read."""
        if start:
            return sum(following - first for first, following in self.unread.within(start, end))
        return self.unread.size - sum(last - first for first, last in self.unread.within(end, OFFSET_MAX))

    async def read(self, offset: int) -> list[Buffer]:
        """Frames from this offset on."""
        replica = self._replica
        found = replica.log.try_read(offset, replica.node.applied, _READ_BYTES)
        return await replica.read(offset, _READ_BYTES) if found is None else found

    def skip_missing(self, offset: int) -> bool:
        """Pass over records that nobody has any more: nobody can do these tasks, and others can be done.
        Returns False if there are no such records at this offset."""
        lost = self._replica.log.missing_ranges()
        if offset < self._replica.log.start_offset:  # the archive lacks a volume
            volumes = self._replica.find_volumes(offset, offset + 1)
            lost += [(volume.base_offset, volume.end_offset) for volume in volumes]
        for first, end in lost:
            if first <= offset < end:
                self.unread.remove(first, end)
                return True
        return False

    def sort(self, frames: list[Buffer], start: int, end: int) -> Found | None:
        """Look at the offsets from ``start`` to ``end``, as far as these frames reach. None: they have no
        batch."""
        is_clean = isinstance(frames, VolumeFrames)
        aborted = [] if is_clean else self._replica.machine.aborted_in(start, end)
        position, found = start, Found()
        for buffer, at in batches_of(frames):
            base = batch_base_offset(buffer, at)
            following, _ = batch_fields(buffer, at)
            if base >= end:
                break
            if following <= position:
                continue
            if base > position:
                found.others.add(position, base)
                position = base
            if is_marker(buffer, at) or is_gap(buffer, at) or (aborted and _is_aborted(buffer, at, aborted)):
                found.others.add(position, following)
            elif self.unread.overlaps(position, following):
                found.tasks.add(position, following)
                self._read_records(_batch_in(buffer, at), found)
            position = following
        found.tasks, found.others = found.tasks.common(self.unread), found.others.common(self.unread)
        self.unread.remove(start, position)
        return found if position > start else None

    def _read_records(self, batch: memoryview, found: Found) -> None:
        """Most batches need not be decoded: the name of a header is nowhere in their bytes."""
        unread = self.unread
        with suppress(CorruptBatch):  # the worker that gets it says so
            plain = bytes(uncompressed(batch, BatchHeader.parse(batch)))
            if self.wants_keys:
                keys = keys_of(plain, BatchHeader.parse(plain))
                found.keys += [(offset, key) for offset, key in keys if key is not None and offset in unread]
            if _DUE in plain or (self.wants_priorities and _PRIORITY in plain):
                for record in decode_batch(plain, "", 0, check=False):
                    if record.headers and record.offset in unread:
                        if due := due_ms(record.headers):
                            found.due.setdefault(due, []).append(record.offset)
                        if self.wants_priorities and (priority := priority_of(record.headers)):
                            found.priorities.setdefault(priority, []).append(record.offset)


def is_plain(frame: Buffer) -> bool:
    """Whether all records of a batch are tasks that are due, as far as the batch itself says."""
    if is_marker(frame, 0) or is_gap(frame):
        return False
    batch = _batch_in(frame, 0)
    try:
        return _DUE not in bytes(uncompressed(batch, BatchHeader.parse(batch)))
    except CorruptBatch:
        return False


def batches_of(buffers: list[Buffer]) -> Iterable[tuple[Buffer, int]]:
    """Buffer and position of each frame that is a batch."""
    for buffer in buffers:
        at, size = 0, len(buffer)
        while at < size:
            if buffer[at + _KIND_AT] == BATCH:
                yield buffer, at
            at += frame_length(buffer, at)


def _batch_in(buffer: Buffer, at: int) -> memoryview:
    return memoryview(buffer)[at + FRAME_HEADER_BYTES : at + frame_length(buffer, at)]


def _is_aborted(buffer: Buffer, at: int, aborted: list[tuple[int, int, int]]) -> bool:
    header = BatchHeader.parse(buffer, at + FRAME_HEADER_BYTES)
    return any(
        header.producer_id == producer_id and first <= header.base_offset < marker
        for producer_id, first, marker in aborted
    )
