"""A short-lived cache of broker responses that several open pages request at the same time."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any, TypeVar

from raftlog.api.extension import ignore_exception
from raftlog.util.shielding import shield

T = TypeVar("T")


class ResponseCache:
    """Caches broker responses for a few seconds, and lets concurrent callers share one request."""

    def __init__(self) -> None:
        self._entries: dict[str, tuple[float, asyncio.Task[Any]]] = {}

    async def get(self, name: str, ttl_s: float, fetch: Callable[[], Awaitable[T]]) -> T:
        """Return the cached response for the key ``name``, or call ``fetch`` to fetch it.

        A response expires ``ttl_s`` seconds after it was requested. A request that is still in flight is
        shared, however old it is.
        """
        now = asyncio.get_running_loop().time()
        self._entries = {
            key: (requested_at, task)
            for key, (requested_at, task) in self._entries.items()
            if not task.done() or now - requested_at < ttl_s
        }
        if name not in self._entries:
            request = asyncio.ensure_future(_call(fetch))
            # Mark any error as retrieved, because the browser may disconnect and leave the request unawaited.
            request.add_done_callback(ignore_exception)
            self._entries[name] = (now, request)

        _, shared_request = self._entries[name]
        response: T = await shield(shared_request)
        return response

    def clear(self) -> None:
        """Clear the cache. Called after the console has changed the cluster."""
        self._entries.clear()


async def _call[T](fetch: Callable[[], Awaitable[T]]) -> T:
    return await fetch()
