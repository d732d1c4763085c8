"""Calls the user's function for one record or timer with state, without changing that state."""

from __future__ import annotations

from operator import index
from typing import Any, Final

import msgspec

from raftlog.client.processing.calls import Calls
from raftlog.client.processing.item import TIMER_OFFSET
from raftlog.client.processing.partition_state import Input, PartitionState
from raftlog.client.processing.state_topic import StateTopic
from raftlog.client.processing.work import Output, Work
from raftlog.errors import InvalidRecord, RecordTooLarge
from raftlog.record.types import Record
from raftlog.stateful import FOREVER, KeyState

AHEAD_MS: Final = 60_000
"""A time further ahead of the worker's clock is invalid, because it would make all other records late."""
RECORD_OVERHEAD_BYTES: Final = 128
"""An upper bound on what a record batch adds to the key and value of a single record."""


class Effect(list[Output]):
    """The outputs of a call, together with the entry that its key has afterwards."""

    __slots__ = ("entry", "new_timer")
    entry: bytes | None
    new_timer: int | None
    """The entry's timer, if the call has changed it."""


def timer_record(part: PartitionState, at: int, key: bytes) -> Record:
    """Return the record that stands for a key's timer. Its value is the key's value."""
    _, space, value = part.entries[key].partition(b" ")
    return Record(part.inputs[0].place.topic, part.index, TIMER_OFFSET, at, key, value if space else None)


class StateCall:
    """Makes the calls of one worker with state or event time. Its methods run on the function's thread."""

    def __init__(self, work: Work, calls: Calls, topic: StateTopic) -> None:
        self._calls = calls
        self._converter = calls.converter
        self._topic = topic
        self._state = work.config.state
        self._event_time = work.config.event_time
        self._time_max = FOREVER - 1
        self._bytes_max = 0

    def update_limits(self, now_ms: int) -> None:
        """Take note of the worker's clock, and of the current size limit of the state topic."""
        self._bytes_max = self._topic.record_bytes_max - RECORD_OVERHEAD_BYTES
        if self._event_time is not None and self._event_time.lateness_ms is not None:
            self._time_max = now_ms + AHEAD_MS

    def time_of(self, record: Record) -> int:
        """Return a record's event time. This may run user code."""
        extract = None if self._event_time is None else self._event_time.timestamp
        return record.timestamp_ms if extract is None else index(extract(self._converter.input_of(record)))

    def time_error(self, at: int) -> InvalidRecord | None:
        """Return the reason why no record can have this time, or None if the time is valid."""
        if 0 <= at <= self._time_max:
            return None
        problem = "is negative" if at < 0 else "is more than a minute ahead of the worker's clock"
        return InvalidRecord(f"the record's time {at} {problem}")

    @staticmethod
    def is_late(part: PartitionState, source: Input, at: int) -> bool:
        """Return whether a record of this time comes too late to be passed to the function."""
        return at < source.watermark or at < part.watermark

    def call(self, part: PartitionState, record: Record, at: int) -> Effect:
        """Call the function on a decoded copy of the key's state, for a record with this event time."""
        is_timer, config = record.offset == TIMER_OFFSET, self._state
        if at != record.timestamp_ms:
            record = msgspec.structs.replace(record, timestamp_ms=at)
        if config is None:
            made = None if is_timer else self._calls.caller.function(self._converter.input_of(record))
            effect = self._effect_of(made, record)
            effect.entry = effect.new_timer = None
            return effect
        key = record.key or b""
        value = old_timer = None
        if (old := part.entries.get(key)) is not None:
            digits, space, data = old.partition(b" ")
            value = config.serde.deserialize(data) if space else None
            old_timer = int(digits) if digits and not is_timer else None
        state = KeyState(value, old_timer, part.watermark)
        if not is_timer:
            made = self._calls.caller.function(self._converter.input_of(record), state)
        elif config.on_timer is not None:
            made = config.on_timer(key, state)
        else:
            made = state.value = None
        effect = self._effect_of(made, record)
        timer, effect.new_timer = state.timer_ms, None
        if timer is not None and timer != old_timer:
            # A timer at the watermark fires only at the next advance, so timers cannot loop.
            timer = effect.new_timer = min(max(index(timer), part.watermark, 0), FOREVER)
        entry = b"" if timer is None else b"%d" % timer
        if state.value is not None:
            entry += b" " + config.serde.serialize(state.value)
        if len(entry) + len(key) > self._bytes_max:
            raise RecordTooLarge(
                f"the key and its state have {len(entry) + len(key)} bytes, but the limit is "
                f"{self._bytes_max}",
                hint="keep less for each key, or raise max_message_bytes of the state topic",
            )
        effect.entry = entry or None
        return effect

    def _effect_of(self, made: Any, record: Record) -> Effect:
        if made is None:
            return Effect()
        outputs = self._converter.outputs_of(made, record)
        if self._event_time is None:
            return Effect(outputs)
        at = record.timestamp_ms
        return Effect(
            Output(each.value, each.key, each.topic, each.headers, each.partition, at)
            if each.timestamp_ms is None
            else each
            for each in outputs
        )

    def checked(self, effect: Effect, _record: Record) -> list[Output]:
        """Return the effect if the log will accept its outputs. See :meth:`OutputCheck.checked`."""
        return self._calls.check.checked(effect) if effect else effect
