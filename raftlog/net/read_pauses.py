"""Tracks the reasons why reading from a connection is paused."""

import asyncio
from typing import Final

from raftlog.security.client_quotas import PAUSE_MAX_S

OVER_CONNECTION_BUDGET: Final = 1
OVER_BROKER_BUDGET: Final = 2
RESPONSES_UNREAD: Final = 4
OVER_QUOTA: Final = 8


class ReadPauses:
    """Pauses reading from a transport for as long as at least one reason applies.

    Args:
        transport: The connection's transport.

    Attributes:
        reasons: A bit mask of this module's flags that currently apply.
    """

    __slots__ = ("_latest_end", "_quota_end", "_transport", "reasons")

    def __init__(self, transport: asyncio.Transport) -> None:
        self._transport = transport
        self._quota_end = 0.0
        self._latest_end = 0.0
        self.reasons = 0

    def pause(self, reason: int) -> None:
        """Pause reading until this reason is cleared."""
        if not self.reasons and not self._transport.is_closing():
            self._transport.pause_reading()
        self.reasons |= reason

    def resume(self, reason: int) -> None:
        """Clear this reason if it is set, and resume reading if no other reason remains."""
        if self.reasons & reason:
            self.reasons &= ~reason
            if not self.reasons and not self._transport.is_closing():
                self._transport.resume_reading()

    def pause_for_quota(self, seconds: float, longest_s: float = PAUSE_MAX_S) -> float:
        """Pause reading for ``seconds`` because a quota was exceeded.

        Later calls may extend the pause, but it lasts at most ``longest_s`` in total.

        Returns:
            The number of seconds by which the pause was extended.
        """
        loop = asyncio.get_running_loop()
        now = loop.time()
        if not self.reasons & OVER_QUOTA:
            self._quota_end = now
            self._latest_end = now + longest_s
            self.pause(OVER_QUOTA)
            loop.call_at(now + seconds, self._check_quota_end)

        before = self._quota_end
        self._quota_end = max(before, min(now + seconds, self._latest_end))
        return self._quota_end - before

    def _check_quota_end(self) -> None:
        loop = asyncio.get_running_loop()
        if loop.time() < self._quota_end:
            loop.call_at(self._quota_end, self._check_quota_end)
        else:
            self.resume(OVER_QUOTA)
