"""Says how tasks ended: to the leaders of their partitions, or in transactions.

The end of a task goes to the leader of its partition, together with all that ended within a few milliseconds,
and a small result with it. What writes more, a large result or a dead letter, is a transaction, so that both
appear together or not at all.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from itertools import accumulate, islice
from typing import Any, Final, Protocol

from raftlog.client.aio.producer import Producer, Transaction
from raftlog.client.cluster.cluster_client import ClusterClient
from raftlog.client.cluster.metadata_cache import TopicView
from raftlog.client.cluster.retry import BACKOFF
from raftlog.client.processing.dead_letters import DeadLetterTopics
from raftlog.client.processing.work import Output
from raftlog.client.producer.transaction_manager import FinishedTasks, TaskOwner
from raftlog.client.queue.task import Held, Task
from raftlog.client.queue.worker import Worker
from raftlog.config import ProducerConfig
from raftlog.errors import (
    Closed,
    CommitInDoubt,
    NotLeader,
    PermissionDenied,
    RaftlogError,
    TaskLost,
    UnknownReplica,
    from_wire,
)
from raftlog.net.connection import RpcConnection
from raftlog.net.rpc import ITEMS_MAX
from raftlog.net.rpc_queues import SettledTasks, SettleTasksRequest, SettleTasksResponse
from raftlog.record.runs import Runs

log = logging.getLogger("raftlog.client")

COLLECT_S: Final = 0.02
"""How long ends of tasks are collected while the worker has more to do. Each request costs as much as dozens
of tasks."""
ORDERED_COLLECT_S: Final = 0.005
"""The same if other tasks wait for the end of these, because they have the same key."""
RANGES_MAX: Final = 5_000
"""A leader is told of so many ranges of a partition at a time, and of so many returned tasks: its loop does
nothing else meanwhile."""
SMALL_RESULT_BYTES: Final = 64 << 10
"""A result of this size travels with the end of its task. Every replica of both topics writes it, and those
of the task's keep it in memory for a second."""
TRANSACTION_TIMEOUT_MS: Final = 15_000
_REQUEST_TIMEOUT_S: Final = 10.0
_CLOSE_S: Final = 5.0
_BYTES_MAX: Final = 1 << 20
"""A transaction or a request with so many bytes takes no further tasks."""
_TASKS_MAX: Final = 1_000


@dataclass(slots=True)
class _Ended:
    """What a leader is to be told of one partition."""

    done: Runs = field(default_factory=Runs)
    returned: dict[int, tuple[int, int]] = field(default_factory=dict)
    """Offset -> (how often it has failed, milliseconds until it may be given out)."""
    given: dict[int, object] = field(default_factory=dict)
    """Offset -> what the worker had when it returned the task. It may get the task again before it hears that
    this was noted."""
    newest: tuple[int, int] = (-1, -1)
    """(offset, term) of the newest of them."""
    results: dict[Task, bytes] = field(default_factory=dict)
    """Further tasks that are done, with their results."""

    @property
    def result_bytes(self) -> int:
        return sum(map(len, self.results.values()))

    @property
    def all_done(self) -> Runs:
        done = Runs.of(sorted(task.offset for task in self.results))
        done.update(self.done)
        return done

    def note(self, offset: int, term: int) -> None:
        self.newest = max(self.newest, (offset, term))

    def split(self, term_of: Callable[[int], int]) -> _Ended | None:
        """Leave only as much here as a leader takes in at a time; returns the rest. ``term_of`` gives a
        record's term."""
        sizes = accumulate(map(len, islice(self.results.values(), _TASKS_MAX)))
        later = list(self.results)[sum(size <= _BYTES_MAX for size in sizes) :]
        if len(self.done) <= RANGES_MAX and len(self.returned) <= RANGES_MAX and not later:
            return None
        ranges = list(self.done)
        first, others = Runs(ranges[:RANGES_MAX]), Runs(ranges[RANGES_MAX:])
        rest = _Ended(others, newest=self.newest, results={task: self.results.pop(task) for task in later})
        for offset in sorted(self.returned)[RANGES_MAX:]:
            rest.returned[offset], rest.given[offset] = self.returned.pop(offset), self.given.pop(offset)
        self.done = first
        last = max(self.all_done.end - 1, max(self.returned, default=-1))
        self.newest = last, term_of(last)
        return rest

    def merge(self, earlier: _Ended) -> None:
        """Tell again what was told before this."""
        self.done.update(earlier.done)
        self.returned = {**earlier.returned, **self.returned}
        self.given = {**earlier.given, **self.given}
        self.results = {**earlier.results, **self.results}
        self.newest = max(self.newest, earlier.newest)


