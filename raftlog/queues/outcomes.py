"""Reports task outcomes to the brokers, either as acknowledgements or in transactions.

An acknowledgement goes to the leader of the task's partition, batched with other outcomes from the same few
milliseconds, and can carry a small result. Large results and dead letters are written in a transaction
instead, so that the outcome and the written records appear together or not at all.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from itertools import accumulate, islice
from typing import Any, Final, Protocol

from raftlog.client.cluster.cluster_client import ClusterClient
from raftlog.client.cluster.metadata_cache import TopicView
from raftlog.client.cluster.retry import BACKOFF
from raftlog.client.producer.aio_producer import Producer, Transaction
from raftlog.client.producer.transaction_inputs import FinishedTasks, TaskOwner
from raftlog.client.work.dead_letters import DeadLetterTopics
from raftlog.client.work.work import Output
from raftlog.config import ProducerConfig
from raftlog.errors import (
    Closed,
    CommitInDoubt,
    NotLeader,
    PermissionDenied,
    RaftlogError,
    TaskLost,
    UnknownReplica,
)
from raftlog.model.runs import Runs
from raftlog.net.connection import RpcConnection
from raftlog.net.rpc import ITEMS_MAX
from raftlog.net.rpc_queues import SettledTasks, SettleTasksRequest, SettleTasksResponse, TaskFailure
from raftlog.queues.task import HeldTask, Task
from raftlog.queues.worker import Worker

log = logging.getLogger("raftlog.client")

ACK_LINGER_S: Final = 0.02
"""How long task outcomes are batched while the worker has other tasks to process. One request costs as much
as dozens of tasks.
"""
ORDERED_ACK_LINGER_S: Final = 0.005
"""The shorter batching interval for queues ordered by key, where later tasks wait for the acknowledgement."""
RANGES_MAX: Final = 5_000
"""Limits the task outcomes that one request carries per partition, because the leader's event loop is blocked
while it processes them.

The limit applies separately to the offset ranges of finished tasks and to the tasks that are returned to the
queue.
"""
SMALL_RESULT_BYTES: Final = 64 << 10
"""Task results up to this size are sent with the task's acknowledgement.

