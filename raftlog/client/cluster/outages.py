"""Lets the requests of a call that has no deadline outlast an outage of any length.

Each request has a timeout of its own, which suits a program that calls it directly. A stream or a worker has
no deadline, and must not end because one of its lookups has timed out. Such a caller says so once, with
:func:`no_deadline`, and all requests that it makes inherit that, also on the I/O thread. Their timeouts then
only determine how often a warning is logged.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Coroutine, Iterator
from contextlib import contextmanager
from contextvars import Context, ContextVar, copy_context
from functools import wraps
from typing import Any, Final, ParamSpec, TypeVar

from raftlog.client.cluster.retry import BACKOFF, is_retriable
from raftlog.errors import RaftlogError, UnstableOffsets

log = logging.getLogger("raftlog.client")

P = ParamSpec("P")
T = TypeVar("T")

ENDLESS_DELIVERY: Final[dict[str, Any]] = {"delivery_timeout_ms": 1 << 40, "max_block_ms": 1 << 40}
"""The settings for the producer of a call that has no deadline."""

_keeps_waiting: ContextVar[Callable[[], bool] | None] = ContextVar("raftlog_keeps_waiting", default=None)


@contextmanager
def no_deadline(is_stopped: Callable[[], bool] = lambda: False) -> Iterator[None]:
    """Make the requests within this block wait for the brokers, until ``is_stopped`` returns True."""
    is_open = True  # A callback that was scheduled within the block keeps a copy of the context.
    token = _keeps_waiting.set(lambda: is_open and not is_stopped())
    try:
        yield
    finally:
        is_open = False
        _keeps_waiting.reset(token)


def background_context() -> Context:
    """Return the context for a task that serves many callers, and so inherits the deadline of none."""
    context = copy_context()
    context.run(_keeps_waiting.set, None)
    return context


def is_outage(error: BaseException) -> bool:
    """Return whether waiting for the brokers may help. With UnstableOffsets, another client is the cause."""
    return is_retriable(error) and not isinstance(error, UnstableOffsets)


def inherits_deadline(request: Callable[P, Coroutine[Any, Any, T]]) -> Callable[P, Coroutine[Any, Any, T]]:
    """Decorate a request that is safe to repeat, so that it does not time out within :func:`no_deadline`."""

    async def repeat(keeps_waiting: Callable[[], bool], /, *args: P.args, **kwargs: P.kwargs) -> T:
        while True:
            try:
                return await request(*args, **kwargs)
            except RaftlogError as error:
                if not (is_outage(error) and keeps_waiting()):
                    raise
                log.warning("waiting for the brokers: %s", error)
            await asyncio.sleep(BACKOFF.most_s)

    @wraps(request)
    def call(*args: P.args, **kwargs: P.kwargs) -> Coroutine[Any, Any, T]:
        keeps_waiting = _keeps_waiting.get()
        return request(*args, **kwargs) if keeps_waiting is None else repeat(keeps_waiting, *args, **kwargs)

    return call