class EndingTasks(Protocol):
    """The queue whose tasks end."""

    def collect(self) -> None:
        """Pass on what has ended. Called before the leaders are told."""

    def result_taken(self, task: Task) -> None:
        """A leader has answered for a task with a result."""

    def result_refused(self, task: Task, value: bytes) -> None:
        """It does not take that result, so the task has not ended."""


class Acknowledgements:
    """Ends tasks without a transaction.

    Args:
        cluster: the client.
        topic: of the tasks.
        group: of the queue.
        worker: who has them.
        queue: whose tasks they are.
        collect_s: how long ends are collected while the worker has more to do.
    """

    def __init__(
        self,
        cluster: ClusterClient,
        topic: TopicView,
        group: str,
        worker: Worker,
        queue: EndingTasks,
        collect_s: float,
    ) -> None:
        self._cluster = cluster
        self._topic = topic
        self._group = group
        self._worker = worker
        self._queue = queue
        self._collect_s = collect_s
        self._loop = asyncio.get_running_loop()
        self._ended: dict[int, _Ended] = {}
        self._in_flight: set[int] = set()
        self._timer: asyncio.TimerHandle | None = None
        self._is_urgent = False
        """Whether the timer ends at once, because somebody waits for tasks."""
        self._failures = 0
        self._idle: list[asyncio.Future[None]] = []

    def done(self, partition: int, tasks: Runs, newest_term: int) -> None:
        """These tasks are finished."""
        ended = self._ended.setdefault(partition, _Ended())
        ended.done.update(tasks)
        ended.note(tasks.end - 1, newest_term)
        self.send_soon()

    def done_with(self, task: Task, result: bytes) -> None:
        """This task is finished, and has a small result."""
        ended = self._ended.setdefault(task.partition, _Ended())
        ended.results[task] = result
        ended.note(task.offset, task._term)
        self.send_soon()

    def returned(self, task: Held, failed: int, delay_ms: int) -> None:
        """Others may have this task after the delay. ``failed``: how often it has failed by now."""
        ended = self._ended.setdefault(task.partition, _Ended())
        ended.returned[task.offset] = failed, delay_ms
        given = self._worker.held.get(task.partition, {}).get(task.offset)
        ended.given[task.offset] = self._worker.given_back[task.partition, task.offset] = given
        ended.note(task.offset, task.term)
        self.send_soon()

    def send_soon(self) -> None:
        """Tell the leaders when enough has come together, or at once if somebody waits for tasks."""
        is_urgent = self._worker.is_awaited
        if self._timer is not None:
            if self._is_urgent or not is_urgent:
                return
            self._timer.cancel()
        self._is_urgent = is_urgent
        self._timer = self._loop.call_later(0.0 if is_urgent else self._collect_s, self.send)

    def send_if_awaited(self) -> None:
        """Somebody may wait for tasks by now: nothing will come together with what has ended."""
        if self._ended:
            self.send_soon()

    def send(self) -> None:
        """Tell the leaders now."""
        self._queue.collect()
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        due: dict[RpcConnection, dict[int, _Ended]] = {}
        for partition in [each for each in self._ended if each not in self._in_flight]:
            view = self._topic.partitions[partition]
            connection = self._cluster.route(view)
            ended = self._ended.pop(partition)
            rest = ended.split(partial(self._term_of, partition))
            if rest is not None:
                self._ended[partition] = rest
            self._in_flight.add(partition)
            if connection is None:
                found = self._cluster.seek_leader(view)
                found.add_done_callback(partial(self._found, partition, ended))
            else:
                due.setdefault(connection, {})[partition] = ended
        for connection, told in due.items():
            part: dict[int, _Ended] = {}
            count = result_bytes = 0
            for partition, ended in told.items():
                size = 1 + len(ended.done) + len(ended.returned) + 2 * len(ended.results)
                if count + size > ITEMS_MAX or result_bytes > _BYTES_MAX:
                    self._tell(connection, part)
                    part, count, result_bytes = {}, 0, 0
                part[partition], count = ended, count + size
                result_bytes += ended.result_bytes
            self._tell(connection, part)

    def _term_of(self, partition: int, offset: int) -> int:
        """The term of a task's record; -1: unknown, and nobody asks whether the log has it still."""
        held = self._worker.held.get(partition, {}).get(offset)
        return -1 if held is None else held[0]

    def _found(self, partition: int, ended: _Ended, found: asyncio.Future[RpcConnection]) -> None:
        error = Closed("the client is closed") if found.cancelled() else found.exception()
        if isinstance(error, RaftlogError):
            self._give_up(partition, ended, error)
            self._landed([partition])
        else:
            self._tell(found.result(), {partition: ended})

    def _tell(self, connection: RpcConnection, told: dict[int, _Ended]) -> None:
        rows = [
            SettledTasks(
                partition,
                ended.all_done.packed(),
                [(offset, *each) for offset, each in ended.returned.items()],
                ended.newest[1],
                [(task.offset, result) for task, result in ended.results.items()],
            )
            for partition, ended in told.items()
        ]
        request = SettleTasksRequest(self._topic.topic_id, self._group, self._worker.id, rows)
        late = self._loop.call_later(_REQUEST_TIMEOUT_S, connection.close)
        connection.ask(request, (), partial(self._answered, connection, told, late))

    def _answered(
        self,
        connection: RpcConnection,
        told: dict[int, _Ended],
        late: asyncio.TimerHandle,
        answer: SettleTasksResponse | None,
        _: memoryview | None,
        error: RaftlogError | None,
    ) -> None:
        late.cancel()
        failed = False
        for number, (partition, ended) in enumerate(told.items()):
            refusal = error
            if answer is not None:
                row = answer.partitions[number]
                if row.error is None:
                    self._accepted(partition, ended, Runs.unpack(row.refused))
                    continue
                refusal = from_wire(row.error.name, row.error.message, row.error.details)
            assert refusal is not None, "an answer or an error"
            failed |= self._refused(connection, partition, ended, refusal)
        self._failures = self._failures + 1 if failed else 0
        if failed:
            delay = BACKOFF.delay(self._failures, self._cluster.runtime.random)
            self._loop.call_later(delay, self._landed, list(told))
        else:
            self._landed(told)

    def _accepted(self, partition: int, ended: _Ended, refused: Runs) -> None:
        done = ended.all_done
        if twice := refused.common(done):
            log.warning(
                "%d tasks of %s[%d] were not this worker's any more when they ended, the first at offset %d: "
                "others do them, too",
                twice.size,
                self._topic.name,
                partition,
                next(twice.offsets()),
            )
            self._worker.lose(partition, twice)
        self._worker.forget(partition, done)
        for task in ended.results:
            self._queue.result_taken(task)
        self._forget_given_back(partition, ended)
        held = self._worker.held.get(partition, {})
        returned = Runs.of(offset for offset, given in ended.given.items() if held.get(offset) is given)
        self._worker.forget(partition, returned)

    def _forget_given_back(self, partition: int, ended: _Ended) -> None:
        given_back = self._worker.given_back
        for offset, given in ended.given.items():
            if given_back.get((partition, offset)) is given:
                given_back.pop((partition, offset), None)

    def _refused(self, connection: RpcConnection, partition: int, ended: _Ended, error: RaftlogError) -> bool:
        """Tell a leader again, if that may help. What the first one has noted already, is a success."""
        if isinstance(error, NotLeader | UnknownReplica):
            self._cluster.note_refusal(self._topic.partitions[partition], connection, error)
        if not error.retriable and ended.results:  # a transaction finds out which of them is wrong, and why
            results, ended.results = ended.results, {}
            for task, result in results.items():
                self._queue.result_refused(task, result)
            if not (ended.done or ended.returned):
                return False
        elif not error.retriable:
            self._give_up(partition, ended, error)
            return False
        later = self._ended.get(partition)
        if later is None:
            self._ended[partition] = ended
        else:
            later.merge(ended)
        return True

    def _give_up(self, partition: int, ended: _Ended, error: RaftlogError) -> None:
        if not isinstance(error, Closed):  # who closes it has been told
            log.error("tasks of %s[%d] ended, and cannot be finished: %s", self._topic.name, partition, error)
        self._forget_given_back(partition, ended)
        for task in ended.results:
            self._queue.result_taken(task)
        self._worker.lose(partition, ended.all_done)
        self._worker.lose(partition, Runs.of(ended.returned))

    def _landed(self, partitions: Iterable[int]) -> None:
        self._in_flight.difference_update(partitions)
        if self._ended:
            self.send_soon()
        elif not self._in_flight:
            idle, self._idle = self._idle, []
            for each in idle:
                if not each.done():
                    each.set_result(None)

    async def flush(self) -> None:
        """Wait until all leaders know what was said before."""
        if self._ended:
            self.send()
        if self._ended or self._in_flight:
            idle: asyncio.Future[None] = self._loop.create_future()
            self._idle.append(idle)
            await idle


