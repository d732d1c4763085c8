"""Computes how long each cut (cluster snapshot) is kept. This module does no I/O.

Every cut is kept until its successor is an hour old. Four rules keep a cut for longer, as a *restore point*:

- The archive's retention policy keeps the last cut of each hour, and each cut that was taken for a
  destructive request. It also keeps the last cut before a topic was deleted, before the cluster stopped, and
  before an unavailable partition had to be left out.
- A mark (a name for a cut) keeps its cut until the mark expires.
- If a topic was restored from a cut, that cut is kept as long as the restore points that precede it, and as
  long as the marks from before the restore. Rewinding a group to one of those points needs the cut, to
  translate the group's offsets.
- When the cluster starts, the cuts that had not expired when it stopped are kept for a *grace period*. Cuts
  that had already expired get no grace period, so a cluster that is restarted every day still removes its old
  cuts.
"""

from collections.abc import Iterable, Mapping, Sequence
from itertools import pairwise
from typing import Final, NamedTuple

from raftlog.archive.cut_times import clocks_agree, non_decreasing
from raftlog.archive.cuts import TAKEOVER, Cut
from raftlog.archive.point_settings import Mark, Policy

GRACE_HOURS: Final = 24
"""After a restart, the cluster snapshots from before the stop are kept for this many hours. If the archive
keeps no restore points, the period is only one hour, so that deleted data is erased promptly.
"""
_SILENCE_HOURS: Final = 1 / 6
"""If a cut (cluster snapshot) is overdue by more than this many hours, assume that the cluster was down and
has restarted. The gap is the only trace that a crash leaves in the archive.
"""


class CutSummary(NamedTuple):
    """The properties of a cut (cluster snapshot) that decide how long it is kept."""

    number: int
    wall_ms: int
    time_ms: int
    """The timestamp from which this cluster snapshot's age is measured. See :func:`with_store_times`."""
    period: tuple[str, int, bool]
    """A tuple of the cluster's id, the era (a number that changes when a topic is deleted), and whether
    unavailable partitions were left out. If two consecutive cluster snapshots differ in this value, the
    earlier snapshot is kept as a restore point.
    """
    next_s: int
    is_takeover: bool
    goes_back: bool
    """True if this cluster snapshot was written when the cluster was restored to an older snapshot."""
    is_requested: bool
    """True if the cluster snapshot was taken as a backup just before a destructive request, such as deleting
    a topic.
    """
    origins: tuple[int, ...]

    @classmethod
    def of(cls, cut: Cut) -> CutSummary:
        """Summarize a cut (cluster snapshot).

        ``time_ms`` is set to the broker's timestamp, which :func:`with_store_times` can correct later.
        """
        period = cut.cluster_id, cut.era, bool(cut.left_out)
        goes_back = cut.has_abandoned(cut.number - 1)
        return cls(
            number=cut.number,
            wall_ms=cut.wall_ms,
            time_ms=cut.wall_ms,
            period=period,
            next_s=cut.next_s,
            is_takeover=cut.kind == TAKEOVER,
            goes_back=goes_back,
            is_requested=bool(cut.precedes),
            origins=cut.origins,
        )


def with_store_times(cuts: Sequence[CutSummary], stored_ms: Mapping[int, int]) -> list[CutSummary]:
    """Return the cuts (cluster snapshots) with ``time_ms`` corrected by the object store's timestamps.

    A cut counts as old only if both the brokers' clock and the store's clock say so. The time of the last cut
    is used as the current time. That cut gets the earlier of its two timestamps, so that a single clock that
    runs ahead cannot make any cut expire.

    Args:
        stored_ms: The store's timestamp of each cut, by number.
    """
    if not cuts:
        return []
    by_store = non_decreasing([stored_ms[cut.number] for cut in cuts])
    store_lead_ms = max(by_store[-1] - cuts[-1].wall_ms, 0)

    corrected = []
    for cut, store_ms in zip(cuts, by_store, strict=True):
        time_ms = min(cut.wall_ms, stored_ms[cut.number])
        if not clocks_agree(cut.wall_ms, store_ms):
            time_ms = max(time_ms, store_ms - store_lead_ms)
        corrected.append(cut._replace(time_ms=time_ms))
    return corrected


