"""The loop of ``queue.work``, which the blocking and the asyncio queue share.

Each *worker* of a ``work`` call runs the loop, and processes one task at a time. The loop consists of
coroutines. ``aio_work`` runs them as asyncio tasks. ``sync_work`` runs them on threads, without an event
loop: its methods block instead of suspending.
"""

import itertools
import logging
from abc import ABC, abstractmethod
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from time import monotonic
from typing import Final

from raftlog.errors import Closed, RaftlogError
from raftlog.queues.healing import WorkFunction
from raftlog.queues.receiver import TaskReceiver
from raftlog.queues.running import (
    RUN_ALONE_WAIT_S,
    RunningTasks,
)
from raftlog.queues.task import Task

log = logging.getLogger("raftlog.client")

_FIRST_PAUSE_S: Final = 1.0
PAUSE_S_MAX: Final = 60.0
"""Maximum backoff after an error, for workers that retry instead of stopping the queue."""


class WorkLoop[Tasks](ABC):
    """Calls a function for each task of a queue. A subclass says how to start workers and how they wait.

    ``Tasks`` is the type of the queue's iterator.

    Args:
        queue: the queue to process, which log lines name.
        fn: the function to call; see :meth:`raftlog.Queue.work`.
        count: the number of workers.
        running: tracks the running tasks.
        retries_on_error: if true, log errors from the queue and retry with backoff. Otherwise such an error
            stops the queue.
    """

    def __init__(
        self, queue: object, fn: WorkFunction, count: int, running: RunningTasks, *, retries_on_error: bool
    ) -> None:
        self._logged_queue = queue
        self._fn = fn
        self._count = count
        self._running = running
        self._retries_on_error = retries_on_error
        self._stop_timeout: float | None = None
        self._error: Exception | None = None
        """The error that stopped the queue, if any. ``run`` raises it."""

    @abstractmethod
    def _start_worker(self) -> None:
        """Start another worker, which is not the first."""

    @abstractmethod
    async def _pause(self, condition: Callable[[], bool], timeout: float | None) -> None:
        """Wait until the condition holds, or for ``timeout`` seconds."""

    @abstractmethod
    async def _iteration(self) -> tuple[Tasks, TaskReceiver] | None:
        """Begin to iterate over the queue, or return None if it is stopped."""

    @abstractmethod
    async def _next_task(self, tasks: Tasks) -> Task | None:
        """Return the next task, or None if the iteration has ended."""

    @abstractmethod
    async def _flush(self, timeout: float) -> None:
        """Wait until the outcomes of the finished tasks are committed."""

    @abstractmethod
    async def _call(self, task: Task) -> None:
        """Call the user's function, and wait for the coroutine that it may return."""

    @abstractmethod
    async def _renew(self) -> BaseException | None:
        """Construct the user's class again, and return the constructor's error if it fails."""

    def done(self) -> bool:
        """Return whether ``run`` has returned."""
        return self._running.has_returned

    def _replace_abandoned_worker(self) -> None:
        # Without ``run``, nothing would raise the error, and the process would live on without a worker.
        error = None if self._retries_on_error else self._running.too_many_abandoned(self._count)
        if error is None:
            self._start_worker()
        else:
            self._error = self._error or error
            self._running.end()

    async def _run_worker(self, is_first: bool) -> None:
        """Process tasks until the queue is stopped, or this worker is abandoned.

        A worker is *abandoned* if its task has exceeded the time limit, and another worker has replaced it.
        Only the first worker logs the start and the outages.
        """
        running = self._running
        backoff_s = _FIRST_PAUSE_S
        is_abandoned = False
        try:
            while not (is_abandoned or running.is_stopped()):
                await self._pause(running.may_start_tasks, None)
                if running.claim_replacement():
                    await self._replace()
                    continue
                began = monotonic()
                try:
                    is_abandoned = await self._iterate(logs_start=is_first and not running.has_paused)
                except Closed:
                    return
                except RaftlogError as error:
                    if not self._retries_on_error:
                        raise
                    if monotonic() - began > PAUSE_S_MAX:
                        # The iteration has worked for a while, so this is a new outage.
                        backoff_s = _FIRST_PAUSE_S
                    await self._back_off(error, backoff_s, is_first=is_first)
                    backoff_s = min(2 * backoff_s, PAUSE_S_MAX)
        except Exception as error:  # noqa: BLE001  run() raises it
            self._error = self._error or error
        finally:
            # An abandoned worker has a replacement. If any other worker ends, the whole ``work`` call ends.
            if not is_abandoned:
                self._running.end()

    async def _back_off(self, error: RaftlogError, backoff_s: float, *, is_first: bool) -> None:
        """Wait after a failure to receive tasks. Only the first worker logs it."""
        if is_first:
            log.warning(
                "cannot receive tasks from %s, retrying in %.0f s: %s",
                self._logged_queue,
                backoff_s,
                error,
            )
        await self._pause(self._running.is_stopped, backoff_s)

    async def _replace(self) -> None:
        """Replace the broken worker once its running tasks have ended, unless one of them succeeds."""
        running = self._running
        try:
            await self._pause(lambda: running.is_empty() or running.is_stopped(), RUN_ALONE_WAIT_S)
            if running.begin_replacement():
                for failures in itertools.count(1):
                    if running.is_stopped() or (error := await self._renew()) is None:
                        break
                    await self._pause(running.is_stopped, running.note_failed_constructor(error, failures))
        finally:
            running.end_replacement()

    async def _iterate(self, *, logs_start: bool) -> bool:
        """Process tasks one at a time, until the queue is stopped or closed.

        Also return early if a task that may crash the process has to run with no other task alongside it.
        Return True if the caller was abandoned and replaced while it ran a task.
        """
        running = self._running
        iteration = await self._iteration()
        if iteration is None:
            return False
        if logs_start:
            running.log_started(self._count)

        tasks, receiver = iteration
        with running.iterating(receiver):
            while (task := await self._next_task(tasks)) is not None:
                # ``admit`` releases the task if it may not start now.
                if not running.admit(task):
                    break
                try:
                    await self._run_task(task)
                finally:
                    is_abandoned = running.leave(task)
                if is_abandoned:
                    return True
        return False

    async def _run_task(self, task: Task) -> None:
        running = self._running
        if running.must_run_alone(task):
            await self._pause(partial(running.is_alone, task), RUN_ALONE_WAIT_S)
            with suppress(RaftlogError):  # if the flush fails, some tasks may be repeated
                await self._flush(RUN_ALONE_WAIT_S)
            if running.is_stopped() or task.is_lost:
                return
        await self._call(task)