The limit is low because such a result is written twice, by the replicas of the task topic and by those of the
result topic. The task topic's replicas also keep it in memory for a second.
"""
TRANSACTION_TIMEOUT_MS: Final = 15_000
_REQUEST_TIMEOUT_S: Final = 10.0
_CLOSE_TIMEOUT_S: Final = 5.0
_BYTES_MAX: Final = 1 << 20
"""No more tasks are added to a transaction or request once it has reached this size."""
_TASKS_MAX: Final = 1_000
_FAILURES_MAX: Final = 100
"""A request explains the failures of at most this many tasks of each partition."""


@dataclass(slots=True)
class _PendingOutcomes:
    """The task outcomes that have yet to be sent to the leader of one partition."""

    done: Runs = field(default_factory=Runs)
    returned: dict[int, tuple[int, int]] = field(default_factory=dict)
    """The tasks to return to the queue for redelivery. Maps each task's offset to (failed attempts,
    milliseconds until it may be redelivered).
    """
    held_entry: dict[int, object] = field(default_factory=dict)
    """Identifies which delivery of a task is being returned to the queue. Maps the task's offset to its entry
    in ``Leases.held`` at the time of the return.

    The entry tells two deliveries of the same task apart. This is needed because the task may be redelivered
    to this worker before the leader confirms the return.
    """
    failures: dict[int, TaskFailure] = field(default_factory=dict)
    """Why some of the tasks in ``returned`` have failed. They are not sent again if a request fails."""
    newest_offset_and_term: tuple[int, int] = (-1, -1)
    """The (offset, Raft term) of the task with the highest offset. The leader uses the term to verify that
    its log still has the record that the worker processed.
    """
    results: dict[Task, bytes] = field(default_factory=dict)
    """Tasks that finished with a result, mapped to that result. They are not included in ``done``."""

    @property
    def result_bytes(self) -> int:
        return sum(map(len, self.results.values()))

    @property
    def all_done(self) -> Runs:
        done = Runs.of(sorted(task.offset for task in self.results))
        done.update(self.done)
        return done

    def note(self, offset: int, term: int) -> None:
        self.newest_offset_and_term = max(self.newest_offset_and_term, (offset, term))

    def to_row(self, partition: int) -> SettledTasks:
        """Return these outcomes as a row of a request."""
        _, newest_term = self.newest_offset_and_term
        return SettledTasks(
            partition,
            done=self.all_done.packed(),
            returned=[(offset, failed, delay_ms) for offset, (failed, delay_ms) in self.returned.items()],
            newest_term=newest_term,
            results=[(task.offset, result) for task, result in self.results.items()],
            failures=list(self.failures.values()),
        )

    def split(self, term_of: Callable[[int], int]) -> _PendingOutcomes | None:
        """Split off the outcomes that do not fit in one request, and return them. Return None if all of them
        fit.

        ``term_of`` returns the Raft term of the record at an offset.
        """
        # There are three kinds of outcomes, each with its own limit: ``results`` has the tasks that are done
        # with a result, ``done`` those without one, and ``returned`` those that go back to the queue.
        # ``held_entry`` has an item for each returned task.
        cumulative_sizes = accumulate(map(len, islice(self.results.values(), _TASKS_MAX)))
        fitting_results = sum(size <= _BYTES_MAX for size in cumulative_sizes)
        deferred_tasks = list(self.results)[fitting_results:]
        if len(self.done) <= RANGES_MAX and len(self.returned) <= RANGES_MAX and not deferred_tasks:
            return None

        ranges = list(self.done)
        rest = _PendingOutcomes(
            done=Runs(ranges[RANGES_MAX:]),
            newest_offset_and_term=self.newest_offset_and_term,
            results={task: self.results.pop(task) for task in deferred_tasks},
        )
        for offset in sorted(self.returned)[RANGES_MAX:]:
            rest.returned[offset] = self.returned.pop(offset)
            rest.held_entry[offset] = self.held_entry.pop(offset)
        self.done = Runs(ranges[:RANGES_MAX])

        # ``newest_offset_and_term`` is the offset and term of the last task, with which the leader verifies
        # that its log still has the record. That task may have moved to ``rest``.
        last_offset = max(self.all_done.end - 1, max(self.returned, default=-1))
        self.newest_offset_and_term = last_offset, term_of(last_offset)
        return rest

    def merge(self, earlier: _PendingOutcomes) -> None:
        """Merge in the outcomes of an earlier request that failed, so that they are sent again."""
        self.done.update(earlier.done)
        self.returned = {**earlier.returned, **self.returned}
        self.held_entry = {**earlier.held_entry, **self.held_entry}
        self.results = {**earlier.results, **self.results}
        self.newest_offset_and_term = max(self.newest_offset_and_term, earlier.newest_offset_and_term)


class AcknowledgementCallbacks(Protocol):
    """The callbacks that :class:`Acknowledgements` needs from the queue."""

    @property
    def collect(self) -> Callable[[], None]:
        """Processes the pending task outcomes. Called just before they are sent to the leaders."""

    def forget_result(self, task: Task) -> None:
        """Called when the leader has responded to an acknowledgement that carried this task's result."""

    def result_rejected(self, task: Task, value: bytes) -> None:
        """Called when the partition leader has rejected an acknowledgement that carried this task's result.
        The task is still unfinished.
        """


