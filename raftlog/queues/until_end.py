"""Decides when ``queue.work(until="end")`` returns.

The call waits for the tasks that were due when it began, whichever worker gets them. It cannot wait for the
queue to be empty, because tasks may keep arriving, or be due next week. Instead, it browses the unfinished
tasks that precede the end of each partition, and polls their states one after another.
"""

import asyncio
import logging
from contextlib import aclosing, suppress
from typing import Final

from raftlog.client.cluster.outages import inherits_deadline, no_deadline
from raftlog.client.consumer.offsets import OffsetFinder
from raftlog.errors import Closed, RaftlogError
from raftlog.model.task_records import due_ms
from raftlog.net.rpc_records import OFFSET_LATEST
from raftlog.queues.browsing import QueuePartition
from raftlog.queues.context import QueueContext
from raftlog.queues.core import QueueCore
from raftlog.queues.running import RunningTasks
from raftlog.record.types import Record

log = logging.getLogger("raftlog.client")

_POLL_S: Final = 0.1


async def wait_for_end(core: QueueCore, running: RunningTasks) -> bool:
    """Wait until the tasks that are due now have ended, and return True. Return False if the worker stops.

    Raises:
        ProcessingFailed: the worker's calls have only failed for too long.
    """
    waiting = core.context.cluster.spawn(_wait_for_due_tasks(core, running))
    try:
        while not (waiting.done() or running.is_stopped()):
            core.context.failures.raise_if_overdue(running.longest_running_s)
            await asyncio.wait([waiting], timeout=_POLL_S)

        if waiting.done() and not waiting.cancelled():
            with suppress(Closed):
                waiting.result()
                running.end(stops_queue=False)  # other threads may be taking tasks from the same handle
                return True
        log.warning("queue %s: the worker is stopping before the due tasks have ended", core.context.topic)
        return False
    finally:
        waiting.cancel()


async def _wait_for_due_tasks(core: QueueCore, running: RunningTasks) -> None:
    context = core.context
    began_ms = core.context.now_ms()
    with no_deadline():
        await core.worker()  # creates the queue, and adopts its stored order
        views = list((await context.open()).partitions)
        find = inherits_deadline(OffsetFinder(context.cluster).find)
        ends = await asyncio.gather(*(find(view, OFFSET_LATEST) for view in views))
        for view, end in zip(views, ends, strict=True):
            partition = QueuePartition(context.cluster, view, context.config.group)
            await _wait_in(context, running, partition, end, began_ms)


@inherits_deadline
async def _wait_in(
    context: QueueContext, running: RunningTasks, partition: QueuePartition, end: int, began_ms: int
) -> None:
    """Wait for the tasks of one partition that precede the offset ``end``, and were due at ``began_ms``."""

    async def unfinished(records: list[Record]) -> list[Record]:
        # The program may commit its transaction only after ``work`` has returned, so waiting for the tasks in
        # it would never end.
        found = await partition.unfinished(records)
        return [record for record, _ in found if not running.is_left_to_transaction(record)]

    held_up_keys: set[bytes] = set()
    async with aclosing(partition.pages(0, end)) as pages:
        async for page in pages:
            due = []
            for record, _ in page.unfinished:
                # The header has the delay of ``put``. A task that only waits for its retry counts as due.
                if due_ms(record.headers) <= began_ms and record.key not in held_up_keys:
                    due.append(record)
                elif context.config.order == "key" and record.key is not None:
                    held_up_keys.add(record.key)

            # Tasks end roughly in order, so asking only for the last one keeps the polls small.
            while due := await unfinished(due):
                while await unfinished(due[-1:]):  # noqa: ASYNC110  the leader sends no event
                    await asyncio.sleep(_POLL_S)


async def log_what_is_left(core: QueueCore) -> None:
    """Log how many tasks the worker leaves unfinished."""
    with suppress(RaftlogError):  # the work is done, even if the brokers cannot count the rest
        left = await core.lookup.size()
        level = logging.WARNING if left else logging.INFO
        log.log(
            level, "queue %s: the worker has ended, and leaves %d unfinished tasks", core.context.topic, left
        )
