"""The tasks that ``queue.work`` has begun: whether another one may begin, and how each of them ends.

Threads (``work_threads``) or asyncio tasks (``work_aio``) each iterate over the queue, and do one task after
another. So what is fetched ahead stays with the worker, which gives it back when that is wise.

If a task kills its process, all that ran beside it have had an attempt, too, and would come together again.
So a task that has lost several workers runs alone: the iterations end, and begin again after it.
"""

from __future__ import annotations

import asyncio
import inspect
import logging
import threading
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Any, Final, TypeAlias

from raftlog.client.cluster.waiting import Call, Waiters
from raftlog.client.consumer.offsets import check_count, check_timeout
from raftlog.client.processing.dead_letters import text_of
from raftlog.client.processing.output import is_end
from raftlog.client.queue.core import QueueCore
from raftlog.client.queue.taker import Taker
from raftlog.client.queue.task import Task
from raftlog.errors import Closed, ConfigError, RequestTimeout
from raftlog.units import Span, seconds_of

log = logging.getLogger("raftlog.client")

THREADS: Final = 8
THREADS_MAX: Final = 10_000
STOP_S: Final = 25.0
"""Pods get 30 s."""
TELL_S: Final = 2.0
"""Brokers have so much longer than the tasks, to hear how these have ended."""
HURRY_S: Final = 1.0
"""The same after an interrupt; and what cancelled coroutines have to clean up."""
DEADLY_FROM: Final = 2
"""A task that has lost so many workers runs alone."""
ALONE_S: Final = 60.0
"""It waits no longer than this for the others to end."""
LOOK_S: Final = 0.5
"""How often the task of a coroutine is looked at: it may have been cancelled."""

Function: TypeAlias = Callable[[Task], Any]
Failed: TypeAlias = Callable[[Task, Any], None]


def check_work(fn: object, threads: int, stop_timeout: Span | None) -> float | None:
    """Check the arguments of ``queue.work``.

    Raises:
        ConfigError: one is wrong, so that each task would fail.
    """
    if not callable(fn):
        raise ConfigError(f"fn={fn!r} cannot be called")
    name = getattr(fn, "__qualname__", fn)
    if inspect.isgeneratorfunction(fn) or inspect.isasyncgenfunction(fn):
        raise ConfigError(f"{name} is a generator: calling it would do nothing")
    try:
        with suppress(ValueError):  # it has no signature
            inspect.signature(fn, follow_wrapped=False).bind(None)
    except TypeError as error:
        raise ConfigError(f"{name} has to take one argument, the task: {error}") from None
    if check_count(threads, "threads") > THREADS_MAX:
        raise ConfigError(f"threads={threads} is more than {THREADS_MAX}")
    seconds = None if stop_timeout is None else seconds_of(stop_timeout, "stop_timeout")
    if (check_timeout(seconds, "stop_timeout") or 0) < 0:
        raise ConfigError(f"stop_timeout={stop_timeout} is negative")
    return seconds