@dataclass(slots=True, eq=False)
class Written:
    """Tasks that end together with what they write.

    Args:
        tasks: partition -> offsets.
        newest_term: of the newest record of each partition.
        outputs: what is written.
        refit: returns other outputs, if these can never be written.
        ended: called with None when all of it is committed, or with the reason if it never will be. The error
            is TaskLost if others have a task.
    """

    tasks: dict[int, Runs]
    newest_term: dict[int, int]
    outputs: Sequence[Output]
    refit: Callable[[RaftlogError], Awaitable[Sequence[Output]]]
    ended: Callable[[RaftlogError | None], None]

    @property
    def size(self) -> int:
        """Bytes of the values."""
        return sum(len(each.value or b"") for each in self.outputs)


class TransactionalEnds:
    """Ends tasks in transactions, one after another. Each has what came during the one before.

    Args:
        cluster: the client.
        owner: whoever has the tasks.
        name: the transactional id.
        topics: creates topics of dead letters.
    """

    def __init__(self, cluster: ClusterClient, owner: TaskOwner, name: str, topics: DeadLetterTopics) -> None:
        self.topics = topics
        self._cluster = cluster
        self._owner = owner
        self._name = name
        self._producer: Producer | None = None
        self._waiting: list[Written] = []
        self._running: asyncio.Task[None] | None = None
        self._is_stopped = False

    def add(self, written: Written) -> None:
        """End these tasks soon."""
        self._waiting.append(written)
        self._start()

    def _start(self) -> None:
        if self._running is None or self._running.done():
            self._running = None if self._is_stopped else self._cluster.spawn(self._run())
            if self._running is not None:
                self._cluster.if_cut_off(self._running, self._start)

    async def flush(self) -> None:
        """Wait until all that was added is committed or refused."""
        while self._running is not None:
            await asyncio.wait([self._running])

    async def close(self) -> None:
        """Give the transactional id up."""
        producer, self._producer = self._producer, None
        if producer is not None:
            with suppress(RaftlogError):  # nothing is open, or its timeout ends it
                await producer.close(_CLOSE_S)

    async def finish(self) -> None:
        """End for good, when all that was added is committed or refused."""
        await self.flush()
        await self.close()

    async def stop(self) -> None:
        """End for good. What is not committed by now is given up."""
        self._is_stopped = True
        if self._running is not None:
            self._running.cancel()
        await self.close()

    async def _run(self) -> None:
        failures = 0
        try:
            while self._waiting:
                batch = self._next_batch()
                try:
                    await self._write(batch)
                except asyncio.CancelledError:  # the loop ends: the next run writes them
                    self._waiting = batch + self._waiting
                    raise
                except RaftlogError as error:
                    self._waiting = batch + self._waiting
                    if error.fatal:
                        await self.close()
                    elif not (error.retriable or error.abortable):
                        self._give_up(error)
                        return
                    failures += 1
                    log.info("queue %s: tasks are ended again: %s", self._owner.group, error)
                    await asyncio.sleep(BACKOFF.delay(failures, self._cluster.runtime.random))
                else:
                    failures = 0
        finally:
            self._running = None

    def _give_up(self, error: RaftlogError) -> None:
        waiting, self._waiting = self._waiting, []
        for each in waiting:
            each.ended(error)

    def _next_batch(self) -> list[Written]:
        size = count = 0
        for each in self._waiting:
            if count and (size + each.size > _BYTES_MAX or count >= _TASKS_MAX):
                break
            size, count = size + each.size, count + 1
        batch, self._waiting = self._waiting[:count], self._waiting[count:]
        return batch

    async def _write(self, batch: list[Written]) -> None:
        """Commit the batch in one transaction. What is refused for good leaves it."""
        producer = self._producer
        if producer is None:
            config = ProducerConfig(
                transactional_id=self._name, transaction_timeout_ms=TRANSACTION_TIMEOUT_MS
            )
            producer = self._producer = Producer(self._cluster, config)
            producer._core.has_owner = True
        while batch:
            txn = producer.transaction()
            refused: tuple[Written, RaftlogError] | None = None
            try:
                async with txn:
                    refused = await _send(producer, batch)
                    if refused is None:
                        finishing = producer._manager.finish(self._owner, _joined(batch), _nothing)
                        await asyncio.wait([finishing])
                    else:
                        await txn.abort()
            except CommitInDoubt:
                await wait_for_outcome(txn, self._owner.group)
            except RaftlogError as error:
                lost = _lost_in(error)
                if lost is None:
                    raise
                batch[:] = _without(batch, lost)
                continue
            if refused is None:
                for each in batch:
                    each.ended(None)
                return
            written, reason = refused
            written.outputs = await written.refit(reason)


