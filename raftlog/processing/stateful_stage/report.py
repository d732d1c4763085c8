"""Tells the user about late records, and about watermarks that have stopped advancing."""

import logging
import math
from collections import deque
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from typing import Final

from raftlog.client.work.work import Work
from raftlog.model.stateful import FOREVER, NEVER
from raftlog.model.time_status import (
    PARTITIONS_MAX,
    RECENT_S,
    LateRecords,
    PartitionTime,
    TimeStatus,
    explain_lateness,
)
from raftlog.processing.engine.operator import Operator
from raftlog.processing.event_time.inputs import Input
from raftlog.processing.event_time.partition import PartitionState
from raftlog.processing.item import Item, place_of
from raftlog.processing.stored_state.layout import timer_of
from raftlog.record.types import Record

log = logging.getLogger("raftlog.client")

STALLED_S: Final = 60.0
"""A watermark that something waits for counts as stalled when it has not advanced for this long."""
LATE_WARNING_S: Final = 60.0
"""The shortest time between two warnings about late records."""
_NAMED_MAX: Final = 5
_AWAITED_S: Final = 10.0
"""How long a wait for a regrouped input is reported after it was last seen. The inputs of a join draw level
again and again during a replay, and the advice of the health check must not change each time.
"""
_BUCKET_S: Final = 10.0


def some_of(names: Sequence[str]) -> str:
    """Join the first few names for a message."""
    more = f" and {len(names) - _NAMED_MAX} more" if len(names) > _NAMED_MAX else ""
    return ", ".join(names[:_NAMED_MAX]) + more


@dataclass(slots=True)
class _Bucket:
    """The records of one period of ``_BUCKET_S`` seconds."""

    number: int
    records: int
    late: LateRecords


@dataclass(slots=True)
class _Standstill:
    """The period for which a partition's watermark has had its current value."""

    watermark: int
    since: float
    newest: int
    """The highest event time among the records that cannot advance the watermark by themselves."""
    first_input_at: float = math.inf
    last_input_at: float = -math.inf
    """When ``newest`` first and last rose during the period."""

    def note_newest(self, newest: int, now: float) -> None:
        if newest > self.newest:
            self.newest = newest
            self.first_input_at = min(self.first_input_at, now)
            self.last_input_at = now

    def has_steady_input(self, now: float) -> bool:
        """Return whether records have arrived for a while. One burst followed by silence does not count."""
        return self.last_input_at - self.first_input_at >= STALLED_S and now - self.last_input_at < RECENT_S


