"""Applies records and timers to keyed state. A *step* makes the calls for one batch.

:meth:`Step.run` runs on the thread of the user's function, and has exclusive access to the partitions
meanwhile. The watermark advances record by record, so the results do not depend on where one step ends and
the next begins. A step pauses at a call that fails, unless the program has named its error. A later run
repeats that call, or skips it if it has become a dead letter meanwhile.

``_consume`` and ``_fire`` can process any record and timer. Before each, the step lets the operator take a
shortcut (see :class:`~.operator.Operator`), for which it has the methods in the section "for shortcuts".
"""

from collections import Counter, deque
from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace
from functools import partial
from typing import Any, Final, NoReturn, Protocol

import msgspec

from raftlog.client.work.dead_letters import JOIN_TIME_HEADER, TIMER_HEADER
from raftlog.client.work.runner import Raised, unconverted
from raftlog.client.work.work import Output
from raftlog.errors import InvalidRecord
from raftlog.model.pipeline_layout import late_topic_of
from raftlog.model.stateful import FOREVER, NEVER
from raftlog.processing.calling.call_watch import CallWatch
from raftlog.processing.engine.call import StateCall
from raftlog.processing.engine.columns import Columns, Run
from raftlog.processing.engine.early_results import keep_latest
from raftlog.processing.engine.operator import Effect
from raftlog.processing.engine.skipped_calls import SkippedCalls
from raftlog.processing.event_time.inputs import Input
from raftlog.processing.event_time.outliers import is_outlier
from raftlog.processing.event_time.partition import PartitionState, TimerRecord
from raftlog.processing.item import Item, call_id
from raftlog.processing.stored_state.layout import (
    KEY_PREFIX,
    address_of,
    block_header_in,
    forwarded_in,
    is_watermark,
    value_of,
)
from raftlog.record.types import Record

RUN_RECORDS_MIN: Final = 8
"""Fewer waiting records than this are cheaper to process one at a time than as a run."""


class FailureHandler(Protocol):
    """What a step asks about failures. The methods run on the function's thread."""

    @property
    def skipped(self) -> SkippedCalls:
        """The calls that have become dead letters outside a step."""

    def skip_at_once(self, item: Item[Record], error: BaseException) -> bool:
        """Make a record a dead letter if its error needs no pause, and return whether it has become one."""

    def may_continue_after(self, dead_letter: Item[Record], *, has_progressed: bool) -> bool:
        """Count a dead letter, and return whether the step may continue.

        Args:
            has_progressed: whether a record or a timer has been processed since the previous dead letter.
        """


class _Paused(Exception):
    """Unwinds :meth:`Step.run` when a call has failed."""


class _Abandoned(Exception):
    """Unwinds :meth:`Step.run` when the worker has stopped waiting for a call, such as after a timeout."""


