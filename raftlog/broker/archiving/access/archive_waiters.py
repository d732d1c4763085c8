"""Delays responses until the data that they acknowledge is in the archive (for topics with
``flush="archive"``).
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from typing import Any, Final, TypeAlias

from raftlog.errors import RaftlogError, RequestTimeout

Answer: TypeAlias = Callable[[Any, RaftlogError | None], None]
"""A callback that receives either a result or an error."""

WAIT_S: Final = 7.0
"""How long a response waits for its data to be archived before the client is told to retry.

The value must stay below ten seconds, after which a client reconnects and resends everything. The abandoned
requests would still count against the broker's limit on unanswered bytes, and would eventually block all of
its clients.
"""


class ArchiveWaiters:
    """Holds one leader's responses that are waiting for an archive cut (cluster snapshot).

    Args:
        applied_index: Returns the index of the last applied entry.
        want_cut: Requests a cut soon.
    """

    def __init__(self, applied_index: Callable[[], int], want_cut: Callable[[], None]) -> None:
        self._applied_index: Final = applied_index
        self._want_cut: Final = want_cut
        self._waiting_requests: deque[tuple[int, float, Answer, Any]] = deque()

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
                end_s = asyncio.get_running_loop().time() + WAIT_S
                self._waiting_requests.append((self._applied_index(), end_s, done, result))
                self._want_cut()

        return settle

    def saved(self, index: int) -> None:
        """Send the responses that were waiting for entries up to ``index``, which are now in the archive."""
        waiting = self._waiting_requests
        while waiting and waiting[0][0] <= index:
            _, _, done, result = waiting.popleft()
            done(result, None)

    def expire(self) -> None:
        """Fail the responses that have waited too long, so that their clients retry."""
        waiting, now_s = self._waiting_requests, asyncio.get_running_loop().time()
        while waiting and waiting[0][1] <= now_s:
            _, _, done, _ = waiting.popleft()
            done(None, RequestTimeout("the write has not reached the archive yet"))

    def fail(self, error: RaftlogError) -> None:
        """Fail all waiting responses, because this replica is no longer the leader and their data may never
        reach the archive.
        """
        waiting, self._waiting_requests = self._waiting_requests, deque()
        for _, _, done, _ in waiting:
            done(None, error)
