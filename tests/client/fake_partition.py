"""An in-memory partition for the fake cluster, which uses the production state machine."""

from collections.abc import Callable, Collection
from typing import Any

from raftlog.raft.types import Entry
from raftlog.record.batch import BatchHeader, check_batch, stamped
from raftlog.record.codec import decode_batch
from raftlog.record.frame import FRAME_HEADER_BYTES, FrameKind, iter_frames
from raftlog.record.types import Record
from raftlog.state.partition import PartitionState
from tests.record.compacted import without_records


class FakePartition:
    """An in-memory partition: a list of committed log entries (frames) and the production state machine."""

    def __init__(self, topic: str, topic_id: bytes, index: int, replicas: list[int]) -> None:
        self.topic = topic
        self.topic_id = topic_id
        self.index = index
        self.replicas = replicas
        self.leader: int | None = replicas[0]
        self.term = 1
        self.state = PartitionState()
        self.frames: list[bytes] = []
        self.last_index = 0
        self.waiting: list[Callable[[], None]] = []

    def append(self, batch: memoryview, time_ms: int) -> tuple[int, int]:
        """Append a batch unless it is a duplicate, and return (base offset, append time)."""
        header = check_batch(batch)
        duplicate = self.state.check(header)
        if duplicate is not None:
            return duplicate.base_offset, duplicate.timestamp_ms
        base = self.state.next_offset
        self._frame(FrameKind.BATCH, stamped(batch, base, self.term), time_ms)
        return base, time_ms

    def append_noop(self) -> None:
        """Append the no-op entry that a new leader commits."""
        self._frame(FrameKind.NOOP, b"", 0)

    def _frame(self, kind: FrameKind, payload: bytes, time_ms: int) -> None:
        self.last_index += 1
        entry = Entry.create(0, kind, self.term, self.last_index, time_ms, payload)
        self.state.apply(entry)
        self.frames.append(bytes(entry.frame))
        waiting, self.waiting = self.waiting, []
        for wake in waiting:
            wake()

    def lose_last(self) -> None:
        """Lose the most recently appended entry, as can happen after ``raftlog recover``."""
        *kept, _ = self.frames
        self.frames, self.last_index, self.state = [], 0, PartitionState()
        for frame in kept:
            self.state.apply(Entry.parse(memoryview(frame)))
            self.frames.append(frame)
            self.last_index += 1

    def compact(self, gone: Collection[int]) -> None:
        """Remove the records at these offsets, and any batches that become empty. The last batch is always
        kept.
        """
        kept = []
        for frame in self.frames:
            entry = Entry.parse(memoryview(frame))
            if entry.kind == FrameKind.BATCH:
                batch = without_records(entry.payload, gone)
                is_last = BatchHeader.parse(batch).next_offset == self.state.next_offset
                if not BatchHeader.parse(batch).record_count and not is_last:
                    continue
                entry = Entry.create(0, entry.kind, entry.term, entry.index, entry.leader_time_ms, batch)
            kept.append(bytes(entry.frame))
        self.frames = kept

    def records(self) -> list[Record]:
        """Return all records in the partition."""
        found: list[Record] = []
        for frame in self.frames:
            for header, at in iter_frames(frame):
                if header.kind == FrameKind.BATCH:
                    batch = frame[at + FRAME_HEADER_BYTES : at + header.length]
                    found += decode_batch(batch, self.topic, self.index)
        return found

    def values(self) -> list[Any]:
        """Return the values of all records in the partition."""
        return [record.value for record in self.records()]

    def read(self, offset: int, bytes_max: int) -> list[bytes]:
        """Return the encoded log entries (frames), starting with the one that contains ``offset``."""
        taken: list[bytes] = []
        size = 0
        for frame in self.frames:
            if frame[12] == FrameKind.BATCH:
                if BatchHeader.parse(frame, FRAME_HEADER_BYTES).last_offset < offset:
                    continue
            elif not taken:
                continue
            if taken and size + len(frame) > bytes_max:
                break
            taken.append(frame)
            size += len(frame)
        return taken
