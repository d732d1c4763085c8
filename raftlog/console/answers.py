"""Answers of the brokers that several open pages ask for at the same time."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any, TypeVar

from raftlog.client.extension import ignore_exception

T = TypeVar("T")


class SharedAnswers:
    """Asks once for all who want to know the same within some seconds."""

    def __init__(self) -> None:
        self._known: dict[str, tuple[float, asyncio.Task[Any]]] = {}

    async def get(self, name: str, kept_s: float, ask: Callable[[], Awaitable[T]]) -> T:
        """Return the last answer to the question ``name``, or call ``ask`` if it is older than ``kept_s``."""
        now = asyncio.get_running_loop().time()
        self._known = {
            each: (asked_at, task)
            for each, (asked_at, task) in self._known.items()
            if not task.done() or now - asked_at < kept_s
        }
        if name not in self._known:
            asking = asyncio.ensure_future(_call(ask))
            asking.add_done_callback(ignore_exception)  # the browser may be gone by then
            self._known[name] = (now, asking)
        answer: T = await asyncio.shield(self._known[name][1])
        return answer

    def forget(self) -> None:
        """Ask anew, because something was changed."""
        self._known.clear()


async def _call(ask: Callable[[], Awaitable[T]]) -> T:
    return await ask()
