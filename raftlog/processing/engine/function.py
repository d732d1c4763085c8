"""The operators that call the user's function, with or without state."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from operator import index
from typing import TYPE_CHECKING, Any, Final

from raftlog.client.work.work import Work
from raftlog.model.state_records import NO_STATE as NO_STATE
from raftlog.model.stateful import FOREVER, NEVER, KeyState, State
from raftlog.processing.calling.regroup_functions import CopyRecord
from raftlog.processing.engine.copying import copy_run
from raftlog.processing.engine.operator import LATE, Effect, Operator, Scope
from raftlog.processing.event_time.partition import PartitionState
from raftlog.processing.stored_state import values
from raftlog.processing.stored_state.layout import KEY_PREFIX, MAIN
from raftlog.record.fields import Field
from raftlog.record.types import Record

if TYPE_CHECKING:
    from raftlog.processing.engine.step import Step

FUNCTION: Final = "function"
"""The identity of a user's function with state. raftlog cannot tell one such function from another."""


class PlainFunction(Operator):
    """Calls a function that has event time but no state.

    Args:
        skips_late: whether a late record goes to the topic for late records instead of to the function.
    """

    identity = NO_STATE
    advances_first = True
    timers_have_outputs = False

    def __init__(self, function: Callable[..., Any], *, skips_late: bool) -> None:
        self._function = function
        self._skips_late = skips_late

    def on_record(self, scope: Scope, record: Record) -> Any:
        """Call the function, unless the record is late."""
        if type(self._function) is CopyRecord:
            return self._function(record, scope.deserialized)
        if self._skips_late and scope.part.is_late(record, record.timestamp_ms):
            return LATE
        return self._function(scope.deserialized(record))

    @property
    def run_fields(self) -> Sequence[Field] | None:
        """The fields of the new key, if the function is a ``regroup`` by fields."""
        if isinstance(self._function, CopyRecord) and self._function.fields:
            return self._function.fields
        return None

    def consume_run(self, step: Step, part: PartitionState) -> bool:
        """Rekey a run of records for a ``regroup`` by fields."""
        run = step.next_run(part)
        return run is not None and copy_run(step, part, run, len(run.fields))

    def on_timer(self, scope: Scope, slot: bytes, at: int) -> None:
        """Ignore a timer that an earlier function with state has left."""
        scope.ran_user_code = False

    def adopts(self, value: bytes) -> bool:
        """Return True, because the function reads no values."""
        return True


class KeyedFunction(Operator):
    """Calls a function with a :class:`KeyState`, which is a decoded copy of the key's main entry.

    Args:
        function: the user's function.
        state: the setting ``state``.
        skips_late: as in :class:`PlainFunction`.
    """

    identity = FUNCTION
    advances_first = True

    def __init__(self, function: Callable[..., Any], state: State, *, skips_late: bool) -> None:
        self.timers_have_outputs = state.on_timer is not None
        self._function = function
        self._on_timer = state.on_timer
        serde = values.serde_for(state.serde)
        self._encode = serde.serialize
        self._decode = serde.deserialize
        self._skips_late = skips_late

    def on_record(self, scope: Scope, record: Record) -> Any:
        """Call the function, unless the record is late, and store the state that it leaves.

        The function may be a generator, so its outputs are collected before its state is read back and
        stored.
        """
        if self._skips_late and scope.part.is_late(record, record.timestamp_ms):
            return LATE

        # An entry is the timer's digits, a space and the value. Either part may be missing. It is decoded
        # inline, because this runs for every record.
        value = old_timer = None
        if (entry := scope.part.store.entries.get(KEY_PREFIX + scope.key)) is not None:
            digits, space, data = entry.partition(b" ")
            value = self._decode(data) if space else None
            old_timer = int(digits) if digits else None
        state = KeyState(value, old_timer, scope.watermark)

        # A generator changes the state only while its outputs are collected.
        returned = self._function(scope.deserialized(record), state)
        effect: Effect | bytes | None
        if returned is None or type(returned) is bytes:
            effect = returned
        else:
            effect = scope.outputs_of(returned, record)

        if (timer := state.timer_ms) is not None and timer != old_timer:
            timer = index(timer)
            # Before the first record, the watermark is NEVER, a huge negative number.
            if scope.watermark == NEVER and timer < NEVER // 2:
                # The function has computed the timer from a watermark that does not exist yet. Count the same
                # distance from the record's time instead.
                timer += record.timestamp_ms - NEVER
            # A timer in the past moves up to the watermark, so that it fires only at the next advance, and
            # cannot loop.
            timer = _clamp_to_watermark(timer, scope)
        self._store(scope, state.value, timer)
        return effect

    def on_timer(self, scope: Scope, slot: bytes, at: int) -> Any:
        """Call the user's ``on_timer`` for the timer at the time ``at``, and store the state that it leaves.

        If there is no such function, delete the key's state, which is in the slot ``MAIN``.
        """
        if self._on_timer is None:
            scope.delete(MAIN)
            scope.ran_user_code = False
            return None

        data = scope.get(MAIN)
        value = None if data is None else self._decode(data)
        state = KeyState(value, None, scope.watermark, at)
        returned = self._on_timer(scope.key, state)
        effect = scope.outputs_of(returned, scope.part.timer_record(at, scope.key))

        if (timer := state.timer_ms) is not None:
            timer = index(timer)
            # The function has set a new timer. Normally, that keeps its time even if it is already due, so
            # that a periodic timer catches up. In two cases it could then fire endlessly, and is moved up to
            # the watermark: if it is not later than ``at``, or if it is beyond the newest record during a
            # drain, which sets the watermark to FOREVER.
            is_draining = scope.watermark == FOREVER
            catch_up_until = scope.part.newest if is_draining else FOREVER
            if timer <= at or timer > catch_up_until:
                timer = _clamp_to_watermark(timer, scope)
        self._store(scope, state.value, timer)
        return effect

    def _store(self, scope: Scope, value: Any, timer: int | None) -> None:
        scope.put(MAIN, None if value is None else self._encode(value), timer)

    def on_failed_timer(self, scope: Scope, slot: bytes) -> None:
        """Clear the timer, and keep the value."""
        scope.put(MAIN, scope.get(MAIN))

    def adopts(self, value: bytes) -> bool:
        """Return True, because only the function knows its values."""
        return True


def operator_for(work: Work, function: Callable[..., Any]) -> Operator:
    """Return the Operator that runs ``fn`` in a stage with state or event time.

    A window or a join already is an Operator. A plain function is wrapped in one.
    """
    if isinstance(function, Operator):
        return function
    if isinstance(work.operator, Operator):
        return work.operator
    time = work.config.event_time
    state = work.config.state
    if state is None:
        # If the outputs go to another stage, only that stage knows whether a record is too late.
        return PlainFunction(function, skips_late=time is not None and not (time.forward or work.drains))
    # A drain skips no record. With ``on_timer``, the step stops at a late one before it gets here.
    takes_all = work.drains and state.on_timer is None
    return KeyedFunction(function, state, skips_late=time is not None and not takes_all)


def _clamp_to_watermark(timer: int, scope: Scope) -> int:
    """Move a past timer to the watermark, where it fires only at the next advance, and so cannot loop."""
    return min(max(timer, scope.watermark, 0), FOREVER)
