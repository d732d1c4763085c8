"""Runs user code for ``log.process`` and ``queue.work``, and separates its failures from interruptions.

Every call of a user's function passes through :func:`call_guarded` or :func:`await_guarded`, so an exception
means the same in all modes. The threads here are daemons, because Python cannot end a thread, and a call that
hangs must not keep the process from exiting.
"""

import asyncio
import concurrent.futures
import heapq
import inspect
import threading
import traceback
from collections.abc import Callable, Coroutine, Iterator
from contextlib import suppress
from queue import SimpleQueue
from typing import Any, Final, TypeAlias, TypeVar

from raftlog.client.work.retry_later import RetryLater
from raftlog.errors import Closed

T = TypeVar("T")

Convert: TypeAlias = Callable[[Any, Any], Any]
"""Converts the function's return value, given the function's argument."""


class Raised:
    """The outcome of a call that has failed."""

    __slots__ = ("error",)

    def __init__(self, error: BaseException) -> None:
        self.error: Final = retry_signal(error) or error


def retry_signal(error: BaseException | None) -> RetryLater | None:
    """Return the RetryLater that this exception is, or that an ``asyncio.TaskGroup`` has wrapped in it."""
    if isinstance(error, BaseExceptionGroup):
        return next(filter(None, map(retry_signal, error.exceptions)), None)
    return error if isinstance(error, RetryLater) else None


def is_interruption(error: BaseException) -> bool:
    """Return whether an exception came from outside the user's code: Ctrl-C, or the cancellation of the
    asyncio task that runs it.

    Any other exception is a failure of the call, including ``sys.exit``, a panic in a Rust library, and
    awaiting something that was cancelled. Otherwise one record could stop every worker in turn.
    """
    if isinstance(error, KeyboardInterrupt):
        return threading.current_thread() is threading.main_thread()
    if isinstance(error, asyncio.CancelledError):
        try:
            running = asyncio.current_task()
        except RuntimeError:  # there is no event loop
            return False
        return running is None or running.cancelling() > 0
    return False


def unconverted(made: Any, _argument: Any) -> Any:
    """Return the function's return value as it is."""
    return made


def call_guarded(function: Callable[[Any], Any], argument: Any, convert: Convert = unconverted) -> Any:
    """Call the function, and return its converted result, or a :class:`Raised`."""
    try:
        return convert(function(argument), argument)
    except BaseException as error:
        if is_interruption(error):
            raise
        return Raised(error)


async def await_guarded(function: Callable[[Any], Any], argument: Any, convert: Convert = unconverted) -> Any:
    """Call the function like :func:`call_guarded`, and await its result if that is awaitable.

    The caller must pass a GeneratorExit to :func:`exit_as_failure`.
    """
    try:
        result = function(argument)
        if inspect.isawaitable(result):
            result = await result
        return convert(result, argument)
    except BaseException as error:
        if isinstance(error, GeneratorExit) or is_interruption(error):
            raise
        return Raised(error)


def exit_as_failure(error: GeneratorExit, own_task: asyncio.Task[Any] | None) -> Raised:
    """Return a GeneratorExit from user code as a failure. Raise it if Python is closing the coroutine of
    ``own_task`` from outside, as when it collects the tasks of a closed event loop.

    Only the outermost coroutine of an asyncio task can catch every GeneratorExit. If user code awaits a
    future that has one, Python closes all inner coroutines, and raises the exception in the outermost.
    """
    if own_task is None or asyncio.current_task(own_task.get_loop()) is not own_task:
        raise error
    return Raised(error)


def chain_of(error: BaseException) -> Iterator[BaseException]:
    """Yield an exception and, recursively, every exception linked to it.

    This follows ``__cause__``, ``__context__`` (even if suppressed) and the members of exception groups.
    """
    to_visit = [error]
    seen: set[int] = set()
    while to_visit:
        link = to_visit.pop()
        if id(link) in seen:  # The links may form a cycle.
            continue
        seen.add(id(link))
        yield link

        to_visit += (cause for cause in (link.__cause__, link.__context__) if cause is not None)
        if isinstance(link, BaseExceptionGroup):
            to_visit += link.exceptions


def release_frames(error: BaseException) -> None:
    """Drop the tracebacks of an exception and of its causes.

    A traceback keeps the local variables of the failed call alive. If those are tensors, the retry of a call
    that ran out of memory would run out of memory again. The frames are cleared too, because a log handler
    may keep them.
    """
    for link in chain_of(error):
        traceback.clear_frames(link.__traceback__)
        link.with_traceback(None)


class _UserCodeThread(threading.Thread):
    """A daemon thread that can keep the threads which it creates from inheriting that property."""

    is_constructing = False

    @property
    def daemon(self) -> bool:
        # A new thread reads this property of its creator, to choose its own default.
        return super().daemon and not self.is_constructing

    @daemon.setter
    def daemon(self, is_daemon: bool) -> None:
        raise RuntimeError("cannot change whether a thread of raftlog is a daemon")


def construct_on_worker_thread[T](kind: Callable[[], T]) -> T:
    """Call a user's constructor on a thread of :func:`start_thread`.

    Threads that the constructor starts are not daemons by default, just as on the main thread. Otherwise the
    process would exit without waiting for them, and a background writer would lose its last results.
    """
    thread = threading.current_thread()
    assert isinstance(thread, _UserCodeThread), "the constructor must run on one of the worker's threads"
    thread.is_constructing = True
    try:
        return kind()
    finally:
        thread.is_constructing = False


