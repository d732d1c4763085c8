"""The keys, timers and watermarks of one partition, with an undo log. This module does no I/O.

It also defines the records of the state topic. The key ``p`` holds the :class:`Progress`. A user's key has
the prefix ``k``, and its *entry* is the timer in decimal digits, if there is one, followed by a space and the
encoded value, if there is one. Entries are kept in memory in the same form.
"""

from __future__ import annotations

import heapq
from collections import deque
from collections.abc import Iterator
from typing import Final

import msgspec

from raftlog.client.processing.runner import Raised
from raftlog.record.types import Record, TopicPartition
from raftlog.stateful import FOREVER, NEVER

PROGRESS_KEY: Final = b"p"
KEY_PREFIX: Final = b"k"
FORMAT_VERSION: Final = 1
WATERMARK_HEADER: Final = "raftlog.watermark"
_STALE_TIMERS_MIN: Final = 10_000


class Forwarded(msgspec.Struct):
    """The watermarks of an upstream stage, as in the header of a watermark record."""

    partitions: int
    watermarks: dict[int, int | None]
    """The watermark of each upstream partition, or None if it is idle and has never had a record."""


class InputProgress(msgspec.Struct):
    """How far the state has got in one source partition."""

    topic_id: str
    offset: int
    watermark: int = NEVER
    upstream: Forwarded | None = None


class Progress(msgspec.Struct):
    """The record that every transaction writes for each partition that it affects."""

    version: int
    partitions: int
    watermark: int
    inputs: dict[str, InputProgress]


def timer_of(entry: bytes | None) -> int | None:
    """Return the timer of an entry, if it has one."""
    digits = b"" if entry is None else entry[:24].partition(b" ")[0]
    return int(digits) if digits else None


def is_watermark(record: Record) -> bool:
    """Return whether a record holds the watermarks of an upstream stage."""
    return bool(record.headers) and record.headers[0][0] == WATERMARK_HEADER


class Input:
    """One source partition that feeds a partition's state. A join has several."""

    def __init__(self, place: TopicPartition, saved: InputProgress) -> None:
        self.place: Final = place
        self.waiting: Final[deque[Record]] = deque()
        self.end = 0
        """The high watermark at the latest lookup."""
        self.restore(saved)

    def restore(self, saved: InputProgress) -> None:
        """Return to a committed position, and drop the waiting records."""
        self.topic_id = saved.topic_id
        self.offset = saved.offset
        self.watermark = saved.watermark
        self.upstream = saved.upstream
        self.waiting.clear()
        self.retried = 0
        """How many of the first waiting records are retried dead letters, which do not move the offset."""
        self.first_time: int | Raised | None = None
        """The time of the first waiting record, or why it has none. The value is None until it is needed."""
        self.has_lag = False
        self.is_ignored = False
        """Whether the input is idle and has never had a record, so that it holds no timer back."""
        self.quiet_since: float | None = None
        """Since when the input has been read to its end."""
        self.idle_ms = 0
        """How far the clock has advanced the watermark since then."""
        if saved.upstream is not None:
            self.accept_forwarded(saved.upstream)

    def add_retried(self, records: list[Record]) -> None:
        """Put retried dead letters ahead of the waiting records."""
        self.waiting.extendleft(reversed(records))
        self.retried, self.first_time = self.retried + len(records), None

    def accept_forwarded(self, forwarded: Forwarded) -> None:
        """Note upstream watermarks, and follow their minimum once every upstream partition has reported."""
        known = self.upstream or Forwarded(0, {})
        marks = known.watermarks | forwarded.watermarks
        self.upstream = Forwarded(max(known.partitions, forwarded.partitions), marks)
        if len(marks) >= self.upstream.partitions:
            lowest = min((each for each in marks.values() if each is not None), default=NEVER)
            self.watermark = max(self.watermark, lowest)
            self.is_ignored = self.watermark == NEVER and all(each is None for each in marks.values())


