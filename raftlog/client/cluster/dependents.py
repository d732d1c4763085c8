"""What has something left to tell the brokers when it is closed: queues, runs and consumers.

Their handles may be garbage long before that is done, or be collected together with their Log. So the client
knows them itself, and closes them before its connections.
"""

from __future__ import annotations

import asyncio
import logging
from functools import partial
from typing import Protocol

from raftlog.net.network import ignore_exception

log = logging.getLogger("raftlog.client")


class Core(Protocol):
    """What does the work of a handle."""

    async def close(self) -> None:
        """Finish, and disconnect."""


class Dependents:
    """The cores that use a client. Everything but :meth:`add` runs on its loop."""

    def __init__(self) -> None:
        self._cores: dict[Core, asyncio.Task[None] | None] = {}
        """With the task that closes each one, once there is any."""

    def add(self, core: Core) -> None:
        """Have it closed before the connections. Any thread may call this."""
        self._cores[core] = None

    def close_soon(self, core: Core) -> asyncio.Task[None] | None:
        """Begin to close it, unless that has begun. Returns what does it; None: it is closed."""
        if core not in self._cores:
            return None
        closing = self._cores[core]
        if closing is None:
            closing = self._cores[core] = asyncio.get_running_loop().create_task(core.close())
            closing.add_done_callback(partial(self._closed, core))
        return closing

    def _closed(self, core: Core, closing: asyncio.Task[None]) -> None:
        del self._cores[core]
        ignore_exception(closing)  # whoever has asked for it is told

    async def close(self, core: Core) -> None:
        """Close it, and raise what that raises. It goes on if the caller is cancelled."""
        closing = self.close_soon(core)
        if closing is not None:
            await asyncio.shield(closing)

    async def close_all(self, timeout: float) -> None:
        """Close all of them, and cut off those that take more than so many seconds."""
        closings = [closing for core in list(self._cores) if (closing := self.close_soon(core))]
        if not closings:
            return
        _, late = await asyncio.wait(closings, timeout=timeout)
        for each in late:
            each.cancel()
        if late:
            log.warning("no broker has heard the last of %d queues, runs or consumers", len(late))
