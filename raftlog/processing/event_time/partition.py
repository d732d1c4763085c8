"""The state of one partition: its entries, its inputs and its watermark. This module does no I/O."""

from collections.abc import Mapping, Sequence
from typing import Any, Final, NamedTuple, Protocol

from msgspec import UNSET, UnsetType
from msgspec.structs import replace

from raftlog.client.work.dead_letters import TIMER_OFFSET
from raftlog.client.work.work import Work
from raftlog.model.stateful import FOREVER, NEVER
from raftlog.model.time_status import LateRecords
from raftlog.processing.event_time.clock import InputClock, combined, highest
from raftlog.processing.event_time.idleness import Lookup, Sightings, SilenceBound
from raftlog.processing.event_time.inputs import Input
from raftlog.processing.stored_state.layout import Forwarded, InputProgress, Progress
from raftlog.processing.stored_state.store import Store
from raftlog.record.types import Record, TopicPartition
from raftlog.util.units import CORRECTION_MS

RETRIED_SLOT: Final = b"retried"
"""A placeholder for the state slot (the name of a state entry) in a timer that emits a retried window.

Such a window comes from a dead letter, so it has no real entry in the state.
"""


class OperatorTraits(Protocol):
    """The parts of an :class:`~.operator.Operator` that a partition needs."""

    newest_format: int
    is_ordered: bool
    advances_first: bool
    output_delay_ms: int
    timers_have_outputs: bool
    table_input: int | None

    @property
    def expectations(self) -> Mapping[str, str]: ...

    def identity_for(self, sources: Sequence[str]) -> str: ...

    def parses_runs(self, work: Work) -> bool: ...


class Buffer(Protocol):
    """Records that a step has processed, but has not put into the state yet. Timers wait for them."""

    until: int
    """The watermark at which the buffer must be flushed, even if more records are waiting."""

    def flush(self) -> None:
        """Put the records into the state."""


class TimerRecord(Record[bytes], frozen=True, gc=False):
    """Stands for a timer wherever the failure policy expects a record."""

    slot: bytes = b""


class Promise(NamedTuple):
    """What a partition tells the next stage about its future outputs. See :class:`~.layout.Forwarded`."""

    watermark: int | None
    idle_limit: int | None
    has_ended: bool
    checked_ms: int = FOREVER

    @property
    def limit(self) -> int:
        """How far the partition lets the next stage advance."""
        limit = self.watermark if self.idle_limit is None else self.idle_limit
        assert limit is not None, "only an idle partition forwards no watermark"
        return limit


def _clock_for(work: Work, topic: str, operator: OperatorTraits) -> InputClock:
    # A drain has its whole input, so windows and joins wait for all of it, and find no record late. The
    # watermark of a user's function still advances, because its timers must fire between the records.
    is_held = work.drains and not operator.advances_first
    if (time := work.config.event_time) is None or topic in work.regrouped:
        return InputClock(None, None, is_held=is_held)
    if is_held:
        return InputClock(time.lateness_ms, None, is_held=True)
    bound = None if work.silence_bound is None else SilenceBound(*work.silence_bound)
    # An input needs a position if it may have to wait, and if the records behind its own watermark may still
    # count. A stage with state and one input finds those records late in any order of reading.
    may_wait = (time.forward and work.config.state is None) or (work.regrouped and not work.until_end)
    replay_batch = work.config.batch_records if may_wait and time.lateness_ms is not None else 0
    return InputClock(time.lateness_ms, time.idle_ms, bound, replay_batch)


