"""Keeps a worker's requests for tasks open at the leaders of a topic's partitions.

While any leader reports that it has more tasks, the worker asks one leader at a time. Otherwise it keeps a
long poll open at every leader, and immediately releases any surplus tasks. A worker that holds tasks from a
broker always keeps a request open there as its heartbeat, and tells each new leader which tasks it holds.
"""

import asyncio
import logging
from collections.abc import Iterable
from functools import partial
from typing import Any, Final, Protocol

from raftlog.client.cluster.cluster_client import OVERDUE_RESPONSE_S
from raftlog.client.cluster.metadata_cache import PartitionView, TopicView
from raftlog.client.cluster.retry import BACKOFF
from raftlog.errors import NotLeader, RaftlogError, UnknownTopic
from raftlog.model.runs import Runs
from raftlog.net.connection import RpcConnection
from raftlog.net.rpc_queues import TakenTasks, TakeTasksRequest, TakeTasksResponse
from raftlog.queues.context import QueueContext
from raftlog.queues.leases import Leases
from raftlog.queues.receiver import CHUNK_MAX
from raftlog.queues.start_reports import SAFE_START_WINDOW_S
from raftlog.queues.task import STARTED

log = logging.getLogger("raftlog.client")

LONG_POLL_MS: Final = 10_000
"""Long-poll timeout: how long a broker waits for tasks before it responds that there are none."""
_RESPONSE_TIMEOUT_S: Final = 10.0
"""The connection is closed if a response is overdue by this many seconds."""
_HEARTBEAT_DELAY_S: Final = 0.5
"""A worker that holds tasks from a broker, but has no request open there, sends a heartbeat after this
delay.
"""
_REFETCH_DELAY_S: Final = 0.001
"""Delay before requesting more tasks, so that a thread that just received some can take the GIL and start
them.
"""
_EMPTY_LEADER_SKIP_S: Final = 0.05
"""A leader that has run out of tasks is not asked again for this many seconds, provided that other leaders
still have tasks.
"""
_REFRESH_S: Final = 0.05
"""Interval between metadata refreshes after receiving tasks from a partition that this process does not know
yet.
"""
_RESPONSE_BYTES_MAX: Final = 8 << 20
_LEAVE_TIMEOUT_S: Final = 2.0
"""How long a closing worker waits for the brokers to confirm that it has left."""


class TaskDemand(Protocol):
    """The parts of :class:`~raftlog.queues.worker.Worker` that a fetcher uses."""

    @property
    def id(self) -> str: ...
    @property
    def leases(self) -> Leases: ...
    @property
    def has_waiters(self) -> bool: ...
    def demand(self) -> tuple[int, int, bool]: ...
    def receive(self, row: TakenTasks, frames: memoryview, start_deadline: float) -> None: ...
    def responded(self, response: TakeTasksResponse) -> None: ...
    def fail(self, error: RaftlogError) -> None: ...


class _BrokerLink:
    """The state of the worker's task requests to one broker."""

    __slots__ = (
        "claimed_partitions",
        "connection",
        "expects_no_prompt_response",
        "has_more",
        "open_request_number",
        "partitions",
        "ran_out_of_tasks_at",
        "tasks_requested",
        "timer",
    )

    def __init__(self, connection: RpcConnection) -> None:
        self.connection = connection
        self.partitions: list[int] = []
        """The partitions that this broker leads."""
        # Whether the broker may have more tasks, and when it last said that it had none. Such a broker is
        # skipped for a while.
        self.has_more = True
        self.ran_out_of_tasks_at = 0.0
        self.open_request_number = 0
        """The sequence number of the latest request, or 0 once its response has arrived."""
        self.tasks_requested = 0
        """The number of tasks that the latest request asked for."""
        self.expects_no_prompt_response = False
        """True if no prompt response is expected from this broker, because the latest request is a long poll
        or is overdue. The worker may then ask other brokers for tasks in the meantime.
        """
        self.claimed_partitions: set[int] = set()
        """The partitions for which the worker has already told this broker which tasks it holds."""
        # This timer fires when the open request is overdue or, if none is open, when a heartbeat is due.
        self.timer: asyncio.TimerHandle | None = None

    @property
    def is_asking_for_tasks(self) -> bool:
        """Whether a request is in flight that asks for tasks, unlike a heartbeat."""
        return bool(self.open_request_number and self.tasks_requested)


