"""Decides when an input partition is really idle, so that the watermark may advance without records.

A worker requests the end offsets of its inputs at intervals. Such a request is called a *lookup*. A
partition's leader responds only after it has reached a quorum, so a timely response also shows that producers
could have written to the partition.

This module does no I/O.

Lookups are a second apart. While all of a worker's partitions are quiet, the interval grows to
``QUIET_LOOKUP_MS``, but to at most half the lateness, unless a later stage may also receive records from
elsewhere. New records are still read at once. A lookup is overdue if it is delayed by more than a second, and
by more than a fifth of the lateness or of the idle time. A failed or overdue lookup restarts the idle time,
and the worker warns if that keeps happening.

A later stage waits for an idle partition's open windows and timers. So that these do not delay a replay, the
partition's watermark rises to the lowest one among the stage's active partitions, or to the highest if all
are idle.

Before a tumbling window, silence advances a watermark only to the end of the newest record's window
(:class:`SilenceBound`). The later windows stay open for a feed that uploads each period's records afterwards.
"""

import logging
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from raftlog.client.work.work import Work
from raftlog.model.stateful import FOREVER, NEVER
from raftlog.processing.event_time.window_bounds import bounds_at
from raftlog.util.commands import shell_command

log = logging.getLogger("raftlog.client")

QUIET_LOOKUP_MS: Final = 5000
"""The longest interval between two checks of the inputs' end offsets.

It may take two checks to notice that an input has become idle, and to close its windows.
"""
_QUIET_SHARE: Final = 10
OVERDUE_MS_MIN: Final = 1000
"""The minimum time for which a request for the inputs' end offsets must be overdue to count as an outage."""
IN_FLIGHT_MS: Final = 500
"""The assumed maximum delay between the arrivals of batches that a producer sends to several partitions at
once.
"""
BUFFERED_MS_MAX: Final = 15 * 60_000
"""The maximum age of the records that the watermark waits for after an outage.

Producers may have buffered records during the outage. Waiting for records of any age would keep all windows
of a long backlog open at once.
"""
_OVERDUE_LOOKUPS_MAX: Final = 10
_GRAIN_MS: Final = 100
_SIGHTINGS_MAX: Final = 64


class Lookup(NamedTuple):
    """The time at which a request for the inputs' end offsets began, on two clocks."""

    steady_ms: int
    """The time on a monotonic clock, which is used to measure how long an input has had no records."""
    wall_ms: int
    """The time by the wall clock, for comparing with event times and with the times of other workers."""


@dataclass(frozen=True, slots=True)
class SilenceBound:
    """Says how far silence may advance a watermark that closes these tumbling windows."""

    size_ms: int
    offset_ms: int
    zone: str | None
    hold_ms: int = 0
    """How much the stages between the input and the window hold the watermark back."""

    def __call__(self, newest: int) -> int:
        """Return the watermark that closes the window of the time ``newest``, and no later one."""
        windows = bounds_at(
            newest, size=self.size_ms, step=self.size_ms, offset=self.offset_ms, zone=self.zone
        )
        _, end = windows[-1]
        return end + self.hold_ms


