"""The settings of a simulated year."""

from dataclasses import dataclass
from typing import Final

MONTH_DAYS: Final = 28
"""A month of the simulated year has four weeks."""


@dataclass(frozen=True)
class YearProfile:
    """The length of a simulated year, and what takes part in it."""

    months: int = 13
    busy_visits: int = 5
    """How many days of each month have new input. A month needs at least five visits in all."""
    quiet_visits: int = 2
    """How many days are simulated in the quiet weeks at the end of each month."""
    workloads: tuple[str, ...] = ()
    """The names of the workloads that run. If this is empty, all of them run."""
    incidents: tuple[str, ...] = ()
    """The names of the incidents that may happen. If this is empty, all of them may."""


SHORT: Final = YearProfile(months=1, busy_visits=3, incidents=("programs are suspended", "broker restarts"))
"""The short form. It outlasts most expiry times, but is too short to judge whether sizes level off."""
