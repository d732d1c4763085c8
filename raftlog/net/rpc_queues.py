"""Rpcs of queues of tasks: from workers to the leaders of a topic's partitions.

A *worker* is a process that takes tasks, under an id that it has made up. It keeps one TakeTasks open at each
broker from which it has tasks. That is its sign of life, and tells it of tasks that it has lost. Sets of
offsets are numbers (skip, take, skip, take, …), as :class:`raftlog.record.runs.Runs` packs them.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from raftlog.net.rpc import CommittedBefore, Request, Struct, WireError
from raftlog.record.runs import PackedRuns, Runs

NO_WORKER: Final = ""
"""Whoever cancels tasks has none of them."""
NO_TASK: Final = -1
UNBEGUN_MS: Final = 3_000
RATE_MIN: Final = 1e-6
RATE_MAX: Final = 1e6
NOTE_CHARS_MAX: Final = 200


def transactional_id_of(group: str, worker: str) -> str:
    """The id of the transactions in which a worker ends tasks."""
    return f"{group[:200]}-{worker}"


class HeldTasks(Struct, frozen=True):
    """What a worker has of a partition, for a leader that may not know it."""

    partition: int
    tasks: list[tuple[int, PackedRuns]]
    """(attempt, the tasks that are in it)."""
    newest_term: int = -1
    """Term of the newest of these records, by which a truncated log is detected."""

    def named(self) -> Runs:
        """The tasks of all attempts; raises ValueError if these are no sets of offsets."""
        return Runs(sorted(each for _, packed in self.tasks for each in Runs.unpack(packed)))


class TakenTasks(Struct, frozen=True):
    """Tasks of one partition."""

    partition: int
    tasks: PackedRuns = ()
    """They are the worker's from now on."""
    length: int = 0
    """Bytes of this partition's frames in the payload. Partitions are in the order of the answer. The frames
    hold whole batches, and so records that are not the worker's."""
    failed: Sequence[tuple[int, int]] = ()
    """(offset, how often the task has failed) for those of them that have."""
    lost: PackedRuns = ()
    """Tasks that are not the worker's any more."""
    error: WireError | None = None
    """The broker does not lead the partition any more: the worker tells the new leader what it has."""
    is_suspect: bool = False
    """The only task here may have killed its last worker."""


class TakeTasksResponse(Struct, frozen=True):
    partitions: list[TakenTasks]
    """Those with news."""
    more: bool = False
    """There are more tasks here that nobody has."""
    gone: Sequence[str] = ()
    """Workers that were lost, and whose users may write in their transactions. Whoever hears it ends these,
    which hold up results."""
    waited_ms: int = -1
    """How long the request has been at the broker. -1: the broker knows no field of a request behind
    ``by_key``."""
    takes_results: bool = False
    """Whether all brokers know ``SettledTasks.results``."""


class TakeTasksRequest(Request[TakeTasksResponse], frozen=True):
    """Wait up to ``wait_ms`` for tasks of any partition that the broker leads. The worker's next request ends
    the wait of the one before. A queue that does not exist yet begins at the first record."""

    topic_id: bytes
    group_id: str
    worker: str
    room: int
    """The most tasks that the worker wants; 0: only news of those that it has. -1: it leaves, and gives back
    what it has without having begun it."""
    bytes_max: int
    """Soft limit for the records."""
    wait_ms: int
    limit_ms: int = 0
    """Tasks that are not finished after this time go to others; 0: there is no limit."""
    held: Sequence[HeldTasks] = ()
    """Once on each new connection, and to each new leader."""
    by_key: bool = False
    """One task of a key at a time, in the order of the log."""
    by_priority: bool = False
    """Tasks of a higher priority first."""
    rate: float = 0.0
    """So many tasks of the whole queue are given out in a second; 0: there is no limit."""
    key_rate: float = 0.0
    """The same for those of one key."""
    reports: bool = False
    """The worker says which tasks it begins. The others go back after :data:`UNBEGUN_MS`, without a word."""

    api = 84
    response = TakeTasksResponse


