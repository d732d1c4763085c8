"""Feeds ``log.process`` from a task queue, so that workers share individual records instead of partitions.

A batch holds about 50 ms of work. A function that takes seconds per record therefore gets one record at a
time, and any number of workers can be kept busy.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Sequence
from contextlib import AsyncExitStack
from functools import partial
from itertools import chain
from typing import Any

from raftlog.client.admin.queues import QueueAdmin
from raftlog.client.cluster.cluster_client import ClusterClient
from raftlog.client.cluster.metadata_cache import TopicView
from raftlog.client.cluster.waiting import wait_until
from raftlog.client.processing.output import CallResult
from raftlog.client.processing.partition_source import PartitionSource
from raftlog.client.processing.source import POLL_S, RejectedOutput, Source, is_unrelated_to_record
from raftlog.client.processing.transformer import Item, Transformer
from raftlog.client.processing.work import Work
from raftlog.client.producer.aio_producer import Producer
from raftlog.client.queue.core import QueueCore
from raftlog.client.queue.receiver import PREFETCH_S, TaskReceiver
from raftlog.client.queue.task import Task
from raftlog.client.queue.worker import STUCK_CHECK_INTERVAL_S
from raftlog.config import QueueConfig
from raftlog.errors import Busy, ConfigError, RaftlogError, UnknownTopic


def source_for(cluster: ClusterClient, work: Work) -> Source[Any]:
    """Return the record source that provides the ordering which ``work`` requests."""
    return PartitionSource(cluster, work) if work.config.order == "partition" else TaskSource(cluster, work)


class TaskSource:
    """A :class:`~raftlog.client.processing.source.Source` for ``order="none"`` or ``"key"``."""

    def __init__(self, cluster: ClusterClient, work: Work) -> None:
        self._cluster = cluster
        self._work = work
        self._config = work.config
        self._queue: QueueCore
        self._view: TopicView
        self._receiver: TaskReceiver
        self._ends: dict[int, int] = {}
        """The end offset of each partition when the source was opened."""

    async def open(self, stack: AsyncExitStack) -> None:
        """Open the queue, and register its cleanup on ``stack``."""
        work, config = self._work, self._config
        if len(work.source) != 1 or config.consumer:
            raise ConfigError(
                f"order={config.order!r} processes records as tasks, so it requires exactly one source "
                "topic and does not accept consumer settings"
            )
        settings = QueueConfig(
            group=work.group,
            # At least one retry, because a lost worker may not have called the function for every task it
            # held.
            retries=max(config.retries, 1),
            dead_letters=config.dead_letters,
            order="key" if config.order == "key" else "none",
        )
        call_soon = asyncio.get_running_loop().call_soon_threadsafe
        queue = self._queue = QueueCore(self._cluster, work.source[0], settings, call_soon)
        stack.push_async_callback(queue.close)
        # Unlike queue.worker(), this call times out, so the caller can still stop the loop.
        self._view = await queue.open()
        self._receiver = TaskReceiver(await queue.worker(), room_max=config.batch_records, chunk_s=PREFETCH_S)
        if work.until_end:
            described = await QueueAdmin(self._cluster).describe_queue(work.source[0], work.group)
            self._ends = {each.partition: each.end for each in described.partitions}

    async def take(self) -> list[Task]:
        """Return the next batch of tasks, or an empty list if none arrive within the poll interval."""
        queue, receiver = self._queue, self._receiver
        worker, clock = await queue.worker_within(POLL_S), asyncio.get_running_loop().time
        if worker is None:
            return []
        receiver.measure(clock())
        # any unsettled tasks of the previous batch were already released
        receiver.chunk.at = len(receiver.chunk.tasks)

        def register(callback: Any) -> Any:
            queue.ask(receiver, callback)
            return partial(worker.cancel_wait, receiver)

        await wait_until(register, POLL_S)
        error, receiver.error = receiver.error, None
        if error is not None:
            raise error
        chunk, receiver.began_at = receiver.chunk, clock()
        chunk.tasks = [task for task in chunk.tasks if not task.is_lost]
        if self._config.semantics == "at-most-once":
            for task in chunk:
                task.done()
            await queue.flush()
        return list(chunk.tasks)

    async def transform(
        self, records: list[Task], transformer: Transformer
    ) -> AsyncGenerator[list[Item[Task]], None]:
        """Call the function for each task, and yield the processed tasks in groups.

        If one task is unusually slow, yield the tasks before it so that their outputs are written meanwhile.
        The tasks after it go to other workers.
        """
        chunk, items, attempts = self._receiver.chunk, [Item(each) for each in records], 0
        if self._config.semantics == "at-most-once":  # take() has already finished these tasks
            await transformer.transform(items)
            yield items
            return
        while attempts or chunk.at < len(chunk.tasks):
            again = [items[0].record] if attempts else []
            called: list[CallResult] = []
            calling = asyncio.ensure_future(transformer.call(chain(again, chunk), called))
            try:
                while not calling.done():
                    known = len(called)
                    await asyncio.wait([calling], timeout=STUCK_CHECK_INTERVAL_S)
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

    async def send_results(self, producer: Producer, done: Sequence[Item[Task]]) -> RejectedOutput | None:
        """Send each task's result record: the result that the function set, or the reason for its failure."""
        queue = self._queue
        for item in done:
            if not item.is_dead and item.record.result is None:
                continue
            try:
                if item.is_dead:
                    results = [await queue.failure_result_of(item.record, item.outputs[0])]
                else:
                    results = await queue.results_of([item.record])
                for each in results:
                    await producer.send(str(each.topic), each.value, each.key, each.headers, each.partition)
            except UnknownTopic as error:  # the next attempt recreates the topic
                queue.forget_results()
                raise Busy(f"the queue's result topic was deleted: {error}") from error
            except RaftlogError as error:
                if is_unrelated_to_record(error):
                    raise
                return RejectedOutput(item, error)
        return None

    def finish_in_transaction(self, producer: Producer, done: Sequence[Item[Task]]) -> None:
        """Finish these tasks as part of the producer's open transaction."""
        queue, tasks = self._queue, [item.record for item in done]
        producer._manager.finish(queue.owner, queue.in_transaction(tasks), partial(queue.committed, tasks))

    async def finish(self, done: Sequence[Item[Task]]) -> None:
        """Acknowledge the tasks in at-least-once mode. In the other modes they are already finished."""
        if self._config.semantics == "at-least-once":
            for item in done:
                item.record.done()
            await self._queue.flush()

    async def give_back(self, left: Sequence[Item[Task]], pause_s: float) -> None:
        """Release the tasks that this worker still holds, then sleep for ``pause_s`` seconds."""
        for item in left:
            if not item.record.is_lost:
                item.record.release()
        await asyncio.sleep(pause_s)

    async def is_over(self) -> bool:
        """Return whether all tasks that existed when the source was opened have been finished, by any
        worker.
        """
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
