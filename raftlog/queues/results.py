"""Stores task results and looks them up from any process.

Results are kept for a day in the topic ``<queue>.results``, in the partition with the same number as the
task's. A process reads each partition once for all its lookups, starting shortly before the timestamp of the
oldest requested task. No record is written for a task that ends without a result. A lookup concludes that
there is no result once the task is finished and all results written until then have been read. If the task
may have ended so long ago that retention could have deleted a result, the lookup reports an expiry instead.

All groups of a topic share the result topic, and use the same key for the same task. A header says which
group wrote a result, and to which incarnation of the group's queue it belongs. Compaction would keep only one
result per key, so the topic is not compacted, unless it was created by release 1.0.
"""

import asyncio
import math
from collections import OrderedDict
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any, Final, NamedTuple

from raftlog.client.admin.methods import CALL_TIMEOUT_S
from raftlog.client.admin.topics import Admin
from raftlog.client.cluster.cluster_client import ClusterClient
from raftlog.client.cluster.metadata_cache import PartitionView, TopicView
from raftlog.client.consumer.aio_consumer import Consumer
from raftlog.client.consumer.offsets import OffsetFinder
from raftlog.client.work.dead_letters import exists, replication_factor_like
from raftlog.client.work.work import Output
from raftlog.config import DAY_MS, ConsumerConfig
from raftlog.errors import OffsetOutOfRange, RaftlogError, TaskCancelled, TaskFailed, UnknownTask
from raftlog.model.task_records import (
    CANCELLED,
    DONE,
    FAILED,
    QUEUE_HEADER,
    REASON_HEADER,
    RESULTS_SUFFIX,
    STATE_HEADER,
    TOKEN_HEADER,
    TOPIC_HEADER,
    result_key,
    result_label,
    token_of,
)
from raftlog.net.rpc_queues import FINISHED, TaskRow
from raftlog.net.rpc_records import OFFSET_EARLIEST, OFFSET_LATEST, READ_UNCOMMITTED
from raftlog.queues.task import TaskId
from raftlog.record.batch import iter_batches
from raftlog.record.codec import decode_batch
from raftlog.record.types import Record, TopicPartition
from raftlog.util.futures import resolve
from raftlog.util.names import name_with_suffix

EXPIRED: Final = b"expired"
"""The state of a task that ended long enough ago that retention may have deleted its result."""
UNKNOWN: Final = b"unknown"
"""The state of a finished task that has no result, although it may have failed."""
_CLOCK_SKEW_MARGINS_MS: Final = 5_000, 300_000, 2**63
"""How far before a task's timestamp to start searching for its result, to allow for clock skew. If the result
is not found with one margin, the next is tried.
"""
_CACHED_BYTES_MAX: Final = 32 << 20
_CACHED_OFFSETS_MAX: Final = 100_000
"""Maximum number of result offsets that a reader caches per partition."""
_PREFETCH_BYTES: Final = 4 << 20
_STATE_POLL_FIRST_S: Final = 0.1
_STATE_POLL_MAX_S: Final = 2.0
_STATE_POLL_WAIT_FRACTION: Final = 0.1
"""Slows down polling during a long wait for a result. The interval between polls of the task's state is this
fraction of the time waited so far.
"""
_RESULT_OVERHEAD_BYTES: Final = 200
"""The estimated memory that a cached result needs in addition to its value."""
_POLL_GROWTH: Final = 1.1
_RETRIED: Final = b"retried "
"""Precedes a task's key among the waiters of a reader, if the caller waits only for the task's successor."""
_POLL_S: Final = 0.1
_POLL_S_MAX: Final = 0.5
"""The longest poll timeout of the consumer that reads task results. The timeout grows to this value while no
caller asks for a new result.
"""


class QueueScope(NamedTuple):
    """The queue that an outcome belongs to: a group, and the life of its queue in the task's partition."""

    group: str
    life: int
    label: bytes
    """The value of the header that marks a result as belonging to this queue."""

    @classmethod
    def of(cls, group: str, life: int) -> QueueScope:
        """Return the scope of this group and life."""
        return cls(group, life, result_label(group, life))


