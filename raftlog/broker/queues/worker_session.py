"""A broker's state for one queue worker, and for the long poll with which that worker waits for tasks."""

import asyncio
from collections.abc import Mapping
from typing import Any, Final, Protocol

from raftlog.broker.partitions.partition_replica import PartitionReplica
from raftlog.broker.queues.deliveries import Ordering
from raftlog.model.queue_settings import StoredSettings
from raftlog.model.runs import OFFSET_MAX, Runs
from raftlog.net.rpc import WireError
from raftlog.net.rpc_queues import UNSTARTED_RELEASE_MS, TakeTasksRequest
from raftlog.net.server import Reply, ServerConnection

ROOM_MAX: Final = 10_000
"""Maximum number of tasks in one response."""
TAKE_BYTES_MAX: Final = 16 << 20
"""Maximum size of the tasks in one response. Even if the last batch exceeds it, the response fits in a
network frame.
"""


class WorkerRights(Protocol):
    """The permissions of a worker's user, beyond taking tasks."""

    @property
    def principal(self) -> str:
        """The user's name, or an empty string if the client authenticated with the cluster's secret."""

    def may_keep(self, topic: str) -> bool:
        """Return whether a queue that this user creates may hold back the topic's retention."""

    def may_abort(self, transactional_id: str) -> bool:
        """Return whether this user may abort transactions with this transactional id."""

    def check_room(self, replica: PartitionReplica) -> None:
        """Raise ConfigError if this user may not create another queue in this partition."""


class Poll:
    """A worker's pending request for tasks (a long poll)."""

    __slots__ = (
        "bytes_max",
        "is_reading_tasks",
        "key_rate",
        "limit_ms",
        "rate",
        "reply",
        "since_ms",
        "tasks_max",
        "timer",
    )

    def __init__(self, request: TakeTasksRequest, reply: Reply, bytes_max: int, now_ms: int) -> None:
        self.since_ms = now_ms
        self.rate = request.rate
        self.key_rate = request.key_rate
        self.reply = reply
        self.tasks_max = min(request.room, ROOM_MAX)
        self.bytes_max = min(bytes_max, TAKE_BYTES_MAX)
        self.limit_ms = request.limit_ms
        self.is_reading_tasks = False
        """True while tasks are being read for this request."""
        self.timer: asyncio.TimerHandle | None = None


class Session:
    """The broker's state for one worker of a queue."""

    __slots__ = (
        "client_id",
        "connection",
        "done",
        "errors",
        "failing_ms",
        "failing_reported_ms",
        "has_start_check_scheduled",
        "last_delivery_ms",
        "marks",
        "marks_connection",
        "ordering",
        "poll",
        "reports_task_starts",
        "revoked_tasks",
        "rights",
        "settings",
        "start_timeout_ms",
        "timer",
        "unstarted",
        "worker",
    )

    def __init__(self, worker: str, rights: WorkerRights) -> None:
        self.worker = worker
        self.rights = rights
        self.client_id = ""
        self.connection: ServerConnection | None = None
        self.poll: Poll | None = None
        self.ordering = Ordering()
        self.settings: StoredSettings | None = None
        """The settings in the worker's latest request, or None if the worker's release stores none."""
        self.revoked_tasks: dict[int, Runs] = {}
        """The tasks, by partition, whose leases were taken from this worker. The next response tells the
        worker.
        """
        self.errors: dict[int, WireError] = {}
        """The errors, by partition, to include in the next response. After such an error, the worker must
        tell the partition's leader again which tasks it holds.
        """
        self.timer: asyncio.TimerHandle | None = None
        """The timer that ends the session."""
        self.reports_task_starts = False
        """True if the worker reports each task that it starts, so that the broker can take back unstarted
        ones.
        """
        self.unstarted: dict[int, Runs] = {}
        """The tasks, by partition, that were delivered to the worker but not started. May include some that
        it has since returned.
        """
        self.last_delivery_ms = 0
        """When the worker last received tasks."""
        self.start_timeout_ms = UNSTARTED_RELEASE_MS
        """How long after a delivery the worker may take to start its tasks, before they are redelivered."""
        self.failing_ms = 0
        """For how long all calls of the worker had failed, according to its latest request."""
        self.failing_reported_ms = 0
        """When that request arrived."""
        # True while a check for tasks that the worker has not started is scheduled.
        self.has_start_check_scheduled = False
        self.marks: dict[tuple[int, int], bool] = {}
        """The worker's unprocessed notifications (marks), keyed by (partition, offset): True if the task is
        done, False if it has only started.
        """
        self.marks_connection: ServerConnection | None = None
        self.done: dict[int, Runs] = {}
        """The tasks, by partition, that the worker has marked as done. May include some that have since been
        acknowledged.
        """

    def read_marks(self, leases: Mapping[int, Runs]) -> None:
        """Process the buffered start and completion notifications (marks), and forget tasks that are no
        longer in ``leases``.
        """
        marks = self.marks
        self.marks = {}
        begun: dict[int, list[int]] = {}
        for partition, offset in marks:
            if partition in leases and 0 <= offset < OFFSET_MAX:
                begun.setdefault(partition, []).append(offset)

        for partition, offsets in begun.items():
            offsets.sort()
            self.record_started(partition, Runs.of(offsets))
            done = Runs.of(offset for offset in offsets if marks[partition, offset])
            self.done.setdefault(partition, Runs()).update(done)

        self.unstarted = _intersect_with_leases(self.unstarted, leases)
        self.done = _intersect_with_leases(self.done, leases)

    def record_started(self, partition: int, tasks: Runs) -> None:
        """Record that the worker is starting these tasks, possibly for a second time."""
        for by_partition in (self.unstarted, self.done):
            if partition in by_partition:
                by_partition[partition].subtract(tasks)

    @property
    def is_being_read(self) -> bool:
        """Whether the broker is reading from the worker, rather than having paused one of its connections."""
        marks = self.marks_connection
        return (
            self.connection is not None
            and self.connection.is_reading
            and (marks is None or marks.closed or marks.is_reading)
        )

    @property
    def has_notifications(self) -> bool:
        """Whether there are lost tasks or errors to report to the worker."""
        return bool(self.revoked_tasks or self.errors)

    def end_after(self, delay_ms: int, end: Any) -> None:
        """Call ``end`` with this session after ``delay_ms``, replacing any previous timer. A delay of 0 only
        cancels the timer.
        """
        if self.timer is not None:
            self.timer.cancel()
            self.timer = None
        if delay_ms:
            self.timer = asyncio.get_running_loop().call_later(delay_ms / 1000, end, self)


def _intersect_with_leases(tasks: dict[int, Runs], leases: Mapping[int, Runs]) -> dict[int, Runs]:
    still_leased = (
        (partition, tasks[partition].common(own)) for partition, own in leases.items() if partition in tasks
    )
    return {partition: remaining for partition, remaining in still_leased if remaining}
