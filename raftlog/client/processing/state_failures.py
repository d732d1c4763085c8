"""Finds out what becomes of a call with state that has failed, while its step is paused.

The failed call is retried, and later records and timers serve as witnesses, all on the state as it is. Only
the failed call's own success is applied afterwards. The outputs and the state changes of witnesses are
discarded, because they have not seen the effects of the records before them.
"""

from __future__ import annotations

from collections.abc import Hashable, Iterator, Mapping, Sequence
from typing import Any, Final

from raftlog.client.processing.calls import Calls
from raftlog.client.processing.item import TIMER_OFFSET, Item
from raftlog.client.processing.output_check import Inconclusive
from raftlog.client.processing.partition_state import PartitionState, is_watermark
from raftlog.client.processing.state_call import Effect, StateCall, timer_record
from raftlog.client.processing.trials import Trials
from raftlog.client.processing.work import Work
from raftlog.config import FAILURES_MAX
from raftlog.record.types import Record

_ANY_ENTRY: Final = object()


def call_id(record: Record) -> tuple[object, ...]:
    """Return what identifies the call for a record or a timer."""
    if record.offset == TIMER_OFFSET:
        return record.partition, record.key, record.timestamp_ms
    return record.partition, record.topic, record.offset


class StateFailures:
    """The failed call of one worker with state, and the outcomes that a later step will need.

    Args:
        work: the arguments of ``log.process``.
        calls: retries the call, and makes the trials.
        call: calls the user's function.
        parts: the partitions that the worker owns, by index.
    """

    def __init__(
        self, work: Work, calls: Calls, call: StateCall, parts: Mapping[int, PartitionState]
    ) -> None:
        self._work = work
        self._calls = calls
        self._call = call
        self._parts = parts
        self._trials = Trials(calls)
        self._failed: Item[Record] | None = None
        self._outcomes: dict[Any, tuple[object, Item[Record]]] = {}
        """The outcomes of calls, each with the entry of its key for which it holds."""
        self.has_outcomes = False
        calls.replacement = self._try, call.checked

    def begin(self, item: Item[Record]) -> None:
        """Note that a step has paused at this call, which is then passed to the failure policy."""
        self._failed = item

    def is_open(self) -> bool:
        """Return whether the outcome of the failed call is still unknown. Otherwise the step may continue."""
        failed = self._failed
        if failed is None:
            return False
        if not (failed.is_done or failed.is_discarded) or self._calls.running:
            return True
        self._failed, verdicts = None, self._trials.verdicts()
        for item in (*verdicts.values(), *([] if failed.is_discarded else [failed])):
            if (part := self._parts.get(item.record.partition)) is not None:
                self._outcomes[call_id(item.record)] = part.entries.get(item.record.key or b""), item
        verdicts.clear()
        self.has_outcomes = bool(self._outcomes)
        return False

    def outcome_of(self, part: PartitionState, record: Record) -> Item[Record] | None:
        """Return the finished item of an earlier call for this record, unless its key has changed since."""
        entry, item = self._outcomes.get(call_id(record), (None, None))
        return item if entry is _ANY_ENTRY or entry == part.entries.get(record.key or b"") else None

    def note_rejected(self, item: Item[Record]) -> None:
        """Remember, for the repetition of its step, that an item's outputs were rejected."""
        self._outcomes[call_id(item.record)] = _ANY_ENTRY, item
        self.has_outcomes = True

    def note_committed(self, items: Sequence[Item[Record]]) -> None:
        """Forget the outcomes of these calls."""
        for item in items if self._outcomes else ():
            self._outcomes.pop(call_id(item.record), None)
        self.has_outcomes = bool(self._outcomes)

    def give_up(self, partition: int | None = None) -> None:
        """Forget what concerns a partition that was revoked. Without one, prepare for a rollback."""
        if self._failed is not None:
            self._calls.discard([self._failed])  # its trials may concern any partition
        self._outcomes = {
            identity: each
            for identity, each in self._outcomes.items()
            if (each[1].is_dead if partition is None else identity[0] != partition)
        }

    # -- trials ----------------------------------------------------------------------------------------------

    def lacks_trials(self) -> bool:
        """Submit trials if the failure policy wants some, and return whether more records must be polled."""
        if self._failed is None or not self._trials.are_wanted:
            return False
        is_timer = self._failed.kind == "timer"
        if is_timer and self._trials.submit(self._later_timers(self._failed.record)):
            return False
        # Records do not show that on_timer works. They only decide about as few timers as may fail in a row
        # without suggesting a broken function.
        if is_timer and sum(item.kind == "timer" for item in self._calls.policy.suspects) >= FAILURES_MAX:
            return False
        return not self._trials.submit(self._later_records(self._failed.record))

    def _nearest_first(self, failed: Record) -> list[PartitionState]:
        return sorted(self._parts.values(), key=lambda part: part.index != failed.partition)

    def _later_timers(self, failed: Record) -> Iterator[tuple[Hashable, Item[Any]]]:
        for part in self._nearest_first(failed):
            for at, key in part.due_timers():
                if call_id(record := timer_record(part, at, key)) != call_id(failed):
                    yield call_id(record), Item(record, kind="timer")

    def _later_records(self, failed: Record) -> Iterator[tuple[Hashable, Item[Any]]]:
        needs_key = self._work.config.state is not None
        for part in self._nearest_first(failed):
            for record in (each for source in part.inputs for each in source.waiting):
                if (
                    record is not failed
                    and not is_watermark(record)
                    and not (needs_key and record.key is None)
                ):
                    yield call_id(record), Item(record)

    def _try(self, record: Record) -> Effect:
        """Make a call without applying its effect. This runs on the function's thread."""
        part, call = self._parts.get(record.partition), self._call
        if part is None:
            raise Inconclusive
        if record.offset == TIMER_OFFSET or self._work.config.event_time is None:
            return call.call(part, record, record.timestamp_ms)
        at, source = call.time_of(record), part.inputs[self._work.source.index(record.topic)]
        if call.time_error(at) is not None or call.is_late(part, source, at):
            raise Inconclusive
        return call.call(part, record, at)