class Result(NamedTuple):
    """The outcome of a task: its final state, its result value, and the reason if it failed."""

    state: bytes
    value: bytes | None
    reason: str
    token: str = ""

    @property
    def successor(self) -> str | None:
        """The id of the task that retries this task's dead letter, if there is one. See ``successors``."""
        return self.value.decode(errors="replace") if self.state == FAILED and self.value else None

    def get(self) -> bytes | None:
        """Return the result value.

        Raises:
            TaskFailed, TaskCancelled, UnknownTask: the task failed, was cancelled, or has no known outcome.
        """
        if self.state == FAILED:
            raise TaskFailed(f"the task failed permanently: {self.reason}", reason=self.reason)
        if self.state == CANCELLED:
            raise TaskCancelled("the task was cancelled")
        if self.state == EXPIRED:
            raise UnknownTask(
                "cannot return the task's result: the task has ended, but its result has expired",
                hint="increase retention_ms of the queue's result topic",
            )
        if self.state == UNKNOWN:
            raise UnknownTask(
                f"cannot return the task's result: the task has ended, but {self.reason}", hint=""
            )
        return self.value


class ResultTopic:
    """The topic that stores the results of one queue.

    Args:
        cluster: the cluster client.
        topic: the topic that holds the queue's tasks.
    """

    def __init__(self, cluster: ClusterClient, topic: TopicView) -> None:
        self.name: Final = name_with_suffix(topic.name, RESULTS_SUFFIX)
        self.source: Final = topic.name
        self._cluster = cluster
        self._topic = topic
        self._view: TopicView | None = None

    @property
    def is_known(self) -> bool:
        """Whether the result topic is already known to exist."""
        return self._view is not None

    async def exists(self) -> bool:
        """Return whether the result topic exists."""
        return self.is_known or await exists(self._cluster, self.name)

    async def create(self) -> None:
        """Create the result topic if it does not exist."""
        if self.is_known:
            return
        if not await exists(self._cluster, self.name):
            config = {
                "retention_ms": DAY_MS,
                "message_timestamp_type": "LogAppendTime",
            }
            count = len(self._topic.partitions)
            replicas = await replication_factor_like(self._cluster, [self._topic.name])
            await Admin(self._cluster).create_topic(
                self.name, count, replicas, config, exist_ok=True, timeout=CALL_TIMEOUT_S
            )
        self._view = await self._cluster.topic(self.name, timeout=CALL_TIMEOUT_S)

    def forget(self) -> None:
        """Forget that the topic exists, because it was deleted. The next :meth:`create` looks it up again."""
        self._view = None

    def partition_of(self, task: TaskId) -> int:
        """Return the partition of the result topic that holds this task's result."""
        assert self._view is not None, "create() must be called first"
        return task.partition % len(self._view.partitions)

    async def has_moved(self, task: TaskId, partition: int) -> bool:
        """Return whether the task's result now belongs in a different partition, because partitions were
        added.
        """
        if partition != task.partition:
            await self._cluster.metadata([self.name], timeout=CALL_TIMEOUT_S)
        await self.create()
        return self.partition_of(task) != partition

    def output(
        self, task: TaskId, scope: QueueScope, state: bytes, value: bytes | None, reason: str = ""
    ) -> Output:
        """Build the record that stores a task's result. :meth:`create` must have been called first."""
        headers = [(STATE_HEADER, state), (TOPIC_HEADER, self._topic.topic_id), (QUEUE_HEADER, scope.label)]
        if reason:
            headers.append((REASON_HEADER, reason.encode(errors="backslashreplace")))
        if task.token:
            headers.append((TOKEN_HEADER, task.token.encode()))
        # A None value would be a tombstone and delete the result.
        return Output(value or b"", key_of(task), self.name, tuple(headers), self.partition_of(task))

    def read(self, record: Record, scope: QueueScope) -> Result | None:
        """Parse a result record. Return None if it says nothing about the task's outcome in this queue.

        The state is UNKNOWN if the record belongs to another queue, but may have taken the place of this
        queue's result.
        """
        headers = dict(record.headers)
        if headers.get(TOPIC_HEADER) != self._topic.topic_id:  # a deleted task topic had the same name
            return None

        # All groups share the result topic. A record's label names its group and the *life* of the queue,
        # which is 0 or the time of its latest reset or creation. Records from below feature level 8 have no
        # label.
        label = headers.get(QUEUE_HEADER)
        if label is None or label != scope.label:
            # The record was written before the queue's current life began.
            if record.timestamp_ms < scope.life:
                return None
            if label is not None:
                _, _, labelled_group = label.partition(b":")
                if labelled_group != scope.group.encode():
                    # The record is of another group. That matters only if the topic is compacted, because the
                    # record may then have replaced this group's result.
                    return self._hidden_by_compaction()
                # The record is of our group, but of another life.
                return Result(UNKNOWN, None, "its worker received it before the queue was reset or deleted")

        # Nothing shows that the record belongs to another queue, so it is the task's result.
        reason = (headers.get(REASON_HEADER) or b"").decode(errors="replace")
        return Result(headers.get(STATE_HEADER) or DONE, record.value, reason, token_of(record.headers))

    def _hidden_by_compaction(self) -> Result | None:
        if self._view is None or "compact" not in self._view.config.get("cleanup_policy", ""):
            return None
        reason = (
            f"compaction of topic {self.name!r} may have replaced its result with that of another group; "
            "set the topic's cleanup_policy to 'delete'"
        )
        return Result(UNKNOWN, None, reason)


