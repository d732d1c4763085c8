"""The loop of ``log.process`` whose workers share records instead of partitions.

It takes tasks of a queue where the other one polls a consumer. With *exactly-once*, one transaction writes
the outputs and dead letters and finishes the tasks. A batch has as many tasks as take about 50 ms, so a
function that needs seconds gets one at a time, and any number of workers has something to do.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from contextlib import AsyncExitStack
from functools import partial
from itertools import chain
from typing import Any

from raftlog.client.admin.queues import QueueAdmin
from raftlog.client.aio.producer import Producer
from raftlog.client.cluster.cluster_client import ClusterClient
from raftlog.client.cluster.retry import BACKOFF
from raftlog.client.cluster.waiting import wait_until
from raftlog.client.processing.output import Called
from raftlog.client.processing.process_loop import (
    LOOKUP_TIMEOUT_S,
    POLL_S,
    Call,
    ProcessLoop,
    _Refused,
    _Task,
    log,
)
from raftlog.client.processing.work import Work
from raftlog.client.queue.core import QueueCore
from raftlog.client.queue.outcomes import wait_for_outcome
from raftlog.client.queue.task import Task
from raftlog.client.queue.worker import STUCK_S, Taker
from raftlog.config import QueueConfig
from raftlog.errors import Busy, CommitInDoubt, ConfigError, DeliveryFailed, RaftlogError, UnknownTopic


def loop_for(cluster: ClusterClient, work: Work, call: Call) -> ProcessLoop:
    """The loop that does this work in the order that it asks for."""
    return (ProcessLoop if work.config.order == "partition" else QueueProcessLoop)(cluster, work, call)


class QueueProcessLoop(ProcessLoop):
    """One worker of ``log.process`` with ``order="none"`` or ``"key"``."""

    async def _run(self) -> None:
        async with AsyncExitStack() as stack:
            work, cluster, config = self._work, self._cluster, self._config
            if work.sink is not None:
                await cluster.topic(work.sink, timeout=LOOKUP_TIMEOUT_S)
            if len(work.source) != 1 or config.consumer:
                raise ConfigError(
                    f"order={config.order!r} takes the records of one topic as tasks: there are no further "
                    "topics, and no settings of a consumer"
                )
            producer = await stack.enter_async_context(Producer(cluster, work.producer_config()))
            settings = QueueConfig(
                group=work.group,
                retries=max(config.retries, 1),  # a lost worker has not called the function for all it had
                dead_letters=config.dead_letters,
                order="key" if config.order == "key" else "none",
            )
            call_soon = asyncio.get_running_loop().call_soon_threadsafe
            queue = QueueCore(cluster, work.source[0], settings, call_soon)
            stack.push_async_callback(queue.close)
            view = await queue.open()  # not for ever: whoever runs this may want to stop it
            taker = self._taker = Taker(await queue.worker(), room_max=config.batch_records)
            ends = await self._ends() if work.until_end else {}
            self._has_begun = True
            failures = 0
            while not self._stopping.is_set():
                tasks: list[Task] = []
                try:
                    tasks = await self._take(queue, taker)
                    if tasks:
                        await self._process(producer, queue, list(tasks))
                    elif work.until_end and (view.partitions[0].deleted or await self._is_over(ends)):
                        break
                except RaftlogError as error:
                    failures += 1
                    await self._try_again(tasks, error, failures)
                else:
                    failures = 0

    async def _take(self, queue: QueueCore, taker: Taker) -> list[Task]:
        """The next tasks; none if there are none within a moment."""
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
        return chunk.tasks

    async def _process(self, producer: Producer, source: Any, records: list[Any]) -> None:
        """As for partitions. But if a task takes longer than those before it, what these have come to is
        written meanwhile, and others get the tasks behind it."""
        if self._config.semantics == "at-most-once":  # they are finished already
            await super()._process(producer, source, records)
            return
        self._step("polled")
        chunk, tasks, attempts = self._taker.chunk, [_Task(each) for each in records], 0
        while attempts or chunk.at < len(chunk.tasks):
            again = [tasks[0].record] if attempts else []
            called: list[Called] = []
            calling = asyncio.ensure_future(self._call(chain(again, chunk), called))
            try:
                while not calling.done():
                    known = len(called)
                    await asyncio.wait([calling], timeout=STUCK_S)
                    if called and len(called) == known and not calling.done():
                        attempts = await self._write_ahead(producer, source, tasks, called, attempts)
            finally:
                calling.cancel()
            calling.result()
            done, attempts = self._note(tasks, 0, called, attempts)
            if done:
                self._step("transformed")
                await self._end(producer, source, tasks[:done])
                del tasks[:done]
            if attempts:
                await self._pause(attempts)

    async def _write_ahead(
        self, producer: Producer, source: Any, tasks: list[_Task], called: list[Called], attempts: int
    ) -> int:
        """Write what is done, while the function works on the next task. Returns how often that one has
        failed."""
        done, _ = self._note(tasks, 0, list(called), attempts)
        if not done:
            return attempts
        ended = tasks[:done]
        records: list[Any] = [task.record for task in ended]
        del tasks[:done], called[:done]
        try:
            await self._end(producer, source, ended)
        except RaftlogError as error:
            await self._try_again(records, error, 1)
        return 0

    async def _try_again(self, tasks: Sequence[Task], error: RaftlogError, failures: int) -> None:
        """Give the tasks back, if another attempt may help. Those that others have are theirs."""
        if error.fatal or not (error.retriable or error.abortable or isinstance(error, DeliveryFailed)):
            raise error
        log.info("group %s: a batch is processed again: %s", self._work.group, error)
        self.stats.rewinds += 1
        for task in tasks:
            if not task.is_lost:
                task.release()
        await asyncio.sleep(BACKOFF.delay(failures, self._cluster.runtime.random))

    async def _ends(self) -> dict[int, int]:
        """Where the partitions end now."""
        described = await QueueAdmin(self._cluster).describe_queue(self._work.source[0], self._work.group)
        return {each.partition: each.end for each in described.partitions}

    async def _is_over(self, ends: dict[int, int]) -> bool:
        """Whether all tasks are finished that were there at the beginning, whoever has done them."""
        described = await QueueAdmin(self._cluster).describe_queue(self._work.source[0], self._work.group)
        left = {
            each.partition
            for each in described.partitions
            if each.start < ends.get(each.partition, 0) and each.waiting + each.running + each.delayed
        }
        return not left and len(described.partitions) >= len(ends)

    async def _in_transaction(self, producer: Producer, source: Any, tasks: list[Any]) -> Any:
        """Write the outputs and finish the tasks in one transaction."""
        queue: QueueCore = source
        records: list[Task] = [task.record for task in tasks]
        txn = producer.transaction()
        try:
            async with txn:
                refused = await self._send(producer, tasks) or await self._send_results(
                    producer, queue, tasks
                )
                if refused is not None:
                    await txn.abort()
                    return refused
                self._step("sent")
                finished = queue.in_transaction(records)
                producer._manager.finish(queue.owner, finished, partial(queue.committed, records))
        except CommitInDoubt:
            await wait_for_outcome(txn, self._work.group)
        return None

    async def _without_transaction(self, producer: Producer, source: Any, tasks: list[Any]) -> Any:
        """Write the outputs. Then finish the tasks, unless that was done before."""
        left = [task for task in tasks if not task.is_sent]
        refused = await self._send(producer, left) or await self._send_results(producer, source, left)
        if refused is not None:
            return refused
        await producer.flush()
        self._step("sent")
        for task in tasks:
            task.record.done()
        await source.flush()
        return None

    async def _send_results(self, producer: Producer, queue: QueueCore, tasks: list[Any]) -> _Refused | None:
        """Send what others get who ask for these tasks: the result that the function has set, or why there is
        none. Returns the first task whose result can never be sent."""
        for task in tasks:
            if not task.is_dead and task.record.result is None:
                continue
            try:
                if task.is_dead:
                    results = [await queue.failure_of(task.record, task.outputs[0])]
                else:
                    results = await queue.results_of([task.record])
                for each in results:
                    await producer.send(str(each.topic), each.value, each.key, each.headers, each.partition)
            except UnknownTopic as error:  # the next attempt creates it again
                queue.forget_results()
                raise Busy(f"somebody has deleted the topic of results: {error}") from error
            except RaftlogError as error:
                if self._may_go_away(error):
                    raise
                return _Refused(task, error)
        return None
