"""Requires that every counted size levels off, and lists those that need not."""

from collections import Counter
from collections.abc import Iterator, Sequence
from fnmatch import fnmatchcase
from itertools import dropwhile
from statistics import median
from typing import Final, NamedTuple

from simulator.checks.observed_state import Violation
from simulator.year.census import Size
from simulator.year.limits import SEGMENT_BYTES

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


MAY_GROW: Final = (
    MayGrow("DefaultPartitioner.hashes", "A cache, which is emptied at 65,536 keys.", limit=65_536),
    MayGrow("_Reader._cache", "A process keeps the newest 32 MiB of the task results that it has read."),
    MayGrow("_Reader._offsets", "A process remembers where 100,000 task results are.", limit=100_000),
    MayGrow("TaskIds._valid*", "A queue handle remembers up to 40,000 valid ids in each set.", limit=40_000),
    MayGrow("MixedPartitioners._sampled_ms", "A time for each producer, emptied at 10,000.", limit=10_000),
    MayGrow("_Evidence.murmur2_only", "Up to 26 keys for each topic with several partitions.", limit=26 * 5),
    MayGrow(
        "ChunkCache._chunks", "A cache with a limit in bytes, which the year's small volumes do not fill."
    ),
    MayGrow(".idx bytes", "The number of retained segments varies, and each has 150 bytes.", limit=1000),
    MayGrow("VOLUMES bytes", "The number of retained volumes varies, and each adds 85 bytes.", limit=500),
    MayGrow(".snap bytes", "Four to six segments are retained, with up to 500 bytes each.", "requests", 3000),
    MayGrow(".snap bytes", "The number of retained segments varies with the incidents.", "by-page", 6000),
    MayGrow(".snap bytes", "Bad records are rare, so one to five segments are retained.", "*.dead", 3000),
    *(
        MayGrow(what, "The programs have 50 to 60 fetch sessions, which move with the leaders.", limit=35)
        for what in ("FetchSession", "_ConnectionSessions.by_number")
    ),
    MayGrow("PartitionQueues._markers", "The newest 256 to 512 transaction markers.", limit=512),
    MayGrow("PartitionQueues._markers", "This topic has two partitions, which add up.", "orders", 2 * 512),
    MayGrow(".seg bytes", "This topic has no retention, and each election adds an entry.", "*.late", 10_000),
    *(
        MayGrow(what, "This topic keeps its whole log, and each election adds a term.", topic, limit=50)
        for what in ("RaftLog._run_*", "Segment.terms")
        for topic in ("*.late", "unread")
    ),
    *(
        MayGrow(what, "A run with few workloads fills no segment, and each election adds a term.", "__*", 50)
        for what in ("RaftLog._run_*", "Segment.terms")
    ),
    *(
        MayGrow(what, "A run with few workloads keeps up to 40 expired ids.", "__transactions", limit=40)
        for what in ("TransactionsState.transactions", "Ended")
    ),
    MayGrow(
        ".seg bytes",
        "An internal topic keeps a few segments, which a run with few workloads does not fill.",
        topic="__*",
        limit=4 * SEGMENT_BYTES,
    ),
)


def is_growing(series: Sequence[int]) -> bool:
    """Return whether a size rises over the whole series, and also since it first was above zero.

    A broker that becomes a leader during the year gets that role's state at once, which is not growth.
    """
    return _rises(series) and _rises(list(dropwhile(lambda value: value == 0, series)))


def _rises(series: Sequence[int]) -> bool:
    """Return whether each third of the series lies wholly above the one before, and the rise is not small.

    Thousands of sizes are counted, and many follow the retained data or a leadership. With any weaker test,
    some of them would seem to grow by chance.
    """
    third = len(series) // 3
    early, middle, late = series[:third], series[third:-third], series[-third:]
    is_steady = max(early) < min(middle) and max(middle) < min(late)
    return is_steady and median(late) - median(early) >= max(_INCREASE_MIN, _FRACTION_MIN * median(early))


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