def key_of(task: TaskId) -> bytes:
    """Return the record key under which a task's result is stored."""
    return result_key(task.partition, task.offset)


class _Reader:
    """Reads one queue's results from one partition of the result topic, while any caller is waiting."""

    def __init__(self, cluster: ClusterClient, topic: ResultTopic, partition: int, scope: QueueScope) -> None:
        self._scope = scope
        self._cluster = cluster
        self._topic = topic
        self._topic_partition = TopicPartition(topic.name, partition)
        # Results expire, so the reader continues after those that retention has deleted.
        config = ConsumerConfig(
            assign=(self._topic_partition,), prefetch_bytes=_PREFETCH_BYTES, auto_offset_reset="earliest"
        )
        self._consumer = Consumer(cluster, (), config)

        self._cache: OrderedDict[bytes, Result] = OrderedDict()
        self._cached_bytes = 0
        self._offsets: OrderedDict[bytes, int] = OrderedDict()
        """The offset of each result by key, including results that were evicted from memory."""
        self.fallbacks: OrderedDict[bytes, Result] = OrderedDict()
        """The UNKNOWN outcome, by key, that applies if a finished task turns out to have no result."""

        self._earliest_read_ms: int | None = None
        """The earliest timestamp from which this reader reads the result topic. To find an older result, it
        has to seek back.
        """
        self._seek_to_ms: int | None = None
        """The timestamp to seek to before the next poll, or None if no seek is pending."""
        self._position = -1
        """The read position. All results between the last seek and this offset have been processed."""

        self._offset_waiters: list[tuple[int, asyncio.Future[None]]] = []
        """Pairs of an offset and a future that completes once the reader has reached that offset."""
        self._waiters_by_key: dict[bytes, list[asyncio.Future[Result]]] = {}
        self._run_task: asyncio.Task[None] | None = None
        self._poll_s = _POLL_S
        self._has_evicted_offsets = False

    def find(self, task: TaskId) -> asyncio.Future[Result]:
        """Return a future for the task's result."""
        future: asyncio.Future[Result] = asyncio.get_running_loop().create_future()
        key = key_of(task)
        self._poll_s = _POLL_S
        if key in self._cache:
            future.set_result(self._cache[key])
        elif key in self._offsets:
            self._cluster.spawn(self._fetch(self._offsets[key], future))
        else:
            self._waiters_by_key.setdefault(key, []).append(future)
            self._read_results_from(task.time_ms - _CLOCK_SKEW_MARGINS_MS[0])
        return future

    def _read_results_from(self, begin_ms: int, *, again: bool = False) -> None:
        """Make sure that all task results from timestamp ``begin_ms`` on will be read, and start reading if
        necessary.

        The consumer seeks back if ``begin_ms`` is earlier than any timestamp that it has started from before.
        ``again`` forces the seek.
        """
        begin_ms = max(begin_ms, 0)
        if again or self._earliest_read_ms is None or begin_ms < self._earliest_read_ms:
            if self._seek_to_ms is None:
                self._seek_to_ms = begin_ms
            else:
                self._seek_to_ms = min(begin_ms, self._seek_to_ms)
            if self._earliest_read_ms is None:
                self._earliest_read_ms = begin_ms
            else:
                self._earliest_read_ms = min(begin_ms, self._earliest_read_ms)
        if self._run_task is None:
            self._run_task = self._cluster.spawn(self._read())

    async def _fetch(self, offset: int, found: asyncio.Future[Result]) -> None:
        """Reread a result that was evicted from memory, and complete ``found`` with it."""
        result = Result(EXPIRED, None, "")
        frames = memoryview(b"")
        try:
            with suppress(OffsetOutOfRange):
                frames, _ = await OffsetFinder(self._cluster).read_at(await self._view(), offset, 1)
            for _, _, batch in iter_batches(frames):
                for record in decode_batch(batch, *self._topic_partition):
                    if record.offset == offset:
                        result = self._topic.read(record, self._scope) or result
        except RaftlogError as error:
            if not found.done():
                found.set_exception(error)
        else:
            resolve(found, result)

    async def _view(self) -> PartitionView:
        index = self._topic_partition.partition
        return await self._cluster.partition(self._topic.name, index, timeout=CALL_TIMEOUT_S)

    async def _read(self) -> None:
        """Read the result topic while any caller is waiting, and pass each result, or an error, to its
        waiters.
        """
        try:
            while self._waiters_by_key:
                # A caller sets ``_seek_to_ms`` if it needs older results than those read so far.
                seek_to_ms, self._seek_to_ms = self._seek_to_ms, None
                if seek_to_ms is not None:
                    self._position = -1
                    await self._consumer.seek_to_time(seek_to_ms, self._topic_partition)
                # The poll timeout grows while no caller asks for a new result.
                poll_s = self._poll_s
                self._poll_s = min(_POLL_GROWTH * poll_s, _POLL_S_MAX)
                for record in await self._consumer.poll(poll_s):
                    self._cache_result(record)

                self._position = await self._consumer.position(self._topic_partition)
                self._wake_offset_waiters()
                self._forget_finished_waiters()
        except RaftlogError as error:
            # The consumer's position is unknown after an error, so make the next caller seek again.
            self._earliest_read_ms = None
            waiting, self._waiters_by_key = self._waiters_by_key, {}
            for futures in waiting.values():
                for future in futures:
                    if not future.done():
                        future.set_exception(error)
        finally:
            self._run_task = None

    def _forget_finished_waiters(self) -> None:
        """Drop the keys for which no caller is waiting any more."""
        finished = [key for key, futures in self._waiters_by_key.items() if all(map(_is_done, futures))]
        for key in finished:
            del self._waiters_by_key[key]

    def _wake_offset_waiters(self) -> None:
        """Complete the futures that are waiting for an offset that the reader has now reached."""
        if self._seek_to_ms is None and self._offset_waiters:
            offset_waiters, self._offset_waiters = self._offset_waiters, []
            for end, passed in offset_waiters:
                if end > self._position:
                    self._offset_waiters.append((end, passed))
                elif not passed.done():
                    passed.set_result(None)

    async def search(self, task: TaskId, found: asyncio.Future[Result]) -> None:
        """Search for the result of a finished task, until it is found or is certain not to exist."""
        await self._read_to_end(found)
        for margin_ms in _CLOCK_SKEW_MARGINS_MS:
            # If offsets were evicted from the cache, the result may have been read already and must be read
            # again.
            again, self._has_evicted_offsets = self._has_evicted_offsets, False
            if found.done() or (not again and self._earliest_read_ms == 0):
                return
            self._read_results_from(task.time_ms - margin_ms, again=again)
            await self._read_to_end(found)

    async def latest_failure(self, task: TaskId, failure: Result) -> Result:
        """Return the result that names a failed task's successor, or ``failure`` if there is none so far."""
        key = key_of(task)
        if (cached := self._cache.get(key, failure)).successor:
            return cached

        future: asyncio.Future[Result] = asyncio.get_running_loop().create_future()
        self._waiters_by_key.setdefault(_RETRIED + key, []).append(future)
        self._read_results_from(task.time_ms - _CLOCK_SKEW_MARGINS_MS[0])
        try:
            await self._read_to_end(future)
            return future.result() if future.done() else failure
        finally:
            future.cancel()

    async def may_have_expired(self, ended_after_ms: int) -> bool:
        """Return whether retention may have deleted the result of a task that ended after this time."""
        config = (await self._cluster.topic(self._topic.name, timeout=CALL_TIMEOUT_S)).config
        # Use the topic's retention time, but at most one day (the default). A longer setting cannot be
        # trusted, because it may have been made after the result was already deleted.
        retention_ms = config.get("retention_ms")
        kept_ms = retention_ms if retention_ms is not None and 0 <= retention_ms < DAY_MS else DAY_MS
        is_recent = self._cluster.runtime.wall_ms() - ended_after_ms <= kept_ms
        if is_recent and config.get("retention_bytes") in (None, -1):
            return False

        finder = OffsetFinder(self._cluster)
        view = await self._view()
        # Find out whether the results topic still has a record from before the task ended. If it does, the
        # task's result cannot have been deleted, because retention deletes the oldest records first.
        first_newer = await finder.find(view, max(ended_after_ms - _CLOCK_SKEW_MARGINS_MS[1], 0))
        start = await finder.find(view, OFFSET_EARLIEST)
        return start > 0 and first_newer <= start

    async def _read_to_end(self, found: asyncio.Future[Result]) -> None:
        """Wait until ``found`` completes, or all results currently in the partition have been read.

        If a worker was killed while writing results, later results cannot be read until its transaction times
        out.
        """
        end = await OffsetFinder(self._cluster, READ_UNCOMMITTED).find(await self._view(), OFFSET_LATEST)
        passed: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._poll_s = _POLL_S
        self._offset_waiters.append((end, passed))
        self._wake_offset_waiters()
        either: list[asyncio.Future[Any]] = [found, passed]
        try:
            await asyncio.wait(either, return_when=asyncio.FIRST_COMPLETED)
        finally:
            passed.cancel()

    def _cache_result(self, record: Record) -> None:
        """Cache the result in a record of the result topic, and pass it to the callers that wait for it."""
        result = self._topic.read(record, self._scope)
        if result is None or record.key is None:
            return
        # The record belongs to another queue, but may have taken the place of this queue's result. It applies
        # only if no real result is found.
        if result.state == UNKNOWN:
            self.fallbacks[record.key] = result
            if len(self.fallbacks) > _CACHED_OFFSETS_MAX:
                self.fallbacks.popitem(last=False)
            return

        self._remember(record.key, record.offset, result)

        # A result with a successor names the task that retries this one. Some callers wait only for that,
        # under a prefixed key.
        keys = (record.key, _RETRIED + record.key) if result.successor else (record.key,)
        for key in keys:
            for future in self._waiters_by_key.pop(key, ()):
                resolve(future, result)

    def _remember(self, key: bytes, offset: int, result: Result) -> None:
        """Cache a result and its offset, and evict the oldest ones beyond the limits."""
        earlier = self._cache.pop(key, None)
        if earlier is not None:
            self._cached_bytes -= _size_of(earlier)
        self._cached_bytes += _size_of(result)
        self._cache[key] = result
        while self._cached_bytes > _CACHED_BYTES_MAX:
            _, oldest = self._cache.popitem(last=False)
            self._cached_bytes -= _size_of(oldest)

        # Offsets are kept for longer than results, so that an evicted result can be read again.
        self._offsets[key] = offset
        if len(self._offsets) > _CACHED_OFFSETS_MAX:
            self._offsets.popitem(last=False)
            self._has_evicted_offsets = True

    async def close(self) -> None:
        if self._run_task is not None:
            self._run_task.cancel()
        await self._consumer.close()


