"""Implements ``queue.work`` for the blocking queue, with threads that each process one task at a time.

The threads are daemons, so a task that overruns the stop timeout cannot keep the process alive. Coroutines
run on one separate event loop while their threads wait, so they cannot block the client's heartbeats.
"""

import concurrent.futures
import contextvars
import inspect
import itertools
import logging
from collections.abc import Callable, Coroutine, Iterator
from contextlib import closing, suppress
from functools import partial
from queue import SimpleQueue
from typing import Any, Protocol, TypeVar

from raftlog.client.cluster.io_thread import IoThread
from raftlog.client.cluster.waiting import Deadline, Waiters, block_until, result_of
from raftlog.client.work.dead_letters import format_error
from raftlog.client.work.runner import (
    LoopThread,
    Raised,
    call_guarded,
    construct_on_worker_thread,
    release_frames,
    start_thread,
)
from raftlog.errors import RaftlogError
from raftlog.queues.core import QueueCore
from raftlog.queues.gating import joined_gate, wait_at_gate
from raftlog.queues.healing import WorkFunction
from raftlog.queues.receiver import TaskReceiver
from raftlog.queues.running import (
    FLUSH_GRACE_S,
    INTERRUPT_GRACE_S,
    REPLACED_STOP_S,
    FailureHandler,
    RunningTasks,
    final_flush,
)
from raftlog.queues.stop_signals import Stoppable, stopped_by_signals
from raftlog.queues.task import Task
from raftlog.queues.task_function import Function, check_function, construct, is_constructed_once
from raftlog.queues.until_end import log_what_is_left, wait_for_end
from raftlog.queues.work_loop import WorkLoop

log = logging.getLogger("raftlog.client")

T = TypeVar("T")


class WorkableQueue(Stoppable, Protocol):
    """The parts of :class:`raftlog.Queue` that this module uses."""

    _core: QueueCore
    _io: IoThread
    _changed: Waiters

    def stop(self) -> None: ...

    def _iteration(self) -> tuple[Iterator[Task], TaskReceiver] | None: ...

    def flush(self, timeout: float | None = None) -> None: ...


class Coroutines(Protocol):
    """Runs the coroutines of ``async`` functions. See :class:`~raftlog.client.work.runner.LoopThread`."""

    def submit(self, make: Callable[[], Coroutine[Any, Any, T]]) -> concurrent.futures.Future[T]: ...

    def close(self) -> None: ...

    def join(self, timeout: float) -> None: ...


class _FirstThread:
    """The first thread of a worker, which may construct the user's class before it takes tasks."""

    def __init__(self, name: str) -> None:
        self._name = name
        self._next_job: SimpleQueue[Callable[[], None] | None] | None = None

    def construct(self, kind: Callable[[], Any]) -> Any:
        """Start the thread, and return the instance that it has constructed, or a ``Raised``."""
        outcome: concurrent.futures.Future[Any] = concurrent.futures.Future()
        next_job = self._next_job = SimpleQueue()

        def construct_and_continue() -> None:
            outcome.set_result(call_guarded(construct_on_worker_thread, kind))
            if (job := next_job.get()) is not None:
                job()

        start_thread(self._name, contextvars.copy_context().run, construct_and_continue)
        return result_of(outcome)

    def run(self, job: Callable[[], None]) -> None:
        """Give the thread its last job, and return without waiting for it."""
        if self._next_job is None:
            start_thread(self._name, job)
        else:
            self._next_job.put(job)

    def close(self) -> None:
        """Let the thread end if it is still waiting for that job."""
        if self._next_job is not None:
            self._next_job.put(None)


