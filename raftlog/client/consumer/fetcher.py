"""Prefetches records, with long polls to the leaders of all partitions that have room in their buffers.

The leader remembers which partitions were requested (see ``fetch_session``). A partition that needs fetching
while a long poll is already waiting, for example after a seek, is requested immediately. Every change to a
partition marks it, and only marked partitions are examined, so idle ones cost nothing. Everything here runs
on the event loop, in callbacks. ``prefetch_budget`` decides how much room a partition has.

If a response is overdue, the client refreshes the partitions' leaders. Partitions with a new leader are
fetched from that leader, and the old leader's response is ignored. The producer does the same
(``producer.sender``).
"""

import asyncio
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Sequence
from functools import partial
from heapq import heappop, heappush
from itertools import count
from typing import Any, Final

from raftlog.client.cluster.cluster_client import OVERDUE_RESPONSE_S, WATCH_S, ClusterClient
from raftlog.client.cluster.metadata_cache import NO_LEADER, PartitionView
from raftlog.client.cluster.retry import BACKOFF, is_retriable
from raftlog.client.consumer.assigned_partition import (
    COMMITTED,
    LATEST_AND_COMMIT,
    AssignedPartition,
    FetchBuffer,
    end_offset_and_term_of,
)
from raftlog.client.consumer.fetch_session import FetchInFlight, FetchSession, PendingFetch
from raftlog.client.consumer.missed_tombstones import TombstoneWatch
from raftlog.client.consumer.offsets import ISOLATIONS, RESETS, LookupResults, OffsetFinder
from raftlog.client.consumer.prefetch_budget import PrefetchBudget
from raftlog.config import ConsumerConfig
from raftlog.errors import (
    ConnectionLost,
    NotLeader,
    OffsetOutOfRange,
    PermissionDenied,
    RaftlogError,
    StaleMember,
    UnknownReplica,
    UnknownTopic,
)
from raftlog.net.connection import RpcConnection
from raftlog.net.rpc_groups import GroupOffset
from raftlog.net.rpc_records import (
    OFFSET_EARLIEST,
    OFFSET_LATEST,
    READ_COMMITTED,
    FetchedPartition,
    FetchResponse,
)

DENIED_BACKOFF_S: Final = 1.0
"""The backoff before fetching a partition again after read permission was denied."""
_FetchFuture = asyncio.Future[tuple[FetchResponse, memoryview]]
_Lookups = list[tuple[AssignedPartition, FetchBuffer]]
CommittedOffsets = Callable[[Sequence[PartitionView]], Awaitable[dict[PartitionView, GroupOffset]]]
"""A function that returns the group's committed offsets, omitting partitions that have none."""
Commit = Callable[[list[GroupOffset]], Awaitable[None]]
"""A function that commits offsets for the consumer's group."""

# A response that arrives within this share of ``fetch_wait_ms`` has not waited for new records.
_EARLY_RESPONSE_SHARE: Final = 0.5


