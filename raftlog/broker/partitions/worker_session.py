"""What a broker knows of one worker of a queue, and of the request with which that waits for tasks."""

from __future__ import annotations

import asyncio
from typing import Any, Final, Protocol

from raftlog.broker.partitions.partition_replica import PartitionReplica
from raftlog.net.rpc import WireError
from raftlog.net.rpc_queues import UNBEGUN_MS, TakeTasksRequest
from raftlog.net.server import Reply, ServerConnection
from raftlog.record.runs import Runs

ROOM_MAX: Final = 10_000
"""The most tasks in one answer."""
TAKE_BYTES_MAX: Final = 16 << 20
"""The most bytes of them. With a last batch that exceeds this, an answer still fits into a frame."""


class WorkerRights(Protocol):
    """What the user of a worker may do, besides taking tasks."""

    @property
    def principal(self) -> str:
        """The user."""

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
        "errors",
        "given_ms",
        "is_watched",
        "lost",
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