class WorkThreads(WorkLoop[Iterator[Task]]):
    """Calls a function for each task of a queue on a pool of threads, until the queue is stopped or closed.

    Args:
        queue: the queue to process.
        fn: the function to call; see :meth:`raftlog.Queue.work`.
        count: the number of threads.
        failed: settles a task whose function raised; see :class:`~raftlog.queues.running.RunningTasks`.
        retries_on_error: if true, log errors from the queue and retry with backoff. Otherwise such an error
            stops the queue.
        coroutines: runs the coroutines that ``fn`` returns. By default, they get an event loop of their own.
    """

    def __init__(
        self,
        queue: WorkableQueue,
        fn: Function,
        count: int,
        failed: FailureHandler | None = None,
        *,
        retries_on_error: bool = False,
        coroutines: Coroutines | None = None,
    ) -> None:
        core = queue._core
        running = RunningTasks(core, queue._io.call_soon, queue._changed, failed)
        function = WorkFunction(core.context.topic, fn)
        super().__init__(queue, function, count, running, retries_on_error=retries_on_error)
        self._queue = queue
        self._coroutines = coroutines or LoopThread("raftlog-async")
        self._first_thread = _FirstThread("raftlog-task-0")
        self._thread_numbers = itertools.count(1)

    def run(self, stop_timeout: float | None, until: str | None = None) -> int:
        """Process tasks until the queue is stopped. See :meth:`raftlog.Queue.work`."""
        queue = self._queue
        running = self._running
        self._stop_timeout = stop_timeout
        registration = running.registration(self._fn.given, None)
        registration.stop_earlier_versions()
        with (
            running.registered(self, registration),
            stopped_by_signals(queue),
            closing(self._coroutines),
            running.following_failures(self._fn.given, until),
            joined_gate(queue._core, queue.stop) as gated,
            closing(self._first_thread),
        ):
            if is_constructed_once(self._fn.given):
                self._fn.call = self._construct(self._fn.given)

            try:
                # In a deployment, wait until the program's previous version has stopped.
                if gated is not None:
                    queue._io.call(wait_at_gate(queue._core, gated))
                self.start()
                is_at_end = self._wait_for_stop(until)
                # ``cut_off`` is the number of tasks that did not finish within the stop timeout.
                cut_off = self.stop(self._stop_timeout)
            except RaftlogError:  # raised at the gate or by stop(), so no task is running
                raise
            except BaseException:  # re-raised below
                # After an interruption, release the running tasks at once, and only briefly wait for the
                # commits.
                with suppress(RaftlogError):
                    self.stop(0.0, flush_grace_s=INTERRUPT_GRACE_S)
                raise

        if self._error is not None:
            raise self._error
        if is_at_end:
            queue._io.call(log_what_is_left(queue._core))
        return cut_off

    def _construct(self, kind: Any) -> Function:
        """Construct the class where its calls will run, because it may create objects that belong to a thread
        or to an event loop, such as a connection to SQLite.
        """
        if inspect.iscoroutinefunction(kind.__call__):
            return result_of(self._coroutines.submit(partial(construct, kind)))

        instance = self._first_thread.construct(kind)
        if type(instance) is Raised:
            instance = self._construct_here(kind, instance.error)
        return check_function(instance)

    def _construct_here(self, kind: Any, first_error: BaseException) -> Any:
        """Construct the class on the calling thread, after its constructor has failed on the worker's.

        A constructor may need the main thread, for example to install a signal handler. Libraries report that
        with all kinds of exceptions, so only a second try shows whether the thread was the cause.
        """
        if not isinstance(first_error, Exception):
            raise first_error
        release_frames(first_error)  # frees a model that was partly loaded

        try:
            instance = kind()
        except Exception as error:
            # The first try may have left something behind, such as a bound port, and caused this error.
            if format_error(error) != format_error(first_error):
                error.add_note(
                    f"This was the second call of the constructor. The first, on the worker's thread, raised "
                    f"{format_error(first_error)}. To construct the class only once, and on this thread, "
                    f"pass an instance to work(), as in work({kind.__name__}())."
                )
            raise

        log.warning(
            "the constructor of %s has failed on the thread that will call it, and has succeeded on the "
            "thread that called work(). The first error: %s",
            kind.__qualname__,
            format_error(first_error),
        )
        return instance

    def _wait_for_stop(self, until: str | None) -> bool:
        """Wait until the worker must stop, and return whether that is because it has reached ``until``."""
        if until is None:
            self._wait(self._running.is_stopped, None)
            return False
        try:
            return self._queue._io.call(wait_for_end(self._queue._core, self._running))
        except RaftlogError as error:
            self._error = self._error or error
            return False

    def _supersede(self, error: RaftlogError) -> None:
        self._error = self._error or error
        self._interrupt()

    def _interrupt(self) -> None:
        """Make :meth:`run` return soon, and wait for that. ``log.stop_processors`` calls this."""
        self._stop_timeout = REPLACED_STOP_S
        self._running.end()
        self._wait(self.done, REPLACED_STOP_S + FLUSH_GRACE_S + INTERRUPT_GRACE_S)

    def start(self) -> None:
        """Start the threads, and return without waiting for them."""
        self._first_thread.run(partial(self._run_on_thread, is_first=True))
        for _ in range(self._count - 1):
            self._start_worker()
        self._queue._io.call_soon(self._running.supervise, self._replace_abandoned_worker)

    def _start_worker(self) -> None:
        name = f"raftlog-task-{next(self._thread_numbers)}"
        start_thread(name, partial(self._run_on_thread, is_first=False))

    def stop(self, timeout: float | None, delay: float = 0.0, flush_grace_s: float = FLUSH_GRACE_S) -> int:
        """Stop the queue, and wait up to ``timeout`` seconds for the running tasks.

        Return the number of tasks that did not finish in time. Other workers can restart them after ``delay``
        seconds.

        Raises:
            RequestTimeout: the task outcomes were not committed within ``flush_grace_s`` seconds after the
                timeout.
            PermissionDenied: see :meth:`raftlog.Queue.flush`.
        """
        self._running.end()
        self._running.log_stopping(timeout)
        flush_deadline = Deadline(None if timeout is None else timeout + flush_grace_s)
        self._wait(self._running.is_empty, timeout)

        unfinished = self._running.cut_off(delay)
        self._coroutines.close()
        with final_flush(unfinished):
            self._queue.flush(flush_deadline.left())
        self._coroutines.join(INTERRUPT_GRACE_S)
        return len(unfinished)

    def _wait(self, condition: Callable[[], bool], timeout: float | None) -> None:
        deadline = Deadline(timeout)
        while not condition() and not deadline.over():
            block_until(partial(self._running.when, condition), deadline.left())

    def _run_on_thread(self, is_first: bool) -> None:
        """Run the loop on this thread. The methods below block, so the coroutine ends in its first step."""
        with suppress(StopIteration):
            self._run_worker(is_first).send(None)
            raise AssertionError("the loop of a thread must not suspend")

    async def _pause(self, condition: Callable[[], bool], timeout: float | None) -> None:
        self._wait(condition, timeout)

    async def _iteration(self) -> tuple[Iterator[Task], TaskReceiver] | None:
        return self._queue._iteration()

    async def _next_task(self, tasks: Iterator[Task]) -> Task | None:
        return next(tasks, None)

    async def _flush(self, timeout: float) -> None:
        self._queue.flush(timeout)

    async def _call(self, task: Task) -> None:
        running = self._running
        work = running.call(self._fn.call, task)
        if work is not None:
            with suppress(concurrent.futures.CancelledError):
                result_of(self._coroutines.submit(partial(running.watch, task, work)))

    async def _renew(self) -> BaseException | None:
        if self._fn.is_async:
            return result_of(self._coroutines.submit(self._fn.renew_async))
        return self._fn.renew()
