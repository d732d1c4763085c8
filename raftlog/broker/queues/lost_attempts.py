"""Limits how many of a lost worker's tasks count as failed attempts.

Each counted task adds an entry to a command and stays in the replicated state. A worker can hold millions of
tasks, or claim them with just two numbers, and one user can have any number of workers. Only the oldest tasks
of each lost worker are therefore counted, and the rest are released without an attempt. A task that crashes
its workers is still found eventually: counted tasks are redelivered alone until they end, so sooner or later
it is among the oldest.
"""

from collections.abc import Callable
from typing import Final

LOSS_TASKS_MIN: Final = 100
"""Up to this many of a lost worker's tasks per partition always count as failed attempts."""
LOSS_TASKS_MAX: Final = 10_000
"""The maximum number of failed attempts per second that are recorded for the lost workers of one user.

The first ``LOSS_TASKS_MIN`` tasks of each worker are exempt from this limit.
"""


class LostAttempts:
    """Tracks each user's remaining budget for counting lost workers' tasks as failed attempts.

    Args:
        now_ms: a monotonic clock.
    """

    def __init__(self, now_ms: Callable[[], int]) -> None:
        self._now_ms = now_ms
        self._since_ms = 0
        self._used_by_principal: dict[str, int] = {}

    def grant(self, principal: str, tasks: int) -> int:
        """Return how many of the ``tasks`` tasks that this user's worker has lost count as failed
        attempts.
        """
        if tasks <= LOSS_TASKS_MIN:
            return tasks

        now_ms = self._now_ms()
        if now_ms - self._since_ms >= 1_000:
            self._since_ms = now_ms
            self._used_by_principal = {}

        used = self._used_by_principal.get(principal, 0)
        more = min(tasks - LOSS_TASKS_MIN, LOSS_TASKS_MAX - used)
        self._used_by_principal[principal] = used + more
        return LOSS_TASKS_MIN + more
