"""Feeds ``log.process`` with ``state`` or ``event_time``, and commits the state with outputs and offsets.

For each partition that it affects, a transaction holds the outputs, the changed keys, a progress record and
the offsets. The offsets are staged even if they have not moved, because that is how the group's coordinator
rejects a former owner. A failed transaction rolls the state in memory back to the last commit.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Sequence
from contextlib import AsyncExitStack
from functools import partial
from itertools import groupby
from operator import attrgetter
from typing import Final, TypeAlias

import msgspec

from raftlog.client.cluster.cluster_client import ClusterClient
from raftlog.client.consumer.aio_consumer import Consumer
from raftlog.client.consumer.offsets import LOOKUP_TIMEOUT_S, UNKNOWN_TERM, OffsetFinder
from raftlog.client.processing.call_watch import CallWatch
from raftlog.client.processing.calls import Calls
from raftlog.client.processing.failure_policy import Ticket
from raftlog.client.processing.group_reader import GroupReader
from raftlog.client.processing.item import Item
from raftlog.client.processing.partition_state import (
    KEY_PREFIX,
    PROGRESS_KEY,
    WATERMARK_HEADER,
    Forwarded,
    Input,
    PartitionState,
    Progress,
)
from raftlog.client.processing.running_calls import wait_for_calls
from raftlog.client.processing.source import WITNESS_BYTES_MAX, WITNESS_RECORDS_MAX, RejectedOutput
from raftlog.client.processing.state_call import StateCall
from raftlog.client.processing.state_failures import StateFailures
from raftlog.client.processing.state_step import Step
from raftlog.client.processing.state_topic import StateTopic
from raftlog.client.processing.work import Work
from raftlog.client.producer.aio_producer import Producer
from raftlog.errors import RaftlogError, TransactionAborted
from raftlog.net.rpc import OFFSET_LATEST, READ_UNCOMMITTED
from raftlog.record.types import Record, TopicPartition
from raftlog.stateful import FOREVER, NEVER

log = logging.getLogger("raftlog.client")

STEP_S: Final = 1.0
"""A step ends after this long, so that the results of a slow function are committed."""
PAUSED_STEP_S: Final = 0.25
"""A step that waits for a failed call or for the rate limit is committed once it is this old."""
LOOKUP_S: Final = 1.0
"""The interval at which the topics' metadata and the inputs' ends are refreshed."""
FORWARD_S: Final = 1.0
STALLED_WARNING_S: Final = 60.0
"""After this long without records, a worker warns that timers cannot fire."""

ReadRetried: TypeAlias = Callable[[TopicPartition, int], Awaitable[list[Record]]]
"""Returns the next retried dead letters of a source partition, given the offset that the state has reached.