def quiet_interval_ms(quiet_ms: int) -> int:
    """Return how often to do periodic work after ``quiet_ms`` without a record. The interval grows with that
    time.
    """
    return min(quiet_ms // _QUIET_SHARE, QUIET_LOOKUP_MS)


def lookup_interval_ms(work: Work, quiet_ms: int, *, owns_all: bool) -> int:
    """Return the interval at which a worker without new records should check its inputs' end offsets.

    The result 0 means the usual interval. Checking less often saves resources: each check wakes the replicas
    of quiet partitions, and advances idle watermarks, which costs a transaction in every stage.

    Args:
        quiet_ms: for how long the worker has observed all its inputs without finding a record.
        owns_all: whether the worker has all partitions of its stage.
    """
    time = work.config.event_time
    interval_ms = quiet_interval_ms(quiet_ms)
    if work.until_end:
        return 0
    if time is None or time.idle_ms is None:
        return interval_ms

    # Return the usual interval if the next stage may also get records from other workers or topics. That
    # stage holds back its results for those records until this worker confirms that its own partitions are
    # still empty, so checking less often would delay the results.
    if time.forward and not (owns_all and _is_only_feeder(work)):
        return 0

    # The worker cannot notice an outage that begins and ends between two checks. Limit the interval to half
    # the allowed lateness, so that the records which such an outage delays still arrive before their windows
    # close.
    return min(interval_ms, (time.lateness_ms or 0) // 2)


def _is_only_feeder(work: Work) -> bool:
    """Return whether the watermarks stay within the pipeline, and this stage reads all its input topics."""
    sources = {name for stage in work.stages for name in stage.source}.difference(work.internal_topics)
    return work.ends_watermarks and sources <= set(work.source)


class Observation:
    """Detects outages from failed or slow requests for end offsets, so that an outage is not mistaken for
    idle inputs.
    """

    def __init__(self, work: Work, cluster: str) -> None:
        self._cluster = cluster
        self.outage_ended_ms = NEVER
        """When the latest outage ended, by the monotonic clock."""
        time = work.config.event_time
        self._group = work.group
        self._idle_timeout_ms = (time and time.idle_ms) or 0

        # A response that is delayed by more than ``tolerated_delay_ms`` counts as an outage, because the
        # client hides short outages by retrying. Tolerate longer delays if the user's ``lateness`` and
        # ``idle`` settings are long. Otherwise, a busy machine would seem to have constant outages, and no
        # partition would ever become idle.
        self.tolerated_delay_ms = max(
            OVERDUE_MS_MIN, min((time and time.lateness_ms) or 0, self._idle_timeout_ms) // 5
        )

        self._due_ms = FOREVER
        """When the pending request for end offsets was scheduled to start. Failed attempts do not move this
        time.
        """
        self._grace_until_ms = NEVER
        self._has_failed = False
        self._recent_outage_count = 0
        """The number of recent outages. It is reset once the ``idle`` timeout has passed without an outage.
        """

    def note_scheduled(self, due_ms: int) -> None:
        """Record when the next request for end offsets is due."""
        self._due_ms = min(self._due_ms, due_ms)

    def _has_failed_or_is_overdue(self, now_ms: int) -> bool:
        return self._has_failed or now_ms - self._due_ms > self.tolerated_delay_ms

    def grace_ms(self, break_ms: int) -> int:
        """Return how long to wait for the records that producers have buffered during an outage of
        ``break_ms``.
        """
        # Wait as long as the outage lasted, but at most for the ``idle`` timeout. A producer's reconnect
        # backoff grows during an outage, so the producer returns quickly after a short outage and slowly
        # after a long one.
        return min(break_ms, self._idle_timeout_ms)

    def grace_until_ms(self, now_ms: int) -> int:
        """Return until when to wait for records that producers have buffered during the latest outage."""
        # This worker has not yet seen the outage end, but producers may already have reconnected and be
        # sending their buffered records. Compute the waiting time as if the outage had ended just now.
        if self._has_failed_or_is_overdue(now_ms):
            return max(self._grace_until_ms, now_ms + self.grace_ms(now_ms - self._due_ms))
        return self._grace_until_ms

    def note_failure(self) -> None:
        """Record that a request for the inputs' end offsets has failed."""
        self._has_failed = True

    def note_response(self, now_ms: int) -> None:
        """Record that the scheduled request for the inputs' end offsets has succeeded."""
        # The request has failed before or was overdue, so this response ends an outage.
        if self._has_failed_or_is_overdue(now_ms):
            self._grace_until_ms = self.grace_until_ms(now_ms)
            self.outage_ended_ms = now_ms
            self._has_failed = False
            self._recent_outage_count += 1
            if self._recent_outage_count == _OVERDUE_LOOKUPS_MAX and self._idle_timeout_ms:
                log.warning(
                    "group %s: quiet partitions cannot become idle, so their windows stay open, because the "
                    "worker's checks for new records keep failing or taking more than %g s: run %s, "
                    "and check whether the worker is overloaded",
                    self._group,
                    self.tolerated_delay_ms / 1000,
                    shell_command("raftlog health", cluster=self._cluster),
                )
        elif now_ms - self.outage_ended_ms >= self._idle_timeout_ms:
            # A whole ``idle`` timeout has passed without an outage, so the count for the warning starts
            # again.
            self._recent_outage_count = 0
        # No request is pending until the next one is scheduled.
        self._due_ms = FOREVER


@dataclass(frozen=True, slots=True)
class Sightings:
    """The watermarks that a partition's inputs have reached, each with the wall-clock time at which it was
    seen.

    An input that seems idle may be about to receive records. For example, when a sorted file is loaded, the
    first partition that is read gets far ahead of records that are still on their way to the other
    partitions. A watermark that one input has reached is therefore not used at once. The worker first checks
    again that the idle inputs are still empty. After that check, the watermark is called *confirmed*.
    """

    watermarks: Mapping[int, int] = field(default_factory=dict)

    def confirmed(self, checked_ms: int) -> int:
        """Return the highest watermark that was seen before ``checked_ms``.

        If the idle inputs were still empty at ``checked_ms``, it is safe to advance to this watermark without
        them.
        """
        marks = (mark for at, mark in self.watermarks.items() if at + IN_FLIGHT_MS <= checked_ms)
        return max(marks, default=NEVER)

    def plus(self, watermark: int, seen_ms: int, checked_ms: int) -> Sightings:
        """Return a copy of this object that also records that ``watermark`` was seen at ``seen_ms``.

        Watermarks that are no longer needed are left out of the copy.
        """
        seen_ms += -seen_ms % _GRAIN_MS  # Round up to a multiple of the grain.
        if any(at <= seen_ms and mark >= watermark for at, mark in self.watermarks.items()):
            return self

        confirmed = self.confirmed(checked_ms)
        kept = {at: mark for at, mark in self.watermarks.items() if mark >= confirmed}
        # Limit the number of stored watermarks, which pile up while the previous stage is stopped. Drop the
        # newest one, because the older ones can be confirmed sooner.
        if len(kept) >= _SIGHTINGS_MAX:
            del kept[max(kept)]
        return Sightings(kept | {seen_ms: watermark})
