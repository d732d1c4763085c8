"""Feeds ``log.process`` from a task queue, so that workers share individual records instead of partitions.

A batch holds about 50 ms of work. A function that takes seconds per record therefore gets one record at a
time, and any number of workers can be kept busy. With ``batch_size`` or ``threads``, a worker instead holds
as many tasks as ``ConcurrentPrefetch`` says.
"""

import asyncio
from collections import deque
from collections.abc import Sequence
from contextlib import AsyncExitStack, suppress
from functools import partial
from itertools import islice
from typing import Any, Final

from raftlog.client.admin.queues import QueueAdmin
from raftlog.client.cluster.cluster_client import ClusterClient
from raftlog.client.cluster.metadata_cache import TopicView
from raftlog.client.consumer.missing_records import PROCESSOR_SETTING
from raftlog.client.consumer.offsets import LOOKUP_TIMEOUT_S
from raftlog.client.consumer.read_ends import ReadEnds
from raftlog.client.producer.aio_producer import Producer
from raftlog.client.work.dead_letters import dead_letter
from raftlog.client.work.work import Work
from raftlog.errors import OffsetOutOfRange, RaftlogError
from raftlog.model.losses import Loss, recovery_advice
from raftlog.net.rpc_losses import FindSkippedRequest
from raftlog.processing.calling.calls import Calls
from raftlog.processing.item import Item
from raftlog.processing.mirror.arguments import Mirror
from raftlog.processing.mirror.source import MirrorSource
from raftlog.processing.source_protocol import POLL_S, RejectedOutput, Source
from raftlog.processing.sources.partition_source import PartitionSource
from raftlog.processing.sources.retrying_source import RetryingSource
from raftlog.processing.sources.state_retries import RetryingStateSource
from raftlog.processing.sources.task_results import send_task_results
from raftlog.queues.concurrent_prefetch import OVERDUE_S, ConcurrentPrefetch
from raftlog.queues.core import QueueCore
from raftlog.queues.receiver import CHUNK_MAX, PREFETCH_S, TaskChunk, TaskReceiver
from raftlog.queues.task import Task
from raftlog.queues.worker import STUCK_CHECK_INTERVAL_S
from raftlog.util.commands import shell_command

_FAILING_TASKS_MAX: Final = 10_000
"""A worker that holds this many failing tasks takes no further ones."""

LOOKUP_INTERVAL_S: Final = 10.0


# Stops a processor with `order="none"` or `"key"` if records were deleted before it had finished them.
#
# Such a processor reads a queue, which moves past deleted records by itself. The brokers store a report of
# the loss first, so the workers raise an error until an operator has acknowledged that report.


class SkippedTasks:
    """Watches the report of one group's skipped records, unless the program has allowed skipping."""

    def __init__(self, cluster: ClusterClient, work: Work) -> None:
        self._cluster = cluster
        self._work = work
        self._may_skip = work.consumer_config().skips_missing_records
        self._loss: Loss | None = None

    async def look_up(self) -> None:
        """Fetch the report, for :meth:`check`."""
        if self._may_skip:
            return
        cluster = self._cluster
        request = FindSkippedRequest(self._work.group)
        response, _ = await cluster.call_leader(cluster.metadata_view, request, timeout=LOOKUP_TIMEOUT_S)
        self._loss = response.loss

    async def keep_looking_up(self) -> None:
        """Repeat the lookup in the background, so that the worker continues while the metadata is down."""
        while not self._may_skip:
            await asyncio.sleep(LOOKUP_INTERVAL_S)
            with suppress(RaftlogError):  # The next lookup finds the report.
                await self.look_up()

    def check(self) -> None:
        """Raise OffsetOutOfRange if the latest lookup has found a report."""
        loss = self._loss
        if loss is None:
            return

        topic = self._work.source[0]
        cluster = self._cluster.name
        acknowledge = shell_command("raftlog acknowledge", f"{loss.number}-{loss.total}", cluster=cluster)
        raise OffsetOutOfRange(
            f"up to {loss.total - loss.acknowledged} records or tombstones of {topic!r} were deleted before "
            f"group {self._work.group!r} had finished them",
            topic=topic,
            hint=f"to continue without them, pass {PROCESSOR_SETTING}, or run {acknowledge}; "
            f"{recovery_advice(topic, cluster)}",
        )


def source_for(cluster: ClusterClient, work: Work, calls: Calls) -> Source[Any]:
    """Return the record source that provides the state and the ordering which ``work`` requests."""
    mirror = calls.caller.function
    if isinstance(mirror, Mirror):
        return MirrorSource(cluster, work, calls, mirror)
    if work.config.is_stateful:
        return RetryingStateSource(cluster, work, calls)
    source_type = PartitionSource if work.config.order == "partition" else TaskSource
    source = source_type(cluster, work, calls)
    return RetryingSource(cluster, work, calls, source)


