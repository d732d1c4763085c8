"""Computes how long each cut (cluster snapshot) is kept. This module does no I/O.

Every cut is kept for an hour after its successor. Three rules keep a cut for longer, as a *restore point*:

- The policy keeps the last cut of each hour, and the last one before a topic was deleted, the cluster
  stopped, or a partition had to be left out.
- A mark keeps its cut until the mark expires.
- A start keeps the cuts that were unexpired when the cluster stopped, for a *grace period*. A cut that had
  already expired by then gets none, so a cluster that is restarted every day still removes its old cuts.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from itertools import pairwise
from typing import Final, NamedTuple

from raftlog.archive.cuts import TAKEOVER, Cut
from raftlog.archive.point_settings import Mark, Policy

GRACE_HOURS: Final = 24
"""The length of the grace period. It is one hour if the archive has no points, to not delay erasure."""
_SILENCE_HOURS: Final = 1 / 6
"""A cut that is this late counts as a start. A cluster that resumes after a crash leaves no other trace."""


class CutSummary(NamedTuple):
    """The properties of a cut that decide how long it is kept."""

    number: int
    wall_ms: int
    time_ms: int
    """The earlier of the broker's and the store's timestamps, so that one fast clock expires nothing."""
    period: tuple[str, int, bool]
    """The policy keeps the last of the consecutive cuts that have the same hour and the same value here."""
    next_s: int
    is_takeover: bool
    goes_back: bool
    """True if the cut records a restore to an older cut."""

    @classmethod
    def of(cls, cut: Cut) -> CutSummary:
        """Summarize a cut. Call :meth:`stored_at` once the store's timestamp is known."""
        period = cut.cluster_id, cut.era, bool(cut.left_out)
        goes_back = cut.has_abandoned(cut.number - 1)
        return cls(cut.number, cut.wall_ms, cut.wall_ms, period, cut.next_s, cut.kind == TAKEOVER, goes_back)

    def stored_at(self, modified_ms: int) -> CutSummary:
        """Return the summary with the store's timestamp taken into account."""
        return self._replace(time_ms=min(self.wall_ms, modified_ms))


def point_expiries(
    cuts: Sequence[CutSummary], policy: Policy, marks: Iterable[Mark], hour_ms: int
) -> dict[int, int]:
    """Return the time until which each restore point is kept, by cut number. That time may have passed.

    Args:
        cuts: The archive's cuts in ascending order. The last one gives the present time.
        hour_ms: The length of an hour, which simulations shorten.
    """
    expiries: dict[int, int] = {}

    def keep(number: int, until_ms: int) -> None:
        expiries[number] = max(until_ms, expiries.get(number, 0))

    for mark in marks:
        keep(mark.cut, mark.expires_ms)
    has_points = bool(policy.keep_ms or expiries)
    graces: list[tuple[int, int]] = []  # (time of the stop, end of the grace period) of each later start
    for following, cut in pairwise(reversed(cuts)):
        is_same_hour = cut.wall_ms // hour_ms == following.wall_ms // hour_ms
        if policy.keep_ms and not (is_same_hour and cut.period == following.period):
            keep(cut.number, cut.time_ms + policy.keep_ms)
        if _is_start(cut, following, hour_ms):
            end_ms = following.time_ms + hour_ms * (GRACE_HOURS if has_points or following.goes_back else 1)
            if end_ms > cuts[-1].time_ms:
                graces.append((cut.time_ms, end_ms))
                keep(following.number, end_ms)  # The next leader needs this cut to recognize the start.
        usual_ms = max(expiries.get(cut.number, 0), cut.time_ms + hour_ms)
        for stop_ms, end_ms in graces:
            if usual_ms > stop_ms:
                keep(cut.number, end_ms)
    return {
        cut.number: expiries[cut.number]
        for cut in cuts
        if cut.number in expiries and cut.wall_ms >= policy.expired_before_ms
    }


def _is_start(cut: CutSummary, following: CutSummary, hour_ms: int) -> bool:
    if following.is_takeover:
        return True
    late_ms = following.time_ms - cut.time_ms - cut.next_s * 1000
    return following.number == cut.number + 1 and late_ms > hour_ms * _SILENCE_HOURS
