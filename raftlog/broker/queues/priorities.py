"""Orders the tasks of a queue by priority, highest first, and then by age, oldest first."""

from raftlog.model.runs import Runs


class Priorities:
    """Indexes the tasks of one queue in one partition by priority."""

    __slots__ = ("_free_tasks_by_priority", "_tasks")

    def __init__(self) -> None:
        self._tasks: dict[int, Runs] = {}
        """The unfinished tasks of each priority, except for the default priority 0."""
        self._free_tasks_by_priority: dict[int, Runs] = {}
        """The free tasks of each priority. Tasks that are no longer free are removed lazily."""

    def add(self, priority: int, tasks: Runs) -> None:
        """Record the priority of newly scanned tasks."""
        self._tasks.setdefault(priority, Runs()).update(tasks)

    def offer(self, tasks: Runs) -> None:
        """Record that these tasks are free to be delivered."""
        rest = tasks.copy()
        for priority, with_priority in self._tasks.items():
            if offered := tasks.common(with_priority):
                self._free_tasks_by_priority.setdefault(priority, Runs()).update(offered)
                rest.subtract(offered)
        if rest:
            self._free_tasks_by_priority.setdefault(0, Runs()).update(rest)

    def finish(self, tasks: Runs) -> None:
        """Remove these finished tasks from the index."""
        for index in (self._tasks, self._free_tasks_by_priority):
            for priority in list(index):
                index[priority].subtract(tasks)
                if not index[priority]:
                    del index[priority]

    def first(self, free: Runs, count: int) -> tuple[int, Runs]:
        """Return the highest priority that has free tasks, and up to ``count`` of its oldest free tasks."""
        for priority in sorted(self._free_tasks_by_priority, reverse=True):
            offered = self._free_tasks_by_priority[priority]
            while candidates := offered.first(count):
                still_free = candidates.common(free)
                if still_free.size == candidates.size:
                    return priority, still_free
                offered.subtract(candidates.without(still_free))
            del self._free_tasks_by_priority[priority]
        return 0, Runs()
