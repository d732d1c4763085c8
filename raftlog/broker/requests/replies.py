"""Answers a request with the result of a callback or of a coroutine."""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Iterator
from contextlib import contextmanager
from typing import Any

from raftlog.errors import RaftlogError
from raftlog.net.rpc import Struct
from raftlog.net.server import Reply


def answer(reply: Reply, result: Any, error: RaftlogError | None) -> None:
    """Answer with the result, or with the error if there is one."""
    if error is not None:
        reply.fail(error)
    else:
        reply.ok(result)


async def answer_with(reply: Reply, work: Callable[[], Coroutine[Any, Any, Struct]]) -> None:
    """Answer with what ``work`` returns, or with its error. ``work`` is called here and not by the caller,
    because a task that is cancelled before it starts would leave a coroutine that is never awaited."""
    with failing(reply):
        reply.ok(await work())


@contextmanager
def failing(reply: Reply) -> Iterator[None]:
    """Answer with the error that a task raises in this block."""
    try:
        yield
    except RaftlogError as error:
        reply.fail(error)
    except Exception as bug:  # any bug: answered, and raised again
        # the client must not wait until its timeout; the task's end logs the exception
        reply.fail(RaftlogError(f"internal error of the broker: {bug!r}"))
        raise