class Acknowledgements:
    """Batches task outcomes and sends them to the partition leaders, without a transaction.

    Args:
        cluster: the cluster client.
        topic: the topic that holds the tasks.
        group: the queue's group.
        worker: the worker that holds the tasks.
        queue: the queue that the tasks belong to.
        linger_s: how long outcomes are batched while the worker has other tasks to process.
    """

    def __init__(
        self,
        cluster: ClusterClient,
        topic: TopicView,
        group: str,
        worker: Worker,
        queue: AcknowledgementCallbacks,
        linger_s: float,
    ) -> None:
        self._cluster = cluster
        self._topic = topic
        self._group = group
        self._worker = worker
        self._leases = worker.leases
        self._queue = queue
        self._linger_s = linger_s
        self._loop = asyncio.get_running_loop()

        self._outcomes_by_partition: dict[int, _PendingOutcomes] = {}
        self._in_flight: set[int] = set()
        self._timer: asyncio.TimerHandle | None = None
        self._is_urgent = False
        """True if the pending outcomes are scheduled to be sent without the usual batching delay, because a
        thread or asyncio task is waiting for new tasks.
        """
        self._failures = 0
        self._flush_waiters: list[asyncio.Future[None]] = []

    def done(self, partition: int, tasks: Runs, newest_term: int) -> None:
        """Queue an acknowledgement for these finished tasks."""
        ended = self._outcomes_by_partition.setdefault(partition, _PendingOutcomes())
        ended.done.update(tasks)
        ended.note(tasks.end - 1, newest_term)
        self.send_soon()

    def done_with_result(self, task: Task, result: bytes) -> None:
        """Queue an acknowledgement for a finished task, together with its small result."""
        ended = self._outcomes_by_partition.setdefault(task.partition, _PendingOutcomes())
        ended.results[task] = result
        ended.note(task.offset, task._term)
        self.send_soon()

    def returned(
        self, task: HeldTask, failed: int, delay_ms: int, failure: TaskFailure | None = None
    ) -> None:
        """Return a task to the queue, for redelivery after ``delay_ms``. ``failed`` is its total number of
        failed attempts.
        """
        ended = self._outcomes_by_partition.setdefault(task.partition, _PendingOutcomes())
        ended.returned[task.offset] = failed, delay_ms
        if failure is not None and len(ended.failures) < _FAILURES_MAX:
            ended.failures[task.offset] = failure
        held_entry = self._leases.held.get(task.partition, {}).get(task.offset)
        ended.held_entry[task.offset] = self._leases.pending_returns[task.partition, task.offset] = held_entry
        ended.note(task.offset, task.term)
        self.send_soon()

    def send_soon(self) -> None:
        """Schedule sending the pending task outcomes after the batching interval.

        If a thread or asyncio task is waiting for new tasks, they are sent immediately.
        """
        is_urgent = self._worker.has_waiters
        if self._timer is not None:
            if self._is_urgent or not is_urgent:
                return
            self._timer.cancel()
        self._is_urgent = is_urgent
        self._timer = self._loop.call_later(0.0 if is_urgent else self._linger_s, self.send)

    def send_if_receiver_waits(self) -> None:
        """Send the pending outcomes immediately if a receiver is waiting for tasks.

        A waiting receiver produces no further outcomes, so there is no point in batching any longer.
        """
        if self._outcomes_by_partition:
            self.send_soon()

    def send(self) -> None:
        """Send the pending outcomes to the leaders now."""
        # First gather the outcomes that other threads have reported.
        self._queue.collect()
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

        outcomes_by_leader: dict[RpcConnection, dict[int, _PendingOutcomes]] = {}
        # Each partition has at most one request in flight.
        ready = [partition for partition in self._outcomes_by_partition if partition not in self._in_flight]
        for partition in ready:
            view = self._topic.partitions[partition]
            connection = self._cluster.route(view)
            pending = self._outcomes_by_partition.pop(partition)
            rest = pending.split(partial(self._term_of, partition))
            if rest is not None:
                self._outcomes_by_partition[partition] = rest
            self._in_flight.add(partition)
            if connection is None:
                leader_search = self._cluster.seek_leader(view)
                leader_search.add_done_callback(partial(self._on_leader_found, partition, pending))
            else:
                outcomes_by_leader.setdefault(connection, {})[partition] = pending

        for connection, outcomes in outcomes_by_leader.items():
            self._send_in_parts(connection, outcomes)

    def _send_in_parts(self, connection: RpcConnection, outcomes: dict[int, _PendingOutcomes]) -> None:
        """Send the outcomes for one leader, in as many requests as the limits on a request's size demand."""
        part: dict[int, _PendingOutcomes] = {}
        item_count = result_bytes = 0
        for partition, ended in outcomes.items():
            # A task with a result counts twice, because it is also among the ranges of finished tasks.
            items = 1 + len(ended.done) + len(ended.returned) + 2 * len(ended.results)
            if item_count + items > ITEMS_MAX or result_bytes > _BYTES_MAX:
                self._send_request(connection, part)
                part = {}
                item_count = result_bytes = 0
            part[partition] = ended
            item_count += items
            result_bytes += ended.result_bytes
        self._send_request(connection, part)

    def _term_of(self, partition: int, offset: int) -> int:
        """Return the Raft term of a task's record, or -1 if it is unknown. With -1, the leader does not
        verify that its log still has the record.
        """
        held = self._leases.held.get(partition, {}).get(offset)
        if held is None:
            return -1
        term, _, _ = held
        return term

    def _on_leader_found(
        self, partition: int, outcomes: _PendingOutcomes, found: asyncio.Future[RpcConnection]
    ) -> None:
        error = Closed("the client is closed") if found.cancelled() else found.exception()
        if isinstance(error, RaftlogError):
            self._give_up(partition, outcomes, error)
            self._on_request_done([partition])
        else:
            self._send_request(found.result(), {partition: outcomes})

    def _send_request(self, connection: RpcConnection, outcomes: dict[int, _PendingOutcomes]) -> None:
        rows = [ended.to_row(partition) for partition, ended in outcomes.items()]
        request = SettleTasksRequest(self._topic.topic_id, self._group, self._worker.id, rows)
        late = self._loop.call_later(_REQUEST_TIMEOUT_S, connection.close)
        connection.ask(request, (), partial(self._on_response, connection, outcomes, late))

    def _on_response(
        self,
        connection: RpcConnection,
        outcomes: dict[int, _PendingOutcomes],
        timeout_timer: asyncio.TimerHandle,
        response: SettleTasksResponse | None,
        _: memoryview | None,
        error: RaftlogError | None,
    ) -> None:
        """Handle the response to a request that has reported these outcomes, or the error that has ended it.

        ``timeout_timer`` is the timer that closes the connection if no response comes.
        """
        timeout_timer.cancel()
        must_resend = False
        for number, (partition, ended) in enumerate(outcomes.items()):
            rejection = error
            if response is not None:
                row = response.partitions[number]
                if row.error is None:
                    self._on_accepted(partition, ended, Runs.unpack(row.refused))
                    continue
                rejection = self._cluster.error_from(row.error)
            assert rejection is not None, "expected either a response or an error"
            must_resend |= self._on_rejected(connection, partition, ended, rejection)

        if must_resend:
            # The partitions count as in flight until the backoff has passed, which delays the resending.
            self._failures += 1
            delay = BACKOFF.delay(self._failures, self._cluster.runtime.random)
            self._loop.call_later(delay, self._on_request_done, list(outcomes))
        else:
            self._failures = 0
            self._on_request_done(outcomes)

    def _on_accepted(self, partition: int, outcomes: _PendingOutcomes, refused: Runs) -> None:
        """Forget the tasks whose outcomes the leader has committed.

        ``refused`` has the offsets whose outcomes the leader has ignored, because this worker no longer held
        those tasks.
        """
        done = outcomes.all_done
        if not_held := refused.common(done):
            log.warning(
                "%d tasks of %s[%d] were no longer held by this worker when they finished, starting at "
                "offset %d: other workers will process them too",
                not_held.size,
                self._topic.name,
                partition,
                next(not_held.offsets()),
            )
            self._leases.lose(partition, not_held)

        self._leases.forget(partition, done)
        for task in outcomes.results:
            self._queue.forget_result(task)

        self._clear_pending_returns(partition, outcomes)
        held = self._leases.held.get(partition, {})
        # A returned task that was already redelivered to this worker has a new entry, which must stay.
        returned = Runs.of(
            offset for offset, held_entry in outcomes.held_entry.items() if held.get(offset) is held_entry
        )
        self._leases.forget(partition, returned)

    def _clear_pending_returns(self, partition: int, outcomes: _PendingOutcomes) -> None:
        pending_returns = self._leases.pending_returns
        for offset, held_entry in outcomes.held_entry.items():
            if pending_returns.get((partition, offset)) is held_entry:
                pending_returns.pop((partition, offset), None)

    def _on_rejected(
        self, connection: RpcConnection, partition: int, outcomes: _PendingOutcomes, error: RaftlogError
    ) -> bool:
        """Handle rejected outcomes, and return True if they were queued to be sent again.

        Resending is safe: an outcome that the previous leader already recorded counts as a success.
        """
        if isinstance(error, NotLeader | UnknownReplica):
            self._cluster.note_not_leader(self._topic.partitions[partition], connection, error)
        if not error.retriable:
            if not outcomes.results:
                self._give_up(partition, outcomes, error)
                return False
            # The error does not say which task result caused it. Write the results in a transaction instead,
            # which reports the invalid one and the reason.
            results, outcomes.results = outcomes.results, {}
            for task, result in results.items():
                self._queue.result_rejected(task, result)
            if not (outcomes.done or outcomes.returned):
                return False

        later = self._outcomes_by_partition.get(partition)
        if later is None:
            self._outcomes_by_partition[partition] = outcomes
        else:
            later.merge(outcomes)
        return True

    def _give_up(self, partition: int, outcomes: _PendingOutcomes, error: RaftlogError) -> None:
        if not isinstance(error, Closed):  # after a close, the caller of close() has already been warned
            log.error("cannot record the outcomes of tasks of %s[%d]: %s", self._topic.name, partition, error)
        self._clear_pending_returns(partition, outcomes)
        for task in outcomes.results:
            self._queue.forget_result(task)
        self._leases.lose(partition, outcomes.all_done)
        self._leases.lose(partition, Runs.of(outcomes.returned))

    def _on_request_done(self, partitions: Iterable[int]) -> None:
        self._in_flight.difference_update(partitions)
        if self._outcomes_by_partition:
            self.send_soon()
        elif not self._in_flight:
            waiters, self._flush_waiters = self._flush_waiters, []
            for waiter in waiters:
                if not waiter.done():
                    waiter.set_result(None)

    async def flush(self) -> None:
        """Wait until the leaders have responded to all outcomes queued so far."""
        if self._outcomes_by_partition:
            self.send()
        if self._outcomes_by_partition or self._in_flight:
            idle: asyncio.Future[None] = self._loop.create_future()
            self._flush_waiters.append(idle)
            await idle