class Step:
    """One step over some partitions.

    Args:
        call: calls the operator.
        failures: decides which calls are skipped.
        partitions: the partitions that have work.
    """

    def __init__(
        self, call: StateCall, failures: FailureHandler, partitions: Iterable[PartitionState]
    ) -> None:
        # A step is carried out in one or more *runs*, because it pauses at a failed call or at the rate
        # limit. A *shortcut* is an operator's way of handling many records or timers at once.
        config = call.work.config
        self.items: Final[dict[PartitionState, list[Item[Record]]]] = {part: [] for part in partitions}
        self.is_cut_short = False
        """Set by the event loop, to make a slow step commit what it has."""
        self.current: Item[Record]
        """The item of the latest call."""
        self.failure: Raised | None = None
        """The failure at which the latest run has paused."""
        self.is_extracting_time = False
        """Whether the latest call is that of the timestamp function, and has not returned."""
        self.successes = 0
        """The number of calls that have succeeded in the latest run."""

        self.call: Final = call
        self.bulk_entries: Final = Counter[PartitionState]()
        """For each partition, how many changed entries shortcuts have added to the next commit with items
        that stand for many records or timers.
        """
        self.fires_in_bulk = True
        """Cleared by a shortcut that has failed to fire many timers at once, and would fail again."""

        self._columns: dict[PartitionState, Columns] = {}
        self._single_until_offset: dict[PartitionState, int] = {}
        self._operator = call.operator
        self._run_records_max = config.batch_records
        """How many records to examine for the next run. It shrinks if runs keep ending at unusual times."""
        self._part: PartitionState | None = None
        self._failures = failures
        self._skipped = failures.skipped
        self._resumable: Item[Record] | None = None
        """The item at which the general path has paused. A shortcut's result is not a whole effect."""
        self._checked: tuple[Item[Record], int, Effect] | None = None
        """A call whose outputs were checked during a pause, with the watermark that it saw and its effect."""

        self._late_topic = late_topic_of(call.work.pipeline)
        self._has_state = config.state is not None
        self._stops_at_late = (
            call.work.drains and config.state is not None and config.state.on_timer is not None
        )
        self._event_time = time = config.event_time
        self.extracts_time: Final = time is not None and time.timestamp is not None

        self._unfinished_partitions = deque(self.items)
        self._remaining_capacity = config.batch_records
        """How many more records and timers fit in this step."""
        self._capacity_without_progress = self._remaining_capacity
        """What ``_remaining_capacity`` would be if only dead letters and watermarks had been added lately."""
        self._permits = 0
        """How many calls may succeed in the current run."""
        self._current_partition_items: list[Item[Record]]
        """The items of the partition that is being processed."""
        self._call_in_partition: Callable[..., Effect]
        self.watch: CallWatch

    @property
    def is_complete(self) -> bool:
        """Whether another run would make no call."""
        return not self._unfinished_partitions or self._remaining_capacity <= 0 or self.is_cut_short

    @property
    def is_full(self) -> bool:
        """Whether the step has ``batch_records`` items, which suggests a backlog."""
        return self._remaining_capacity <= 0

    def run(self, watch: CallWatch, permits: int) -> None:
        """Make calls until the step is complete, a call fails, or ``permits`` calls have succeeded.

        ``permits`` is what the rate limit allows. A later run continues where this one has ended.
        """
        self.watch = watch
        self._permits = permits
        self.failure = self._resumable = None
        self.is_extracting_time = False
        self.successes = 0

        is_abandoned = False
        try:
            while self._unfinished_partitions and self._run_partition(self._unfinished_partitions[0]):
                self._unfinished_partitions.popleft()
        except _Paused:
            pass
        except _Abandoned:
            # The worker has given up on a call that hung. A later run may already be continuing the step, so
            # this thread must not touch the state.
            is_abandoned = True
        finally:
            # This is needed even after an error, because the work done so far is still committed.
            if not is_abandoned:
                self.flush()

    def flush(self) -> None:
        """Flush the operator's buffer. If :meth:`run` is abandoned in a call, the caller must do this."""
        if self._part is not None and (buffer := self._part.buffer) is not None:
            self._part.buffer = None
            buffer.flush()

    def take_progress(self) -> bool:
        """Return whether a record or a timer has been processed since the last dead letter or such call."""
        has_progressed = self._remaining_capacity < self._capacity_without_progress
        self._capacity_without_progress = self._remaining_capacity
        return has_progressed

    def accept_checked(self, part: PartitionState, effect: Effect) -> None:
        """Have the next run apply this effect of the paused call, whose outputs have now been checked."""
        if self._resumable is self.current:
            self._checked = self.current, part.watermark, effect

    def _run_partition(self, part: PartitionState) -> bool:
        """Process a partition's due timers and waiting records, and return whether none are left.

        Return False as soon as the step is full, has used up the rate limit's permits, or was told to end
        early.
        """
        call = self.call
        operator = self._operator
        skipped = self._skipped

        part.note_clock(call.now_ms)
        self._current_partition_items = self.items[part]
        self._call_in_partition = partial(call.call, part)
        self._part = part
        if part.version < operator.newest_format:
            # This rewrites the partition's whole state, so leave the other partitions to later transactions.
            operator.upgrade(part, call.bytes_max)
            part.version = operator.newest_format
            part.is_changed = self.is_cut_short = True

        # The shortcut for runs of records is not used while retried dead letters are waiting.
        consumes_runs = call.consumes_runs and not any(source.retried_count for source in part.inputs)
        # The loop runs once for each record, so it keeps what it needs in local variables.
        first_timer = part.store.first_timer
        has_next_record = part.has_next_record
        only_input = part.inputs[0] if len(part.inputs) == 1 else None

        # Due timers come before the next record. For both, first offer the operator its shortcut, which
        # handles many at once. A shortcut is not allowed while an upcoming call has a known outcome.
        while self._remaining_capacity > 0 and self.successes < self._permits and not self.is_cut_short:
            if part.buffer is not None and (part.watermark >= part.buffer.until or not has_next_record()):
                self.flush()
                continue
            timer = first_timer(part.watermark) if part.buffer is None else None
            if timer is not None:
                if operator.fire_run(self, part):
                    continue
                item = self._fire(part, *timer)
            elif has_next_record():
                # After a drain, the watermark is FOREVER, and a new record must reach ``_consume``, which
                # stops the worker.
                may_run = consumes_runs and skipped.are_all_used and part.watermark < FOREVER
                if may_run and self._checked is None and operator.consume_run(self, part):
                    continue
                item = self._consume(part, only_input or operator.next_input(self, part))
            else:
                return True

            # There is no item if the timer or record is not finished yet, as when other timers must fire
            # first.
            if item is not None:
                if item.is_dead:
                    self._count_dead_letter(item)
                self._current_partition_items.append(item)
                self._remaining_capacity -= item.size
        return False

    def _count_dead_letter(self, item: Item[Record]) -> None:
        """Count a dead letter that is about to be added, and end the step if the worker must stop."""
        if not self._failures.may_continue_after(item, has_progressed=self.take_progress()):
            self.is_cut_short = True
        self._capacity_without_progress -= 1

    # -- for shortcuts ---------------------------------------------------------------------------------------

    @property
    def remaining_count(self) -> int:
        """How many more records or timers the current call of :meth:`run` may process."""
        return min(self._remaining_capacity, self._permits - self.successes)

    def time_max(self, source: Input) -> int:
        """Return the highest time with which an input's next record is valid, and certainly no outlier."""
        return min(self.call.time_max, source.clock.ordinary_time_max)

    @property
    def allows_shortcuts(self) -> bool:
        """Whether timers may fire in bulk, which they may not while an upcoming call has a known outcome."""
        return self.call.fires_runs and self._skipped.are_all_used and self._checked is None

    def next_run(self, part: PartitionState) -> Run | None:
        """Return the next records with the columns of ``Operator.run_fields``, as far as they are valid and
        no outliers. Return None if the next record must be processed on its own.
        """
        call = self.call
        source = part.inputs[0]
        waiting: Any = source.waiting
        if call.parser is None or waiting.offset_at(0) <= self._single_until_offset.get(part, -1):
            return None

        columns = self._columns.get(part)
        if columns is None or waiting.removed >= columns.first + len(columns):
            if min(len(waiting), self.remaining_count) < RUN_RECORDS_MIN:
                return None
            columns = call.parser.parse(list(waiting.pieces(self.remaining_count)), waiting.removed)
            columns.add_irregular(self._operator.unusual_in(columns, call.bytes_max))
            self._columns[part] = columns

        start = waiting.removed - columns.first
        stop = min(columns.next_irregular(start), start + min(self.remaining_count, self._run_records_max))
        if stop == start or not 0 <= columns.times[start] <= call.time_max:
            return None
        run = Run(columns, start, stop, part, call.now_ms, call.time_max)
        self._run_records_max = max(4 * len(run), self._run_records_max * (start + len(run) == stop), 64)
        return run or None

    def leave_to_single_calls(self, part: PartitionState, run: Run) -> None:
        """Have a run's records processed one at a time, after a failure that another attempt would repeat."""
        self._single_until_offset[part] = run.record(len(run) - 1).offset

    def add_run(self, part: PartitionState, count: int, outputs: Sequence[Output] = ()) -> None:
        """Add an item for this many records that have succeeded together."""
        self.add(Item(part.stand_in, outputs=outputs, size=count), count)

    def add(self, item: Item[Record], successes: int) -> None:
        """Add an item for which this many calls have succeeded."""
        self._current_partition_items.append(item)
        self._remaining_capacity -= item.size
        self.successes += successes

    def attempt(self, function: Callable[[Record], Any], item: Item[Record]) -> Any:
        """Call user code for an item's record, and return its result or a ``Raised``. The function must not
        return None.
        """
        self.current = item
        # The call may be abandoned, and a later run may continue the step while this thread still hangs. The
        # thread must not touch the step after that.
        result = self.watch.call(function, item.record, unconverted)
        if result is None:
            raise _Abandoned
        return result

    def pause(self, failure: Raised | None) -> NoReturn:
        """End :meth:`run`, because the call for the current item has failed, or with None was abandoned."""
        if failure is None:
            raise _Abandoned
        self.failure = failure
        raise _Paused

    def skip_or_pause(self, failure: Raised) -> None:
        """Pause like :meth:`pause`, unless the current record can become a dead letter at once. A shortcut
        must then return, so that the general path skips the record.
        """
        if not self._failures.skip_at_once(self.current, failure.error):
            self.pause(failure)
        self._skipped.add(self.current)

    def time_of(self, source: Input) -> int | Raised:
        """Return the time of an input's first record, or the failure to extract it."""
        if not self.extracts_time or source.is_regrouped:
            return source.waiting[0].timestamp_ms
        if source.later_times and source.next_record_time is None and not source.retried_count:
            source.next_record_time = source.later_times.pop(source.waiting[0].offset, None)
        at = source.next_record_time
        if at is None:
            at = source.next_record_time = self._extract_time(source.waiting[0])
        return at

    def _extract_time(self, record: Record) -> int | Raised:
        if self._skipped.by_call and self._skipped.lacks_time(record):
            return Raised(InvalidRecord("the record has no time"))
        self.is_extracting_time = True
        at: int | Raised = self.attempt(self.call.time_of, Item(record))
        self.is_extracting_time = False
        return at

    def send_to_late_topic(self, part: PartitionState, item: Item[Record]) -> None:
        """Send a late record to the topic for late records, with headers that say where it came from."""
        record = item.record
        item.kind = "late"
        origin = {
            "topic": record.topic,
            "partition": record.partition,
            "offset": record.offset,
            "watermark": max(part.watermark, part.input_of(record.topic).clock.watermark),
        }
        origin_headers = [(f"late.{name}", str(value).encode()) for name, value in origin.items()]
        headers = (*record.headers, *origin_headers)
        item.outputs = [
            Output(
                record.value,
                record.key,
                topic=self._late_topic,
                headers=headers,
                timestamp_ms=record.timestamp_ms,
            )
        ]

    # -- records ---------------------------------------------------------------------------------------------

    def _consume(self, part: PartitionState, source: Input) -> Item[Record] | None:
        """Process an input's first record, and return its item. Return None if the record stays in the input,
        as when timers are due first.

        Besides ordinary records, an input may hold records that carry the previous stage's watermarks, and
        dead letters that the user has retried.
        """
        record = source.waiting[0]
        item = Item(record)

        if record.headers and (is_watermark(record) or type(record) is TimerRecord):
            # A TimerRecord among the inputs is a dead-lettered window that the user has retried.
            if type(record) is TimerRecord:
                item.kind = "timer"
                self._call(part, item, item.record.timestamp_ms)
            elif not self._accept_watermarks(part, source, item):
                # The watermarks come from a second upstream stage. Setting ``fatal_record`` makes the worker
                # stop with an error at this record.
                part.fatal_record = record
                return None
        elif record.key is None and (header := block_header_in(record)):
            # A block must never become a late record or a dead letter, so an unusable one stops the worker.
            if not self._operator.add_block(self, part, header, record.value or b""):
                part.fatal_record = record
                return None
            part.note_time(source, record.timestamp_ms)
            item.size = header.count
            self.successes += header.count
        elif record.key is None and self._has_state:
            keyless = InvalidRecord(
                "a record needs a key to have state", hint="raftlog.regroup can give it one"
            )
            self._fail(item, Raised(keyless))
        elif part.watermark == FOREVER and not source.retried_count:
            # A drain has closed every window, so a new record cannot be processed any more. Retried dead
            # letters are exempt.
            part.fatal_record = record
            return None
        elif self._event_time is None:
            self._call(part, item, record.timestamp_ms)
        elif not self._consume_timed(part, source, item):
            return None

        # The record is finished. A retried dead letter has no place in the input, and does not advance its
        # offset. ``source.retried_count`` counts such dead letters, which are at the front of ``waiting``.
        source.waiting.popleft()
        source.next_record_time = None
        if source.retried_count:
            source.retried_count -= 1
        else:
            source.offset = record.offset + 1
        return item

    def _consume_timed(self, part: PartitionState, source: Input, item: Item[Record]) -> bool:
        """Process a record with event time, and return True if it is finished.

        Return False if it must wait for timers or for later records. ``item`` holds the record, and receives
        its outputs.
        """
        # This runs for every record, so only the rare cases are in helper methods.
        at = self.time_of(source) if self.extracts_time else item.record.timestamp_ms
        if not isinstance(at, int):
            source.next_record_time = None
            self._fail(item, at)
            return True

        if at == NEVER and self.extracts_time:
            # The record has no time, but ``where`` has dropped it, so that is no failure. It must not count
            # as activity either, or such records would keep the input from becoming idle.
            part.note_dropped(source)
            return True
        if not 0 <= at <= self.call.time_max:
            # There is no error for a future time in a record from an earlier stage, whose drain emits windows
            # that end in the future.
            error = self.call.time_error(at, is_regrouped=source.is_regrouped)
            if error is not None:
                source.next_record_time = None
                self._fail(item, Raised(error))
                return True

        # An *outlier* is a record whose time is far ahead of those around it. It must not advance the
        # watermark. Retried dead letters are not in time order, so none of them is an outlier.
        may_be_outlier = at > source.clock.ordinary_time_max and not source.retried_count
        # ``is_outlier`` returns True, False, or None if it cannot decide yet.
        is_far_ahead = may_be_outlier and is_outlier(source, at, self._peek_time)
        if is_far_ahead is None:
            # Only the times of later records can show whether this one is an outlier.
            source.needs_successors = True
            return False

        if self._operator.advances_first:
            # The record advances the watermark before its own call, and the timers that become due fire
            # first.
            part.note_time(source, at, is_far_ahead)
            if part.store.first_timer(part.watermark) is not None:
                return False
            if self._stops_at_late and not source.retried_count and part.is_late(item.record, at):
                # The timers that this record would have changed have fired, so the drain cannot count it.
                part.fatal_record = msgspec.structs.replace(item.record, timestamp_ms=at)
                return False
            self._call(part, item, at)
            if item.kind == "late":
                part.note_late(max(part.watermark, source.clock.watermark) - at, is_partly=False)
            return True

        # Here the record sees the earlier watermark, and advances it only after its call.
        key = item.record.key or b""
        if KEY_PREFIX + key in part.store.entries:  # The key's state is still in format 1.
            self._operator.convert_key(part, key)
        self._call(part, item, at)

        if item.is_dead:
            self._add_join_time(part, source, item, at)
        elif at < part.watermark:
            self._note_behind_watermark(part, source, item, at)
        part.note_time(source, at, is_far_ahead)
        return True

    def _add_join_time(self, part: PartitionState, source: Input, item: Item[Record], at: int) -> None:
        """Note in a join's dead letter until when it can be retried. A table accepts late rows too."""
        if self._operator.is_join and source is not part.table:
            header = JOIN_TIME_HEADER, b"%d" % at
            item.outputs = [replace(letter, headers=(*letter.headers, header)) for letter in item.outputs]

    def _note_behind_watermark(
        self, part: PartitionState, source: Input, item: Item[Record], at: int
    ) -> None:
        """Count a record that was applied although it is behind the watermark.

        If the operator says that results have missed the record, also copy it to the topic for late records.
        """
        if self._operator.was_missed(part, source, at):
            self.send_to_late_topic(part, item)
        self._operator.note_behind(part, at, is_late=item.kind == "late")

    def _peek_time(self, source: Input, record: Record) -> int | None:
        """Return the event time of a record that is still waiting to be processed, or None if it has no valid
        time.
        """
        if is_watermark(record) or (record.key is None and self._has_state):
            return None

        if self.extracts_time and record.offset not in source.later_times:
            self._cache_later_time(source, record)

        at = source.later_times[record.offset] if self.extracts_time else record.timestamp_ms
        return at if isinstance(at, int) and 0 <= at <= self.call.time_max else None

    def _cache_later_time(self, source: Input, record: Record) -> None:
        """Extract the event time of a waiting record, and store it in the input's ``later_times``."""
        # Drop the cached event times of records that have already been processed. The fast paths that
        # process records in bulk do not remove them, so the cache would keep growing.
        first_offset = source.waiting[0].offset
        known = source.later_times = {
            offset: at for offset, at in source.later_times.items() if offset > first_offset
        }
        # Cache None before calling the user's timestamp function. If that function hangs and the call is
        # abandoned, the next attempt then does not hang on the same record again.
        known[record.offset] = None
        known[record.offset] = self._extract_time(record)

    def _accept_watermarks(self, part: PartitionState, source: Input, item: Item[Record]) -> bool:
        """Apply the watermarks in a record from the previous stage. Return False if they show that a second
        stage writes to the same topic.
        """
        item.kind = "watermark"
        if self._event_time is not None and source.clock.lateness_ms is None:
            try:
                forwarded = forwarded_in(item.record)
            except msgspec.DecodeError as error:
                self._fail(
                    item, Raised(InvalidRecord(f"cannot read the previous stage's watermarks: {error}"))
                )
                return True
            if source.clock.has_other_writer(forwarded):
                return False
            part.follow_forwarded(source, forwarded, item.record.timestamp_ms)
        self._capacity_without_progress -= 1
        return True

    # -- timers ----------------------------------------------------------------------------------------------

    def _fire(self, part: PartitionState, at: int, address: bytes) -> Item[Record] | None:
        """Fire the timer of the state entry at ``address``, and return an item with its outputs.

        Return None if the key's state had to be converted from format 1 first, which replaces the timer.
        """
        timer = self.call.timer_record(part, at, address)
        if self._operator.convert_key(part, timer.key or b""):
            return None

        item: Item[Record] = Item(timer, kind="timer")
        self._call(part, item, item.record.timestamp_ms)

        if item.is_dead:
            self._add_state_to_dead_letter(part, item, timer)
            self.call.drop_failed_timer(part, timer)
        return item

    def _add_state_to_dead_letter(self, part: PartitionState, item: Item[Record], timer: TimerRecord) -> None:
        """Give a timer's dead letter the stored state as its value, and a header with the kind of timer.

        Both are needed to retry it. The state is still in the partition, because the call's changes have not
        been applied.
        """
        value = value_of(part.store.entries.get(address_of(timer.key or b"", timer.slot)))
        if value is not None:
            value = self._operator.dead_letter_value(timer.slot, value)
        header = TIMER_HEADER, self._operator.timer_kind
        item.outputs = [
            replace(letter, value=value, headers=(header, *letter.headers)) for letter in item.outputs
        ]

    # -- calls -----------------------------------------------------------------------------------------------

    def _is_skipped(self, item: Item[Record]) -> bool:
        """Make the item a dead letter if its call became one during a pause, and return whether it did."""
        if (earlier := self._skipped.take(item.record)) is not None:
            item.adopt_dead_letter(earlier)
        return item.is_dead

    def _fail(self, item: Item[Record], failure: Raised) -> None:
        """Make the item a dead letter if the program says so, and otherwise pause the step by raising."""
        if self._is_skipped(item) or self._failures.skip_at_once(item, failure.error):
            return
        self.current = self._resumable = item
        self.pause(failure)

    def _take_checked(self, part: PartitionState, item: Item[Record]) -> Effect | None:
        """Return the effect from :meth:`accept_checked`, if this is its call at the same watermark."""
        assert self._checked is not None, "the caller has checked that there is an effect"
        (checked_item, watermark, effect), self._checked = self._checked, None
        is_same_call = call_id(checked_item.record) == call_id(item.record) and watermark == part.watermark
        return effect if is_same_call else None

    def _call(self, part: PartitionState, item: Item[Record], at: int) -> None:
        """Call the operator for a record or a timer, and apply its *effect*: its outputs and changed entries.

        If the call fails, pause the step, unless the record can be dead-lettered at once.
        """
        # This runs for every record and timer, so it is not divided into helper methods.
        call = self.call
        if self._skipped.by_call and self._is_skipped(item):
            return

        effect: Any = None if self._checked is None else self._take_checked(part, item)
        if effect is None:
            self.current = item
            function = self._call_in_partition
            if self.extracts_time:
                function = partial(function, at=at)
            effect = self.watch.call(function, item.record, call.checked)
            if effect is None:  # The call was abandoned, as in ``attempt``.
                raise _Abandoned

        if type(effect) is not Raised and effect.pending is not None:
            outputs = self._operator.apply(self, part, item, effect.pending)
            if type(outputs) is Raised:
                effect = outputs
            elif outputs:
                effect += outputs
        if type(effect) is Raised:
            self._fail(item, effect)
            return
        self.successes += effect.ran_user_code

        if effect.changes is None:  # The record is late.
            self.send_to_late_topic(part, item)
            return
        # An effect is a list of outputs. An empty one may still hold a result of plain bytes in ``value``.
        if not effect:
            item.value = effect.value
        elif self._operator.batches_results and item.kind == "record":
            # With ``early="batch"``, a commit writes only the latest early result of each window.
            for output in effect:
                result = output.value, output.key, output.timestamp_ms or 0, output.headers
                keep_latest(part, item.record.key or b"", result)
        else:
            item.outputs = effect

        for address, entry in effect.changes.items():
            part.store.put(address, entry)
