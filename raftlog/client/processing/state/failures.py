"""Finds out what becomes of a call with state that has failed, while its step is paused.

The failed call is retried, and later records and timers serve as witnesses, all on the state as it is. Only
the failed call's own success is applied afterwards. The outputs and the state changes of witnesses are
discarded, because they have not seen the effects of the records before them.
"""

from __future__ import annotations

from collections.abc import Hashable, Iterator, Mapping
from typing import Any, Final

from raftlog.client.processing.calls import Calls
from raftlog.client.processing.item import TIMER_OFFSET, Item
from raftlog.client.processing.output_check import Inconclusive
from raftlog.client.processing.state.call import StateCall
from raftlog.client.processing.state.layout import is_watermark
from raftlog.client.processing.state.operator import Effect
from raftlog.client.processing.state.partition import PartitionState
from raftlog.client.processing.state.values import NeedsNewFormat
from raftlog.client.processing.state.verdicts import Verdicts, call_id
from raftlog.client.processing.trials import Trials
from raftlog.config import FAILURES_MAX
from raftlog.record.types import Record
from raftlog.stateful import FOREVER


class StateFailures:
    """The failed call of one worker with state.

    Args:
        calls: retries the call, and makes the trials.
        call: calls the operator.
        parts: the partitions that the worker owns, by index.
    """

    def __init__(self, calls: Calls, call: StateCall, parts: Mapping[int, PartitionState]) -> None:
        self.verdicts: Final = Verdicts()
        self._config = call.work.config
        self._calls = calls
        self._call = call
        self._parts = parts
        self._trials = Trials(calls)
        self._failed: Item[Record] | None = None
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
        self._failed, bad_trials = None, self._trials.verdicts()
        for item in (*bad_trials.values(), *([] if failed.is_discarded else [failed])):
            if (part := self._parts.get(item.record.partition)) is not None:
                self.verdicts.add_provisional(part, item)
        bad_trials.clear()
        return False

    def give_up(self, partition: int | None = None) -> None:
        """Forget what concerns a partition that was revoked. Without one, prepare for a rollback."""
        if self._failed is not None:
            self._calls.discard([self._failed])  # its trials may concern any partition
        if partition is None:
            self.verdicts.note_rollback()
        else:
            self.verdicts.note_revoked(partition)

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
        is_fixed = self._call.operator.has_fixed_timers
        for part in self._nearest_first(failed):
            for at, address in part.store.timers(FOREVER if is_fixed else part.watermark):
                record = self._call.timer_record(part, at, address)
                if (identity := call_id(record)) != call_id(failed) and identity not in self._trials.current:
                    yield identity, Item(self._call.with_value(part, record), kind="timer")

    def _later_records(self, failed: Record) -> Iterator[tuple[Hashable, Item[Any]]]:
        needs_key = self._config.state is not None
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
        part, call, at = self._parts.get(record.partition), self._call, record.timestamp_ms
        if part is None:
            raise Inconclusive
        if record.offset != TIMER_OFFSET and self._config.event_time is not None:
            at = call.time_of(record)
            if call.time_error(at) is not None:
                raise Inconclusive
        try:
            effect = call.call(part, record, at)
        except NeedsNewFormat:  # the step stops the worker when it makes this call
            raise Inconclusive from None
        if not effect.ran_user_code:
            raise Inconclusive
        return effect
