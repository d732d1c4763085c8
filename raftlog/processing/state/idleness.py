"""Decides when an input partition is really idle, so that the watermark may advance without records. This
module does no I/O.

A worker *looks up* the end offsets of its inputs at intervals. A partition's leader responds only after it
has reached a quorum, so a punctual response also shows that producers could have written to the partition.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from raftlog.client.work.work import Work
from raftlog.stateful import FOREVER, NEVER
from raftlog.util.commands import shell_command

log = logging.getLogger("raftlog.client")

QUIET_LOOKUP_MS: Final = 5000
"""The longest interval between checks of the inputs' end offsets. Closing a window through ``idle`` may take
two checks.
"""
_QUIET_SHARE: Final = 10
OVERDUE_MS_MIN: Final = 1000
"""A request for the inputs' end offsets may take at least this long before the delay counts as an outage."""
IN_FLIGHT_MS: Final = 500
"""The batches that a producer sends together may reach their partitions this far apart."""
BUFFERED_MS_MAX: Final = 15 * 60_000
"""After an outage, the watermark waits for records that producers have buffered, but only for those up to
this old. Otherwise all windows of a long backlog would be open at once.
"""
_OVERDUE_LOOKUPS_MAX: Final = 10
_GRAIN_MS: Final = 100
_SIGHTINGS_MAX: Final = 64


class Lookup(NamedTuple):
    """The time at which a request for the inputs' end offsets began, on two clocks."""

    steady_ms: int
    """The time by a clock that does not jump while the worker runs, for measuring silence."""
    wall_ms: int
    """The time by the wall clock, for comparing with event times and with the times of other workers."""


def quiet_interval_ms(quiet_ms: int) -> int:
    """Return the interval to which periodic work backs off after this long without a record."""
    return min(quiet_ms // _QUIET_SHARE, QUIET_LOOKUP_MS)


def lookup_interval_ms(work: Work, quiet_ms: int, *, owns_all: bool) -> int:
    """Return the longer interval at which a quiet worker may check its inputs' end offsets, or 0 to keep the
    usual interval.

    A lookup wakes the replicas of quiet partitions. It also advances idle watermarks, which then cost a
    transaction in every stage.

    Args:
        quiet_ms: for how long the worker has observed all its inputs without finding a record.
        owns_all: whether the worker has all partitions of its stage.
    """
    time, interval_ms = work.config.event_time, quiet_interval_ms(quiet_ms)
    if work.until_end:
        return 0
    if time is None or time.idle_ms is None:
        return interval_ms
    # The next stage can advance past an idle partition only after this worker has checked that partition
    # again. If that stage also gets records from elsewhere, rare checks would delay its results, so do not
    # slow them down.
    sources = {name for stage in work.stages for name in stage.source}.difference(work.internal_topics)
    if time.forward and not (owns_all and work.ends_watermarks and sources <= set(work.source)):
        return 0
    # An outage between two checks of a partition goes unnoticed. Keep the interval well below the allowed
    # lateness, so that records delayed by such an outage are not late.
    return min(interval_ms, (time.lateness_ms or 0) // 2)


class Observation:
    """Detects outages from failed or slow requests for end offsets, so that an outage is not mistaken for
    idle inputs.
    """

    def __init__(self, work: Work, cluster: str) -> None:
        self._cluster = cluster
        self.since_ms = NEVER
        """When the latest outage ended, by the monotonic clock."""
        time = work.config.event_time
        self._group = work.group
        self._idle_ms = (time and time.idle_ms) or 0
        # Requests for end offsets are retried internally, so a short outage shows only as a slow response.
        # Ignore delays well below the lateness, or a busy machine might never declare a partition idle.
        self.patience_ms = max(OVERDUE_MS_MIN, min((time and time.lateness_ms) or 0, self._idle_ms) // 5)
        self._due_ms = FOREVER
        """When the oldest request for end offsets that has not succeeded yet was due to begin."""
        self._grace_until_ms = NEVER
        self._has_failed = False
        self._breaks = 0
        """The number of outages since the inputs were last watched for a full ``idle`` without one."""

    def note_scheduled(self, due_ms: int) -> None:
        """Record when the next request for end offsets is due."""
        self._due_ms = min(self._due_ms, due_ms)

    def _is_broken(self, now_ms: int) -> bool:
        return self._has_failed or now_ms - self._due_ms > self.patience_ms

    def grace_ms(self, break_ms: int) -> int:
        """Return how long producers get to deliver what they have buffered during an outage of this
        length.
        """
        # Wait as long as the outage lasted, up to ``idle``. A producer's backoff grows with the outage, so it
        # reconnects quickly after a short one.
        return min(break_ms, self._idle_ms)

    def grace_until_ms(self, now_ms: int) -> int:
        """Return until when to wait for records that producers have buffered during the latest outage."""
        # After an outage, one producer's records can arrive before this worker has noticed that the outage is
        # over. Start the grace period already, so that the other producers' records are not late.
        if self._is_broken(now_ms):
            return max(self._grace_until_ms, now_ms + self.grace_ms(now_ms - self._due_ms))
        return self._grace_until_ms

    def note_failure(self) -> None:
        """Record that a request for the inputs' end offsets has failed."""
        self._has_failed = True

    def note_response(self, now_ms: int) -> None:
        """Record that the scheduled request for the inputs' end offsets has succeeded."""
        if self._is_broken(now_ms):
            self._grace_until_ms = self.grace_until_ms(now_ms)
            self.since_ms, self._has_failed = now_ms, False
            self._breaks += 1
            if self._breaks == _OVERDUE_LOOKUPS_MAX and self._idle_ms:
                log.warning(
                    "group %s: quiet partitions cannot become idle, so their windows stay open, because the "
                    "worker's checks for new records keep failing or taking more than %g s: run %s, "
                    "and check whether the worker is overloaded",
                    *(self._group, self.patience_ms / 1000),
                    shell_command("raftlog health", cluster=self._cluster),
                )
        elif now_ms - self.since_ms >= self._idle_ms:
            self._breaks = 0
        self._due_ms = FOREVER


@dataclass(frozen=True, slots=True)
class Sightings:
    """The watermarks that a partition's inputs have reached, by the wall-clock time when they were seen.

    When a sorted file is loaded, the first partition to wake is far ahead of records that are about to be
    read from the others. An idle input therefore *confirms* only the watermarks that had been seen before it
    was last found empty.
    """

    watermarks: Mapping[int, int] = field(default_factory=dict)

    def confirmed(self, checked_ms: int) -> int:
        """Return the highest watermark that was seen before ``checked_ms``. Inputs that were still empty at
        that time need not hold it back.
        """
        marks = (mark for at, mark in self.watermarks.items() if at + IN_FLIGHT_MS <= checked_ms)
        return max(marks, default=NEVER)

    def plus(self, watermark: int, seen_ms: int, checked_ms: int) -> Sightings:
        """Return a copy that also records this watermark and when it was seen, without the watermarks that
        are no longer needed.
        """
        seen_ms += -seen_ms % _GRAIN_MS
        if any(at <= seen_ms and mark >= watermark for at, mark in self.watermarks.items()):
            return self
        confirmed = self.confirmed(checked_ms)
        kept = {at: mark for at, mark in self.watermarks.items() if mark >= confirmed}
        # Unconfirmed watermarks pile up while an earlier stage is stopped. At the limit, drop the newest,
        # because the oldest will be confirmed first.
        if len(kept) >= _SIGHTINGS_MAX:
            del kept[max(kept)]
        return Sightings(kept | {seen_ms: watermark})
