"""Finishes queue tasks as part of a user's transaction, and writes their results in the same transaction."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from functools import partial
from typing import Any, Protocol

from raftlog.client.cluster.waiting import Deadline, wait_until
from raftlog.client.producer.core import ProducerCore
from raftlog.client.producer.headers import check_headers
from raftlog.client.producer.routes import Pending
from raftlog.errors import TaskLost, UnknownTopic


class QueueTask(Protocol):
    """A task from a queue. See :class:`raftlog.queues.task.Task`."""

    _owner: Any


async def finish_in(core: ProducerCore, tasks: Sequence[QueueTask]) -> None:
    """Finish these tasks in the producer's open transaction. They may come from several queues.

    Raises:
        TaskLost, TransactionAborted: One of the tasks now belongs to another worker.
        InvalidRecord, SerializationError, RecordTooLarge: A result cannot be written.
        UnknownTopic: The result topic was deleted.
    """
    manager = core.transaction_manager
    by_owner: dict[Any, list[QueueTask]] = {}
    for task in tasks:
        by_owner.setdefault(task._owner, []).append(task)
    for owner, some in by_owner.items():
        try:
            described = owner.in_transaction(some)
        except TaskLost as error:
            await manager.fail(error)
            raise
        try:
            for each in await owner.results_of(some):
                await _send(core, each)
        except UnknownTopic:
            owner.forget_result_topic()  # the task's next attempt recreates the topic
            raise
        await manager.finish_tasks(owner.owner, described, partial(owner.committed, some))


async def _send(core: ProducerCore, output: Any) -> None:
    """Buffer a task's result. The result is already bytes, so the producer's serializers are bypassed."""
    deadline = Deadline(core.max_block_s, asyncio.get_running_loop().time)
    headers, now_ms = check_headers(output.headers), core._wall_ms()
    checked = output.topic, output.value, output.key, headers, output.partition, now_ms, True
    while isinstance(pending := core.send(*checked), Pending):
        if pending.needs_topic:
            await core.load_topic(output.topic, deadline.left() or 0.0, output.partition)
        elif not await wait_until(core.accumulator.when_room, deadline.left()) or deadline.over():
            raise core.buffer_full()
