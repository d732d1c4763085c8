"""Joins a run of records, or of due left records, with less work than one call of the operator for each."""

from __future__ import annotations

from functools import partial
from operator import add
from typing import TYPE_CHECKING, Any, Final

import msgspec

from raftlog.client.work.runner import Raised, unconverted
from raftlog.model.stateful import FOREVER, NEVER
from raftlog.processing.calling.output_check import encoded
from raftlog.processing.engine.operator import age
from raftlog.processing.engine.step import Step
from raftlog.processing.event_time.partition import PartitionState
from raftlog.processing.item import Item, OutputRun
from raftlog.processing.joins.chunks import LEFT, OVERHEAD_BYTES, whole
from raftlog.record.encoding import encode_value
from raftlog.record.types import Record

if TYPE_CHECKING:
    from raftlog.processing.joins.operators import JoinOperator


class JoinRun:
    """One run. It is the partition's buffer, so its work so far is kept even if a call fails or hangs."""

    until = NEVER

    def __init__(self, join: JoinOperator, step: Step, part: PartitionState) -> None:
        call = step.call
        part.buffer = self
        self._join = join
        self._step = step
        self._part = part
        self._chunks = join.chunks_of(part)
        self._has_deserializer: Final = call.work.config.value_deserializer is not None
        self._plain_bytes_max = call.output_bytes_max if call.converter.passes_bytes_unchanged else -1
        self._outputs = OutputRun([], [], [], [], 0)
        self._times: Final[tuple[list[int], ...]] = [], []
        """For each side, the times of the records that its clock has not received yet."""
        self._room = step.remaining_count
        self._record_count = self._timer_count = self._successes = 0
        self._calling: Record | None = None
        """The record whose call is running or has failed."""
        self._is_calling_for_due = False

    def _result(self, left: Record, right: Record | None, at: int, _record: Record) -> Any:
        """Call ``combine``, and return None, plain bytes, or outputs that the log will accept."""
        call = self._step.call
        if self._has_deserializer:
            result = self._join.combine(call.deserialized(left), right and call.deserialized(right))
        else:
            result = self._join.combine(left, right)
        if type(result) is dict and self._plain_bytes_max >= 0:
            result = encoded(result, encode_value)
        if type(result) is bytes and len(result) + len(left.key or b"") <= self._plain_bytes_max:
            return result
        return call.checked(call.effect_of(result, msgspec.structs.replace(left, timestamp_ms=at)), left)[:]

    def _write(self, record: Record, result: Any, at: int) -> None:
        if type(result) is bytes:
            outputs = self._outputs
            outputs.values.append(result)
            outputs.keys.append(record.key or b"")
            outputs.times.append(at)
        elif result:
            self._add_plain_outputs()
            self._step.add(Item(record, outputs=result, size=0), 0)

    def _add_plain_outputs(self) -> None:
        outputs = self._outputs
        if outputs.values:
            outputs.headers = [()] * len(outputs)
            outputs.longest = max(map(add, map(len, outputs.values), map(len, outputs.keys), strict=True))
            self._step.add(Item(self._part.stand_in, outputs=outputs, size=0), 0)
            self._outputs = OutputRun([], [], [], [], 0)

    def _advance_watermarks(self) -> None:
        for source, times in zip(self._part.inputs, self._times, strict=True):
            if times:
                source.clock.note_record(max(times), self._step.call.now_ms, False)
                source.clock.note_run(times)
                self._record_count += len(times)
                times.clear()
        self._part.follow_inputs()

    def consume(self) -> None:
        """Join and buffer the next punctual records in order of time."""
        # This loop is a hot path, so it keeps what it needs in local variables.
        join = self._join
        step = self._step
        part = self._part
        chunks = self._chunks
        inputs = part.inputs
        due = chunks.due if join.writes_pairs else []
        has_timestamps = not step.extracts_time
        size_max = step.call.bytes_max - OVERHEAD_BYTES
        # These lists have the left input at index 0, and the right input at index 1.
        times_max = [step.time_max(source) for source in inputs]
        next_times = [age(step, source) if source.waiting else FOREVER for source in inputs]
        if join.reads_table_first(part):
            next_times[LEFT] = FOREVER
        # Advancing the watermark for each record would be slow, so ``ceiling`` is only an upper bound on it.
        ceiling = max(part.watermark, 0)
        clocks = [source.clock for source in inputs]
        lateness_ms = min(
            (clock.lateness_ms for clock in clocks if clock.lateness_ms is not None and not clock.is_held),
            default=FOREVER,
        )

        while self._room > 0 and not step.is_cut_short:
            side = next_times[1] < next_times[0]
            source = inputs[side]
            at = next_times[side]
            if not ceiling <= at <= times_max[side] or (due and due[0][0] + join.delay_ms < ceiling):
                self._advance_watermarks()
                if due:  # The outputs of due records must precede those of this one.
                    self.fire()
                times_max[side] = step.time_max(source)
                if not max(part.watermark, 0) <= at <= times_max[side] or self._room <= 0:
                    return

            waiting = source.waiting
            record = waiting[0]
            if record.key is None or join.size_of(record) > size_max:
                return
            if at != record.timestamp_ms:
                record = msgspec.structs.replace(record, timestamp_ms=at)
            matches = join.matches_of(chunks, side, record)
            if (matches or self._has_deserializer) and not self._join_matches(side, record, matches):
                return

            join.keep(part, side, record, not matches)
            self._times[side].append(at)
            self._room -= 1
            if at - lateness_ms > ceiling:
                ceiling = at - lateness_ms
            waiting.popleft()
            source.next_record_time = None
            source.offset = record.offset + 1
            if not waiting:
                # The input's next record has not been polled yet, and may be older than that of the other.
                if source.expects_more_records:
                    return
                next_times[side] = FOREVER
            elif has_timestamps and not waiting[0].headers:
                next_times[side] = waiting[0].timestamp_ms
            else:
                next_times[side] = age(step, source)

    def _join_matches(self, side: int, record: Record, matches: Any) -> bool:
        """Write a record's pairs. If a call fails, write none, and pause or return False."""
        watch = self._step.watch
        self._calling = self._part.inputs[side].waiting[0]
        results = []
        # An unreadable record must fail now, and not in the call of a later match.
        result = b"" if matches else watch.call(self._step.call.deserialized, record, unconverted)
        for match in matches:
            at = max(record.timestamp_ms, match.timestamp_ms)
            pair = (whole(match), record) if side else (record, whole(match))
            result = watch.call(partial(self._result, *pair, at), record, unconverted)
            if result is None or type(result) is Raised:
                break
            results.append((result, at))

        if result is None:  # The call was abandoned, so this thread must not touch the step.
            self._step.pause(None)
        if type(result) is Raised:
            self._step.flush()
            self._step.skip_or_pause(result)
            return False
        self._calling = None
        if results:
            self._part.unseen_events.clear()
            self._successes += 1
        for result, at in results:
            self._write(record, result, at)
        return True

    def fire(self) -> None:
        """Join the left records that are due."""
        step = self._step
        chunks = self._chunks
        due = chunks.due
        before = self._part.watermark - self._join.delay_ms
        while due and due[0][0] < before and self._room > 0 and not step.is_cut_short:
            at, _, _, left = due[0]
            has_pair, right = self._join.partner_when_due(self._part, left)
            if has_pair:
                self._is_calling_for_due = True
                result = step.watch.call(partial(self._result, whole(left), right, at), left, unconverted)
                if result is None or type(result) is Raised:
                    step.pause(result)
                self._is_calling_for_due = False
                self._successes += 1
                self._write(left, result, at)
            chunks.pop_due()
            self._timer_count += 1
            self._room -= 1

    def flush(self) -> None:
        """Store the run's records, and add its items to the step."""
        step = self._step
        part = self._part
        if self._is_calling_for_due:  # The failed call is repeated as the timer of an entry of its own.
            step.current = Item(self._join.detach_due(part), kind="timer")
        elif self._calling is not None:
            step.current = Item(self._calling)
        self._chunks.store(step.call.bytes_max)
        self._advance_watermarks()

        self._add_plain_outputs()
        if self._timer_count:
            step.add(Item(part.stand_in, kind="timer", size=self._timer_count), 0)
        if self._record_count:
            step.add(Item(part.stand_in, size=self._record_count), 0)
        step.successes += self._successes

    @property
    def has_progressed(self) -> bool:
        """Whether the run has finished or skipped a record or a timer, once it has been flushed."""
        return bool(self._record_count or self._timer_count or self._calling)
