"""Reports a join that has never matched, and an optional field that has never had a value.

Neither is an error, but both usually come from a mistake, and give results that look plausible. Each
partition stores what it has seen in its progress, so a rare match is not reported again after a restart.
"""

import logging
import math
from collections.abc import Collection
from typing import Final

from raftlog.processing.event_time.partition import PartitionState
from raftlog.processing.stateful_stage.topic import StateTopic

log = logging.getLogger("raftlog.client")

_MANY_RECORDS: Final = 1000
_FEW_RECORDS: Final = 20
_CHECK_S: Final = 60.0
"""How long to wait before warning of a likely mistake, such as a join that never matches, if only a few
records have been seen. This is also the interval for checking what other workers have seen.
"""


class Expectations:
    """Watches for likely mistakes in a program, such as a join that never matches."""

    def __init__(self, group: str, topic: StateTopic) -> None:
        self._group = group
        self._topic = topic
        self._warnings = topic.operator.expectations
        self._unseen_events = set(self._warnings)
        """The expected events that have never happened in any partition, as far as this worker knows."""
        self._check_at = math.inf
        self._is_reported = False

    def current_warning(self) -> str | None:
        """Return the warnings about likely mistakes that the health check should show, or None."""
        warnings = [text for event, text in self._warnings.items() if event in self._unseen_events]
        return "; ".join(warnings) if self._is_reported and warnings else None

    async def check(self, parts: Collection[PartitionState], now: float, *, is_at_end: bool = False) -> None:
        """Warn once if many records have passed without a join match, or without a value in an optional
        field. Call this only between batches.
        """
        self._unseen_events.intersection_update(*(part.unseen_events for part in parts))
        if not self._unseen_events:
            return

        # A *chance* is a record that could have caused such an event.
        chances = sum(part.event_opportunities for part in parts)
        if not self._is_check_due(chances, now, is_at_end=is_at_end):
            return
        self._check_at = now + _CHECK_S

        await self._drop_events_seen_by_other_workers(parts)

        if self._unseen_events and not self._is_reported:
            self._is_reported = True
            log.warning("group %s: after %d records, %s", self._group, chances, self.current_warning())

    def _is_check_due(self, chances: int, now: float, *, is_at_end: bool) -> bool:
        """Return whether to check now, and schedule a check once there have been a few chances.

        Many chances justify a warning at once, and a few do after a wait. At the end of a run, one is enough.
        """
        if chances >= _FEW_RECORDS:
            self._check_at = min(self._check_at, now + _CHECK_S)
        has_enough_evidence = not self._is_reported and chances >= (1 if is_at_end else _MANY_RECORDS)
        return has_enough_evidence or now >= self._check_at

    async def _drop_events_seen_by_other_workers(self, own_parts: Collection[PartitionState]) -> None:
        """Stop expecting the events that the progress records of the other partitions mention."""
        for index in sorted(set(range(self._topic.partitions)) - {part.index for part in own_parts}):
            if (other := await self._topic.last_progress(index)) is not None:
                self._unseen_events.difference_update(other.seen)
