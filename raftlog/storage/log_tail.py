"""Holds the newest entries of a log in memory, without gaps up to the log's end.

The entries are kept in parallel sequences with one item per entry, which are searched by bisection. The
numeric ones are arrays, which use a fifth of the memory of a list::

      entries     [e(first) … e(last)]
      ends        record offset after each entry            (ascending; unchanged by non-batch entries)
      times       greatest timestamp up to each entry       (ascending)
      positions   position of each entry in its segment file
"""

from array import array
from bisect import bisect_left, bisect_right

from raftlog.raft.types import ENTRY_BYTES, Entry
from raftlog.record.batch import CONTROL
from raftlog.record.frame import BATCH, Buffer
from raftlog.storage.read_turns import BYTES_PER_COST, READ_COST, PartialFrames
from raftlog.storage.segments.index import NO_TIMESTAMP
from raftlog.storage.segments.segment import batch_fields, unpack_batch_entry
from raftlog.util.ensure import ensure

_JOIN_BYTES = 16 << 10
"""Adjacent encoded entries that are smaller than this are joined into one buffer when they are read. A socket
sends a few large buffers much faster than thousands of small ones.
"""


class TailMemory:
    """Counts the memory used by the in-memory entries of all logs of a broker.

    Attributes:
        bytes: The size of the encoded entries plus their per-entry overhead.
    """

    __slots__ = ("bytes",)

    def __init__(self) -> None:
        self.bytes = 0


