"""Tracks the queues, runs and consumers that must send final requests to the brokers when they are closed.

Their handles may be garbage-collected long before these requests finish, or together with their Log. The
cluster client therefore keeps its own references to their cores, and closes them before its connections.
"""

import asyncio
import logging
from functools import partial
from typing import Protocol

from raftlog.net.network import ignore_exception
from raftlog.util.shielding import shield

log = logging.getLogger("raftlog.client")


class Core(Protocol):
    """The asynchronous object that does the work behind a user-facing handle, such as a consumer."""

    async def close(self) -> None:
        """Send any final requests, and stop."""


class Dependents:
    """Tracks the queues, runs and consumers that must be closed before a cluster client's connections.

    Each is represented by its *core*, the asynchronous object behind the user's handle. All methods except
    :meth:`add` must run on the client's event loop.
    """

    def __init__(self) -> None:
        self._cores: dict[Core, asyncio.Task[None] | None] = {}
        """Maps each core (the object behind a queue, run or consumer) to the task that is closing it. The
        value is None until closing starts.
        """

    def __len__(self) -> int:
        return len(self._cores)

    def add(self, core: Core) -> None:
        """Register a core (the object behind a queue, run or consumer) to be closed before the connections.
        Thread-safe.
        """
        self._cores[core] = None

    def close_soon(self, core: Core) -> asyncio.Task[None] | None:
        """Start closing a core (the object behind a user's handle), and return the task that closes it.

        Return None if the core is already closed.
        """
        if core not in self._cores:
            return None
        closing = self._cores[core]
        if closing is None:
            closing = asyncio.get_running_loop().create_task(core.close())
            self._cores[core] = closing
            closing.add_done_callback(partial(self._closed, core))
        return closing

    def _closed(self, core: Core, closing: asyncio.Task[None]) -> None:
        del self._cores[core]
        ignore_exception(closing)  # callers of close() still receive the exception

    async def close(self, core: Core) -> None:
        """Close a core (the object behind a queue, run or consumer), and raise any error from closing it.

        Closing continues even if the caller is cancelled.
        """
        closing = self.close_soon(core)
        if closing is not None:
            await shield(closing)

    async def close_all(self, timeout: float) -> None:
        """Close all registered queues, runs and consumers. Stop waiting for them, and cancel the closing,
        after ``timeout`` seconds.
        """
        closings = [closing for core in list(self._cores) if (closing := self.close_soon(core))]
        if not closings:
            return

        _, late = await asyncio.wait(closings, timeout=timeout)
        for task in late:
            task.cancel()
        if late:
            log.warning(
                "%d queues, runs or consumers could not notify the brokers in time while closing", len(late)
            )
