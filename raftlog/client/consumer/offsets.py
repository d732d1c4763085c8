"""Offset lookups (earliest, latest or by time), and validation of the offsets and partitions that users
pass.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping, Sequence, Set
from datetime import UTC, datetime, timedelta
from math import inf
from typing import Any, Final, TypeAlias

from raftlog.client.cluster.arguments import is_offset
from raftlog.client.cluster.cluster_client import ClusterClient
from raftlog.client.cluster.metadata_cache import PartitionView
from raftlog.client.cluster.outages import inherits_deadline
from raftlog.client.cluster.retry import BACKOFF, has_time_to_retry, is_retriable, retry
from raftlog.errors import ConfigError, CorruptBatch, NotLeader, RaftlogError, UnknownReplica
from raftlog.net.connection import RpcConnection
from raftlog.net.rpc_groups import GroupOffset
from raftlog.net.rpc_records import (
    OFFSET_EARLIEST,
    OFFSET_LATEST,
    READ_COMMITTED,
    READ_UNCOMMITTED,
    FetchPartition,
    FetchRequest,
    ListOffsetsRequest,
    OffsetAnswer,
    OffsetQuery,
)
from raftlog.record.batch import iter_batches
from raftlog.record.types import TopicPartition
from raftlog.util.units import LIKELY_MS_MIN, timestamp_unit_warning

log = logging.getLogger("raftlog.client")

PartitionName: TypeAlias = TopicPartition | tuple[str, int]
PartitionNames: TypeAlias = PartitionName | Collection[PartitionName]
"""One argument of a method that takes any number of partitions: a single partition, or a collection of
them.
"""
Offset: TypeAlias = int | tuple[int, str]
"""An offset to commit (that of the next record to read), either alone or as an (offset, metadata) pair."""

LookupResults: TypeAlias = dict[PartitionView, int | RaftlogError]
"""The result of an offset lookup for each partition: the offset, or the error."""
Report: TypeAlias = Callable[[LookupResults], Awaitable[None]]

LOOKUP_TIMEOUT_S: Final = 30.0
LEADER_WAIT_S: Final = 2.0
"""How long :meth:`OffsetFinder.find_available` waits for a partition to get a leader."""
RESETS: Final = {"earliest": OFFSET_EARLIEST, "latest": OFFSET_LATEST, "none": None}
ISOLATIONS: Final = {"read_committed": READ_COMMITTED, "read_uncommitted": READ_UNCOMMITTED}
UNKNOWN_TERM: Final = -1
_READ_BYTES: Final = 1 << 20
_TIME_MAX: Final = 2**63 - 1
_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)

# The timeout of a request whose deadline has already passed. It is still sent once.
_TIMEOUT_MIN_S: Final = 0.001


class OffsetFinder:
    """Looks up offsets at the partitions' leaders.

    Args:
        cluster: The client on whose event loop the lookups run.
        isolation: With READ_COMMITTED, a partition ends where its first open transaction begins.
        timeout: The timeout of one lookup, in seconds.
    """

    def __init__(
        self, cluster: ClusterClient, isolation: int = READ_COMMITTED, timeout: float = LOOKUP_TIMEOUT_S
    ) -> None:
        self._cluster = cluster
        self._isolation = isolation
        self._timeout = timeout

    async def find(self, view: PartitionView, timestamp_ms: int) -> int:
        """Look up the offset for a time in one partition. See :meth:`find_each`."""
        return (await self.find_each([view], timestamp_ms))[0]

    @inherits_deadline
    async def find_each(
        self,
        views: Sequence[PartitionView],
        timestamp_ms: int,
        responses: dict[PartitionView, OffsetAnswer] | None = None,
    ) -> list[int]:
        """Return the offset that each partition's leader reports for a time.

        The offset is at or before the first record at or after that time.

        Args:
            views: The partitions.
            timestamp_ms: Milliseconds since the epoch, or OFFSET_EARLIEST or OFFSET_LATEST.
            responses: If given, receives the leaders' complete responses.

        Raises:
            RaftlogError: A partition's lookup failed. This is the error of its last attempt before the
                timeout.
        """
        results = await self.find_all(views, timestamp_ms, responses=responses)
        offsets = []
        for view in views:
            offset = results[view]
            if isinstance(offset, RaftlogError):
                raise offset
            offsets.append(offset)
        return offsets

    async def find_available(
        self, views: Iterable[PartitionView], timestamp_ms: int
    ) -> dict[PartitionView, OffsetAnswer]:
        """Return the leaders' responses to a lookup, and omit the partitions that are unavailable.

        This is for displays, which should show what is known during an outage instead of waiting for its end.

        Raises:
            RaftlogError: A lookup failed for another reason than an outage.
        """
        responses: dict[PartitionView, OffsetAnswer] = {}
        results = await self.find_all(views, timestamp_ms, responses=responses, leader_wait_s=LEADER_WAIT_S)
        for result in results.values():
            if isinstance(result, RaftlogError) and not is_retriable(result):
                raise result
        return responses

    async def find_all(
        self,
        views: Iterable[PartitionView],
        timestamp_ms: int,
        report: Report | None = None,
        responses: dict[PartitionView, OffsetAnswer] | None = None,
        *,
        leader_wait_s: float = inf,
    ) -> LookupResults:
        """Look up offsets like :meth:`find_each`, but return each partition's error instead of raising it.

        Args:
            report: If given, also receives each result once, as soon as it arrives. It must not raise.
            responses: See :meth:`find_each`.
            leader_wait_s: How long to wait for a partition's leader, if that is less than the timeout.
        """
        results: LookupResults = {}

        async def collect(new_results: LookupResults) -> None:
            results.update(new_results)
            if report is not None:
                await report(new_results)

        async with asyncio.TaskGroup() as tasks:
            lookup = _Lookup(
                self._cluster,
                isolation=self._isolation,
                timestamp_ms=timestamp_ms,
                timeout=self._timeout,
                tasks=tasks,
                report=collect,
                responses={} if responses is None else responses,
                leader_wait_s=min(leader_wait_s, self._timeout),
            )
            await lookup.query_leaders(list(dict.fromkeys(views)))
        return results

    async def find_each_by_time(self, views: Sequence[PartitionView], timestamp_ms: int) -> list[int]:
        """Return the offset of the first record at or after a time in each partition, or the end if there is
        none.

        Raises:
            RaftlogError: A partition's lookup failed, as in :meth:`find_each`.
        """
        if timestamp_ms > _TIME_MAX:
            return await self.find_each(views, OFFSET_LATEST)

        if timestamp_ms >= 0:
            return await self.find_each(views, timestamp_ms)

        # Brokers interpret negative timestamps as sentinels such as OFFSET_EARLIEST, so scan from the
        # beginning instead. Few logs start with even older records, so the first record usually matches.
        starts = await self.find_each(views, OFFSET_EARLIEST)
        return await asyncio.gather(
            *(
                self._scan_for_timestamp(view, start, timestamp_ms)
                for view, start in zip(views, starts, strict=True)
            )
        )

    async def _scan_for_timestamp(self, view: PartitionView, offset: int, timestamp_ms: int) -> int:
        """Scan forward from ``offset``, and return the offset of the first record at or after the time."""
        from raftlog.record.codec import decode_batch

        while True:
            chunk, _ = await self.read_at(view, offset)
            end = offset
            for _, header, batch in iter_batches(chunk):
                end = max(end, header.next_offset)
                if header.is_control or header.max_timestamp < timestamp_ms:
                    continue
                try:
                    records = decode_batch(batch, view.topic, view.index, check=False)
                except CorruptBatch:  # the consumer will raise this error when it reads the batch
                    return max(header.base_offset, offset)
                for record in records:
                    if record.offset >= offset and record.timestamp_ms >= timestamp_ms:
                        return record.offset

            if end == offset:  # The fetch returned nothing new, so this is the end of the log.
                return offset
            offset = end

    @inherits_deadline
    async def read_at(
        self, view: PartitionView, offset: int, bytes_max: int = _READ_BYTES
    ) -> tuple[memoryview, list[tuple[int, int, int]]]:
        """Fetch once from ``offset``, without a long poll, and return the data and its aborted transactions.

        The data is empty at the end of the log. The first batch is returned even if it exceeds ``bytes_max``.
        """
        loop = asyncio.get_running_loop()
        deadline = loop.time() + self._timeout
        wanted = FetchPartition(
            view.topic_id, view.index, offset, last_term=UNKNOWN_TERM, bytes_max=bytes_max
        )
        request = FetchRequest(wait_ms=0, bytes_max=bytes_max, partitions=[wanted], isolation=self._isolation)

        async def attempt() -> tuple[memoryview, list[tuple[int, int, int]]]:
            timeout_s = max(deadline - loop.time(), _TIMEOUT_MIN_S)
            response, payload = await self._cluster.call_leader(view, request, timeout=timeout_s)
            row = response.partitions[0]
            if row.error is not None:
                raise self._cluster.error_from(row.error)
            return payload[: row.length], row.aborted

        return await retry(attempt, random=self._cluster.runtime.random, deadline=deadline)


class _Lookup:
    """One offset lookup, which sends one request per leader and retries the partitions that fail.

    Args:
        cluster, isolation, timestamp_ms, timeout: See :class:`OffsetFinder`.
        tasks: The task group for the requests. The lookup is complete when all of its tasks are.
        report: Receives the results as they arrive.
        responses, leader_wait_s: See :meth:`OffsetFinder.find_all`.
    """

    def __init__(
        self,
        cluster: ClusterClient,
        isolation: int,
        timestamp_ms: int,
        timeout: float,
        tasks: asyncio.TaskGroup,
        report: Report,
        responses: dict[PartitionView, OffsetAnswer],
        leader_wait_s: float,
    ) -> None:
        self._cluster = cluster
        self._isolation = isolation
        self._timestamp_ms = timestamp_ms
        self._leader_wait_s = leader_wait_s
        self._tasks = tasks
        self._report = report
        self._responses = responses
        self._loop = asyncio.get_running_loop()
        self._deadline = self._loop.time() + timeout
        self._leader_deadline = self._loop.time() + leader_wait_s

    async def query_leaders(self, views: Iterable[PartitionView], attempt: int = 1) -> None:
        """Query the connected leaders now, and each other leader as soon as it is found."""
        by_leader: dict[RpcConnection, list[PartitionView]] = {}
        leader_searches: dict[asyncio.Future[RpcConnection], PartitionView] = {}
        for view in views:
            leader = None if view.deleted else self._cluster.route(view)
            if leader is None:
                leader_searches[self._cluster.seek_leader(view)] = view
            else:
                by_leader.setdefault(leader, []).append(view)

        for leader, its_partitions in by_leader.items():
            self._tasks.create_task(self._query_leader(leader, its_partitions, attempt))

        try:
            await self._query_leaders_as_found(leader_searches, attempt)
        finally:
            for future in leader_searches:
                future.cancel()

    async def _query_leaders_as_found(
        self, leader_searches: dict[asyncio.Future[RpcConnection], PartitionView], attempt: int
    ) -> None:
        """Remove each search as it ends, and query the leader that it has found or report its error."""
        while leader_searches:
            left_s = max(self._leader_deadline - self._loop.time(), 0)
            done, _ = await asyncio.wait(leader_searches, timeout=left_s, return_when=asyncio.FIRST_COMPLETED)
            if not done:
                views = leader_searches.values()
                await self._report(
                    {view: self._cluster.no_leader(view, self._leader_wait_s) for view in views}
                )
                return

            with_leader = []
            failed: LookupResults = {}
            for future in [search for search in leader_searches if search in done]:
                view = leader_searches.pop(future)
                error = future.exception()
                if isinstance(error, RaftlogError):
                    failed[view] = error
                else:
                    with_leader.append(view)

            if with_leader:
                self._tasks.create_task(self.query_leaders(with_leader, attempt))
            if failed:
                await self._report(failed)

    async def _query_leader(self, leader: RpcConnection, views: list[PartitionView], attempt: int) -> None:
        """Query one leader, report the final results, and retry the other partitions after a backoff."""
        queries = [OffsetQuery(view.topic_id, view.index, self._timestamp_ms) for view in views]
        request = ListOffsetsRequest(queries, self._isolation)
        timeout_s = max(self._deadline - self._loop.time(), _TIMEOUT_MIN_S)

        results: LookupResults = {}
        errors: dict[PartitionView, RaftlogError] = {}
        try:
            response, _ = await self._cluster.call(leader, request, timeout=timeout_s)
        except RaftlogError as error:
            errors = dict.fromkeys(views, error)
        else:
            for view, answer in zip(views, response.answers, strict=True):
                if answer.error is None:
                    results[view] = answer.offset
                    self._responses[view] = answer
                else:
                    errors[view] = self._cluster.error_from(answer.error)

        delay = BACKOFF.delay(attempt, self._cluster.runtime.random)
        is_out_of_time = not has_time_to_retry(delay, self._deadline - self._loop.time())
        to_retry = []
        for view, failure in errors.items():
            if isinstance(failure, (NotLeader, UnknownReplica)):
                self._cluster.note_not_leader(view, leader, failure)
            if is_out_of_time or not is_retriable(failure):
                results[view] = failure
            else:
                to_retry.append(view)

        if results:
            await self._report(results)
        if to_retry:
            await asyncio.sleep(delay)
            await self.query_leaders(to_retry, attempt + 1)


def check_timeout[T](given: T, name: str = "timeout") -> T:
    """Return the argument if it is a number of seconds or None; otherwise raise ConfigError."""
    if given is None:
        return given
    is_number = isinstance(given, (int, float)) and not isinstance(given, bool)
    if not is_number or given != given:  # Only NaN differs from itself.
        raise ConfigError(f"{name} must be a number of seconds, got {given!r}")
    return given


def check_count(given: int, name: str = "max_records") -> int:
    """Return the argument if it is a positive integer, and raise ConfigError otherwise."""
    if isinstance(given, bool) or not isinstance(given, int) or given < 1:
        raise ConfigError(f"{name} must be a positive integer, got {given!r}")
    return given


def stops_at_end(until: object) -> bool:
    """Return whether ``until`` is "end". Raise ConfigError if it is neither "end" nor None."""
    if until not in (None, "end"):
        raise ConfigError(f"until must be 'end' or None, got {until!r}")
    return until is not None


def to_topic_partition(given: object) -> TopicPartition:
    """Convert a user's (topic, number) pair to a TopicPartition. Raise ConfigError for anything else."""
    if isinstance(given, (tuple, list)) and len(given) == 2:
        topic, number = given
        if isinstance(topic, str) and hasattr(number, "__index__"):
            return TopicPartition(topic, number)
    raise ConfigError(f"a partition must be a (topic, number) pair, got {given!r}")


