"""Defines the losses that wait for a user's consent, and those that the metadata has recorded.

A consent names a topic's id, a partition and a closed range, so it never covers a later loss. A range is a
(start, end) pair of offsets, with an exclusive end. In an internal topic, it is a pair of log indexes.
"""

from collections.abc import Iterable
from itertools import islice
from typing import Final

import msgspec

from raftlog.model.runs import Runs

LASTING_S: Final = 600
"""A read error that has persisted for this time is treated as lasting. Consumers then get an error instead of
waiting, and a request that enables ``unclean_leader_election`` accepts the loss.
"""
_RANGES_NAMED_MAX: Final = 10

# The kinds of KnownLoss. Only the first two are consents.
ACCEPTED: Final = "accepted"
POWER: Final = "power"
REPORTED: Final = "reported"
ABORTED: Final = "aborted"


class KnownLoss(msgspec.Struct, frozen=True, array_like=True):
    """A loss in one partition that a user has accepted, or that the cluster has reported."""

    topic_id: bytes
    partition: int
    kind: str
    """One of these:

    - ACCEPTED: the range may be skipped and deleted, for as long as no copy of it can be read.
    - POWER: replicas that have lost power may vote, up to ``term``. Their longest log ends at ``start``.
    - REPORTED: readers skip the range without a consent, because every copy of it is corrupt.
    - ABORTED: the range belongs to a transaction that counts as aborted because of a loss.

    The last two only keep a report from returning after a user has acknowledged it.
    """
    start: int = 0
    end: int = 0
    brokers: tuple[int, ...] = ()
    """The drained brokers whose copies of the range are given up."""
    term: int = 0
    """The partition's Raft term at the time of a power failure. Every later leader has a higher one."""


class BlockedRange(msgspec.Struct, frozen=True, array_like=True):
    """A damaged range that a replica keeps, because it may still be intact somewhere."""

    start: int
    end: int
    brokers: tuple[int, ...]
    """The brokers that may have the range, but do not respond."""
    age_s: int
    """For how many seconds this replica has been waiting for the range."""
    is_unproven: bool = False
    """True if the range has valid batches between two corrupt places, which may belong to another log."""
    is_absent: bool = False
    """True if no replica has the range's file, which may still return. If neither this nor ``is_unproven`` is
    set, and there are no ``brokers``, the range is unreadable.
    """


def ranges_of(known: Iterable[KnownLoss], *kinds: str) -> Runs:
    """Return the offsets of the losses that have one of these kinds."""
    return Runs((loss.start, loss.end) for loss in known if loss.kind in kinds)


def covers(runs: Runs, start: int, end: int) -> bool:
    """Return whether the set has every offset from ``start`` to ``end``."""
    return runs.end_of(start) >= end


def name_ranges(ranges: Iterable[tuple[int, int]], *, is_internal: bool = False) -> str:
    """Return a phrase such as "offset 4" or "offsets 4 to 5, 90", with inclusive ends."""
    runs = Runs(ranges)
    named = [
        f"{start} to {end - 1}" if end - start > 1 else f"{start}"
        for start, end in islice(runs, _RANGES_NAMED_MAX)
    ]
    more = f" and {len(runs) - len(named)} more ranges" if len(runs) > len(named) else ""
    unit = "log position" if is_internal else "offset"
    return f"{unit}{'s' if runs.size > 1 else ''} {', '.join(named)}{more}"


def skip_report(topic: str, partition: int, start: int, end: int, *, is_internal: bool) -> str:
    """Return the sentence with which ``raftlog health`` reports a range that readers skip."""
    place = name_ranges([(start, end)], is_internal=is_internal)
    return f"{topic}[{partition}] skips the damaged records at {place}"