def point_expiries(
    cuts: Sequence[CutSummary], policy: Policy, marks: Iterable[Mark], hour_ms: int
) -> dict[int, int]:
    """Return the time until which each restore point is kept, by cut number. That time may have passed.

    Four rules can keep a cut, and the latest time wins. They are applied in this order: a mark, the retention
    policy, the grace period after a restart, and being the origin of a restored topic.

    Args:
        cuts: The archive's cuts in ascending order. The last one gives the present time.
        hour_ms: The length of an hour, which simulations shorten.
    """
    expiries: dict[int, int] = {}

    def keep(number: int, until_ms: int) -> None:
        expiries[number] = max(until_ms, expiries.get(number, 0))

    # A mark is a name for a cut, and keeps the cut until the mark expires.
    for mark in marks:
        keep(mark.cut, mark.expires_ms)
    expiries_of_marks = expiries.copy()  # The last rule needs these apart from the other expiries.
    has_points = bool(policy.keep_ms or expiries)

    # After a restart of the cluster, the snapshots from before the stop are kept for a grace period. This
    # list gets a (time of the stop, end of the grace period) pair for each restart whose grace period is not
    # over yet. The loop runs from newest to oldest, so that it meets a restart before the cuts that it keeps.
    grace_periods: list[tuple[int, int]] = []
    for following, cut in pairwise(reversed(cuts)):
        if policy.keep_ms and _is_kept_by_policy(cut, following, hour_ms):
            keep(cut.number, cut.time_ms + policy.keep_ms)

        if _is_start(cut, following, hour_ms):
            # An archive that keeps no restore points gets only one hour, so that deleted data is erased
            # promptly. The exception is a start that has restored an older snapshot (``goes_back``).
            grace_hours = GRACE_HOURS if has_points or following.goes_back else 1
            end_ms = following.time_ms + grace_hours * hour_ms
            if end_ms > cuts[-1].time_ms:
                grace_periods.append((cut.time_ms, end_ms))
                # The cluster was restarted just before the snapshot ``following``, so the older snapshots are
                # kept until ``end_ms``. Keep ``following`` equally long, because the restart is detected from
                # that snapshot. If it were deleted, the older snapshots would expire too early.
                keep(following.number, end_ms)

        # A cut gets a grace period only if it had not yet expired when the cluster stopped.
        expiry_without_grace_ms = max(expiries.get(cut.number, 0), cut.time_ms + hour_ms)
        for stop_ms, end_ms in grace_periods:
            if expiry_without_grace_ms > stop_ms:
                keep(cut.number, end_ms)

    # Leave out the cuts that an administrator has expired. Then keep those from which topics were restored,
    # because they are needed to translate offsets.
    cuts = [cut for cut in cuts if not policy.has_given_up(cut.number, cut.wall_ms)]
    for number, until_ms in _origin_expiries(cuts, expiries, expiries_of_marks).items():
        keep(number, until_ms)
    return {cut.number: expiries[cut.number] for cut in cuts if expiries.get(cut.number)}


def _origin_expiries(
    cuts: Sequence[CutSummary], expiries: Mapping[int, int], marked: Mapping[int, int]
) -> dict[int, int]:
    """Return the expiry time of each cut (cluster snapshot) from which a topic was restored, by cut number.

    A restored topic has new offsets. When a group is rewound to an earlier restore point, the cut that the
    topic came from is needed to translate the group's old offsets.
    """
    origin_expiries: dict[int, int] = {}
    earlier_until: dict[int, int] = {}
    points_until_ms = marks_until_ms = 0
    for cut in cuts:
        # When a topic is restored from snapshot N, the snapshots that are taken afterwards list N in
        # ``origins``. Compute N's expiry only at the first such snapshot (hence ``setdefault``), because only
        # restore points from before the topic's restore need N.
        for origin in cut.origins:
            origin_expiries.setdefault(origin, max(earlier_until.get(origin, 0), marks_until_ms))
        earlier_until[cut.number] = points_until_ms
        points_until_ms = max(points_until_ms, expiries.get(cut.number, 0))
        marks_until_ms = max(marks_until_ms, marked.get(cut.number, 0))
    return origin_expiries


def _is_kept_by_policy(cut: CutSummary, following: CutSummary, hour_ms: int) -> bool:
    """Return whether the cut was taken before a destructive request, is the last of its hour, or is the last
    before a topic's deletion or a similar change (a new ``period``).
    """
    is_same_hour = cut.wall_ms // hour_ms == following.wall_ms // hour_ms
    return cut.is_requested or not is_same_hour or cut.period != following.period


def _is_start(cut: CutSummary, following: CutSummary, hour_ms: int) -> bool:
    if following.is_takeover:
        return True
    late_ms = following.time_ms - cut.time_ms - cut.next_s * 1000
    return following.number == cut.number + 1 and late_ms > hour_ms * _SILENCE_HOURS
