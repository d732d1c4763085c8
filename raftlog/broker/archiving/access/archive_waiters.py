"""Delays responses until the data that they acknowledge is in the archive (for topics with
``flush="archive"``).
"""

import asyncio
from collections import deque
from collections.abc import Callable
from typing import Any, Final, NamedTuple, TypeAlias

from raftlog.errors import RaftlogError, RequestTimeout

Answer: TypeAlias = Callable[[Any, RaftlogError | None], None]
"""A callback that receives either a result or an error."""

WAIT_S: Final = 7.0
"""How long a response waits for its data to be archived before the client is told to retry.

The value must stay below ten seconds, after which a client reconnects and resends everything. The abandoned
requests would still count against the broker's limit on unanswered bytes, and would eventually block all of
its clients.
"""


class _WaitingResponse(NamedTuple):
    """A response that is sent once the archive has the log up to ``last_index``."""

    last_index: int
    deadline_s: float
    done: Answer
    result: Any


class ArchiveWaiters:
    """Holds one leader's responses that are waiting for an archive cut (cluster snapshot).

    Args:
        applied_index: Returns the index of the last applied entry.
        request_cut: Requests a cut soon.
    """

    def __init__(self, applied_index: Callable[[], int], request_cut: Callable[[], None]) -> None:
        self._applied_index: Final = applied_index
        self._request_cut: Final = request_cut
        self._waiting_requests: deque[_WaitingResponse] = deque()

    def __bool__(self) -> bool:
        """Return whether any response is waiting."""
        return bool(self._waiting_requests)

    def defer_until_archived(self, done: Answer) -> Answer:
        """Return a callback that delays a successful response until its data is in the archive.

        The callback passes a result on to ``done`` once an archive cut (cluster snapshot) contains all
        entries that were applied when the result arrived. Errors are passed on immediately.
        """

        def settle(result: Any, error: RaftlogError | None) -> None:
            if error is not None:
                done(None, error)
            else:
                deadline_s = asyncio.get_running_loop().time() + WAIT_S
                self._waiting_requests.append(
                    _WaitingResponse(self._applied_index(), deadline_s, done, result)
                )
                self._request_cut()

        return settle

    def saved(self, index: int) -> None:
        """Send the responses that were waiting for entries up to ``index``, which are now in the archive."""
        waiting = self._waiting_requests
        while waiting and waiting[0].last_index <= index:
            response = waiting.popleft()
            response.done(response.result, None)

    def expire(self) -> None:
        """Fail the responses that have waited too long, so that their clients retry."""
        waiting = self._waiting_requests
        now_s = asyncio.get_running_loop().time()
        while waiting and waiting[0].deadline_s <= now_s:
            response = waiting.popleft()
            response.done(None, RequestTimeout("the write has not reached the archive yet"))

    def fail(self, error: RaftlogError) -> None:
        """Fail all waiting responses, because this replica is no longer the leader and their data may never
        reach the archive.
        """
        waiting = self._waiting_requests
        self._waiting_requests = deque()
        for response in waiting:
            response.done(None, error)
