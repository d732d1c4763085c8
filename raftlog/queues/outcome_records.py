"""Writes the records that say how a task has ended: its result, its dead letter, or both."""

import asyncio
import logging
import math
from collections.abc import Callable, Coroutine, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Final

from raftlog.client.admin.transactions import TransactionAdmin
from raftlog.client.cluster.metadata_cache import TopicView
from raftlog.client.producer.transaction_inputs import TaskOwner
from raftlog.client.work.dead_letters import dead_letter_topic_for, format_error
from raftlog.client.work.work import Output
from raftlog.errors import PermissionDenied, RaftlogError, TaskLost, UnknownTopic
from raftlog.model.runs import Runs
from raftlog.model.task_records import DONE, FAILED, token_of
from raftlog.net.rpc_queues import transactional_id_of
from raftlog.queues.context import QueueContext
from raftlog.queues.failures import Retry
from raftlog.queues.outcomes import (
    ACK_LINGER_S,
    ORDERED_ACK_LINGER_S,
    SMALL_RESULT_BYTES,
    Acknowledgements,
    TaskCompletion,
    TransactionalFinisher,
)
from raftlog.queues.results import QueueScope
from raftlog.queues.task import Task, TaskId
from raftlog.queues.worker import Worker

log = logging.getLogger("raftlog.client")

RESULT_BYTES_MAX: Final = 64 << 20
"""The process starts no new tasks while more than this many bytes of task results are waiting to be
written.
"""

_AFTER_ABORT_DELAY_S: Final = 0.05
_AFTER_ABORT_ATTEMPTS_MAX: Final = 10
"""How often a dead letter is repeated, with doubling delays, until the marker of an abort has arrived."""


