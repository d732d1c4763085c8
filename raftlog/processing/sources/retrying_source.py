"""Adds retried dead letters to the input of ``log.process`` without state.

Every worker of the group takes tasks from the retry topics. A worker alternates between its source and the
retries: when retries arrive, it finishes the records that it has, processes the retries, and continues. A
retried record that kills the process is therefore counted by its own queue, and casts no suspicion on others.
"""

import asyncio
from collections.abc import Sequence
from contextlib import AsyncExitStack, aclosing, suppress
from functools import partial
from itertools import takewhile
from typing import Any, Final

from raftlog.client.admin.groups import GroupAdmin
from raftlog.client.cluster.cluster_client import ClusterClient
from raftlog.client.consumer.offsets import LOOKUP_TIMEOUT_S
from raftlog.client.producer.aio_producer import Producer
from raftlog.client.work.dead_letters import dead_letter, dead_letter_topic_for
from raftlog.client.work.retries import retried_record
from raftlog.client.work.work import Work
from raftlog.config import QueueConfig
from raftlog.errors import RaftlogError, TransactionAborted, UnknownTopic
from raftlog.model.runs import Runs
from raftlog.processing.calling.calls import Calls
from raftlog.processing.item import Item
from raftlog.processing.source_protocol import POLL_S, RejectedOutput, Source
from raftlog.processing.sources.order_change import OrderGuard
from raftlog.processing.sources.retry_topics import RetryTopic, RetryTopics, still_in_source
from raftlog.processing.sources.task_results import send_task_results
from raftlog.queues.browsing import QueuePartition
from raftlog.queues.core import QueueCore
from raftlog.queues.receiver import CHUNK_MAX, TaskReceiver
from raftlog.queues.task import Task, detached_task
from raftlog.record.types import Record

_TASK_RETRIES_MAX: Final = 1000
"""A queue allows no more, whereas a processor that reads partitions has no limit."""
_TURN_S: Final = 0.5
"""A worker takes about as many retries at once as it can process in this time."""


class _RetryQueue:
    """Receives the tasks of one retry topic."""

    def __init__(self, cluster: ClusterClient, work: Work, source: str, topic: RetryTopic) -> None:
        # The retried dead letters are always read as a task queue, which keeps the order of each key unless
        # the worker needs no order.
        config = QueueConfig(
            group=work.group,
            retries=work.task_retries and min(work.task_retries, _TASK_RETRIES_MAX),
            dead_letter_on=work.config.dead_letter_on,
            failures_max=None,
            dead_letters=work.config.dead_letters or dead_letter_topic_for(source),
            order="none" if work.config.order == "none" else "key",
            # With order="partition", the worker's own source is not a queue, so it has no task results.
            results="none" if work.config.order == "partition" else "keep",
        )

        self.source: Final = source
        self.view: Final = topic.view
        self.core: Final = QueueCore(
            cluster, topic.view.name, config, asyncio.get_running_loop().call_soon_threadsafe
        )
        # The queue writes a dead letter itself when a task has killed too many workers.
        self.core.context.build_dead_letter = lambda record, *why: dead_letter(
            retried_record(record, source), *why
        )
        self._receiver: TaskReceiver | None = None
        self._has_open_request = False

    async def receive(self, room: int, calls: Calls) -> list[Task]:
        """Return the tasks that have arrived. If there are none, ask for up to ``room``."""
        if self._receiver is None:
            worker = await self.core.worker_within(POLL_S)
            if worker is None:
                return []
            self._receiver = TaskReceiver(worker, room)
        receiver = self._receiver

        # A request stays open across calls of this method. The arrival of tasks wakes the worker's loop.
        if not self._has_open_request:
            self._has_open_request = True
            receiver.room = room
            self.core.settler.ask(receiver, calls.changed.set)
        # ``on_arrival`` is the callback that announces the tasks, and is cleared when it is called.
        if receiver.on_arrival is not None:  # the request is still waiting for tasks
            return []

        self._has_open_request = False
        error = receiver.error
        receiver.error = None
        if error is not None:
            raise error
        return [task for task in receiver.chunk if not task.is_lost]


