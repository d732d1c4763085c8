"""Lets a background thread await a Ray call, even if another thread calls ``ray.shutdown()`` meanwhile."""

import asyncio
from typing import Any, Final

import ray

from raftlog.actors.options import Ref
from raftlog.actors.ray_internals import ray_private

_ended_during_shutdown: Final[list[Ref]] = []
"""The calls that ended during ``ray.shutdown()``. They are never freed, because Ray exits the process if a
thread frees an ObjectRef just after the shutdown has destroyed the core worker.
"""


class RaySession:
    """This process's current connection to Ray. Actor handles are valid only while it is open."""

    def __init__(self) -> None:
        self._node = _current_node()

    @property
    def is_open(self) -> bool:
        """False after ``ray.shutdown()``, even if the program has called ``ray.init()`` again."""
        return ray.is_initialized() and _current_node() is self._node


def _current_node() -> object:
    """Return Ray's private Node object for this process, or None if the process uses Ray Client.

    Each ``ray.init()`` creates a new Node, so the object identifies the session. The public runtime context
    cannot be used for this, because reading it after a shutdown can start a new Ray.
    """
    return ray_private("worker", "global_worker", "node")


def result_of(call: Ref) -> asyncio.Future[Any]:
    """Return a future on the running event loop that gets the result or the error of a Ray call."""

    def keep_if_shutting_down(_: object) -> None:
        if not ray.is_initialized():
            _ended_during_shutdown.append(call)

    future = call.future()
    future.add_done_callback(keep_if_shutting_down)
    return asyncio.wrap_future(future)