class SettledTasks(Struct, frozen=True):
    """The outcome of tasks of one partition."""

    partition: int
    done: PackedRuns = ()
    returned: Sequence[tuple[int, int, int]] = ()
    """(offset, how often the task has failed, milliseconds until it is given out again). If the number is the
    one with which the worker got it, the task was not begun."""
    newest_term: int = -1
    """As in HeldTasks."""
    results: Sequence[tuple[int, bytes]] = ()
    """(offset, result) for those of ``done`` that have one. The leader writes them to their topic."""

    @property
    def count(self) -> int:
        """How many ranges and single tasks it names."""
        return len(self.done) // 2 + len(self.returned) + len(self.results)


class SettledPartition(Struct, frozen=True):
    error: WireError | None = None
    refused: PackedRuns = ()
    """Tasks that are not the worker's any more, and about which it has changed nothing."""


class SettleTasksResponse(Struct, frozen=True):
    partitions: list[SettledPartition]
    """In the order of the request."""


class SettleTasksRequest(Request[SettleTasksResponse], frozen=True):
    """Finish tasks, or give them back. The answer comes when that is committed. What is finished already is a
    success, so the request may be repeated. If the only partition of a request is refused, the answer is the
    error itself.

    With ``producer`` the tasks are finished if this transaction commits. Then it is all of a partition's
    tasks or none, and the error is TaskLost.
    """

    topic_id: bytes
    group_id: str
    worker: str
    """NO_WORKER cancels tasks, whoever has them."""
    partitions: list[SettledTasks]
    producer: tuple[int, int] | None = None
    """(producer id, epoch) of a transaction in which the partitions are enlisted."""
    before: CommittedBefore | None = None
    """The producer's previous transaction, as with records."""
    transactional_id: str = ""
    """The producer's, by which its coordinator is found."""

    api = 85
    response = SettleTasksResponse


class ReportTasksResponse(Struct, frozen=True):
    refused: PackedRuns = ()
    """Those of the begun tasks that are not the worker's."""


class ReportTasksRequest(Request[ReportTasksResponse], frozen=True):
    """To the leader of a partition: a worker begins tasks, or has come so far with some. A task that has gone
    back because it was not begun in time is the worker's again, unless another one has got it."""

    topic_id: bytes
    group_id: str
    worker: str
    partition: int
    begun: list[tuple[int, PackedRuns]]
    """As ``HeldTasks.tasks``."""
    limit_ms: int = 0
    """As in TakeTasksRequest."""
    progress: Sequence[tuple[int, float, str]] = ()
    """(offset, how much of it is done from 0 to 1, a note)."""

    api = 120
    response = ReportTasksResponse


class TaskMarks(Struct, frozen=True):
    """One-way, to a broker that has given tasks to a worker: it begins one of them, and others are done. The
    broker needs that only if the worker falls silent, or is lost: then it finishes these, and leaves that one
    alone."""

    topic_id: bytes
    group_id: str
    worker: str
    partition: int
    begun: int
    """The offset, or NO_TASK."""
    done: Sequence[tuple[int, int]] = ()
    """(partition, offset) of tasks that have no result."""

    api = 123


class TaskPermitsResponse(Struct, frozen=True):
    count: int
    """So many tasks may be given out."""
    wait_ms: int
    """After this time."""


class TaskPermitsRequest(Request[TaskPermitsResponse], frozen=True):
    """From a broker to the leader of partition 0: it has ``wanted`` tasks of a queue with a rate limit."""

    topic_id: bytes
    group_id: str
    rate: float
    wanted: int

    api = 121
    response = TaskPermitsResponse


class FindTaskResponse(Struct, frozen=True):
    offset: int = -1
    """Of the task; -1: the partition knows none."""
    time_ms: int = 0
    """When it was written, by the leader's wall clock."""
    is_full: bool = False
    """A further id would take the place of one whose task is not finished."""


