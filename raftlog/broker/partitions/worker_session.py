"""What a broker knows of one worker of a queue, and of the request with which that waits for tasks."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from typing import Any, Final, Protocol

from raftlog.broker.partitions.partition_replica import PartitionReplica
from raftlog.net.rpc import WireError
from raftlog.net.rpc_queues import UNBEGUN_MS, TakeTasksRequest
from raftlog.net.server import Reply, ServerConnection
from raftlog.record.runs import OFFSET_MAX, Runs

ROOM_MAX: Final = 10_000
"""The most tasks in one answer."""
TAKE_BYTES_MAX: Final = 16 << 20
"""The most bytes of them. With a last batch that exceeds this, an answer still fits into a frame."""


class WorkerRights(Protocol):
    """What the user of a worker may do, besides taking tasks."""

    @property
    def principal(self) -> str:
        """The user; empty if the client knows the cluster's secret."""

    def may_keep(self, topic: str) -> bool:
        """Whether retention spares the tasks of a queue that it creates."""

    def may_abort(self, transactional_id: str) -> bool:
        """Whether it may abort these transactions."""

    def check_room(self, replica: PartitionReplica) -> None:
        """Raise ConfigError if it may create no further queue there."""


class Poll:
    """A request that is not answered yet."""

    __slots__ = ("bytes_max", "is_busy", "key_rate", "limit_ms", "rate", "reply", "room", "since_ms", "timer")

    def __init__(self, request: TakeTasksRequest, reply: Reply, bytes_max: int, now_ms: int) -> None:
        self.since_ms = now_ms
        self.rate = request.rate
        self.key_rate = request.key_rate
        self.reply = reply
        self.room = min(request.room, ROOM_MAX)
        self.bytes_max = min(bytes_max, TAKE_BYTES_MAX)
        self.limit_ms = request.limit_ms
        self.is_busy = False
        """Tasks are being read for it."""
        self.timer: asyncio.TimerHandle | None = None


class Session:
    """A worker."""

    __slots__ = (
        "client_id",
        "connection",
        "done",
        "errors",
        "given_ms",
        "is_watched",
        "lost",
        "marked_on",
        "marks",
        "patience_ms",
        "poll",
        "reports",
        "rights",
        "timer",
        "unbegun",
        "worker",
    )

    def __init__(self, worker: str, rights: WorkerRights) -> None:
        self.worker = worker
        self.rights = rights
        self.client_id = ""
        self.connection: ServerConnection | None = None
        self.poll: Poll | None = None
        self.lost: dict[int, Runs] = {}
        """Partition -> tasks that it has lost, and was not told of."""
        self.errors: dict[int, WireError] = {}
        """Partitions whose leader does not know any more what it has."""
        self.timer: asyncio.TimerHandle | None = None
        """Ends the session."""
        self.reports = False
        """Whether it says which tasks it begins."""
        self.unbegun: dict[int, Runs] = {}
        """Partition -> tasks that it has got and not begun, and some that it has given back since."""
        self.given_ms = 0
        """When it last got tasks."""
        self.patience_ms = UNBEGUN_MS
        """So long after that it may begin them."""
        self.is_watched = False
        self.marks: dict[tuple[int, int], bool] = {}
        """(partition, offset) -> whether it is done, for tasks that it has lately marked."""
        self.marked_on: ServerConnection | None = None
        self.done: dict[int, Runs] = {}
        """Partition -> tasks that it has marked as done, and some that are finished since."""

    def read_marks(self, leases: Mapping[int, Runs]) -> None:
        """Take in the marks, and forget tasks that are not among its leases in each partition."""
        marks, self.marks = self.marks, {}
        begun: dict[int, list[int]] = {}
        for partition, offset in marks:
            if partition in leases and 0 <= offset < OFFSET_MAX:
                begun.setdefault(partition, []).append(offset)
        for partition, offsets in begun.items():
            offsets.sort()
            self.note_begun(partition, Runs.of(offsets))
            done = Runs.of(offset for offset in offsets if marks[partition, offset])
            self.done.setdefault(partition, Runs()).update(done)
        self.unbegun, self.done = _among(self.unbegun, leases), _among(self.done, leases)

    def note_begun(self, partition: int, tasks: Runs) -> None:
        """It begins these, perhaps once more."""
        for known in (self.unbegun, self.done):
            if partition in known:
                known[partition].subtract(tasks)

    @property
    def is_heard(self) -> bool:
        """Whether all that it says is read."""
        marks = self.marked_on
        return (
            self.connection is not None
            and self.connection.is_read
            and (marks is None or marks.closed or marks.is_read)
        )

    @property
    def has_news(self) -> bool:
        """Whether there is something to tell it besides tasks."""
        return bool(self.lost or self.errors)

    def end_after(self, delay_ms: int, end: Any) -> None:
        """End the session after this time; 0: not any more."""
        if self.timer is not None:
            self.timer.cancel()
            self.timer = None
        if delay_ms:
            self.timer = asyncio.get_running_loop().call_later(delay_ms / 1000, end, self)


def _among(tasks: dict[int, Runs], leases: Mapping[int, Runs]) -> dict[int, Runs]:
    found = (
        (partition, tasks[partition].common(own)) for partition, own in leases.items() if partition in tasks
    )
    return {partition: left for partition, left in found if left}