class Running:
    """What all threads or asyncio tasks of one ``queue.work`` share.

    Args:
        core: the queue.
        call_soon: runs a callback on its loop.
        changed: woken when the queue is stopped, and by this when something else happens that somebody may
            wait for.
        failed: ends a task for which the function has raised. Default: as ``with task`` does.
    """

    def __init__(
        self, core: QueueCore, call_soon: Callable[..., object], changed: Waiters, failed: Failed | None
    ) -> None:
        self.takers: set[Taker] = set()
        """Those of the iterations."""
        self.has_paused = False
        """Whether the iterations were ever ended for a task that runs alone."""
        self._core = core
        self._call_soon = call_soon
        self._changed = changed
        self._failed: Failed = failed or core.raised
        self._lock = threading.Lock()
        self._tasks: set[Task] = set()
        self._alone: Task | None = None

    # -- what can be waited for ------------------------------------------------------------------------------

    def when(self, holds: Callable[[], bool], callback: Call) -> Call:
        """A :data:`~raftlog.client.cluster.waiting.Register` for the moment at which one of the following
        may hold."""
        take_back = self._changed.add(callback)
        if holds():
            self._changed.wake()
        return take_back

    def is_stopped(self) -> bool:
        """Whether no more tasks begin."""
        return self._core.is_stopped

    def is_open(self) -> bool:
        """Whether no task runs alone, or waiting for its end is in vain."""
        return self._alone is None or self._core.is_stopped

    def is_alone(self) -> bool:
        """Whether one task is left, or waiting for that is in vain."""
        return len(self._tasks) <= 1 or self._core.is_stopped

    def is_empty(self) -> bool:
        """Whether all have ended."""
        return not self._tasks

    # -- one task --------------------------------------------------------------------------------------------

    def admit(self, task: Task) -> bool:
        """Count a task among those that run, until :meth:`leave`. False: it may not, and is given back."""
        with self._lock:
            is_admitted = self._alone is None and not self._core.is_stopped
            if is_admitted:
                self._tasks.add(task)
                if task.is_suspect and task.failed >= DEADLY_FROM:
                    self._alone = task
                    self.has_paused = True
                    self._call_soon(_dismiss, list(self.takers))
        if not is_admitted:
            _release(task)
        return is_admitted

    def has_to_be_alone(self, task: Task) -> bool:
        """Whether the others have to end first, and the brokers to know it."""
        return task is self._alone

    def leave(self, task: Task) -> None:
        """Nothing is done for the task any more. If it has not ended, it has not begun."""
        _release(task)
        with self._lock:
            self._tasks.discard(task)
            is_awaited = self._alone is not None or self._core.is_stopped
            if task is self._alone:
                self._alone = None
        if is_awaited:
            self._changed.wake()

    def call(self, fn: Function, task: Task) -> Awaitable[Any] | None:
        """Call the function, and end the task. If that is asynchronous, returns what :meth:`watch` takes."""
        try:
            result = fn(task)
        except BaseException as error:  # noqa: BLE001  signals do not arrive here, so sys.exit is the task's
            self._raised(task, error)
            return None
        if inspect.isawaitable(result):
            return result
        self._returned(task, result)
        return None

    async def watch(self, task: Task, work: Awaitable[Any]) -> None:
        """Await the work, and end the task. The work is cancelled when the task is lost."""
        awaiting = asyncio.ensure_future(self._await(task, work))
        try:
            while not (awaiting.done() or task.is_lost):
                await asyncio.wait([awaiting], timeout=LOOK_S)
        except asyncio.CancelledError:
            await _cancel(awaiting)
            raise
        await _cancel(awaiting)

    async def _await(self, task: Task, work: Awaitable[Any]) -> None:
        try:
            result = await work
        except BaseException as error:  # raised again unless it is about the task
            if is_end(error) and not isinstance(error, SystemExit):
                raise
            self._raised(task, error)
        else:
            self._returned(task, result)

    def _returned(self, task: Task, result: Any) -> None:
        with suppress(Closed), task:  # others have it by now
            if result is not None:
                task.result = result

    def _raised(self, task: Task, error: BaseException) -> None:
        """What stops a worker often ends its children, too, or what it depends on. So from then on a failure
        is not the task's."""
        if task.is_over or task.is_lost:
            log.warning("%r is not this worker's any more, and failed: %s", task, text_of(error))
        elif self._core.is_stopped:
            log.warning("%r failed while its worker stops, which is no attempt: %s", task, text_of(error))
        else:
            with suppress(Closed):  # others have it by now
                self._failed(task, error)

    # -- the end ---------------------------------------------------------------------------------------------

    def announce(self, threads: int) -> None:
        """Say that the queue is there, and work begins."""
        log.info("queue %s: takes tasks, %d at a time", self._core.topic, threads)

    def announce_stop(self, timeout: float | None) -> None:
        """Say what the end waits for."""
        if self._tasks and timeout != 0:
            within = "" if timeout is None else f" for up to {timeout:g} s"
            log.info("queue %s: stops, and waits%s for %d tasks", self._core.topic, within, len(self._tasks))

    def cut_off(self, delay: float) -> list[Task]:
        """Give back the tasks that still run, for others to begin after ``delay`` seconds. Returns them."""
        with self._lock:
            left = [task for task in self._tasks if not task.is_over and not task.is_lost]
        for task in left:
            _release(task, delay)
        if left:
            log.warning(
                "queue %s: %d tasks are not done, and begin anew elsewhere", self._core.topic, len(left)
            )
        return left


@contextmanager
def telling(cut_off: list[Task]) -> Iterator[None]:
    """Around the last flush. After it these tasks are lost, and not before: the end of a lost task is not
    passed on.

    Raises:
        RequestTimeout: the flush has.
    """
    try:
        yield
    except Closed:  # whoever has closed it has flushed it
        pass
    except RequestTimeout:
        raise RequestTimeout("no broker has heard how the last tasks ended: others may repeat them") from None
    finally:
        for task in cut_off:
            task.is_lost = True


async def _cancel(awaiting: asyncio.Future[None]) -> None:
    if awaiting.cancel():
        await asyncio.wait([awaiting])


def _release(task: Task, delay: float = 0.0) -> None:
    if not task.is_over:
        with suppress(Closed):  # others have it by now
            task.release(delay)


def _dismiss(takers: list[Taker]) -> None:
    """End these iterations, and give back what they have fetched ahead. Runs on the queue's loop."""
    for taker in takers:
        taker.error = Closed("a task runs alone")
        taker._worker.stop_asking(taker)
    for taker in takers:
        taker._worker.put_back(taker.chunk)
        taker.tell()
