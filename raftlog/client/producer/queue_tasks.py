"""Finishes queue tasks as part of a user's transaction, and writes their results in the same transaction."""

from collections.abc import Sequence
from functools import partial
from typing import Any, Protocol

from raftlog.client.producer.core import ProducerCore
from raftlog.client.producer.gate import Gate
from raftlog.client.producer.headers import check_headers
from raftlog.client.producer.transaction_lifecycle import TransactionStatus
from raftlog.client.producer.waiting_sends import CheckedRecord, MustWait, PendingRecord
from raftlog.errors import TaskLost, UnknownTopic


class QueueTask(Protocol):
    """A task from a queue. See :class:`raftlog.queues.task.Task`."""

    _owner: Any
    _transaction: TransactionStatus | None


async def finish_in(core: ProducerCore, transaction: TransactionStatus, tasks: Sequence[QueueTask]) -> None:
    """Finish these tasks in a transaction. They may come from several queues.

    Raises:
        TaskLost, TransactionAborted: One of the tasks now belongs to another worker.
        InvalidRecord, SerializationError, RecordTooLarge: A result cannot be written.
        UnknownTopic: The result topic was deleted.
        InvalidTransaction: The transaction has ended.
    """
    manager = core.transaction_manager
    gate = transaction.gate
    # A task's owner is the queue handle that delivered it.
    by_owner: dict[Any, list[QueueTask]] = {}
    for task in tasks:
        task._transaction = transaction
        by_owner.setdefault(task._owner, []).append(task)

    for owner, owned_tasks in by_owner.items():
        try:
            offsets_by_partition = owner.in_transaction(owned_tasks)
        except TaskLost as error:
            manager.fail_for_call(gate, error)
            raise

        try:
            for result in await owner.results_of(owned_tasks):
                await _send(core, gate, result)
        except UnknownTopic:
            owner.forget_result_topic()  # The task's next attempt recreates the topic.
            raise

        gate.check_open()  # The next transaction may have begun while the results were being written.
        # ``owner.owner`` is the identity under which that handle holds its tasks: the topic, the group and
        # the worker id.
        await manager.finish_tasks(owner.owner, offsets_by_partition, partial(owner.committed, owned_tasks))


async def _send(core: ProducerCore, gate: Gate, result: Any) -> None:
    """Buffer a task's result. The result is already bytes, so the producer's serializers are bypassed."""
    record = CheckedRecord(
        topic=result.topic,
        value=result.value,
        key=result.key,
        headers=check_headers(result.headers),
        partition=result.partition,
        timestamp_ms=core._wall_ms(),
    )

    try:
        core.send_checked(gate, record)
    except MustWait as reason:
        pending = PendingRecord(core, gate, reason)
    else:
        return

    # Wait outside the ``except`` block, so that an error of the wait does not have MustWait as its context.
    await core.waiting_sends.send(pending, core.max_block_s)