class OutcomeWriter:
    """Commits the results and dead letters of one worker's tasks, together with the ends of those tasks.

    All methods run on the event loop. ``collect`` processes the outcomes that threads have reported.
    """

    def __init__(
        self, context: QueueContext, view: TopicView, worker: Worker, collect: Callable[[], None]
    ) -> None:
        self.collect: Final = collect
        self.owner: Final = TaskOwner(context.topic, view.topic_id, context.config.group, worker.id)
        # With ``order="key"``, later tasks wait for an acknowledgement, so it is batched for a shorter time.
        linger_s = ORDERED_ACK_LINGER_S if context.config.order == "key" else ACK_LINGER_S
        self.acknowledgements: Final = Acknowledgements(
            context.cluster, view, group=context.config.group, worker=worker, queue=self, linger_s=linger_s
        )

        self._context = context
        self._cluster = context.cluster
        self._worker = worker
        self._finisher: TransactionalFinisher | None = None
        self._unwritten_result_sizes: dict[Task, int] = {}
        """Maps each task whose result is still being written to the size of that result in bytes."""
        self._unwritten_bytes = 0
        self._background_tasks: set[asyncio.Task[None]] = set()
        """Background asyncio tasks that prepare dead letters and results."""
        self._permission_error: PermissionDenied | None = None
        """The PermissionDenied error that prevented a task's outcome from being written. The next
        :meth:`flush` raises it.
        """

    def release_task(self, failures: int, delay: float, task: Task) -> None:
        """Return a task to the queue, with ``failures`` more failed attempts."""
        if task.is_lost:
            return
        self.acknowledgements.returned(task._held, task.failed + failures, int(delay * 1000))

    # -- results ---------------------------------------------------------------------------------------------

    def result_record(self, task: Task, state: bytes, value: bytes | None, reason: str = "") -> Output:
        """Build the record that stores a task's outcome. The result topic must have been created."""
        scope = QueueScope.of(self.owner.group, self._worker.leases.queue_lives[task.partition])
        return self._context.results.output(TaskId.of(task), scope, state, value, reason)

    def retry_task(self, retry: Retry, task: Task) -> None:
        """Return a failed task to the queue, and tell its leader why it has failed."""
        if not task.is_lost:
            failed = task.failed + retry.is_counted
            self.acknowledgements.returned(task._held, failed, math.ceil(retry.delay_s * 1000), retry.failure)

    def finish_with_result(self, value: bytes, task: Task) -> None:
        """Finish a task and store its serialised result."""
        self._unwritten_result_sizes[task] = len(value)
        self._add_unwritten_bytes(len(value))
        if self._context.results.is_known:
            self._send_result(task, value)
        else:
            self._spawn(self._create_and_send_result, task, value)

    def _send_result(self, task: Task, value: bytes) -> None:
        # The leader would store the result without the task's token, so such a result needs a transaction.
        is_plain = len(value) <= SMALL_RESULT_BYTES and not token_of(task.headers)
        if is_plain and not task.is_lost:
            self.acknowledgements.done_with_result(task, value)
        else:
            self.result_rejected(task, value)

    def forget_result(self, task: Task) -> None:
        """Subtract a task's result from the bytes that are waiting to be written."""
        self._add_unwritten_bytes(-self._unwritten_result_sizes.pop(task, 0))

    def result_rejected(self, task: Task, value: bytes) -> None:
        """Write a task's result in a transaction. This is the fallback when the task's leader cannot accept
        the result together with the acknowledgement.
        """
        if not self._context.results.is_known:
            self._spawn(self._create_and_send_result, task, value)
            return
        outputs = [self.result_record(task, DONE, value)]
        self._write(task, outputs, partial(self._replace_rejected_result, task, outputs))

    def _add_unwritten_bytes(self, size: int) -> None:
        """Adjust the total size of the task results that are waiting to be written. ``size`` may be negative.

        No new tasks are started while the total exceeds :data:`RESULT_BYTES_MAX`.
        """
        self._unwritten_bytes += size
        self._worker.hold(is_full=self._unwritten_bytes > RESULT_BYTES_MAX)

    async def _create_and_send_result(self, task: Task, value: bytes) -> None:
        try:
            await self._context.results.create()
        except RaftlogError as error:
            log.error("the result of %r cannot be written: %s", task, error)
            self.forget_result(task)
            self._return_unsettled(task, error)
            return
        self._send_result(task, value)

    async def _replace_rejected_result(
        self, task: Task, outputs: Sequence[Output], error: RaftlogError
    ) -> Sequence[Output] | None:
        """Return the records to write in place of a task's result, which the brokers have rejected.

        If the result topic was deleted, recreate it and return the result again. Any other error is a failure
        of the task. Return its dead letter, or None if it is retried.
        """
        if isinstance(error, UnknownTopic):
            return await self._context.recreate_topics(outputs)
        self.forget_result(task)
        if (retry := self._context.failures.decide(task, error)) is None:
            return await self._dead_letter_outputs(task, error)
        self.retry_task(retry, task)
        return None

    # -- dead letters ----------------------------------------------------------------------------------------

    def begin_dead_letter(self, error: BaseException, topic: str | None, task: Task) -> None:
        """Finish a task and write its dead letter, in the background."""
        self._spawn(self._write_dead_letter, task, error, topic)

    async def _write_dead_letter(self, task: Task, error: BaseException, topic: str | None) -> None:
        try:
            outputs = await self._dead_letter_outputs(task, error, topic)
        except RaftlogError as failure:
            log.error("cannot write the dead letter for %r now: %s", task, failure)
            self._return_unsettled(task, failure)
            return

        counts = self._context.counts
        counts.last_error = format_error(error)
        counts.dead_letters += 1
        log.warning("%r is being dead-lettered: %s", task, format_error(error))
        self._write(task, outputs, partial(self._fix_rejected_dead_letter, task, outputs))

    async def _dead_letter_outputs(
        self, task: Task, error: BaseException, topic: str | None = None
    ) -> list[Output]:
        """Build a task's dead letter and, if the queue keeps results, the result that records the failure."""
        topic = topic or self._context.config.dead_letters or dead_letter_topic_for(self._context.topic)
        await self._context.dead_letters.create(topic)
        letter = self._context.build_dead_letter(
            task.record, topic, self._context.config.group, error, task.failed + 1
        )
        if not self._context.keeps_results:
            return [letter]
        return [letter, await self.failure_result_of(task, letter)]

    async def failure_result_of(self, task: Task, letter: Output) -> Output:
        """Build the result record that reports a dead-lettered task as failed."""
        await self._context.results.create()
        reason = next((value or b"" for name, value in letter.headers if name == "dead.error"), b"")
        return self.result_record(task, FAILED, None, reason.decode(errors="replace"))

    async def _fix_rejected_dead_letter(
        self, task: Task, outputs: list[Output], error: RaftlogError
    ) -> Sequence[Output]:
        if isinstance(error, UnknownTopic):
            return await self._context.recreate_topics(outputs)
        outputs[0] = await self._context.dead_letters.fix_rejected(outputs[0], task.record, error)
        return outputs

    # -- transactions ----------------------------------------------------------------------------------------

    def _write(self, task: Task, outputs: Sequence[Output], fix_rejected: Any, attempt: int = 0) -> None:
        """Finish a task and write its output records (a result or a dead letter) in one transaction."""
        # While the output records were being prepared, the task may have been taken away from this worker.
        # Write nothing in that case: if the topic was recreated meanwhile, the offset now refers to a
        # different task.
        if task.is_lost:
            self.forget_result(task)
            return

        if self._finisher is None:
            name = transactional_id_of(self.owner.group, self.owner.worker)
            self._finisher = TransactionalFinisher(
                self._cluster, self.owner, name, self._context.dead_letters
            )

        tasks = {task.partition: Runs.of((task.offset,))}
        repeat = None
        if task._transaction is not None and attempt < _AFTER_ABORT_ATTEMPTS_MAX:
            repeat = partial(self._spawn, self._write_later, task, outputs, fix_rejected, attempt)
        ended = partial(self._on_transaction_ended, task, repeat)
        self._finisher.add(
            TaskCompletion(
                tasks=tasks,
                newest_term={task.partition: task._term},
                outputs=outputs,
                fix_rejected=fix_rejected,
                on_ended=ended,
            )
        )

    async def _write_later(
        self, task: Task, outputs: Sequence[Output], fix_rejected: Any, attempt: int
    ) -> None:
        await asyncio.sleep(_AFTER_ABORT_DELAY_S * 2**attempt)
        self._write(task, outputs, fix_rejected, attempt + 1)

    def _on_transaction_ended(
        self, task: Task, repeat: Callable[[], None] | None, error: RaftlogError | None
    ) -> None:
        if error is None and task in self._unwritten_result_sizes:
            self._context.failures.note_success()
        self.forget_result(task)
        # The leader rejects the write while the user's transaction still reserves the task. The abort gives
        # the task back to this worker, so it would stay running for ever if the worker gave up now.
        finishing = task._transaction
        if isinstance(error, TaskLost) and repeat and finishing is not None and not finishing.has_committed:
            finishing.when_aborted(repeat)
            return

        tasks = Runs.of((task.offset,))
        if error is None:
            self._worker.leases.forget(task.partition, tasks)
            return
        if isinstance(error, TaskLost):
            log.warning("%r was not finished by this worker: %s", task, error)
            self._worker.leases.lose(task.partition, tasks)
        else:
            log.error("%r could not be settled, and will be retried: %s", task, error)
            self._return_unsettled(task, error)

    def _return_unsettled(self, task: Task, error: RaftlogError) -> None:
        """Return a task to the queue because its outcome cannot be written. Retrying does not fix a missing
        permission, so the next flush raises that error.
        """
        self.release_task(1, self._context.failures.delay_s(task.failed + 1), task)
        if isinstance(error, PermissionDenied):
            self._permission_error = error

    def _spawn(self, work: Callable[..., Coroutine[Any, Any, None]], *args: Any) -> None:
        running = self._cluster.spawn(work(*args))
        self._cluster.restart_if_cancelled(running, partial(self._spawn, work, *args))
        self._background_tasks.add(running)
        running.add_done_callback(self._background_tasks.discard)

    def worker_lost(self, worker: str) -> None:
        """Abort any open transaction of a worker that the broker reported as lost."""
        self._spawn(self._abort, transactional_id_of(self._context.config.group, worker))

    async def _abort(self, transactional_id: str) -> None:
        """Abort a lost worker's open transaction, which would block other workers' results until it times
        out.
        """
        admin = TransactionAdmin(self._cluster)
        with suppress(RaftlogError):  # either there is no such transaction, or it will time out anyway
            if (await admin.describe_transaction(transactional_id)).state == "ongoing":
                await admin.abort_transaction(transactional_id)

    async def flush(self) -> None:
        """Wait until the outcomes of all tasks settled so far are committed.

        Raises:
            PermissionDenied: a task's outcome could not be written, so the task was returned to the queue.
        """
        await self.drain()
        error, self._permission_error = self._permission_error, None
        if error is not None:
            raise error

    async def drain(self) -> None:
        """Wait as :meth:`flush` does, but raise no error."""
        self.collect()
        # Flush twice, because each step can create work for the other. A result that a leader rejects is
        # written again in a transaction. A transaction that fails leads to an acknowledgement, which returns
        # the task to the queue.
        for _ in range(2):
            while self._background_tasks:
                await asyncio.wait(self._background_tasks)
            if self._finisher is not None:
                await self._finisher.flush()
            await self.acknowledgements.flush()

    async def stop(self) -> None:
        """Abandon the records that are not committed yet."""
        if self._finisher is not None:
            await self._finisher.stop()