class Results:
    """Looks up the results of one queue's tasks.

    Args:
        cluster: the cluster client.
        topic: the result topic.
        state_of: queries the state of a task, and the queue that it currently belongs to.
    """

    def __init__(
        self,
        cluster: ClusterClient,
        topic: ResultTopic,
        state_of: Callable[[TaskId], Awaitable[tuple[TaskRow, QueueScope]]],
    ) -> None:
        self._cluster = cluster
        self._topic = topic
        self._state_of = state_of
        self._readers: dict[tuple[int, QueueScope], _Reader] = {}
        self._previous_task_had_no_result = False
        """True if the most recently looked-up task ended without a result.

        The next task may have no result either. Its state is therefore queried immediately, without first
        waiting for a result record.
        """

    async def get(
        self, task: TaskId, scope: QueueScope, *, ended: TaskRow | None = None, deadline: float = math.inf
    ) -> Result | None:
        """Wait for the task to end, and return its outcome. Return None if ``scope`` is outdated.

        Args:
            ended: the task's state, if the task is known to have finished.
            deadline: when to check the task's state for the last time, by the event loop's clock.

        Raises:
            UnknownTask: there is no such task.
            TimeoutError: the task was unfinished at the deadline.
        """
        await self._topic.create()
        partition = self._topic.partition_of(task)
        reader = self._readers.get((partition, scope))
        if reader is None:
            reader = self._readers[partition, scope] = _Reader(self._cluster, self._topic, partition, scope)

        result = await self._wait(reader, task, scope, finished_row=ended, deadline=deadline)
        if result is None:
            return None
        # An id with a token has no checksum, so a made-up token must not find the result of an ordinary task.
        # A task that has ended without a stored result has no token to compare.
        if (result.token or result.value or result.reason) and task.token not in (None, result.token):
            raise unknown_task(task, self._topic.source)
        if result.state != FAILED:
            return result
        # Every other outcome is final, but a failure may have been retried since it was read.
        return await reader.latest_failure(task, result)

    async def _wait(
        self, reader: _Reader, task: TaskId, scope: QueueScope, finished_row: TaskRow | None, deadline: float
    ) -> Result | None:
        """Wait for the task's result, and poll its state meanwhile in case it ends without one.

        ``finished_row`` is the task's state if it is already known to have finished. Return None if the queue
        is no longer the one that ``scope`` describes, as after a reset.
        """
        partition = self._topic.partition_of(task)
        found = reader.find(task)
        if found.done():
            self._previous_task_had_no_result = False
            return found.result()

        clock = asyncio.get_running_loop().time
        began = clock()
        # ``_previous_task_had_no_result`` is set if the previous task ended without a result. This one may
        # have none either, so query its state at once.
        pause = 0.0 if self._previous_task_had_no_result or finished_row else _STATE_POLL_FIRST_S
        unfinished_at_ms = task.time_ms  # The latest time at which the task is known to have been unfinished.
        try:
            while not await _completes_within(found, max(min(pause, deadline - clock()), 0.0)):
                asked_at_ms = self._cluster.runtime.wall_ms()
                row, current_scope = (finished_row, scope) if finished_row else await self._state_of(task)
                if current_scope != scope:
                    return None

                if row.state == FINISHED:
                    # The result must have been written by now, if there is one. Read until it is found, or is
                    # certain not to exist.
                    await reader.search(task, found)
                    # The result topic has gained partitions, so the result may be in another one.
                    if not found.done() and await self._topic.has_moved(task, partition):
                        return await self.get(task, scope, ended=row)
                    if found.done():  # The result may also have arrived during has_moved.
                        break
                    # There is no record. Either the task had no result, or retention has deleted it. The
                    # earliest time at which the task can have ended tells whether a deletion is possible.
                    self._previous_task_had_no_result = True
                    return await _outcome_without_record(
                        reader, task, row, max(unfinished_at_ms, row.ended_after_ms)
                    )

                if clock() >= deadline and not found.done():
                    raise TimeoutError
                unfinished_at_ms = asked_at_ms
                pause = _next_poll_interval_s(pause, waited_s=clock() - began)

            self._previous_task_had_no_result = False
            return found.result()
        finally:
            found.cancel()

    async def close(self) -> None:
        """Stop reading."""
        readers, self._readers = self._readers, {}
        for reader in readers.values():
            await reader.close()


