"""Feeds ``log.process`` with ``state`` or ``event_time``, and commits the state with outputs and offsets.

A worker alternates between two phases. During a *step*, the function's thread has the partitions. During a
*commit*, the event loop has them. A failed commit rolls the state in memory back to the previous one.
With a backlog, several steps may share one commit (see ``transaction_budget``).
"""

import asyncio
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import AsyncExitStack
from functools import partial
from typing import Final, TypeAlias

from msgspec import UNSET

from raftlog.client.cluster.cluster_client import ClusterClient
from raftlog.client.producer.aio_producer import Producer
from raftlog.client.work.runner import Raised
from raftlog.client.work.work import ProcessStats, Work
from raftlog.errors import RaftlogError, StateMismatch, TransactionAborted
from raftlog.model.stateful import FOREVER
from raftlog.model.time_status import LateRecords
from raftlog.processing.calling.call_watch import CallWatch
from raftlog.processing.calling.calls import Calls
from raftlog.processing.calling.output_check import FailedResult, InvalidReturnValue, UncheckedOutputs
from raftlog.processing.calling.running_calls import wait_for_calls
from raftlog.processing.engine.call import StateCall
from raftlog.processing.engine.early_results import early_items
from raftlog.processing.engine.operator import Effect
from raftlog.processing.engine.step import Step
from raftlog.processing.event_time.forwarding import FORWARD_S, Forwarder
from raftlog.processing.event_time.partition import PartitionState, Promise
from raftlog.processing.item import Item
from raftlog.processing.joins.operators import Join
from raftlog.processing.source_protocol import RejectedOutput
from raftlog.processing.stateful_stage.block_permit import BlockPermit
from raftlog.processing.stateful_stage.commit import Commit
from raftlog.processing.stateful_stage.drain import GroupDrain
from raftlog.processing.stateful_stage.expectations import Expectations
from raftlog.processing.stateful_stage.failures import StateFailures
from raftlog.processing.stateful_stage.ownership import WIDE_PARTITIONS, OwnedPartitions
from raftlog.processing.stateful_stage.report import TimeReport
from raftlog.processing.stateful_stage.topic import StateTopic
from raftlog.processing.stored_state.layout import Forwarded, block_header_in, is_watermark
from raftlog.processing.transaction_budget import BULK_SCALE, SHORT_PACE_MS, TransactionBudget
from raftlog.record.types import Record, TopicPartition

STEP_S: Final = 1.0
"""A step ends after this long, so that the results of a slow function are committed."""
PAUSED_STEP_S: Final = 0.25
"""A step that waits for a failed call or for the rate limit is committed once it is this old."""
REPORT_S: Final = 1.0
_PARTITIONS_PER_S: Final = 30
"""How many partitions a stage with more than ``WIDE_PARTITIONS`` aims to commit in a second."""
WIDE_DELAY_S: Final = 1.0
"""How much later the results of such a stage may appear."""

ReadRetried: TypeAlias = Callable[[TopicPartition, int], Awaitable[list[Record]]]
"""Returns the next retried dead letters of a source partition, given the offset that the state has reached.

The source calls this before the first step of each transaction, if all the records from the previous call are
committed or dropped. It passes the very same objects to ``finish_in_transaction``, as the records of items.
"""


