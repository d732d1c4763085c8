"""The partitions that a consumer holds, and how far its user has read each.

A partition's position is the offset after the last record that was returned to the user. Records that were
only prefetched or decoded never count.

An exception from Ctrl-C or another signal handler may end a call at any point. A call that takes records
therefore first saves the partitions' positions in :attr:`Assignment.positions_before_take`, and resets that
attribute to None as its last step. If the next call finds it set, the previous call was interrupted and its
records never reached the user, so :meth:`Assignment.restore_positions` rewinds the partitions.

CPython runs signal handlers only at the start of a function, after a call, and at the end of a loop
iteration. Code that relies on this has a comment saying that no function call may follow.
"""

import asyncio
import sys
from collections import OrderedDict
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from typing import Final, TypeAlias

from raftlog.client.cluster.cluster_client import ClusterClient
from raftlog.client.cluster.metadata_cache import PartitionView
from raftlog.client.consumer.assigned_partition import COMMITTED, AssignedPartition, Decoder, Joiner
from raftlog.client.consumer.fetcher import Fetcher
from raftlog.client.consumer.offsets import (
    ISOLATIONS,
    RESETS,
    UNKNOWN_TERM,
    PartitionName,
    PartitionNames,
    to_topic_partition,
    to_topic_partitions,
)
from raftlog.client.consumer.read_ends import ReadEnds
from raftlog.config import ConsumerConfig
from raftlog.errors import Closed, RaftlogError, UnknownPartition
from raftlog.net.rpc_metadata import PartitionRow
from raftlog.net.rpc_records import OFFSET_EARLIEST, OFFSET_LATEST, READ_UNCOMMITTED
from raftlog.record.codec import decode_batch
from raftlog.record.gap import offsets_between
from raftlog.record.types import TopicPartition

StopOffsets: TypeAlias = dict[TopicPartition, int]
"""The offset at which reading stops in each partition. The record at that offset is not returned."""
NO_END: Final = sys.maxsize
"""The stop offset of a partition whose topic was deleted before its end was looked up."""
RaiseOrReset: TypeAlias = Callable[[AssignedPartition, Exception], None]
NO_PARTITION: Final = AssignedPartition(PartitionView("", b"", 0, PartitionRow(replicas=[])), None, {})
"""A null object for "no partition", which never has a record."""


