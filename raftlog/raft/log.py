"""The Raft core's view of the log: the terms of all entries, and the newest entries themselves.

::

      first_index - 1      first_index                  offset         applied    commit      last_index
    ──────┼────────────────────┼──────────────────────────┼───────────────┼──────────┼────────────┼
     prev_term, prev_crc       │ terms only (runs)        │ entries in memory                     │
                               └── storage has them ──────┴── kept for followers ─┘               │
                                                          └── needed to apply and to sync ────────┘

    offset <= applied + 1, and offset <= persisting + 1: entries stay in memory until they are applied and
    durable. Only entries above `commit` may be truncated.
"""

from bisect import bisect_right
from collections.abc import Sequence

from raftlog.raft.config import RecoveredLog
from raftlog.raft.types import ENTRY_BYTES, Entry
from raftlog.util.ensure import ensure

UNKNOWN_CRC = -1


class LogDiverged(AssertionError):
    """Two logs have different bytes at the same (index, term).

    This violates Raft's log matching property, and is caused by a bug or by undetected corruption. The
    replica must halt, or it would spread the difference.
    """


class RaftLog:
    """Holds the terms, the in-memory entries, and the commit and apply positions of one replica's log."""

    __slots__ = (
        "_before_memory_time_ms",
        "_entries",
        "_run_starts",
        "_run_terms",
        "applied",
        "applying",
        "commit",
        "first_index",
        "last_crc",
        "last_index",
        "last_leader_time_ms",
        "last_term",
        "memory_bytes",
        "offset",
        "persisting",
        "prev_crc",
        "prev_term",
    )

    def __init__(self, recovered: RecoveredLog) -> None:
        self.first_index = recovered.first_index
        self.prev_term = recovered.prev_term
        self.prev_crc = recovered.prev_crc
        # Terms are stored as runs of entries with the same term: the first index of each run, and its term.
        self._run_starts = [start for start, _ in recovered.terms]
        self._run_terms = [term for _, term in recovered.terms]
        self.last_index = recovered.last_index
        self.last_term = self._run_terms[-1] if self._run_terms else self.prev_term
        self.commit = max(min(recovered.hard_state.commit, recovered.last_index), recovered.applied)
        self.applied = recovered.applied
        self.applying = recovered.applied
        """Committed entries up to this index have been handed to the host to apply."""
        self.persisting = recovered.last_index
        """Entries up to this index have been handed to storage."""
        self._entries = list(recovered.tail)
        self.offset = self._entries[0].index if self._entries else self.last_index + 1
        """The index of the first entry in memory, or ``last_index + 1`` if there is none."""
        self.memory_bytes = _memory_of(self._entries)
        """The memory used by the in-memory entries, including the overhead of their Python objects."""
        self._before_memory_time_ms = 0
        """The timestamp (log time) of the last entry before those that are in memory, or 0 if it is
        unknown.
        """
        if self._entries:
            self.last_crc = self._entries[-1].crc
            self.last_leader_time_ms = self._entries[-1].leader_time_ms
        else:
            self.last_crc = recovered.last_crc if self.last_index >= self.first_index else recovered.prev_crc
            self.last_leader_time_ms = self._before_memory_time_ms = recovered.last_leader_time_ms
        self.check()

    # -- queries ---------------------------------------------------------------------------------------------

    def term(self, index: int) -> int | None:
        """Return the term of the entry at ``index``, or None if it was dropped or is beyond the end of the
        log.
        """
        if index > self.last_index:
            return None
        starts = self._run_starts
        if starts and index >= starts[-1]:
            return self._run_terms[-1]
        if index >= self.first_index:
            return self._run_terms[bisect_right(starts, index) - 1]
        return self.prev_term if index == self.first_index - 1 else None

    def crc(self, index: int) -> int:
        """Return the CRC of the entry at ``index``, or UNKNOWN_CRC if it is not available in memory."""
        if index == self.last_index:
            return self.last_crc
        if index == self.first_index - 1:
            return self.prev_crc
        at = index - self.offset
        if 0 <= at < len(self._entries):
            return self._entries[at].crc
        if at == -1 and self._entries:
            return self._entries[0].prev_crc
        return UNKNOWN_CRC

    def slice(self, low: int, high: int) -> list[Entry] | None:
        """Return the entries in [low, high), or None if some of them are not in memory."""
        if low < self.offset or high > self.last_index + 1:
            return None
        return self._entries[low - self.offset : high - self.offset]

    def batch(self, low: int, bytes_max: int) -> tuple[tuple[Entry, ...], int]:
        """Return a batch of entries starting at ``low``, which must be in memory, and its size in bytes.

        The batch has at most ``bytes_max`` bytes, but always at least one entry.
        """
        entries = self._entries
        start = low - self.offset
        if not 0 <= start < len(entries):
            raise AssertionError(low, self.offset, self.last_index)
        size = len(entries[start].frame)
        end = start + 1
        while end < len(entries):
            longer = size + len(entries[end].frame)
            if longer > bytes_max:
                break
            size = longer
            end += 1
        return tuple(entries[start:end]), size

    def is_up_to_date(self, last_index: int, last_term: int) -> bool:
        """Return whether a log with the given last entry is at least as up to date as this one (Raft section
        5.4.1).
        """
        return (last_term, last_index) >= (self.last_term, self.last_index)

    def find_conflict_by_term(self, index: int, term: int) -> int:
        """Return the highest index not above ``index`` whose term is at most ``term``, or
        ``first_index - 1``.

        If another log's entry at ``index`` has ``term``, the two logs differ at all indexes above the result:
        this log has a higher term there, and terms never decrease along a log. One rejection can therefore
        skip a whole term (thesis section 5.3).
        """
        index = min(index, self.last_index)
        while index >= self.first_index:
            run = bisect_right(self._run_starts, index) - 1
            if self._run_terms[run] <= term:
                return index
            index = self._run_starts[run] - 1
        return self.first_index - 1

    def size_of(self, low: int, high: int) -> int:
        """Return the size in bytes of the entries in [low, high), which must be in memory."""
        size = 0
        for entry in self._entries[low - self.offset : high - self.offset]:
            size += len(entry.frame)
        return size

    # -- updates ---------------------------------------------------------------------------------------------

    def append(self, entries: Sequence[Entry]) -> None:
        """Append one or more entries, which must directly follow the last entry.

        Raises:
            LogDiverged: An entry's ``prev_crc`` is not the CRC of the entry before it.
        """
        for entry in entries:
            if entry.index != self.last_index + 1:
                raise AssertionError(entry.index, self.last_index)
            if entry.prev_crc != self.last_crc:
                raise LogDiverged(
                    "cannot append to the log, because its checksum chain would break: entry "
                    f"{entry.index} of term {entry.term} follows crc {entry.prev_crc:08x}, but the log's "
                    f"last entry (index {self.last_index}, term {self.last_term}) has crc "
                    f"{self.last_crc:08x}"
                )
            # Terms are stored as runs of entries with the same term, so a new term begins a new run.
            if entry.term != self.last_term or not self._run_starts:
                ensure(entry.term >= self.last_term, entry.term, self.last_term)
                self._run_starts.append(entry.index)
                self._run_terms.append(entry.term)
            self.last_index = entry.index
            self.last_term = entry.term
            self.last_crc = entry.crc
            self.memory_bytes += len(entry.frame) + ENTRY_BYTES
            self._entries.append(entry)
        self.last_leader_time_ms = entries[-1].leader_time_ms

    def truncate(self, index: int) -> None:
        """Remove the entries from ``index`` on, none of which may be committed."""
        ensure(self.commit < index <= self.last_index, self.commit, index, self.last_index)
        # ``offset`` is the index of the first entry in memory.
        slot = index - self.offset
        removed = self._entries[slot:]
        del self._entries[slot:]
        self.memory_bytes -= _memory_of(removed)

        # Drop the runs of terms that began in the removed entries.
        while self._run_starts and self._run_starts[-1] >= index:
            self._run_starts.pop()
            self._run_terms.pop()

        self.last_index = index - 1
        self.last_term = self._run_terms[-1] if self._run_terms else self.prev_term
        self.last_crc = removed[0].prev_crc
        self.last_leader_time_ms = (
            self._entries[-1].leader_time_ms if self._entries else self._before_memory_time_ms
        )
        self.persisting = min(self.persisting, index - 1)

    def take_unpersisted(self) -> tuple[Entry, ...]:
        """Return the entries that have not been handed to storage yet, and mark them as handed over."""
        if self.persisting == self.last_index:
            return ()
        entries = tuple(self._entries[self.persisting + 1 - self.offset :])
        self.persisting = self.last_index
        return entries

    def take_committed(self) -> tuple[Entry, ...]:
        """Return the committed entries that have not been handed to the host yet, and mark them as handed
        over.
        """
        entries = tuple(self._entries[self.applying + 1 - self.offset : self.commit + 1 - self.offset])
        self.applying = self.commit
        return entries

    def evict(self, bytes_max: int, durable_index: int) -> None:
        """Evict the oldest entries from memory until at most ``bytes_max`` bytes are left.

        Only entries that are both applied and durable are evicted.
        """
        removable = min(self.applied, durable_index) + 1 - self.offset
        count = 0
        while count < removable and self.memory_bytes > bytes_max:
            self.memory_bytes -= len(self._entries[count].frame) + ENTRY_BYTES
            count += 1
        if count:
            self._before_memory_time_ms = self._entries[count - 1].leader_time_ms
            del self._entries[:count]
            self.offset += count

    def drop_prefix(self, first_index: int, prev_crc: int) -> None:
        """Forget the entries below ``first_index``, which storage has removed. They must be applied and
        durable.
        """
        if first_index <= self.first_index:
            return
        ensure(first_index <= self.applied + 1, first_index, self.applied)
        prev_term = self.term(first_index - 1)
        assert prev_term is not None
        own_crc = self.crc(first_index - 1)
        ensure(own_crc in (UNKNOWN_CRC, prev_crc), own_crc, prev_crc)

        # ``offset`` is the index of the first entry in memory.
        dropped_count = first_index - self.offset
        if dropped_count > 0:
            self.memory_bytes -= _memory_of(self._entries[:dropped_count])
            self._before_memory_time_ms = self._entries[dropped_count - 1].leader_time_ms
            del self._entries[:dropped_count]
            self.offset = first_index

        # Terms are stored as runs. Keep the run that contains the new first entry, and let it start there.
        first_kept_run = bisect_right(self._run_starts, first_index) - 1
        del self._run_starts[:first_kept_run], self._run_terms[:first_kept_run]
        if first_index > self.last_index:
            self._run_starts.clear()
            self._run_terms.clear()
        else:
            self._run_starts[0] = first_index

        self.first_index = first_index
        self.prev_term = prev_term
        self.prev_crc = prev_crc

    def restore(self, index: int, term: int, crc: int, leader_time_ms: int) -> None:
        """Reset to an empty log that follows a snapshot at ``index``."""
        self.first_index = self.offset = index + 1
        self.prev_term = self.last_term = term
        self.prev_crc = self.last_crc = crc
        self.last_index = self.commit = self.applied = self.applying = self.persisting = index
        self._run_starts = []
        self._run_terms = []
        self._entries = []
        self.memory_bytes = 0
        self.last_leader_time_ms = self._before_memory_time_ms = max(leader_time_ms, self.last_leader_time_ms)

    def check(self) -> None:
        """Assert the invariants of the log."""
        ensure(self.first_index - 1 <= self.applied <= self.applying <= self.commit <= self.last_index, self)
        ensure(self.first_index <= self.offset <= self.last_index + 1, self)
        ensure(self.offset + len(self._entries) == self.last_index + 1, self)
        ensure(self.offset <= self.applied + 1, "entries above applied must be in memory", self)
        ensure(self.offset <= self.persisting + 1 <= self.last_index + 1, self)
        ensure(self.last_crc != UNKNOWN_CRC, "the crc of the last entry must be known")
        ensure(len(self._run_starts) == len(self._run_terms))
        ensure(self._run_starts == sorted(set(self._run_starts)), self._run_starts)
        ensure(self._run_terms == sorted(set(self._run_terms)), self._run_terms)
        if self.last_index >= self.first_index:
            ensure(self._run_starts[0] == self.first_index, self._run_starts, self.first_index)
        else:
            ensure(not self._run_starts, self._run_starts)

    def __repr__(self) -> str:
        return (
            f"RaftLog([{self.first_index}, {self.last_index}], memory from {self.offset}, "
            f"applied={self.applied}, commit={self.commit}, persisting={self.persisting}, "
            f"last_term={self.last_term})"
        )


def _memory_of(entries: Sequence[Entry]) -> int:
    return sum(len(entry.frame) for entry in entries) + ENTRY_BYTES * len(entries)
