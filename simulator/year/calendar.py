"""Draws the days on which the simulated year runs, and the incidents that happen on them."""

import itertools
import random
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Final

from simulator.year.incidents import Incident
from simulator.year.profile import MONTH_DAYS, YearProfile

QUIET_DAYS: Final = (9, 16)
"""The shortest and the longest time without input. Both exceed the seven days of a transactional id."""
LAST_RESULTS_DAYS: Final = 20
"""The time from the last input to the last visit, by which every timer and task is due."""
_BRIEF_CHANCE: Final = 0.5


@dataclass(slots=True)
class Visit:
    """One simulated day."""

    day: int
    is_busy: bool = False
    """Whether the clients get new input."""
    brief: Incident | None = None
    """An incident that strikes while the input is being processed, and ends some seconds later."""
    begins: Incident | None = None
    """An incident that begins before the input arrives, and lasts for days."""
    is_recovery: bool = False
    """Whether the incident that has lasted for days ends at the start of this visit."""
    has_census: bool = False


def draw_visits(seed: int, profile: YearProfile, incidents: Sequence[Incident]) -> list[Visit]:
    """Return the visits of a year, in order.

    Each month has busy days and then quiet weeks. It has at most one incident that lasts for days, and that
    incident ends before the month's last visit, so that every census finds the cluster in the same phase.
    """
    rng = random.Random(f"calendar {seed}")
    brief = _shuffled_for_ever(rng, [each for each in incidents if not each.lasts_for_days])
    lasting = _shuffled_for_ever(rng, [each for each in incidents if each.lasts_for_days])
    visits = []
    for first_day in range(0, profile.months * MONTH_DAYS, MONTH_DAYS):
        quiet_day, last_day = first_day + MONTH_DAYS - rng.randint(*QUIET_DAYS), first_day + MONTH_DAYS
        busy = [first_day + 1, *sorted(rng.sample(range(first_day + 2, quiet_day), profile.busy_visits - 1))]
        quiet = [*sorted(rng.sample(range(quiet_day, last_day), profile.quiet_visits - 1)), last_day]
        month = [Visit(day, is_busy=day in busy, has_census=day == last_day) for day in busy + quiet]
        begin = end = -1
        if (incident := next(lasting, None)) is not None:
            # The incident covers at least three visits, which compaction needs to remove a tombstone.
            begin = rng.randint(1, min(profile.busy_visits - 1, len(month) - 4))
            end = rng.randint(begin + 3, len(month) - 1)
            month[begin].begins, month[end].is_recovery = incident, True
        for number, visit in enumerate(month):
            if visit.is_busy and not begin <= number <= end and rng.random() < _BRIEF_CHANCE:
                visit.brief = next(brief, None)
        visits += month
    # The clients must also wake from the last quiet weeks.
    last_busy = Visit(profile.months * MONTH_DAYS + 1, is_busy=True, brief=next(brief, None))
    return [*visits, last_busy, Visit(last_busy.day + LAST_RESULTS_DAYS)]


def _shuffled_for_ever(rng: random.Random, incidents: list[Incident]) -> Iterator[Incident]:
    """Yield the incidents in random order, and none a second time before all have occurred."""
    rounds = (rng.sample(incidents, len(incidents)) for _ in itertools.count())
    return itertools.chain.from_iterable(rounds if incidents else ())
