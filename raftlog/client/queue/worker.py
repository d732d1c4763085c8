"""Fetches tasks from a topic's partition leaders and hands them to the threads that process them.

Each thread or asyncio task has a receiver (:class:`TaskReceiver`), which gets tasks in chunks. A chunk holds
about 10 ms of work, estimated from the durations of recent tasks, and about 50 ms of work is fetched per
request. If a task takes longer than expected, the tasks queued behind it are released. Short tasks therefore
need few requests, and a long task does not hold up others while another process is idle.

While any leader reports that it has more tasks, the worker asks one leader at a time. Otherwise it keeps a
long poll open at every leader, and immediately releases any surplus tasks. A worker that holds tasks from a
broker always keeps a request open there as its heartbeat, and tells each new leader which tasks it holds.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections import deque
from collections.abc import Callable, Iterable
from functools import partial
from operator import attrgetter
from typing import Any, Final, Protocol
from weakref import ref

from raftlog.client.cluster.cluster_client import OVERDUE_RESPONSE_S, ClusterClient
from raftlog.client.cluster.metadata_cache import PartitionView, TopicView
from raftlog.client.cluster.retry import BACKOFF
from raftlog.client.queue.open_tasks import BACKLOG_CHECK_INTERVAL_S
from raftlog.client.queue.receiver import CHUNK_MAX, TaskChunk, TaskReceiver
from raftlog.client.queue.start_marks import MarkSender
from raftlog.client.queue.start_reports import SAFE_START_WINDOW_S, TaskReporter
from raftlog.client.queue.task import Task
from raftlog.config import QueueConfig
from raftlog.errors import (
    Closed,
    CorruptBatch,
    NeedsUpgrade,
    NotLeader,
    RaftlogError,
    UnknownTopic,
    from_wire,
)
from raftlog.net.connection import RpcConnection
from raftlog.net.rpc_queues import HeldTasks, TakenTasks, TakeTasksRequest, TakeTasksResponse
from raftlog.record.codec import decode_batch
from raftlog.record.frame import FRAME_HEADER_BYTES, FrameKind, iter_frames
from raftlog.record.runs import Runs
from raftlog.record.task_records import due_ms, priority_of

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
STUCK_CHECK_INTERVAL_S: Final = 0.1
"""The interval between checks for threads that are stuck on a slow task.

The tasks that were prefetched for such a thread are taken back after at most two intervals.
"""
_REFRESH_S: Final = 0.05
"""Interval between metadata refreshes after receiving tasks from a partition that this process does not know
yet.
"""
_SURPLUS_FACTOR: Final = 10
"""A worker releases the tasks that it does not need once they exceed this multiple of the number that it
wants to prefetch.

The factor applies only while the brokers have enough tasks for all workers. Otherwise it is 1.
"""
_UNSETTLED_TASKS_WARNING_THRESHOLD: Final = 10_000
_start_deadline: Final = attrgetter("_start_deadline")


class UnstartedTaskHandler(Protocol):
    """The callbacks that the worker calls for tasks that it will not start, for example to release or
    dead-letter them.
    """

    def release_unstarted(self, task: Task, delay_ms: int) -> None:
        """Release a task without counting an attempt."""

    def records_removed(self, partition: int, tasks: Runs, newest_term: int) -> None:
        """Acknowledge tasks whose records no longer exist."""

    def attempts_exhausted(self, task: Task) -> None:
        """Dead-letter a task that has no attempts left, because its workers were lost before they could
        report a failure.
        """

    def worker_lost(self, worker: str) -> None:
        """Handle the loss of another worker, which may have left a transaction open."""


class _BrokerLink:
    """The state of the worker's task requests to one broker."""

    __slots__ = (
        "claimed_partitions",
        "connection",
        "empty_at",
        "has_more",
        "number",
        "partitions",
        "room",
        "timer",
        "waits",
    )

    def __init__(self, connection: RpcConnection) -> None:
        self.connection = connection
        self.partitions: list[int] = []
        """The partitions that this broker leads."""
        self.has_more = True
        self.empty_at = 0.0
        self.number = 0
        """The sequence number of the latest request, or 0 once its response has arrived."""
        self.room = 0
        """The number of tasks that the latest request asked for."""
        self.waits = False
        """True if no prompt response is expected from this broker, because the latest request is a long poll
        or is overdue. The worker may then ask other brokers for tasks in the meantime.
        """
        self.claimed_partitions: set[int] = set()
        """The partitions for which the worker has already told this broker which tasks it holds."""
        self.timer: asyncio.TimerHandle | None = None


