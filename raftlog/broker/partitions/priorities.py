"""Which tasks of a queue go first: those of the highest priority, and of these the oldest."""

from __future__ import annotations

from raftlog.record.runs import Runs


class Priorities:
    """The priorities of one queue in one partition."""

    __slots__ = ("_offered", "_tasks")

    def __init__(self) -> None:
        self._tasks: dict[int, Runs] = {}
        """Priority -> its tasks that are not finished, but for 0."""
        self._offered: dict[int, Runs] = {}
        """Priority -> its free tasks, and some that were."""

    def add(self, priority: int, tasks: Runs) -> None:
        """These tasks were found."""
        self._tasks.setdefault(priority, Runs()).update(tasks)

    def offer(self, tasks: Runs) -> None:
        """These tasks are free."""
        rest = tasks.copy()
        for priority, known in self._tasks.items():
            if found := tasks.common(known):
                self._offered.setdefault(priority, Runs()).update(found)
                rest.subtract(found)
        if rest:
            self._offered.setdefault(0, Runs()).update(rest)

    def finish(self, tasks: Runs) -> None:
        """These tasks are finished."""
        for known in (self._tasks, self._offered):
            for priority in list(known):
                known[priority].subtract(tasks)
                if not known[priority]:
                    del known[priority]

    def first(self, free: Runs, count: int) -> tuple[int, Runs]:
        """The highest priority that has free tasks, and the oldest of these, so many at most."""
        for priority in sorted(self._offered, reverse=True):
            offered = self._offered[priority]
            while candidates := offered.first(count):
                found = candidates.common(free)
                if found.size == candidates.size:
                    return priority, found
                offered.subtract(candidates.without(found))
            del self._offered[priority]
        return 0, Runs()