class RetryingSource:
    """Wraps a :class:`~raftlog.processing.source_protocol.Source`, and mixes retried dead letters into its
    records.
    """

    def __init__(self, cluster: ClusterClient, work: Work, calls: Calls, source: Source[Any]) -> None:
        self._cluster = cluster
        self._work = work
        self._config = work.config
        self._calls = calls
        self._source = source
        self._order_guard = OrderGuard(cluster, work)
        self._topics = RetryTopics(cluster, work)
        self._queues: dict[str, _RetryQueue] = {}
        self._queue: _RetryQueue
        """The queue of the retries that the worker holds."""

        self._unfinished_retries: dict[Item[Any], Task] = {}
        """The retries that are not finished yet, in order, each with its task in the retry topic."""
        self._submitted_at: float | None = None
        """When the held retries were submitted, or None while they wait for the source's records."""
        self._is_paused = False
        """Whether the source was last told to submit no more records."""
        self._is_drained = False
        """Whether all of the source's records that were submitted are finished."""
        self._is_writing_retries = False
        """Whether the items that were collected last are retries."""
        self._sink_partitions = 0
        """The result of :meth:`_count_sink_partitions` before those retries' outputs were sent."""
        # ``_retries_per_turn`` is the number of retries to take at once. It grows while they finish quickly.
        self._retries_per_turn = self._retries_per_turn_min = min(
            (work.config.batch_size or 1) * work.config.threads, CHUNK_MAX
        )

    async def open(self, stack: AsyncExitStack) -> None:
        """Open the source, and watch for retries."""
        await self._order_guard.take_over()
        await self._topics.open(stack)
        for source, topic in list(self._topics.by_source.items()):
            await self._drop_rewound(source, topic)
        await self._source.open(stack)
        stack.push_async_callback(self._close_queues)

    async def _close_queues(self) -> None:
        for queue in self._queues.values():
            await queue.core.close()

    # -- retries that the group would process twice ----------------------------------------------------------

    async def _drop_rewound(self, source: str, topic: RetryTopic) -> None:
        """Drop the retries of records that the group will read again, before it can get past them."""
        for view in topic.view.partitions:
            partition = QueuePartition(self._cluster, view, self._work.group)
            async with aclosing(partition.pages()) as pages:
                async for page in pages:
                    stored = [record for record, _ in page.unfinished]
                    rewound = await self._offsets_of_rewound_retries(source, view.index, stored)
                    await partition.finish(Runs.of(sorted(rewound)))

    async def _offsets_of_rewound_retries(
        self, source: str, index: int, stored: Sequence[Record]
    ) -> set[int]:
        """Return the offsets of the retries in ``stored`` whose original records the group has yet to read.

        That happens after the group was rewound. Such retries must be dropped, or their records would be
        processed twice. ``stored`` holds records from partition ``index`` of the retry topic.
        """
        cluster = self._cluster
        views = (await cluster.topic(source, timeout=LOOKUP_TIMEOUT_S)).partitions
        if not stored or index >= len(views):
            return set()

        originals = [retried_record(retry, source) for retry in stored]
        # With any order but "partition", the group reads the source as a task queue, and has no offset.
        if self._config.order != "partition":
            unfinished = await QueuePartition(cluster, views[index], self._work.group).unfinished(originals)
            unread = [record for record, _ in unfinished]
        else:
            position = await self._next_offset_to_read(source, index)
            if position is None:
                return set()
            unread = [record for record in originals if record.offset >= position]

        # An original that has been deleted from the source will not be read again, so its retry must stay.
        # Compare by identity, because several retries may have equal originals.
        rewound_ids = set(map(id, await still_in_source(cluster, unread)))
        pairs = zip(stored, originals, strict=True)
        return {retry.offset for retry, original in pairs if id(original) in rewound_ids}

    async def _next_offset_to_read(self, source: str, index: int) -> int | None:
        """Return the offset at which the group continues in a partition, or None if it will read no old
        record.
        """
        admin = GroupAdmin(self._cluster)
        committed = await admin.committed(self._work.group, [(source, index)], LOOKUP_TIMEOUT_S)
        # Without an offset, the group reads old records only if it starts at the earliest one.
        if not committed and self._work.consumer_config().auto_offset_reset != "earliest":
            return None
        return committed.get((source, index), 0)

    # -- taking records --------------------------------------------------------------------------------------

    async def take(self, *, is_stopping: bool) -> None:
        """Take the source's records, unless it is the turn of some retries."""
        is_paused = False
        if self._unfinished_retries:
            if self._submitted_at is None and self._is_drained and not is_stopping:
                await self._submit()
            is_paused = self._must_pause_source()
        self._is_paused = is_paused
        await self._source.take(is_stopping=is_stopping or is_paused)
        if (self._topics.by_source or self._queues) and not (self._unfinished_retries or is_stopping):
            await self._receive()

    def _must_pause_source(self) -> bool:
        """Return whether the source must take no records while retries are held."""
        calls = self._calls
        # Neither a failing nor a hung call must stop all records of a worker that has no order.
        is_failing = not calls.policy.is_ordered and calls.is_waiting
        return not is_failing and calls.running.oldest_stuck_call is None

    def _hold(self, queue: _RetryQueue, tasks: list[Task]) -> None:
        """Keep retries until the records that the source has already submitted are finished."""
        records = [retried_record(task, queue.source) for task in tasks]
        if self._config.order != "partition":
            records = list(map(detached_task, records))
        items = list(map(Item, records))
        self._unfinished_retries = dict(zip(items, tasks, strict=True))
        self._calls.changed.set()
        self._queue = queue
        self._submitted_at = None
        self._is_drained = False

    async def _receive(self) -> None:
        """Take the next retries from the first retry topic that has any, and hold them."""
        topics = self._topics.by_source
        await self._close_deleted_queues()

        for source, topic in list(topics.items()):
            if source not in self._queues:
                self._queues[source] = _RetryQueue(self._cluster, self._work, source, topic)
            queue = self._queues[source]
            try:
                tasks = await queue.receive(self._retries_per_turn, self._calls)
            except UnknownTopic:  # the retry topic was deleted
                topics.pop(source, None)
                continue
            if tasks:
                self._hold(queue, tasks)
                return

    async def _close_deleted_queues(self) -> None:
        """Forget the retry topics that were deleted, and close the queues of deleted or recreated ones."""
        topics = self._topics.by_source
        deleted = [source for source, topic in topics.items() if topic.view.partitions[0].deleted]
        for source in deleted:
            del topics[source]

        for source, queue in list(self._queues.items()):
            if source not in topics or topics[source].view is not queue.view:
                await self._queues.pop(source).core.close()

    async def _submit(self) -> None:
        """Submit the held retries, except those of records that the group will read again anyway."""
        queue = self._queue
        # In at-least-once mode, a dead letter is visible before its record counts as finished. The record
        # would then only seem to be unread, so skip the check.
        if self._config.semantics != "at-least-once":
            await self._finish_rewound_tasks(queue.source, list(self._unfinished_retries.values()))

        self._unfinished_retries = {
            item: task
            for item, task in self._unfinished_retries.items()
            if not (task.is_over or task.is_lost)
        }
        self._submitted_at = asyncio.get_running_loop().time()
        if self._config.semantics == "at-most-once":
            # In this mode, the tasks are finished before their calls. If the flush fails, they must not stay
            # held.
            held = self._unfinished_retries
            self._unfinished_retries = {}
            for task in held.values():
                task.done()
            await queue.core.flush()
            self._unfinished_retries = held

        self._work.note_step("polled")
        self._calls.submit(list(self._unfinished_retries), may_wait=False)

    async def _finish_rewound_tasks(self, source: str, tasks: list[Task]) -> None:
        """Finish, without a call, the retries of records that the group will read again anyway."""
        for index in sorted({task.partition for task in tasks}):
            partition_tasks = [task for task in tasks if task.partition == index]
            rewound = await self._offsets_of_rewound_retries(source, index, partition_tasks)
            for task in partition_tasks:
                if task.offset in rewound and not task.is_lost:
                    task.done()

    def take_ahead(self) -> None:
        """Let the source take ahead, unless retries are waiting for it to finish."""
        if not self._unfinished_retries:
            self._source.take_ahead()

    # -- writing ---------------------------------------------------------------------------------------------

    def collect(self) -> list[Item[Any]] | None:
        """Return finished records of the source or, if there are none, finished retries."""
        self._is_writing_retries = False
        done = self._source.collect()
        if not self._unfinished_retries:
            return done

        if self._submitted_at is None:
            # The retries wait until the paused source has finished all its records. Then ``take`` submits
            # them. Without an order, they do not wait for records that keep failing.
            skips_waiting = not self._calls.policy.is_ordered and self._calls.is_waiting
            self._is_drained = skips_waiting or (self._is_paused and done is None and self._calls.is_idle)
            if self._is_drained:
                self._calls.changed.set()
        elif done is None:
            done = self._collect_retries()
        return done

    def _collect_retries(self) -> list[Item[Any]] | None:
        """Drop the retries whose tasks are lost, and return the finished prefix of the others, if any."""
        lost = [item for item, task in self._unfinished_retries.items() if task.is_lost]
        if lost:
            self._calls.discard(lost)
            self._unfinished_retries = {
                item: task for item, task in self._unfinished_retries.items() if not item.is_discarded
            }

        done = list(takewhile(lambda item: item.is_done, self._unfinished_retries)) or None
        self._is_writing_retries = done is not None
        self._sink_partitions = self._count_sink_partitions()
        return done

    async def send_results(self, producer: Producer, done: Sequence[Item[Any]]) -> RejectedOutput | None:
        """Send the results of tasks. A task has one outcome, so that of a retry goes to its own queue."""
        await self._order_guard.check()
        if not self._is_writing_retries:
            return await self._source.send_results(producer, done)

        if self._sink_partitions:
            # Retries commit no offsets, so the group does not fence a worker that has missed the growth of
            # the next stage. If the sink has grown, the outputs may have gone to their keys' old partitions.
            await producer.flush()
            await self._cluster.current_topic(str(self._work.sink), timeout=LOOKUP_TIMEOUT_S)
            if self._count_sink_partitions() != self._sink_partitions:
                raise TransactionAborted(f"topic {self._work.sink!r} has got more partitions")

        if self._config.order == "partition":
            return None
        return await send_task_results(
            self._queue.core, producer, [(item, self._unfinished_retries[item]) for item in done]
        )

    def _count_sink_partitions(self) -> int:
        """Return the cached number of partitions of the sink if it is an internal topic, and otherwise 0."""
        sink = self._cluster.cache.topics.get(self._work.sink or "")
        return len(sink.partitions) if sink and sink.name in self._work.internal_topics else 0

    def note_rejected(self, item: Item[Any], error: RaftlogError) -> None:
        """Tell the source that an output was rejected."""
        self._source.note_rejected(item, error)

    def finish_in_transaction(self, producer: Producer, done: Sequence[Item[Any]]) -> None:
        """Finish these records as part of the producer's open transaction."""
        if not self._is_writing_retries:
            self._source.finish_in_transaction(producer, done)
            return
        settler = self._queue.core.settler
        tasks = [self._unfinished_retries[item] for item in done]
        producer._manager.finish(
            settler.owner, settler.in_transaction(tasks), partial(settler.committed, tasks)
        )

    async def finish(self, done: Sequence[Item[Any]]) -> None:
        """Finish these records, now that their outputs are written."""
        if not self._is_writing_retries:
            await self._source.finish(done)
            return

        tasks = [self._unfinished_retries.pop(item) for item in done]
        if not self._unfinished_retries and self._submitted_at is not None:
            self._adapt_retries_per_turn(took_s=asyncio.get_running_loop().time() - self._submitted_at)

        # In the other modes, the tasks were already finished in the transaction, or before their calls.
        if self._config.semantics == "at-least-once":
            for task in tasks:
                task.done()
            await self._queue.core.flush()
        self._is_writing_retries = False

    def _adapt_retries_per_turn(self, *, took_s: float) -> None:
        """Adapt how many retries are taken at once, so that a turn of retries takes about ``_TURN_S``."""
        if took_s < _TURN_S:
            room = min(2 * self._retries_per_turn, self._config.batch_records, CHUNK_MAX)
        else:
            room = self._retries_per_turn // 2
        self._retries_per_turn = max(room, self._retries_per_turn_min)

    async def give_back(self, left: Sequence[Item[Any]], pause_s: float) -> None:
        """Arrange for these records to be processed again. Return after ``pause_s`` seconds."""
        if not self._is_writing_retries:
            await self._source.give_back(left, pause_s)
            return
        self._is_writing_retries = False
        for item in left:
            if (task := self._unfinished_retries.pop(item, None)) is not None and not task.is_lost:
                task.release()
        await asyncio.sleep(pause_s)

    async def is_over(self) -> bool:
        """Return whether all records and all retries that existed at the start are processed."""
        if self._unfinished_retries or not await self._source.is_over():
            return False
        for topic in self._topics.by_source.values():
            for view, end in zip(topic.view.partitions, topic.ends, strict=False):
                with suppress(UnknownTopic):
                    row = await QueuePartition(self._cluster, view, self._work.group).status()
                    if row is not None and row.start < end and row.waiting + row.running + row.delayed:
                        return False
        return True