class LogTail:
    """The newest entries of one log, which are held in memory, from ``first_index`` on.

    The older entries end at record offset ``base_offset``, and their greatest timestamp is ``base_time``.
    This object adds its memory use to the broker-wide counter ``memory``.
    """

    __slots__ = (
        "base_offset",
        "ends",
        "entries",
        "first_index",
        "markers",
        "max_evicted_timestamp",
        "max_timestamps",
        "memory",
        "positions",
    )

    def __init__(
        self, memory: TailMemory, first_index: int, base_offset: int, base_time: int = NO_TIMESTAMP
    ) -> None:
        self.memory = memory
        self.first_index = first_index
        self.base_offset = base_offset
        self.max_evicted_timestamp = base_time
        self.entries: list[Entry] = []
        self.ends = array("q")
        self.max_timestamps = array("q")
        self.positions = array("q")
        self.markers: list[int] = []
        """The indexes of the entries that are transaction markers, in ascending order."""

    @property
    def last_index(self) -> int:
        return self.first_index + len(self.entries) - 1

    @property
    def end_offset(self) -> int:
        return self.ends[-1] if self.ends else self.base_offset

    def append(self, entry: Entry, position: int) -> None:
        """Append the next entry. ``position`` is where it will be stored in its segment file."""
        entries = self.entries
        times = self.max_timestamps
        if entry.index != self.first_index + len(entries):
            raise AssertionError(entry.index, self.last_index)

        # ``times`` holds the greatest timestamp so far, and ``ends`` the offset after each entry. Both
        # ascend, so that they can be searched by bisection.
        last_time = times[-1] if times else self.max_evicted_timestamp
        if entry.kind == BATCH:
            base_offset, attributes, last_delta, time = unpack_batch_entry(entry.frame)
            end = base_offset + last_delta + 1
            if attributes & CONTROL:
                self.markers.append(entry.index)
            if time < last_time:
                time = last_time
        else:
            end = self.end_offset
            time = last_time

        entries.append(entry)
        self.memory.bytes += len(entry.frame) + ENTRY_BYTES
        self.ends.append(end)
        times.append(time)
        self.positions.append(position)

    def truncate(self, index: int) -> int:
        """Remove the entries from ``index`` on, and return their size in bytes."""
        ensure(index >= self.first_index, index, self.first_index)
        keep = index - self.first_index
        dropped = sum(len(entry.frame) for entry in self.entries[keep:])
        self.memory.bytes -= dropped + ENTRY_BYTES * (len(self.entries) - keep)
        del self.entries[keep:]
        for values in (self.ends, self.max_timestamps, self.positions):
            del values[keep:]
        del self.markers[bisect_left(self.markers, index) :]
        return dropped

    def evict(self, index: int) -> None:
        """Drop the entries up to ``index`` from memory. They must already be in segments."""
        count = index + 1 - self.first_index
        if count <= 0:
            return
        self.memory.bytes -= sum(len(entry.frame) for entry in self.entries[:count]) + ENTRY_BYTES * count
        self.base_offset = self.ends[count - 1]
        self.max_evicted_timestamp = self.max_timestamps[count - 1]
        self.first_index += count
        del self.entries[:count]
        for values in (self.ends, self.max_timestamps, self.positions):
            del values[:count]
        del self.markers[: bisect_right(self.markers, index)]

    def forget(self) -> None:
        """Stop counting these entries in the broker's memory use, because the log was removed or reset. Reads
        that are in progress can still finish.
        """
        self.memory.bytes -= sum(len(entry.frame) + ENTRY_BYTES for entry in self.entries)
        self.memory = TailMemory()

    def at(self, index: int) -> Entry:
        """Return the entry at ``index``."""
        ensure(index >= self.first_index, index, self.first_index)
        return self.entries[index - self.first_index]

    def position_of(self, index: int) -> int:
        """Return the position of the entry at ``index`` in its segment file."""
        return self.positions[index - self.first_index]

    def slice(self, lo: int, hi: int, bytes_max: int) -> list[Entry]:
        """Return the entries [lo, hi), limited to ``bytes_max`` bytes. The first entry is returned even if it
        is larger.
        """
        entries: list[Entry] = []
        size = 0
        for entry in self.entries[lo - self.first_index : hi - self.first_index]:
            size += len(entry.frame)
            if entries and size > bytes_max:
                break
            entries.append(entry)
        return entries

    def read_cost(self, offset: int, bytes_max: int, entries_max: int) -> int:
        """Estimate the cost of :meth:`frames`, as ``read_turns`` defines it."""
        slot = bisect_right(self.ends, offset)
        count = len(self.entries) - slot
        if not count:
            return READ_COST

        # The first entry stands for the size of all. If it is untypical, ``entries_max`` limits the error.
        entry_bytes = len(self.entries[slot].frame)
        count = min(count, entries_max, bytes_max // entry_bytes + 1)
        return READ_COST + count + count * entry_bytes // BYTES_PER_COST

    def frames(self, offset: int, limit_index: int, bytes_max: int, entries_max: int) -> list[Buffer]:
        """Return the encoded entries, starting with the batch that contains ``offset``. See
        ``ReplicaLog.try_read``.
        """
        # Only batches advance the offset, so the first entry that ends above ``offset`` is a batch.
        slot = bisect_right(self.ends, offset)
        end = min(len(self.entries), limit_index + 1 - self.first_index)
        stop = min(end, slot + entries_max)
        frames: list[Buffer] = []
        size = 0
        for entry in self.entries[slot:stop]:
            size += len(entry.frame)
            if size > bytes_max and frames:
                return join_small(frames)
            frames.append(entry.frame)

        if stop < end and size < bytes_max:
            return PartialFrames(join_small(frames), self.ends[stop - 1])
        return join_small(frames)

    def term_before(self, offset: int) -> int:
        """Return the term of the last record below ``offset``, which must be above ``base_offset``."""
        return self.entries[bisect_left(self.ends, offset)].term

    def batch_at(self, offset: int) -> Entry:
        """Return the batch that contains the record at ``offset``, which must be in memory."""
        return self.entries[bisect_right(self.ends, offset)]

    def find_time(self, timestamp_ms: int) -> Entry | None:
        """Return the first batch with a timestamp of at least ``timestamp_ms``, or None."""
        # The binary search only gives the first candidate, so check each batch's own timestamp from there.
        # ``max_timestamps`` holds a running maximum, which may come from an older batch that is no longer in
        # memory.
        for slot in range(bisect_left(self.max_timestamps, timestamp_ms), len(self.entries)):
            entry = self.entries[slot]
            if entry.kind != BATCH:
                continue
            _, max_timestamp_ms = batch_fields(entry.frame)
            if max_timestamp_ms >= timestamp_ms:
                return entry
        return None


def join_small(frames: list[Buffer]) -> list[Buffer]:
    """Join each run of consecutive small buffers into one buffer."""
    if len(frames) < 2:
        return frames
    if max(map(len, frames)) < _JOIN_BYTES:
        return [b"".join(frames)]

    joined: list[Buffer] = []
    run: list[Buffer] = []
    for frame in frames:
        if len(frame) < _JOIN_BYTES:
            run.append(frame)
            continue
        if run:
            joined.append(run[0] if len(run) == 1 else b"".join(run))
            run = []
        joined.append(frame)

    if run:
        joined.append(run[0] if len(run) == 1 else b"".join(run))
    return joined
