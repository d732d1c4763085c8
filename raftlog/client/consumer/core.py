"""The consumer's core, which returns the records that the fetcher has buffered.

The core never waits. :meth:`ConsumerCore.take` returns whatever is buffered,
:meth:`ConsumerCore.when_arrived` signals when there may be more, and methods that need to wait yield actions
instead (see ``actions``). Decoding and deserialisation happen in ``take``, on the caller's thread.

``assignment`` explains positions, and what happens to them when a call is interrupted.
"""

from __future__ import annotations

import asyncio
import importlib
import logging
from collections import defaultdict
from collections.abc import Callable, Sequence
from datetime import datetime
from functools import partial
from typing import TYPE_CHECKING, Final, TypeAlias

from raftlog.client.cluster.arguments import is_offset
from raftlog.client.cluster.cluster_client import ClusterClient, partition_of
from raftlog.client.cluster.handle import listed
from raftlog.client.cluster.metadata_cache import PartitionView, TopicView
from raftlog.client.cluster.waiting import Call, Deadline, Waiters
from raftlog.client.consumer.actions import Actions, Rebalance, Wait
from raftlog.client.consumer.assigned_partition import AssignedPartition, Decoder, Joiner
from raftlog.client.consumer.assignment import Assignment, StopOffsets
from raftlog.client.consumer.compaction_check import is_compacted
from raftlog.client.consumer.deserializing import deserialized
from raftlog.client.consumer.fetcher import Fetcher
from raftlog.client.consumer.group_membership import Membership
from raftlog.client.consumer.missed_tombstones import MissedTombstones, TombstoneWatch
from raftlog.client.consumer.missing_records import MissingRecords
from raftlog.client.consumer.offsets import LOOKUP_TIMEOUT_S, RESETS, PartitionName, PartitionNames, to_ms
from raftlog.client.consumer.rebalance import RebalanceHandler
from raftlog.config import ConsumerConfig
from raftlog.errors import (
    Closed,
    ConfigError,
    DeserializationError,
    LogTruncated,
    OffsetOutOfRange,
    RequestTimeout,
    UnknownTopic,
)
from raftlog.model.losses import recovery_advice
from raftlog.net.rpc_records import OFFSET_EARLIEST, OFFSET_LATEST
from raftlog.record.codec import decode_batch
from raftlog.record.lazy_records import LazyRecords, join_batches
from raftlog.record.types import Record, TopicPartition
from raftlog.util.clock import monotonic
from raftlog.util.names import validate_topic_name

if TYPE_CHECKING:
    from raftlog.client.consumer.columns import ArrowTableBuilder

log = logging.getLogger("raftlog.client")

PARTITIONS_UNBOUNDED: Final = 1 << 31
"""A number larger than any topic's partition count."""
AUTO_COMMIT_S: Final = 5.0
"""The interval between commits with ``auto_commit``. Kafka's clients use the same default."""
_COMMIT_WAIT_S_MIN: Final = 0.001
"""The minimum wait for the next automatic commit. A timer can fire slightly early because of rounding, and
the remaining wait would then be almost zero.
"""
ARROW_RECORDS: Final = 100_000
"""The default maximum number of rows that ``poll_arrow`` returns."""
HandOut: TypeAlias = Callable[[AssignedPartition, int], bool]
"""A function that passes a partition's decoded records, up to an index, to the caller. It returns False to
stop taking records.
"""