class TaskFetcher:
    """Requests as many tasks as a worker wants, and passes the responses on to it. Runs on the event loop."""

    def __init__(self, context: QueueContext, topic: TopicView, worker: TaskDemand) -> None:
        self._context = context
        self._cluster = context.cluster
        self._topic = topic
        self._worker = worker
        self._leases = worker.leases
        self._loop = asyncio.get_running_loop()

        self._links: dict[RpcConnection, _BrokerLink] = {}
        self._partitions_awaiting_leader: set[PartitionView] = set()
        self._last_request_number = 0
        self._round_robin_index = 0
        self._consecutive_failures = 0
        self._is_closed = False
        self._backoff_timer: asyncio.TimerHandle | None = None
        """Backoff timer after an error. No tasks are requested until it fires."""
        self._update_timer: asyncio.TimerHandle | None = None
        """Timer that delays the next request for tasks (:meth:`update`) briefly, so that the threads that
        have just received tasks can start them first.
        """
        context.cluster.leader_change_callbacks[self._leaders_changed] = None

    @property
    def has_more(self) -> bool:
        """Whether any broker has reported tasks that no worker holds."""
        return any(link.has_more for link in self._links.values())

    def claim_again(self, partition: int) -> None:
        """Tell a partition's current leader again which tasks this worker holds."""
        for link in self._links.values():
            link.claimed_partitions.discard(partition)
        self.update()

    # -- leaders ---------------------------------------------------------------------------------------------

    def _leaders_changed(self, views: Iterable[PartitionView]) -> None:
        if any(view.topic_id == self._topic.topic_id for view in views):
            if self._topic.partitions[0].deleted:
                self._leases.lose_all()
            self.update()

    def update(self) -> None:
        """Send the requests that are currently needed: requests for more tasks, heartbeats, and reports that
        tell new leaders which tasks this worker holds.
        """
        if self._update_timer is not None:
            self._update_timer.cancel()
            self._update_timer = None
        if self._is_closed or self._backoff_timer is not None:
            return

        self._find_links()
        # ``room`` is how many more tasks the worker wants, ``prefetch_target`` is how many it aims to hold in
        # advance, and ``wants_tasks`` is whether a request is worthwhile now.
        room, prefetch_target, wants_tasks = self._worker.demand()
        now = self._loop.time()
        links_to_ask = self._choose_brokers_to_ask(now) if wants_tasks and room > 0 else []

        for link in list(self._links.values()):
            # A link is the state of the requests to one broker.
            unclaimed_partitions = self._unclaimed_partitions(link)
            has_unwanted_request = link.is_asking_for_tasks and not wants_tasks and not prefetch_target

            if link in links_to_ask:
                self._ask_for_tasks(link, room, unclaimed_partitions)
            elif unclaimed_partitions or has_unwanted_request:
                # Tell the broker which tasks are held, or cancel a request for tasks that are no longer
                # wanted. If the worker holds tasks from this broker, the request stays open as its heartbeat.
                wait_ms = LONG_POLL_MS if self._has_tasks_of(link) else 0
                self._send(link, 0, wait_ms, unclaimed_partitions)
            else:
                self._schedule_heartbeat(link)

    def _unclaimed_partitions(self, link: _BrokerLink) -> list[int]:
        """Return the broker's partitions in which the worker holds tasks, but has not told this broker
        which.
        """
        return [
            partition
            for partition in link.partitions
            if self._leases.held.get(partition) and partition not in link.claimed_partitions
        ]

    def _ask_for_tasks(self, link: _BrokerLink, room: int, unclaimed_partitions: list[int]) -> None:
        """Request tasks from a broker, unless such a request is open and there is nothing new to report."""
        if unclaimed_partitions or not link.is_asking_for_tasks:
            # While any broker has more tasks, do not wait at this one.
            wait_ms = 0 if self.has_more else LONG_POLL_MS
            self._send(link, min(room, 2 * CHUNK_MAX), wait_ms, unclaimed_partitions)

    def _schedule_heartbeat(self, link: _BrokerLink) -> None:
        """Arrange to show that the worker is alive, if it holds tasks from a broker but has no request
        open.
        """
        if not link.open_request_number and link.timer is None and self._has_tasks_of(link):
            link.timer = self._loop.call_later(_HEARTBEAT_DELAY_S, self._send_heartbeat, link)

    def _find_links(self) -> None:
        """Assign each partition to the link of its current leader, and drop the links that have none left.

        A *link* is the state of the worker's requests to one broker.
        """
        for link in self._links.values():
            link.partitions = []

        for view in self._topic.partitions:
            if view.deleted:
                self._worker.fail(UnknownTopic(f"topic {view.topic!r} was deleted"))
                return
            connection = self._cluster.route(view)
            # The leader is unknown. Search for it only if the worker wants tasks, or holds some of this
            # partition.
            if connection is None:
                if self._worker.has_waiters or self._leases.held.get(view.index):
                    self._find_leader(view)
                continue
            if connection not in self._links:
                self._links[connection] = _BrokerLink(connection)
            self._links[connection].partitions.append(view.index)

        for link in list(self._links.values()):
            # If a partition later returns to this broker, the worker must tell it again which tasks it holds.
            link.claimed_partitions.intersection_update(link.partitions)
            if not link.partitions:
                self._drop(link)

    def _choose_brokers_to_ask(self, now: float) -> list[_BrokerLink]:
        """Choose the brokers to ask for tasks.

        If any broker has reported more tasks, ask one broker at a time, in round-robin order. Otherwise ask
        all of them.
        """
        links = list(self._links.values())
        if not self.has_more:
            return links
        if any(link.is_asking_for_tasks and not link.expects_no_prompt_response for link in links):
            return []  # ask only one broker at a time

        candidates = [
            link
            for link in links
            if not link.is_asking_for_tasks
            and (link.has_more or now - link.ran_out_of_tasks_at > _EMPTY_LEADER_SKIP_S)
        ]
        self._round_robin_index += 1
        return [candidates[self._round_robin_index % len(candidates)]] if candidates else []

    def _has_tasks_of(self, link: _BrokerLink) -> bool:
        return any(self._leases.held.get(partition) for partition in link.partitions)

    def _find_leader(self, view: PartitionView) -> None:
        if view not in self._partitions_awaiting_leader:
            self._partitions_awaiting_leader.add(view)
            self._cluster.seek_leader(view).add_done_callback(partial(self._on_leader_found, view))

    def _on_leader_found(self, view: PartitionView, future: asyncio.Future[RpcConnection]) -> None:
        self._partitions_awaiting_leader.discard(view)
        error = None if future.cancelled() else future.exception()
        if isinstance(error, RaftlogError) and not self._is_closed:
            self._worker.fail(error)
        else:
            self.update()

    def _drop(self, link: _BrokerLink) -> None:
        self._links.pop(link.connection, None)
        if link.timer is not None:
            link.timer.cancel()

    # -- requests --------------------------------------------------------------------------------------------

    def _send_heartbeat(self, link: _BrokerLink) -> None:
        link.timer = None
        if (
            not link.open_request_number
            and self._links.get(link.connection) is link
            and self._has_tasks_of(link)
        ):
            self._send(link, 0, LONG_POLL_MS, [])

    def _send(self, link: _BrokerLink, room: int, wait_ms: int, unclaimed_partitions: list[int]) -> None:
        """Ask a broker for up to ``room`` tasks, and let it wait up to ``wait_ms`` for them.

        A request with a room of 0 is a heartbeat. The request also tells the broker which tasks this worker
        holds in the partitions ``unclaimed_partitions``.
        """
        if link.timer is not None:
            link.timer.cancel()

        self._last_request_number += 1
        link.open_request_number = self._last_request_number
        link.tasks_requested = room
        link.expects_no_prompt_response = wait_ms > 0
        link.claimed_partitions.update(unclaimed_partitions)
        config = self._context.config

        request = TakeTasksRequest(
            topic_id=self._topic.topic_id,
            group_id=config.group,
            worker=self._worker.id,
            room=room,
            bytes_max=_RESPONSE_BYTES_MAX,
            wait_ms=wait_ms,
            limit_ms=self._context.time_limit_ms(),
            held=[self._leases.describe(partition) for partition in unclaimed_partitions],
            by_key=config.order == "key",
            by_priority=config.order == "priority",
            rate=config.rate_limit or 0.0,
            key_rate=config.key_rate_limit or 0.0,
            reports=True,
            settings=self._context.settings,
            failing_ms=self._context.failures.failing_ms(),
        )

        # The timer fires once the response is overdue. Its last argument is the time at which to give up on
        # it.
        expected_s = wait_ms / 1000
        link.timer = self._loop.call_later(
            expected_s + OVERDUE_RESPONSE_S,
            self._on_response_overdue,
            link,
            self._loop.time() + expected_s + _RESPONSE_TIMEOUT_S,
        )
        link.connection.ask(
            request,
            (),
            partial(self._on_response, link, self._last_request_number, self._cluster.runtime.clock_s()),
        )

        for partition in unclaimed_partitions:
            self._resend_progress(partition)

    def _resend_progress(self, partition: int) -> None:
        """Report the held tasks' progress again, because a leader keeps it only in memory."""
        for _, _, task_ref in self._leases.held[partition].values():
            if task := task_ref():
                self._leases.reports.progress(task)

    def _on_response_overdue(self, link: _BrokerLink, ends_at: float) -> None:
        """Handle a broker that has not responded to a request for tasks in time.

        The worker may now ask other brokers, and refreshes the metadata in case the leader has changed. If
        there is still no response at ``ends_at``, the connection is closed.
        """
        if self._loop.time() >= ends_at:
            link.connection.close()
            return
        link.timer = self._loop.call_later(OVERDUE_RESPONSE_S, self._on_response_overdue, link, ends_at)
        link.expects_no_prompt_response = True
        self._cluster.refresh_soon([self._topic.name])
        self.update()

    def _on_response(
        self,
        link: _BrokerLink,
        number: int,
        asked_at: float,
        response: TakeTasksResponse | None,
        payload: memoryview | None,
        error: RaftlogError | None,
    ) -> None:
        """Handle the response to the request with this ``number``, or the error that has ended it."""
        # Only the response to the latest request leaves the link without an open one (number 0).
        if link.open_request_number == number:
            link.open_request_number = 0
            if link.timer is not None:
                link.timer.cancel()
                link.timer = None
        if self._is_closed:
            return  # the leave request sent by close() releases any tasks in this response

        try:
            if error is not None:
                self._on_request_error(link, error)
                return
            assert response is not None, "expected either a response or an error"
            assert payload is not None, "expected either a response or an error"
            # The response has tasks from partitions that the cached metadata lacks, so refresh that first.
            if any(row.partition >= len(self._topic.partitions) for row in response.partitions):
                self._cluster.spawn(self._on_response_with_new_partitions(link, asked_at, response, payload))
                return
            self._accept_response(link, asked_at, response, payload)
        except Exception as bug:  # a connection callback must not raise
            self._worker.fail(RaftlogError(f"the queue cannot continue after an internal error: {bug!r}"))
            log.exception(
                "internal error in queue %s of topic %s", self._context.config.group, self._topic.name
            )

    def _accept_response(
        self, link: _BrokerLink, asked_at: float, response: TakeTasksResponse, payload: memoryview
    ) -> None:
        """Pass the tasks of a response to the worker, and arrange for the next request."""
        self._consecutive_failures = 0
        if response.settings is not None:
            self._context.adopt(response.settings)

        # After this deadline, the leader may have redelivered a task, so the worker must confirm that it
        # still holds the task before it starts it.
        start_deadline = asked_at + response.waited_ms / 1000 + SAFE_START_WINDOW_S
        self._process_response(link, response, payload, start_deadline)

        self._worker.responded(response)
        # If no thread is waiting, delay the next request briefly, so that the threads can start their new
        # tasks first.
        if self._worker.has_waiters:
            self.update()
        elif self._update_timer is None:
            self._update_timer = self._loop.call_later(_REFETCH_DELAY_S, self.update)

    async def _on_response_with_new_partitions(
        self, link: _BrokerLink, asked_at: float, response: TakeTasksResponse, payload: memoryview
    ) -> None:
        """Process a response with tasks from newly added partitions, once the metadata includes those
        partitions.
        """
        count = 1 + max(row.partition for row in response.partitions)
        while len(self._topic.partitions) < count:
            if self._is_closed or self._topic.partitions[0].deleted:
                return
            self._cluster.refresh_soon([self._topic.name])
            await asyncio.sleep(_REFRESH_S)

        # The first call has already ended the request. No request has the number -1, so a later one stays
        # open.
        self._on_response(link, number=-1, asked_at=asked_at, response=response, payload=payload, error=None)

    def _process_response(
        self, link: _BrokerLink, response: TakeTasksResponse, payload: memoryview, start_deadline: float
    ) -> None:
        """Apply each partition's part of a response: its error, the tasks that the leader has taken back, and
        its new tasks.

        ``payload`` has the record batches of all partitions, one after another.
        """
        position = 0
        has_tasks = False
        for row in response.partitions:
            if row.error is not None:
                self._on_partition_error(link, row.partition, self._cluster.error_from(row.error))
            if row.lost:
                self._give_up_revoked_tasks(row.partition, Runs.unpack(row.lost))
            if row.tasks:
                has_tasks = True
                if self._topic.partitions[row.partition].leader != link.connection.peer.broker_id:
                    # The cached leader is stale, and the acknowledgements must go to this broker.
                    self._cluster.refresh_soon([self._topic.name])
                self._worker.receive(row, payload[position : position + row.length], start_deadline)
                link.claimed_partitions.add(row.partition)
            position += row.length

        # Update whether the broker has more tasks, unless this is the empty response to a heartbeat, which
        # asks for none.
        if has_tasks or link.tasks_requested:
            link.has_more = response.more
            if not response.more:
                link.ran_out_of_tasks_at = self._loop.time()

    def _give_up_revoked_tasks(self, partition: int, tasks: Runs) -> None:
        """Give up the tasks that a leader has taken back, and log that if a time limit may be the cause."""
        held = self._leases.held.get(partition, {})
        limit = self._context.config.time_limit
        if limit is not None:
            for offset in tasks.among(held):
                _, _, task_ref = held[offset]
                task = task_ref()
                if task is not None and task._state is STARTED:
                    log.warning("%r has exceeded the time limit of %g s, or was cancelled", task, limit)
        self._leases.lose(partition, tasks)

    def _on_partition_error(self, link: _BrokerLink, partition: int, error: RaftlogError) -> None:
        """Handle an error for one partition, such as a leader change or a failed read."""
        link.claimed_partitions.discard(partition)
        if isinstance(error, NotLeader):
            view = self._topic.partitions[partition]
            self._cluster.note_not_leader(view, link.connection, error)
            self._cluster.refresh_soon([self._topic.name])
        elif error.retriable:
            self._back_off()
        else:
            self._worker.fail(error)

    def _on_request_error(self, link: _BrokerLink, error: RaftlogError) -> None:
        if link.connection.closed:
            self._drop(link)
        else:
            link.claimed_partitions.clear()
        if error.retriable:
            self._back_off()
        else:
            self._worker.fail(error)

    def _back_off(self) -> None:
        """Back off before sending further requests."""
        self._consecutive_failures += 1
        if self._backoff_timer is None:
            delay = BACKOFF.delay(self._consecutive_failures, self._cluster.runtime.random)
            self._backoff_timer = self._loop.call_later(delay, self._end_backoff)

    def _end_backoff(self) -> None:
        self._backoff_timer = None
        self.update()

    async def close(self) -> None:
        """Tell all brokers that this worker is leaving, which releases the tasks that it still holds."""
        self._is_closed = True
        self._cluster.leader_change_callbacks.pop(self._leaders_changed, None)
        for timer in (self._backoff_timer, self._update_timer):
            if timer is not None:
                timer.cancel()

        leave_requests: list[asyncio.Future[Any]] = []
        for link in list(self._links.values()):
            self._drop(link)
            if not link.connection.closed:
                # A negative room tells the broker that the worker is leaving.
                request = TakeTasksRequest(
                    self._topic.topic_id,
                    self._context.config.group,
                    self._worker.id,
                    room=-1,
                    bytes_max=0,
                    wait_ms=0,
                )
                leave_requests.append(link.connection.request(request))

        if leave_requests:
            done, late = await asyncio.wait(leave_requests, timeout=_LEAVE_TIMEOUT_S)
            for future in late:
                future.cancel()
            for future in done:
                # Ignore errors: a broker that misses the request detects the lost worker on its own.
                future.exception()