class Assignment:
    """The partitions of one consumer. Only the thread or task that uses the consumer changes them.

    Args:
        cluster: The consumer's client.
        config: The consumer's settings.
        fetcher: Keeps the partitions' buffers filled.
        raise_or_reset: Called with a partition and its error, once all records before the error have been
            returned. It either raises the error or moves the position.
    """

    def __init__(
        self, cluster: ClusterClient, config: ConsumerConfig, fetcher: Fetcher, raise_or_reset: RaiseOrReset
    ) -> None:
        self._cluster = cluster
        self._isolation = ISOLATIONS[config.isolation]
        self._in_group = config.group is not None
        self._tracks_open_records = self._in_group and not config.commits_before_processing
        self._reset = COMMITTED if self._in_group else RESETS[config.auto_offset_reset]
        self._fetcher = fetcher
        self._raise_or_reset = raise_or_reset

        self.closed = False
        """True once the consumer is closed and returns no more records."""
        self.partitions: dict[TopicPartition, AssignedPartition] = {}
        self.round_robin: OrderedDict[AssignedPartition, None] = OrderedDict()
        """The round-robin queue of partitions that may have records. The first one is read next, and then
        moves to the end.
        """
        self._maybe_uncommitted: dict[AssignedPartition, None] = {}
        """The partitions whose position may differ from the committed offset."""
        self.positions_before_take: dict[AssignedPartition, int] | None = None
        """The partitions' positions before the current (or interrupted) call took records, so that they can
        be rewound. The value is None when no call is taking records.
        """
        self.positions_before_last_poll: Mapping[AssignedPartition, int] = {}
        """The positions before the records that the user has received since last requesting more."""
        self.removed_unfinished: set[PartitionView] = set()
        """The partitions that were removed before the current reader had reached their stop offsets."""
        self.current = NO_PARTITION
        """The partition from which an iterator is currently returning records."""
        self.reader: object = None
        """A weak reference to the iterator that may take the next record of ``current`` without further
        checks.
        """
        self.stop_offsets: StopOffsets | None = None
        """The offsets at which the current poll or iterator stops, or None if it never stops."""
        self.without_stop_offset: dict[TopicPartition, None] = {}
        """The partitions that were added after the current stop offsets were looked up."""
        self.idle_timeout: float | None = None
        """The ``idle_timeout`` of the latest iterator, which also limits its wait for open transactions."""
        self.on_read: Callable[[], None] | None = None
        """Called whenever the user requests more records."""
        self.on_waiting: Callable[[], None] = lambda: None
        """Called repeatedly while a lookup of the ends waits for an open transaction."""
        self.is_stopping: Callable[[], bool] = lambda: False
        """Returns True once the reader no longer needs its ends, which ends a wait for a transaction."""
        self.end_lookup_count = 0
        """How often stop offsets were added for the current or an earlier reader."""
        self.internal_topics: Collection[str] = ()
        """The topics that a bounded read reads up to their high watermarks, however long that takes."""
        self._not_stopped: list[AssignedPartition] = []
        """The partitions that had not reached their stop offsets at the last check."""

    # -- which partitions ------------------------------------------------------------------------------------

    def names(self) -> list[TopicPartition]:
        """Return the sorted names of the partitions."""
        return sorted(self.partitions)

    def views(self) -> frozenset[PartitionView]:
        """Return the cached metadata of the partitions."""
        return frozenset(partition.view for partition in self.partitions.values())

    def add(self, views: Iterable[PartitionView], *, from_beginning: bool = False) -> None:
        """Add partitions, which are fetched after the next call to :meth:`fetch`.

        Reading starts where the settings specify, or at the first record if ``from_beginning`` is set.
        """
        reset = OFFSET_EARLIEST if from_beginning else self._reset
        for view in views:
            partition = AssignedPartition(
                view,
                reset,
                self._fetcher.partitions_to_reexamine,
                tracks_open_records=self._tracks_open_records,
            )
            partition.awaits_on_assigned = self._in_group
            existing = self.partitions.get(partition.name)
            # A different view under the same name belongs to a topic that was deleted and recreated.
            if existing is None or existing.view is not view:
                if self.stop_offsets is not None:
                    self.without_stop_offset[partition.name] = None
                self.partitions[partition.name] = partition

    def remove(self, partitions: Iterable[AssignedPartition]) -> None:
        """Remove partitions, and stop fetching them."""
        for partition in partitions:
            self.partitions.pop(partition.name, None)
            self.without_stop_offset.pop(partition.name, None)
            if partition.stop_offset not in (None, NO_END) and not partition.has_reached_stop_offset:
                self.removed_unfinished.add(partition.view)
        self.fetch()

    def fetch(self) -> None:
        """Make the fetcher fetch exactly the currently assigned partitions."""
        self.round_robin = OrderedDict.fromkeys(self.partitions.values())
        self._maybe_uncommitted = dict(self.round_robin)
        self.current = NO_PARTITION
        self._fetcher.assign(self.round_robin)

    def close(self) -> None:
        """Stop returning records, including those that were auto-committed in advance. Positions are
        unchanged.
        """
        self.closed = True
        self.current = NO_PARTITION
        self.reader = None

    def find(self, place: PartitionName) -> AssignedPartition:
        """Return the assigned partition with this (topic, number).

        Raises:
            UnknownPartition: The partition is not assigned to this consumer.
            Closed: The consumer is closed.
        """
        name = to_topic_partition(place)
        partition = self.partitions.get(name)
        if partition is None:
            if self.closed:
                raise Closed("the consumer is closed")
            raise UnknownPartition(f"{name.topic}[{name.partition}] is not assigned to this consumer")
        return partition

    def select(self, places: Sequence[PartitionNames]) -> list[AssignedPartition]:
        """Return the named partitions, or all if ``places`` is empty. An empty list inside ``places`` selects
        none.
        """
        if not places:
            return list(self.partitions.values())
        return [self.find(place) for place in to_topic_partitions(places)]

    # -- positions -------------------------------------------------------------------------------------------

    def jump(
        self,
        partition: AssignedPartition,
        offset: int | None,
        reset: int | None = None,
        *,
        last_term: int = UNKNOWN_TERM,
        is_new_read: bool = False,
    ) -> None:
        """Move a partition's position to another offset. See :meth:`AssignedPartition.jump`."""
        partition.jump(offset, reset, last_term=last_term, is_new_read=is_new_read)
        self._maybe_uncommitted[partition] = None
        self._fetcher.wake()

    def resume(self, partition: AssignedPartition) -> None:
        """Unpause a partition, so that its records are returned again."""
        self.round_robin[partition] = None
        partition.resume()

    def restore_positions(self) -> None:
        """Rewind the partitions over the records that an interrupted call took but did not return."""
        for partition, position in list((self.positions_before_take or {}).items()):
            partition.jump(position)
        self.fetch()
        self.positions_before_take = None

    def returned_position_and_term(self, partition: AssignedPartition) -> tuple[int | None, int]:
        """Return the position after the last record that the user has received, and that record's term.

        Records that a call in progress has taken, but not yet returned, do not count.
        """
        if self.positions_before_take is not None and partition in self.positions_before_take:
            return self.positions_before_take[partition], UNKNOWN_TERM
        return partition.position, partition.position_term

    def mark_finished(self) -> None:
        """Record that the user requests more records, and has therefore finished the earlier ones."""
        # Otherwise an iterator could return a record that ``positions_before_last_poll`` does not cover.
        self.current.unchecked_until_index = 0
        self.positions_before_last_poll = {}

    def positions_before_unfinished(self) -> dict[AssignedPartition, int]:
        """Return the positions before the last poll's records, or before an iterator's current record.

        Any thread may call this method.
        """
        current = self.current
        starts = dict(self.positions_before_last_poll)
        if current in starts and current.unchecked_until_index:
            starts[current] = max(starts[current], current.last_returned or 0)
        return starts

    def uncommitted(self) -> list[AssignedPartition]:
        """Return the partitions whose position may differ from the committed offset."""
        # The fetcher's updates are only read here, because ``enqueue_updated_partitions`` still needs them.
        for partition in list(self._fetcher.updated_partitions):
            if self.partitions.get(partition.name) is partition:
                self._maybe_uncommitted[partition] = None

        moving = {
            self.current,
            *(self.positions_before_take or ()),
        }  # being advanced by an iterator or a poll
        # Iterate over a copy, because a signal handler may also commit.
        for partition in list(self._maybe_uncommitted):
            if partition.position == partition.committed and partition not in moving:
                self._maybe_uncommitted.pop(partition, None)
        return list(self._maybe_uncommitted)

    def note_uncommitted(self, partitions: Iterable[AssignedPartition]) -> None:
        """Mark the committed offsets of these partitions as unknown."""
        for partition in partitions:
            partition.committed = None
            if self.partitions.get(partition.name) is partition:
                self._maybe_uncommitted[partition] = None

    def skip_hidden(self, partition: AssignedPartition) -> None:
        """Advance the position past any already fetched transaction markers and aborted records."""
        if partition.cursor < len(partition.decoded) or not (
            partition.buffer.chunks or partition.current_chunk
        ):
            return
        # Decoding may move the position. ``fill`` marks the partition as moved only while ``undo`` is set.
        undo = self.positions_before_take
        self.positions_before_take = undo or {}
        self.fill(partition, decode_batch, defer_error=True)
        self.positions_before_take = undo

    # -- records ---------------------------------------------------------------------------------------------

    def enqueue_updated_partitions(self) -> None:
        """Add the partitions for which the fetcher has new data to the round-robin queue."""
        updated_partitions = self._fetcher.updated_partitions
        while updated_partitions:
            partition, _ = updated_partitions.popitem()
            if self.partitions.get(partition.name) is partition:
                self.round_robin[partition] = self._maybe_uncommitted[partition] = None

    def next_ready_partition(self) -> AssignedPartition | None:
        """Return the next partition in round-robin order that has records or an error, or None if there is
        none.
        """
        round_robin = self.round_robin
        while round_robin:
            partition = next(iter(round_robin))
            if partition.has_records_or_error:
                round_robin.move_to_end(partition)
                return partition
            del round_robin[partition]
        return None

    def read_next(self, name: TopicPartition) -> None:
        """Move a partition to the front of the round-robin queue, if it is in the queue."""
        partition = self.partitions.get(name)
        if partition is not None and partition in self.round_robin:
            self.round_robin.move_to_end(partition, last=False)

    def fill(
        self, partition: AssignedPartition, decode: Decoder, join: Joiner | None = None, *, defer_error: bool
    ) -> int:
        """Decode the partition's next batch, unless decoded records remain.

        Args:
            defer_error: Do not raise the partition's error now, but leave it for a later call.

        Returns:
            The number of decoded records that may be returned to the user.
        """
        position = partition.position
        if partition.paused or (
            partition.stop_offset is not None and (position or 0) >= partition.stop_offset
        ):
            return 0

        # The position is None while the start offset is being looked up, and then nothing is buffered.
        if position is not None:
            undo = self.positions_before_take
            # Remember the position before any record is taken, so that an interrupted call can be undone.
            if undo is not None and partition not in undo:
                undo[partition] = position
                # Add the partition to this dict, which serves as an ordered set, because its position is
                # about to advance.
                self._maybe_uncommitted[partition] = None

            taken_bytes_before = partition.buffer.taken_bytes
            try:
                # Records that are already decoded come first. They are decoded again if they are Arrow
                # columns, and the caller needs a list.
                has_records = partition.use_decoder(decode, needs_list=decode is decode_batch and not join)
                if not has_records:
                    has_records = partition.decode_next(decode, join)
            except RaftlogError as error:
                # A jump to the current position discards the prefetched data, and starts an empty buffer that
                # holds the error. The error is raised below, or by a later call.
                partition.jump(partition.position, last_term=partition.position_term, error=error)
                has_records = False
            if partition.buffer.taken_bytes > taken_bytes_before:  # The buffer has room for another fetch.
                self._fetcher.wake()
            if has_records:
                return partition.available()

        if partition.buffer.error is not None and not defer_error:
            self._raise_or_reset(partition, partition.buffer.error)
        return 0

    # -- where to stop ---------------------------------------------------------------------------------------

    def begin_reading(self, reader: object, stop_offsets: StopOffsets | None) -> None:
        """Make a poll or an iterator the current reader, and apply its stop offsets.

        Args:
            reader: A weak reference to an iterator, or None for a poll.
            stop_offsets: The offsets at which the reader stops, or None if it never stops.
        """
        if self.on_read is not None:
            self.on_read()
        if stop_offsets is not self.stop_offsets:
            self.stop_offsets = {}  # placeholder, so that an interrupted update is redone
            self.without_stop_offset = {}
            self._not_stopped = []
            self.removed_unfinished = set()
            for name, partition in self.partitions.items():
                partition.stop_offset = None if stop_offsets is None else stop_offsets.get(name)
                partition.unchecked_until_index = 0
                self.round_robin[partition] = None
                if stop_offsets is not None and partition.stop_offset is None:
                    self.without_stop_offset[name] = None
            self.stop_offsets = stop_offsets
        self.reader = reader

    def add_stop_offsets(self, offsets: StopOffsets) -> None:
        """Add stop offsets for the current reader."""
        assert self.stop_offsets is not None, "only a reader that stops somewhere gets more stop offsets"
        self.stop_offsets.update(offsets)
        self.end_lookup_count += 1
        for name, offset in offsets.items():
            partition = self.partitions.get(name)
            if partition is not None:
                partition.stop_offset = offset
                partition.unchecked_until_index = 0
                self.round_robin[partition] = None
            self.without_stop_offset.pop(name, None)

    def all_stopped(self) -> bool:
        """Return whether every partition has reached its stop offset."""
        unfinished = self._not_stopped
        while unfinished:
            last = unfinished[-1]
            is_still_assigned = self.partitions.get(last.name) is last
            if is_still_assigned and not last.has_reached_stop_offset:
                break
            unfinished.pop()

        if not unfinished:  # recheck all, because a seek may have moved a partition back
            unfinished += [
                partition for partition in self.partitions.values() if not partition.has_reached_stop_offset
            ]
        return not unfinished

    async def count_from(self, positions: Mapping[TopicPartition, int]) -> dict[TopicPartition, int]:
        """Return the number of readable offsets from each position to the end, excluding deleted records."""
        views = [self.find(name).view for name in positions]
        finder = self._fetcher.offsets
        ends, starts = await asyncio.gather(
            finder.find_each(views, OFFSET_LATEST), finder.find_each(views, OFFSET_EARLIEST)
        )
        return {
            name: offsets_between(max(position, start), end)
            for (name, position), start, end in zip(positions.items(), starts, ends, strict=True)
        }

    async def stable_offsets(self) -> StopOffsets:
        """Return the offset up to which each partition is readable now. This does not end a bounded read."""
        selected = self.select(())
        offsets = await self._fetcher.offsets.find_each(
            [partition.view for partition in selected], OFFSET_LATEST
        )
        return {partition.name: offset for partition, offset in zip(selected, offsets, strict=True)}

    async def end_offsets(
        self, places: Sequence[PartitionNames] = (), timeout: float | None = None
    ) -> StopOffsets:
        """Return where a bounded read that begins now ends in these partitions (default: all).

        Args:
            timeout: The longest wait for an open transaction. The default is :attr:`idle_timeout`.

        Raises:
            IncompleteRead: See :meth:`ReadEnds.wait_for_committed`.
        """
        views = [partition.view for partition in self.select(places)]
        internal_views = [view for view in views if view.topic in self.internal_topics]
        user_views = [view for view in views if view.topic not in self.internal_topics]
        ends = ReadEnds(
            self._cluster, self._isolation, lambda: self.closed or self.is_stopping(), self.on_waiting
        )

        end_offsets = await ends.find(user_views, self.idle_timeout if timeout is None else timeout)
        if internal_views:
            end_offsets += await ReadEnds(self._cluster, READ_UNCOMMITTED).find(internal_views)
        return {
            TopicPartition(view.topic, view.index): end
            for view, end in zip(user_views + internal_views, end_offsets, strict=True)
        }
