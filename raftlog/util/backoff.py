"""The delays before a failed call of a user's function is repeated, which workers and brokers share."""

from random import Random
from typing import Final

FIRST_RECORD_DELAY_S: Final = 0.1
"""The bound of the random delay after a record's first failure in ``log.process``."""
FIRST_TASK_DELAY_S: Final = 1.0
"""The bound of the random delay after a task's first failure."""
BACKOFF_MAX_S: Final = 60.0
"""The bound of the random delay doubles with each failure, up to this value."""
DELAY_MAX_S: Final = 3600.0
"""The longest delay that a ``Retry-After`` header or the doubling of ``retry_delay`` can cause."""


def backoff_s(failures: int, first_s: float, random: Random) -> float:
    """Return a random delay after this many failures. Its bound doubles from ``first_s`` up to a minute."""
    bound_s = min(_doubled(first_s, failures), BACKOFF_MAX_S)
    return random.uniform(bound_s / 2, bound_s)


def retry_delay_s(first_s: float, failures: int) -> float:
    """Return the delay after this many failures if the setting ``retry_delay`` is ``first_s``."""
    return min(_doubled(first_s, failures), max(first_s, DELAY_MAX_S))


def _doubled(first_s: float, failures: int) -> float:
    doublings = min(max(failures - 1, 0), 1000)  # The limit keeps the power from overflowing.
    return first_s * 2.0**doublings
