"""The task queues on one broker: tracks which workers are alive and which are waiting for tasks.

A worker's request covers all partitions of a topic that this broker leads. Requests wait in arrival order,
and each gets a fair share of the available tasks. New records go to the first waiting worker in the same step
that commits them. A worker's *session* ends

- when the worker says that it is leaving;
- one second after its connection breaks, as it does when the process exits, unless the worker has
  reconnected;
- when the worker has been silent for 30 seconds and its machine does not respond either. The process itself
  may stay silent for as long as its work takes.

The worker's tasks are then redelivered. Tasks that it has not started are redelivered after three seconds in
any case, since it may be paused or hanging. The per-partition state is in ``deliveries``.
"""

import asyncio
import logging
from collections.abc import Container, Iterable, Iterator, Sequence
from contextlib import suppress
from typing import Any, Final, Protocol

from msgspec.structs import replace

from raftlog.broker.partitions.host import PartitionHost
from raftlog.broker.partitions.partition_replica import PartitionReplica
from raftlog.broker.partitions.record_replica import ignore_result
from raftlog.broker.queues.custom_task_ids import IdReservations
from raftlog.broker.queues.deliveries import DeliveredTasks, Deliveries, Ordering
from raftlog.broker.queues.lost_attempts import LostAttempts
from raftlog.broker.queues.queue_lifecycle import change_queue
from raftlog.broker.queues.queue_listener import ERROR, LOST_WORKER, TIME_LIMIT
from raftlog.broker.queues.rate_limit import Permits, RateClock
from raftlog.broker.queues.result_writer import ResultWriter
from raftlog.broker.queues.scheduler import Schedulers
from raftlog.broker.queues.worker_session import Poll, Session, WorkerRights
from raftlog.broker.replication.wire_error import read_error, wire_error
from raftlog.errors import Busy, ConfigError, NotLeader, RaftlogError
from raftlog.model.queue_settings import PROVISIONAL_REVISION, StoredSettings
from raftlog.model.runs import Runs
from raftlog.net.rpc_queues import (
    UNSTARTED_RELEASE_MS,
    ReportTasksRequest,
    TakenTasks,
    TakeTasksRequest,
    TakeTasksResponse,
    TaskMarks,
    transactional_id_of,
)
from raftlog.net.server import Reply, ServerConnection
from raftlog.record.frame import Buffer
from raftlog.state.queues import ConfigureQueue, OpenQueue

logger = logging.getLogger("raftlog.broker")

BROKEN_SESSION_MS: Final = 1_000
SILENT_SESSION_MS: Final = 30_000
WAIT_MS_MAX: Final = 15_000
"""Maximum duration of a worker's long poll. The worker must then ask again, which serves as its heartbeat."""
_LOST_WORKERS_MAX: Final = 100
_REPORT_LOST_DELAY_S: Final = 0.1
_START_TIMEOUT_MS_MAX: Final = 600_000
_STALL_THRESHOLD_MS: Final = 200
"""If a timer fires this late, the broker itself has stalled and may not have read the workers' messages
yet.
"""
_MARKS_MAX: Final = 5_000
"""A worker's start and completion notifications (marks) are processed as soon as more than this many are
buffered.
"""
_PRUNE_MARGIN: Final = 1_000
"""Controls how often unused ``TaskQueue`` objects are discarded. A cleanup runs when their total reaches
twice the number that the last cleanup left, plus this margin.
"""


class EndedTasks:
    """Counts a queue's finished tasks and failed attempts since this broker started."""

    __slots__ = ("failed", "finished")

    def __init__(self) -> None:
        self.finished = 0
        self.failed = {ERROR: 0, LOST_WORKER: 0, TIME_LIMIT: 0}
        """The number of failed attempts by reason."""


class Waiter(Protocol):
    """A request that is waiting for tasks without a worker session, such as a Kafka share fetch."""

    def wake(self) -> None:
        """Signal that tasks may be available."""

    def moved(self) -> None:
        """Signal that a partition's leadership has moved, or that its queue was reset."""