@dataclass(slots=True, eq=False)
class TaskCompletion:
    """Tasks that must be finished in the same transaction that writes their outputs.

    Args:
        tasks: maps each partition to the offsets of the tasks.
        newest_term: maps each partition to the Raft term of its newest task record.
        outputs: the records to write.
        fix_rejected: returns replacement outputs if these are permanently rejected, or None to give up.
        on_ended: called with None once everything is committed, or with the error if it never will be. The
            error is TaskLost if another worker holds one of the tasks.
    """

    tasks: dict[int, Runs]
    newest_term: dict[int, int]
    outputs: Sequence[Output]
    fix_rejected: Callable[[RaftlogError], Awaitable[Sequence[Output] | None]]
    on_ended: Callable[[RaftlogError | None], None]

    @property
    def size(self) -> int:
        """The total size of the output values, in bytes."""
        return sum(len(output.value or b"") for output in self.outputs)


class TransactionalFinisher:
    """Finishes tasks in consecutive transactions. Each transaction includes the tasks that were added while
    the previous one ran.

    Args:
        cluster: the cluster client.
        owner: the worker that holds the tasks.
        name: the transactional id.
        topics: creates dead-letter topics.
    """

    def __init__(self, cluster: ClusterClient, owner: TaskOwner, name: str, topics: DeadLetterTopics) -> None:
        self.topics = topics
        self._cluster = cluster
        self._owner = owner
        self._name = name
        self._producer: Producer | None = None
        self._waiting_completions: list[TaskCompletion] = []
        self._run_task: asyncio.Task[None] | None = None
        self._is_stopped = False

    def add(self, written: TaskCompletion) -> None:
        """Queue tasks and their outputs for the next transaction."""
        self._waiting_completions.append(written)
        self._start()

    def _start(self) -> None:
        if self._run_task is not None and not self._run_task.done():
            return
        if self._is_stopped:
            self._run_task = None
            return
        self._run_task = self._cluster.spawn(self._run())
        self._cluster.restart_if_cancelled(self._run_task, self._start)

    async def flush(self) -> None:
        """Wait until everything added so far is committed or rejected."""
        while self._run_task is not None:
            await asyncio.wait([self._run_task])

    async def close(self) -> None:
        """Close the transactional producer."""
        producer, self._producer = self._producer, None
        if producer is not None:
            with suppress(RaftlogError):  # either no transaction is open, or it will time out
                await producer.close(_CLOSE_TIMEOUT_S)

    async def finish(self) -> None:
        """Wait until everything added so far is committed or rejected, then close the producer."""
        await self.flush()
        await self.close()

    async def stop(self) -> None:
        """Shut down immediately, abandoning anything that is not committed yet."""
        self._is_stopped = True
        if self._run_task is not None:
            self._run_task.cancel()
        await self.close()

    async def _run(self) -> None:
        """Write the waiting completions in consecutive transactions, and retry with a backoff after transient
        errors.
        """
        failures = 0
        try:
            while self._waiting_completions:
                batch = self._next_batch()
                try:
                    await self._write(batch)
                # Keep the batch. Unless the cancellation came from stop() or from closing the client, _start
                # runs this coroutine again, which then writes the batch.
                except asyncio.CancelledError:
                    self._waiting_completions = batch + self._waiting_completions
                    raise
                except RaftlogError as error:
                    self._waiting_completions = batch + self._waiting_completions
                    # After a fatal error, the producer is unusable. Close it, so that the next attempt
                    # creates a new one.
                    if error.fatal:
                        await self.close()
                    elif not (error.retriable or error.abortable):
                        self._give_up(error)
                        return

                    failures += 1
                    log.info(
                        "queue %s: retrying the transaction that finishes tasks: %s", self._owner.group, error
                    )
                    await asyncio.sleep(BACKOFF.delay(failures, self._cluster.runtime.random))
                else:
                    failures = 0
        finally:
            self._run_task = None

    def _give_up(self, error: RaftlogError) -> None:
        waiting, self._waiting_completions = self._waiting_completions, []
        for completion in waiting:
            completion.on_ended(error)

    def _next_batch(self) -> list[TaskCompletion]:
        size = count = 0
        for completion in self._waiting_completions:
            if count and (size + completion.size > _BYTES_MAX or count >= _TASKS_MAX):
                break
            size += completion.size
            count += 1

        batch = self._waiting_completions[:count]
        self._waiting_completions = self._waiting_completions[count:]
        return batch

    async def _write(self, batch: list[TaskCompletion]) -> None:
        """Finish the tasks of this batch and write their output records, in one transaction.

        Tasks that this worker no longer holds are left out. Output records that the brokers reject
        permanently are replaced, by calling ``fix_rejected``.
        """
        producer = self._open_producer()

        while batch:
            txn = producer.transaction()
            refused: tuple[TaskCompletion, RaftlogError] | None = None
            try:
                async with txn:
                    refused = await _send(producer, batch)
                    if refused is None:
                        # Finish the tasks as part of the transaction. If that fails, the commit at the end of
                        # the block raises the error.
                        finishing = producer._manager.finish(self._owner, _merge_tasks(batch), _noop)
                        await asyncio.wait([finishing])
                    else:
                        await txn.abort()
            except CommitInDoubt:
                # This returns only once the transaction has committed. If it was aborted, this raises, and
                # the caller retries the batch.
                await wait_for_outcome(txn, self._owner.group)
            except RaftlogError as error:
                lost = _find_lost_tasks(error)
                if lost is None:
                    raise
                # Change the list in place, because the caller queues it again if a later attempt fails.
                batch[:] = _drop_lost(batch, lost)
                continue

            if refused is None:
                for completion in batch:
                    completion.on_ended(None)
                return
            rejected, reason = refused
            if (outputs := await rejected.fix_rejected(reason)) is not None:
                rejected.outputs = outputs
            else:  # The task has returned to its queue.
                batch.remove(rejected)

    def _open_producer(self) -> Producer:
        """Return the transactional producer, and create it if there is none."""
        producer = self._producer
        if producer is None:
            config = ProducerConfig(
                transactional_id=self._name, transaction_timeout_ms=TRANSACTION_TIMEOUT_MS
            )
            producer = self._producer = Producer(self._cluster, config)
            producer._core.has_owner = True
        return producer


