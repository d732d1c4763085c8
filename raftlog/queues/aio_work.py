"""Implements ``queue.work`` for ``raftlog.aio``, with asyncio tasks that each process one task at a time.

A regular function is called on a thread, so that it cannot block the client's heartbeats. The thread is a
daemon, so a task that overruns the stop timeout cannot keep the process alive.
"""

import asyncio
import contextvars
import inspect
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import closing, suppress
from functools import partial
from typing import Any, Protocol

from raftlog.client.cluster.waiting import Deadline, Waiters, wait_until
from raftlog.client.work.runner import ThreadPool, construct_on_worker_thread
from raftlog.errors import RaftlogError
from raftlog.queues.core import QueueCore
from raftlog.queues.gating import joined_gate, wait_at_gate
from raftlog.queues.healing import WorkFunction
from raftlog.queues.receiver import TaskReceiver
from raftlog.queues.running import (
    FLUSH_GRACE_S,
    INTERRUPT_GRACE_S,
    REPLACED_STOP_S,
    RunningTasks,
    final_flush,
)
from raftlog.queues.stop_signals import Stoppable, stopped_by_signals
from raftlog.queues.task import Task
from raftlog.queues.task_function import Function, check_function, construct, is_constructed_once
from raftlog.queues.until_end import log_what_is_left, wait_for_end
from raftlog.queues.work_loop import WorkLoop


class WorkableQueue(Stoppable, Protocol):
    """The parts of :class:`raftlog.aio.Queue` that this module uses."""

    _core: QueueCore
    _changed: Waiters

    def stop(self) -> None: ...

    async def _iteration(self) -> tuple[AsyncIterator[Task], TaskReceiver] | None: ...

    async def flush(self, timeout: float | None = None) -> None: ...


class AioWork(WorkLoop[AsyncIterator[Task]]):
    """Calls a function for each task of a queue, on the running event loop. This is the asyncio counterpart
    of :class:`~raftlog.queues.sync_work.WorkThreads`.
    """

    def __init__(self, queue: WorkableQueue, fn: Function, count: int) -> None:
        self._loop = asyncio.get_running_loop()
        running = RunningTasks(queue._core, self._loop.call_soon, queue._changed, None)
        function = WorkFunction(queue._core.context.topic, fn)
        super().__init__(queue, function, count, running, retries_on_error=False)
        self._queue = queue
        self._is_async = inspect.iscoroutinefunction(fn)
        self._workers: list[asyncio.Task[None]] = []
        self._threads = ThreadPool("raftlog-task")
        self._context = contextvars.copy_context()
        """The context variables of regular functions, including any that a constructor has set."""

    async def run(self, stop_timeout: float | None, until: str | None = None) -> int:
        """Process tasks until the queue is stopped. See :meth:`raftlog.aio.Queue.work`."""
        queue = self._queue
        self._stop_timeout = stop_timeout
        registration = self._running.registration(self._fn.given, self._loop)
        for earlier in registration.stop_earlier_versions():
            # The earlier call may use the same handle, which can resume only after that call has returned.
            if isinstance(earlier, type(self)) and earlier._loop is self._loop:
                await earlier.close()
        with (
            self._running.registered(self, registration),
            stopped_by_signals(queue),
            self._running.following_failures(self._fn.given, until),
            joined_gate(queue._core, queue.stop) as gated,
            closing(self._threads),
        ):
            if is_constructed_once(self._fn.given):
                self._fn.call = await self._construct(self._fn.given)
            # In a deployment, wait until the program's previous version has stopped.
            if gated is not None:
                await wait_at_gate(queue._core, gated)

            self._workers = [
                self._loop.create_task(self._run_worker(is_first=number == 0))
                for number in range(self._count)
            ]
            self._running.supervise(self._replace_abandoned_worker)

            try:
                is_at_end = await self._wait_for_stop(until)
                # ``cut_off`` is the number of tasks that did not finish within the stop timeout.
                cut_off = await self._stop(self._stop_timeout, FLUSH_GRACE_S)
            except asyncio.CancelledError, KeyboardInterrupt:
                # After an interruption, release the running tasks at once, and only briefly wait for the
                # commits.
                with suppress(RaftlogError):
                    await self._stop(0.0, INTERRUPT_GRACE_S)
                raise

        if self._error is not None:
            raise self._error
        if is_at_end:
            await log_what_is_left(queue._core)
        return cut_off

    async def _construct(self, kind: Any) -> Function:
        self._is_async = inspect.iscoroutinefunction(kind.__call__)
        if self._is_async:
            return await construct(kind)
        # The pool prefers its oldest idle thread, so calls will run on the thread that constructs the class.
        instance = await self._threads.submit(partial(self._context.run, construct_on_worker_thread, kind))
        return check_function(instance)

    async def _wait_for_stop(self, until: str | None) -> bool:
        """Wait until the worker must stop, and return whether that is because it has reached ``until``."""
        if until is None:
            await self._pause(self._running.is_stopped, None)
            return False
        try:
            return await wait_for_end(self._queue._core, self._running)
        except RaftlogError as error:
            self._error = self._error or error
            return False

    def _supersede(self, error: RaftlogError) -> None:
        self._error = self._error or error
        self._stop_timeout = REPLACED_STOP_S
        self._loop.call_soon_threadsafe(self._running.end)

    async def close(self) -> None:
        """Make :meth:`run` return soon, and wait for that. ``log.stop_processors`` calls this."""
        self._stop_timeout = REPLACED_STOP_S
        self._running.end()
        await self._pause(self.done, REPLACED_STOP_S + FLUSH_GRACE_S + INTERRUPT_GRACE_S)

    async def _stop(self, timeout: float | None, flush_grace_s: float) -> int:
        self._running.end()
        self._running.log_stopping(timeout)
        flush_deadline = Deadline(None if timeout is None else timeout + flush_grace_s, self._loop.time)
        await self._pause(self._running.is_empty, timeout)

        unfinished = self._running.cut_off(0.0)
        for worker in self._workers:
            worker.cancel()
        with final_flush(unfinished):
            await self._queue.flush(flush_deadline.left())
        await asyncio.wait(self._workers, timeout=INTERRUPT_GRACE_S)
        return len(unfinished)

    async def _pause(self, condition: Callable[[], bool], timeout: float | None) -> None:
        deadline = Deadline(timeout, self._loop.time)
        while not condition() and await wait_until(partial(self._running.when, condition), deadline.left()):
            pass

    def _start_worker(self) -> None:
        self._workers = [worker for worker in self._workers if not worker.done()]
        self._workers.append(self._loop.create_task(self._run_worker(is_first=False)))

    async def _iteration(self) -> tuple[AsyncIterator[Task], TaskReceiver] | None:
        return await self._queue._iteration()

    async def _next_task(self, tasks: AsyncIterator[Task]) -> Task | None:
        return await anext(tasks, None)

    async def _flush(self, timeout: float) -> None:
        await self._queue.flush(timeout)

    async def _renew(self) -> BaseException | None:
        if self._is_async:
            return await self._fn.renew_async()
        return await self._threads.submit(partial(self._context.run, self._fn.renew))

    async def _call(self, task: Task) -> None:
        running = self._running
        work = running.call(self._fn.call, task) if self._is_async else await self._call_on_thread(task)
        if work is not None:
            await running.watch(task, work)

    async def _call_on_thread(self, task: Task) -> Awaitable[Any] | None:
        call = partial(self._context.copy().run, self._running.call, self._fn.call, task)
        return await self._threads.submit(call)
