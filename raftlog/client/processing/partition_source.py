"""Feeds ``log.process`` from a consumer group, so that workers share partitions."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Sequence
from contextlib import AsyncExitStack

from raftlog.client.cluster.cluster_client import ClusterClient
from raftlog.client.consumer.aio_consumer import Consumer
from raftlog.client.processing.source import POLL_S, RejectedOutput
from raftlog.client.processing.transformer import Item, Transformer
from raftlog.client.processing.work import Work
from raftlog.client.producer.aio_producer import Producer
from raftlog.record.types import Record, TopicPartition


class PartitionSource:
    """A :class:`~raftlog.client.processing.source.Source` that finishes records by committing offsets."""

    def __init__(self, cluster: ClusterClient, work: Work) -> None:
        self._cluster = cluster
        self._work = work
        self._config = work.config
        self._consumer: Consumer
        self._revoked: set[TopicPartition] = set()
        """Partitions that were revoked from this worker, or lost, during the latest poll."""
        self._committed: dict[TopicPartition, tuple[int, int]] = {}
        """The offsets that this worker's transactions have committed, for partitions that it has owned ever
        since. They need not be committed again.
        """
        self._staged: dict[TopicPartition, tuple[int, int]] = {}
        """The offsets included in the latest transaction."""

    async def open(self, stack: AsyncExitStack) -> None:
        """Create the consumer, and register its cleanup on ``stack``."""
        work = self._work
        config = work.consumer_config(on_revoked=self._on_revoked, on_lost=self._on_revoked)
        self._consumer = await stack.enter_async_context(Consumer(self._cluster, work.source, config))
        if work.until_end:
            core = self._consumer._core
            core.poll_stop_offsets = await core.assignment.end_offsets()

    def _on_revoked(self, partitions: Sequence[TopicPartition]) -> None:
        self._revoked.update(partitions)
        for each in partitions:
            self._committed.pop(each, None)

    async def take(self) -> list[Record]:
        """Return the next batch: the records available now, plus those that arrive within ``batch_ms``."""
        config = self._config
        records = await self._poll(POLL_S, config.batch_records)
        clock = asyncio.get_running_loop().time
        deadline = clock() + config.batch_ms / 1000
        while records and len(records) < config.batch_records and clock() < deadline:
            if sum(len(each.value or b"") for each in records) >= config.batch_bytes:
                break
            more = await self._poll(deadline - clock(), config.batch_records - len(records))
            if self._revoked and config.semantics != "at-most-once":
                # Drop the records of revoked partitions, because their new owner reads them again.
                records = [each for each in records if (each.topic, each.partition) not in self._revoked]
            records += more
        return records

    async def _poll(self, timeout: float, records_max: int) -> list[Record]:
        self._revoked.clear()
        return await self._consumer.poll(max(timeout, 0.0), records_max)

    async def transform(
        self, records: list[Record], transformer: Transformer
    ) -> AsyncGenerator[list[Item[Record]], None]:
        """Transform the whole batch and yield it as one part, because the consumer's positions are already
        past all of it.
        """
        items = [Item(record) for record in records]
        await transformer.transform(items)
        yield items

    async def send_results(self, producer: Producer, done: Sequence[Item[Record]]) -> RejectedOutput | None:
        """Do nothing, because only the tasks of a queue have results."""
        return None

    def finish_in_transaction(self, producer: Producer, done: Sequence[Item[Record]]) -> None:
        """Add the consumer's offsets to the producer's open transaction. They are sent with the commit
        itself, and the consumer is not polled before then.
        """
        positions = self._consumer.positions_for_commit()
        self._staged = {each: at for each, at in positions.items() if self._committed.get(each) != at}
        producer._manager.stage(self._consumer.member, self._staged)

    async def finish(self, done: Sequence[Item[Record]]) -> None:
        """Commit the offsets in at-least-once mode. In exactly-once mode, note that the transaction has
        committed them.
        """
        if self._config.semantics == "exactly-once":
            self._committed |= self._staged
        elif self._config.semantics == "at-least-once":
            await self._consumer.commit()

    async def give_back(self, left: Sequence[Item[Record]], pause_s: float) -> None:
        """Sleep for ``pause_s`` seconds, then rewind to the committed offsets, except in at-most-once
        mode.
        """
        await asyncio.sleep(pause_s)
        if self._config.semantics != "at-most-once":
            await self._consumer.seek_to_committed()

    async def is_over(self) -> bool:
        """Return whether the consumer has reached the end offsets that the partitions had when it was
        opened.
        """
        return self._consumer._core.all_stopped()
