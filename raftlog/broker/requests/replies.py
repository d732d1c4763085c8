"""Answers a request with the result of a callback or of a coroutine."""

from collections.abc import Callable, Coroutine, Iterator
from contextlib import contextmanager
from typing import Any

from raftlog.errors import RaftlogError
from raftlog.net.rpc import Struct
from raftlog.net.server import Reply


def respond(reply: Reply, result: Any, error: RaftlogError | None) -> None:
    """Respond with the result, or with the error if there is one."""
    if error is not None:
        reply.fail(error)
    else:
        reply.ok(result)


async def respond_with(reply: Reply, work: Callable[[], Coroutine[Any, Any, Struct]]) -> None:
    """Respond with the result of ``work``, or with the error that it raises.

    ``work`` is called here rather than by the caller, because a task that is cancelled before it starts would
    otherwise leave a coroutine that is never awaited.
    """
    with fail_reply_on_error(reply):
        reply.ok(await work())


@contextmanager
def fail_reply_on_error(reply: Reply) -> Iterator[None]:
    """Fail the request with any error that is raised inside this block."""
    try:
        yield
    except RaftlogError as error:
        reply.fail(error)
    except Exception as bug:  # report any bug to the client, then re-raise
        # Do not leave the client waiting for its timeout. The exception is logged when the task ends.
        reply.fail(RaftlogError(f"internal broker error: {bug!r}"))
        raise
