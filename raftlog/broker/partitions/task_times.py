"""A time for each of some tasks: when their workers lose them, or when they may begin. The times are kept by
ranges of offsets, so a million tasks that a worker names with two numbers cost as little as one."""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from heapq import heappop, heappush
from typing import Final

from raftlog.record.runs import Runs

OUTDATED_MAX: Final = 1_000
"""So many times of tasks that have ended, and as many as are needed, may wait until they come."""


class TaskTimes:
    """Such times, of one queue in one partition."""

    __slots__ = ("_due", "_ends", "_starts", "_times")

    def __init__(self) -> None:
        self._starts: list[int] = []
        self._ends: list[int] = []
        self._times: list[int] = []
        """These three describe ranges that do not overlap, in their order."""
        self._due: list[tuple[int, int, int]] = []
        """A heap of (time, start, end). Parts of a range may have ended, or got another time."""

    def __len__(self) -> int:
        """How many times are remembered."""
        return len(self._due)

    @property
    def next_ms(self) -> int | None:
        """No time comes before this one; None: there is none."""
        return self._due[0][0] if self._due else None

    def set(self, tasks: Runs, due_ms: int) -> None:
        """These tasks have this time, in place of the one that they had."""
        for start, end in tasks:
            at = self._cut_out(start, end)
            self._insert(at, start, end, due_ms)
            heappush(self._due, (due_ms, start, end))
        if len(self._due) > 2 * len(self._starts) + OUTDATED_MAX:
            self._due = sorted(zip(self._times, self._starts, self._ends, strict=True))

    def remove(self, tasks: Runs) -> None:
        """These tasks have no time any more."""
        for start, end in tasks if self._starts else ():
            self._cut_out(start, end)

    def among(self, tasks: Runs) -> Runs:
        """Those of the tasks that have a time."""
        starts, ends = self._starts, self._ends
        return Runs(
            (max(start, starts[at]), min(end, ends[at]))
            for start, end in (tasks if starts else ())
            for at in range(bisect_right(ends, start), bisect_left(starts, end))
        )

    def time_of(self, offset: int) -> int | None:
        """That of one task."""
        at = bisect_right(self._ends, offset)
        return self._times[at] if at < len(self._starts) and self._starts[at] <= offset else None

    def take_overdue(self, now_ms: int) -> Runs:
        """Remove the tasks whose time is up, and return them."""
        found: list[tuple[int, int]] = []
        while self._due and self._due[0][0] <= now_ms:
            _, start, end = heappop(self._due)
            low, high = bisect_right(self._ends, start), bisect_left(self._starts, end)
            found += [
                (self._starts[at], self._ends[at]) for at in range(low, high) if self._times[at] <= now_ms
            ]
        overdue = Runs(sorted(found))
        self.remove(overdue)
        return overdue

    def _cut_out(self, start: int, end: int) -> int:
        """Remove these offsets from the ranges. Returns the position that they would have among them."""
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
