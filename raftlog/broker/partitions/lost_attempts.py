"""How many attempts of lost workers a broker counts.

Each task that a lost worker had is an entry in a command, and stays in the replicated state. A worker may
have millions, or say so with two numbers, and one user may have any number of workers. So of each loss the
oldest tasks are counted, and the others go back as if nobody had had them. A task that kills its workers is
still found: counted ones are given out alone and end, so it is among the oldest sooner or later.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

LOSS_TASKS_MIN: Final = 100
"""So many are counted of each loss in a partition."""
LOSS_TASKS_MAX: Final = 10_000
"""So many more are counted of one user in a second."""


class LostAttempts:
    """What is left of that for each user.

    Args:
        now_ms: a monotonic clock.
    """

    def __init__(self, now_ms: Callable[[], int]) -> None:
        self._now_ms = now_ms
        self._since_ms = 0
        self._used: dict[str, int] = {}

    def grant(self, principal: str, tasks: int) -> int:
        """How many are counted of so many tasks that a worker of this user has lost."""
        if tasks <= LOSS_TASKS_MIN:
            return tasks
        now_ms = self._now_ms()
        if now_ms - self._since_ms >= 1_000:
            self._since_ms, self._used = now_ms, {}
        used = self._used.get(principal, 0)
        more = min(tasks - LOSS_TASKS_MIN, LOSS_TASKS_MAX - used)
        self._used[principal] = used + more
        return LOSS_TASKS_MIN + more