class Worker:
    """Fetches and tracks the tasks that one process holds from a queue.

    Methods run on the event loop unless stated otherwise.

    Args:
        cluster: the cluster client.
        topic: the topic that holds the tasks.
        config: the queue's settings.
        returns: disposes of tasks that this process will not start.
        owner: the queue to which tasks report their outcomes.
        call_soon: schedules a callback on the event loop, and may be called from any thread.
    """

    def __init__(
        self,
        cluster: ClusterClient,
        topic: TopicView,
        config: QueueConfig,
        *,
        returns: UnstartedTaskHandler,
        owner: object,
        call_soon: Callable[..., object],
    ) -> None:
        self.id: Final = cluster.runtime.random.randbytes(12).hex()
        self.held: dict[int, dict[int, tuple[int, int, ref[Task]]]] = {}
        """The tasks that are leased to this worker, by partition and then by offset.

        Each entry is (the Raft term of the task's record, the number of failed attempts, a weak reference to
        the task). Because the reference is weak, a task that user code drops is garbage-collected and
        retried.
        """
        self.pending_returns: dict[tuple[int, int], object] = {}
        """The tasks that this worker has returned to the queue, until their leader confirms the return.

        Maps (partition, offset) to the task's entry in ``held``. The worker must not tell a new leader that
        it holds these tasks, because it would never release them again.
        """
        self.call_soon = call_soon
        self._has_rate_limit = bool(config.rate_limit or config.key_rate_limit)
        self.chunk_max: Final = CHUNK_MAX if config.retries and not self._has_rate_limit else 1
        """The maximum number of tasks that a receiver gets at once (a chunk).

        The limit is 1 in two cases. If the queue has no retries, a crash could use up the only attempt of
        every task in the chunk, even of those that never started. If the queue has a rate limit, tasks must
        start as soon as they are delivered.
        """
        self.takes_results = False
        """Whether the partition leaders can store a task's result as part of its acknowledgement. If they
        cannot, results are written in transactions.
        """
        self.topic_id: Final = topic.topic_id
        self._cluster = cluster
        self._topic = topic
        self._config = config
        self._group = config.group
        self._limit_ms = 0 if config.time_limit is None else max(int(config.time_limit * 1000), 1)
        self.reports: Final = TaskReporter(cluster, topic, config.group, self.id, self._limit_ms)
        self.marks: Final = MarkSender(cluster, topic, config.group, self.id, self._report, self._is_held)
        self._clock_s = cluster.runtime.clock_s
        self._unconfirmed_tasks: set[Task] = set()
        """Tasks that may already have been redelivered. They are withheld from receivers until their leader
        confirms that this worker still holds them.
        """
        self._backlog_timer: asyncio.TimerHandle | None = None
        """Timer that checks whether threads that were paused for holding too many unstarted tasks may get
        tasks again.
        """
        self._expects_priorities = config.order == "priority"
        self._unstarted_task_handler = returns
        self._owner = owner
        self._loop = asyncio.get_running_loop()
        self._fetched_tasks: deque[Task] = deque()
        """Fetched tasks that have not been handed to a receiver yet."""
        self._receivers: dict[ref[TaskReceiver], None] = {}
        """Every receiver that has asked for tasks. This is not a WeakSet, because a thread that drops its
        receiver would modify the set during iteration.
        """
        self._waiting: dict[TaskReceiver, None] = {}
        self._links: dict[RpcConnection, _BrokerLink] = {}
        self._partitions_awaiting_leader: set[PartitionView] = set()
        self._failed_held_count = 0
        """The number of tasks that this worker holds and that have failed before. While there are any,
        nothing is prefetched.
        """
        self._last_request_number = 0
        self._round_robin_index = 0
        self._failures = 0
        self._is_closed = False
        self._is_stopped = False
        self._is_full = False
        self._has_warned = False
        self._backoff_timer: asyncio.TimerHandle | None = None
        """Backoff timer after an error. No tasks are requested until it fires."""
        self._stuck_timer: asyncio.TimerHandle | None = None
        """Timer that checks for threads that are stuck on a slow task, in order to take back their prefetched
        tasks.
        """
        self._update_timer: asyncio.TimerHandle | None = None
        """Timer that delays the next request for tasks (:meth:`update`) briefly, so that the threads that
        have just received tasks can start them first.
        """
        cluster.leaders_changed[self._leaders_changed] = None

    # -- receivers -------------------------------------------------------------------------------------------

    def ask(self, receiver: TaskReceiver) -> None:
        """Register that a receiver (a thread or asyncio task) is waiting for tasks, and hand it some as soon
        as there are any.
        """
        if receiver.chunk.needs_confirmation:
            self._requeue_front(receiver.chunk.take_back())
        if receiver.chunk.at < len(receiver.chunk.tasks) or receiver.error is not None:
            # The receiver already has tasks or an error, because its previous wait was interrupted before it
            # saw them.
            receiver.wake()
            return
        if self._is_closed:
            receiver.error = Closed("the queue is closed")
            receiver.wake()
            return
        if self._is_stopped:
            receiver.wake()
            return
        # The receiver may have belonged to the worker of a deleted topic with the same name.
        receiver._worker = self
        receiver.finish_chunk(self._loop.time())
        if not receiver.allowed and self._backlog_timer is None:
            self._backlog_timer = self._loop.call_later(BACKLOG_CHECK_INTERVAL_S, self._check_backlog_limits)
        self._receivers[ref(receiver)] = None
        self._waiting[receiver] = None
        self._hand_out()
        self.update()

    def _check_backlog_limits(self) -> None:
        self._backlog_timer = None
        held_back = [receiver for receiver in self._waiting if not receiver.allowed]
        for receiver in held_back:
            receiver.finish_chunk(self._loop.time())
        if any(receiver.allowed for receiver in held_back):
            self._hand_out()
            self.update()
        if not all(receiver.allowed for receiver in held_back):
            self._backlog_timer = self._loop.call_later(BACKLOG_CHECK_INTERVAL_S, self._check_backlog_limits)

    def cancel_wait(self, receiver: TaskReceiver) -> None:
        """Remove a receiver from those waiting for tasks."""
        self._waiting.pop(receiver, None)
        self.update()

    @property
    def is_outdated(self) -> bool:
        """Whether the topic was deleted."""
        return self._topic.partitions[0].deleted

    @property
    def has_waiters(self) -> bool:
        """Whether any receiver is waiting for tasks."""
        return bool(self._waiting)

    def put_back(self, chunk: TaskChunk) -> None:
        """Take back the unstarted tasks of a receiver that has gone away, and offer them to the other
        receivers.
        """
        if self._is_closed:
            return
        self._requeue_front(chunk.take_back())
        self._hand_out()
        self._give_back_surplus()

    def hold(self, *, is_full: bool) -> None:
        """Pause or resume taking tasks. ``is_full`` is True while the task results that are waiting to be
        written use too much memory.
        """
        if is_full != self._is_full:
            self._is_full = is_full
            for receiver in filter(None, (each() for each in list(self._receivers))) if is_full else ():
                self._requeue_front(receiver.chunk.take_back())
            self._hand_out()
            self._give_back_surplus()
            self.update()

    def stop(self) -> None:
        """Stop taking tasks, release the unstarted ones, and wake all waiting receivers without giving them
        any.
        """
        self._is_stopped = True
        for receiver in filter(None, (each() for each in list(self._receivers))):
            self._requeue_front(receiver.chunk.take_back())
        waiting, self._waiting = self._waiting, {}
        for receiver in waiting:
            receiver.wake()
        self._give_back_surplus()
        self.update()

    def _hand_out(self) -> None:
        if self._is_full:
            return
        ready = self._fetched_tasks
        for receiver in list(self._waiting):
            if not ready:
                return
            count = min(receiver.chunk_size, -(-len(ready) // len(self._waiting)))
            tasks: list[Task] = []
            while ready and len(tasks) < count:
                task = ready.popleft()
                if not task.is_lost:
                    tasks.append(task)
            if tasks and min(map(_start_deadline, tasks)) < self._clock_s():
                if self._unconfirmed_tasks:
                    ready.extendleft(reversed(tasks))
                    return
                self._requeue_front([task for task in tasks if task._start_deadline == math.inf])
                self._unconfirmed_tasks.update(task for task in tasks if task._start_deadline < math.inf)
                self.reports.begin(tasks, self._on_leases_confirmed)
            elif tasks:
                del self._waiting[receiver]
                self._hand_to_receiver(receiver, tasks)
                if self._stuck_timer is None and (len(tasks) > 1 or ready):
                    self._stuck_timer = self._loop.call_later(STUCK_CHECK_INTERVAL_S, self._check_for_stuck)

    def _hand_to_receiver(self, receiver: TaskReceiver, tasks: list[Task]) -> None:
        """Hand a list of tasks (a chunk) to a receiver, and report the first task to its leader as started.

        If this process has dedicated connections for start notifications, the receiver's thread reports each
        further task as it starts it. Otherwise all tasks are reported as started now.
        """
        partitions = {task.partition for task in tasks if task._start_deadline < math.inf}
        able = [self.marks.can_mark(each) for each in partitions] if receiver.marks and len(tasks) > 1 else []
        if None in able:
            self._requeue_front(tasks[1:])
            del tasks[1:]
        self._report(tasks[:1] if able and all(able) else tasks)
        receiver.give(tasks, self.marks.begin if self.marks.is_used else None)

    def _report(self, tasks: list[Task]) -> None:
        self.reports.begin(tasks, self._on_start_reported)

    def _is_held(self, task: Task) -> bool:
        held = self.held.get(task.partition, {}).get(task.offset)
        return held is not None and held[2]() is task

    def _on_start_reported(self, tasks: list[Task], refused: Runs | None) -> None:
        # The report that these tasks have started failed. Tell the partition's current leader again which
        # tasks this worker holds.
        if refused is None:
            for link in self._links.values():
                link.claimed_partitions.discard(tasks[0].partition)
            self.update()
        elif refused:
            lost = [
                task.offset for task in tasks if task.offset in refused and not (task.is_lost or task.is_over)
            ]
            self.lose(tasks[0].partition, Runs.of(lost))

    def _on_leases_confirmed(self, tasks: list[Task], refused: Runs | None) -> None:
        """Handle a partition leader's confirmation that this worker still holds these tasks.

        ``refused`` holds the offsets of the tasks that it no longer holds, or is None if the request failed.
        """
        self._unconfirmed_tasks.difference_update(tasks)
        if self._is_closed:
            return
        if refused is not None:
            self._on_start_reported(tasks, refused)
        else:
            for task in tasks:
                if not task.is_lost:
                    self._unstarted_task_handler.release_unstarted(task, 0)
        self._requeue_front(tasks)
        self._hand_out()
        self._give_back_surplus()
        self.update()

    def _check_for_stuck(self) -> None:
        """Take back tasks that are queued behind a slow one, and pass them to other receivers or workers."""
        self._stuck_timer = None
        if self._is_closed:
            return
        waits = False
        for each in list(self._receivers):
            receiver = each()
            if receiver is None or receiver in self._waiting:
                continue
            if receiver.is_stuck():
                self._requeue_front(receiver.chunk.take_back())
            waits |= receiver.chunk.at < len(receiver.chunk.tasks)
        self._hand_out()
        self._give_back_surplus()
        self.update()
        if self._stuck_timer is None and (waits or self._fetched_tasks):
            self._stuck_timer = self._loop.call_later(STUCK_CHECK_INTERVAL_S, self._check_for_stuck)

    def _requeue_front(self, tasks: list[Task]) -> None:
        """Put these tasks at the front of the ready queue, so that they are handed out next."""
        self._fetched_tasks.extendleft(
            reversed([task for task in tasks if not task.is_lost and not task.is_over])
        )

    def _wanted_count(self) -> int:
        """Return how many more tasks this process wants. A negative number means that it has a surplus.

        Nothing is prefetched while the worker holds a task that may have crashed its previous worker.
        """
        if self._is_full or self._is_stopped:
            return -len(self._fetched_tasks)
        wanted = sum(receiver.wanted for receiver in self._waiting)
        return (
            max(wanted - len(self._unconfirmed_tasks), 0) + self._prefetch_target() - len(self._fetched_tasks)
        )

    def _prefetch_target(self) -> int:
        if self._failed_held_count or self._is_full or self._is_stopped:
            return 0
        ahead = 0
        for each in list(self._receivers):
            receiver = each()
            if receiver is None:
                del self._receivers[each]
            elif receiver not in self._waiting:
                ahead += receiver.ahead
        return min(ahead, 2 * CHUNK_MAX)

    def _give_back_surplus(self) -> None:
        """Release prefetched tasks that no receiver will start soon, so that other workers can take them.

        While the brokers still have tasks for other workers, only a large surplus is worth releasing.
        """
        if not self._fetched_tasks:
            return
        surplus = -self._wanted_count()
        is_wanted = not any(link.has_more for link in self._links.values())
        if surplus > self._prefetch_target() * (1 if is_wanted else _SURPLUS_FACTOR):
            for _ in range(surplus):
                self._unstarted_task_handler.release_unstarted(self._fetched_tasks.pop(), 0)

    # -- leaders ---------------------------------------------------------------------------------------------

    def _leaders_changed(self, views: Iterable[PartitionView]) -> None:
        if any(view.topic_id == self._topic.topic_id for view in views):
            if self.is_outdated:
                self.lose_all()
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
        room = self._wanted_count()
        ahead = self._prefetch_target()
        wants = any(receiver.allowed for receiver in self._waiting) or room > ahead // 2
        now = self._loop.time()
        asked = self._choose_brokers_to_ask(now) if wants and room > 0 else []
        for link in list(self._links.values()):
            unclaimed = [
                each
                for each in link.partitions
                if self.held.get(each) and each not in link.claimed_partitions
            ]
            if link in asked:
                if not link.number or not link.room or unclaimed:
                    waits = not any(each.has_more for each in self._links.values())
                    self._send(link, min(room, 2 * CHUNK_MAX), LONG_POLL_MS if waits else 0, unclaimed)
            elif unclaimed or (link.number and link.room and not wants and not ahead):
                # Tell the broker which tasks are held, or cancel a request for tasks that are no longer
                # wanted.
                self._send(link, 0, LONG_POLL_MS if self._has_tasks_of(link) else 0, unclaimed)
            elif not link.number and link.timer is None and self._has_tasks_of(link):
                link.timer = self._loop.call_later(_HEARTBEAT_DELAY_S, self._send_heartbeat, link)

    def _find_links(self) -> None:
        for link in self._links.values():
            link.partitions = []
        for view in self._topic.partitions:
            if view.deleted:
                self.fail(UnknownTopic(f"topic {view.topic!r} was deleted"))
                return
            connection = self._cluster.route(view)
            if connection is None:
                if self._waiting or self.held.get(view.index):
                    self._find_leader(view)
                continue
            if connection not in self._links:
                self._links[connection] = _BrokerLink(connection)
            self._links[connection].partitions.append(view.index)
        for link in list(self._links.values()):
            link.claimed_partitions.intersection_update(link.partitions)
            if not link.partitions:
                self._drop(link)

    def _choose_brokers_to_ask(self, now: float) -> list[_BrokerLink]:
        """Choose the brokers to ask for tasks.

        If any broker has reported more tasks, ask one broker at a time, in round-robin order. Otherwise ask
        all of them.
        """
        links = list(self._links.values())
        if not any(link.has_more for link in links):
            return links
        if any(link.number and link.room and not link.waits for link in links):
            return []  # ask only one broker at a time
        able = [
            link
            for link in links
            if not (link.number and link.room)
            and (link.has_more or now - link.empty_at > _EMPTY_LEADER_SKIP_S)
        ]
        self._round_robin_index += 1
        return [able[self._round_robin_index % len(able)]] if able else []

    def _has_tasks_of(self, link: _BrokerLink) -> bool:
        return any(self.held.get(partition) for partition in link.partitions)

    def _find_leader(self, view: PartitionView) -> None:
        if view not in self._partitions_awaiting_leader:
            self._partitions_awaiting_leader.add(view)
            self._cluster.seek_leader(view).add_done_callback(partial(self._on_leader_found, view))

    def _on_leader_found(self, view: PartitionView, future: asyncio.Future[RpcConnection]) -> None:
        self._partitions_awaiting_leader.discard(view)
        error = None if future.cancelled() else future.exception()
        if isinstance(error, RaftlogError) and not self._is_closed:
            self.fail(error)
        else:
            self.update()

    def _drop(self, link: _BrokerLink) -> None:
        self._links.pop(link.connection, None)
        if link.timer is not None:
            link.timer.cancel()

    # -- requests --------------------------------------------------------------------------------------------

    def _send_heartbeat(self, link: _BrokerLink) -> None:
        link.timer = None
        if not link.number and self._links.get(link.connection) is link and self._has_tasks_of(link):
            self._send(link, 0, LONG_POLL_MS, [])

    def _send(self, link: _BrokerLink, room: int, wait_ms: int, unclaimed: list[int]) -> None:
        if link.timer is not None:
            link.timer.cancel()
        self._last_request_number += 1
        link.number, link.room, link.waits = self._last_request_number, room, wait_ms > 0
        link.claimed_partitions.update(unclaimed)
        request = TakeTasksRequest(
            self._topic.topic_id,
            self._group,
            self.id,
            room,
            8 << 20,
            wait_ms,
            self._limit_ms,
            [self._describe(each) for each in unclaimed],
            self._config.order == "key",
            self._config.order == "priority",
            self._config.rate_limit or 0.0,
            self._config.key_rate_limit or 0.0,
            reports=True,
        )
        expected_s = wait_ms / 1000
        link.timer = self._loop.call_later(
            expected_s + OVERDUE_RESPONSE_S,
            self._on_response_overdue,
            link,
            self._loop.time() + expected_s + _RESPONSE_TIMEOUT_S,
        )
        link.connection.ask(
            request, (), partial(self._on_response, link, self._last_request_number, self._clock_s())
        )
        for partition in unclaimed:
            for task in filter(None, (find() for _, _, find in self.held[partition].values())):
                self.reports.progress(task)

    def _on_response_overdue(self, link: _BrokerLink, ends_at: float) -> None:
        """Handle a broker that has not responded to a request for tasks in time.

        The worker may now ask other brokers, and refreshes the metadata in case the leader has changed. If
        there is still no response at ``ends_at``, the connection is closed.
        """
        if self._loop.time() >= ends_at:
            link.connection.close()
            return
        link.timer = self._loop.call_later(OVERDUE_RESPONSE_S, self._on_response_overdue, link, ends_at)
        link.waits = True
        self._cluster.refresh_soon([self._topic.name])
        self.update()

    def _describe(self, partition: int) -> HeldTasks:
        tasks = self.held[partition]
        by_attempt: dict[int, Runs] = {}
        for offset, held in tasks.items():
            if self.pending_returns.get((partition, offset)) is not held:
                by_attempt.setdefault(held[1] + 1, Runs()).add(offset, offset + 1)
        return HeldTasks(
            partition,
            [(attempt, offsets.packed()) for attempt, offsets in by_attempt.items()],
            tasks[max(tasks)][0],
        )

    def _on_response(
        self,
        link: _BrokerLink,
        number: int,
        asked_at: float,
        response: TakeTasksResponse | None,
        payload: memoryview | None,
        error: RaftlogError | None,
    ) -> None:
        if link.number == number:
            link.number = 0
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
            if any(row.partition >= len(self._topic.partitions) for row in response.partitions):
                self._cluster.spawn(self._on_response_with_new_partitions(link, asked_at, response, payload))
                return
            self._failures = 0
            for worker in response.gone:
                self._unstarted_task_handler.worker_lost(worker)
            self.takes_results = response.takes_results
            is_new = response.waited_ms >= 0
            self._process_response(
                link,
                response,
                payload,
                asked_at + response.waited_ms / 1000 + SAFE_START_WINDOW_S if is_new else math.inf,
            )
            if not is_new and (self._has_rate_limit or self._config.order == "priority"):
                self.fail(
                    NeedsUpgrade(
                        f"broker {link.connection.peer.broker_id} does not support priorities or rate limits"
                    )
                )
            self._hand_out()
            self._give_back_surplus()
            if self._waiting:
                self.update()
            elif self._update_timer is None:
                self._update_timer = self._loop.call_later(_REFETCH_DELAY_S, self.update)
        except Exception as bug:  # a connection callback must not raise
            self.fail(RaftlogError(f"the queue cannot continue after an internal error: {bug!r}"))
            log.exception("internal error in queue %s of topic %s", self._group, self._topic.name)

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
        self._on_response(link, -1, asked_at, response, payload, None)

    def _process_response(
        self, link: _BrokerLink, response: TakeTasksResponse, payload: memoryview, start_deadline: float
    ) -> None:
        at = 0
        came = False
        for row in response.partitions:
            if row.error is not None:
                self._on_partition_error(
                    link, row.partition, from_wire(row.error.name, row.error.message, row.error.details)
                )
            if row.lost:
                self.lose(row.partition, Runs.unpack(row.lost))
            if row.tasks:
                came = True
                if self._topic.partitions[row.partition].leader != link.connection.peer.broker_id:
                    # The cached leader is stale, and the acknowledgements must go to this broker.
                    self._cluster.refresh_soon([self._topic.name])
                self._decode(row, payload[at : at + row.length], start_deadline)
                link.claimed_partitions.add(row.partition)
            at += row.length
        if came or link.room:
            link.has_more = response.more
            if not response.more:
                link.empty_at = self._loop.time()

    def _decode(self, row: TakenTasks, frames: memoryview, start_deadline: float) -> None:
        """Decode the received batches, and create a task for each record that is leased to this worker."""
        mine, failed = Runs.unpack(row.tasks), dict(row.failed)
        found = self.held.setdefault(row.partition, {})
        now_ms = self._cluster.runtime.wall_ms()
        taken: list[int] = []
        term = -1
        for header, position in iter_frames(frames):
            if header.kind != FrameKind.BATCH:
                continue
            term = header.term
            batch = frames[position + FRAME_HEADER_BYTES : position + header.length]
            try:
                records = decode_batch(batch, self._topic.name, row.partition, check=False)
            except CorruptBatch as error:
                log.error(
                    "skipping the tasks in a corrupt batch of %s[%d]: %s",
                    self._topic.name,
                    row.partition,
                    error,
                )
                continue
            if records and mine.end_of(records[0].offset) <= records[-1].offset:
                records = [record for record in records if record.offset in mine]
            taken += [record.offset for record in records]
            for record in records:
                offset, times = record.offset, failed.get(record.offset, 0)
                task = Task(
                    record.topic,
                    record.partition,
                    offset,
                    record.timestamp_ms,
                    record.key,
                    record.value,
                    record.headers,
                    times,
                    is_suspect=row.is_suspect,
                    _term=term,
                    _owner=self._owner,
                    _start_deadline=start_deadline,
                )
                # The task was redelivered before the leader confirmed the outcome of this worker's previous
                # attempt.
                if offset in found:
                    self.lose(row.partition, Runs.of((offset,)))
                found[offset] = term, times, ref(task)
                self._failed_held_count += times > 0
                wait_ms = self._read_headers(task) - now_ms if record.headers else 0
                if wait_ms > 0:
                    self._unstarted_task_handler.release_unstarted(task, wait_ms)
                elif times > self._config.retries:
                    self.reports.begin([task], self._on_start_reported)
                    self._unstarted_task_handler.attempts_exhausted(task)
                else:
                    self._fetched_tasks.append(task)
        if len(taken) < mine.size:
            self._unstarted_task_handler.records_removed(row.partition, mine.without(Runs.of(taken)), term)
        if len(found) > _UNSETTLED_TASKS_WARNING_THRESHOLD and not self._has_warned:
            self._has_warned = True
            log.warning(
                "%d tasks of %s have not been settled: wrap the work in `with task:`",
                len(found),
                self._topic.name,
            )

    def _read_headers(self, task: Task) -> int:
        """Return the time at which the task is due, according to its headers.

        Also warn, once, if the task has a priority although the queue ignores priorities.

        The leader delivers a task only when it is due, but the leader's clock may be ahead of this worker's.
        """
        if not self._expects_priorities and priority_of(task.headers):
            self._expects_priorities = True
            log.warning(
                'tasks of %s have priorities, which are ignored unless the queue has order="priority"',
                task.topic,
            )
        return due_ms(task.headers)

    def lose(self, partition: int, tasks: Runs) -> None:
        """Mark these tasks as lost, because this worker no longer holds them."""
        for _, _, find in self.forget(partition, tasks):
            task = find()
            if task is not None:
                task.is_lost = True

    def lose_all(self) -> None:
        """Mark all of this worker's tasks as lost."""
        for partition, tasks in self.held.items():
            self.lose(partition, Runs.of(tasks))

    def forget(self, partition: int, tasks: Runs) -> list[tuple[int, int, ref[Task]]]:
        """Remove these tasks from ``held``, and return the entries that were removed."""
        held = self.held.get(partition, {})
        if tasks.size <= len(held):
            found = [held.pop(offset) for offset in tasks.offsets() if offset in held]
        else:
            found = [held.pop(offset) for offset in [each for each in held if each in tasks]]
        self._failed_held_count -= sum(failed > 0 for _, failed, _ in found)
        if self.marks.is_used and not held and not any(self.held.values()):
            self.marks.reset()
        return found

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
            self.fail(error)

    def _on_request_error(self, link: _BrokerLink, error: RaftlogError) -> None:
        if link.connection.closed:
            self._drop(link)
        else:
            link.claimed_partitions.clear()
        if error.retriable:
            self._back_off()
        else:
            self.fail(error)

    def _back_off(self) -> None:
        """Back off before sending further requests."""
        self._failures += 1
        if self._backoff_timer is None:
            delay = BACKOFF.delay(self._failures, self._cluster.runtime.random)
            self._backoff_timer = self._loop.call_later(delay, self._end_backoff)

    def _end_backoff(self) -> None:
        self._backoff_timer = None
        self.update()

    # -- shutdown --------------------------------------------------------------------------------------------

    def fail(self, error: RaftlogError) -> None:
        """Wake all waiting receivers with this error. A receiver that asks again triggers a new attempt.

        If the topic was deleted, wake them without the error, so that they check whether it has been
        recreated.
        """
        waiting, self._waiting = self._waiting, {}
        for receiver in waiting:
            receiver.error = None if self.is_outdated else error
            receiver.wake()

    async def close(self) -> None:
        """Tell all brokers that this worker is leaving, which releases the tasks that it still holds."""
        if self._is_closed:
            return
        self._is_closed = True
        self._cluster.leaders_changed.pop(self._leaders_changed, None)
        self.reports.close()
        self.marks.close()
        for timer in (self._backoff_timer, self._stuck_timer, self._update_timer, self._backlog_timer):
            if timer is not None:
                timer.cancel()
        self.fail(Closed("the queue is closed"))
        leave_requests: list[asyncio.Future[Any]] = []
        for link in list(self._links.values()):
            self._drop(link)
            if not link.connection.closed:
                request = TakeTasksRequest(self._topic.topic_id, self._group, self.id, -1, 0, 0)
                leave_requests.append(link.connection.request(request))
        if leave_requests:
            done, late = await asyncio.wait(leave_requests, timeout=2.0)
            for each in late:
                each.cancel()
            for each in done:
                # Ignore errors: a broker that misses the request detects the lost worker on its own.
                each.exception()
        self.lose_all()