class ConsumerCore:
    """The state and logic of one consumer, shared by the blocking and the asyncio interface.

    Args:
        cluster: The client on whose event loop all coroutines run.
        config: The consumer's settings.
        topics: The topics to read, in full or shared with a group. Empty if ``config.assign`` lists
            partitions.
        loop: The cluster client's event loop.
        call_soon: The loop's ``call_soon``, or ``call_soon_threadsafe`` if another thread uses the consumer.
        clock: The clock for timeouts. It is called in the user's thread or task.

    Raises:
        ConfigError: Neither topics nor partitions are given, or both are.
    """

    def __init__(
        self,
        cluster: ClusterClient,
        config: ConsumerConfig,
        topics: Sequence[str],
        loop: asyncio.AbstractEventLoop,
        call_soon: Callable[..., object],
        clock: Callable[[], float] = monotonic,
    ) -> None:
        if bool(topics) == bool(config.assign):
            raise ConfigError("a consumer needs either topics or assign=, but not both")

        self.topics = tuple(validate_topic_name(topic) for topic in topics)
        self.config = config
        self.started = False
        self._cluster = cluster
        self._call_soon = call_soon
        self._clock = clock
        self._deserializer = config.value_deserializer
        self.deserializes = self._deserializer is not None
        self.poll_stop_offsets: StopOffsets | None = None
        """The offsets at which polls stop, or None if they never stop."""
        self.on_skipped: Callable[[TopicPartition, int, int], None] | None = None
        """Called with the start and the end of the offsets that are skipped because records were deleted."""
        self.missing_records: Final = MissingRecords(cluster.name, config.group)
        self.tombstones: Final = TombstoneWatch()
        self.on_missed_tombstones: Callable[[MissedTombstones], None] | None = None
        """An optional callback for when compaction has removed tombstones that the consumer had not read yet.
        It replaces the default handler, :meth:`continue_without`.

        The callback must raise an exception, pause the partition, or call :meth:`continue_without`. Otherwise
        it is called again.
        """
        self.may_need_update = config.group is not None
        """Whether :attr:`needs_update` has to be checked before records are taken."""
        self._whole_topics: dict[str, TopicView] = {}
        """The topics whose partitions are all read, including partitions that are added later."""
        self._partition_counts: dict[str, int] = {}
        """The number of partitions being read in each topic."""
        self._deleted_topics: dict[str, None] = {}
        """Topics that were found to be deleted, and have not yet been found recreated under the same name."""
        self.arrival_count = 0
        """A counter that increases whenever there may be new records or events. Read it before calling
        :meth:`take`.
        """
        self._arrival_waiters = Waiters()

        member = committed = commit = None
        if config.group is not None:
            member = Membership(
                cluster,
                config,
                self.topics,
                loop=loop,
                arrived=self._group_changed,
                call_soon=call_soon,
                tombstones=self.tombstones,
            )
            committed = member.committed
            commit = partial(member.commit, timeout=LOOKUP_TIMEOUT_S)

        self._fetcher = Fetcher(
            cluster,
            loop,
            config,
            arrived=self._on_arrival,
            call_soon=call_soon,
            committed=committed,
            commit=commit,
            tombstones=self.tombstones,
        )

        self.assignment = Assignment(cluster, config, self._fetcher, self._raise_or_reset)
        self.rebalance: RebalanceHandler | None = None
        """Handles rebalances and commits. It is None if the consumer has no group."""
        self._next_auto_commit_at = 0.0
        """The time of the next commit with ``auto_commit``."""
        if member is not None:
            self.rebalance = RebalanceHandler(cluster, config, member, self.assignment)

    # -- on the event loop -----------------------------------------------------------------------------------

    async def start(self) -> None:
        """Find the partitions and begin to fetch, or begin to join the group.

        Raises:
            UnknownTopic, UnknownPartition, ConnectionLost, RequestTimeout.
        """
        if self.started:
            return

        names = dict.fromkeys([*self.topics, *(place.topic for place in self.config.assign or ())])
        views: dict[str, TopicView] = {
            name: await self._cluster.topic(validate_topic_name(name), timeout=LOOKUP_TIMEOUT_S)
            for name in names
        }

        if self.rebalance is not None:
            # Partitions that are added after this moment are read from their beginning.
            self._fetcher.partitions_at_start = {name: len(view.partitions) for name, view in views.items()}
            await self.rebalance.member.start()
        elif self.config.assign:
            views_to_read = []
            for topic, index in dict.fromkeys(self.config.assign):
                views_to_read.append(await self._cluster.partition(topic, index, timeout=LOOKUP_TIMEOUT_S))
            self.assignment.add(views_to_read)
        else:
            self._read_whole_topics(views)

        self.assignment.fetch()
        self.started = True

    def _read_whole_topics(self, topics: dict[str, TopicView]) -> None:
        """Assign all partitions of these topics, and watch for partitions that are added later."""
        self._whole_topics = topics
        self._partition_counts = {name: len(topic.partitions) for name, topic in topics.items()}
        self.assignment.add([view for topic in topics.values() for view in topic.partitions])
        # The dict serves as an ordered set of callbacks.
        self._cluster.leader_change_callbacks[self._notice_added_partitions] = None

    @property
    def in_group(self) -> RebalanceHandler:
        """The handler for the consumer's rebalances and commits.

        Raises:
            ConfigError: The consumer has no group.
        """
        if self.rebalance is None:
            raise ConfigError("committed offsets require a group, but this consumer has none: pass group=")
        return self.rebalance

    async def close(self) -> None:
        """Stop fetching, wake any caller that is waiting for records, and leave the group."""
        self.assignment.closed = True
        self.assignment.reader = None
        self._cluster.leader_change_callbacks.pop(self._notice_added_partitions, None)
        self._fetcher.stop()
        self._on_arrival()
        if self.rebalance is not None:
            await self.rebalance.member.leave()

    def _on_arrival(self) -> None:
        self.arrival_count += 1
        self._arrival_waiters.wake()

    def _group_changed(self) -> None:
        self.assignment.reader = None  # make the iterator check the group before the next record
        self._on_arrival()

    def _notice_added_partitions(self, changed: Sequence[PartitionView]) -> None:
        """Signal the user's thread if partitions were added to a topic that the consumer reads in full."""
        if any(
            view.index >= self._partition_counts.get(view.topic, PARTITIONS_UNBOUNDED) for view in changed
        ):
            self.may_need_update = True
            self._group_changed()

    async def find_time(
        self, when: int | datetime, places: Sequence[PartitionNames]
    ) -> list[tuple[AssignedPartition, int]]:
        """Return the offset of the first record at or after a time in each partition, or the end if there is
        none.
        """
        timestamp_ms = to_ms(when)
        selected = self.assignment.select(places)
        offsets = await self._fetcher.offsets.find_each_by_time(
            [partition.view for partition in selected], timestamp_ms
        )
        return list(zip(selected, offsets, strict=True))

    # -- taking records --------------------------------------------------------------------------------------

    def take(self, records_max: int) -> list[Record]:
        """Take up to ``records_max`` buffered records, and advance the positions past them.

        The result is grouped by partition. An interrupted caller can still put the records back with
        ``assignment.positions_before_take``, so they count as delivered only once the caller sets that
        attribute to None.

        Raises:
            DeserializationError, CorruptFrame, CorruptBatch, OffsetOutOfRange, LogTruncated, UnknownTopic:
            Earlier calls have returned all records before the error, and the position is unchanged.
            Closed: The consumer is closed.
        """
        taken: list[Record] = []
        self._take_round_robin(records_max, decode_batch, partial(self._hand_out, taken))
        return taken

    def take_lazily(self, records_max: int) -> list[LazyRecords]:
        """Take buffered records like :meth:`take`, but leave most undecoded. Return a queue for each
        partition. The consumer must have no deserializer, and must not take records in any other way.
        """
        taken = defaultdict[AssignedPartition, LazyRecords](LazyRecords)

        def hand_out(partition: AssignedPartition, end: int) -> bool:
            taken[partition].extend(partition.decoded[partition.cursor : end])
            partition.cursor = end
            return True

        self._take_round_robin(records_max, decode_batch, hand_out, join_batches)
        return list(taken.values())

    def take_columns(self, records_max: int) -> ArrowTableBuilder:
        """Take buffered records like :meth:`take`, but as Arrow columns.

        Raises:
            ConfigError: pyarrow is not installed, or the consumer has a deserializer.
            Any error that :meth:`take` raises.
        """
        columns = importlib.import_module("raftlog.client.consumer.columns")  # loads pyarrow
        if self._deserializer is not None:
            raise ConfigError(
                "Arrow columns hold values as bytes, so they cannot be used with a value_deserializer"
            )
        pieces: ArrowTableBuilder = columns.ArrowTableBuilder()
        self._take_round_robin(records_max, columns.decode, pieces.hand_out, columns.join)
        return pieces

    def _take_round_robin(
        self, records_max: int, decode: Decoder, hand_out: HandOut, join: Joiner | None = None
    ) -> None:
        """Pass up to ``records_max`` buffered records to ``hand_out``, until that returns False. Visit each
        partition at most once, and decode no further batch after ``prefetch_bytes`` of decompressed records.
        """
        assignment = self.assignment
        if assignment.closed:
            raise Closed("the consumer is closed")

        # ``fill`` records each partition's position in this dict before records are taken. Both attributes
        # share the dict: the first serves to undo an interrupted call, and the second to leave this poll's
        # records uncommitted if the user fails to process them.
        assignment.positions_before_take = assignment.positions_before_last_poll = {}
        assignment.enqueue_updated_partitions()

        records_left = records_max
        bytes_left = self.config.prefetch_bytes
        for _ in range(len(assignment.round_robin)):
            if assignment.closed:  # a signal handler may have closed the consumer
                raise Closed("the consumer is closed")
            partition = assignment.next_ready_partition()
            if partition is None:
                return
            while records_left > 0 and bytes_left > 0:
                decoded_bytes_before = partition.decoded_bytes
                # Once records were taken, an error has to wait for the next call, or they would be lost.
                available = assignment.fill(partition, decode, join, defer_error=records_left < records_max)
                if not available:
                    break
                count = min(available, records_left)
                records_left -= count
                bytes_left -= partition.decoded_bytes - decoded_bytes_before
                if not hand_out(partition, partition.cursor + count):
                    return
            if records_left <= 0 or bytes_left <= 0:
                return

    def _hand_out(self, taken: list[Record], partition: AssignedPartition, end: int) -> bool:
        """Move the decoded records up to index ``end`` into ``taken``, and return whether to continue taking
        records.

        If a record fails to deserialise, the records before it are returned first, and the next call raises
        the error.
        """
        if self._deserializer is None:
            taken += partition.decoded[partition.cursor : end]
            partition.cursor = end
            return True

        while partition.cursor < end:
            record = partition.decoded[partition.cursor]
            try:
                converted = self.deserialized(record)
            except DeserializationError:
                if taken:
                    return False
                # No record was taken, so there are no positions to put back.
                self.assignment.positions_before_take = None
                raise
            taken.append(converted)
            partition.cursor += 1
        return True

    def deserialized(self, record: Record) -> Record:
        """Return the record with its value passed through the user's deserializer."""
        return record if self._deserializer is None else deserialized(record, self._deserializer)

    def _raise_or_reset(self, partition: AssignedPartition, error: Exception) -> None:
        """Raise a partition's pending error, unless ``auto_offset_reset`` or a topic deletion decides how to
        continue.
        """
        if isinstance(error, UnknownTopic):  # the topic was deleted
            if self.rebalance is None:
                self._deleted_topics[partition.view.topic] = None
                self.may_need_update = True
            return  # in a group, the coordinator revokes the partition

        # Compaction has removed tombstones that this consumer had not read. After the handler, the jump to
        # the same position clears the error and fetches again.
        if isinstance(error, MissedTombstones):
            handle_missed = self.on_missed_tombstones or self.continue_without
            handle_missed(error)
            self.assignment.jump(partition, partition.position, last_term=partition.position_term)
            return

        if isinstance(error, OffsetOutOfRange) and partition.position is not None:
            # Retention has moved the start since the lookup. A new reader has missed nothing by that.
            if partition.awaits_first_record:
                self.assignment.jump(partition, offset=None, reset=OFFSET_EARLIEST)
                return
            if self.config.skips_missing_records:
                self._reset_position(partition, error)
                return
            error = self.missing_records.out_of_range(partition.name, partition.position, error)

        if isinstance(error, LogTruncated):
            if self.config.skips_missing_records:
                log.warning("%s: %s; continuing from there", partition.view, error.message)
                self.assignment.jump(partition, error.offset)
                return
            error.hint = self.missing_records.advice_after_truncation(partition.name, error.offset)

        # Fetch again from the position, so that the next poll raises the error again only if it persists.
        self.assignment.jump(
            partition, partition.position, partition.buffer.reset, last_term=partition.position_term
        )
        bare_error = error.with_traceback(None)
        self.assignment.positions_before_take = None  # no record was taken
        raise bare_error

    def _reset_position(self, partition: AssignedPartition, error: OffsetOutOfRange) -> None:
        """Move a position that is outside the log to where ``auto_offset_reset`` says."""
        # At offset 0 nothing was read yet, because groups start newly added partitions there.
        reset_to = "earliest" if partition.position == 0 else self.config.auto_offset_reset
        position = partition.position or 0
        log_start = error.details.get("start", 0)
        advice = (
            f" ({recovery_advice(partition.view.topic, self._cluster.name)})" if position < log_start else ""
        )
        log.warning("%s: %s%s; continuing at the %s record", partition.view, error.message, advice, reset_to)

        if self.on_skipped is not None and position < log_start:
            skipped_until = log_start if reset_to == "earliest" else error.details["end"]
            self.on_skipped(partition.name, position, skipped_until)
        self.assignment.jump(partition, offset=None, reset=RESETS[reset_to])

    def continue_without(self, missed: MissedTombstones) -> None:
        """Continue reading a partition from which compaction has removed unread tombstones.

        Raises:
            OffsetOutOfRange: The program has not allowed that with ``auto_offset_reset``.
        """
        if not self.config.skips_missing_records:
            self.assignment.positions_before_take = None  # no record was taken
            raise self.missing_records.missed_tombstones(missed)

        prefix = "" if self.config.group is None else f"group {self.config.group}: "
        log.warning("%s%s", prefix, missed.warning)
        self.tombstones.accept(missed)

    # -- record by record ------------------------------------------------------------------------------------

    def decode_current(self) -> bool:
        """Make ``assignment.current`` a partition that has decoded records, for an iterator to return.

        The current partition is kept while it has decoded records left. Otherwise the others are tried in
        round-robin order. No record is returned to the user yet.

        Returns:
            False if no partition has a record.

        Raises:
            Any error that :meth:`take` raises.
        """
        assignment = self.assignment
        if assignment.closed:
            raise Closed("the consumer is closed")

        # While ``positions_before_take`` is a dict, ``fill`` records positions in it, so that an interrupted
        # call can be undone.
        assignment.positions_before_take = {}
        current = assignment.current
        has_records = current.available() > 0 and current.use_decoder(decode_batch, needs_list=True)
        assignment.enqueue_updated_partitions()

        if not has_records:
            for _ in range(len(assignment.round_robin)):
                partition = assignment.next_ready_partition()
                if partition is None:
                    break
                assignment.current = partition
                has_records = assignment.fill(partition, decode_batch, defer_error=False) > 0
                if has_records:
                    break

        assignment.positions_before_take = None
        return has_records

    def release_current(self) -> None:
        """Allow the iterator to return the decoded records of ``assignment.current`` without further
        checks.
        """
        partition = self.assignment.current
        ready = partition.cursor + partition.available()
        if self.config.commits_before_processing and partition.first_offset is not None:
            ready = min(ready, partition.index_of(partition.committed_ahead))
        self.assignment.positions_before_last_poll = {partition: partition.position or 0}
        partition.unchecked_until_index = ready

    @property
    def has_committed_ahead(self) -> bool:
        """Whether records remain that were auto-committed in advance but not yet returned.

        No other consumer will read these records, so this one returns them even after another thread has
        closed it.
        """
        partition = self.assignment.current
        return (
            partition.first_offset is not None
            and partition.offset_at(partition.cursor) < partition.committed_ahead
            and partition.available() > 0
        )

    # -- waiting ---------------------------------------------------------------------------------------------

    def when_arrived(self, seen: int, callback: Call) -> Call:
        """Call ``callback`` once, as soon as ``arrival_count`` exceeds ``seen``. Return a function that
        unregisters it.
        """
        self._fetcher.schedule()
        unregister = self._arrival_waiters.add(callback)
        if self.arrival_count != seen or self._deleted_topics:
            self._arrival_waiters.wake()
        return unregister

    def about(self) -> str:
        """Return the topics and the group as text, for the consumer's ``repr``."""
        sources = [*self.topics, *(f"{topic}[{index}]" for topic, index in self.config.assign or ())]
        group = "" if self.config.group is None else f" in group {self.config.group!r}"
        return f" of {listed(sources)}{group}"

    def deadline(self, timeout: float | None) -> Deadline:
        """Return a deadline on this consumer's clock."""
        return Deadline(timeout, self._clock)

    @property
    def needs_update(self) -> bool:
        """Whether :meth:`update_assignment` has anything to do."""
        if self.rebalance is not None:
            return self.rebalance.is_due
        return bool(
            self._deleted_topics
            or self.assignment.without_stop_offset
            or any(
                len(topic.partitions) > self._partition_counts[name]
                for name, topic in self._whole_topics.items()
            )
        )

    @property
    def lacks_topic(self) -> bool:
        """Whether one of the consumer's topics was deleted (and possibly recreated)."""
        return bool(self._deleted_topics)

    def update_assignment(self) -> Actions[None]:
        """Apply the group's assignment changes. Without a group, pick up recreated topics and added
        partitions.

        Raises:
            UnknownTopic, UnknownPartition: A topic was deleted and not recreated.
            RaftlogError: The group has permanently rejected this member.
        """
        if self.rebalance is not None:
            if self.rebalance.is_due:
                yield Rebalance(self.rebalance, self.rebalance.rebalance())
            return

        if self._deleted_topics:
            yield from self._switch_to_recreated_topics()
        self.read_added_partitions()

        assignment = self.assignment
        if assignment.without_stop_offset:  # new partitions, or earlier ones whose lookup failed
            end_offsets = yield assignment.end_offsets(list(assignment.without_stop_offset))
            assignment.add_stop_offsets(end_offsets)

    def commit_processed(self) -> Actions[None]:
        """With ``auto_commit``, start a background commit of the returned records every few seconds.

        This is called when the user polls for more records, which implies that the earlier records were
        processed. It is called again while that poll is waiting.
        """
        if self.rebalance is None or not self.rebalance.auto_commits:
            return
        self.assignment.mark_finished()
        if self._clock() >= self._next_auto_commit_at:
            self._next_auto_commit_at = self._clock() + AUTO_COMMIT_S
            yield from self.rebalance.commit_processed()

    def wait_s(self, deadline: Deadline) -> float | None:
        """Return how long to wait for records: until the deadline, or until the next automatic commit."""
        left_s = deadline.left()
        if self.rebalance is None or not self.rebalance.auto_commits:
            return left_s
        commit_in_s = max(self._next_auto_commit_at - self._clock(), _COMMIT_WAIT_S_MIN)
        return commit_in_s if left_s is None else min(left_s, commit_in_s)

    def read_added_partitions(self) -> None:
        """Start reading partitions that were added to the topics.

        They are read from their beginning, because all of their records are newer than the consumer.
        """
        assignment = self.assignment
        for name, topic in self._whole_topics.items():
            added = topic.partitions[self._partition_counts[name] :]
            if added:
                assignment.add(added, from_beginning=True)
                assignment.fetch()
                self._partition_counts[name] += len(added)

    async def refresh_partition_counts(self) -> None:
        """Refresh the topics' metadata, to discover added partitions."""
        if self._whole_topics:
            await self._cluster.metadata(list(self._whole_topics), timeout=LOOKUP_TIMEOUT_S)

    def follow_topic_changes(self) -> Actions[None]:
        """Refresh the metadata, and switch to recreated topics and added partitions.

        Even a new consumer needs this, because it starts from the client's cached metadata, which may be
        stale. A group's member switches when the coordinator assigns the new partitions.

        Raises:
            UnknownTopic: A topic was deleted and not recreated.
        """
        views = [partition.view for partition in self.assignment.partitions.values()]
        if views:
            yield self._cluster.metadata(sorted({view.topic for view in views}), timeout=LOOKUP_TIMEOUT_S)
        deleted = dict.fromkeys(view.topic for view in views if view.deleted)
        if self.rebalance is not None:
            for topic in deleted:
                yield self._cluster.topic(topic, timeout=LOOKUP_TIMEOUT_S)
            return
        self._deleted_topics.update(deleted)
        yield from self._switch_to_recreated_topics()
        self.read_added_partitions()

    def _switch_to_recreated_topics(self) -> Actions[None]:
        """Replace the partitions of each deleted topic by those of the new topic with the same name."""
        for topic in list(self._deleted_topics):
            yield from self._switch_to_recreated_topic(topic)
            # The topic is forgotten last, so that the next call repeats an interrupted switch.
            self._deleted_topics.pop(topic, None)

    def _switch_to_recreated_topic(self, topic: str) -> Actions[None]:
        """Look up the topic that has replaced a deleted one, and read its partitions instead."""
        assignment = self.assignment
        old_partitions = [
            partition for partition in assignment.partitions.values() if partition.view.topic == topic
        ]
        # This generator yields the coroutines that it needs awaited, and is sent their results.
        new_topic = yield self._cluster.topic(topic, timeout=LOOKUP_TIMEOUT_S)
        if self.config.assign:
            indices = [partition.view.index for partition in old_partitions]
        else:
            indices = list(range(len(new_topic.partitions)))
        views = [partition_of(new_topic, index) for index in indices]

        log.warning("topic %r was deleted and created again: reading the new one", topic)
        if topic in self._whole_topics:
            # The two dicts change in one statement, so that an interrupt cannot leave a stale count.
            self._whole_topics[topic], self._partition_counts[topic] = new_topic, len(views)
        for partition in old_partitions:
            assignment.partitions.pop(partition.name, None)
        assignment.add(views)
        assignment.fetch()

        # A read with ``until="end"`` still has the deleted topic's stop offsets under the same partition
        # names, so replace them. Additional partitions of the new topic get theirs in ``update_assignment``.
        if assignment.stop_offsets is not None:
            names = [
                partition.name for partition in old_partitions if partition.name in assignment.partitions
            ]
            end_offsets = yield assignment.end_offsets(names)
            assignment.add_stop_offsets(end_offsets)

    def join(self) -> Actions[None]:
        """Wait for the consumer's initial assignment from the group, which may be empty.

        Raises:
            RequestTimeout: The assignment did not arrive within ``LOOKUP_TIMEOUT_S`` seconds.
            Closed: The consumer is closed.
        """
        rebalance = self.rebalance
        # ``rebalance`` is None without a group. During a rebalance, this call can come from a user callback
        # such as ``on_assigned``. The rebalance cannot continue until that callback returns, so the callback
        # must not wait for it.
        if rebalance is None or rebalance.has_joined or rebalance.in_progress:
            return

        deadline = self.deadline(LOOKUP_TIMEOUT_S)
        while True:
            # Read the counter first, so that the wait below notices a change that arrives in between.
            arrivals_before = self.arrival_count
            yield from self.update_assignment()
            if rebalance.member.has_full_assignment:
                rebalance.has_joined = True
                return
            if self.assignment.closed:
                raise Closed("the consumer is closed")
            if deadline.over():
                raise rebalance.not_joined(LOOKUP_TIMEOUT_S)
            yield Wait(partial(self.when_arrived, arrivals_before), deadline.left())

    def wait_for_assignment(self) -> Actions[None]:
        """Wait up to ``LOOKUP_TIMEOUT_S`` until the initial assignment is known, or must be reduced again.

        This method changes no state, so any thread may call it.

        Raises:
            RaftlogError: The group has rejected this member.
        """
        rebalance = self.rebalance
        deadline = self.deadline(LOOKUP_TIMEOUT_S)
        while rebalance is not None and not self.assignment.closed and not deadline.over():
            seen = self.arrival_count
            # Only a poll gives up partitions, so members that waited here could wait for each other.
            if not rebalance.is_joining or rebalance.member.has_partitions_to_give_up:
                return
            rebalance.member.check_not_rejected()
            yield Wait(partial(self.when_arrived, seen), deadline.left())

    def assigned(self) -> list[TopicPartition]:
        """Return the sorted partitions that the consumer reads, or is about to read."""
        return self.assignment.names() if self.rebalance is None else self.rebalance.assigned()

    # -- positions -------------------------------------------------------------------------------------------

    def position(self, place: PartitionName) -> Actions[int]:
        """Return the offset of the next record that the user will receive from a partition.

        Raises:
            RequestTimeout: The position has to be looked up, and the partition's leader does not respond.
            Any error that :meth:`take` raises.
        """
        assignment = self.assignment
        deadline = self.deadline(LOOKUP_TIMEOUT_S)
        while True:
            # Read the counter first, so that the wait below notices a position that arrives in between.
            arrivals_before = self.arrival_count
            partition = assignment.find(place)
            # Move the position past transaction markers and aborted records that have already been fetched.
            assignment.skip_hidden(partition)
            position = partition.position
            if position is not None:
                return position

            # The position is still being looked up. This generator yields the waits, and its caller performs
            # them.
            if partition.buffer.error is not None:
                self._raise_or_reset(partition, partition.buffer.error)
            if assignment.closed:
                raise Closed("the consumer is closed")
            if self._deleted_topics:
                yield from self._switch_to_recreated_topics()
            if deadline.over():
                raise RequestTimeout(
                    f"{assignment.find(place).view}: cannot look up the position, because the leader "
                    f"has not answered within {LOOKUP_TIMEOUT_S:g} s"
                )
            yield Wait(partial(self.when_arrived, arrivals_before), deadline.left())

    def lag(self) -> Actions[dict[TopicPartition, int]]:
        """Return the number of records between the position and the end of each partition."""
        positions = {}
        for name in self.assignment.names():
            positions[name] = yield from self.position(name)
        lags: dict[TopicPartition, int] = yield self.assignment.count_from(positions)
        return lags

    def seek(self, place: PartitionName, offset: int) -> None:
        """Continue reading at an offset. A nonexistent offset is detected only by the next fetch."""
        if not is_offset(offset):
            raise ConfigError(f"an offset to seek to must be an integer from 0 to 2^63 - 1, got {offset!r}")
        partition = self.assignment.find(place)
        self.assignment.jump(partition, offset)
        self._note_seek([partition])

    def begin_at(self, place: PartitionName, first_offset: int) -> None:
        """Begin a new read at a partition's first offset, or later if retention deletes that record first."""
        self.assignment.jump(self.assignment.find(place), first_offset, OFFSET_EARLIEST)

    def _note_seek(self, partitions: Sequence[AssignedPartition]) -> None:
        if self.rebalance is not None:
            self.rebalance.note_seek(partitions)

    def seek_to_beginning(self, places: Sequence[PartitionNames]) -> None:
        """Continue reading at the first record, whose offset is looked up lazily."""
        selected = self.assignment.select(places)
        for partition in selected:
            self.assignment.jump(partition, offset=None, reset=OFFSET_EARLIEST)
            partition.open_records.note_rewound(0)
        self._note_seek(selected)

    def seek_to_end(self, places: Sequence[PartitionNames]) -> None:
        """Continue reading after the last record, whose offset is looked up lazily."""
        selected = self.assignment.select(places)
        for partition in selected:
            self.assignment.jump(partition, offset=None, reset=OFFSET_LATEST)
        self._note_seek(selected)

    def seek_to_time(self, when: int | datetime, places: Sequence[PartitionNames]) -> Actions[None]:
        """Continue reading at the first record at or after a time."""
        offsets = yield self.find_time(when, places)
        for partition, offset in offsets:
            self.assignment.jump(partition, offset, is_new_read=True)
        self._note_seek([partition for partition, _ in offsets])

    def pause(self, places: Sequence[PartitionNames]) -> None:
        """Stop returning records from these partitions until they are resumed."""
        for partition in self.assignment.select(places):
            partition.paused = True
            partition.unchecked_until_index = 0

    def resume(self, places: Sequence[PartitionNames]) -> None:
        """Resume returning records from these partitions."""
        for partition in self.assignment.select(places):
            self.assignment.resume(partition)
        self._fetcher.wake()
        self._call_soon(self._on_arrival)

    def stops_in_compacted_topics(self, stops: StopOffsets) -> dict[PartitionView, int]:
        """Return the stop offsets of those assigned partitions that belong to compacted topics."""
        return {
            partition.view: stops[name]
            for name, partition in self.assignment.partitions.items()
            if name in stops and is_compacted(self._cluster, name.topic)
        }
