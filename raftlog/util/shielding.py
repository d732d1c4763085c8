"""Lets a caller stop waiting for a future without cancelling it."""

from __future__ import annotations

import asyncio
from typing import TypeVar

T = TypeVar("T")


def shield(inner: asyncio.Future[T]) -> asyncio.Future[T]:
    """Return a future with the outcome of ``inner``, whose cancellation leaves ``inner`` running.

    Use this instead of ``asyncio.shield``. Once any waiter has been cancelled, that function in Python 3.14
    logs a later exception of ``inner`` as an error, even if another waiter or a callback handles it. Here,
    asyncio logs the exception only if nothing retrieves it, as for any other future.
    """
    if inner.done():
        return inner
    outer: asyncio.Future[T] = inner.get_loop().create_future()

    def pass_on(_: asyncio.Future[T]) -> None:
        if inner.cancelled():
            outer.cancel()
            return
        error = inner.exception()
        # The waiter was cancelled just before this callback ran, so there is nobody to pass the result to.
        if outer.done():
            return
        if error is None:
            outer.set_result(inner.result())
        else:
            outer.set_exception(error)

    inner.add_done_callback(pass_on)
    # Remove the callback when the waiter ends, or a long-lived future would accumulate one for every waiter
    # that has timed out.
    outer.add_done_callback(lambda _: inner.remove_done_callback(pass_on))
    return outer
