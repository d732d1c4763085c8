"""Completes futures that may already be done, usually because their waiter was cancelled."""

import asyncio
from typing import Any


def resolve(future: asyncio.Future[Any], result: Any = None) -> None:
    """Set the result of a future, unless the future is already done."""
    if not future.done():
        future.set_result(result)


def settle(future: asyncio.Future[Any], result: Any, error: BaseException | None) -> None:
    """Complete a future with ``error`` if there is one, and otherwise with ``result``. A future that is
    already done is left unchanged.

    ``partial(settle, future)`` makes the outcome of an operation with a (result, error) callback awaitable.
    """
    if future.done():
        return
    if error is None:
        future.set_result(result)
    else:
        future.set_exception(error)