def to_topic_partitions(given: Sequence[PartitionNames]) -> list[TopicPartition]:
    """Convert partitions that were passed as separate arguments, or in one list as in Kafka's clients."""
    places: Collection[Any] = given
    if len(given) == 1 and isinstance(given[0], (list, tuple, Set)):
        inner = given[0]
        if not any(isinstance(item, str) for item in inner):  # Otherwise it is a single (topic, number) pair.
            places = inner
    return [to_topic_partition(place) for place in places]


def checked_offsets(given: object) -> dict[TopicPartition, Offset]:
    """Validate a user's mapping of partitions to offsets. Raise ConfigError if it has the wrong form."""
    if not isinstance(given, Mapping):
        raise ConfigError(f"offsets must be a mapping {{(topic, partition): offset}}, got {given!r}")
    return {to_topic_partition(place): offset for place, offset in given.items()}


def to_ms(when: int | datetime) -> int:
    """Convert a time to milliseconds since the epoch.

    Raises:
        ConfigError: ``when`` is a datetime without a timezone, or is neither a datetime nor an integer.
    """
    if isinstance(when, datetime):
        if when.tzinfo is None:
            raise ConfigError(f"{when!r} has no timezone: give it one, such as tzinfo=UTC")
        return (when - _EPOCH) // timedelta(milliseconds=1)

    if isinstance(when, bool) or not isinstance(when, int):
        raise ConfigError(
            f"a time must be milliseconds since the epoch or a datetime with a timezone, got {when!r}"
        )

    warning = timestamp_unit_warning(when)
    if warning:
        log.warning("the time %s", warning)
    elif 0 < when < LIKELY_MS_MIN:
        log.warning(
            "%d is treated as a time in 1970, not as an offset: pass offsets as a mapping by partition", when
        )
    return when


def to_certain_ms(when: int | datetime) -> int:
    """Convert the time of a reset or a deletion like :func:`to_ms`, but reject a number that looks like an
    offset or like a time in another unit.
    """
    if type(when) is int:
        hint = "pass the time as a date with its zone, or offsets by partition"
        if problem := timestamp_unit_warning(when):
            raise ConfigError(f"the time {problem}", hint=hint)
        if 0 < when < LIKELY_MS_MIN:
            raise ConfigError(f"{when} looks like an offset, but would be read as a time in 1970", hint=hint)
    return to_ms(when)


def row_of(view: PartitionView, offset: Offset, term: int = UNKNOWN_TERM) -> GroupOffset:
    """Convert an offset to commit into a row of the commit request.

    Raises:
        ConfigError: The offset or its metadata is invalid.
    """
    number, metadata = offset if isinstance(offset, tuple) else (offset, "")
    if not is_offset(number) or not isinstance(metadata, str):
        raise ConfigError(
            "an offset to commit must be an integer from 0 to 2^63 - 1, or a pair of such an integer and "
            f"a string, got {offset!r}"
        )
    return GroupOffset(view.topic_id, view.index, offset=number, leader_epoch=term, metadata=metadata)
