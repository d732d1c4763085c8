"""Loads and drops partitions as the group assigns them, reads their inputs, and notices where those end."""

import asyncio
import logging
from bisect import bisect_left
from collections.abc import Callable, Iterator, Sequence
from contextlib import AsyncExitStack
from itertools import chain
from operator import attrgetter
from typing import Any, Final, NamedTuple

from raftlog.client.cluster.cluster_client import ClusterClient
from raftlog.client.consumer.aio_consumer import Consumer
from raftlog.client.consumer.group_membership import OwnedPositions, positions_of
from raftlog.client.consumer.missed_tombstones import MissedTombstones
from raftlog.client.consumer.offsets import OffsetFinder
from raftlog.client.work.work import Work
from raftlog.config import ConsumerConfig
from raftlog.errors import RaftlogError
from raftlog.model.stateful import FOREVER, NEVER
from raftlog.net.rpc_records import OFFSET_LATEST, READ_UNCOMMITTED
from raftlog.processing.calling.calls import Calls
from raftlog.processing.event_time.idleness import Lookup, Observation, lookup_interval_ms
from raftlog.processing.event_time.inputs import Input
from raftlog.processing.event_time.mirrored_inputs import Mirrors, Notes
from raftlog.processing.event_time.partition import PartitionState
from raftlog.processing.group_reader import GroupReader
from raftlog.processing.stateful_stage.key_check import KeyCheck
from raftlog.processing.stateful_stage.loading import StateLoader
from raftlog.processing.stateful_stage.peers import Peers
from raftlog.processing.stateful_stage.table_rebuild import TableRebuilds
from raftlog.processing.stateful_stage.topic import StateTopic
from raftlog.processing.stored_state.layout import is_watermark
from raftlog.record.lazy_records import LazyRecords
from raftlog.record.types import Record, TopicPartition

log = logging.getLogger("raftlog.client")

LOOKUP_S: Final = 1.0
"""How often to refresh the topics' metadata and the end offsets of the active inputs."""
WIDE_PARTITIONS: Final = 16
"""A stage with more partitions than this commits less often, because each commit writes to most of them."""
_WIDE_QUIET_S: Final = 3.0
"""How long such a stage must have had no records to count as quiet. The previous stage may send them only
every two seconds.
"""
_FETCH_WAIT_MS: Final = 5000
"""How long a fetch request waits for records.

The wait can be longer than for other consumers, because this worker does not rely on fetches to detect a dead
leader. It refreshes its metadata regularly instead.
"""
UPSTREAM_GRACE_MS: Final = 10_000
"""How long a drain waits for a previous stage whose last run was not a drain, in case it is just starting."""
_PLACE: Final = attrgetter("topic", "partition")


class _End(NamedTuple):
    """An input's end offset, the time at which it was requested, and the progress that mirrors had reported
    before then.
    """

    offset: int
    lookup: Lookup
    notes: Notes


def _by_partition(records: list[Record]) -> Iterator[list[Record]]:
    """Split polled records into one list for each partition. A partition's records must be adjacent."""

    def is_elsewhere(record: Record) -> bool:
        return _PLACE(record) != _PLACE(records[start])

    start = 0
    while start < len(records):
        stop = bisect_left(records, True, start, key=is_elsewhere)
        yield records[start:stop]
        start = stop