class PartitionState:
    """The state of partition ``index``, as loaded from ``entries`` and ``saved``."""

    def __init__(self, index: int, entries: dict[bytes, bytes], saved: Progress) -> None:
        self.index: Final = index
        self.entries: Final = entries
        self.inputs: Final = [Input(TopicPartition(name, index), each) for name, each in saved.inputs.items()]
        self.watermark = saved.watermark
        self.undo: Final[dict[bytes, bytes | None]] = {}
        """The committed entry of each key that has changed since the last commit."""
        self.is_changed = False
        """Whether the next transaction must include this partition, even if it has no outputs."""
        self.forwarded: int | None = NEVER
        """The watermark that this worker has last written to the sink."""
        self._saved = saved
        self._timers: list[tuple[int, bytes]] = []
        """A heap of (time, key). A pair is stale, and is skipped, if the key's timer has changed since."""
        self._index_timers()

    def _index_timers(self) -> None:
        timed = ((key, entry) for key, entry in self.entries.items() if entry[0] != ord(" "))
        self._timers = [(int(entry[:24].partition(b" ")[0]), key) for key, entry in timed]
        heapq.heapify(self._timers)

    def put(self, key: bytes, entry: bytes | None, new_timer: int | None) -> None:
        """Replace or delete a key's entry. ``new_timer`` is the entry's timer, if that has changed."""
        entries = self.entries
        if key not in self.undo:
            self.undo[key] = entries.get(key)
        if entry is None:
            entries.pop(key, None)
        else:
            entries[key] = entry
        if new_timer is not None:
            heapq.heappush(self._timers, (new_timer, key))
            if len(self._timers) > 2 * len(entries) + _STALE_TIMERS_MIN:
                self._index_timers()

    # -- time ------------------------------------------------------------------------------------------------

    @property
    def has_timers(self) -> bool:
        """Whether any key may have a timer."""
        return bool(self._timers)

    def due_timer(self) -> tuple[int, bytes] | None:
        """Return the time and key of the earliest timer below the watermark, if there is one."""
        timers = self._timers
        while timers and timers[0][0] < self.watermark:
            if timer_of(self.entries.get(timers[0][1])) == timers[0][0]:
                return timers[0]
            heapq.heappop(timers)
        return None

    def due_timers(self) -> Iterator[tuple[int, bytes]]:
        """Yield the time and key of all timers below the watermark, the earliest first."""
        timers = self._timers
        # Walk the heap from its root, so that the cost does not depend on the timers that are not yielded.
        frontier = [(timers[0], 0)] if timers else []
        while frontier and frontier[0][0][0] < self.watermark:
            (at, key), position = heapq.heappop(frontier)
            if timer_of(self.entries.get(key)) == at:
                yield at, key
            for child in range(2 * position + 1, min(2 * position + 3, len(timers))):
                heapq.heappush(frontier, (timers[child], child))

    def follow_inputs(self) -> None:
        """Advance the watermark to the minimum of the inputs' watermarks."""
        lowest = min([each.watermark for each in self.inputs if not each.is_ignored], default=NEVER)
        self.watermark = max(self.watermark, lowest)

    def drain(self) -> None:
        """Advance the watermark past all timers, for good."""
        if self.watermark < FOREVER:
            self.watermark, self.is_changed = FOREVER, True

    def watermark_to_forward(self) -> int | None:
        """Return the time before which this partition will have no more outputs, or None if it is idle and
        has never had a record.
        """
        if self.watermark == NEVER and all(each.is_ignored for each in self.inputs):
            return None
        due = self.due_timer()
        return self.watermark if due is None else due[0]

    def has_work(self) -> bool:
        """Return whether a timer is due, or a record can be processed."""
        return self.due_timer() is not None or self.has_next_record()

    def has_next_record(self) -> bool:
        """Return whether a record is waiting, and no other input is about to deliver an older one."""
        inputs = self.inputs
        return any(each.waiting for each in inputs) and all(
            each.waiting or not each.has_lag for each in inputs
        )

    # -- transactions ----------------------------------------------------------------------------------------

    def progress(self, *, keeps_watermark: bool) -> Progress:
        """Return the current progress. A watermark that only follows the clock is not kept."""
        inputs = {
            each.place.topic: InputProgress(each.topic_id, each.offset, each.watermark, each.upstream)
            for each in self.inputs
        }
        watermark = self.watermark if keeps_watermark else self._saved.watermark
        return Progress(FORMAT_VERSION, self._saved.partitions, watermark, inputs)

    def note_committed(self, progress: Progress) -> None:
        """Make the current state the one to which :meth:`roll_back` returns."""
        self._saved, self.is_changed = progress, False
        self.undo.clear()

    def roll_back(self) -> None:
        """Return to the last committed state, including its timers and watermarks."""
        for key, entry in list(self.undo.items()):
            self.put(key, entry, timer_of(entry))
        self.undo.clear()
        self.watermark = self._saved.watermark
        for each in self.inputs:
            each.restore(self._saved.inputs[each.place.topic])