class TaskSource:
    """A :class:`~raftlog.processing.source_protocol.Source` for ``order="none"`` or ``"key"``."""

    def __init__(self, cluster: ClusterClient, work: Work, calls: Calls) -> None:
        self._cluster = cluster
        self._work = work
        self._config = work.config
        self._calls = calls
        self._skipped = SkippedTasks(cluster, work)
        self._prefetch = ConcurrentPrefetch(work.config.threads, work.config.batch_size or 1)

        self._pending: list[Item[Task]] = []
        """The tasks that are submitted but not yet collected."""
        self._waiting_to_run_alone: deque[Item[Task]] = deque()
        """Tasks that may have killed a worker. Each waits until it can be processed alone."""
        self._requested_at: float | None = None
        """When the receiver asked for tasks, or None if it is not waiting for any."""

        self._queue: QueueCore
        self._view: TopicView
        self._receiver: TaskReceiver
        self._ends: dict[int, int] = {}
        """The end offset of each partition when the source was opened."""

    async def open(self, stack: AsyncExitStack) -> None:
        """Open the queue, and register its cleanup on ``stack``."""
        work = self._work
        config = self._config
        call_soon = asyncio.get_running_loop().call_soon_threadsafe
        queue = self._queue = QueueCore(self._cluster, work.source[0], work.queue_config(), call_soon)
        queue.context.build_dead_letter = dead_letter
        stack.push_async_callback(queue.close)

        # Unlike queue.worker(), this call times out, so the caller can still stop the loop.
        self._view = await queue.context.open()
        await self._skipped.look_up()
        self._skipped.check()
        stack.callback(asyncio.create_task(self._skipped.keep_looking_up()).cancel)

        room = None if self._calls.is_sequential else 1
        self._receiver = TaskReceiver(await queue.worker(), room, config.batch_records, PREFETCH_S)
        self._calls.running.check_s = STUCK_CHECK_INTERVAL_S
        self._calls.hand_back = self._hand_back

        if work.until_end:
            topic = await self._cluster.current_topic(work.source[0], timeout=LOOKUP_TIMEOUT_S)
            ends = ReadEnds(self._cluster, is_abandoned=lambda: self._calls.is_stop_requested)
            self._ends = dict(enumerate(await ends.find(list(topic.partitions))))

    async def take(self, *, is_stopping: bool) -> None:
        """Submit the tasks that have arrived, and ask for more if there is room."""
        receiver = self._receiver
        clock = asyncio.get_running_loop().time
        if not self._calls.is_sequential and clock() > receiver.chunk_began_at + OVERDUE_S:
            self._release_surplus()
        if self._requested_at is not None:
            # An earlier call has requested tasks. The callback ``on_arrival`` stays set until the response
            # comes.
            is_waiting = receiver.on_arrival is not None
            if is_waiting and not is_stopping and clock() < self._requested_at + POLL_S:
                return
            # Ask again from time to time even without a response, in case the topic was recreated.
            self._requested_at = receiver.on_arrival = None
            receiver._worker.cancel_wait(receiver)
            await self._receive()
        if is_stopping:
            return
        self._skipped.check()

        if self._waiting_to_run_alone and not self._active_items():
            self._submit([self._waiting_to_run_alone.popleft()], may_wait=False)

        room = self._room()
        if room > 0 and await self._queue.worker_within(POLL_S) is not None:
            self._request_tasks(room)

    def _request_tasks(self, room: int) -> None:
        """Ask the queue for the next chunk of tasks, whose arrival wakes the loop."""
        receiver = self._receiver
        now = self._requested_at = asyncio.get_running_loop().time()
        # Update the estimate of the time per task, which sets ``receiver.room`` if the calls are made one
        # after another.
        receiver.measure_task_duration(now)
        if not self._calls.is_sequential:
            receiver.room = min(room, CHUNK_MAX)
        # Skip the rest of the previous chunk, whose unsettled tasks were already released.
        receiver.chunk.at = len(receiver.chunk.tasks)
        self._queue.settler.ask(receiver, self._calls.changed.set)

    def _room(self) -> int:
        """Return the number of tasks to ask for. For sequential calls, the receiver chooses the number."""
        config = self._config
        policy = self._calls.policy
        running = self._calls.running
        now = asyncio.get_running_loop().time()
        # While all calls fail, the tasks are better left to workers that may be healthy.
        if now < policy.new_records_at or len(policy.failing) >= _FAILING_TASKS_MAX:
            return 0

        active = self._active_items()
        if self._calls.is_sequential:
            return int(not active)
        if self._waiting_to_run_alone or any(item.record.failed for item in active):
            return 0
        count = self._prefetch.count_min
        # Tasks must start at once under a rate limit, and cannot be released with at-most-once.
        if config.rate_limit is None and config.semantics != "at-most-once":
            count = self._prefetch.count(running.totals().records, running.busy_s(now))
        return min(config.batch_records, count) - len(active)

    def _release_surplus(self) -> None:
        """Leave to other workers the tasks that were taken while the calls were much faster."""
        waiting = filter(set(self._pending).__contains__, self._calls._queue)
        if surplus := list(islice(waiting, self._prefetch.count_min, None)):
            self._calls.discard(surplus)
            self._release(surplus)

    def _release(self, items: Sequence[Item[Task]]) -> None:
        for item in items:
            if not item.record.is_lost:
                item.record.release()

    def _hand_back(self, item: Item[Any]) -> bool:
        """Release a failing task instead of retrying it, if this worker itself may be broken."""
        task = item.record
        # A retried dead letter is no task.
        if not (
            isinstance(task, Task) and self._calls.policy.hand_back(item, asyncio.get_running_loop().time())
        ):
            return False
        item.is_discarded = True
        self._release([item])
        self._calls.changed.set()
        return True

    def _active_items(self) -> list[Item[Task]]:
        """Return the pending tasks that are not failing."""
        failing = self._calls.policy.failing
        return [item for item in self._pending if item not in failing] if failing else self._pending

    async def _receive(self) -> None:
        """Submit the chunk of tasks that has arrived, or raise the error that has arrived instead."""
        receiver = self._receiver
        error = receiver.error
        receiver.error = None
        if error is not None:
            raise error
        chunk = receiver.chunk
        receiver.chunk_began_at = asyncio.get_running_loop().time()
        chunk.tasks = [task for task in chunk.tasks if not task.is_lost]
        items = [Item(task) for task in chunk.tasks]
        if not items:
            return

        if self._config.semantics == "at-most-once":
            # In this mode, the tasks are finished before their calls.
            for task in chunk:
                task.done()
            await self._queue.flush()
        elif self._calls.is_sequential:
            # The calls run one after another, so each claims its task only when it begins. If one is slow,
            # the tasks behind it can still go to other workers.
            self._claim_before_each_call(chunk, items)
        else:
            # Count the whole chunk as started, so that the worker takes none of its tasks back.
            chunk.at = len(chunk.tasks)
            # A task that has failed before may have killed a worker, so it waits until it can run alone.
            self._waiting_to_run_alone.extend(item for item in items if item.record.failed)
            items = [item for item in items if not item.record.failed]

        self._work.note_step("polled")
        self._submit(items, may_wait=not self._calls.is_sequential)

    def _claim_before_each_call(self, chunk: TaskChunk, items: list[Item[Task]]) -> None:
        """Make each call first claim its task from the chunk, and be skipped if the chunk has none left.

        If one task is unusually slow, the worker takes back those behind it for other workers.
        """
        unstarted = iter(chunk)
        self._calls.may_begin = lambda: next(unstarted, None) is not None
        for item in items:
            item.needs_permit = True

    def _submit(self, items: list[Item[Task]], *, may_wait: bool) -> None:
        self._pending += items
        self._calls.submit(items, may_wait=may_wait)

    def take_ahead(self) -> None:
        """Do nothing, because tasks that are taken early would be withheld from idle workers."""

    def collect(self) -> list[Item[Task]] | None:
        """Remove and return all tasks whose calls have finished."""
        if self._calls.policy.failing:
            self._calls.discard([item for item in self._calls.policy.failing if item.record.is_lost])
        done = [item for item in self._pending if item.is_done]
        pending = [item for item in self._pending if not (item.is_done or item.is_discarded)]
        if len(pending) < len(self._pending):
            self._calls.changed.set()  # there is room again, even if there is nothing to write
        self._pending = pending
        return done or None

    async def send_results(self, producer: Producer, done: Sequence[Item[Task]]) -> RejectedOutput | None:
        """Send each task's result record: the result that the function set, or the reason for its failure."""
        return await send_task_results(self._queue, producer, [(item, item.record) for item in done])

    def note_rejected(self, item: Item[Task], error: RaftlogError) -> None:
        """Do nothing, because the calls are independent of each other."""

    def finish_in_transaction(self, producer: Producer, done: Sequence[Item[Task]]) -> None:
        """Finish these tasks as part of the producer's open transaction."""
        settler = self._queue.settler
        tasks = [item.record for item in done]
        on_commit = partial(settler.committed, tasks)
        producer._manager.finish(settler.owner, settler.in_transaction(tasks), on_commit)

    async def finish(self, done: Sequence[Item[Task]]) -> None:
        """Acknowledge the tasks in at-least-once mode. In the other modes they are already finished."""
        if self._config.semantics == "at-least-once":
            for item in done:
                item.record.done()
            await self._queue.flush()

    async def give_back(self, left: Sequence[Item[Task]], pause_s: float) -> None:
        """Release the tasks that this worker still holds, then sleep for ``pause_s`` seconds."""
        self._release(left)
        await asyncio.sleep(pause_s)

    async def is_over(self) -> bool:
        """Return whether all tasks that existed when the source was opened have been finished, by any
        worker.
        """
        if self._view.partitions[0].deleted:
            return True
        has_unread_chunk = self._requested_at is not None and self._receiver.on_arrival is None
        if self._pending or self._waiting_to_run_alone or has_unread_chunk:
            return False

        ends = self._ends
        described = await QueueAdmin(self._cluster)._describe_queue_now(
            self._work.source[0], self._work.group
        )
        for partition in described.partitions:
            unfinished_count = partition.waiting + partition.running + partition.delayed
            if unfinished_count and partition.start < ends.get(partition.partition, 0):
                return False

        await self._skipped.look_up()
        self._skipped.check()
        return len(described.partitions) >= len(ends)
