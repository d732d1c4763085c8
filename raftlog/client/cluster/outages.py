"""Lets long-running callers, such as streams and workers, wait out a broker outage instead of timing out.

Each request has its own timeout, which suits a program that makes the request directly. A stream or a worker
has no deadline, and must not end because one of its lookups has timed out. Such a caller wraps its work in
:func:`no_deadline`, which applies to all requests made inside the block, even those that run on the I/O
thread. Their timeouts then only determine how often a warning is logged.
"""

import asyncio
import logging
from collections.abc import Callable, Coroutine, Iterator
from contextlib import contextmanager
from contextvars import Context, ContextVar, copy_context
from functools import wraps
from typing import Any, Final

from raftlog.client.cluster.retry import BACKOFF, is_retriable
from raftlog.errors import RaftlogError, UnstableOffsets

log = logging.getLogger("raftlog.client")


ENDLESS_DELIVERY: Final[dict[str, Any]] = {"delivery_timeout_ms": 1 << 40, "max_block_ms": 1 << 40}
"""Producer settings with a practically infinite delivery timeout, for callers that wait out any outage."""

_keeps_waiting: ContextVar[Callable[[], bool] | None] = ContextVar("raftlog_keeps_waiting", default=None)


@contextmanager
def no_deadline(is_stopped: Callable[[], bool] = lambda: False) -> Iterator[None]:
    """Make the requests within this block wait out a broker outage, until ``is_stopped`` returns True."""
    # ``is_open`` limits the endless waiting to the duration of the ``with`` block. Resetting the context
    # variable is not enough, because an asyncio callback that was scheduled inside the block has its own copy
    # of the variable, and may run after the block has ended.
    is_open = True
    token = _keeps_waiting.set(lambda: is_open and not is_stopped())
    try:
        yield
    finally:
        is_open = False
        _keeps_waiting.reset(token)


def background_context() -> Context:
    """Return a context in which :func:`no_deadline` is not active, for background tasks that many callers
    share.
    """
    context = copy_context()
    context.run(_keeps_waiting.set, None)
    return context


def is_outage(error: BaseException) -> bool:
    """Return whether an error means that brokers are temporarily unavailable. UnstableOffsets does not count,
    because another client's open transaction causes it.
    """
    return is_retriable(error) and not isinstance(error, UnstableOffsets)


def inherits_deadline[**P, T](
    request: Callable[P, Coroutine[Any, Any, T]],
) -> Callable[P, Coroutine[Any, Any, T]]:
    """Decorate a request that is safe to repeat, so that it does not time out within :func:`no_deadline`."""

    async def repeat(keeps_waiting: Callable[[], bool], /, *args: P.args, **kwargs: P.kwargs) -> T:
        while True:
            try:
                return await request(*args, **kwargs)
            except RaftlogError as error:
                if not (is_outage(error) and keeps_waiting()):
                    raise
                log.warning("waiting for the brokers: %s", error)
            await asyncio.sleep(BACKOFF.max_s)

    @wraps(request)
    def call(*args: P.args, **kwargs: P.kwargs) -> Coroutine[Any, Any, T]:
        # The context variable is set only within ``no_deadline``. Read it here, in the caller's context,
        # because the coroutine may run on the I/O thread.
        keeps_waiting = _keeps_waiting.get()
        if keeps_waiting is None:
            return request(*args, **kwargs)
        return repeat(keeps_waiting, *args, **kwargs)

    return call
