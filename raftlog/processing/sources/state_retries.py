"""Adds retried dead letters to the input of ``log.process`` with ``state`` or ``event_time``.

Only the owner of a partition has its state, so retries are not delivered as tasks. The owner browses the
partition of the retry topic, and finishes the retries in the transaction that commits their effects. The
brokers let only one transaction finish a task, which keeps a former owner from applying it again.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import AsyncExitStack, aclosing

from raftlog.client.cluster.cluster_client import ClusterClient
from raftlog.client.cluster.metadata_cache import PartitionView
from raftlog.client.producer.aio_producer import Producer
from raftlog.client.producer.transaction_manager import FinishedTasks, TaskOwner
from raftlog.client.work.dead_letters import TIMER_HEADER, TIMER_OFFSET
from raftlog.client.work.retries import WINDOW_KEY_HEADER, retried_record, timer_kind_of
from raftlog.client.work.work import Work
from raftlog.errors import UnknownTopic
from raftlog.net.rpc_queues import NO_WORKER
from raftlog.processing.calls import Calls
from raftlog.processing.item import Item
from raftlog.processing.source import RejectedOutput
from raftlog.processing.sources.order_change import OrderGuard
from raftlog.processing.sources.retry_topics import RetryTopics, still_in_source
from raftlog.processing.state.partition import RETRIED_SLOT, TimerRecord
from raftlog.processing.state.source import StateSource
from raftlog.queues.browsing import QueuePartition
from raftlog.record.runs import Runs
from raftlog.record.types import Record, TopicPartition


def retried_window(stored: Record, source: str) -> TimerRecord | None:
    """If a record of a retry topic holds a dead-lettered window, return a timer that emits that window.
    Otherwise return None.
    """
    if timer_kind_of(stored) != "window":
        return None
    key, headers = dict(stored.headers).get(WINDOW_KEY_HEADER), ((TIMER_HEADER, b"window"),)
    return TimerRecord(
        source, stored.partition, TIMER_OFFSET, stored.timestamp_ms, key, stored.value, headers, RETRIED_SLOT
    )


class StateRetries:
    """Reads and finishes the retries of one worker with state."""

    def __init__(self, cluster: ClusterClient, work: Work) -> None:
        self.topics = RetryTopics(cluster, work)
        self._cluster = cluster
        self._group = work.group
        self._finished_below: dict[PartitionView, int] = {}
        self._supplied: dict[tuple[str, int], dict[int, tuple[Record, PartitionView, int]]] = {}
        """The records that were last supplied for each source partition, by ``id``, each with its place in
        the retry topic. An offset would not do, because a record may have several dead letters.
        """

    async def read(self, place: TopicPartition, position: int) -> list[Record]:
        """Return the next retried dead letters of a source partition.

        This method implements :data:`~raftlog.processing.state.source.ReadRetried`.
        """
        self._supplied.pop(place, None)
        topic = self.topics.by_source.get(place.topic)
        if topic is None or place.partition >= len(topic.ends):
            return []
        view, end = topic.view.partitions[place.partition], topic.ends[place.partition]
        if self._finished_below.get(view, 0) >= end:
            return []
        try:
            records = await self._read_page(view, place, position)
        except UnknownTopic:  # the retry topic was deleted
            records = []
        if not records:
            self._finished_below[view] = end
        return records

    async def _read_page(self, view: PartitionView, place: TopicPartition, position: int) -> list[Record]:
        partition = QueuePartition(self._cluster, view, self._group)
        async with aclosing(partition.pages()) as pages:
            async for page in pages:
                records = [
                    (retried_window(each, place.topic) or retried_record(each, place.topic), each.offset)
                    for each, _ in page.unfinished
                ]
                supplied = {id(record): (record, view, offset) for record, offset in records}
                ahead = [record for record, _ in records if record.offset >= position]
                dropped = [supplied.pop(id(each))[2] for each in await still_in_source(self._cluster, ahead)]
                await partition.finish(page.empty_offsets)
                await partition.finish(Runs.of(dropped))
                if supplied:
                    self._supplied[place] = supplied
                    return [record for record, _, _ in supplied.values()]
        return []

    def is_retried(self, record: Record) -> bool:
        """Return whether :meth:`read` has supplied this very record."""
        return id(record) in self._supplied.get((record.topic, record.partition), ())

    def finish_in_transaction(self, producer: Producer, done: Sequence[Item[Record]]) -> None:
        """Finish the retries among these items, as part of the producer's open transaction."""
        offsets: dict[PartitionView, list[int]] = {}
        for item in done if self._supplied else ():
            if self.is_retried(record := item.record):
                _, view, offset = self._supplied[record.topic, record.partition][id(record)]
                offsets.setdefault(view, []).append(offset)
        tasks: dict[TaskOwner, dict[int, FinishedTasks]] = {}
        for view, some in offsets.items():
            owner = TaskOwner(view.topic, view.topic_id, self._group, NO_WORKER)
            tasks.setdefault(owner, {})[view.index] = FinishedTasks(Runs.of(some).packed(), -1)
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
