"""Decides how many tasks a worker holds when its calls run concurrently, and it commits them in batches."""

from typing import Final

HELD_S: Final = 0.15
"""The worker holds this many seconds of work, including the finished tasks that wait for a commit.

The amount must last for about three commits, because tasks are requested and received only between commits.
"""
OVERDUE_S: Final = 1.0
"""Tasks that have not started after this time show that the calls have become slower than estimated."""


class ConcurrentPrefetch:
    """Estimates the duration of a task from the worker's calls alone, so that commits do not count.

    Args:
        threads: The number of calls that run at the same time.
        batch_size: The number of tasks in each call.
    """

    def __init__(self, threads: int, batch_size: int) -> None:
        self.count_min: Final = 2 * threads * batch_size
        """Enough tasks for the running calls and for the next ones."""
        self._count = 0
        self._measured_tasks = 0
        self._measured_s = 0.0

    def count(self, tasks: int, busy_s: float) -> int:
        """Return how many tasks to hold.

        Args:
            tasks: The number of tasks in all calls that have ended.
            busy_s: The duration of all calls, including the running ones, divided by the number of threads.
        """
        new_tasks = tasks - self._measured_tasks
        new_s = busy_s - self._measured_s
        if new_tasks >= self.count_min or new_s >= HELD_S:
            self._measured_tasks = tasks
            self._measured_s = busy_s
            measured = int(HELD_S * new_tasks / max(new_s, 1e-6))
            # The count falls at once, but grows gradually, because the first tasks may be unusually quick.
            self._count = min(measured, 4 * max(self._count, self.count_min))
        return max(self._count, self.count_min)
