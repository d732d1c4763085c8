"""A short-lived cache of broker responses that several open pages request at the same time."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any, TypeVar

from raftlog.client.extension import ignore_exception

T = TypeVar("T")


class SharedAnswers:
    """Caches broker responses for a few seconds, and lets concurrent callers share one request."""

    def __init__(self) -> None:
        self._known: dict[str, tuple[float, asyncio.Task[Any]]] = {}

    async def get(self, name: str, kept_s: float, ask: Callable[[], Awaitable[T]]) -> T:
        """Return the cached response for the key ``name``, or call ``ask`` to fetch it.

        A response expires ``kept_s`` seconds after it was requested. A request that is still in flight is
        shared, however old it is.
        """
        now = asyncio.get_running_loop().time()
        self._known = {
            each: (asked_at, task)
            for each, (asked_at, task) in self._known.items()
            if not task.done() or now - asked_at < kept_s
        }
        if name not in self._known:
            asking = asyncio.ensure_future(_call(ask))
            asking.add_done_callback(ignore_exception)  # the browser may have disconnected by then
            self._known[name] = (now, asking)
        answer: T = await asyncio.shield(self._known[name][1])
        return answer

    def forget(self) -> None:
        """Clear the cache. Called after the console has changed the cluster."""
        self._known.clear()


async def _call(ask: Callable[[], Awaitable[T]]) -> T:
    return await ask()