async def wait_for_outcome(txn: Transaction, group: str) -> None:
    """Commit again until the outcome of the transaction is known."""
    while True:
        try:
            await txn.commit()
        except CommitInDoubt as error:
            log.warning("queue %s: %s", group, error)
        else:
            return


async def _send(producer: Producer, batch: list[Written]) -> tuple[Written, RaftlogError] | None:
    """Send all outputs. Returns the first one whose outputs can never be sent, and why."""
    for each in batch:
        try:
            for output in each.outputs:
                assert output.topic is not None, "an output of a queue has a topic"
                await producer.send(
                    output.topic,
                    output.value,
                    output.key,
                    output.headers,
                    output.partition,
                    output.timestamp_ms,
                )
        except RaftlogError as error:
            if error.retriable or error.abortable or error.fatal or isinstance(error, PermissionDenied):
                raise
            return each, error
    return None


def _joined(batch: Iterable[Written]) -> dict[int, FinishedTasks]:
    tasks: dict[int, Runs] = {}
    newest: dict[int, tuple[int, int]] = {}
    for each in batch:
        for partition, offsets in each.tasks.items():
            tasks.setdefault(partition, Runs()).update(offsets)
            last = offsets.end - 1, each.newest_term[partition]
            newest[partition] = max(newest.get(partition, last), last)
    return {each: FinishedTasks(offsets.packed(), newest[each][1]) for each, offsets in tasks.items()}


def _lost_in(error: BaseException | None) -> tuple[int, Runs] | None:
    """Partition and offsets of the tasks because of which a transaction has failed; None: there are none."""
    while error is not None:
        if isinstance(error, TaskLost) and "partition" in error.details:
            return error.details["partition"], Runs.unpack(error.details["offsets"])
        error = error.__cause__
    return None


def _without(batch: list[Written], lost: tuple[int, Runs]) -> list[Written]:
    """Those that have none of the lost tasks. The others are told."""
    partition, tasks = lost
    left = []
    for each in batch:
        if each.tasks.get(partition, Runs()).common(tasks):
            each.ended(TaskLost(f"a task of partition {partition} is somebody else's", offsets=[]))
        else:
            left.append(each)
    return left


def _nothing(*_: Any) -> None:
    """Nobody has to be told."""
