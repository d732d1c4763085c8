"""Serves the Produce requests of one connection, several at a time and in order.

Each request appends its batches without waiting for earlier ones to commit, so that they share replication
messages and syncs. A task and a timer for each request would cost more than appending a small batch does.
Requests therefore use callbacks, share one timer, and get a task only while a batch cannot be appended.
"""

from __future__ import annotations

import asyncio
import math
from collections import OrderedDict, deque
from collections.abc import Callable, Coroutine
from typing import Any, Generic, TypeVar

from raftlog.kafka.produce import PendingProduce
from raftlog.kafka.session import Session

C = TypeVar("C")


class ProducePipeline(Generic[C]):
    """The unanswered Produce requests of one connection. ``C`` is the connection's record of a request.

    Args:
        session: the connection's session.
        respond: receives the requests whose responses are due. It has to restore their order.
        spawn: runs a coroutine function on behalf of the client.
    """

    def __init__(
        self,
        session: Session,
        respond: Callable[[list[tuple[C, PendingProduce]]], None],
        spawn: Callable[[Callable[[], Coroutine[Any, Any, None]]], None],
    ) -> None:
        self._session = session
        self._respond = respond
        self._spawn = spawn
        self._loop = asyncio.get_running_loop()
        self._unfinished: OrderedDict[PendingProduce, C] = OrderedDict()
        self._finished: list[tuple[C, PendingProduce]] = []
        self._blocked: deque[PendingProduce] = deque()
        """The request with a batch that cannot be appended yet, followed by all later requests."""
        self._timer: asyncio.TimerHandle | None = None
        self._timer_at = math.inf

    def start(self, call: C, request: Any) -> None:
        """Append the request's batches, or queue them behind a batch that is waiting."""
        deadline = self._loop.time() + request.timeout.total_seconds()
        produce = PendingProduce(self._session, request, deadline, self._on_finished)
        self._unfinished[produce] = call
        if not self._blocked and produce.append_batches():
            self._wake_by(deadline)
            return
        self._blocked.append(produce)
        if len(self._blocked) == 1:
            self._spawn(self._append_blocked)

    async def _append_blocked(self) -> None:
        blocked = self._blocked
        while blocked:
            await blocked[0].wait_for_next_batch()
            while blocked and blocked[0].append_batches():
                self._wake_by(blocked.popleft().deadline)

    def _on_finished(self, produce: PendingProduce) -> None:
        # A replica calls this while it applies entries. Responding may start the client's next requests,
        # which must wait until the replica has finished. The delay also lets responses share a write.
        if not self._finished:
            self._session.settle(self._respond_to_finished)
        self._finished.append((self._unfinished.pop(produce), produce))

    def _respond_to_finished(self) -> None:
        finished, self._finished = self._finished, []
        self._respond(finished)
        if not self._unfinished:
            self.stop_if_unused()
        elif (oldest := self._oldest_appended()) is not None:
            self._wake_by(oldest.deadline)

    def _wake_by(self, deadline: float) -> None:
        """Set the timer, unless it already fires by ``deadline``."""
        if deadline < self._timer_at:
            self._cancel_timer()
            self._timer_at = deadline
            self._timer = self._loop.call_at(deadline, self._on_timer)

    def _on_timer(self) -> None:
        # A timer may fire slightly before its time, because the event loop rounds it.
        now = max(self._timer_at, self._loop.time())
        self._cancel_timer()
        while (oldest := self._oldest_appended()) is not None:
            if oldest.deadline > now:
                self._wake_by(oldest.deadline)
                break
            oldest.finish()

    def _oldest_appended(self) -> PendingProduce | None:
        """Return the oldest unfinished request, unless it is still appending and watches its own deadline.

        Later requests need not time out before this one, because their responses could not be sent yet.
        """
        oldest = next(iter(self._unfinished), None)
        return oldest if oldest is not None and oldest.is_appended else None

    def _cancel_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer, self._timer_at = None, math.inf

    def stop_if_unused(self) -> None:
        """Release the connection if the client has left and all its requests have ended.

        Until then, the requests count against the broker's memory limit, so they still have to time out.
        """
        if self._session.gone.done() and not self._unfinished and not self._finished:
            self._cancel_timer()
            # Break the reference cycle, so that the connection is freed without the garbage collector.
            self._respond = self._spawn = _ignore


def _ignore(_: object) -> None:
    pass