class OwnedPartitions:
    """The partitions of one worker with state.

    Args:
        parts: receives the loaded partitions, by index.
        on_revoked: called with the index of a partition whose state has been dropped.
    """

    def __init__(
        self,
        cluster: ClusterClient,
        work: Work,
        calls: Calls,
        topic: StateTopic,
        parts: dict[int, PartitionState],
        on_revoked: Callable[[int], None],
    ) -> None:
        self.has_backlog = False
        """Whether the latest poll has returned a full batch."""
        self._cluster = cluster
        self._work = work
        self._calls = calls
        self._state_topic = topic
        self._loader = StateLoader(cluster, work, topic)
        self._parts = parts
        self._note_revoked = on_revoked
        time = self._event_time = work.config.event_time
        # With until="drain", a stage that takes its watermarks from a separate ``log.process`` call must wait
        # until that call has finished. There is no need to wait for a ``regroup`` stage, because it has
        # already finished when the next stage drains. A stage without a lateness takes its watermarks
        # from upstream, and they come from a separate call if some source is not regrouped.
        follows_upstream = time is not None and time.lateness_ms is None
        self._drains_with_upstream = (
            work.drains and follows_upstream and len(work.regrouped) < len(work.source)
        )

        self._is_lazy = topic.operator.parses_runs(work)
        self._peers = Peers(work, topic, parts)
        self._key_check = KeyCheck(work, calls.report.note_scattered_keys)
        self._consumer: Consumer
        self._reader: GroupReader
        self._rebuilds: TableRebuilds

        self._assigned: set[TopicPartition] = set()
        self._loading: dict[int, asyncio.Task[PartitionState]] = {}
        self._stop_offsets: dict[TopicPartition, int] = {}
        """Where a run with ``until`` stops, even if a partition leaves and returns."""

        self._outages = Observation(work, cluster.name)
        self._mirrors = Mirrors(cluster, work.group, self._outages, has_grace=not work.until_end)
        self._unapplied_end_offsets: dict[Input, _End] = {}
        """The inputs' latest end offsets, which have been fetched but not yet applied to the partitions."""

        self._clock = asyncio.get_running_loop().time
        self._received_at = self._clock()
        # Adding this to the loop's monotonic clock gives times that are close to the wall clock, but never
        # jump.
        self._epoch_ms = cluster.runtime.wall_ms() - int(self._clock() * 1000)
        self._last_activity_ms = self._now_ms()
        """When the worker last loaded a partition, had data records, or failed to fetch end offsets.

        The longer ago that was, the less often the worker checks its inputs' end offsets.
        """

    def _now_ms(self) -> int:
        """Return the time for ``idle``. Unlike the wall clock, it does not jump while the worker runs."""
        return self._epoch_ms + int(self._clock() * 1000)

    def _now(self) -> Lookup:
        return Lookup(self._now_ms(), self._cluster.runtime.wall_ms())

    async def open(self, stack: AsyncExitStack) -> None:
        """Join the group, and register the cleanup on ``stack``."""
        work = self._work
        # The state decides where reading starts. The consumer resets only if retention has overtaken it.
        settings: dict[str, Any] = {}
        if work.consumer_config().skips_missing_records:
            settings["auto_offset_reset"] = "earliest"
        # A join needs the same partition of every source in one worker, which the range assignor ensures.
        if len(work.source) > 1:
            settings["assignor"] = "range"
        if "fetch_wait_ms" not in ConsumerConfig._names_of(work.config.consumer):
            settings["fetch_wait_ms"] = _FETCH_WAIT_MS
        config = work.consumer_config(on_assigned=self._on_assigned, on_revoked=self._on_revoked, **settings)

        self._consumer = Consumer(self._cluster, work.source, config)
        self._reader = GroupReader(self._consumer, work, self._calls)
        await stack.enter_async_context(self._consumer)

        core = self._consumer._core
        self._rebuilds = TableRebuilds(
            self._cluster,
            operator=self._state_topic.operator,
            calls=self._calls,
            core=core,
            reader=self._reader,
        )
        core.on_missed_tombstones = self._on_missed_tombstones

        stack.callback(lambda: self._on_revoked(list(self._assigned)))
        stack.callback(asyncio.create_task(self._keep_looking_up()).cancel)
        stack.callback(self._peers.close)

    # -- the group -------------------------------------------------------------------------------------------

    async def follow_group(self) -> None:
        """Follow the group's rebalances, without reading records."""
        await self._reader.poll(0)

    def positions(self) -> OwnedPositions:
        """Return the positions and the identity for a commit, or raise StaleMember if a partition is lost."""
        return positions_of(self._consumer)

    @property
    def is_settled(self) -> bool:
        """Whether the worker has loaded its whole share of the partitions, and no rebalance is pending."""
        member = self._consumer._core.in_group.member
        is_loaded = {place.partition for place in self._assigned} == self._parts.keys()
        return is_loaded and member.has_full_assignment and not member.has_change

    def may_end(self) -> bool:
        """Return whether the group lets a bounded run end once this worker has finished its partitions."""
        return self._reader.may_end(has_read_share=True) and self.is_settled

    @property
    def is_rebalancing(self) -> bool:
        """Whether the next poll may change the worker's partitions."""
        return self._consumer._core.needs_update

    def _on_assigned(self, places: Sequence[TopicPartition]) -> None:
        self._assigned.update(places)
        self._consumer._core.pause([places])
        self._calls.changed.set()

    def _on_revoked(self, places: Sequence[TopicPartition]) -> None:
        """Drop the state of these partitions, because another owner may change it before they return."""
        self._assigned.difference_update(places)
        for _, index in places:
            if (part := self._parts.pop(index, None)) is not None:
                self._rebuilds.drop(part)
            self._note_revoked(index)
            if (loading := self._loading.pop(index, None)) is not None and not loading.cancel():
                loading.exception()  # the result no longer matters
        if unloaded := [place for place in self._assigned if place.partition not in self._parts]:
            self._consumer._core.pause([unloaded])  # the other inputs of a join

    # -- loading ---------------------------------------------------------------------------------------------

    def load_assigned(self) -> None:
        """Start loading each partition that this worker holds of every source, and adopt the loaded ones."""
        for index, task in list(self._loading.items()):
            if task.done():
                del self._loading[index]
                part = self._parts[index] = task.result()
                self._seek(part)
        for index in sorted({place.partition for place in self._assigned} - {*self._parts, *self._loading}):
            if all((name, index) in self._assigned for name in self._work.source):
                task = self._loading[index] = asyncio.create_task(self._load(index))
                task.add_done_callback(lambda _: self._calls.changed.set())

    async def _load(self, index: int) -> PartitionState:
        """Load the state of partition ``index``, and find the end offset of each of its inputs.

        For a run with ``until``, also record in ``_stop_offsets`` where reading each input stops.
        """
        await self._wait_for_mirrors(index)
        if self._work.until_end and not self._work.drains:
            await self._find_stops_of_plain_topics(index)

        part = await self._loader.load(index, self._consumer._core.in_group.member)
        ends = await self._find_ends([part])
        for source, (end, _, _) in ends.items():
            if end < source.offset:
                raise self._state_topic.advice.went_back(source.place)
            if self._stops_at_high_watermark(source):
                self._stop_offsets.setdefault(source.place, end)
            source.end = end
            source.stop = self._stop_offsets.get(source.place)
            # Start the ``idle`` timeout afresh when the worker takes over a partition. Skip this for
            # ``log.process(until=...)``, which may return before the timeout has passed. Such a run continues
            # the timeout from the previous run instead.
            source.clock.take_over(self._now(), is_break=not self._work.until_end)

        self._unapplied_end_offsets |= ends
        self._last_activity_ms = self._now_ms()
        return part

    async def _wait_for_mirrors(self, index: int) -> None:
        """Wait until mirrors have copied partition ``index`` of each source that is needed whole.

        A join would otherwise start with an incomplete table. A drain is final, so it needs all its sources.
        """
        for topic in self._state_topic.sources:
            is_needed_whole = self._work.drains or topic.name in self._state_topic.tables
            if is_needed_whole and topic.name not in self._work.regrouped:
                await self._mirrors.wait_until_copied(topic, index)

    async def _find_stops_of_plain_topics(self, index: int) -> None:
        """Make reading stop at the end offsets that the worker first finds in the user's own topics."""
        places = [TopicPartition(name, index) for name in self._work.source]
        plain = [place for place in places if place.topic not in self._work.regrouped]
        if unknown := [place for place in plain if place not in self._stop_offsets]:
            # Other partitions load at the same time, so read ``_stop_offsets`` only after the lookup.
            ends_found = await self._consumer._core.assignment.end_offsets([unknown])
            self._stop_offsets = ends_found | self._stop_offsets

    def _stops_at_high_watermark(self, source: Input) -> bool:
        """Return whether the run reads an input up to its high watermark, and not its last stable offset."""
        if self._work.drains and not self._drains_with_upstream:
            return True  # A drain is final, so it also waits for the records behind an open transaction.
        # The previous stage has finished, but its last transaction may not be visible to consumers yet.
        return self._work.until_end and source.is_regrouped

    def _seek(self, part: PartitionState) -> None:
        for source in part.inputs:
            if self._loader.first_offsets.get(source.place) == source.offset:
                self._consumer._core.begin_at(source.place, source.offset)
            else:
                self._consumer._core.seek(source.place, source.offset)

    def roll_back(self) -> None:
        """Return all partitions to their last commit."""
        for part in self._parts.values():
            part.roll_back()
            self._rebuilds.roll_back(part)
            self._seek(part)

    # -- reading ---------------------------------------------------------------------------------------------

    def _position(self, source: Input) -> int:
        return self._consumer._core.assignment.find(source.place).position or 0

    def _has_stopped(self, source: Input) -> bool:
        return source.stop is not None and self._position(source) >= source.stop

    def _may_read(self, part: PartitionState, source: Input) -> bool:
        return not (self._has_stopped(source) or self._rebuilds.holds_back(part, source))

    def _has_unread(self, part: PartitionState, source: Input) -> bool:
        # ``source.end`` may be stale, so also consider how far the consumer has already fetched.
        fetched = self._consumer._core.assignment.find(source.place).buffer.fetch_offset
        return self._position(source) < max(source.end, fetched) and self._may_read(part, source)

    def has_unread(self) -> bool:
        """Return whether any input is known to have records that are not polled yet."""
        return any(self._has_unread(part, source) for part in self._parts.values() for source in part.inputs)

    def _on_missed_tombstones(self, missed: MissedTombstones) -> None:
        part = self._parts[missed.place.partition]
        if part.input_of(missed.place.topic) is part.table:
            self._consumer._core.pause([missed.place])
            self._rebuilds.begin(part, missed)
        else:
            self._reader.skip_tombstones(missed)

    async def poll(self) -> None:
        """Poll the inputs that need more records. This may change the state, so no step may be running."""
        self._rebuilds.apply_finished()
        self._peers.align(self._cluster.runtime.wall_ms())
        self._pause_and_resume()

        room = self._work.config.batch_records
        polled = await self._reader.poll(room, is_lazy=self._is_lazy)
        by_partition = polled if self._is_lazy else list(_by_partition(polled))
        self.has_backlog = sum(map(len, by_partition)) == room
        for records in by_partition:
            self._deliver(records)

        if polled:
            self._calls.changed.set()  # a join may have to poll again before it has work
            self._received_at = self._clock()
            if not all(map(is_watermark, chain.from_iterable(by_partition))):
                self._last_activity_ms = self._now_ms()

        self._note_passed_offsets()

    def _pause_and_resume(self) -> None:
        """Resume the inputs that need records and may be read, and pause all others."""
        core = self._consumer._core
        for part in self._parts.values():
            for source in part.inputs:
                needs_records = source.needs_successors or (
                    not source.waiting and part.waits_for_partition is None
                )
                is_paused = not (needs_records and self._may_read(part, source))
                if core.assignment.find(source.place).paused != is_paused:
                    if is_paused:
                        core.pause([source.place])
                    else:
                        core.resume([source.place])

    def _deliver(self, polled: list[Record] | LazyRecords) -> None:
        """Add the polled records of one partition to their input, up to the offset at which the run stops."""
        source = self._parts[polled[0].partition].input_of(polled[0].topic)
        if polled[0].offset < source.offset:
            raise self._state_topic.advice.went_back(source.place)

        last = polled[-1]
        if source.stop is not None and last.offset >= source.stop:
            polled = [record for record in polled if record.offset < source.stop]
            if not polled:  # Only markers or aborted records were left before the end.
                return
            last = polled[-1]

        source.receive(polled, self._now_ms())
        self._mirrors.note_record(last)
        self._key_check.sample(polled, self._state_topic.partitions, self._clock())

    def _note_passed_offsets(self) -> None:
        """Have a quiet or stopped input committed if its position has moved without a record.

        Such a position has only passed transaction markers or deleted records. Without the commit, the next
        owner would report those offsets as skipped records once retention has deleted them.
        """
        quiet_s = _WIDE_QUIET_S if self._state_topic.partitions > WIDE_PARTITIONS else LOOKUP_S
        is_quiet = self._clock() - self._received_at >= quiet_s

        for part in self._parts.values():
            for source in part.inputs:
                if is_quiet or self._has_stopped(source):
                    position = self._position(source)
                    if source.stop is not None:
                        position = min(position, source.stop)
                    part.is_changed |= not source.waiting and source.offset < position

    # -- the ends of the inputs ------------------------------------------------------------------------------

    async def _find_ends(self, parts: Sequence[PartitionState]) -> dict[Input, _End]:
        """Look up high watermarks, so that an input behind an open transaction does not seem to be idle."""
        pairs = [
            (source, topic.partitions[part.index])
            for part in parts
            for source, topic in zip(part.inputs, self._state_topic.sources, strict=True)
        ]
        notes = {}
        if self._event_time is not None and self._event_time.idle_ms is not None:
            # Fetch the mirrors' progress before the end offsets. In the other order, a mirror could copy more
            # records between the two requests and report that it has caught up. The worker would then believe
            # that it has read everything, although those records lie beyond its end offsets.
            notes = await self._mirrors.notes(
                topic for topic in self._state_topic.sources if topic.name not in self._work.regrouped
            )
        finder = OffsetFinder(self._cluster, READ_UNCOMMITTED)
        lookup = self._now()
        ends = await finder.find_each([view for _, view in pairs], OFFSET_LATEST)
        return {source: _End(end, lookup, notes) for (source, _), end in zip(pairs, ends, strict=True)}

    async def _keep_looking_up(self) -> None:
        """Refresh the metadata and the inputs' end offsets at intervals, until cancelled.

        The end offsets show which inputs are idle. A failed or overdue request counts as an outage.
        """
        looked_up_ms = NEVER
        while True:
            # Record when the next check of the end offsets is due before sleeping. If the process is
            # suspended during the sleep, the check is then overdue, so the gap counts as an outage instead of
            # as idle time.
            self._outages.note_scheduled(self._now_ms() + int(LOOKUP_S * 1000))
            await asyncio.sleep(LOOKUP_S)
            try:
                await self._state_topic.refresh()
                if self._needs_lookup(looked_up_ms):
                    looked_up_ms = self._now_ms()
                    self._unapplied_end_offsets = await self._find_ends(list(self._parts.values()))
            except RaftlogError as error:
                log.info("group %s: cannot look up the ends of the sources: %s", self._work.group, error)
                self._outages.note_failure()
                # ``_needs_lookup`` lets the interval between checks grow with the time since
                # ``_last_activity_ms``, the worker's last activity. Count the failure as activity, so that
                # the checks return to the usual interval.
                self._last_activity_ms = self._now_ms()
            else:
                self._outages.note_response(self._now_ms())

    def _needs_lookup(self, previous_ms: int) -> bool:
        if self._event_time is None and len(self._work.source) == 1:
            return False
        now_ms = self._now_ms()
        inputs = [source for part in self._parts.values() for source in part.inputs]
        # An input with unread records is not quiet, even if an open transaction keeps them from being
        # delivered.
        if any(source.expects_more_records and not source.is_regrouped for source in inputs):
            self._last_activity_ms = now_ms

        quiet_ms = now_ms - max(self._last_activity_ms, self._outages.outage_ended_ms)
        interval_ms = lookup_interval_ms(
            self._work, quiet_ms, owns_all=len(self._parts) == self._state_topic.partitions
        )
        # This method is called about every LOOKUP_S. Allow half of that as tolerance, so that a slightly
        # early call does not postpone the lookup by a whole period.
        return now_ms - previous_ms + LOOKUP_S * 1000 / 2 >= interval_ms

    def advance_time(self) -> None:
        """Advance the watermarks that follow the clock, idleness or a drain instead of records."""
        now = self._now()
        # After an outage, the watermarks wait during a grace period for the records that producers have
        # buffered. A run with ``until`` has no such period.
        grace_until_ms = NEVER if self._work.until_end else self._outages.grace_until_ms(now.steady_ms)

        for part in self._parts.values():
            # Collect the inputs that have just been found to have nothing to read, each with the time of that
            # check.
            quiet = {}
            for source in part.inputs:
                lookup = self._update_input(part, source, now, grace_until_ms)
                if lookup is not None:
                    quiet[source] = lookup

            # A run with ``until`` ends in a partition once it has nothing left to process there.
            if self._drains_with_upstream:
                part.has_ended = all(self._has_upstream_ended(part, source) for source in part.inputs)
            else:
                part.has_ended = all(
                    self._has_stopped(source) and not source.waiting for source in part.inputs
                )

            self._peers.follow_replays(part, now.wall_ms)
            part.follow_clock(now.wall_ms, quiet)
            if len(part.inputs) > 1:
                self._peers.align_inputs(part, now.wall_ms)
            if part.has_ended and self._work.drains:
                part.drain()

        self._peers.advance_idle_partitions(now.wall_ms)

    def _update_input(
        self, part: PartitionState, source: Input, now: Lookup, grace_until_ms: int
    ) -> Lookup | None:
        """Update an input from the consumer's position, and from the latest lookup of its end offset.

        Return the time of that lookup if it is new and has found nothing left to poll, and otherwise None.
        """
        clock = source.clock
        position = self._position(source)
        lookup = None
        new_end = self._unapplied_end_offsets.pop(source, None)
        if new_end is not None:
            # ``lookup`` becomes the time up to which the input is known to be complete. That is normally when
            # its end offset was requested. For a mirrored topic, it is when the mirror last had all of
            # Kafka's records, or None if the mirror has never caught up.
            lookup = self._mirrors.apply(source, new_end.notes, new_end.lookup)
            source.end = new_end.offset

        # After an outage, hold the watermark back during a grace period, until the producers' buffered
        # records are processed.
        clock.note_break(self._outages.outage_ended_ms, grace_until_ms, now)
        processed = source.offset if source.waiting else position
        part.is_changed |= clock.end_grace_if_due(lookup, source.end, processed)

        is_at_end = self._update_lag(part, source, position)

        # While a join's table is being loaded, ``load_until`` is the offset that it must reach before the
        # watermark may advance. Otherwise it is 0.
        if clock.load_until:
            self._end_table_load_if_complete(part, source, processed)

        if new_end is None:
            return None
        is_quiet = is_at_end and lookup is not None
        # The first lookup does not count as activity, because a new owner may only have to pass a
        # transaction marker.
        if not is_quiet and source.is_end_known:
            clock.note_active(new_end.lookup.steady_ms, len(source.waiting))
        source.is_end_known = True
        return lookup if is_quiet else None

    def _update_lag(self, part: PartitionState, source: Input, position: int) -> bool:
        """Update the input's flags about records that are not polled yet, and return whether it is at its
        end.
        """
        source.has_unread = bool(source.waiting) and self._has_unread(part, source)
        # A possible outlier waits for later records to compare it with, but only while there are any to poll.
        source.needs_successors &= source.has_unread
        is_at_end = position >= source.end and not self._rebuilds.holds_back(part, source)
        source.expects_more_records = not (is_at_end or self._has_stopped(source))
        return is_at_end

    def _end_table_load_if_complete(self, part: PartitionState, source: Input, processed: int) -> None:
        """Mark a join's table as loaded if it is processed up to ``load_until``, or to the run's end."""
        if processed >= source.clock.load_until or (not source.waiting and self._has_stopped(source)):
            source.clock.note_loaded()
            part.is_changed = True
            part.follow_inputs()

    def _has_upstream_ended(self, part: PartitionState, source: Input) -> bool:
        if not source.has_caught_up:
            return False
        clock = source.clock
        if FOREVER in (part.watermark, clock.watermark):
            return True
        if clock.quiet_since_ms is None:
            clock.note_active(self._now_ms())
        return clock.has_upstream_ended and self._now_ms() - (clock.quiet_since_ms or 0) >= UPSTREAM_GRACE_MS
