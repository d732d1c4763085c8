"""Stores a deadline per task, such as when its lease expires or when it becomes due.

Deadlines are stored per offset range, so a million consecutive tasks, which a worker can name with two
numbers, cost as little as one.
"""

from bisect import bisect_left, bisect_right
from heapq import heappop, heappush
from typing import Final

from raftlog.model.runs import Runs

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
            index = self._remove_range(start, end)
            self._insert(index, start, end, due_ms)
            heappush(self._heap, (due_ms, start, end))
        if len(self._heap) > 2 * len(self._starts) + OUTDATED_MAX:
            self._heap = sorted(zip(self._times, self._starts, self._ends, strict=True))

    def remove(self, tasks: Runs) -> None:
        """Remove the deadlines of these tasks."""
        if not self._starts:
            return
        for start, end in tasks:
            self._remove_range(start, end)

    def among(self, tasks: Runs) -> Runs:
        """Return the subset of ``tasks`` that has a deadline."""
        starts = self._starts
        ends = self._ends
        if not starts:
            return Runs()
        return Runs(
            (max(start, starts[index]), min(end, ends[index]))
            for start, end in tasks
            for index in range(bisect_right(ends, start), bisect_left(starts, end))
        )

    def time_of(self, offset: int) -> int | None:
        """Return the deadline of one task, or None if it has none."""
        index = bisect_right(self._ends, offset)
        return self._times[index] if index < len(self._starts) and self._starts[index] <= offset else None

    def take_overdue(self, now_ms: int) -> Runs:
        """Remove and return the tasks whose deadline has passed."""
        ranges: list[tuple[int, int]] = []
        while self._heap and self._heap[0][0] <= now_ms:
            _, start, end = heappop(self._heap)
            # The heap entry may be stale, so check the current deadline of each range that overlaps it.
            low = bisect_right(self._ends, start)
            high = bisect_left(self._starts, end)
            ranges += [
                (self._starts[index], self._ends[index])
                for index in range(low, high)
                if self._times[index] <= now_ms
            ]
        overdue = Runs(sorted(ranges))
        self.remove(overdue)
        return overdue

    def _remove_range(self, start: int, end: int) -> int:
        """Remove these offsets from the ranges, and return the list index at which to insert a range that
        covers them.
        """
        # The ranges are sorted and disjoint, and are stored in three parallel lists. Those from ``low`` up to
        # ``high`` overlap the removed offsets.
        low = bisect_right(self._ends, start)
        high = bisect_left(self._starts, end)
        if low >= high:
            return low

        first_start = self._starts[low]
        first_ms = self._times[low]
        last_end = self._ends[high - 1]
        last_ms = self._times[high - 1]
        del self._starts[low:high], self._ends[low:high], self._times[low:high]
        # Put back the parts of the first and last range that lie outside the removed offsets.
        if end < last_end:
            self._insert(low, end, last_end, last_ms)
        if first_start < start:
            self._insert(low, first_start, start, first_ms)
            return low + 1
        return low

    def _insert(self, index: int, start: int, end: int, due_ms: int) -> None:
        self._starts.insert(index, start)
        self._ends.insert(index, end)
        self._times.insert(index, due_ms)