class PartitionState:
    """The state of partition ``index``, as loaded into ``store`` and ``saved``."""

    def __init__(
        self, index: int, work: Work, operator: OperatorTraits, store: Store, saved: Progress
    ) -> None:
        self.index: Final = index
        self.store: Final = store
        self.inputs: Final = [
            Input(
                TopicPartition(name, index),
                saved.inputs[name],
                _clock_for(work, name, operator),
                is_regrouped=name in work.regrouped,
                is_lazy=operator.parses_runs(work),
            )
            for name in work.source
        ]
        self.table: Final = None if operator.table_input is None else self.inputs[operator.table_input]
        """The input that a join keeps as a table, if there is one."""
        self.input_of: Final = {source.place.topic: source for source in self.inputs}.__getitem__
        """Returns the input for a source topic."""

        self.stand_in: Final = self.timer_record(0, b"")
        """The record of an item that stands for many records or timers."""

        self.version = saved.version
        """The format of the entries. A step upgrades them if it is lower than the operator's."""
        self.watermark = saved.watermark
        self.is_changed = False
        """Whether the next transaction must include this partition, even if it has no outputs."""
        self.has_succeeded = False
        """Whether the current version of the user's function has succeeded in this partition. This is tracked
        only after the program has changed.
        """
        self.is_new = False
        """Whether the partition had no progress record when it was loaded."""
        self.blocks_after = FOREVER
        """A ``regroup`` may aggregate the records whose windows all end after this time."""
        self.buffer: Buffer | None = None
        self.index_of_state: Any = None
        """What the operator has derived from the shared entries. A rollback drops it."""

        self._expected_events = frozenset(operator.expectations)
        self.unseen_events: Final = set(self._expected_events).difference(saved.seen)
        """The expected events, such as a join's first match, that have never happened in this partition."""
        self.event_opportunities = 0
        """The number of records that could have caused an expected event, such as a join's match, since the
        partition was loaded. It is used to warn if that event never happens.
        """

        self.has_ended = False
        """Whether a run with ``until`` has read all of its records."""
        self.fatal_record: Record | None = None
        """A record at which the worker must stop with an error, or None.

        The record may be too late for ``until="drain"``, or show that a second upstream stage writes to the
        same topic.
        """

        self.has_backlog = False
        """In a stage that forwards watermarks, whether more than a batch of old records is unread."""
        self.waits_for_partition: int | None = None
        """The partition that has to catch up in event time before this one is polled again, if any."""
        self.waits_for_input = False
        """Whether an input that is far ahead waits for the stage that writes another input."""
        self.forwarded: Promise | None = None
        """What this worker has last written to the sink."""
        self.late: LateRecords | None = None
        """The late records since the last commit, if there are any."""
        self.saved = saved
        """The progress of the last commit."""

        self._clock_ms = FOREVER
        self._sightings = Sightings()
        self._confirmed_watermark = NEVER
        """The highest value to which the watermark may advance without waiting for the idle inputs.

        This is the highest watermark that had already been seen when those inputs were last found empty.
        """
        self._peers_watermark = NEVER
        self._operator = operator
        self._lateness_ms = work.lateness_ms
        self._identity = operator.identity_for(work.source)
        self._event_time = work.config.event_time

    @classmethod
    def empty(cls, index: int, work: Work, operator: OperatorTraits) -> PartitionState:
        """Return a partition that has had no records."""
        inputs = {name: InputProgress("", 0) for name in work.source}
        saved = Progress(
            version=operator.newest_format,
            partitions=index + 1,
            watermark=NEVER,
            inputs=inputs,
            identity=operator.identity_for(work.source),
        )
        return cls(index, work, operator, store=Store(is_ordered=operator.is_ordered), saved=saved)

    def timer_record(self, at: int, key: bytes, slot: bytes = b"") -> TimerRecord:
        """Return the record that stands for a timer."""
        return TimerRecord(self.inputs[0].place.topic, self.index, TIMER_OFFSET, at, key, None, (), slot)

    # -- time ------------------------------------------------------------------------------------------------

    @property
    def newest(self) -> int:
        """The highest event time so far."""
        return max(source.clock.newest for source in self.inputs)

    def is_late(self, record: Record, at: int) -> bool:
        """Return whether a record with this time is behind the watermark of the partition or of its input."""
        return at < self.watermark or at < self.input_of(record.topic).clock.watermark

    @property
    def position(self) -> int:
        """The watermark, or the position of a replayed input if that is lower."""
        return min(
            [self.watermark, *(source.clock.replay.position for source in self.inputs if source.clock.replay)]
        )

    def note_step(self) -> None:
        """Update the positions of the replayed inputs, after a step has processed records."""
        for source in self.inputs:
            if (replay := source.clock.replay) is not None:
                replay.update(source.clock.watermark, source.clock.lateness_ms or 0)
                # If records arrive steadily, some are waiting after every poll, so check here as well.
                if source.has_caught_up:
                    source.clock.end_replay()
                self.follow_inputs()

    def note_clock(self, now_ms: int) -> None:
        """Record the wall-clock time. Without event time, the watermark follows the clock, and so moves back
        if the clock is corrected.
        """
        self._clock_ms = now_ms
        if self._event_time is None and now_ms + CORRECTION_MS < self.watermark < FOREVER:
            self.watermark = now_ms

    def note_time(self, source: Input, at: int, is_outlier: bool = False) -> None:
        """Advance the watermarks for a record of this input."""
        clock = source.clock
        if clock.note_record(at, self._clock_ms, is_outlier):
            if len(self.inputs) > 1 or clock.load_until:
                self.follow_inputs()
            elif clock.watermark > self.watermark:
                self.watermark = clock.watermark

    def note_dropped(self, source: Input) -> None:
        """Keep a record that ``where`` has dropped, and that has no time, from counting as activity."""
        if not source.retried_count and source.clock.note_dropped():
            self.follow_clock(self._clock_ms, {})

    def note_late(self, by_ms: int, *, is_partly: bool) -> None:
        """Count a record that would have counted in full if the watermark had been ``by_ms`` lower."""
        by_ms = 0 if self.watermark == FOREVER else by_ms  # no lateness would outlast a drain
        lateness_ms = self._lateness_ms + by_ms if by_ms and self._lateness_ms is not None else 0
        late = LateRecords(
            count=int(not is_partly),
            partly=int(is_partly),
            by_ms=by_ms,
            lateness_ms=lateness_ms,
            has_idle=self.idle_after_ms > 0,
        )
        self.late = late if self.late is None else self.late + late

    def follow_inputs(self) -> None:
        """Advance the watermark as far as the inputs allow."""
        marks = [source.clock.watermark for source in self.inputs]
        limits = [source.clock.limit for source in self.inputs]
        self.watermark = max(self.watermark, combined(marks, limits, self._confirmed_watermark))

    def follow_forwarded(self, source: Input, forwarded: Forwarded, written_ms: int) -> None:
        """Apply the watermarks that the previous stage has sent in a record with the timestamp
        ``written_ms``.
        """
        source.clock.accept_forwarded(forwarded)
        # While an input is idle, a new watermark takes effect only after a later check finds that input still
        # empty. The previous stage makes those checks, so compare them with the time at which it wrote the
        # watermark. If we used the current time, the checks in a backlog would all seem too old.
        self._follow_confirmed(highest(forwarded.marks), written_ms)

    def follow_peers(self, watermark: int) -> None:
        """Advance this idle partition to ``watermark``, which the group's other partitions have reached.

        The change takes effect only after a later check has shown that this partition's inputs are still
        empty.
        """
        self._peers_watermark = watermark
        self._follow_confirmed(watermark, self._clock_ms)

    def follow_clock(self, now_ms: int, quiet: Mapping[Input, Lookup] | None = None) -> None:
        """Advance the watermark as time passes. With event time, this happens only if inputs are idle.

        Args:
            now_ms: the time of the wall clock.
            quiet: the inputs that have no unread records, each with the time at which the worker requested
                its end offset. By default, every input without buffered records counts as fully read at
                ``now_ms``.
        """
        self.note_clock(now_ms)
        if self._event_time is None:
            self.watermark = max(self.watermark, now_ms)
            return

        if quiet is None:
            quiet = dict.fromkeys(self.inputs, Lookup(now_ms, now_ms))
        for source, lookup in quiet.items():
            if source.waiting:
                source.clock.unapplied_lookup = lookup
            else:
                self.is_changed |= source.clock.note_quiet(lookup)
        highest_seen = max(source.clock.highest_watermark for source in self.inputs)
        self._follow_confirmed(highest_seen, now_ms)

    def _follow_confirmed(self, seen: int, seen_ms: int) -> None:
        """Record that the watermark ``seen`` was observed at ``seen_ms``, and advance the partition's
        watermark.

        The partition may pass its idle inputs only up to the highest watermark that was observed before those
        inputs were last found empty.
        """
        checked_ms = self._checked_ms
        if checked_ms == FOREVER or self.has_ended:
            self._confirmed_watermark = FOREVER
        else:
            self._sightings = self._sightings.plus(seen, seen_ms, checked_ms)
            self._confirmed_watermark = self._sightings.confirmed(checked_ms)

        for source in self.inputs:
            source.clock.follow_upstream(self._confirmed_watermark)
        self.follow_inputs()
        if self.is_idle:
            self.watermark = max(self.watermark, min(self._peers_watermark, self._confirmed_watermark))
        else:
            self._peers_watermark = NEVER

    @property
    def _checked_ms(self) -> int:
        return min(source.clock.checked_ms for source in self.inputs)

    @property
    def idle_after_ms(self) -> int:
        """The longest ``idle`` timeout of this stage and all earlier stages, or 0 if none is set."""
        earlier = [
            known.idle_after_ms for source in self.inputs if (known := source.clock.upstream) is not None
        ]
        return max([(self._event_time and self._event_time.idle_ms) or 0, *earlier])

    @property
    def is_idle(self) -> bool:
        """Whether all inputs are idle."""
        return all(source.clock.is_idle for source in self.inputs)

    def drain(self) -> None:
        """Advance the watermark past all timers, for good."""
        if self.watermark < FOREVER:
            self.watermark = FOREVER
            self.is_changed = True

    @property
    def is_drained(self) -> bool:
        """Whether a drain has fired all timers."""
        return self.watermark == FOREVER and self.store.first_timer(FOREVER) is None

    def promise(self) -> Promise:
        """Return the time before which this partition will have no more outputs, and whether it is idle."""
        assert self._event_time is not None, "only a stage with event time forwards watermarks"
        delay_ms = self._operator.output_delay_ms + self._event_time.hold_ms

        # An idle partition still holds the next stage back for the outputs of its own timers.
        timer = self.store.first_timer(FOREVER) if self._operator.timers_have_outputs else None
        first_timer_ms = FOREVER if timer is None else timer[0]
        limits = [source.clock.promised_limit for source in self.inputs]

        def delayed(at: int) -> int:
            return at - delay_ms if NEVER < at < FOREVER else at

        mark = delayed(min(self.position, first_timer_ms))
        limit = delayed(min(first_timer_ms, *limits))

        if limit <= mark:
            return Promise(mark, None, self.has_ended)
        return Promise(None if mark == NEVER else mark, limit, self.has_ended, self._checked_ms)

    def must_forward_now(self, promise: Promise) -> bool:
        """Return whether this watermark update should be sent to the next stage at once, instead of at the
        usual interval.
        """
        if promise == self.forwarded:
            return False
        # One second of a replay may cover thousands of windows, which stay open until the watermark arrives.
        if self.forwarded is None or self.has_ended or self.is_drained or self.has_backlog:
            return True
        # Report at once that an idle partition has become active. Until the next stage learns that, it
        # advances its watermark without waiting for this partition.
        return self.forwarded.idle_limit is not None and promise.idle_limit is None

    def has_work(self) -> bool:
        """Return whether a timer is due, or a record can be processed."""
        return self.store.first_timer(self.watermark) is not None or self.has_next_record()

    def has_next_record(self) -> bool:
        """Return whether a record is waiting, and no other input is about to deliver an older one."""
        inputs = self.inputs
        if len(inputs) == 1:  # a step asks before each record, so the usual case avoids the loops below
            return self.fatal_record is None and bool(inputs[0].waiting) and not inputs[0].needs_successors
        if self.table is not None and self.table.clock.load_until:
            # While a join's table is being loaded, read only the table. The stream's records could not be
            # joined yet, and would pile up in the state.
            inputs = [self.table]
        return (
            self.fatal_record is None
            and any(source.waiting for source in inputs)
            and not any(
                source.needs_successors if source.waiting else source.expects_more_records
                for source in inputs
            )
        )

    # -- transactions ----------------------------------------------------------------------------------------

    def progress(self) -> Progress:
        """Return the progress record that the next commit writes for this partition.

        Without event time, the watermark only follows the clock, so its current value is not stored.
        """
        event_time = self._event_time
        inputs = {
            source.place.topic: source.clock.progress(source.topic_id, source.offset)
            for source in self.inputs
        }
        watermark = self.saved.watermark if event_time is None else self.watermark
        # Entries in an earlier format can be read only with the identity under which they were written.
        is_upgraded = self.version >= self._operator.newest_format

        return replace(
            self.saved,
            version=self.version,
            watermark=watermark,
            inputs=inputs,
            identity=self._identity if is_upgraded else self.saved.identity,
            seen=sorted(self._expected_events - self.unseen_events),
            # ``former`` lets the program's previous version reuse the state after a failed deploy. It is
            # dropped once the new version has succeeded here.
            former=UNSET if self.has_succeeded else self.saved.former,
            is_drained=self.is_drained,
            has_timers=self.store.first_timer(FOREVER) is not None,
            is_idle=event_time is not None and event_time.forward and self.is_idle,
            has_backlog=self.has_backlog or UNSET,  # UNSET leaves the field out of the stored record.
            late=self._total_late(),
        )

    def _total_late(self) -> LateRecords | UnsetType:
        """Return the stored count of late records, plus those since the last commit."""
        if self.late is None:
            return self.saved.late
        return (self.saved.late or LateRecords()) + self.late

    def note_committed(self, progress: Progress) -> None:
        """Make the current state the one to which :meth:`roll_back` returns."""
        self.saved = progress
        self.is_changed = False
        self.late = None
        self.store.clear_undo()

    def roll_back(self) -> None:
        """Return to the last committed state, including its timers and watermarks."""
        self.store.roll_back()
        self.index_of_state = None
        self.version = self.saved.version
        self.watermark = self.saved.watermark
        self.fatal_record = None
        self.has_ended = False
        self.has_succeeded = False
        self._confirmed_watermark = self._peers_watermark = NEVER
        self.late = None
        for source in self.inputs:
            source.restore(self.saved.inputs[source.place.topic])
