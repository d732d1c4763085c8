"""Applies records and timers to keyed state. A *step* makes the calls whose results one transaction holds.

:meth:`Step.run` runs on the thread of the user's function, and has the partitions to itself meanwhile. The
watermark advances record by record, so the results do not depend on where one step ends and the next begins.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Mapping
from operator import index
from typing import Any, Final, TypeAlias

import msgspec

from raftlog.client.processing.calls import Calls, broken_function_error
from raftlog.client.processing.output import InvalidReturnValue, is_exit_request, outputs_of
from raftlog.client.processing.partition_state import WATERMARK_HEADER, Forwarded, Input, PartitionState
from raftlog.client.processing.state_topic import StateTopic
from raftlog.client.processing.transformer import Item
from raftlog.client.processing.work import Output, Work
from raftlog.errors import InvalidRecord, RecordTooLarge
from raftlog.record.types import Record
from raftlog.stateful import FOREVER, NEVER, KeyState

AHEAD_MS: Final = 60_000
"""A time further ahead of the worker's clock is invalid, because it would make all other records late."""
RECORD_OVERHEAD_BYTES: Final = 128
"""An upper bound on what a record batch adds to the key and value of a single record."""
TIMER_OFFSET: Final = -1
"""The offset of the record that stands for a timer, in an item and in a dead letter."""

CallId: TypeAlias = tuple[object, ...]


def call_id(record: Record) -> CallId:
    """Return what identifies the call for a record or a timer, when its step is computed again."""
    if record.offset == TIMER_OFFSET:
        return record.partition, record.key, record.timestamp_ms
    return record.topic, record.partition, record.offset


def _expire(_key: bytes, state: KeyState) -> None:
    state.value = None


