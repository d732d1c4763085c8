"""Limits how many record reads a broker runs concurrently for one connection.

A request of 100 bytes may ask for 32 MiB, and hundreds of such requests can arrive in one chunk or wait for
the same record. Records are therefore read for only a few requests at a time, and for none while the peer is
not reading its responses.
"""

import asyncio
from collections import OrderedDict
from collections.abc import Callable
from typing import Final

READS_MAX: Final = 8


class ReadPermits:
    """A semaphore whose permits limit the concurrent record reads of one connection."""

    __slots__ = ("_is_blocked", "_permits_taken", "_waiting_callbacks")

    def __init__(self) -> None:
        self._is_blocked = False
        self._permits_taken = 0
        self._waiting_callbacks: OrderedDict[Callable[[], None], None] = OrderedDict()

    @property
    def is_free(self) -> bool:
        """Whether the connection may start another read of records now."""
        return not self._is_blocked and self._permits_taken < READS_MAX

    def when_free(self, callback: Callable[[], None]) -> None:
        """Call ``callback`` once when a permit becomes available. Use this only while none is available."""
        self._waiting_callbacks[callback] = None

    def take(self) -> None:
        """Acquire a permit. The caller must have checked that one is available."""
        self._permits_taken += 1

    async def acquire(self) -> None:
        """Wait until a permit is available, and acquire it."""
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

    def release(self) -> None:
        """Release a permit, after the response that needed it has been written."""
        self._permits_taken -= 1
        self._call_waiting()

    def block(self, *, is_blocked: bool) -> None:
        """Block or unblock all new record reads. They are blocked while the peer is not reading its
        responses.
        """
        self._is_blocked = is_blocked
        self._call_waiting()

    def _call_waiting(self) -> None:
        while self._waiting_callbacks and self.is_free:
            callback, _ = self._waiting_callbacks.popitem(last=False)
            callback()
