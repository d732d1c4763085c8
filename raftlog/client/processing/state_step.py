"""Applies records and timers to keyed state. A *step* makes the calls whose results one transaction holds.

:meth:`Step.run` runs on the thread of the user's function, and has the partitions to itself meanwhile. The
watermark advances record by record, so the results do not depend on where one step ends and the next begins.
A step pauses at a call that fails, and ``state_failures`` finds out what becomes of that call.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable
from typing import Any, Final

import msgspec

from raftlog.client.processing.call_watch import CallWatch
from raftlog.client.processing.calls import Calls
from raftlog.client.processing.item import Item
from raftlog.client.processing.partition_state import (
    Forwarded,
    Input,
    PartitionState,
    is_watermark,
)
from raftlog.client.processing.runner import Convert, Raised, unconverted
from raftlog.client.processing.state_call import Effect, StateCall, timer_record
from raftlog.client.processing.state_failures import StateFailures
from raftlog.client.processing.work import Output, Work
from raftlog.errors import InvalidRecord
from raftlog.record.types import Record
from raftlog.stateful import NEVER


class _Paused(Exception):
    """Unwinds :meth:`Step.run` when a call has failed or was abandoned."""


class Step:
    """One step over some partitions.

    Args:
        work: the arguments of ``log.process``.
        calls: builds dead letters.
        call: calls the user's function.
        failures: knows the outcomes of calls that have failed before.
        late_topic: the topic for late records.
        partitions: the partitions that have work.
    """

    def __init__(
        self,
        work: Work,
        calls: Calls,
        call: StateCall,
        failures: StateFailures,
        late_topic: str,
        partitions: Iterable[PartitionState],
    ) -> None:
        config = work.config
        self.items: Final[dict[PartitionState, list[Item[Record]]]] = {each: [] for each in partitions}
        self.is_cut_short = False
        """Set by the event loop, to make a slow step commit what it has."""
        self.current: Item[Record]
        """The item of the latest call."""
        self.failure: Raised | None = None
        """The failure at which the latest run has paused."""
        self.successes = 0
        """The number of calls that have succeeded in the latest run."""
        self._report = calls.report
        self._state_call = call
        self._failures = failures
        self._late_topic = late_topic
        self._has_state = config.state is not None
        self._runs_timers = config.state is not None and config.state.on_timer is not None
        self._event_time = time = config.event_time
        self._lateness_ms = None if time is None else time.lateness_ms
        self._extracts_time = time is not None and time.timestamp is not None
        self._left = deque(self.items)
        self._room = config.batch_records
        self._permits = 0
        self._watch: CallWatch

    @property
    def is_complete(self) -> bool:
        """Whether another run would make no call."""
        return not self._left or self._room <= 0 or self.is_cut_short

    def run(self, watch: CallWatch, permits: int) -> None:
        """Make up to this many calls, until the step is complete or a call fails. Another run continues."""
        self._watch, self._permits, self.failure, self.successes = watch, permits, None, 0
        try:
            while self._left and self._run_partition(self._left[0]):
                self._left.popleft()
        except _Paused:
            pass

    def _run_partition(self, part: PartitionState) -> bool:
        """Process a partition's timers and records, and return whether none are left."""
        items, inputs = self.items[part], part.inputs
        while self._room > 0 and self.successes < self._permits and not self.is_cut_short:
            item: Item[Record] | None
            if (timer := part.due_timer()) is not None:
                item = self._fire(part, *timer)
            elif len(inputs) == 1 and inputs[0].waiting:
                item = self._consume(part, inputs[0])
            elif part.has_next_record():
                item = self._consume(part, min((each for each in inputs if each.waiting), key=self._age))
            else:
                return True
            if item is not None:
                items.append(item)
                self._room -= 1
        return False

    # -- records ---------------------------------------------------------------------------------------------

    def _consume(self, part: PartitionState, source: Input) -> Item[Record] | None:
        """Process an input's first record. Return None if it stays there, because timers are due first."""
        record = source.waiting[0]
        item = Item(record)
        if record.headers and is_watermark(record):
            self._accept_watermarks(part, source, item)
        elif record.key is None and self._has_state:
            self._report.make_dead_letter(item, InvalidRecord("a record needs a key to have state"), 1)
        elif self._event_time is None:
            self._call(part, item, record.timestamp_ms)
        elif not isinstance(at := self._time_of(source), int):
            if not self._adopt_verdict(part, item):
                source.first_time = None
                self.current, self.failure = item, at
                raise _Paused
        elif (error := self._state_call.time_error(at)) is not None:
            self._report.make_dead_letter(item, error, 1)
        elif self._state_call.is_late(part, source, at):
            self._set_aside(part, item)
        else:
            if self._lateness_ms is not None and at - self._lateness_ms > source.watermark:
                source.watermark, source.is_ignored = at - self._lateness_ms, False
                part.follow_inputs()
                if part.due_timer() is not None:
                    return None
            self._call(part, item, at)
        source.waiting.popleft()
        source.first_time = None
        if source.retried:
            source.retried -= 1
        else:
            source.offset = record.offset + 1
        return item

    def _time_of(self, source: Input) -> int | Raised:
        """Return the time of an input's first record, or the failure to extract it."""
        if not self._extracts_time:
            return source.waiting[0].timestamp_ms
        if (at := source.first_time) is None:
            at = source.first_time = self._run(self._state_call.time_of, Item(source.waiting[0]), unconverted)
        return at

    def _age(self, source: Input) -> int:
        """Return the key by which a join orders its inputs. Records without a time come first."""
        at = NEVER if is_watermark(source.waiting[0]) else self._time_of(source)
        return at if isinstance(at, int) else NEVER

    def _accept_watermarks(self, part: PartitionState, source: Input, item: Item[Record]) -> None:
        item.kind = "watermark"
        if self._event_time is not None and self._lateness_ms is None:
            try:
                source.accept_forwarded(msgspec.json.decode(item.record.headers[0][1] or b"", type=Forwarded))
            except msgspec.DecodeError as error:
                self._report.make_dead_letter(item, error, 1)
            part.follow_inputs()

    def _set_aside(self, part: PartitionState, item: Item[Record]) -> None:
        """Send a late record, unchanged, to the topic for late records."""
        if not self._adopt_verdict(part, item):
            record, item.kind = item.record, "late"
            item.outputs = [
                Output(record.value, record.key, self._late_topic, record.headers, None, record.timestamp_ms)
            ]

    # -- timers ----------------------------------------------------------------------------------------------

    def _fire(self, part: PartitionState, at: int, key: bytes) -> Item[Record]:
        item = Item(timer_record(part, at, key), kind="timer")
        self._call(part, item, at)
        if item.is_dead or not self._has_state:
            _, space, value = part.entries[key].partition(b" ")
            part.put(key, space + value or None, None)  # only the timer is cleared
        return item

    # -- calls -----------------------------------------------------------------------------------------------

    def _adopt_verdict(self, part: PartitionState, item: Item[Record]) -> bool:
        """Make the item a dead letter if its call was judged to be bad, and return whether it was."""
        known = self._failures.outcome_of(part, item.record)
        if known is not None and known.is_dead:
            item.adopt_verdict(known)
        return item.is_dead

    def _call(self, part: PartitionState, item: Item[Record], at: int) -> None:
        """Call the function, unless the outcome of this call is known, and apply its effect."""
        call, effect = self._state_call, None
        if self._failures.has_outcomes and (known := self._failures.outcome_of(part, item.record)):
            if known.is_dead:
                item.adopt_verdict(known)
                return
            effect = known.outputs
        if effect is None:
            effect = self._run(lambda record: call.call(part, record, at), item, call.checked)
            if type(effect) is Raised:
                self.failure = effect
                raise _Paused
            # A timer that merely deletes its key runs no user code, and says nothing about the function.
            self.successes += item.kind == "record" or self._runs_timers
        assert isinstance(effect, Effect), "every call with state returns an Effect"
        if effect:
            item.outputs = effect
        if self._has_state and effect.entry != part.entries.get(key := item.record.key or b""):
            part.put(key, effect.entry, effect.new_timer)

    def _run(self, function: Callable[[Record], Any], item: Item[Record], convert: Convert) -> Any:
        self.current = item
        # The call may be abandoned, and a later run may continue the step while this thread still hangs. The
        # thread must not touch the step after that.
        if (result := self._watch.call(function, item.record, convert)) is None:
            raise _Paused
        return result
