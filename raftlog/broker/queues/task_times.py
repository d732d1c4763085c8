"""Stores a deadline per task, such as when its lease expires or when it becomes due.

Deadlines are stored per offset range, so a million consecutive tasks, which a worker can name with two
numbers, cost as little as one.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from heapq import heappop, heappush
from typing import Final

from raftlog.record.runs import Runs

OUTDATED_MAX: Final = 1_000
"""The heap is rebuilt once its stale entries outnumber the live ones by more than this."""


class TaskDeadlines:
    """Maps the tasks of one queue in one partition to deadlines, and finds those that are overdue."""

    __slots__ = ("_ends", "_heap", "_starts", "_times")

    def __init__(self) -> None:
        self._starts: list[int] = []
        self._ends: list[int] = []
        self._times: list[int] = []
        """The deadline of each offset range in ``_starts`` and ``_ends``, which are sorted and disjoint."""
        self._heap: list[tuple[int, int, int]] = []
        """A heap of (deadline, start, end). An entry may be stale, if some of its tasks were removed or given
        a new deadline.
        """

    def __len__(self) -> int:
        """Return the number of entries in the heap, including stale ones."""
        return len(self._heap)

    @property
    def next_ms(self) -> int | None:
        """A lower bound for the earliest deadline, or None if there are no deadlines."""
        return self._heap[0][0] if self._heap else None

    def set(self, tasks: Runs, due_ms: int) -> None:
        """Set the deadline of these tasks, replacing any previous one."""
        for start, end in tasks:
            at = self._remove_range(start, end)
            self._insert(at, start, end, due_ms)
            heappush(self._heap, (due_ms, start, end))
        if len(self._heap) > 2 * len(self._starts) + OUTDATED_MAX:
            self._heap = sorted(zip(self._times, self._starts, self._ends, strict=True))

    def remove(self, tasks: Runs) -> None:
        """Remove the deadlines of these tasks."""
        for start, end in tasks if self._starts else ():
            self._remove_range(start, end)

    def among(self, tasks: Runs) -> Runs:
        """Return the subset of ``tasks`` that has a deadline."""
        starts, ends = self._starts, self._ends
        return Runs(
            (max(start, starts[at]), min(end, ends[at]))
            for start, end in (tasks if starts else ())
            for at in range(bisect_right(ends, start), bisect_left(starts, end))
        )

    def time_of(self, offset: int) -> int | None:
        """Return the deadline of one task, or None if it has none."""
        at = bisect_right(self._ends, offset)
        return self._times[at] if at < len(self._starts) and self._starts[at] <= offset else None

    def take_overdue(self, now_ms: int) -> Runs:
        """Remove and return the tasks whose deadline has passed."""
        found: list[tuple[int, int]] = []
        while self._heap and self._heap[0][0] <= now_ms:
            _, start, end = heappop(self._heap)
            low, high = bisect_right(self._ends, start), bisect_left(self._starts, end)
            found += [
                (self._starts[at], self._ends[at]) for at in range(low, high) if self._times[at] <= now_ms
            ]
        overdue = Runs(sorted(found))
        self.remove(overdue)
        return overdue

    def _remove_range(self, start: int, end: int) -> int:
        """Remove these offsets from the ranges, and return the list index at which to insert a range that
        covers them.
        """
        low, high = bisect_right(self._ends, start), bisect_left(self._starts, end)
        if low >= high:
            return low
        first, first_ms = self._starts[low], self._times[low]
        last, last_ms = self._ends[high - 1], self._times[high - 1]
        del self._starts[low:high], self._ends[low:high], self._times[low:high]
        if end < last:
            self._insert(low, end, last, last_ms)
        if first < start:
            self._insert(low, first, start, first_ms)
        return low + (first < start)

    def _insert(self, at: int, start: int, end: int, due_ms: int) -> None:
        self._starts.insert(at, start)
        self._ends.insert(at, end)
        self._times.insert(at, due_ms)
