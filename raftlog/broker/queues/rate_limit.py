"""Limits how many tasks of a queue start per second, across all of its partitions.

The leader of partition 0 schedules the starts. Each leader that has both tasks and waiting workers asks it
for *permits*, and is told when it may use them. Requests are served in arrival order, so a partition that has
all the tasks gets the whole rate.
"""

import asyncio
import logging
from collections.abc import Callable
from typing import Final

from raftlog.broker.partitions.host import PartitionHost
from raftlog.errors import RaftlogError
from raftlog.net.rpc_queues import TaskPermitsRequest, TaskPermitsResponse

logger = logging.getLogger("raftlog.broker")

_GRANT_WINDOW_S: Final = 0.05
"""Each grant covers at most this many seconds of permits, but at least one permit."""
_PERMIT_LIFETIME_MS: Final = 100
"""How long a broker may keep unused permits to start tasks under a queue's rate limit. Saving them up would
allow bursts. If the rate is so low that starts are further apart than this, that interval applies instead.
"""
_REQUEST_TIMEOUT_S: Final = 2.0
_BACKOFF_S: Final = 0.2


class RateClock:
    """Tracks when the rate limit allows a queue's next task to start."""

    __slots__ = ("_next_ms", "_rate")

    def __init__(self) -> None:
        self._next_ms = 0.0
        self._rate = 0.0

    def grant(self, rate: float, wanted: int, now_ms: int) -> TaskPermitsResponse:
        """Reserve the next permits, and return their number and how long to wait before using them."""
        if rate != self._rate:
            # The next start need not wait longer than one interval of the new rate.
            self._next_ms = min(self._next_ms, now_ms + 1000 / rate)
            self._rate = rate

        count = max(1, min(wanted, int(rate * _GRANT_WINDOW_S)))
        begin_ms = max(self._next_ms, now_ms)
        self._next_ms = begin_ms + count * 1000 / rate
        return TaskPermitsResponse(count, round(begin_ms - now_ms))


class Permits:
    """The rate limit permits that one broker holds for a queue.

    Args:
        host: the broker.
        topic_id, group: identify the queue.
        arrived: called when new permits become usable.
    """

    def __init__(self, host: PartitionHost, topic_id: bytes, group: str, arrived: Callable[[], None]) -> None:
        self._host = host
        self._topic_id = topic_id
        self._group = group
        self._on_permits_arrived = arrived
        self._count = 0
        self._until_ms = 0
        self._rate = 0.0
        self._request_task: asyncio.Task[None] | None = None

    def available(self, rate: float, wanted: int) -> int:
        """Return the number of usable permits. If there are none, request ``wanted`` more in the
        background.
        """
        if self._count > 0 and self._host.now_ms() <= self._until_ms:
            return self._count

        # The rate limit was raised. Cancel the pending request: at the old rate, it could take an hour to
        # complete.
        if self._request_task is not None and rate > self._rate:
            self._request_task.cancel()
            self._request_task = None
        if self._request_task is None and wanted:
            self._rate = rate
            self._request_task = self._host.spawn(self._request_permits(rate, wanted))
        return 0

    def use(self, count: int) -> None:
        """Consume permits for ``count`` delivered tasks."""
        self._count -= count

    async def _request_permits(self, rate: float, wanted: int) -> None:
        request = TaskPermitsRequest(self._topic_id, self._group, rate, wanted)
        try:
            response = await self._host.router.send_to_leader(
                (self._topic_id, 0), request, retry_for_s=_REQUEST_TIMEOUT_S
            )
        except RaftlogError as error:
            logger.debug("queue %s could not get rate limit permits, and will retry: %s", self._group, error)
            response = TaskPermitsResponse(0, int(_BACKOFF_S * 1000))

        await asyncio.sleep(response.wait_ms / 1000)
        self._count = response.count
        self._until_ms = self._host.now_ms() + max(_PERMIT_LIFETIME_MS, int(1000 / rate))
        self._request_task = None
        self._on_permits_arrived()
