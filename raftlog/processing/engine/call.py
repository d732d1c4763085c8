"""Calls the operator for one record or timer, without changing any state."""

import logging
import sys
from collections.abc import Callable
from contextlib import suppress
from operator import index
from typing import Any, Final

import msgspec

from raftlog.client.work.work import Output, Work
from raftlog.errors import InvalidField, InvalidRecord
from raftlog.model.stateful import FOREVER, NEVER
from raftlog.model.time_field import TimeField
from raftlog.processing.calling.output import Converter
from raftlog.processing.calling.output_check import OutputCheck
from raftlog.processing.calling.regroup_functions import where_of
from raftlog.processing.engine.columns import ColumnParser
from raftlog.processing.engine.function import operator_for
from raftlog.processing.engine.operator import LATE, Effect, Operator, Scope
from raftlog.processing.event_time.partition import RETRIED_SLOT, PartitionState, TimerRecord
from raftlog.processing.item import with_timestamps
from raftlog.processing.stored_state.layout import MAIN, address_of, split_address
from raftlog.record.types import Record
from raftlog.util.commands import UNKNOWN_CLUSTER, shell_command

log = logging.getLogger("raftlog.client")

AHEAD_MS: Final = 60_000
"""A record is invalid if its event time is more than this far ahead of the worker's clock."""
_SECONDS: Final = range(10**8, 10**10)
"""The years 1973 to 2286 in seconds. As milliseconds, these times would all be in early 1970."""
RECORD_OVERHEAD_BYTES: Final = 128
"""An upper bound on what a record batch adds to the key and value of a single record."""