class TaskQueue:
    """One queue of a topic, across all partitions that this broker leads.

    Args:
        host: the broker.
        topic_id, group: identify the queue.
        partitions: the leader replicas by partition number. The dict is updated as leadership changes.
        attempts: limits how many tasks of a lost worker count as failed attempts.

    Attributes:
        ended: the counters of finished tasks and failed attempts.
        settings: the newest settings that this broker has seen, in its partitions or in a request.
        clock: schedules the queue's rate limit, while this broker leads partition 0.
        members: the client id of each worker that has no session here because it uses the Kafka protocol.
        waiting_share_fetches: the requests of such workers that are waiting for tasks.
    """

    def __init__(
        self,
        host: PartitionHost,
        topic_id: bytes,
        group: str,
        partitions: dict[int, PartitionReplica],
        attempts: LostAttempts,
    ) -> None:
        self.clock: Final = RateClock()
        self._permits = Permits(host, topic_id, group, self.wake)
        self._attempts = attempts
        self.ended: Final = EndedTasks()
        # Workers that use the Kafka protocol have no session here. These are their client ids, and their
        # requests that are waiting for tasks.
        self.members: Final[dict[str, str]] = {}
        self.waiting_share_fetches: Final[dict[Waiter, None]] = {}
        self._host = host
        self._group = group
        self._partitions = partitions
        self._sessions: dict[str, Session] = {}
        self._waiting_sessions: dict[str, Session] = {}
        """The sessions that are waiting for tasks, in the order of their requests."""
        # True while the background task that serves the waiting sessions is running.
        self._is_delivery_loop_running = False
        self._is_woken = False
        self._last_worker_left_ms = host.now_ms()
        """When the last worker left."""
        self._partition_rotation = 0
        """Rotates the partition from which tasks are taken first, so that no partition is starved."""
        self.settings: StoredSettings | None = None
        self._ordering = Ordering()
        self._lost_workers: list[str] = []
        """The ids of workers that have disappeared, queued to be reported to one of the surviving workers."""

    # -- workers ---------------------------------------------------------------------------------------------

    def take(
        self,
        request: TakeTasksRequest,
        reply: Reply,
        bytes_max: int,
        missing_from_log: dict[int, Runs],
        rights: WorkerRights,
        may_store_settings: bool,
    ) -> None:
        """Handle a worker's request for tasks. Respond when there are tasks or notifications, or after
        ``wait_ms``.

        Args:
            missing_from_log: tasks that the worker claims but has lost, because the log now has different
                records at those offsets.
            rights: the permissions of the worker's user.
            may_store_settings: False if the user may not give the queue the settings in the request.

        Raises:
            ConfigError: the queue cannot be created.
        """
        session = self._renew_session(request, reply, rights)
        # Respond to the worker's previous request, if that is still waiting.
        self._end_wait(session)

        is_leaving = request.room < 0
        if is_leaving:
            # The worker leaves in good order, so its tasks are released as if it had not begun them, and it
            # is not reported as lost.
            self._end_session(session, has_begun=False)
            reply.ok(TakeTasksResponse([]))
            return

        for partition, tasks in missing_from_log.items():
            self.lost(request.worker, partition, tasks)
        self._restore_claimed_leases(session, request, missing_from_log)
        self._adopt_worker_settings(session, request, may_store=may_store_settings)

        poll = Poll(request, reply, bytes_max, self._host.now_ms())
        session.poll = poll
        # Respond at once if the worker has to learn about lost tasks, errors or newer settings, or if it
        # wants neither to wait nor to get tasks. ``tasks_max`` is the number of tasks that it can take.
        if (
            session.has_notifications
            or self._has_outdated_settings(session)
            or (request.wait_ms <= 0 and not poll.tasks_max)
        ):
            self._respond(session, poll, rows=[], frames=[])
            return

        self._begin_wait(session, poll, request.wait_ms)

    def _renew_session(self, request: TakeTasksRequest, reply: Reply, rights: WorkerRights) -> Session:
        """Return the worker's session, created if necessary and updated from its request."""
        session = self._sessions.get(request.worker)
        if session is None:
            session = Session(request.worker, rights)
            self._sessions[request.worker] = session
        session.rights = rights
        session.reports_task_starts = request.reports
        session.failing_ms = request.failing_ms
        if request.failing_ms:
            session.failing_reported_ms = self._host.now_ms()
        # The worker is alive, so cancel the timer that would end its session.
        session.end_after(0, None)

        # On a new connection, take back the tasks whose delivery was lost with the old one.
        if session.connection is not reply.connection:
            self._reconcile_leases(request)
            if reply.connection is not None:
                reply.connection.enable_keepalive()
                session.client_id = reply.connection.peer.client_id
        session.connection = reply.connection
        return session

    def _begin_wait(self, session: Session, poll: Poll, wait_ms: int) -> None:
        """Let a worker's request wait for tasks or notifications, for at most ``wait_ms``."""
        wait_s = min(max(wait_ms, 0), WAIT_MS_MAX) / 1000
        poll.timer = asyncio.get_running_loop().call_later(wait_s, self._time_out, session, poll)
        if poll.tasks_max:
            self._waiting_sessions[session.worker] = session
            self.wake()
        if self._lost_workers:
            asyncio.get_running_loop().call_later(_REPORT_LOST_DELAY_S, self._report_lost_workers)

    def _adopt_worker_settings(self, session: Session, request: TakeTasksRequest, *, may_store: bool) -> None:
        """Adopt the settings in a worker's request if they are the newest, and follow the worker's order."""
        ordering = Ordering(request.by_key, request.by_priority, request.key_rate)
        settings = request.settings
        has_changed = (
            session.settings != settings or session.ordering != ordering or ordering != self._ordering
        )
        session.ordering = ordering
        session.settings = settings

        # The broker may not have been allowed to store these settings when the worker first sent them.
        # Unchanged settings are therefore stored too, if they would take precedence over the current ones.
        if (
            settings is not None
            and may_store
            and (has_changed or self._take_precedence(settings, replaces=False))
        ):
            self.configure(settings, replaces=False)
        if has_changed:
            self._apply_requested_ordering()

    @property
    def _has_settings_of_worker(self) -> bool:
        return self.settings is not None and self.settings.revision > PROVISIONAL_REVISION

    def _has_outdated_settings(self, session: Session) -> bool:
        """Return whether a worker has yet to adopt the queue's newest settings."""
        own = session.settings
        newest = self.settings
        if own is None or newest is None:
            return False
        return newest.revision > max(own.revision, PROVISIONAL_REVISION)

    def _apply_requested_ordering(self) -> None:
        """Deliver tasks in the order that the connected workers request.

        Workers that store settings agree on the order once they have adopted the newest ones. Other workers
        may disagree, and then each kind of order is on if any of them requests it.
        """
        # A worker that has yet to adopt the newest settings (is outdated) has no say.
        orderings = [
            session.ordering
            for session in self._sessions.values()
            if not self._has_outdated_settings(session)
        ]
        if not orderings:
            return

        ordering = Ordering(
            any(ordering.by_key for ordering in orderings),
            any(ordering.by_priority for ordering in orderings),
            max(ordering.key_rate for ordering in orderings),
        )
        if ordering != self._ordering:
            self._ordering = ordering
            for deliveries in self._open_deliveries():
                deliveries.set_ordering(ordering)
            self.wake()

    def with_stored(self, settings: StoredSettings, names: Container[str]) -> StoredSettings:
        """Return these settings with the queue's values for the given names, if it has stored any."""
        self._load_settings()
        return settings if self.settings is None else settings.keeping(names, self.settings)

    def would_store(self, settings: StoredSettings, *, replaces: bool) -> bool:
        """Return whether :meth:`configure` would put these settings in place of the current ones."""
        if not self._take_precedence(settings, replaces=replaces):
            return False
        self._load_settings()
        return self._take_precedence(settings, replaces=replaces)

    def _take_precedence(self, settings: StoredSettings, *, replaces: bool) -> bool:
        """Return whether these settings take precedence over ``self.settings``."""
        if settings.revision or self.settings is None:
            return settings.is_newer_than(self.settings)
        return not self._has_settings_of_worker or (replaces and settings.values() != self.settings.values())

    def configure(self, settings: StoredSettings, *, replaces: bool) -> StoredSettings | None:
        """Store settings in the partitions that this broker leads, as ``AlterQueueRequest.settings``
        describes. Return the previous settings if these have replaced them and differ, and otherwise None.
        """
        self._load_settings()
        previous = self.settings
        changes = "" if previous is None else settings.changes_from(previous)

        # Settings without a revision have not been stored by any leader yet. They take precedence if the
        # current settings are only provisional, or if the request explicitly ``replaces`` them. In that case,
        # give them a revision above the current one.
        if not settings.revision and self._take_precedence(settings, replaces=replaces):
            previous_revision = PROVISIONAL_REVISION if previous is None else previous.revision
            revision = max(self._host.wall_ms(), previous_revision + 1)
            settings = replace(settings, revision=revision)
            if changes:
                topic = next((replica.log.spec.topic for replica in self._partitions.values()), "")
                logger.warning("a worker has changed queue %s of topic %s: %s", self._group, topic, changes)

        # ``_adopt`` sets ``self.settings`` only if these settings are newer. Either way, every partition then
        # gets the newest ones.
        self._adopt(settings)
        for replica in list(self._partitions.values()):
            with suppress(RaftlogError):  # leadership is ending, and workers will tell the next leader
                self.store_settings(replica)
        return previous if changes and self.settings is settings else None

    def _load_settings(self) -> None:
        for replica in self._partitions.values():
            queue = None if replica.staged is None else replica.staged.queues.by_group.get(self._group)
            if queue is not None and queue.settings is not None:
                self._adopt(queue.settings)

    def _adopt(self, settings: StoredSettings) -> None:
        """Remember these settings if they are the newest, and send them to the workers."""
        if settings.is_newer_than(self.settings):
            self.settings = settings
            for session in list(self._sessions.values()):
                if self._has_outdated_settings(session):
                    self._notify(session)

    def store_settings(self, replica: PartitionReplica) -> None:
        """Propose the newest settings in a partition whose queue has older ones.

        Raises:
            NotLeader, Busy, NeedsUpgrade: nothing was proposed.
        """
        queue = replica.check_leading().queues.by_group.get(self._group)
        if queue is not None and self.settings is not None and self.settings.is_newer_than(queue.settings):
            # A worker can still report a task after its lease has ended, or one from an earlier leader.
            deliveries = replica.queues.get(self._group)
            delivered_below = max(
                self._inherited_below(replica), deliveries.delivered_below if deliveries else 0
            )
            replica.queue_command(ConfigureQueue(self._group, self.settings, delivered_below), ignore_result)

    def _inherited_below(self, replica: PartitionReplica) -> int:
        """Return the offset below which earlier leaders may have delivered tasks."""
        _, next_offset, inherited = replica.leadership_start
        return next_offset if self._group in inherited else 0

    def _reconcile_leases(self, request: TakeTasksRequest) -> None:
        """Take back the tasks that are leased to a reconnected worker but that the worker does not list as
        held.

        The response that delivered those tasks was lost in transit.
        """
        held = {row.partition: row.named() for row in request.held}
        for queue in self._open_deliveries():
            own = queue.leases.get(request.worker)
            if own:
                queue.take_back(request.worker, own.without(held.get(queue.partition, Runs())))

    def _restore_claimed_leases(
        self, session: Session, request: TakeTasksRequest, missing_from_log: dict[int, Runs]
    ) -> None:
        """Restore the leases on the tasks that a worker's request lists as held.

        ``missing_from_log`` has, by partition, the listed tasks whose records the log no longer has. The
        caller has already notified the worker of those. No leases are restored in these partitions.
        """
        for held in request.held:
            replica = self._partitions.get(held.partition)
            # ``held.tasks`` groups the tasks' offsets by delivery attempt, and ``held.named()`` merges them
            # into one set. Count them all as started, because a broken connection may have dropped the
            # worker's report that it started them.
            if held.partition in session.unstarted:
                session.unstarted[held.partition].subtract(held.named())
            try:
                if replica is None:
                    raise NotLeader(
                        f"cannot renew the worker's leases: broker {self._host.broker_id} does not lead "
                        f"partition {held.partition}",
                        leader=None,
                        term=None,
                    )
                queue = self._open(replica, session.rights)
                if queue is not None and held.partition not in missing_from_log:
                    rejected = queue.claim(session.worker, held.tasks, request.limit_ms)
                    if rejected:
                        # The worker no longer holds these leases, although no records are missing.
                        self.lost(session.worker, held.partition, rejected)
            except RaftlogError as error:
                session.errors[held.partition] = wire_error(error)
            except ValueError as error:
                raise ConfigError(
                    f"a worker's request lists the tasks that it holds as an invalid set of offsets: {error}"
                ) from error

    def report(self, request: ReportTasksRequest, queue: Deliveries, started: Runs) -> Runs:
        """Record that a worker has started tasks or made progress. Return the started tasks that it no longer
        holds.

        Raises:
            Busy: the worker has no session yet. It must first request tasks and claim those that it holds.
        """
        session = self._sessions.get(request.worker)
        if session is None:
            raise Busy(
                f"broker {self._host.broker_id} does not know this worker yet: the worker must first "
                "request tasks to open a session"
            )

        if (
            started
            and queue.partition in session.unstarted
            and self._host.now_ms() - session.last_delivery_ms < UNSTARTED_RELEASE_MS
        ):
            # The worker has started in time, so undo any extension of its timeout.
            session.start_timeout_ms = UNSTARTED_RELEASE_MS
        session.record_started(queue.partition, started)

        queue.record_started(started.common(queue.leases.get(session.worker, Runs())))
        no_longer_held = started.without(queue.leases.get(session.worker, Runs()))
        if no_longer_held:
            # The lease may have ended because the start took too long. Try to restore it.
            queue.claim(session.worker, request.begun, request.limit_ms)
            no_longer_held = started.without(queue.leases.get(session.worker, Runs()))

        for offset, fraction, note in request.progress:
            queue.record_progress(session.worker, offset, fraction, note)
        return no_longer_held

    def note_marks(self, marks: TaskMarks, connection: ServerConnection) -> None:
        """Buffer a worker's start and completion notifications (marks). Ignore them unless they come from the
        user who received the tasks.
        """
        session = self._sessions.get(marks.worker)
        client = connection.client
        principal = "" if client.is_trusted else client.principal
        if session is None or session.rights.principal != principal:
            return

        session.marks_connection = connection
        buffered = session.marks
        for task in marks.done:
            buffered[task] = True
        buffered[marks.partition, marks.begun] = False

        if len(buffered) > _MARKS_MAX:
            self._process_task_notices(session)
        if not session.has_start_check_scheduled:
            self._schedule_unstarted_check(session, UNSTARTED_RELEASE_MS)

    def _process_task_notices(self, session: Session) -> None:
        leases = ((queue.partition, queue.leases.get(session.worker)) for queue in self._open_deliveries())
        session.read_marks({partition: own for partition, own in leases if own})

    def unstarted(self, partition: int) -> Runs:
        """Return the tasks that workers have received, but have not started."""
        tasks = Runs()
        queue = self._partitions[partition].queues.get(self._group) if partition in self._partitions else None
        for worker, held in ({} if queue is None else queue.leases).items():
            session = self._sessions.get(worker)
            if session is None or partition not in session.unstarted:
                continue
            if session.marks:
                self._process_task_notices(session)
            tasks.update(held.common(session.unstarted.get(partition, Runs())))
        return tasks

    def _track_unstarted_tasks(self, session: Session, rows: list[TakenTasks]) -> None:
        # Process the buffered marks first, because they refer to earlier deliveries.
        if session.marks and rows:
            self._process_task_notices(session)
        for row in rows:
            if row.tasks:
                tasks = Runs.unpack(row.tasks)
                session.record_started(row.partition, tasks)
                session.unstarted.setdefault(row.partition, Runs()).update(tasks)
                session.last_delivery_ms = self._host.now_ms()
        if session.unstarted and not session.has_start_check_scheduled:
            self._schedule_unstarted_check(session, UNSTARTED_RELEASE_MS)

    def _schedule_unstarted_check(self, session: Session, delay_ms: int) -> None:
        session.has_start_check_scheduled = True
        due_ms = self._host.now_ms() + delay_ms
        asyncio.get_running_loop().call_later(delay_ms / 1000, self._check_unstarted, session, due_ms)

    def _check_unstarted(self, session: Session, due_ms: int) -> None:
        """Take back the tasks that a worker has received but has not started in time. Also finish those that
        it has marked as done but has not acknowledged.

        This is a timer callback, scheduled for ``due_ms``. The worker is not told which tasks were taken
        back: after such a delay, it asks the leader whether it still holds a task before starting it.
        """
        session.has_start_check_scheduled = False
        now_ms = self._host.now_ms()
        if self._sessions.get(session.worker) is not session:
            return
        # Update ``session.unstarted`` and ``session.done`` from the worker's buffered notices.
        self._process_task_notices(session)
        if not (session.unstarted or session.done):
            return

        left_ms = session.last_delivery_ms + session.start_timeout_ms - now_ms
        # The worker is not to blame while the broker may have unread messages from it: if it has paused
        # reading from the worker, or if this timer fired late because the broker itself has stalled.
        has_stalled = now_ms - due_ms > _STALL_THRESHOLD_MS
        if left_ms > 0 or not session.is_being_read or has_stalled:
            self._schedule_unstarted_check(session, max(left_ms, _STALL_THRESHOLD_MS))
            return

        # ``session.done`` has the tasks that the worker has marked as done, but not yet acknowledged. It is
        # emptied here, unless a snapshot of the cluster is being taken. Check again soon in that case.
        self._finish_tasks_marked_done(session)
        if session.done:
            self._schedule_unstarted_check(session, _STALL_THRESHOLD_MS)
        if not session.unstarted:
            return
        # Allow more time from now on, in case the worker's network is slow.
        session.start_timeout_ms = min(2 * session.start_timeout_ms, _START_TIMEOUT_MS_MAX)
        self._notify(session)  # End the worker's long poll first, or it would receive the same tasks again.
        self._take_back_unstarted(session)

    def _finish_tasks_marked_done(self, session: Session) -> None:
        """Finish the tasks that a worker has reported as done in a one-way message, but has not acknowledged
        yet.

        Like all task outcomes, these are deferred while a snapshot of the cluster is being taken for the
        archive.
        """
        if self._host.cut_participant.is_held:
            return
        done = session.done
        session.done = {}
        if not done:
            return
        for queue in list(self._open_deliveries()):
            if queue.partition in done:
                with suppress(NotLeader):
                    queue.settler.settle(session.worker, done[queue.partition], (), lambda *_: None)

    def _take_back_unstarted(self, session: Session) -> None:
        unstarted = session.unstarted
        session.unstarted = {}
        if not unstarted:
            return
        for queue in list(self._open_deliveries()):
            with suppress(NotLeader):
                queue.take_back(session.worker, unstarted.get(queue.partition, Runs()))

    def lost(self, worker: str, partition: int, tasks: Runs) -> None:
        """Notify a worker that it no longer holds these tasks."""
        session = self._sessions.get(worker)
        if session is not None:
            session.revoked_tasks.setdefault(partition, Runs()).update(tasks)
            self._notify(session)

    def count_lost_attempts(self, worker: str, tasks: int) -> int:
        """Return how many failed attempts to record for a worker that has lost ``tasks`` tasks.

        For raftlog's own workers, the number is capped by a per-user budget. For a Kafka share consumer,
        which has no session here, every task counts: it holds few tasks, and is promised exact attempt
        counts.
        """
        session = self._sessions.get(worker)
        return tasks if session is None else self._attempts.grant(session.rights.principal, tasks)

    def _notify(self, session: Session) -> None:
        poll = session.poll
        if poll is not None and not poll.is_reading_tasks:
            self._respond(session, poll, rows=[], frames=[])

    def _end_wait(self, session: Session) -> None:
        """Complete a worker's pending request with an empty response, because it has sent a new one or
        left.
        """
        poll = session.poll
        session.poll = None
        self._waiting_sessions.pop(session.worker, None)
        if poll is not None and not poll.is_reading_tasks:
            self._send_poll_response(poll, rows=[], frames=[])

    def _time_out(self, session: Session, poll: Poll) -> None:
        poll.timer = None
        if session.poll is poll and not poll.is_reading_tasks:
            self._respond(session, poll, rows=[], frames=[])

    def connection_lost(self, connection: ServerConnection) -> None:
        """Give the workers on a broken connection one second to reconnect before their sessions end."""
        for session in list(self._sessions.values()):
            if session.connection is connection:
                session.connection = None
                self._end_wait(session)
                session.end_after(BROKEN_SESSION_MS, self._end_session)

    def _on_session_timeout(self, session: Session) -> None:
        """End the session of a worker whose next request is overdue, unless its machine is still
        reachable.
        """
        if session.connection is not None and session.connection.is_reachable:
            session.end_after(SILENT_SESSION_MS, self._on_session_timeout)
        else:
            self._end_session(session)

    def _end_session(self, session: Session, *, has_begun: bool = True) -> None:
        """End a worker's session and make its tasks available again."""
        self._end_wait(session)
        self._process_task_notices(session)
        self._finish_tasks_marked_done(session)
        self._take_back_unstarted(session)
        self._end_leases(session.worker, has_begun=has_begun)

        session.end_after(0, None)
        self._sessions.pop(session.worker, None)
        if session.ordering != Ordering():
            self._apply_requested_ordering()
        if has_begun and session.rights.may_abort(transactional_id_of(self._group, session.worker)):
            self._lost_workers = [*self._lost_workers[-_LOST_WORKERS_MAX:], session.worker]
            asyncio.get_running_loop().call_later(_REPORT_LOST_DELAY_S, self._report_lost_workers)

    def _report_lost_workers(self) -> None:
        """Tell one waiting worker which other workers have been lost, if that has not been reported yet."""
        waiting_session = next(
            (session for session in self._sessions.values() if session.poll is not None), None
        )
        if self._lost_workers and waiting_session is not None:
            self._notify(waiting_session)

    def leave(self, member: str) -> None:
        """Remove a worker that has no session (a Kafka share group member), and end its leases."""
        if self.members.pop(member, None) is not None:
            self._end_leases(member, has_begun=True)

    def _end_leases(self, worker: str, *, has_begun: bool) -> None:
        self._last_worker_left_ms = self._host.now_ms()
        for replica in list(self._partitions.values()):
            queue = replica.queues.get(self._group)
            if queue is not None:
                with suppress(NotLeader):  # the next leader rebuilds the leases from the workers' claims
                    queue.end_leases(worker, has_begun=has_begun)

    # -- partitions ------------------------------------------------------------------------------------------

    def open(self, rights: WorkerRights) -> Iterable[Deliveries]:
        """Return the queue's state in each partition that this broker leads, and start creating the queue
        where it is missing.

        Raises:
            ConfigError: a partition has reached its limit of queues.
        """
        opened = []
        for replica in list(self._partitions.values()):
            try:
                queue = self._open(replica, rights)
            except NotLeader:
                continue
            if queue is not None:
                opened.append(queue)
        return opened

    def _open(self, replica: PartitionReplica, rights: WorkerRights) -> Deliveries | None:
        deliveries = replica.queues.get(self._group)
        if deliveries is not None:
            return deliveries

        staged = replica.check_leading()
        if self._group not in staged.queues.by_group:
            rights.check_room(replica)
            command = OpenQueue(self._group, 0, keeps=rights.may_keep(replica.log.spec.topic), moves=False)
            refusal = staged.check_command(command)
            if refusal is not None:
                raise refusal
            change_queue(replica, command, self._on_queue_opened)
        return self.deliveries(replica)

    def deliveries(self, replica: PartitionReplica) -> Deliveries | None:
        """Return the queue's state in one partition, or None if the queue does not exist or its creation is
        not committed yet.
        """
        deliveries = replica.queues.get(self._group)
        if deliveries is not None:
            return deliveries
        # The queue must exist in both the leader's uncommitted state and the committed one.
        if any(
            self._group not in state.queues.by_group for state in (replica.check_leading(), replica.machine)
        ):
            return None

        since_ms, _, _ = replica.leadership_start
        deliveries = Deliveries(
            replica,
            self._group,
            claims_below=self._inherited_below(replica),
            since_ms=since_ms,
            listener=self,
            commit_previous_transaction=replica.commit_previous_transaction,
        )
        replica.queues[self._group] = deliveries
        deliveries.set_ordering(self._ordering)

        # Spread the newest settings between this partition and the others that this broker leads.
        stored = replica.check_leading().queues.queue(self._group).settings or self.settings
        if stored is not None:
            self.configure(stored, replaces=False)
        return deliveries

    def _on_queue_opened(self, _: Any, error: RaftlogError | None) -> None:
        if error is None:
            self.wake()

    def stopped_serving(self, partition: int, queue: Deliveries, error: RaftlogError) -> None:
        """Notify workers that this broker no longer serves a partition, so that they claim their tasks at the
        new leader.
        """
        for waiter in list(self.waiting_share_fetches):
            waiter.moved()
        for worker in queue.leases:
            session = self._sessions.get(worker)
            if session is not None:
                session.unstarted.pop(partition, None)
                session.errors[partition] = wire_error(error)
                session.revoked_tasks.pop(partition, None)
                self._notify(session)

    @property
    def workers(self) -> dict[str, str]:
        """Maps each worker id to the client id of its process."""
        return {worker: session.client_id for worker, session in self._sessions.items()} | self.members

    def failing_workers(self) -> list[tuple[str, int]]:
        """Return the client id of each worker whose calls are all failing, and for how many milliseconds."""
        # A worker that has recovered may be busy with the tasks of other brokers, and send nothing here.
        oldest_ms = self._host.now_ms() - SILENT_SESSION_MS
        return [
            (session.client_id, session.failing_ms)
            for session in self._sessions.values()
            if session.failing_ms > 0 and session.failing_reported_ms >= oldest_ms
        ]

    def idle_ms(self, since_ms: int) -> int:
        """Return how long the queue has been without workers, or 0 if it has some.

        Time before ``since_ms`` is not counted.
        """
        if self._sessions or self.members:
            return 0
        return self._host.now_ms() - max(self._last_worker_left_ms, since_ms)

    @property
    def is_idle(self) -> bool:
        """Whether the queue has no workers on this broker, and the broker leads none of its partitions."""
        return not (self._sessions or self.members or self._partitions)

    @property
    def exists(self) -> bool:
        """Whether the queue has a worker on this broker, or exists in a partition that this broker leads."""
        if self._sessions or self.members or self.waiting_share_fetches:
            return True
        staged = (replica.staged for replica in self._partitions.values())
        return any(state is not None and self._group in state.queues.by_group for state in staged)

    # -- delivering tasks ------------------------------------------------------------------------------------

    def batch_committed(self, queue: Deliveries, frame: Buffer, first: int, end: int) -> None:
        """Deliver a newly committed batch immediately, if a waiting worker can take all of it. Otherwise its
        records are found by the regular scan.
        """
        # Leave the batch to the regular path if that is already running, or if Kafka consumers
        # (``waiting_share_fetches``) are waiting for tasks too.
        if self._is_delivery_loop_running or self.waiting_share_fetches or not self._waiting_sessions:
            return
        session = next(iter(self._waiting_sessions.values()))
        poll = session.poll
        count = end - first
        # A request with a rate limit needs permits first, which only the regular path gets.
        if poll is None or poll.rate or count > poll.tasks_max:
            return
        if count > 1 and len(self._waiting_sessions) > 1:
            return  # The regular path shares the tasks among the waiting workers.

        connection = poll.reply.connection
        if connection is None or connection.closed or len(frame) > poll.bytes_max:
            return
        # The connection already has as many reads in flight as it may.
        read_permits = connection.read_permits
        if read_permits is not None and not read_permits.is_free:
            return

        if queue.deliver_new_batch(session.worker, frame, first=first, end=end, limit_ms=poll.limit_ms):
            tasks = Runs([(first, end)])
            row = TakenTasks(queue.partition, tasks.packed(), len(frame), life=queue.life)
            self._respond(session, poll, [row], [frame])

    def wake(self) -> None:
        """Try to serve the waiting workers, because tasks or a new request may have arrived."""
        self._is_woken = True
        if not (self._waiting_sessions or self.waiting_share_fetches) or not self.may_have_tasks:
            return
        if self._waiting_sessions and not self._is_delivery_loop_running:
            self._is_delivery_loop_running = True
            self._host.spawn(self._serve_waiting_sessions())
        for waiter in list(self.waiting_share_fetches):
            waiter.wake()

    @property
    def may_have_tasks(self) -> bool:
        """Whether any partition may have tasks to deliver.

        A single new task can wake hundreds of waiting workers. This check is much cheaper than letting each
        try to take it.
        """
        queues = (replica.queues.get(self._group) for replica in self._partitions.values())
        return any(queue is None or queue.available > 0 for queue in queues)

    async def _serve_waiting_sessions(self) -> None:
        try:
            while self._is_woken and self._waiting_sessions:
                self._is_woken = False
                for session in list(self._waiting_sessions.values()):
                    if not self.may_have_tasks:
                        break
                    poll = session.poll
                    if poll is not None and self._waiting_sessions.get(session.worker) is session:
                        await self._give_if_connection_free(session, poll)
                if self._is_woken and self._waiting_sessions:
                    await asyncio.sleep(0)
        finally:
            self._is_delivery_loop_running = False

    async def _give_if_connection_free(self, session: Session, poll: Poll) -> None:
        """Deliver tasks to a worker, unless its connection already has too much data in flight. In that case
        retry later, without blocking other workers.
        """
        read_permits = None if session.connection is None else session.connection.read_permits
        if read_permits is None:
            await self._deliver_fair_share(session, poll)
        elif read_permits.is_free:
            read_permits.take()
            try:
                await self._deliver_fair_share(session, poll)
            finally:
                read_permits.release()
        else:
            read_permits.when_free(self.wake)

    async def _deliver_fair_share(self, session: Session, poll: Poll) -> None:
        """Deliver a fair share of the available tasks to a worker, if there are any."""
        rows: list[TakenTasks] = []
        frames: list[Buffer] = []
        # While the request is busy, its timeout sends no response. ``_finish_delivery`` does that afterwards.
        poll.is_reading_tasks = True
        try:
            queues = list(self.open(session.rights))
            room = self._fair_share(session, poll, queues)
            bytes_left = poll.bytes_max
            queues = self._rotate(queues)
            # Sort the partitions by priority, and reduce ``room`` to what the rate limit allows.
            if room > 0 and (poll.rate or self._ordering.by_priority):
                room = await self._sort_and_apply_rate_limit(queues, poll, room)

            for queue in queues:
                if room <= 0 or (bytes_left <= 0 and rows):
                    break
                try:
                    delivery = await queue.lease_and_read(
                        session.worker, room, max(bytes_left, 1), poll.limit_ms, key_rate=poll.key_rate
                    )
                except RaftlogError as error:
                    if not isinstance(error, NotLeader):
                        rows.append(TakenTasks(queue.partition, error=read_error(error)))
                    continue
                if delivery is not None:
                    length = sum(map(len, delivery.frames))
                    rows.append(_taken_row(queue, delivery, length))
                    frames += delivery.frames
                    room -= delivery.tasks.size
                    self._permits.use(delivery.tasks.size)
                    bytes_left -= length
        except RaftlogError as error:
            poll.is_reading_tasks = False
            self._fail_poll(session, poll, error)
            return

        poll.is_reading_tasks = False
        self._finish_delivery(session, poll, rows, frames)

    def _fair_share(self, session: Session, poll: Poll, queues: list[Deliveries]) -> int:
        """Return how many of the available tasks this worker may get, given how many others are waiting."""
        available = sum(queue.available for queue in queues)
        waiting = len(self._waiting_sessions) + len(self.waiting_share_fetches)
        fair_share = -(-available // waiting)  # rounded up
        if self._has_outdated_settings(session):  # one of the partitions has just revealed newer settings
            return 0
        return min(poll.tasks_max, fair_share)

    def _rotate(self, queues: list[Deliveries]) -> list[Deliveries]:
        """Start at another partition each time, so that none is starved."""
        self._partition_rotation += 1
        first = self._partition_rotation % len(queues) if queues else 0
        return queues[first:] + queues[:first]

    def _finish_delivery(
        self, session: Session, poll: Poll, rows: list[TakenTasks], frames: list[Buffer]
    ) -> None:
        """Send the tasks that were read for a request, or take them back if the worker has left meanwhile.

        If there is nothing to send, the request keeps waiting.
        """
        connection = poll.reply.connection
        if connection is None or connection.closed or self._sessions.get(session.worker) is not session:
            # Stop serving this request now, even though the connection's loss has not been reported yet.
            if session.poll is poll:
                self._end_wait(session)
                session.end_after(BROKEN_SESSION_MS, self._end_session)
            self._take_back(session, rows)
            self._send_poll_response(poll, rows=[], frames=[])
            return

        # During the read, a newer request may have replaced this one, or its timeout may have fired, which
        # clears ``poll.timer``. Neither sends a response while tasks are being read, so send it now, even if
        # it is empty.
        has_ended = poll is not session.poll or poll.timer is None
        if rows or session.has_notifications or self._has_outdated_settings(session) or has_ended:
            has_more_tasks = (
                bool(frames)
                and not poll.rate
                and any(queue.available > 0 for queue in self._open_deliveries())
            )
            self._respond(session, poll, rows, frames, more=has_more_tasks)

    async def _sort_and_apply_rate_limit(self, queues: list[Deliveries], poll: Poll, room: int) -> int:
        """Sort the partitions by the priority of their next task, and return how many tasks the rate limit
        allows.
        """
        for queue in queues:
            with suppress(RaftlogError):  # give() raises the error again, and the worker is told then
                if not await queue.scan(room):
                    self.wake()
        queues.sort(key=lambda queue: -queue.priority)
        if not poll.rate:
            return room
        return min(room, self._permits.available(poll.rate, sum(queue.free_count for queue in queues)))

    def _take_back(self, session: Session, rows: list[TakenTasks]) -> None:
        """Take back tasks that were leased to a worker which left before they could be sent."""
        for row in rows:
            replica = self._partitions.get(row.partition)
            queue = None if replica is None else replica.queues.get(self._group)
            if queue is not None:
                with suppress(NotLeader):
                    queue.take_back(session.worker, Runs.unpack(row.tasks))

    def _fail_poll(self, session: Session, poll: Poll, error: RaftlogError) -> None:
        if session.poll is poll:
            session.poll = None
            self._waiting_sessions.pop(session.worker, None)
            session.end_after(SILENT_SESSION_MS, self._on_session_timeout)
        if poll.timer is not None:
            poll.timer.cancel()
        if not poll.reply.is_done:
            poll.reply.fail(error)

    def _respond(
        self,
        session: Session,
        poll: Poll,
        rows: list[TakenTasks],
        frames: list[Buffer],
        *,
        more: bool = False,
    ) -> None:
        """Respond to a worker's request, and include all pending notifications. ``more`` means that further
        tasks are available.
        """
        # If the worker reports each task that it starts, remember these tasks, so that they can be taken back
        # if it does not start them in time.
        if session.reports_task_starts:
            self._track_unstarted_tasks(session, rows)
        # A newer request may have replaced this one, and then gets the notifications instead.
        if session.poll is poll:
            session.poll = None
            self._waiting_sessions.pop(session.worker, None)
            revoked = session.revoked_tasks
            session.revoked_tasks = {}
            errors = session.errors
            session.errors = {}
            rows += [TakenTasks(partition, lost=tasks.packed()) for partition, tasks in revoked.items()]
            rows += [TakenTasks(partition, error=error) for partition, error in errors.items()]
            session.end_after(SILENT_SESSION_MS, self._on_session_timeout)

        lost_workers = self._lost_workers
        self._lost_workers = []
        settings = self.settings if self._has_outdated_settings(session) else None
        self._send_poll_response(poll, rows, frames, lost_workers, more=more, settings=settings)

    def _open_deliveries(self) -> Iterable[Deliveries]:
        for replica in self._partitions.values():
            queue = replica.queues.get(self._group)
            if queue is not None and replica.staged is not None:
                yield queue

    def _send_poll_response(
        self,
        poll: Poll,
        rows: list[TakenTasks],
        frames: list[Buffer],
        lost_workers: Sequence[str] = (),
        *,
        more: bool = False,
        settings: StoredSettings | None = None,
    ) -> None:
        """Send the response to a worker's long poll, unless it already has one.

        ``lost_workers`` has the ids of lost workers, whose open transactions this worker is to end.
        ``settings`` is given if the worker has to adopt newer ones.
        """
        if poll.timer is not None:
            poll.timer.cancel()
            poll.timer = None
        if not poll.reply.is_done:
            waited_ms = self._host.now_ms() - poll.since_ms
            response = TakeTasksResponse(
                rows,
                more=more,
                gone=lost_workers,
                waited_ms=waited_ms,
                settings=settings,
            )
            poll.reply.ok(response, frames)


class TaskQueues:
    """All task queues on one broker.

    Args:
        host: the broker.
    """

    def __init__(self, host: PartitionHost) -> None:
        self._host = host
        self._led_replicas: dict[bytes, dict[int, PartitionReplica]] = {}
        """The replicas that this broker leads, by topic id and then by partition number."""
        self._queues: dict[tuple[bytes, str], TaskQueue] = {}
        self._count_after_pruning = 0
        """The number of queue objects that remained after the unused ones were last pruned."""
        self._attempts = LostAttempts(host.now_ms)
        self._writers: dict[PartitionReplica, ResultWriter] = {}
        self.schedulers: Final = Schedulers()
        self.reservations: Final = IdReservations()

    def queue(self, topic_id: bytes, group: str) -> TaskQueue:
        """Return the object for this queue, creating it on first use."""
        queue = self._queues.get((topic_id, group))
        if queue is None:
            # Prune unused entries, because workers can name arbitrary groups.
            if len(self._queues) >= 2 * self._count_after_pruning + _PRUNE_MARGIN:
                self._drop_queues([key for key, candidate in self._queues.items() if not candidate.exists])
                self._count_after_pruning = len(self._queues)
            led = self._led_replicas.setdefault(topic_id, {})
            queue = TaskQueue(self._host, topic_id, group, partitions=led, attempts=self._attempts)
            self._queues[topic_id, group] = queue
        return queue

    def note_marks(self, marks: TaskMarks, connection: ServerConnection) -> None:
        """Pass a worker's start and completion notifications to its queue. See
        :meth:`TaskQueue.note_marks`.
        """
        queue = self._queues.get((marks.topic_id, marks.group_id))
        if queue is not None:
            queue.note_marks(marks, connection)

    def led(self, topic_id: bytes) -> dict[int, PartitionReplica]:
        """Return the replicas of this topic that this broker leads, by partition number."""
        return self._led_replicas.get(topic_id, {})

    def deliveries(self, replica: PartitionReplica, group: str) -> Deliveries | None:
        """Return a queue's state in one partition, or None if the queue does not exist or is still being
        created.
        """
        return self.queue(replica.log.spec.topic_id, group).deliveries(replica)

    def has_workers(self, replica: PartitionReplica, group: str) -> bool:
        """Return whether any worker of this group is connected to this broker."""
        return bool(self.queue(replica.log.spec.topic_id, group).workers)

    def result_writer(self, replica: PartitionReplica) -> ResultWriter:
        """Return the result writer for a partition that this broker leads, creating it if needed."""
        if replica not in self._writers:
            writer = self._host.random_for(replica.log.spec.partition).getrandbits(62)
            self._writers[replica] = ResultWriter(replica, writer)
        return self._writers[replica]

    def forget(self, replica: PartitionReplica, group: str, error: RaftlogError) -> None:
        """Discard a queue's in-memory state in this partition, after a deletion, a reset or a loss of
        leadership.
        """
        queue = replica.queues.pop(group, None)
        if queue is not None:
            self.queue(replica.log.spec.topic_id, group).stopped_serving(queue.partition, queue, error)
            queue.close(error)

    def began_serving(self, replica: PartitionReplica) -> None:
        """Start serving the queues and schedules of a partition that this broker now leads."""
        self.schedulers.began_serving(replica)
        spec = replica.log.spec
        self._led_replicas.setdefault(spec.topic_id, {})[spec.partition] = replica
        if replica.machine.queues.outbox.results:
            self.result_writer(replica)
        for (topic_id, _), queue in self._queues.items():
            if topic_id == spec.topic_id:
                queue.wake()

    def stopped_serving(self, replica: PartitionReplica, error: RaftlogError) -> None:
        """Stop serving the queues and schedules of a partition that this broker no longer leads."""
        self.schedulers.stopped_serving(replica)
        spec = replica.log.spec
        self._led_replicas.get(spec.topic_id, {}).pop(spec.partition, None)
        if replica in self._writers:
            self._writers.pop(replica).close()
        for group in list(replica.queues):
            self.forget(replica, group, error)
        self._drop_queues([key for key, queue in self._queues.items() if queue.is_idle], spec.topic_id)

    def _drop_queues(self, keys: Sequence[tuple[bytes, str]], *topic_ids: bytes) -> None:
        """Forget the queues with these keys.

        Also forget the topics of those queues, and the topics in ``topic_ids``, unless a topic still has a
        queue or a partition that this broker leads.
        """
        for key in keys:
            del self._queues[key]
        # Each queue object shares its topic's dict in ``_led_replicas``. As long as a topic has a queue, keep
        # the dict even if it is empty. If the dict were deleted, replicas that are added later would go into
        # a new dict, and the queue would not see them.
        with_queues = {topic_id for topic_id, _ in self._queues}
        for topic_id in {*topic_ids, *(topic_id for topic_id, _ in keys)} - with_queues:
            if not self._led_replicas.get(topic_id):
                self._led_replicas.pop(topic_id, None)

    def batch_committed(self, replica: PartitionReplica, frame: Buffer, first: int) -> None:
        """Offer a newly committed batch to each of the partition's queues."""
        for group, queue in replica.queues.items():
            task_queue = self._queues[replica.log.spec.topic_id, group]
            task_queue.batch_committed(queue, frame, first, replica.machine.next_offset)

    def entries_applied(self, replica: PartitionReplica) -> None:
        """Wake the partition's queues, because records were committed or transactions ended."""
        for group in replica.queues:
            self._queues[replica.log.spec.topic_id, group].wake()

    def ended(self) -> Iterator[tuple[bytes, str, EndedTasks]]:
        """Yield (topic id, group, counters) for each queue that has been used on this broker."""
        for (topic_id, group), queue in self._queues.items():
            yield topic_id, group, queue.ended

    def connection_lost(self, connection: ServerConnection) -> None:
        """Notify all queues that a client's connection broke."""
        for queue in self._queues.values():
            queue.connection_lost(connection)


def _taken_row(queue: Deliveries, given: DeliveredTasks, length: int) -> TakenTasks:
    """Describe the tasks that a worker gets from one partition. Their frames have ``length`` bytes."""
    return TakenTasks(
        queue.partition,
        given.tasks.packed(),
        length,
        given.failed,
        is_suspect=given.is_suspect,
        life=queue.life,
        lost_workers=given.lost_workers,
        timed_out=given.timed_out,
    )