class FindTaskRequest(Request[FindTaskResponse], frozen=True):
    """To the leader of a partition: the task with an id of its caller's."""

    topic_id: bytes
    partition: int
    digest: int
    """Of the id: the producer id of the task's batch."""
    confirms: bool = True
    """A majority confirms that the broker leads, before it says that there is none."""

    api = 122
    response = FindTaskResponse


WAITING: Final = "waiting"
RUNNING: Final = "running"
FINISHED: Final = "finished"
DELAYED: Final = "delayed"


class TaskRow(Struct, frozen=True):
    partition: int
    offset: int
    state: str
    """WAITING, RUNNING, DELAYED or FINISHED."""
    failed: int
    """How often it has failed."""
    due_in_ms: int = 0
    """For how long it is still delayed."""
    progress: tuple[float, str] | None = None
    """What its worker has last said."""


class QueueRow(Struct, frozen=True):
    """A queue in one partition."""

    topic_id: bytes
    partition: int
    group_id: str
    start: int
    """All tasks below this offset are finished."""
    end: int
    """The offset after the last record that is committed."""
    waiting: int
    """Tasks that nobody has. Markers of transactions behind the last task that was given out count, too."""
    running: int
    delayed: int
    failed: int
    """Tasks that have failed, and are not finished."""
    oldest_ms: int
    """How long ago the oldest task that is not finished was put there; -1: there is none."""
    workers: dict[str, int]
    """Client id of each process that takes tasks -> how many it has of this partition."""
    keeps: bool
    """Whether retention spares tasks that are not finished."""
    is_full: bool = False
    """There are so many gaps between finished tasks that only the oldest ones are given out."""
    idle_ms: int = 0
    """How long this leader has had no worker of the queue; 0: it has some."""
    dead_partitions: int = -1
    """How many partitions the topic of its dead letters has; 0: there is none; -1: unknown."""


class DeadLettersRow(Struct, frozen=True):
    """The dead letters of the topic ``topic_id`` in one partition of the topic ``letters_id``."""

    topic_id: bytes
    letters_id: bytes
    partition: int
    count: int


class DescribeQueuesResponse(Struct, frozen=True):
    queues: list[QueueRow]
    tasks: Sequence[TaskRow] = ()
    dead: Sequence[DeadLettersRow] = ()


class DescribeQueuesRequest(Request[DescribeQueuesResponse], frozen=True):
    """To each broker: the queues in the partitions that it leads."""

    topics: list[bytes] | None = None
    """Topic ids; None: all."""
    groups: list[str] | None = None
    """None: all."""
    tasks: Sequence[tuple[int, int]] = ()
    """(partition, offset) of single tasks of the only topic and group."""
    names_only: bool = False
    """One row for each topic and group is enough, and of it only the names count."""
    counts_dead: bool = False
    """Count the dead letters of these topics, too."""

    api = 86
    response = DescribeQueuesResponse


OPEN: Final = "open"
MOVE: Final = "move"
DELETE: Final = "delete"


class AlterQueueResponse(Struct, frozen=True):
    keeps: bool = True
    """False: the queue is there, and retention does not spare its tasks."""


class AlterQueueRequest(Request[AlterQueueResponse], frozen=True):
    """To the leader of the partition: create a queue, or change one that nobody uses."""

    topic_id: bytes
    partition: int
    group_id: str
    action: str
    """OPEN: it exists afterwards, and an existing one stays as it is. MOVE: it begins again at ``start``.
    DELETE: it is forgotten."""
    start: int = 0
    """The first offset whose record is a task; OFFSET_END: the next one that is written."""
    keeps: bool = True
    """Retention spares tasks that are not finished. A queue that does that goes on with it. Ignored if
    the user may only read the topic."""
    leaves_reserve: bool = False
    """A broker asks for a user: create none of the last queues that a partition has room for."""

    api = 87
    response = AlterQueueResponse
