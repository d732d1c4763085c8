"""Adds retried dead letters to the input of ``log.process`` with ``state`` or ``event_time``.

Only the owner of a partition has its state, so retries are not delivered as tasks. The owner browses the
partition of the retry topic, and finishes the retries in the transaction that commits their effects. The
brokers let only one transaction finish a task, which keeps a former owner from applying it again.

A retry is stored in the partition in which its record failed. If the stage has grown since, the key may have
another owner. Each partition therefore also browses those from which it may have got keys.
"""

from collections.abc import Sequence
from contextlib import AsyncExitStack, aclosing, suppress
from functools import lru_cache

from msgspec.structs import replace

from raftlog.client.cluster.cluster_client import ClusterClient
from raftlog.client.cluster.metadata_cache import PartitionView
from raftlog.client.consumer.offsets import LOOKUP_TIMEOUT_S
from raftlog.client.producer.aio_producer import Producer
from raftlog.client.producer.transaction_inputs import FinishedTasks, TaskOwner
from raftlog.client.work.dead_letters import TIMER_HEADER, TIMER_OFFSET
from raftlog.client.work.retries import WINDOW_KEY_HEADER, retried_record, timer_kind_of
from raftlog.client.work.work import Work
from raftlog.errors import UnknownTopic
from raftlog.model.runs import Runs
from raftlog.net.rpc_queues import NO_WORKER
from raftlog.processing.calling.calls import Calls
from raftlog.processing.event_time.partition import RETRIED_SLOT, TimerRecord
from raftlog.processing.item import Item
from raftlog.processing.source_protocol import RejectedOutput
from raftlog.processing.sources.order_change import OrderGuard
from raftlog.processing.sources.retry_topics import RetryTopics, still_in_source
from raftlog.processing.stateful_stage.source import StateSource
from raftlog.queues.browsing import QueuePartition
from raftlog.record.partitioner import DefaultPartitioner
from raftlog.record.types import Record, TopicPartition


def retried_window(stored: Record, source: str) -> TimerRecord | None:
    """If a record of a retry topic holds a dead-lettered window, return a timer that emits that window.
    Otherwise return None.
    """
    if timer_kind_of(stored) != "window":
        return None
    key = dict(stored.headers).get(WINDOW_KEY_HEADER)
    headers = ((TIMER_HEADER, b"window"),)
    return TimerRecord(
        source, stored.partition, TIMER_OFFSET, stored.timestamp_ms, key, stored.value, headers, RETRIED_SLOT
    )


@lru_cache(maxsize=4096)
def _ancestors(index: int, count: int, count_max: int) -> list[int]:
    """Return the partitions that may have had keys of partition ``index`` of ``count``, the oldest first.

    The stage may have had any divisor of ``count`` as its size. Before a rewind, it may also have had more
    partitions, of which those below ``count_max`` are returned.
    """
    former = {index % size for size in range(1, count + 1) if count % size == 0}
    return sorted(former.union(range(index, count_max, count)))


