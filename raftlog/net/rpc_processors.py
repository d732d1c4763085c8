"""RPCs that show what consumer groups and the processors of ``log.process`` are doing."""

from typing import Final

from raftlog.model.time_status import TimeStatus
from raftlog.model.worker_status import ProcessorSetup, WorkerReport
from raftlog.net.rpc import Empty, Request, Struct


class ReportWorkerRequest(Request[Empty], frozen=True):
    """Reports the status of one worker of ``log.process``.

    The worker sends this to every broker that has a replica of its group's ``__groups`` partition, so that a
    new coordinator already knows it. The brokers keep the report in memory only.
    """

    group_id: str
    worker: str
    """A name that is unique among the group's running workers."""
    setup: ProcessorSetup
    report: WorkerReport
    time: TimeStatus | None = None
    """The value is None for a worker without event time."""

    api = 140
    response = Empty


class WorkerRow(Struct, frozen=True):
    worker: str
    client_id: str
    report: WorkerReport


class ProcessorRow(Struct, frozen=True):
    setup: ProcessorSetup
    summary: WorkerReport
    """The status of the processor as a whole. Its error is the latest one of any present or past worker."""
    workers: list[WorkerRow]
    """The workers that are running."""
    time: TimeStatus | None = None


class UnreadRow(Struct, frozen=True):
    """Describes the records of one partition that a group has not read yet."""

    topic_id: bytes
    partition: int
    age_s: float
    """How long ago the oldest of these records was appended."""
    stalled_s: float
    """For how long these records have waited without any progress of the group in this partition."""


class GroupStatusRow(Struct, frozen=True):
    group_id: str
    presence: str
    """Whether anything reads for the group: "running", "lost", "stopped", "finished" or "abandoned"."""
    processor: ProcessorRow | None
    unread: list[UnreadRow]
    """The partitions that are known to have unread records."""
    dead_letter_topics: list[bytes]
    """The ids of the existing topics in which the group is expected to put its dead letters."""


class GroupStatusResponse(Struct, frozen=True):
    groups: list[GroupStatusRow]


class GroupStatusRequest(Request[GroupStatusResponse], frozen=True):
    """Asks a coordinator for the status of the named ``groups``, or of all its groups.

    Unlike DescribeGroups, this includes the groups of processors that read through a task queue.
    """

    topic_id: bytes
    partition: int
    groups: list[str] | None = None

    api = 141
    response = GroupStatusResponse


NO_QUEUE: Final = -1
"""The value of ``OldestUnread.offset`` for a task queue that does not exist."""


class OldestUnread(Struct, frozen=True):
    offset: int
    """The offset of the oldest unread record. If there is none, the offset up to which none was found."""
    age_ms: int
    """The log time since that record was appended, or -1 if there is none."""


class OldestUnreadResponse(Struct, frozen=True):
    found: list[OldestUnread]
    """One item for each of the request's ``offsets``, followed by one for each of its ``queues``."""


class OldestUnreadRequest(Request[OldestUnreadResponse], frozen=True):
    """A coordinator's request to a partition's leader for the age of the records that groups read next."""

    topic_id: bytes
    partition: int
    offsets: list[int]
    """The positions of consumer groups."""
    queues: list[str]
    """The groups of task queues, whose positions the leader knows itself."""

    api = 142
    response = OldestUnreadResponse


class GroupDeadLettersRow(Struct, frozen=True):
    """Counts the dead letters that one group has made of one source topic, in one dead-letter partition."""

    topic_id: bytes
    group_id: str
    """The group, or an empty string for dead letters that do not name one."""
    dead_letter_topic_id: bytes
    partition: int
    count: int


class CountDeadLettersResponse(Struct, frozen=True):
    counts: list[GroupDeadLettersRow]
    counted: list[tuple[bytes, int]]
    """The (topic id, partition) of each dead-letter partition that was counted, even if it holds none."""
    has_registered: bool = False
    """True if the broker has just registered a custom dead-letter topic. That topic's leaders may have
    responded before they knew of it, so the client asks again.
    """


class CountDeadLettersRequest(Request[CountDeadLettersResponse], frozen=True):
    """Asks a broker to count, by group, the dead letters in the partitions that it leads."""

    api = 143
    response = CountDeadLettersResponse