class StateSource:
    """A :class:`~raftlog.processing.source_protocol.Source` whose partitions have state and a watermark."""

    def __init__(self, cluster: ClusterClient, work: Work, calls: Calls, read_retried: ReadRetried) -> None:
        self.stats = ProcessStats()
        """Receives the watermarks. The loop replaces this with its own counters."""
        self.report: Final = TimeReport(work)
        self._cluster = cluster
        self._work = work
        self._calls = calls
        self._read_retried = read_retried
        self._event_time = work.config.event_time
        self._parts: dict[int, PartitionState] = {}

        # A *step* applies one batch of records and timers to the state in memory. Several may share one
        # commit.
        self._step: Step | None = None
        """The step that is running or has not been collected. Until then, nothing else may use its state."""
        self._step_began_at = 0.0
        self._next_step_at = 0.0
        self._uncommitted_items: dict[PartitionState, list[Item[Record]]] = {}
        """The items of the steps that have ended since the last commit."""
        self._budget = TransactionBudget(work.config)

        self._commit: Commit
        """What :meth:`collect` has last chosen to write."""
        self._forwarder = Forwarder(work, self._parts)
        self._watermarks_to_send: Forwarded | None = None
        """The watermarks that :meth:`collect` has last chosen to send."""
        self._report_at = 0.0

    async def open(self, stack: AsyncExitStack) -> None:
        """Create the topics and the consumer, and register their cleanup on ``stack``."""
        cluster = self._cluster
        work = self._work
        calls = self._calls
        # Only now has the user's class been constructed.
        self._call = StateCall(
            work,
            calls.caller.lasting_function(),
            converter=calls.converter,
            check=calls.check.checked,
            sink=calls.check,
        )
        self._permit = None
        if (identity := self._call.operator.window_identity) is not None:
            self._permit = BlockPermit(cluster, work, identity)
        # Operators that process records in bulk get larger transactions.
        if self._call.parser is not None or isinstance(self._call.operator, Join):
            self._budget.scale = BULK_SCALE
        self.report.updates_results = self._call.operator.batches_results

        calls.report.state_size = lambda: (
            sum(len(part.store.entries) for part in self._parts.values()),
            sum(part.store.committed_bytes for part in self._parts.values()),
        )

        self._failures = StateFailures(calls)
        self._state_topic = StateTopic(cluster, work, self._call.operator)
        self._owned = OwnedPartitions(
            cluster,
            work,
            calls=calls,
            topic=self._state_topic,
            parts=self._parts,
            on_revoked=self._on_revoked,
        )
        self._drain = GroupDrain(work, self._state_topic, calls.changed.set)
        self._expectations = Expectations(work.group, self._state_topic)
        calls.report.result_warning = self._expectations.current_warning

        await self._state_topic.open()
        await self._owned.open(stack)
        stack.callback(self._drain.close)
        # Mention the remaining late records at the end. The time matters only for the next warning, so 0.0
        # will do.
        stack.callback(self.report.warn_of_late_records, 0.0)

    def _on_revoked(self, index: int) -> None:
        self._failures.give_up(index)
        if self._step is not None:
            self._step.is_cut_short = True

    # -- steps -----------------------------------------------------------------------------------------------

    async def take(self, *, is_stopping: bool) -> None:
        """Follow the group's rebalances, and start or continue a step if no call is running.

        A *step* applies one batch of records and timers to the state in memory.
        """
        calls = self._calls
        owned = self._owned
        # The results of earlier steps wait to share one commit, and a rebalance is pending. Let the loop
        # commit them first, or the work on the partitions that leave would be wasted. The rebalance is
        # postponed only while the transaction is within its budget of time and size.
        if self._uncommitted_items and owned.is_rebalancing and self._budget.has_room():
            if self._step is not None:
                self._step.is_cut_short = True
            return

        # While a failed call waits for its retry, no record is polled and no input can become idle.
        is_waiting = self._failures.is_waiting() or calls.healer.is_replacing
        is_step_in_progress = bool(calls.running) or self._step is not None
        if is_stopping or is_waiting or is_step_in_progress:
            await owned.follow_group()
        else:
            await self._prepare_step()

        if not (is_stopping or calls.running or calls.error or self._failures.is_waiting()):
            self._continue_step()

    def _continue_step(self) -> None:
        """Start a run of the incomplete step, or wake the loop once the rate limit allows that."""
        step = self._step
        calls = self._calls
        if step is None or step.is_complete or not calls.may_call():
            return

        loop = asyncio.get_running_loop()
        permits = calls.permits(loop.time())
        if permits:
            self._call.update_limits(self._cluster.runtime.wall_ms(), self._state_topic.record_bytes_max)
            self._call.output_bytes_max = calls.check.sink_bytes_max()
            calls.running.start(partial(self._run, step, permits))
        elif calls.rate is not None:
            loop.call_at(calls.rate.next_at, calls.changed.set)

    async def _prepare_transaction(self) -> None:
        """Check the topics and the partitions, and read retried dead letters, before a transaction's first
        step.
        """
        parts = self._parts.values()
        await self._state_topic.check()
        self._owned.load_assigned()

        for part in parts:
            if part.fatal_record is not None:
                raise self._error_for_fatal_record(part, part.fatal_record)

        for source in [
            candidate for part in parts for candidate in part.inputs if not candidate.retried_count
        ]:
            if retried := await self._read_retried(source.place, source.offset):
                source.add_retried(retried)
        if self._permit is not None:
            await self._permit.update(list(parts))
        self._budget.begin()

    def _error_for_fatal_record(self, part: PartitionState, record: Record) -> StateMismatch:
        """Return the error for a record at which a step has had to stop.

        The record is an unusable block, holds the watermarks of a second stage, or is too late for a drain.
        """
        if part.watermark < FOREVER and (header := block_header_in(record)):
            return self._state_topic.advice.unusable_block(record, header)
        if part.watermark < FOREVER and not is_watermark(record):
            watermark = max(part.watermark, part.input_of(record.topic).clock.watermark)
            return self._state_topic.advice.late_for_timers(record, watermark - record.timestamp_ms)
        if not is_watermark(record):
            return self._state_topic.advice.drained(record)
        first_writer = part.input_of(record.topic).clock.upstream
        assert first_writer is not None, "a second writer follows a first one"
        return self._state_topic.advice.second_writer(record, first_writer)

    async def _keep_pace(self) -> None:
        """Sleep until the next poll is due, so that records accumulate into larger transactions.

        Do not sleep if the worker is starting or has a backlog. The interval applies after empty polls too.
        Without that, one transaction of the previous stage would often cause two transactions in this stage,
        because its partitions become readable one after another.
        """
        clock = asyncio.get_running_loop().time
        owned = self._owned
        is_behind = owned.has_backlog or any(
            part.has_work() or any(source.expects_more_records for source in part.inputs)
            for part in self._parts.values()
        )
        if clock() < self._next_step_at and owned.is_settled and not is_behind:
            await asyncio.sleep(self._next_step_at - clock())
        self._next_step_at = clock() + self._pace_s()

    def _pace_s(self) -> float:
        work = self._work
        partitions = self._state_topic.partitions
        if work.pace_s <= SHORT_PACE_MS / 1000:  # someone may be waiting for the outputs
            return work.pace_s
        # A stage behind a ``regroup`` receives its records in the bursts of the first stage, so waiting
        # longer would only add to the delay.
        if partitions <= WIDE_PARTITIONS or work.regrouped or "batch_ms" in work.config.model_fields_set:
            return work.pace_s
        usual_s = FORWARD_S if self._event_time is not None and self._event_time.forward else work.pace_s
        return min(partitions / _PARTITIONS_PER_S, usual_s + WIDE_DELAY_S)

    async def _prepare_step(self) -> None:
        """Poll for records unless some are waiting, and create the next step if any partition has work."""
        # A paced stage waits before the first step of a transaction, so that more records accumulate.
        # ``_uncommitted_items`` holds the results of the transaction's earlier steps.
        if self._work.pace_s and not self._uncommitted_items:
            await self._keep_pace()
        parts = self._parts.values()
        now = asyncio.get_running_loop().time()

        is_first_step = not self._uncommitted_items
        if is_first_step:
            await self._prepare_transaction()

        if any(part.has_work() for part in parts):
            await self._owned.follow_group()
        else:
            await self._owned.poll()
            self._owned.advance_time()

        if is_first_step and self._event_time is not None and now >= self._report_at:
            await self._report_periodically(now)

        if parts_with_work := self._partitions_for_step():
            if is_first_step:
                self._work.note_step("polled")
            self._step = Step(self._call, self._failures, parts_with_work)
            self._step_began_at = asyncio.get_running_loop().time()

    async def _report_periodically(self, now: float) -> None:
        """Report the event time, stalled watermarks and unmet expectations, and schedule the next report."""
        parts = self._parts.values()
        self._report_at = now + REPORT_S
        self._report_time((), LateRecords(), now)
        self.report.check_stalls(parts, now)
        await self._expectations.check(parts, now)

    def _partitions_for_step(self) -> list[PartitionState]:
        """Return the partitions to process in the next batch. A failed call is repeated before any other."""
        failing = self._failures.failing_partition
        parts = filter(PartitionState.has_work, self._parts.values())
        return sorted(parts, key=lambda part: part.index != failing)

    def _report_time(self, committed: Sequence[Item[Record]], late: LateRecords, now: float) -> None:
        self.report.note_committed(committed, late, now)
        self.report.note_watermarks(self._parts.values())
        # Other threads may be reading the dict, so it is replaced.
        self.stats.watermarks = self.stats.watermarks | self.report.watermarks

    async def _run(self, step: Step, permits: int, watch: CallWatch) -> None:
        """Run a step on the function's thread, and pass its outcome to the failure policy."""
        calls = self._calls
        loop = asyncio.get_running_loop()

        began_at = loop.time()

        def cut_short() -> None:
            step.is_cut_short = True

        # End a slow step early, so that what it has done is committed.
        timer = loop.call_at(self._step_began_at + STEP_S, cut_short)
        try:
            await wait_for_calls(watch, calls.caller.run(partial(step.run, watch, permits)))
        finally:
            timer.cancel()

        # The step's thread normally flushes the operator's buffer. If that thread hangs in a call and was
        # abandoned, do it here instead.
        if watch.abandon_reason:
            step.flush()
        failure = watch.abandon_reason or step.failure
        # A step may handle many records without calling the function, so the call statistics need this count.
        watch.bulk_count = step.successes

        if calls.rate is not None:
            calls.rate.spend(step.successes + (failure is not None), began_at)

        if failure is not None and isinstance(failure.error, UncheckedOutputs):
            failure = await self._check_after_lookup(step, failure.error)
        is_revoked = failure is not None and self._part_of_pause(step) is None
        self._failures.conclude_run(step, None if is_revoked else failure)

    def _part_of_pause(self, step: Step) -> PartitionState | None:
        """Return the partition of the call at which a step has paused, or None if it has been revoked."""
        part = self._parts.get(step.current.record.partition)
        return part if part in step.items else None

    async def _check_after_lookup(self, step: Step, unchecked: UncheckedOutputs) -> Raised | None:
        """Check outputs whose topic had to be looked up first. Return the failure if they are rejected."""
        try:
            await self._calls.check.check_after_lookup(unchecked.outputs)
        except (FailedResult, InvalidReturnValue) as error:
            return Raised(error)
        if isinstance(unchecked.outputs, Effect) and (part := self._part_of_pause(step)) is not None:
            step.accept_checked(part, unchecked.outputs)
            # The lookup may have taken long, and a new step would repeat the call.
            self._step_began_at = asyncio.get_running_loop().time()
        return None

    def take_ahead(self) -> None:
        """Do nothing, because the next step must see the state only after it is committed."""

    # -- commits ---------------------------------------------------------------------------------------------

    def collect(self) -> list[Item[Record]] | None:
        """Return the items of the finished steps, and decide what else their transaction holds.

        Return None if there is nothing to commit yet. An empty list means that the transaction has no outputs
        of calls, but holds progress or watermarks.
        """
        calls = self._calls
        step = self._step
        now = asyncio.get_running_loop().time()
        if calls.running:
            return None
        if step is not None and self._may_still_continue(step, now):
            return None

        self._step = None
        # With a backlog, another step may share this transaction.
        if step is not None and self._add_step_and_may_continue(step):
            calls.changed.set()
            return None

        items = self._take_uncommitted_items()
        # A *promise* is what a partition tells the next stage about its watermark.
        promises = self._promises_to_send(has_items=bool(items), now=now)

        affected = self._partitions_to_write(promises)
        if not (affected or promises):
            return None

        self._watermarks_to_send = None
        if promises:
            self._watermarks_to_send = self._forwarder.message(promises, self._state_topic.partitions)
        self._commit = Commit(self._owned.positions(), affected, promises)
        self._budget.note_writing()
        return items

    def _partitions_to_write(self, promises: Mapping[PartitionState, Promise]) -> list[PartitionState]:
        """Return the partitions that have changed, or whose promise differs from the last one that they
        sent.
        """
        return [
            part
            for part in self._parts.values()
            if part.is_changed or promises.get(part, part.forwarded) != part.forwarded
        ]

    def _may_still_continue(self, step: Step, now: float) -> bool:
        """Return whether to give an incomplete step a moment to continue, before a part of it is committed.

        Such a step is waiting for a failed call or for the rate limit.
        """
        is_recent = now < self._step_began_at + PAUSED_STEP_S
        return is_recent and not (step.is_complete or self._calls.is_winding_down)

    def _take_uncommitted_items(self) -> list[Item[Record]]:
        """Remove and return the items of the finished steps, except those of partitions that were revoked."""
        deferred = self._uncommitted_items
        self._uncommitted_items = {}

        items: list[Item[Record]] = []
        for part, part_items in deferred.items():
            if part_items and self._parts.get(part.index) is part:
                items += part_items + early_items(part)
                part.is_changed = True
                if part.saved.former is not UNSET:
                    part.has_succeeded |= any(
                        item.kind in ("record", "timer") and not item.is_dead for item in part_items
                    )
        return items

    def _promises_to_send(self, *, has_items: bool, now: float) -> dict[PartitionState, Promise]:
        """Return the watermarks that this transaction forwards to the next stage, if any."""
        promises = self._forwarder.unsent(self._state_topic.partitions)
        is_cheap = bool(promises) and has_items and self._forwards_with_records()
        is_awaited = is_cheap and self._forwarder.may_close_window(promises)
        if self._calls.is_winding_down or is_awaited or self._forwarder.is_due(promises, now):
            return promises
        return {}

    def _forwards_with_records(self) -> bool:
        """Return whether any transaction with records may carry the watermarks, so that the next stage
        closes its windows sooner. That costs little if transactions are paced, and write to few partitions.
        """
        sink = self._cluster.cache.topics.get(self._work.sink or "")
        is_narrow = (
            sink is not None and max(len(sink.partitions), self._state_topic.partitions) <= WIDE_PARTITIONS
        )
        # With a backlog, each further watermark would only end a run of the next stage's records early.
        # The backlog's last batch may be a full one too.
        is_behind = self._owned.has_backlog and self._owned.has_unread()
        return is_narrow and self._work.pace_s > SHORT_PACE_MS / 1000 and not is_behind

    def _add_step_and_may_continue(self, step: Step) -> bool:
        """Add a step's items to the transaction, and return whether another step may precede the commit."""
        for part, items in step.items.items():
            part.note_step()
            self._uncommitted_items.setdefault(part, []).extend(items)
            self._budget.spend(items, step.bulk_entries[part])
        state_bytes = sum(part.store.changed_bytes for part in self._uncommitted_items)
        # A step that empties the inputs is not full if timers have pushed some records out of the one before.
        has_backlog = step.is_full or (step.is_complete and self._owned.has_backlog)
        is_urgent = step.is_cut_short or self._calls.is_winding_down
        return has_backlog and not is_urgent and self._budget.has_room(state_bytes)

    async def send_results(self, producer: Producer, done: Sequence[Item[Record]]) -> RejectedOutput | None:
        """Send the changed entries, the progress, and the watermarks, which must follow the outputs."""
        await self._commit.send_state(producer, self._state_topic.name)
        if self._watermarks_to_send is not None and self._work.sink is not None:
            await self._commit.send_watermarks(
                producer, self._cluster, self._work.sink, self._watermarks_to_send
            )
        return None

    def note_rejected(self, item: Item[Record], error: RaftlogError) -> None:
        """Have the step computed again without this call, because later calls have seen its state change."""
        self._failures.skipped.add(item)
        raise TransactionAborted(
            f"an output was rejected, so its batch is computed again: {error}"
        ) from error

    def finish_in_transaction(self, producer: Producer, done: Sequence[Item[Record]]) -> None:
        """Stage the offsets of all affected partitions."""
        producer._manager.stage(self._commit.member, self._commit.offsets)

    async def finish(self, done: Sequence[Item[Record]]) -> None:
        """Note that the transaction has committed."""
        now = asyncio.get_running_loop().time()
        self._commit.note_committed()
        self._budget.note_committed()
        if self._commit.promises:
            self._forwarder.note_committed(self._commit.promises, now)
        self._failures.skipped.note_committed(done)
        if self._event_time is not None:
            self._report_time(done, self._commit.late, now)

    async def give_back(self, left: Sequence[Item[Record]], pause_s: float) -> None:
        """Roll all partitions back to their last commit, and sleep for ``pause_s`` seconds."""
        await self._calls.running.wait_until_idle()
        self._failures.give_up()
        self._step = None
        self._uncommitted_items = {}
        self._budget.note_failed()
        self._owned.roll_back()
        await asyncio.sleep(pause_s)

    async def is_over(self) -> bool:
        """Return whether all records up to the end are committed, all due timers have fired, and all
        watermarks are forwarded. A drain also waits for the partitions of other members.
        """
        parts = self._parts.values()
        if self._step is not None or self._uncommitted_items or not self._owned.may_end():
            return False
        if self._forwarder.unsent(self._state_topic.partitions):
            return False
        if not all(map(_is_finished, parts)):
            return False

        self.report.warn_of_missing_watermarks(parts)
        self.report.warn_of_timers_left(parts)
        self.report.warn_of_open_windows(parts, self._call.operator)
        await self._expectations.check(parts, asyncio.get_running_loop().time(), is_at_end=True)
        return not self._work.drains or self._drain.is_complete(parts)


def _is_finished(part: PartitionState) -> bool:
    """Return whether a partition has reached its end, and has nothing left to process or to commit."""
    return not part.is_changed and part.has_ended and not part.has_work() and part.fatal_record is None