class StateRetries:
    """Reads and finishes the retries of one worker with state."""

    def __init__(self, cluster: ClusterClient, work: Work) -> None:
        self.topics = RetryTopics(cluster, work)
        self._cluster = cluster
        self._group = work.group
        self._regrouped = work.regrouped
        self._partitioner = DefaultPartitioner(cluster.runtime.random, work.producer_config().partitioner)
        self._finished_below: dict[tuple[PartitionView, int, int], int] = {}
        """For a retry partition, a source partition and the number of those, the offset below which the
        former has no unfinished retry of the latter.
        """
        self._supplied: dict[tuple[str, int], dict[int, tuple[Record, PartitionView, int]]] = {}
        """The records that were last supplied for each source partition, by ``id``, each with its place in
        the retry topic. An offset would not do, because a record may have several dead letters.
        """

    async def read(self, place: TopicPartition, position: int) -> list[Record]:
        """Return the next retried dead letters of a source partition.

        This method implements :data:`~raftlog.processing.stateful_stage.source.ReadRetried`.
        """
        # Forget the retries that the previous call has returned. ``_read_page`` records the new ones, so that
        # they can be finished in the retry topic after their commit.
        self._supplied.pop(place, None)
        topic = self.topics.by_source.get(place.topic)
        if topic is None:
            return []

        count = len((await self._cluster.topic(place.topic, timeout=LOOKUP_TIMEOUT_S)).partitions)
        # A retry is stored in the partition in which its record failed. A regrouped topic may have gained
        # partitions since, so also read those that may have had this partition's keys.
        may_grow = place.topic in self._regrouped
        indexes = _ancestors(place.partition, count, len(topic.ends)) if may_grow else [place.partition]
        for index in indexes:
            if index >= len(topic.ends):
                continue
            view = topic.view.partitions[index]
            end = topic.ends[index]
            # ``_finished_below`` remembers up to which offset this retry partition has nothing left for this
            # source partition.
            cursor = (view, place.partition, count)
            if self._finished_below.get(cursor, 0) < end:
                with suppress(UnknownTopic):  # the retry topic was deleted
                    if records := await self._read_page(cursor, place, position):
                        return records
                self._finished_below[cursor] = end
        return []

    async def _read_page(
        self, cursor: tuple[PartitionView, int, int], place: TopicPartition, position: int
    ) -> list[Record]:
        """Return the first page of unfinished retries that belong to the source partition ``place``.

        ``cursor`` is the partition of the retry topic, the index of the source partition, and the source's
        number of partitions. ``position`` is the offset that the state has reached in the source partition.
        """
        view, _, count = cursor
        partition = QueuePartition(self._cluster, view, self._group)
        async with aclosing(partition.pages(self._finished_below.get(cursor, 0))) as pages:
            async for page in pages:
                # ``supplied`` maps the ``id`` of each original record to that record, and to the partition
                # and the offset of its retry in the retry topic.
                supplied = self._retries_owned_by(
                    place, count, view, [stored for stored, _ in page.unfinished]
                )

                # Drop the retries of records that the partition will read again anyway. The offsets of
                # records that failed in another partition cannot be compared with ``position``.
                unread = []
                if view.index == place.partition:
                    unread = [record for record, _, _ in supplied.values() if record.offset >= position]
                dropped_offsets = []
                for record in await still_in_source(self._cluster, unread):
                    _, _, retry_offset = supplied.pop(id(record))
                    dropped_offsets.append(retry_offset)
                # Offsets without a record, such as transaction markers, must be finished too.
                await partition.finish(page.empty_offsets)
                await partition.finish(Runs.of(dropped_offsets))

                if supplied:
                    self._supplied[place] = supplied
                    return [record for record, _, _ in supplied.values()]
                if page.unfinished:  # do not read the retries of other partitions again and again
                    last_retry, _ = page.unfinished[-1]
                    self._finished_below[cursor] = last_retry.offset + 1
        return []

    def _retries_owned_by(
        self, place: TopicPartition, partition_count: int, view: PartitionView, retries: list[Record]
    ) -> dict[int, tuple[Record, PartitionView, int]]:
        """Return the original records of those retries whose keys now belong to the partition ``place``.

        The result maps the ``id`` of each record to the record, and to its partition and offset in the retry
        topic, where it must be finished later.
        """
        supplied = {}
        for stored in retries:
            record = retried_window(stored, place.topic) or retried_record(stored, place.topic)
            if self._owner_of(record, partition_count) == place.partition:
                record = replace(record, partition=place.partition)
                supplied[id(record)] = record, view, stored.offset
        return supplied

    def _owner_of(self, record: Record, count: int) -> int:
        """Return the source partition that now has the key of a retried record."""
        if record.topic not in self._regrouped:
            return record.partition
        if self._partitioner.is_key(record.key):
            home = self._partitioner.partition(record.key, count)
            if record.partition in _ancestors(home, count, record.partition + 1):
                return home
        return record.partition % count

    def is_retried(self, record: Record) -> bool:
        """Return whether :meth:`read` has supplied this very record."""
        return id(record) in self._supplied.get((record.topic, record.partition), ())

    def finish_in_transaction(self, producer: Producer, done: Sequence[Item[Record]]) -> None:
        """Finish the retries among these items, as part of the producer's open transaction."""
        if not self._supplied:
            return

        offsets: dict[PartitionView, list[int]] = {}
        for item in done:
            record = item.record
            if self.is_retried(record):
                _, view, offset = self._supplied[record.topic, record.partition][id(record)]
                offsets.setdefault(view, []).append(offset)

        tasks: dict[TaskOwner, dict[int, FinishedTasks]] = {}
        for view, finished_offsets in offsets.items():
            owner = TaskOwner(view.topic, view.topic_id, self._group, NO_WORKER)
            tasks.setdefault(owner, {})[view.index] = FinishedTasks(Runs.of(finished_offsets).packed(), -1)
        for owner, finished in tasks.items():
            producer._manager.finish(owner, finished, lambda: None)


class RetryingStateSource(StateSource):
    """A source with state that also processes the group's retried dead letters."""

    def __init__(self, cluster: ClusterClient, work: Work, calls: Calls) -> None:
        retries = self._retries = StateRetries(cluster, work)
        self._order = OrderGuard(cluster, work)
        super().__init__(cluster, work, calls, retries.read)

    async def open(self, stack: AsyncExitStack) -> None:
        """Open the source, and watch for retries."""
        await self._order.take_over()
        await self._retries.topics.open(stack)
        await super().open(stack)

    async def send_results(self, producer: Producer, done: Sequence[Item[Record]]) -> RejectedOutput | None:
        """Send the state's changes, unless workers with another order have started."""
        await self._order.check()
        return await super().send_results(producer, done)

    def finish_in_transaction(self, producer: Producer, done: Sequence[Item[Record]]) -> None:
        """Stage the offsets, and finish the retries among these items."""
        super().finish_in_transaction(producer, done)
        self._retries.finish_in_transaction(producer, done)