def start_thread(name: str, target: Callable[..., object], *args: Any) -> threading.Thread:
    """Start a daemon thread for user code.

    Raises:
        Closed: the interpreter is exiting, and starts no more threads.
    """
    thread = _UserCodeThread(target=target, name=name, args=args, daemon=True)
    try:
        thread.start()
    except RuntimeError as error:
        if threading.main_thread().is_alive():
            raise
        raise Closed("the process is exiting") from error
    return thread


class ThreadPool:
    """Runs each job at once, on an idle thread if there is one, and otherwise on a new thread.

    The caller limits the number of jobs. The oldest idle thread is chosen, so calls that follow one another
    see the thread-local settings that a constructor has made, also once an abandoned call has returned.
    """

    def __init__(self, name: str) -> None:
        self._name = name
        self._lock = threading.Lock()
        self._inboxes: list[SimpleQueue[Callable[[], None] | None]] = []
        self._idle: list[int] = []
        """A heap with the numbers of the idle threads."""

    @property
    def busy(self) -> int:
        """The number of jobs that are still running, including abandoned jobs."""
        return len(self._inboxes) - len(self._idle)

    def submit(self, job: Callable[[], T]) -> asyncio.Future[T]:
        """Start a job, and return a future of the running event loop. Cancelling the future abandons the
        job.
        """
        loop = asyncio.get_running_loop()
        future: asyncio.Future[T] = loop.create_future()

        def run() -> None:
            outcome = call_guarded(lambda _: job(), None)
            with self._lock:  # before the future is done, so that the next job finds this thread idle
                heapq.heappush(self._idle, thread_index)
            with suppress(RuntimeError):  # the event loop is closed
                loop.call_soon_threadsafe(_resolve, future, outcome)

        with self._lock:
            if self._idle:
                thread_index = heapq.heappop(self._idle)
            else:
                thread_index = len(self._inboxes)
                inbox = SimpleQueue[Callable[[], None] | None]()
                start_thread(f"{self._name}_{thread_index}", self._serve, inbox)
                self._inboxes.append(inbox)
        self._inboxes[thread_index].put(run)
        return future

    @staticmethod
    def _serve(inbox: SimpleQueue[Callable[[], None] | None]) -> None:
        while (job := inbox.get()) is not None:
            job()
            del job  # an idle thread must not keep the model or its last batch alive

    def close(self) -> None:
        """Let the threads end once their current jobs have returned."""
        for inbox in self._inboxes:
            inbox.put(None)


def _resolve(future: asyncio.Future[Any], outcome: Any) -> None:
    if future.done():
        return
    if type(outcome) is not Raised:
        future.set_result(outcome)
    elif isinstance(outcome.error, Exception) and not isinstance(outcome.error, StopIteration):
        future.set_exception(outcome.error)
    else:  # a future cannot hold StopIteration, and SystemExit would end the event loop
        error = RuntimeError(f"user code raised {outcome.error!r}")
        error.__cause__ = outcome.error
        future.set_exception(error)


class LoopThread:
    """Runs user coroutines on an event loop in a background thread, which starts on first use.

    The loop survives ``sys.exit`` in a coroutine, and a coroutine that cancels all tasks.
    """

    def __init__(self, name: str) -> None:
        self._name = name
        self._lock = threading.Lock()
        self._loop_and_thread: tuple[asyncio.AbstractEventLoop, threading.Thread] | None = None
        self._is_closed = False
        self._stopping = asyncio.Event()

    def submit(self, make: Callable[[], Coroutine[Any, Any, T]]) -> concurrent.futures.Future[T]:
        """Start the coroutine that ``make`` returns. After :meth:`close`, return a cancelled future.
        Thread-safe.
        """
        with self._lock:
            if self._is_closed:
                cancelled: concurrent.futures.Future[T] = concurrent.futures.Future()
                cancelled.cancel()
                return cancelled

            if self._loop_and_thread is None:
                loop = asyncio.new_event_loop()
                self._loop_and_thread = loop, start_thread(self._name, self._serve, loop)
            loop, _ = self._loop_and_thread
            return asyncio.run_coroutine_threadsafe(make(), loop)

    def _serve(self, loop: asyncio.AbstractEventLoop) -> None:
        # On exit, the runner cancels all asyncio tasks and waits for them.
        with asyncio.Runner(loop_factory=lambda: loop):
            stopped = loop.create_task(self._stopping.wait())
            while not self._stopping.is_set():
                # If an asyncio task raises one of these, asyncio stores it in that task and also lets it
                # escape from the loop. Continue, so that the function which awaits that task fails normally.
                with suppress(SystemExit, KeyboardInterrupt, asyncio.CancelledError):
                    loop.run_until_complete(stopped)
                if stopped.cancelled():  # a function has cancelled all tasks of the loop
                    stopped = loop.create_task(self._stopping.wait())

    def close(self) -> None:
        """Cancel the running coroutines and shut down the event loop."""
        with self._lock:
            if self._loop_and_thread is not None and not self._is_closed:
                loop, _ = self._loop_and_thread
                loop.call_soon_threadsafe(self._stopping.set)
            self._is_closed = True

    def join(self, timeout: float) -> None:
        """Wait up to ``timeout`` seconds for the event loop's thread to exit."""
        if self._loop_and_thread is not None:
            _, thread = self._loop_and_thread
            thread.join(timeout)
