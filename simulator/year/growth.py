"""Requires that every counted size levels off, and lists those that need not."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence
from fnmatch import fnmatchcase
from statistics import median
from typing import Final, NamedTuple

from simulator.checks.observed_state import Violation
from simulator.year.census import Size

CENSUSES_MIN: Final = 9
"""With fewer censuses after the warm-up, growth cannot be told from chance, and is not judged."""
_INCREASE_MIN: Final = 8
_FRACTION_MIN: Final = 0.15


class MayGrow(NamedTuple):
    """Sizes that may still be growing at the end of the year. The patterns are those of ``fnmatch``."""

    what: str
    reason: str
    topic: str = "*"
    limit: int | None = None
    """The limit at which the size stops growing, if the year is too short or too quiet to reach it."""

    def allows(self, size: Size, value: int) -> bool:
        """Return whether this entry excuses a size that has grown to ``value``."""
        is_meant = fnmatchcase(size.what, self.what) and fnmatchcase(size.topic, self.topic)
        return is_meant and (self.limit is None or value <= self.limit)


MAY_GROW: Final[tuple[MayGrow, ...]] = ()


def is_growing(series: Sequence[int]) -> bool:
    """Return whether a size rises from each third of the series to the next, by more than it fluctuates."""
    third = len(series) // 3
    early, middle, late = series[:third], series[third:-third], series[-third:]
    increase = median(late) - median(early)
    is_steady = median(early) < median(middle) < median(late) and max(early) < min(late)
    # State that only a leader keeps rises and falls, so the end must also exceed every earlier peak.
    is_steady = is_steady and max(*early, *middle) < median(late)
    return is_steady and increase >= max(_INCREASE_MIN, _FRACTION_MIN * median(early))


def growing_sizes(censuses: Sequence[Counter[Size]]) -> Iterator[tuple[Size, list[int]]]:
    """Yield each size that has not levelled off, with its values."""
    if len(censuses) >= CENSUSES_MIN:
        for size in sorted(censuses[-1]):
            if is_growing(series := [each[size] for each in censuses]):
                yield size, series


def check_growth(censuses: Sequence[Counter[Size]]) -> None:
    """Raise Violation if a size keeps growing although ``MAY_GROW`` does not list it."""
    found = [
        f"\n  {size}: {series}"
        for size, series in growing_sizes(censuses)
        if not any(each.allows(size, series[-1]) for each in MAY_GROW)
    ]
    if found:
        raise Violation(f"growth: these sizes have not levelled off:{''.join(found)}")