class StateCall:
    """Makes the calls of one worker with state or event time. Its methods run on the function's thread.

    Args:
        work: the arguments of ``log.process``.
        function: the argument ``fn``, already constructed if it is a class.
        converter: applies the serializers.
        check: returns outputs if the log will accept them, and raises otherwise.
        sink: knows the sink. Without it, nothing is written in bulk.
    """

    def __init__(
        self,
        work: Work,
        function: Callable[..., Any],
        converter: Converter,
        check: Callable[[list[Output]], list[Output]] = lambda outputs: outputs,
        sink: OutputCheck | None = None,
    ) -> None:
        config = work.config
        self.work: Final = work
        self.converter: Final = converter
        self.deserialized: Final = converter.input_of
        self._outputs_of = self.effect_of
        self._check = check
        # ``sink_accepts`` is a quick test of whether the sink certainly takes a value and a key. The
        # operator's *shortcuts*, ``fire_run`` and ``consume_run``, handle many timers or records at once, and
        # use this test instead of ``check``.
        self.sink_accepts: Final = (lambda value, key: False) if sink is None else sink.sink_accepts
        self.sink: Final[Any] = sink

        # An item's plain bytes get the timestamp of its record, which may differ from the event time.
        self._passes_bytes_unchanged = converter.passes_bytes_unchanged and config.event_time is None
        self._event_time = config.event_time
        self._regrouped_topics = work.regrouped
        self._where = where_of(function)

        self.now_ms = FOREVER
        """The worker's wall-clock time. It is always read after the records that await processing were
        polled.
        """
        self.time_max = FOREVER - 1
        """The highest valid event time."""
        self.bytes_max = 0
        """The maximum size of a state entry, including its key in the state topic."""
        self.output_bytes_max = 0
        """The maximum size of an output that is produced in bulk. Such outputs skip the usual check of each
        output.
        """

        self._has_slots = isinstance(function, Operator)

        self.operator = operator_for(work, function)
        self._tables = self.operator.tables_of(work)
        if (warning := self.operator.slowness()) is not None:
            log.warning("group %s: %s", work.group, warning)

        self.fires_runs = sink is not None
        """Whether ``Operator.fire_run`` may write results, which only ``sink_accepts`` checks."""
        has_record_shortcut = type(self.operator).consume_run is not Operator.consume_run
        # ``batches_results`` means that the operator is a window with ``early="batch"``, whose records
        # produce *early results* before it closes. A shortcut checks those only with ``sink_accepts``, and
        # cannot add inherited headers. Such a window may use ``consume_run`` only if that is sufficient.
        allows_early_results = self.fires_runs and converter.passes_bytes_unchanged
        self.consumes_runs = has_record_shortcut and (
            allows_early_results or not self.operator.batches_results
        )
        """Whether to try ``Operator.consume_run``."""

        self.parser: Final = ColumnParser.of(self.operator.run_fields, work)
        """Parses records for ``Operator.consume_run``, or is None if they cannot be parsed in bulk."""
        if self.parser is None and self.operator.run_fields is not None:
            self.consumes_runs = False

    def update_limits(self, now_ms: int, record_bytes_max: int) -> None:
        """Take note of the worker's clock, and of the current size limit of the state topic."""
        self.now_ms = now_ms
        self.bytes_max = record_bytes_max - RECORD_OVERHEAD_BYTES
        if self._event_time is not None and self._event_time.lateness_ms is not None:
            self.time_max = now_ms + AHEAD_MS

    # -- records ---------------------------------------------------------------------------------------------

    def time_of(self, record: Record) -> int:
        """Return a record's event time, or NEVER if it has none and ``where`` drops it. This may run user
        code.
        """
        try:
            return self._extract_time(record)
        except Exception:
            # If the filter fails too, the record fails with the error about its time.
            with suppress(Exception):
                if self._where is not None and not self._where(self.deserialized(record)):
                    return NEVER
            raise

    def _extract_time(self, record: Record) -> int:
        """Return a record's event time, from the user's ``timestamp`` setting or else from its own
        timestamp.
        """
        extract = None if self._event_time is None else self._event_time.timestamp
        # In a regrouped topic, the previous stage has already stored the event time as the record's
        # timestamp.
        if extract is None or record.topic in self._regrouped_topics:
            return record.timestamp_ms
        if record.value is None and isinstance(extract, TimeField) and record.topic in self._tables:
            # A tombstone has no value from which to read the time field. Use its timestamp, so that it can
            # still delete its row from the join's table.
            return record.timestamp_ms

        deserialized = self.deserialized(record)
        try:
            at = index(extract(deserialized))
        except InvalidField as error:
            if record.topic in self._tables:
                if record.timestamp_ms == 0:
                    # In a join's table, the timestamp 0 marks a row that is valid for all times, so that row
                    # needs no time field.
                    return 0
                error.hint = _hint_for_table_without_times()
            raise

        if at in _SECONDS:
            raise InvalidField(
                f"the timestamp function must return milliseconds since the epoch, but {at} seems to be in "
                "seconds",
                hint="multiply it by 1000",
            )
        return at

    def time_error(self, at: int, *, is_regrouped: bool) -> InvalidRecord | None:
        """Return the reason why no record can have this time, or None if the time is valid."""
        # Allow future times in records from an earlier stage. With until="drain", that stage emits the
        # results of windows that end in the future.
        time_max = FOREVER - 1 if is_regrouped else self.time_max
        if 0 <= at <= time_max:
            return None

        problem = "is negative" if at < 0 else "is more than a minute ahead of the worker's clock"
        return InvalidRecord(f"the record's time {at} {problem}")

    def call(self, part: PartitionState, record: Record, at: int | None = None) -> Effect:
        """Call the operator for a record or a timer, and return the *effect*: its outputs and changed
        entries.

        Nothing is applied to the partition. ``at`` is the record's event time, and defaults to its timestamp.
        """
        # This runs for every record and timer, so it avoids keyword arguments and helper calls.
        scope = Scope(part, record.key or b"", self.bytes_max, self.deserialized, self._outputs_of)

        # A timer is passed as a record of its own type.
        if type(record) is TimerRecord:
            effect = self.effect_of(self._on_timer(scope, record), record)
        else:
            if at is not None and at != record.timestamp_ms:
                record = msgspec.structs.replace(record, timestamp_ms=at)
            returned = self.operator.on_record(scope, record)

            # In the two most common cases, no output or plain bytes, the scope itself serves as the effect.
            if returned is None:
                return scope
            if (
                type(returned) is bytes
                and self._passes_bytes_unchanged
                and self.sink_accepts(returned, record.key)
            ):
                scope.value = returned
                return scope

            # An effect whose ``changes`` is None tells the step that the record is behind the watermark.
            if returned is LATE:
                effect = Effect()
                effect.changes = effect.pending = None
                effect.ran_user_code = False
                return effect
            effect = self.effect_of(returned, record)

        effect.changes = scope.changes
        effect.pending = scope.pending
        effect.ran_user_code = scope.ran_user_code
        return effect

    def _on_timer(self, scope: Scope, timer: TimerRecord) -> Any:
        if timer.slot == RETRIED_SLOT:
            return self.operator.on_retried_window(scope, timer.value or b"")

        returned = self.operator.on_timer(scope, timer.slot, timer.timestamp_ms)

        # If the operator has not written the entry, clear its timer and keep its value.
        address = address_of(scope.key, timer.slot)
        if address not in scope.changes:
            value = scope.get(timer.slot)
            scope.changes[address] = None if value is None else b" " + value
        return returned

    def effect_of(self, returned: Any, record: Record) -> Effect:
        """Convert what the operator or the user's function has returned for a record to an Effect.

        An Effect is a list of outputs. The caller adds the call's changes to the state.
        """
        if returned is None:
            return Effect()
        if type(returned) is Effect:
            return returned
        # The usual case, so it takes a shortcut.
        if type(returned) is bytes and self.converter.passes_bytes_unchanged:
            return Effect((Output(returned, record.key, None, (), None, max(record.timestamp_ms, -1)),))

        outputs = self.converter.outputs_of(returned, record)
        if self._event_time is None:
            return Effect(outputs)

        # An output without a timestamp inherits the event time, which its item's record may not have.
        return Effect(with_timestamps(outputs, record.timestamp_ms))

    def checked(self, effect: Effect, _record: Record) -> list[Output]:
        """Return the effect if the log will accept its outputs."""
        return self._check(effect) if effect else effect

    # -- timers and housekeeping -----------------------------------------------------------------------------

    def timer_record(self, part: PartitionState, at: int, address: bytes) -> TimerRecord:
        """Return the record that stands for an entry's timer. It has no value."""
        if self._has_slots:
            key, slot = split_address(address)
        else:
            key = address[1:]  # Skip the prefix of a main entry.
            slot = MAIN
        return part.timer_record(at, key, slot)

    def drop_failed_timer(self, part: PartitionState, timer: TimerRecord) -> None:
        """Remove a timer that has become a dead letter from the partition's state."""
        scope = Scope(part, timer.key or b"", sys.maxsize, self.deserialized, self.effect_of)
        self.operator.on_failed_timer(scope, timer.slot)
        for address, entry in scope.changes.items():
            part.store.put(address, entry)


def _hint_for_table_without_times() -> str:
    command = shell_command("raftlog produce --timestamp 0", cluster=UNKNOWN_CLUSTER)
    return f"load a table without times with {command} or timestamp_ms=0"
