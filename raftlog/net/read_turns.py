"""Limits the records that one connection has a broker read at a time.

A request of 100 bytes may ask for 32 MiB, and hundreds of them arrive in one chunk, or wait for the same
record. So records are read for a few of them at a time, and for none while the peer leaves answers unread.
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from collections.abc import Callable
from typing import Final

READS_MAX: Final = 8


class ReadTurns:
    """The turns of one connection."""

    __slots__ = ("_is_blocked", "_taken", "_waiting")

    def __init__(self) -> None:
        self._is_blocked = False
        self._taken = 0
        self._waiting: OrderedDict[Callable[[], None], None] = OrderedDict()

    @property
    def is_free(self) -> bool:
        """Whether records may be read now."""
        return not self._is_blocked and self._taken < READS_MAX

    def when_free(self, callback: Callable[[], None]) -> None:
        """They may not: call this once when they may."""
        self._waiting[callback] = None

    def take(self) -> None:
        """Take a turn that is free."""
        self._taken += 1

    async def wait_and_take(self) -> None:
        """Take a turn when one is free."""
        if self.is_free:
            self.take()
            return
        taken: asyncio.Future[None] = asyncio.get_running_loop().create_future()

        def take() -> None:
            if not taken.done():
                self.take()
                taken.set_result(None)

        self.when_free(take)
        await taken

    def give_back(self) -> None:
        """The answer for which a turn was taken is written."""
        self._taken -= 1
        self._call_waiting()

    def block(self, *, is_blocked: bool) -> None:
        """The peer leaves answers unread, or not any more."""
        self._is_blocked = is_blocked
        self._call_waiting()

    def _call_waiting(self) -> None:
        while self._waiting and self.is_free:
            self._waiting.popitem(last=False)[0]()