The source calls this before each step, if all the records from the previous call are committed or dropped.
It passes the very same objects to ``finish_in_transaction``, as the records of items.
"""


class StateSource:
    """A :class:`~raftlog.client.processing.source.Source` whose partitions have state and a watermark."""

    def __init__(self, cluster: ClusterClient, work: Work, calls: Calls, read_retried: ReadRetried) -> None:
        self._cluster = cluster
        self._read_retried = read_retried
        self._work = work
        self._calls = calls
        self._event_time = work.config.event_time
        self._topic = StateTopic(cluster, work)
        self._consumer: Consumer
        self._reader: GroupReader
        self._owned: set[TopicPartition] = set()
        self._loading: dict[int, asyncio.Task[PartitionState]] = {}
        self._parts: dict[int, PartitionState] = {}
        self._step: Step | None = None
        """The step that is running or has not been collected. Until then, nothing else may use its state."""
        self._writing: dict[PartitionState, Progress] = {}
        """The partitions that the current transaction affects."""
        self._forwarding: dict[int, int | None] = {}
        """The watermarks that the current transaction forwards."""
        self._forward_at = 0.0
        self._step_began_at = 0.0
        self._state_call = StateCall(work, calls, self._topic)
        self._failures = StateFailures(work, calls, self._state_call, self._parts)
        self._ends: tuple[float, dict[Input, int]] | None = None
        """A lookup of the inputs' high watermarks that has not been applied yet, and when it began."""
        self._has_warned = False

    async def open(self, stack: AsyncExitStack) -> None:
        """Create the topics and the consumer, and register their cleanup on ``stack``."""
        work = self._work
        await self._topic.open()
        # The state decides where reading starts. The consumer resets only if retention has overtaken it.
        settings = {"auto_offset_reset": "earliest"} | ({"assignor": "range"} if len(work.source) > 1 else {})
        config = work.consumer_config(on_assigned=self._on_assigned, on_revoked=self._on_revoked, **settings)
        self._consumer = await stack.enter_async_context(Consumer(self._cluster, work.source, config))
        self._reader = GroupReader(self._consumer, self._calls)
        stack.callback(lambda: self._on_revoked(list(self._owned)))
        stack.callback(asyncio.create_task(self._keep_looking_up()).cancel)
        if work.until_end:
            core = self._consumer._core
            core.poll_stop_offsets = await core.assignment.end_offsets()

    # -- owning partitions -----------------------------------------------------------------------------------

    def _on_assigned(self, places: Sequence[TopicPartition]) -> None:
        self._owned.update(places)
        self._consumer._core.pause([places])
        self._calls.changed.set()

    def _on_revoked(self, places: Sequence[TopicPartition]) -> None:
        """Drop the state of these partitions, because another owner may change it before they return."""
        self._owned.difference_update(places)
        for _, index in places:
            self._parts.pop(index, None)
            self._failures.give_up(index)
            if self._step is not None:
                self._step.is_cut_short = True
            if (loading := self._loading.pop(index, None)) is not None and not loading.cancel():
                loading.exception()  # the result no longer matters
        if idle := [place for place in self._owned if place.partition not in self._parts]:
            self._consumer._core.pause([idle])  # the other inputs of a join

    def _load_assigned(self) -> None:
        """Start loading each partition that this worker holds of every source, and adopt the loaded ones."""
        for index, task in list(self._loading.items()):
            if task.done():
                del self._loading[index]
                part = self._parts[index] = task.result()
                self._seek(part)
        for index in sorted({place.partition for place in self._owned} - {*self._parts, *self._loading}):
            if all((name, index) in self._owned for name in self._work.source):
                task = self._loading[index] = asyncio.create_task(self._load(index))
                task.add_done_callback(lambda _: self._calls.changed.set())

    async def _load(self, index: int) -> PartitionState:
        part = await self._topic.load(index, self._consumer._core.in_group.member)
        for source, end in (await self._find_ends([part])).items():
            if end < source.offset:
                raise self._topic.went_back(source.place)
            source.end = end
        return part

    def _seek(self, part: PartitionState) -> None:
        for source in part.inputs:
            self._consumer._core.seek(source.place, source.offset)

    async def _find_ends(self, parts: Sequence[PartitionState]) -> dict[Input, int]:
        """Look up high watermarks, so that an input behind an open transaction does not seem to be idle."""
        pairs = [
            (source, topic.partitions[part.index])
            for part in parts
            for source, topic in zip(part.inputs, self._topic.sources, strict=True)
        ]
        finder = OffsetFinder(self._cluster, READ_UNCOMMITTED)
        ends = await finder.find_each([view for _, view in pairs], OFFSET_LATEST)
        return {source: end for (source, _), end in zip(pairs, ends, strict=True)}

    async def _keep_looking_up(self) -> None:
        clock = asyncio.get_running_loop().time
        while True:
            await asyncio.sleep(LOOKUP_S)
            try:
                await self._cluster.metadata([*self._work.source, self._topic.name], timeout=LOOKUP_TIMEOUT_S)
                if self._event_time is not None or len(self._work.source) > 1:
                    self._ends = clock(), await self._find_ends(list(self._parts.values()))
            except RaftlogError as error:
                log.info("group %s: cannot look up the ends of the sources: %s", self._work.group, error)

    # -- taking records --------------------------------------------------------------------------------------

    async def take(self, *, is_stopping: bool) -> None:
        """Follow the group's rebalances, and start or continue a step if no call is running."""
        calls, loop = self._calls, asyncio.get_running_loop()
        if not is_stopping and self._failures.is_open():
            self._load_assigned()
            reads_ahead = self._failures.lacks_trials() and self._has_room_for_trials()
            await (self._poll(reads_ahead=True) if reads_ahead else self._reader.poll(0))
            return
        if is_stopping or calls.running or self._step is not None:
            await self._reader.poll(0)
        else:
            await self._prepare_step()
        if is_stopping or calls.running or calls.error or self._failures.is_open():
            return
        if (step := self._step) is not None and not step.is_complete:
            if permits := calls.permits(loop.time()):
                self._state_call.update_limits(self._cluster.runtime.wall_ms())
                calls.start(partial(self._run, step, permits))
            elif calls.rate is not None:
                loop.call_at(calls.rate.next_at, calls.changed.set)

    async def _prepare_step(self) -> None:
        await self._topic.check()
        self._load_assigned()
        for source in [each for part in self._parts.values() for each in part.inputs if not each.retried]:
            if retried := await self._read_retried(source.place, source.offset):
                source.add_retried(retried)
        if any(part.has_work() for part in self._parts.values()):
            await self._reader.poll(0)
        else:
            await self._poll()
            self._advance_time()
        if working := [part for part in self._parts.values() if part.has_work()]:
            self._work.note_step("polled")
            late = self._topic.late_name
            self._step = Step(self._work, self._calls, self._state_call, self._failures, late, working)
            self._step_began_at = asyncio.get_running_loop().time()

    def _has_room_for_trials(self) -> bool:
        waiting = [each.waiting for part in self._parts.values() for each in part.inputs]
        if sum(map(len, waiting)) >= self._work.config.batch_records + WITNESS_RECORDS_MAX:
            return False
        return sum(len(record.value or b"") for each in waiting for record in each) < WITNESS_BYTES_MAX

    async def _poll(self, *, reads_ahead: bool = False) -> None:
        """Poll the inputs that have no waiting records, or with ``reads_ahead`` all inputs."""
        core = self._consumer._core
        for part in self._parts.values():
            for source in part.inputs:
                is_paused = bool(source.waiting) and not reads_ahead
                if core.assignment.find(source.place).paused != is_paused:
                    (core.pause if is_paused else core.resume)([source.place])
        records = await self._reader.poll(self._work.config.batch_records)
        for (topic, index), run in groupby(records, attrgetter("topic", "partition")):
            source = self._parts[index].inputs[self._work.source.index(topic)]
            source.waiting.extend(run)
            source.quiet_since = None
            if source.waiting[source.retried].offset < source.offset:
                raise self._topic.went_back(source.place)
        if records:
            self._calls.changed.set()  # a join may have to poll again before it has work

    def _advance_time(self) -> None:
        """Advance the watermarks that follow the clock, idleness or a drain instead of records."""
        assignment = self._consumer._core.assignment
        (looked_up_at, ends), self._ends = self._ends or (0.0, {}), None
        for part in self._parts.values():
            is_finished = True
            for source in part.inputs:
                reading = assignment.find(source.place)
                source.end = ends.get(source, source.end)
                is_at_end = (reading.position or 0) >= source.end
                source.has_lag = not (is_at_end or reading.has_stopped)
                is_finished &= reading.has_stopped and not source.waiting
                if source.waiting or not is_at_end:
                    source.quiet_since = None
                elif source in ends:
                    self._note_quiet(part, source, looked_up_at)
            if self._event_time is None:
                part.watermark = max(part.watermark, self._cluster.runtime.wall_ms())
            elif is_finished and self._work.drains:
                part.drain()

    def _note_quiet(self, part: PartitionState, source: Input, now: float) -> None:
        """Apply ``idle`` to an input that was read to its end at the time ``now``."""
        if source.quiet_since is None:
            source.quiet_since, source.idle_ms = now, 0
        quiet_ms, time = int((now - source.quiet_since) * 1000), self._event_time
        if time is None or time.lateness_ms is None:
            return
        if time.idle_ms is None:
            if quiet_ms >= STALLED_WARNING_S * 1000 and part.has_timers and not self._has_warned:
                self._has_warned = True
                log.warning(
                    "group %s: timers and windows are waiting, because %s[%d] has had no records for %.0f s: "
                    "set EventTime(idle=...) to let the clock advance the watermark",
                    *(self._work.group, *source.place, STALLED_WARNING_S),
                )
        elif quiet_ms >= time.idle_ms:
            if source.watermark == NEVER:
                source.is_ignored = True
            else:
                source.watermark = min(source.watermark + quiet_ms - source.idle_ms, FOREVER)
                source.idle_ms = quiet_ms
            part.follow_inputs()

    async def _run(self, step: Step, permits: int, ticket: Ticket, watch: CallWatch) -> None:
        calls, loop = self._calls, asyncio.get_running_loop()
        timer = loop.call_at(self._step_began_at + STEP_S, setattr, step, "is_cut_short", True)
        try:
            await wait_for_calls(watch, calls.caller.run(partial(step.run, watch, permits)))
        finally:
            timer.cancel()
        failure = watch.abandoned or step.failure
        if calls.rate is not None:
            calls.rate.spend(step.successes + (failure is not None), ticket.time)
        if step.successes:
            calls.outcomes.note_success([], ticket)
        if failure is not None and self._parts.get(step.current.record.partition) in step.items:
            self._failures.begin(step.current)
            ticket = Ticket(ticket.number, loop.time() - watch.mean_call_s())
            await calls.outcomes.conclude([step.current], [failure], ticket)

    # -- writing ---------------------------------------------------------------------------------------------

    def take_ahead(self) -> None:
        """Do nothing, because the next step must see the state only after it is committed."""

    def collect(self) -> list[Item[Record]] | None:
        """Return the items of the finished step, and choose the partitions that the transaction affects."""
        calls, step = self._calls, self._step
        if calls.running:
            return None
        may_pause = asyncio.get_running_loop().time() < self._step_began_at + PAUSED_STEP_S
        if step is not None and may_pause and not (step.is_complete or calls.is_winding_down):
            return None
        self._step = None
        items: list[Item[Record]] = []
        if step is not None:
            for part, some in step.items.items():
                if some and self._parts.get(part.index) is part:
                    items += some
                    part.is_changed = True
        is_due = self._calls.is_winding_down or asyncio.get_running_loop().time() >= self._forward_at
        self._forwarding = self._unforwarded() if is_due else {}
        affected = [
            part for part in self._parts.values() if part.is_changed or part.index in self._forwarding
        ]
        if not affected:
            return None
        positions = self._consumer.positions_for_commit()
        for source in (each for part in affected for each in part.inputs if not each.waiting):
            # Pass the transaction markers behind the last record, which would otherwise count as lag.
            source.offset = max(source.offset, positions.get(source.place, (0, UNKNOWN_TERM))[0])
        self._writing = {
            part: part.progress(keeps_watermark=self._event_time is not None) for part in affected
        }
        return items

    def _unforwarded(self) -> dict[int, int | None]:
        """Return the watermarks that have changed since they were last forwarded."""
        if self._event_time is None or not self._event_time.forward:
            return {}
        marks = ((part, part.watermark_to_forward()) for part in self._parts.values())
        return {part.index: mark for part, mark in marks if mark != part.forwarded}

    async def send_results(self, producer: Producer, done: Sequence[Item[Record]]) -> RejectedOutput | None:
        """Send the changed keys, the progress records, and the watermarks, which must follow the outputs."""
        name, sink = self._topic.name, self._work.sink
        for part, progress in self._writing.items():
            for key in part.undo:
                await producer.send(name, part.entries.get(key), KEY_PREFIX + key, (), part.index)
            await producer.send(name, msgspec.json.encode(progress), PROGRESS_KEY, (), part.index)
        if self._forwarding and sink is not None:
            header = (
                WATERMARK_HEADER,
                msgspec.json.encode(Forwarded(self._topic.partitions, self._forwarding)),
            )
            for view in (await self._cluster.topic(sink, timeout=LOOKUP_TIMEOUT_S)).partitions:
                await producer.send(sink, b"", None, [header], view.index)
        return None

    def note_rejected(self, item: Item[Record], error: RaftlogError) -> None:
        """Have the step computed again without this call, because later calls have seen its state change."""
        self._failures.note_rejected(item)
        raise TransactionAborted(
            f"an output was rejected, so its batch is computed again: {error}"
        ) from error

    def finish_in_transaction(self, producer: Producer, done: Sequence[Item[Record]]) -> None:
        """Stage the offsets of all affected partitions, including offsets that have not moved."""
        offsets = {each.place: (each.offset, UNKNOWN_TERM) for part in self._writing for each in part.inputs}
        producer._manager.stage(self._consumer.member, offsets)

    async def finish(self, done: Sequence[Item[Record]]) -> None:
        """Note that the transaction has committed."""
        for part, progress in self._writing.items():
            part.note_committed(progress)
            part.forwarded = self._forwarding.get(part.index, part.forwarded)
        if self._forwarding:
            self._forward_at = asyncio.get_running_loop().time() + FORWARD_S
        self._failures.note_committed(done)

    async def give_back(self, left: Sequence[Item[Record]], pause_s: float) -> None:
        """Roll all partitions back to their last commit, and sleep for ``pause_s`` seconds."""
        await self._calls.running.wait_until_idle()
        self._failures.give_up()
        self._step = None
        for part in self._parts.values():
            part.roll_back()
            self._seek(part)
        await asyncio.sleep(pause_s)

    async def is_over(self) -> bool:
        """Return whether all records up to the end are committed, all due timers have fired, and all
        watermarks are forwarded.
        """
        parts = self._parts.values()
        if self._step is not None or {place.partition for place in self._owned} != self._parts.keys():
            return False
        if any(
            part.is_changed or part.has_work() or any(each.waiting for each in part.inputs) for part in parts
        ):
            return False
        if self._work.drains and any(part.watermark < FOREVER for part in parts):
            return False
        return not self._unforwarded() and self._consumer._core.all_stopped()
