"""Lets a background thread await a Ray call, even if another thread calls ``ray.shutdown()`` meanwhile."""

from __future__ import annotations

import asyncio
from typing import Any, Final

import ray

from raftlog.actors.options import Ref

_ended_during_shutdown: Final[list[Ref]] = []
"""The calls that ended during ``ray.shutdown()``. They are never freed, because Ray exits the process if a
thread frees an ObjectRef just after the shutdown has destroyed the core worker.
"""


def result_of(call: Ref) -> asyncio.Future[Any]:
    """Return a future on the running event loop that gets the result or the error of a Ray call."""

    def keep_if_shutting_down(_: object) -> None:
        if not ray.is_initialized():
            _ended_during_shutdown.append(call)

    future = call.future()
    future.add_done_callback(keep_if_shutting_down)
    return asyncio.wrap_future(future)
