"""The source of ``log.process`` whose workers share records instead of partitions: the tasks of a queue.

A batch has as many tasks as take about 50 ms, so a function that needs seconds gets one at a time, and any
number of workers has something to do.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Sequence
from contextlib import AsyncExitStack
from functools import partial
from itertools import chain
from typing import Any

from raftlog.client.admin.queues import QueueAdmin
from raftlog.client.aio.producer import Producer
from raftlog.client.cluster.cluster_client import ClusterClient
from raftlog.client.cluster.metadata_cache import TopicView
from raftlog.client.cluster.waiting import wait_until
from raftlog.client.processing.output import Called
from raftlog.client.processing.partition_source import PartitionSource
from raftlog.client.processing.source import POLL_S, Refused, Source, may_go_away
from raftlog.client.processing.transformer import Item, Transformer
from raftlog.client.processing.work import Work
from raftlog.client.queue.core import QueueCore
from raftlog.client.queue.taker import AHEAD_S, Taker
from raftlog.client.queue.task import Task
from raftlog.client.queue.worker import STUCK_S
from raftlog.config import QueueConfig
from raftlog.errors import Busy, ConfigError, RaftlogError, UnknownTopic


def source_for(cluster: ClusterClient, work: Work) -> Source[Any]:
    """The source that has the records of this work in the order that it asks for."""
    return PartitionSource(cluster, work) if work.config.order == "partition" else TaskSource(cluster, work)


class TaskSource:
    """A :class:`~raftlog.client.processing.source.Source` for ``order="none"`` or ``"key"``."""

    def __init__(self, cluster: ClusterClient, work: Work) -> None:
        self._cluster = cluster
        self._work = work
        self._config = work.config
        self._queue: QueueCore
        self._view: TopicView
        self._taker: Taker
        self._ends: dict[int, int] = {}
        """Where the partitions ended at the beginning."""

    async def open(self, stack: AsyncExitStack) -> None:
        """See the protocol."""
        work, config = self._work, self._config
        if len(work.source) != 1 or config.consumer:
            raise ConfigError(
                f"order={config.order!r} takes the records of one topic as tasks: there are no further "
                "topics, and no settings of a consumer"
            )
        settings = QueueConfig(
            group=work.group,
            retries=max(config.retries, 1),  # a lost worker has not called the function for all it had
            dead_letters=config.dead_letters,
            order="key" if config.order == "key" else "none",
        )
        call_soon = asyncio.get_running_loop().call_soon_threadsafe
        queue = self._queue = QueueCore(self._cluster, work.source[0], settings, call_soon)
        stack.push_async_callback(queue.close)
        self._view = await queue.open()  # not for ever: whoever runs this may want to stop it
        self._taker = Taker(await queue.worker(), room_max=config.batch_records, chunk_s=AHEAD_S)
        if work.until_end:
            described = await QueueAdmin(self._cluster).describe_queue(work.source[0], work.group)
            self._ends = {each.partition: each.end for each in described.partitions}

    async def take(self) -> list[Task]:
        """See the protocol."""
        queue, taker = self._queue, self._taker
        worker, clock = await queue.worker_within(POLL_S), asyncio.get_running_loop().time
        if worker is None:
            return []
        taker.measure(clock())
        taker.chunk.at = len(taker.chunk.tasks)  # what has not ended was given back

        def register(callback: Any) -> Any:
            queue.ask(taker, callback)
            return partial(worker.stop_asking, taker)

        await wait_until(register, POLL_S)
        error, taker.error = taker.error, None
        if error is not None:
            raise error
        chunk, taker.began_at = taker.chunk, clock()
        chunk.tasks = [task for task in chunk.tasks if not task.is_lost]
        if self._config.semantics == "at-most-once":
            for task in chunk:
                task.done()
            await queue.flush()
        return list(chunk.tasks)

    async def transform(
        self, records: list[Task], transformer: Transformer
    ) -> AsyncGenerator[list[Item[Task]], None]:
        """If a task takes longer than those before it, what these have come to is written meanwhile, and
        others get the tasks behind it."""
        chunk, items, attempts = self._taker.chunk, [Item(each) for each in records], 0
        if self._config.semantics == "at-most-once":  # they are finished already
            await transformer.transform(items)
            yield items
            return
        while attempts or chunk.at < len(chunk.tasks):
            again = [items[0].record] if attempts else []
            called: list[Called] = []
            calling = asyncio.ensure_future(transformer.call(chain(again, chunk), called))
            try:
                while not calling.done():
                    known = len(called)
                    await asyncio.wait([calling], timeout=STUCK_S)
                    if called and len(called) == known and not calling.done():
                        done, _ = transformer.note(items, 0, list(called), attempts)
                        if done:
                            del called[:done]
                            part, items, attempts = items[:done], items[done:], 0
                            yield part
            finally:
                calling.cancel()
            calling.result()
            done, attempts = transformer.note(items, 0, called, attempts)
            if done:
                part, items = items[:done], items[done:]
                yield part
            if attempts:
                await transformer.pause(attempts)

    async def send_results(self, producer: Producer, done: Sequence[Item[Task]]) -> Refused | None:
        """Send what others get who ask for these tasks: the result that the function has set, or why there is
        none."""
        queue = self._queue
        for item in done:
            if not item.is_dead and item.record.result is None:
                continue
            try:
                if item.is_dead:
                    results = [await queue.failure_of(item.record, item.outputs[0])]
                else:
                    results = await queue.results_of([item.record])
                for each in results:
                    await producer.send(str(each.topic), each.value, each.key, each.headers, each.partition)
            except UnknownTopic as error:  # the next attempt creates it again
                queue.forget_results()
                raise Busy(f"somebody has deleted the topic of results: {error}") from error
            except RaftlogError as error:
                if may_go_away(error):
                    raise
                return Refused(item, error)
        return None

    def finish_in(self, producer: Producer, done: Sequence[Item[Task]]) -> None:
        """See the protocol."""
        queue, tasks = self._queue, [item.record for item in done]
        producer._manager.finish(queue.owner, queue.in_transaction(tasks), partial(queue.committed, tasks))

    async def finish(self, done: Sequence[Item[Task]]) -> None:
        """See the protocol."""
        if self._config.semantics == "at-least-once":
            for item in done:
                item.record.done()
            await self._queue.flush()

    async def give_back(self, left: Sequence[Item[Task]], pause_s: float) -> None:
        """See the protocol. Those that others have are theirs."""
        for item in left:
            if not item.record.is_lost:
                item.record.release()
        await asyncio.sleep(pause_s)

    async def is_over(self) -> bool:
        """See the protocol. It does not matter who has done them."""
        if self._view.partitions[0].deleted:
            return True
        ends = self._ends
        described = await QueueAdmin(self._cluster).describe_queue(self._work.source[0], self._work.group)
        left = {
            each.partition
            for each in described.partitions
            if each.start < ends.get(each.partition, 0) and each.waiting + each.running + each.delayed
        }
        return not left and len(described.partitions) >= len(ends)