class Step:
    """One step over some partitions.

    Args:
        work: the arguments of ``log.process``.
        calls: has the user's function, and builds dead letters.
        topic: the state topic.
        partitions: the partitions that have work.
        now_ms: the worker's clock.
        rejected: the calls whose outputs the log has rejected, with the errors. They become dead letters.
        failures: the number of consecutive calls that have failed before this step.
    """

    def __init__(
        self,
        work: Work,
        calls: Calls,
        topic: StateTopic,
        partitions: Iterable[PartitionState],
        now_ms: int,
        rejected: Mapping[CallId, BaseException],
        failures: int,
    ) -> None:
        config = self._config = work.config
        self.items: Final[dict[PartitionState, list[Item[Record]]]] = {each: [] for each in partitions}
        self.failures = failures
        self.is_cut_short = False
        """Set by the event loop, to make a slow step commit what it has."""
        self._group = work.group
        self._function = calls.caller.function
        self._transformer = calls.transformer
        self._late_topic = topic.late_name
        self._bytes_max = topic.record_bytes_max - RECORD_OVERHEAD_BYTES
        self._rejected = rejected
        self._state = config.state
        self._event_time = time = config.event_time
        self._lateness_ms = None if time is None else time.lateness_ms
        self._time_max = FOREVER - 1 if self._lateness_ms is None else now_ms + AHEAD_MS
        self._left = deque(self.items)
        self._room = config.batch_records
        self._attempts = 0
        """The number of times that the current call has failed."""

    def run(self) -> int:
        """Make calls until the step is complete, and return 0. If a call must be retried after a backoff,
        return its number of attempts instead. Calling this method again then continues the step.
        """
        while self._left:
            part = self._left[0]
            items, inputs = self.items[part], part.inputs
            while self._attempts or (self._room > 0 and not self.is_cut_short):
                if (timer := part.due_timer()) is not None:
                    item = self._fire(part, *timer)
                elif len(inputs) == 1 and inputs[0].waiting:
                    item = self._consume(part, inputs[0])
                elif part.has_next_record():
                    item = self._consume(part, min((each for each in inputs if each.waiting), key=self._age))
                else:
                    break
                if item is not None:
                    items.append(item)
                    self._room -= 1
                elif self._attempts:
                    return self._attempts
            self._left.popleft()
        return 0

    # -- records ---------------------------------------------------------------------------------------------

    def _consume(self, part: PartitionState, source: Input) -> Item[Record] | None:
        """Process an input's first record. Return None if it stays there, for due timers or for a retry."""
        record = source.waiting[0]
        item = Item(record)
        if record.headers and record.headers[0][0] == WATERMARK_HEADER:
            self._accept_watermarks(part, source, item)
        elif record.key is None and self._state is not None:
            self._transformer.make_dead_letter(item, InvalidRecord("a record needs a key to have state"), 1)
        elif self._event_time is None:
            self._call(part, item, self._function, record)
        elif not isinstance(at := self._time_of(source), int):
            self._fail(item, at, 1)
        elif not 0 <= at <= self._time_max:
            problem = "is negative" if at < 0 else "is more than a minute ahead of the worker's clock"
            self._transformer.make_dead_letter(item, InvalidRecord(f"the record's time {at} {problem}"), 1)
        elif at < source.watermark or at < part.watermark:
            self._set_aside(item)
        else:
            if self._lateness_ms is not None and at - self._lateness_ms > source.watermark:
                source.watermark, source.is_ignored = at - self._lateness_ms, False
                part.follow_inputs()
                if part.due_timer() is not None:
                    return None
            timed = record if at == record.timestamp_ms else msgspec.structs.replace(record, timestamp_ms=at)
            self._call(part, item, self._function, timed)
        if self._attempts:
            return None
        source.offset, source.first_time = source.waiting.popleft().offset + 1, None
        return item

    def _time_of(self, source: Input) -> int | BaseException:
        """Return the time of an input's first record, or the error that extracting it has raised."""
        extract = None if self._event_time is None else self._event_time.timestamp
        if extract is None:
            return source.waiting[0].timestamp_ms
        if source.first_time is None:
            try:
                source.first_time = index(extract(source.waiting[0]))
            except Exception as error:  # noqa: BLE001  the error goes into the record's dead letter
                source.first_time = error
        return source.first_time

    def _age(self, source: Input) -> int:
        """Return the key by which a join orders its inputs. Records without a time come first."""
        headers = source.waiting[0].headers
        at = NEVER if headers and headers[0][0] == WATERMARK_HEADER else self._time_of(source)
        return at if isinstance(at, int) else NEVER

    def _accept_watermarks(self, part: PartitionState, source: Input, item: Item[Record]) -> None:
        item.kind = "watermark"
        if self._event_time is not None and self._lateness_ms is None:
            try:
                source.accept_forwarded(msgspec.json.decode(item.record.headers[0][1] or b"", type=Forwarded))
            except msgspec.DecodeError as error:
                self._transformer.make_dead_letter(item, error, 1)
            part.follow_inputs()

    def _set_aside(self, item: Item[Record]) -> None:
        """Send a late record, unchanged, to the topic for late records."""
        record = item.record
        if (error := self._rejected.get(call_id(record))) is not None:
            self._transformer.make_dead_letter(item, error, 1)
        else:
            item.kind = "late"
            item.outputs = [
                Output(record.value, record.key, self._late_topic, record.headers, None, record.timestamp_ms)
            ]

    # -- timers ----------------------------------------------------------------------------------------------

    def _fire(self, part: PartitionState, at: int, key: bytes) -> Item[Record] | None:
        """Fire a timer, and return its item, or None if the call must be retried."""
        _, space, value = part.entries[key].partition(b" ")
        record = Record(
            part.inputs[0].place.topic, part.index, TIMER_OFFSET, at, key, value if space else None
        )
        item = Item(record, kind="timer")
        self._call(part, item, (self._state and self._state.on_timer) or _expire, record)
        if item.is_dead or self._state is None:
            part.put(key, space + value or None, None)  # only the timer is cleared
        return None if self._attempts else item

    # -- calls -----------------------------------------------------------------------------------------------

    def _call(
        self, part: PartitionState, item: Item[Record], function: Callable[..., Any], record: Record
    ) -> None:
        """Make one attempt at a call. Afterwards, ``_attempts`` is 0 unless the call must be retried."""
        if self._rejected and (rejection := self._rejected.get(call_id(record))) is not None:
            self._transformer.make_dead_letter(item, rejection, 1)
            return
        try:
            if self._state is not None:
                outputs = self._call_with_state(part, function, record)
            else:
                outputs = [] if item.kind == "timer" else outputs_of(function(record), record)
        except InvalidReturnValue as error:
            raise self._transformer.invalid_return_error(record, str(error)) from None
        except BaseException as error:
            if is_exit_request(error):
                raise
            self._attempts += 1
            if self._attempts > self._config.retries:
                attempts, self._attempts = self._attempts, 0
                self._fail(item, error, attempts)
            return
        self._attempts = self.failures = 0
        if outputs:
            self._transformer.check(record, outputs)
            item.outputs = outputs if self._event_time is None else _at_time(outputs, record.timestamp_ms)

    def _call_with_state(
        self, part: PartitionState, function: Callable[..., Any], record: Record
    ) -> list[Output]:
        """Call the function on a decoded copy of the key's state, and store the copy unless that fails."""
        assert self._state is not None, "the caller has checked that there is state"
        key, serde, is_timer = record.key or b"", self._state.serde, record.offset == TIMER_OFFSET
        old = part.entries.get(key)
        value = old_timer = None
        if old is not None:
            digits, space, data = old.partition(b" ")
            value = serde.deserialize(data) if space else None
            old_timer = int(digits) if digits and not is_timer else None
        state = KeyState(value, old_timer, part.watermark)
        made = function(key if is_timer else record, state)
        outputs = [] if made is None else outputs_of(made, record)
        timer, new_timer = state.timer_ms, None
        if timer is not None and timer != old_timer:
            # A timer at the watermark fires only at the next advance, so timers cannot loop.
            timer = new_timer = min(max(index(timer), part.watermark, 0), FOREVER)
        entry = b"" if timer is None else b"%d" % timer
        if state.value is not None:
            entry += b" " + serde.serialize(state.value)
        if len(entry) + len(key) > self._bytes_max:
            raise RecordTooLarge(
                f"the key and its state have {len(entry) + len(key)} bytes, but the limit is "
                f"{self._bytes_max}",
                hint="keep less for each key, or raise max_message_bytes of the state topic",
            )
        if (entry or None) != old:
            part.put(key, entry or None, new_timer)
        return outputs

    def _fail(self, item: Item[Record], error: BaseException, attempts: int) -> None:
        self.failures += 1
        if self.failures == self._config.failures_max:
            raise broken_function_error(self._group, self.failures, item, error) from error
        self._transformer.make_dead_letter(item, error, attempts)


def _at_time(outputs: list[Output], at: int) -> list[Output]:
    """Give this timestamp to the outputs that have none."""
    return [
        Output(each.value, each.key, each.topic, each.headers, each.partition, at)
        if each.timestamp_ms is None
        else each
        for each in outputs
    ]