async def wait_for_outcome(txn: Transaction, group: str) -> None:
    """Retry the commit until the outcome of the transaction is known."""
    while True:
        try:
            await txn.commit()
        except CommitInDoubt as error:
            log.warning("queue %s: %s", group, error)
        else:
            return


async def _send(
    producer: Producer, batch: list[TaskCompletion]
) -> tuple[TaskCompletion, RaftlogError] | None:
    """Send all output records (results and dead letters) in the open transaction.

    If one is permanently rejected, stop and return the batch entry that it belongs to, together with the
    error.
    """
    for completion in batch:
        try:
            for output in completion.outputs:
                assert output.topic is not None, "every output of a queue must have a topic"
                await producer.send(
                    output.topic,
                    output.value,
                    output.key,
                    output.headers,
                    output.partition,
                    output.timestamp_ms,
                )
        except RaftlogError as error:
            # These errors are not caused by the record, so replacing it would not help.
            if error.retriable or error.abortable or error.fatal or isinstance(error, PermissionDenied):
                raise
            return completion, error
    return None


def _merge_tasks(batch: Iterable[TaskCompletion]) -> dict[int, FinishedTasks]:
    tasks: dict[int, Runs] = {}
    newest: dict[int, tuple[int, int]] = {}
    for completion in batch:
        for partition, offsets in completion.tasks.items():
            tasks.setdefault(partition, Runs()).update(offsets)
            last = offsets.end - 1, completion.newest_term[partition]
            newest[partition] = max(newest.get(partition, last), last)

    finished: dict[int, FinishedTasks] = {}
    for partition, offsets in tasks.items():
        _, newest_term = newest[partition]
        finished[partition] = FinishedTasks(offsets.packed(), newest_term)
    return finished


def _find_lost_tasks(error: BaseException | None) -> tuple[int, Runs] | None:
    """If a TaskLost error caused ``error``, return the partition and offsets of the lost tasks.

    Return None for any other cause.
    """
    while error is not None:
        if isinstance(error, TaskLost) and "partition" in error.details:
            return error.details["partition"], Runs.unpack(error.details["offsets"])
        error = error.__cause__
    return None


def _drop_lost(batch: list[TaskCompletion], lost: tuple[int, Runs]) -> list[TaskCompletion]:
    """Remove from a transaction's batch the completions that include a task which this worker no longer
    holds.

    Each removed completion fails with TaskLost. Return the remaining ones.
    """
    partition, tasks = lost
    remaining = []
    for completion in batch:
        if completion.tasks.get(partition, Runs()).common(tasks):
            completion.on_ended(
                TaskLost(f"a task of partition {partition} is no longer held by this worker", offsets=[])
            )
        else:
            remaining.append(completion)
    return remaining


def _noop(*_: Any) -> None:
    """Do nothing. Used where a callback is required but not needed."""