class Fetcher:
    """Keeps the buffers of the assigned partitions filled.

    Args:
        cluster: The client on whose event loop the fetcher runs.
        loop: The client's event loop.
        config: The consumer's settings.
        arrived: Called when there is something new for the consumer: records, an error, or a position.
        call_soon: The loop's ``call_soon``, or ``call_soon_threadsafe`` if another thread uses the consumer.
        committed: Looks up the group's committed offsets. It is None if the consumer has no group.
        commit: Commits the starting offsets that a LATEST_AND_COMMIT lookup has found.
        tombstones: Finds out whether the reader has missed tombstones. With None, that is not checked.
    """

    def __init__(
        self,
        cluster: ClusterClient,
        loop: asyncio.AbstractEventLoop,
        config: ConsumerConfig,
        arrived: Callable[[], None],
        call_soon: Callable[..., Any],
        committed: CommittedOffsets | None = None,
        commit: Commit | None = None,
        tombstones: TombstoneWatch | None = None,
    ) -> None:
        self._cluster = cluster
        self._loop = loop
        self._config = config
        self._on_arrival = arrived
        self._call_soon = call_soon
        self._look_up_committed = committed
        self._commit = commit
        self._tombstones = tombstones
        self._isolation = ISOLATIONS[config.isolation]
        self.offsets = OffsetFinder(cluster, self._isolation)

        self.partitions_at_start: dict[str, int] = {}
        """The number of partitions of each topic when the consumer started. A group reads partitions that
        were added later from their beginning.
        """
        self.partitions_to_reexamine: dict[AssignedPartition, None] = {}
        """The partitions that the fetcher has to re-examine. Any thread may add to them, but only the loop
        removes them.
        """
        self.updated_partitions: dict[AssignedPartition, None] = {}
        """The partitions with new records, an error or a position for the consumer. The consumer removes
        them.
        """

        self._latest_assignment: dict[AssignedPartition, None] = {}
        """The partitions that were most recently passed to :meth:`assign`, possibly by another thread."""
        self._partitions: dict[AssignedPartition, None] = {}
        """The assigned partitions as the event loop last saw them."""
        self._by_view: dict[PartitionView, AssignedPartition] = {}
        self._pending_fetches: dict[AssignedPartition, PendingFetch] = {}
        self._sessions: dict[RpcConnection, FetchSession] = {}
        self._budget = PrefetchBudget(config)
        self._waiting_for_room: dict[AssignedPartition, None] = {}
        """The partitions that wait for other buffers to drain before more of their data is fetched."""

        self._backoff_heap: list[tuple[float, int, AssignedPartition]] = []
        """A heap of partitions in backoff, as (time to retry, tie-breaker, partition)."""
        self._backoff_tie_breakers = count()
        self._retry_denied_at: dict[AssignedPartition, float] = {}
        """The time at which to retry each partition for which read permission was denied."""
        self._timer: asyncio.TimerHandle | None = None
        self._timer_at = 0.0
        self._is_wakeup_scheduled = False

        self._leader_lookups: set[PartitionView] = set()
        self._tasks: set[asyncio.Task[None]] = set()
        self._stopped = False
        cluster.leader_change_callbacks[self._leave_old_leaders] = None

    def assign(self, partitions: Iterable[AssignedPartition]) -> None:
        """Fetch exactly these partitions from now on. Thread-safe."""
        self._latest_assignment = dict.fromkeys(partitions)
        self.wake()

    def wake(self) -> None:
        """Schedule a check of the partitions that have changed. Thread-safe."""
        if not self._is_wakeup_scheduled:
            self._is_wakeup_scheduled = True
            self.schedule()

    def schedule(self) -> None:
        """Schedule a check of the changed partitions, even if one appears to be scheduled already.

        The consumer calls this before it waits, because an interrupted :meth:`wake` may have set
        ``_is_wakeup_scheduled`` without scheduling anything.
        """
        if not self._stopped:
            self._call_soon(self._send_due_fetches)

    def stop(self) -> None:
        """Stop fetching."""
        self._stopped = True
        self._cluster.leader_change_callbacks.pop(self._leave_old_leaders, None)
        if self._timer is not None:
            self._timer.cancel()
        for task in self._tasks:
            task.cancel()
        for session in self._sessions.values():
            session.end()

    # -- which partitions are due ----------------------------------------------------------------------------

    def _send_due_fetches(self) -> None:
        """Send fetch requests for all partitions that need data."""
        self._is_wakeup_scheduled = False
        if self._stopped:
            return

        # ``assign`` replaces the dict, possibly from another thread, so a different object means a new
        # assignment.
        if self._partitions is not self._latest_assignment:
            self._adopt_assignment()

        now = self._loop.time()
        # Partitions whose backoff has ended are examined again.
        while self._backoff_heap and self._next_retry_at() <= now:
            _, _, partition = heappop(self._backoff_heap)
            self.partitions_to_reexamine[partition] = None
        if self.partitions_to_reexamine:
            self._add_to_sessions(self._select_partitions_to_fetch(now))

        for session in self._sessions.values():
            if session.needs_request:
                self._send_request(session, now)
        if self._backoff_heap:
            self._set_backoff_timer()

    def _adopt_assignment(self) -> None:
        """Adopt the latest assignment, and mark the added and removed partitions as changed."""
        previous = self._partitions
        self._partitions = self._latest_assignment
        self.partitions_to_reexamine.update(
            dict.fromkeys(partition for partition in previous if partition not in self._partitions)
        )
        self.partitions_to_reexamine.update(
            dict.fromkeys(partition for partition in self._partitions if partition not in previous)
        )
        self._by_view = {partition.view: partition for partition in self._partitions}
        self._budget.assign(self._partitions)

    def _select_partitions_to_fetch(self, now: float) -> list[AssignedPartition]:
        """Examine the changed partitions, and return those that should be fetched now."""
        candidates = dict(self.partitions_to_reexamine)
        for partition in candidates:
            # Remove it first, so that a concurrent change is not lost.
            self.partitions_to_reexamine.pop(partition, None)

        has_room, share_bytes = self._budget.update(candidates, self._pending_fetches)
        if has_room and self._waiting_for_room:
            candidates |= self._waiting_for_room
            self._waiting_for_room = {}

        due: list[AssignedPartition] = []
        without_start: _Lookups = []
        for partition in candidates:
            buffer = partition.buffer
            if not self._may_request(partition, buffer, now):
                continue
            if buffer.start is None:
                without_start.append((partition, buffer))  # even if paused: the user may call position()
            elif partition.paused:
                continue
            elif buffer.buffered == 0 or (has_room and buffer.buffered < share_bytes):
                # An empty buffer is always refilled, so that full buffers elsewhere cannot starve it.
                due.append(partition)
            elif buffer.buffered < share_bytes:
                self._waiting_for_room[partition] = None

        if without_start:
            self._look_up_start_offsets(without_start)
        return due

    def _may_request(self, partition: AssignedPartition, buffer: FetchBuffer, now: float) -> bool:
        """Return whether the partition is assigned, and has no fetch pending, no error and no backoff.

        A pending fetch that a seek or a rebalance has made stale is cancelled.
        """
        is_assigned = partition in self._partitions
        pending = self._pending_fetches.get(partition)
        if pending is not None:
            # A seek replaces the partition's buffer, so a fetch for another buffer is stale.
            if pending.buffer is buffer and is_assigned:
                return False
            self._cancel_fetch(pending)

        if not is_assigned:
            self._retry_denied_at.pop(partition, None)
            return False
        if buffer.error is not None or buffer.backoff_until > now:
            return False

        # After read permission was denied, the partition has a second backoff. That one is kept outside the
        # buffer, because raising the error to the user replaces the buffer. Apply what is left of it to this
        # buffer.
        if partition in self._retry_denied_at:
            backoff_left_s = self._retry_denied_at[partition] - now
            if backoff_left_s > 0:
                self._delay(partition, buffer, backoff_left_s)
                return False
            del self._retry_denied_at[partition]
        return True

    def _delay(self, partition: AssignedPartition, buffer: FetchBuffer, seconds: float) -> None:
        """Postpone the partition's next fetch by ``seconds``."""
        buffer.backoff_until = self._loop.time() + seconds
        heappush(self._backoff_heap, (buffer.backoff_until, next(self._backoff_tie_breakers), partition))

    def _next_retry_at(self) -> float:
        """Return the time at which the earliest backoff ends."""
        retry_at, _, _ = self._backoff_heap[0]
        return retry_at

    def _set_backoff_timer(self) -> None:
        when = self._next_retry_at()
        if self._timer is not None:
            if self._timer_at == when:
                return
            self._timer.cancel()
        self._timer = self._loop.call_at(when, self._delay_is_over)
        self._timer_at = when

    def _delay_is_over(self) -> None:
        self._timer = None
        self._send_due_fetches()

    # -- requests --------------------------------------------------------------------------------------------

    def _add_to_sessions(self, partitions: list[AssignedPartition]) -> None:
        for partition in partitions:
            connection = self._cluster.route(partition.view)
            if connection is None:
                self._find_leader(partition.view)
                continue
            session = self._sessions.get(connection) or self._begin_session(connection)
            bytes_max = self._budget.reserve(partition)
            self._pending_fetches[partition] = session.ask(partition, partition.buffer, bytes_max)

    def _begin_session(self, connection: RpcConnection) -> FetchSession:
        closed_connections = [known for known in self._sessions if known.closed]
        for old in closed_connections:
            del self._sessions[old]
        number = next(self._cluster.fetch_sessions)
        session = self._sessions[connection] = FetchSession(connection, number, self._config, self._isolation)
        return session

    def _cancel_fetch(self, pending: PendingFetch) -> None:
        """Cancel a pending partition fetch, so that its response is ignored."""
        pending.session.forget(pending)
        del self._pending_fetches[pending.partition]

    def _send_request(self, session: FetchSession, now: float) -> None:
        flight, future = session.send(now)
        self._set_overdue_timer(flight, now + self._config.fetch_wait_ms / 1000 + OVERDUE_RESPONSE_S)
        future.add_done_callback(partial(self._on_fetch_done, flight))

    def _set_overdue_timer(self, flight: FetchInFlight, when: float) -> None:
        flight.timer = self._loop.call_at(min(when, flight.deadline), self._response_overdue, flight)

    def _response_overdue(self, flight: FetchInFlight) -> None:
        """Handle an overdue response: refresh the partitions' leaders, or close the connection after the
        timeout.
        """
        now = self._loop.time()
        session = flight.session
        if now >= flight.deadline:
            session.connection.close()
            return

        self._set_overdue_timer(flight, now + WATCH_S)
        if self._stopped:
            return
        self._leave_old_leaders(pending.partition.view for pending in list(session.pending.values()))
        topics = {pending.partition.view.topic for pending in session.pending.values()}
        if topics:
            self._cluster.refresh_soon(topics)

    def _leave_old_leaders(self, views: Iterable[PartitionView]) -> None:
        """Cancel the pending fetches of partitions whose leader has changed, so that the new leader is
        asked.
        """
        has_cancelled = False
        for view in views:
            partition = self._by_view.get(view)
            pending = None if partition is None else self._pending_fetches.get(partition)
            if pending is not None and view.leader not in (NO_LEADER, pending.session.broker_id):
                self._cancel_fetch(pending)
                self.partitions_to_reexamine[pending.partition] = None
                has_cancelled = True
        if has_cancelled:
            self.wake()

    def _find_leader(self, view: PartitionView) -> None:
        if view not in self._leader_lookups:
            self._leader_lookups.add(view)
            self._cluster.seek_leader(view).add_done_callback(partial(self._leader_found, view))

    def _leader_found(self, view: PartitionView, future: asyncio.Future[RpcConnection]) -> None:
        self._leader_lookups.discard(view)
        error = future.exception()
        partition = self._by_view.get(view)
        if self._stopped or partition is None:
            return
        if isinstance(error, Exception):
            self._store_error(partition, partition.buffer, error)
            self._on_arrival()
        else:
            self.partitions_to_reexamine[partition] = None
            self.wake()  # deferred, because many leaders may be found at the same time

    # -- answers ---------------------------------------------------------------------------------------------

    def _on_fetch_done(self, flight: FetchInFlight, future: _FetchFuture) -> None:
        """Handle the response to a fetch request, or its failure, and send the next requests."""
        if flight.timer is not None:
            flight.timer.cancel()
        session = flight.session
        session.in_flight -= 1
        error = ConnectionLost("cancelled") if future.cancelled() else future.exception()
        if self._stopped:
            return

        if error is None:
            response, payload = future.result()
            waited_s = self._loop.time() - flight.sent_at
            is_early = waited_s < _EARLY_RESPONSE_SHARE * self._config.fetch_wait_ms / 1000
            for pending, row, chunk in session.completed(response, payload):
                self._handle_partition_response(pending, row, chunk, is_early)
            has_news = bool(response.partitions)
        elif isinstance(error, RaftlogError):
            has_news = self._session_failed(session, error)
        else:
            raise error

        if has_news:
            self._on_arrival()
        self._send_due_fetches()

    def _session_failed(self, session: FetchSession, error: RaftlogError) -> bool:
        """End a failed session and fail or retry its pending fetches. Return whether there were any."""
        pending_fetches = list(session.pending.values())
        session.end()
        if self._sessions.get(session.connection) is session:
            del self._sessions[session.connection]
        for pending in pending_fetches:
            del self._pending_fetches[pending.partition]
            self._handle_fetch_error(pending, error)
        return bool(pending_fetches)

    def _handle_partition_response(
        self, pending: PendingFetch, row: FetchedPartition, chunk: memoryview, is_early: bool
    ) -> None:
        """Add the data that a fetch has returned for one partition to its buffer, or handle the partition's
        error.

        ``is_early`` is true if the broker responded without having waited for new records.
        """
        partition = pending.partition
        buffer = pending.buffer
        del self._pending_fetches[partition]
        self.partitions_to_reexamine[partition] = None

        if row.error is not None:
            self._handle_fetch_error(pending, self._cluster.error_from(row.error))
            return

        if row.tombstones is not None and self._fail_if_tombstones_missed(partition, buffer, row):
            return

        try:
            end = end_offset_and_term_of(chunk) if row.length else None
        except RaftlogError as error:
            self._store_error(partition, buffer, error)
            return

        end_offset, last_term = end or (buffer.fetch_offset, buffer.last_term)
        if end_offset > buffer.fetch_offset:
            buffer.fetch_offset = end_offset
            buffer.last_term = last_term
            buffer.fetched_bytes += len(chunk)
            buffer.chunks.append((chunk, row.aborted))
            buffer.failures = 0
            self.updated_partitions[partition] = None
        elif is_early:
            # The broker returned early without new records. Either its session cannot hold this many
            # partitions, the response had no room left, or the next log entry is not a batch. Back off to
            # avoid a busy loop.
            self._back_off(partition, buffer)

        readable_end = row.last_stable if self._isolation == READ_COMMITTED else row.committed
        self._budget.note_response(partition, buffer, readable_end)

    def _fail_if_tombstones_missed(
        self, partition: AssignedPartition, buffer: FetchBuffer, row: FetchedPartition
    ) -> bool:
        """Return whether compaction has removed tombstones that this consumer had not read.

        If so, the error is stored in the buffer, so that it is reported before any later record.
        """
        if self._tombstones is None:
            return False

        # At the first fetch of a new read, the reader has seen no value yet, so it needs none of the
        # tombstones that are already gone.
        is_new_read = buffer.is_new_read and buffer.fetch_offset == buffer.start
        missed = self._tombstones.check(partition.view, buffer.fetch_offset, row, is_new_read=is_new_read)
        if missed is not None:
            self._store_error(partition, buffer, missed)
        return missed is not None

    def _back_off(self, partition: AssignedPartition, buffer: FetchBuffer) -> None:
        buffer.failures += 1
        if buffer.failures > 1:  # The first retry is immediate.
            self._delay(partition, buffer, BACKOFF.delay(buffer.failures - 1, self._cluster.runtime.random))

    def _handle_fetch_error(self, pending: PendingFetch, error: RaftlogError) -> None:
        partition = pending.partition
        view = pending.partition.view
        connection = pending.session.connection
        self.partitions_to_reexamine[partition] = None
        if not is_retriable(error):
            self._store_error(partition, pending.buffer, error)
            return
        if isinstance(error, NotLeader):
            self._cluster.note_not_leader(view, connection, error)
        elif isinstance(error, UnknownReplica):
            view.deny(connection.peer.broker_id, view.term)
        self._back_off(partition, pending.buffer)

    def _store_error(self, partition: AssignedPartition, buffer: FetchBuffer, error: Exception) -> None:
        if isinstance(error, PermissionDenied):  # back off, because the program may keep polling
            self._retry_denied_at[partition] = self._loop.time() + DENIED_BACKOFF_S
        buffer.error = error
        self.updated_partitions[partition] = None

    # -- looking up offsets ----------------------------------------------------------------------------------

    def _look_up_start_offsets(self, partitions: _Lookups) -> None:
        """Look up the offsets at which reading starts in these partitions."""
        committed_lookups: _Lookups = []
        lookups_by_sentinel: dict[int, _Lookups] = {}
        for partition, buffer in partitions:
            if buffer.is_looking_up_start:
                continue
            # ``buffer.reset`` is a sentinel that says which offset to look up: the earliest, the latest or
            # the group's committed one.
            if buffer.reset is None:
                error = OffsetOutOfRange(
                    f"{partition.view}: there is no position, and auto_offset_reset is 'none': seek first"
                )
                self._store_error(partition, buffer, error)
                self._on_arrival()
                continue

            buffer.is_looking_up_start = True
            if buffer.reset == COMMITTED:
                committed_lookups.append((partition, buffer))
            else:
                lookups_by_sentinel.setdefault(buffer.reset, []).append((partition, buffer))

        if committed_lookups:
            self._spawn(self._resolve_committed(committed_lookups))
        for sentinel, pending in lookups_by_sentinel.items():
            self._spawn(self._resolve_sentinel(pending, sentinel))

    def _spawn(self, work: Coroutine[Any, Any, None]) -> None:
        task = self._loop.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def _resolve_sentinel(self, pending: _Lookups, sentinel: int) -> None:
        """Look up the starting offsets of many partitions together, because a consumer may start with
        thousands.

        Each result is applied as it arrives, so an unresponsive leader delays only its own partitions.
        """
        by_view = {partition.view: (partition, buffer) for partition, buffer in pending}

        async def start_fetching(results: LookupResults) -> None:
            """Start fetching in the partitions whose lookup has completed."""
            completed = [by_view[view] for view in results]
            try:
                # The group starts at the end. Commit that offset first, so that a successor does not start at
                # a later end.
                if sentinel == LATEST_AND_COMMIT:
                    await self._commit_start_offsets(completed, results)
            except RaftlogError as error:
                self._lookup_failed(completed, error)
            else:
                for partition, buffer in completed:
                    offset = results[partition.view]
                    if isinstance(offset, int):
                        buffer.begin(offset)
                    else:
                        self._lookup_failed([(partition, buffer)], offset)
            finally:
                self._end_lookups(completed)

        sentinel_to_find = OFFSET_LATEST if sentinel == LATEST_AND_COMMIT else sentinel
        await self.offsets.find_all(by_view, sentinel_to_find, start_fetching)

    async def _commit_start_offsets(self, pending: _Lookups, results: LookupResults) -> None:
        """Commit the group's starting offsets, so that it resumes from them even if this consumer fails."""
        assert self._commit is not None, "only groups commit their starting offsets"
        offsets = []
        for partition, buffer in pending:
            offset = results[partition.view]
            if isinstance(offset, int) and partition.buffer is buffer and not partition.has_committed:
                offsets.append(GroupOffset(partition.view.topic_id, partition.view.index, offset))
        if offsets:
            await self._commit(offsets)

    async def _resolve_committed(self, pending: _Lookups) -> None:
        """Look up the group's committed offsets in one request, because a member may be assigned hundreds of
        partitions.
        """
        assert self._look_up_committed is not None, "only groups commit"

        try:
            committed_offsets = await self._look_up_committed([partition.view for partition, _ in pending])
        except RaftlogError as error:
            self._lookup_failed(pending, error)
        else:
            for partition, buffer in pending:
                committed = committed_offsets.get(partition.view)
                if committed is None:
                    # The group has no offset here. ``buffer.reset`` says which start offset to look up, and
                    # has been ``COMMITTED`` so far. Replace it with what ``auto_offset_reset`` asks for. The
                    # partition still has no position, so the fetcher then begins a second lookup.
                    buffer.reset = self._reset_without_commit(partition.view)
                elif partition.buffer is buffer:  # Otherwise a seek has moved the position meanwhile.
                    partition.committed = committed.offset
                    buffer.begin(committed.offset, committed.leader_epoch)
        finally:
            self._end_lookups(pending)

    def _reset_without_commit(self, view: PartitionView) -> int | None:
        """Return the sentinel for the start of a partition in which the group has committed no offset."""
        reset = RESETS[self._config.auto_offset_reset]
        if reset != OFFSET_LATEST:
            return reset

        # A partition that was added after the consumer started has only new records, so it is read from its
        # beginning.
        was_added_later = view.index >= self.partitions_at_start.get(view.topic, 0)
        return OFFSET_EARLIEST if was_added_later else LATEST_AND_COMMIT

    def _end_lookups(self, pending: _Lookups) -> None:
        for partition, buffer in pending:
            buffer.is_looking_up_start = False
            self.partitions_to_reexamine[partition] = self.updated_partitions[partition] = None
        if not self._stopped:
            self._on_arrival()
            self.wake()

    def _lookup_failed(self, pending: _Lookups, error: RaftlogError) -> None:
        if isinstance(error, StaleMember) or (is_retriable(error) and not isinstance(error, UnknownTopic)):
            for partition, buffer in pending:
                self._delay(partition, buffer, BACKOFF.max_s)
        else:
            for partition, buffer in pending:
                self._store_error(partition, buffer, error)
