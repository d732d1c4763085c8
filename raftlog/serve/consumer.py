"""Calls a Serve replica's handlers for the tasks of a queue.

This is ``queue.work`` running in the background, with Celery's backoff between attempts. A regular handler
runs on the thread that received its task, and ``async`` handlers run on the replica's event loop, or
in version 1 on a separate one. Neither can block the client's heartbeats.
"""

import asyncio
import inspect
import logging
import threading
from collections.abc import Awaitable, Callable, Coroutine
from concurrent.futures import Future
from contextlib import suppress
from functools import partial
from typing import Any, Final, TypeVar

from raftlog import Queue, Task
from raftlog.api.extension import DELAY_MAX_S, WorkThreads, issue_task_id
from raftlog.errors import RaftlogError, SerializationError
from raftlog.serve.messages import Call, UnknownHandler, UnreadableTask, decode_call, encode
from raftlog.util.visible import warn_with_traceback

log = logging.getLogger("raftlog.serve")

BACKOFF_S_MAX: Final = 60.0
"""Maximum backoff before a failed task is retried. The first backoff is one second, as in Celery."""
UNKNOWN_HANDLER_BACKOFF_S: Final = 10.0
"""Initial backoff for a task that has no handler. A new version of the deployment may add one."""
REDELIVERY_DELAY_S: Final = 2.0
"""A task abandoned by a stopping replica is redelivered after this delay, by which time Serve has killed the
process.
"""

T = TypeVar("T")
Handler = Callable[..., Any]


class _ReplicaLoop:
    """Runs handlers on the replica's event loop. Closing it cancels them, and leaves the loop running."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._lock = threading.Lock()
        self._running: set[Future[Any]] = set()
        self._is_closed = False

    def submit(self, make: Callable[[], Coroutine[Any, Any, T]]) -> Future[T]:
        with self._lock:
            if self._is_closed:
                future = Future[T]()
            else:
                future = asyncio.run_coroutine_threadsafe(make(), self._loop)
            self._running.add(future)

        future.add_done_callback(self._running.discard)
        if self._is_closed:
            future.cancel()
        return future

    def close(self) -> None:
        # Cancelling a future frees the thread that waits for it at once, even while the loop is blocked.
        with self._lock:
            self._is_closed = True
        for future in self._running.copy():
            future.cancel()

    def join(self, timeout: float) -> None:
        """Do not wait for the cancelled handlers, because the caller may be blocking their loop."""


class Consumer:
    """Processes the tasks of a queue in one Serve replica.

    Args:
        queue: a queue handle for this consumer alone, which is closed when the consumer stops.
        handlers: the handler for each task name.
        concurrency: the number of tasks that run concurrently.
        retries: how many times a task is retried if its handler raises.
        unprocessable: the topic for tasks that are malformed or have no handler, or None to use the regular
            dead-letter topic.
        loop: the event loop for ``async`` handlers, or None to start a separate one.
    """

    def __init__(
        self,
        queue: Queue,
        handlers: dict[str, Handler],
        concurrency: int,
        retries: int,
        unprocessable: str | None,
        loop: asyncio.AbstractEventLoop | None = None,
    ) -> None:
        self._queue = queue
        self._handlers = handlers
        self._retries = retries
        self._unprocessable = unprocessable
        self._loop = loop
        self._coroutines = None if loop is None else _ReplicaLoop(loop)
        self._threads = WorkThreads(
            queue,
            self._call_handler,
            concurrency,
            self._on_task_failed,
            retries_on_error=True,
            coroutines=self._coroutines,
        )

    def start(self) -> None:
        """Start processing tasks in the background."""
        self._threads.start()

    def stop(self, timeout: float) -> None:
        """Stop taking tasks, and give the running ones ``timeout`` seconds to finish. Release the rest
        without counting an attempt.
        """
        if self._coroutines is not None and self._loop is asyncio._get_running_loop():
            # This call blocks the handlers' own loop, so they could not finish however long it waited.
            self._queue.stop()
            self._coroutines.close()
        try:
            self._threads.stop(timeout, REDELIVERY_DELAY_S)
        except RaftlogError as error:
            log.warning("%s: %s", self._queue, error)
        with suppress(RaftlogError):  # the brokers detect a lost worker on their own
            self._queue.close()

    def _call_handler(self, task: Task) -> bytes | Awaitable[bytes | None] | None:
        """Call the task's handler, and return the encoded result or an awaitable for it."""
        try:
            call = decode_call(task, partial(issue_task_id, self._queue))
            handler = self._handlers.get(call.name)
            if handler is None:
                raise UnknownHandler(f"no handler is registered for task {call.name!r}")
        except (UnreadableTask, UnknownHandler) as error:
            self._reject(task, error)
            return None

        if self._has_used_up_retries(task):
            why = f"no retries are left (max_retries={self._retries}): the task failed or exceeded time_limit"
            # ``fail`` reports ``task.failed + 1`` attempts, which includes the current one. Subtract that
            # one, because it never starts.
            task.failed -= 1
            task.fail(why)
            return None

        returned = handler(*call.args, **call.kwargs)
        if inspect.iscoroutine(returned):
            return _await_and_encode(task, call, returned)
        return _encode_result(task, call, returned)

    def _has_used_up_retries(self, task: Task) -> bool:
        """Return whether a task has been delivered again although ``max_retries`` allows no further attempt.

        The queue allows more attempts than ``max_retries``, for tasks whose replica has died. An attempt that
        exceeds the time limit is failed by the broker, and must not use up those extra attempts.
        """
        own_failures = task.failed - task._lost_workers
        return own_failures > self._retries and bool(self._queue._core.context.config.time_limit)

    def _reject(self, task: Task, error: RaftlogError) -> None:
        log.warning("%r: %s", task, error)
        if isinstance(error, UnreadableTask) or task.failed >= self._retries:
            task.fail(error, self._unprocessable)
        else:
            task.retry(min(UNKNOWN_HANDLER_BACKOFF_S * 2**task.failed, DELAY_MAX_S))

    def _on_task_failed(self, task: Task, error: BaseException) -> None:
        warn_with_traceback(log, f"{task!r} failed: {error!r}", error)
        if task.failed >= self._retries:
            task.fail(error)
        else:
            task.retry(min(2.0**task.failed, BACKOFF_S_MAX))


def _encode_result(task: Task, call: Call, returned: Any) -> bytes | None:
    """Encode a task handler's return value as JSON.

    A return value of None is not stored at all. Callers that ask for the result still get None. A value
    that cannot be encoded fails the task permanently, because a retry would only repeat the handler's work.
    """
    what = f"the return value of task {call.name!r}"
    try:
        return None if returned is None else encode(returned, what, keeps_types=call.keeps_types)
    except SerializationError as error:
        task.fail(error)
        return None


async def _await_and_encode(task: Task, call: Call, work: Awaitable[Any]) -> bytes | None:
    return _encode_result(task, call, await work)
