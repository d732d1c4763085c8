"""Calls a replica's handlers for the tasks of a queue.

This is ``queue.work`` in the background, with Celery's pauses between attempts. A handler runs on the thread
that has got its task, and an ``async`` one on an event loop of their own, so neither can hold up the client's
signs of life or the replica's requests.
"""

from __future__ import annotations

import inspect
import logging
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any, Final

from raftlog import Queue, Task
from raftlog.client.extension import DELAY_MAX_S, WorkThreads
from raftlog.errors import RaftlogError
from raftlog.serve.messages import UnknownHandler, UnreadableTask, decode_call, encode

log = logging.getLogger("raftlog.serve")

BACKOFF_S_MAX: Final = 60.0
"""The longest pause before a task that has failed is tried again. The first is a second, as in Celery."""
UNKNOWN_S: Final = 10.0
"""The first pause if there is no handler: a new version of the deployment may bring it."""
LEAVE_S: Final = 2.0
"""Others get a task so long after its replica has given it up: by then Serve has ended the process."""

Handler = Callable[..., Any]


class Consumer:
    """A replica's end of a queue.

    Args:
        queue: of its own; closed at the end.
        handlers: by the names of their tasks.
        concurrency: how many tasks run at a time.
        retries: how often a task that raises is tried again.
        unprocessable: the topic for tasks without a handler; None: that of the other dead letters.
    """

    def __init__(
        self,
        queue: Queue,
        handlers: dict[str, Handler],
        concurrency: int,
        retries: int,
        unprocessable: str | None,
    ) -> None:
        self._queue = queue
        self._handlers = handlers
        self._retries = retries
        self._unprocessable = unprocessable
        self._threads = WorkThreads(queue, self._call, concurrency, self._failed, outlasts_errors=True)

    def start(self) -> None:
        """Begin to take tasks."""
        self._threads.start()

    def stop(self, timeout: float) -> None:
        """Take no more tasks, and give the running ones ``timeout`` seconds. What is not done by then goes to
        others, as if it had not begun."""
        try:
            self._threads.stop(timeout, LEAVE_S)
        except RaftlogError as error:
            log.warning("%s: %s", self._queue, error)
        with suppress(RaftlogError):  # the brokers notice by themselves
            self._queue.close()

    def _call(self, task: Task) -> bytes | Awaitable[bytes | None] | None:
        """Call the task's handler. Returns its result, or what will."""
        try:
            call = decode_call(task)
            handler = self._handlers.get(call.name)
            if handler is None:
                raise UnknownHandler(f"no handler is called {call.name!r}")
        except (UnreadableTask, UnknownHandler) as error:
            self._refuse(task, error)
            return None
        returned = handler(*call.args, **call.kwargs)
        if inspect.iscoroutine(returned):
            return _awaited(call.name, returned)
        return _result(call.name, returned)

    def _refuse(self, task: Task, error: RaftlogError) -> None:
        log.warning("%r: %s", task, error)
        if isinstance(error, UnreadableTask) or task.failed >= self._retries:
            task.fail(error, self._unprocessable)
        else:
            task.retry(min(UNKNOWN_S * 2**task.failed, DELAY_MAX_S))

    def _failed(self, task: Task, error: BaseException) -> None:
        log.warning("%r failed: %r", task, error, exc_info=error)
        if task.failed >= self._retries:
            task.fail(error)
        else:
            task.retry(min(2.0**task.failed, BACKOFF_S_MAX))


def _result(name: str, returned: Any) -> bytes | None:
    """None is no result: such a task ends without writing anything, and callers see None all the same."""
    return None if returned is None else encode(returned, f"what task {name!r} returned")


async def _awaited(name: str, work: Awaitable[Any]) -> bytes | None:
    return _result(name, await work)