class TimeReport:
    """Reports on the event time of one worker. Its methods run on the event loop."""

    def __init__(self, work: Work) -> None:
        self.waiting_for: Final[dict[int, str]] = {}
        """For each partition whose watermark is stalled or is far ahead, the partition that it waits for."""
        self.watermarks: Final[dict[int, int | None]] = {}
        """The watermark of each partition, as it was between two steps."""
        self.updates_results = False
        """Whether the windows have ``early="batch"``, so that no result waits for the watermark."""

        self._work = work
        self._late_total = 0
        self._late_by_partition: dict[int, LateRecords] = {}
        self._recent_buckets: deque[_Bucket] = deque(maxlen=int(RECENT_S / _BUCKET_S) + 1)

        # A *standstill* is the period for which a partition's watermark has had its current value.
        self._standstills: dict[int, _Standstill] = {}
        self._stalled: set[int] = set()
        """The partitions whose watermark is still stalled, although the ``idle`` timeout has passed."""
        self._input_awaited_at: dict[int, float] = {}
        """When each partition was last found to wait for a regrouped input."""
        # These partitions wait on purpose, for a slower partition or input.
        self._waiting_on_purpose: set[int] = set()
        self._has_warned_at_end = False
        self._counted_drains: set[int] = set()
        """The partitions that have finished ``until="drain"``, and whose unfired timers have already been
        counted.
        """

        # These are the source partitions that a warning has already named for holding a watermark back.
        self._holders_warned_of: set[str] = set()
        self._stall_warned_at = -math.inf
        self._unreported_late = LateRecords()
        """The late records that no warning has mentioned yet."""
        self._last_late: Item[Record] | None = None
        self._late_warned_at = -math.inf

    def note_watermarks(self, parts: Collection[PartitionState]) -> None:
        """Note the watermarks of the worker's partitions. No step may be running."""
        self._late_by_partition = {part.index: part.saved.late for part in parts if part.saved.late}
        self.watermarks.clear()
        self.watermarks.update(
            {part.index: None if part.watermark == NEVER else part.watermark for part in parts}
        )

    def status(self, now: float) -> TimeStatus:
        """Return the watermarks and the counts of late records that the worker reports to the brokers."""
        partitions = [
            PartitionTime(
                index,
                watermark,
                waiting_for=self.waiting_for.get(index),
                is_held_back=index in self._stalled and self._standstills[index].has_steady_input(now),
                late=self._late_by_partition.get(index) or LateRecords(),
                is_ahead=index in self._waiting_on_purpose,
            )
            for index, watermark in self.watermarks.items()
            if index < PARTITIONS_MAX  # The brokers reject a report with a higher index.
        ]

        recent = [bucket for bucket in self._recent_buckets if now - bucket.number * _BUCKET_S < RECENT_S]
        records = sum(bucket.records for bucket in recent)
        late = sum((bucket.late for bucket in recent), LateRecords())
        return TimeStatus(
            partitions,
            late=self._late_total,
            recent_records=records,
            # ``partly`` counts the records that have missed some of their hopping windows, but not all.
            recent_late=late.count + late.partly,
            recent=late,
        )

    # -- late records ----------------------------------------------------------------------------------------

    def note_committed(self, items: Sequence[Item[Record]], late: LateRecords, now: float) -> None:
        """Count the records among a transaction's items, of which ``late`` describes the late ones."""
        if late.count:
            self._last_late = next(item for item in reversed(items) if item.kind == "late")

        if not self._recent_buckets or self._recent_buckets[-1].number != now // _BUCKET_S:
            self._recent_buckets.append(_Bucket(int(now // _BUCKET_S), 0, LateRecords()))
        self._recent_buckets[-1].records += late.count + sum(
            [item.size for item in items if item.kind == "record"]
        )
        self._recent_buckets[-1].late += late
        self._unreported_late += late
        self._late_total += late.count
        if now >= self._late_warned_at + LATE_WARNING_S:
            self.warn_of_late_records(now)

    def warn_of_late_records(self, now: float) -> None:
        """Log the late records that no warning has mentioned yet, if there are any."""
        late = self._unreported_late
        losses = []
        if (item := self._last_late) is not None:
            copy = item.outputs[0]
            _, watermark = copy.headers[-1]  # ``Step.send_to_late_topic`` adds this header last.
            losses.append(
                f"{late.count} late {_records_have(late.count)} gone to the topic {copy.topic}. The last was "
                f"{place_of(item.record)}, when the watermark was {int(watermark or b'')}"
            )
        if late.partly:
            losses.append(f"{late.partly} {_records_have(late.partly)} missed some of their hopping windows")
        if losses:
            log.warning("group %s: %s. %s", self._work.group, ". ".join(losses), self._explain_late(late))
            self._unreported_late = LateRecords()
            self._last_late = None
            self._late_warned_at = now

    def _explain_late(self, late: LateRecords) -> str:
        """Return why records were late, and what to do about it."""
        if not late.by_ms:
            return "A drain had closed all windows: retry dead letters before you drain a pipeline"
        advice = f"They were {explain_lateness(late.by_ms, late.lateness_ms, late.has_idle)}"
        if self._work.regrouped:
            return f"{advice}; if a regrouping function writes earlier timestamps, pass it regroup(hold=...)"
        if self._follows_upstream:
            return f"{advice}; if the previous stage writes earlier timestamps, set its EventTime(hold=...)"
        return advice

    # -- stalls ----------------------------------------------------------------------------------------------

    def check_stalls(self, parts: Collection[PartitionState], now: float) -> None:
        """Update ``waiting_for``, and warn once of each partition that holds a watermark back.

        A *standstill* is the period for which a partition's watermark has had its current value. It matters
        only if the watermark is *awaited*: something waits for it, and only new records can move it.
        """
        previous = self._standstills
        self._standstills = {}
        self.waiting_for.clear()
        self._stalled.clear()
        self._waiting_on_purpose.clear()

        for part in parts:
            standstill = self._continue_standstill(part, previous.get(part.index), now)
            self._standstills[part.index] = standstill
            self._note_deliberate_wait(part, standstill, now)

            # With ``early="batch"``, no result waits for the watermark, so a stall costs only memory. Ignore
            # the stall unless records keep arriving.
            if self.updates_results and not standstill.has_steady_input(now):
                continue
            # After STALLED_S, the status shows what the partition waits for. A warning follows only once the
            # ``idle`` timeout has passed too, because that may still release the watermark.
            if now - standstill.since >= STALLED_S and self._is_awaited(part):
                self.waiting_for[part.index] = _holder_of(part)
                if now - standstill.since >= STALLED_S + part.idle_after_ms / 1000:
                    self._stalled.add(part.index)

        self._warn_of_new_holders(now)

    def _continue_standstill(
        self, part: PartitionState, standstill: _Standstill | None, now: float
    ) -> _Standstill:
        """Return the period for which the partition's watermark has had its value. It may begin now."""
        # This is the highest event time in the inputs that are being held back. If it rises, records keep
        # arriving.
        newest = self._newest_held_back(part)
        # Before a tumbling window, the watermark is meant to stand still while no window is open. If that
        # time counted, the first record after it would be reported as waiting.
        is_resting = self._work.silence_bound is not None and part.store.first_timer(FOREVER) is None
        if standstill is None or standstill.watermark != part.watermark or is_resting:
            standstill = _Standstill(part.watermark, now, newest)
        standstill.note_newest(newest, now)
        return standstill

    def _note_deliberate_wait(self, part: PartitionState, standstill: _Standstill, now: float) -> None:
        """If a partition waits on purpose for a slower partition or input, do not count that as a stall."""
        if part.waits_for_input:
            self._input_awaited_at[part.index] = now
        awaited_at = self._input_awaited_at.get(part.index, -math.inf)
        if part.waits_for_partition is not None or now - awaited_at < _AWAITED_S:
            standstill.since = now
            self._waiting_on_purpose.add(part.index)
            peer = (
                None
                if part.waits_for_partition is None
                else f"{self._work.source[0]}[{part.waits_for_partition}]"
            )
            self.waiting_for[part.index] = f"{peer or _holder_of(part)} to catch up"

    def _warn_of_new_holders(self, now: float) -> None:
        """Warn if a stalled watermark waits for a source partition that no warning has named yet."""
        holders = {self.waiting_for[index] for index in self._stalled}
        self._holders_warned_of &= holders
        if holders - self._holders_warned_of and now >= self._stall_warned_at + STALLED_S:
            self._holders_warned_of = holders
            self._stall_warned_at = now
            self._warn_of_stall(sorted(holders))

    @property
    def _follows_upstream(self) -> bool:
        time = self._work.config.event_time
        return time is not None and time.lateness_ms is None

    def _newest_held_back(self, part: PartitionState) -> int:
        """Return the highest event time in the inputs that another partition can hold back."""
        slowest = _slowest_input(part)
        held = (source for source in part.inputs if source is not slowest or source.clock.lateness_ms is None)
        return max((source.clock.newest for source in held), default=NEVER)

    def warn_of_timers_left(self, parts: Collection[PartitionState]) -> None:
        """Warn if timers are still pending at the end of a run with ``until="drain"``."""
        drained = [part for part in parts if part.is_drained and part.index not in self._counted_drains]
        self._counted_drains.update(part.index for part in drained)
        entries = (entry for part in drained for entry in part.store.entries.values())
        if unfired := sum(timer_of(entry) is not None for entry in entries):
            log.warning(
                "group %s: the drain has left %d %s unfired. So that periodic timers end, a timer that "
                "on_timer sets during a drain fires only if it is later than the previous one, and not later "
                "than the newest record. To finish a key's work, write all of its outputs in on_timer when "
                "state.watermark_ms is 2**62",
                self._work.group,
                unfired,
                "timer" if unfired == 1 else "timers",
            )

    def warn_of_missing_watermarks(self, parts: Collection[PartitionState]) -> None:
        """Warn once, at the end of a run, if records have come from upstream but no watermark has."""
        if self._has_warned_at_end or not (self._follows_upstream or self._work.regrouped):
            return
        waiting = [part for part in parts if part.watermark == NEVER < part.newest and self._is_awaited(part)]
        if waiting:
            self._has_warned_at_end = True
            log.warning(
                "group %s: the run has ended without closing a window or firing a timer in %s, because no "
                "watermark has come from %s: %s",
                self._work.group,
                some_of([f"partition {index}" for index in sorted(part.index for part in waiting)]),
                some_of(sorted({_holder_of(part) for part in waiting})),
                self._stall_advice(),
            )

    def warn_of_open_windows(self, parts: Collection[PartitionState], operator: Operator) -> None:
        """Say once, at the end of a run with ``until="end"``, how many windows have no final result yet."""
        if self._has_warned_at_end or self._work.drains:
            return
        if count := len({bounds for part in parts for bounds in operator.open_windows(part)}):
            self._has_warned_at_end = True
            log.warning(
                "group %s: the run has left %d %s open for later records; if none will come, run it with "
                "until='drain'",
                self._work.group,
                count,
                "window" if count == 1 else "windows",
            )

    def _is_awaited(self, part: PartitionState) -> bool:
        """Return whether something waits for the partition's watermark, and only new records can move it."""
        time = self._work.config.event_time
        if time is None or part.watermark == FOREVER:
            return False
        slowest = _slowest_input(part)
        if slowest.expects_more_records or (time.idle_ms is not None and not slowest.is_regrouped):
            return False
        if part.newest == NEVER < slowest.clock.limit and part.watermark == NEVER:
            # All sources are idle and have never had a record, so no results are waiting for the watermark.
            return False
        return time.forward or self._work.drains or part.store.first_timer(FOREVER) is not None

    def _stall_advice(self) -> str:
        if self._work.regrouped:
            return (
                "a quiet partition holds the pipeline back until EventTime(idle=...) has passed, or for ever "
                "without that setting; otherwise check that the earlier stages are working, that the "
                "partition's records have a valid time, and that no regrouping function writes later "
                "timestamps than it reads"
            )
        if not self._follows_upstream:
            return "set EventTime(idle=...) to continue without quiet partitions"
        return "run the previous stage with EventTime(forward=True), and " + (
            "drain it too" if self._work.drains else "give the first stage idle=... if partitions are quiet"
        )

    def _warn_of_stall(self, holders: Sequence[str]) -> None:
        log.warning(
            "group %s: timers and windows are waiting, because the time of %s has not advanced for "
            "%.0f s: %s",
            self._work.group,
            some_of(holders),
            STALLED_S,
            self._stall_advice(),
        )


def _records_have(count: int) -> str:
    return "record has" if count == 1 else "records have"


def _slowest_input(part: PartitionState) -> Input:
    return min(part.inputs, key=lambda source: source.clock.limit)


def _holder_of(part: PartitionState) -> str:
    source = _slowest_input(part)
    if (upstream := source.clock.upstream) is None:
        return f"{source.place.topic}[{part.index}]"
    _, index = upstream.slowest
    if upstream.source is None:
        return f"partition {index} of the stage before {source.place.topic}"
    return f"{upstream.source}[{index}]"