def _next_poll_interval_s(previous_s: float, *, waited_s: float) -> float:
    """Double the interval between two queries of a task's state, up to a limit that grows with the wait."""
    limit_s = max(_STATE_POLL_MAX_S, _STATE_POLL_WAIT_FRACTION * waited_s)
    return min(max(2 * previous_s, _STATE_POLL_FIRST_S), limit_s)


def outcome_without_result(row: TaskRow) -> Result:
    """Return the outcome of a finished task for which no result was written."""
    if row.is_recorded:
        return Result(DONE, None, "")
    return Result(
        UNKNOWN,
        None,
        'its outcome was not recorded, because of results="none", or because the queue has skipped it after '
        "a reset or the removal of its record",
    )


async def _outcome_without_record(reader: _Reader, task: TaskId, row: TaskRow, ended_after_ms: int) -> Result:
    """Return the outcome of a finished task whose result retention has deleted, or that never had one."""
    if await reader.may_have_expired(ended_after_ms):
        return Result(EXPIRED, None, "")
    return reader.fallbacks.get(key_of(task)) or outcome_without_result(row)


async def _completes_within(future: asyncio.Future[Any], seconds: float) -> bool:
    await asyncio.wait([future], timeout=seconds)
    return future.done()


def _is_done(future: asyncio.Future[Any]) -> bool:
    return future.done()


def _size_of(result: Result) -> int:
    return len(result.value or b"") + _RESULT_OVERHEAD_BYTES


def unknown_task(task: TaskId, topic: str) -> UnknownTask:
    """Build the error for an id that does not match any task."""
    return UnknownTask(f"task {str(task)!r} does not exist in topic {topic!r}, or has been deleted")
