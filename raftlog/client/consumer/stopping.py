"""Decides whether a program had finished its last records when it closed a consumer with ``auto_commit``.

A program shows that it has finished its records by requesting more. No request follows the last poll, so the
circumstances of ``close()`` have to decide. Committing unfinished records would skip them. Never committing
the last poll is no solution either, because a job that polls only once would never advance. The last poll is
therefore committed, unless one of these has interrupted the work:

- an exception other than ``SystemExit(0)``, or the cancellation of the task that polled;
- a signal handler, which has called ``close()`` or ``sys.exit(0)``;
- another thread or task, which has called ``close()`` before the function that polled has returned.

Python offers no direct way to detect the last two, so this module inspects stack frames. It never keeps a
frame. A frame would keep the function's variables alive, and a consumer that the program has dropped would
then stay in its group.
"""

import asyncio
import inspect
import sys
import threading
from collections.abc import Callable, Coroutine, Iterator
from dataclasses import dataclass
from functools import update_wrapper
from traceback import walk_tb
from types import CodeType, FrameType
from typing import Any, Final, TypeVar, cast

from raftlog.util.signal_handlers import is_signal_handler

AsyncMethod = TypeVar("AsyncMethod", bound=Callable[..., Coroutine[Any, Any, Any]])

_POOL_PACKAGES: Final = frozenset({"anyio", "asyncio", "concurrent", "multiprocessing", "threading", "trio"})
"""These packages run a poll on behalf of other code, and do not process its records themselves."""
_GENERATOR_FLAGS: Final = inspect.CO_GENERATOR | inspect.CO_ASYNC_GENERATOR
_EXPRESSIONS: Final = frozenset({"<lambda>", "<listcomp>", "<setcomp>", "<dictcomp>"})


@dataclass(frozen=True, slots=True)
class Interruption:
    """The reason why a program may not have finished its last records."""

    cause: str
    """A phrase that completes "the consumer was closed ..."."""
    is_failure: bool = False
    """True for an exception. It may concern any record that an iterator has returned from its current batch,
    whereas the other causes concern only the current record.
    """


@dataclass(slots=True)
class _Poller:
    """The function that last requested records, and the thread and task in which it did so."""

    code: CodeType | None
    """The function's code, or None if a thread pool called the consumer directly."""
    frame_id: int
    thread: int = 0
    task: asyncio.Task[Any] | None = None
    was_cancelled: bool = False
    """Whether the task had already been cancelled when it polled."""

    def runs_in(self, frame: FrameType) -> bool:
        return frame.f_code is self.code and id(frame) == self.frame_id

    def is_cancelled_elsewhere(self) -> bool:
        """Return whether the task was cancelled after its poll, and is not the current task.

        The current task either has an active CancelledError, or has caught it and ends normally.
        """
        if self.task is None or self.task is _current_task():
            return False
        return self.task.cancelling() > 0 and not self.was_cancelled

    def has_returned(self) -> bool:
        frames = list(_stack(sys._current_frames().get(self.thread)))
        if self.task is not None:
            frames += _suspended_frames(self.task)
        return not any(self.runs_in(frame) for frame in frames)


@dataclass(frozen=True, slots=True)
class _Closer:
    """The circumstances in which ``close()`` was called."""

    thread: int
    task: asyncio.Task[Any] | None
    error: BaseException | None
    is_in_signal_handler: bool


class StopWatcher:
    """Records who polls a consumer and who closes it, to find out whether the close interrupts the work."""

    def __init__(self) -> None:
        self._poller: _Poller | None = None
        self._recorded_closer: _Closer | None = None
        self._error_at_poll: BaseException | None = None
        """The exception that the program was handling when it last requested records."""

    def note_poller(self, caller: FrameType | None) -> None:
        """Record that the function in the given frame requests records."""
        poller = self._poller
        # A loop polls from the same frame every time, so most polls need not search the stack.
        if poller is None or caller is None or not poller.runs_in(caller):
            function = _receiver_of_records(caller)
            poller = self._poller = _Poller(None if function is None else function.f_code, id(function))

        poller.thread = threading.get_ident()
        poller.task = task = _current_task()
        poller.was_cancelled = task is not None and task.cancelling() > 0
        self._error_at_poll = _active_exception()
        self._recorded_closer = None

    def note_awaiting_poller(self, caller: FrameType | None) -> None:
        """Record the poller like :meth:`note_poller`, from inside a coroutine that is already running.

        If that coroutine is a task of its own, as in ``create_task(anext(records))``, the frame belongs to
        the event loop. The function that was recorded earlier then remains the poller.
        """
        if caller is not None and caller.f_code.co_flags & (inspect.CO_COROUTINE | _GENERATOR_FLAGS):
            self.note_poller(caller)

    def note_closer(self, caller: FrameType | None) -> None:
        """Record that the function in the given frame calls ``close()``.

        The first call counts. When a Log closes its consumers, that is the call of the Log's ``close()``.
        """
        self._recorded_closer = self._recorded_closer or self._describe_closer(caller)

    def _describe_closer(self, caller: FrameType | None) -> _Closer:
        is_in_signal_handler = self._is_under_signal_handler(caller)
        return _Closer(threading.get_ident(), _current_task(), _active_exception(), is_in_signal_handler)

    def closing_error(self) -> BaseException | None:
        """Return the exception that has become active between the last poll and this close, if any."""
        error = _active_exception()
        if error is None and self._recorded_closer is not None:
            error = self._recorded_closer.error
        # A program that polls and closes inside an ``except`` block was not interrupted by that exception.
        return None if error is self._error_at_poll else error

    def find_interruption(self, *, has_block_failed: bool) -> Interruption | None:
        """Return what may have kept the program from finishing the last poll. Call this from ``close``.

        Args:
            has_block_failed: Whether an exception has ended the consumer's ``with`` block.
        """
        poller = self._poller
        # The consumer has never been polled, so there is no work to interrupt.
        if poller is None:
            return None
        # ``_recorded_closer`` is set if a caller was recorded earlier, such as the one that is closing the
        # whole Log.
        closer = self._recorded_closer or self._describe_closer(sys._getframe(1))

        error = self.closing_error()
        is_caused_by_signal = closer.is_in_signal_handler
        # A successful ``sys.exit()`` is not a failure, unless it has ended the ``with`` block, where every
        # exception counts. The exit still interrupts the work if a signal handler has called it.
        if isinstance(error, SystemExit) and error.code in (0, None) and not has_block_failed:
            is_caused_by_signal |= self._is_under_signal_handler(_raising_frame(error))
            # The exit may hide a failure, as in ``except KeyboardInterrupt: sys.exit()``.
            error = error.__context__
        # An exception that was already being handled at the poll has not interrupted its records.
        if error is not None and error is not self._error_at_poll:
            return Interruption(f"during {type(error).__name__}", is_failure=True)

        if poller.is_cancelled_elsewhere():
            return Interruption("during CancelledError", is_failure=True)

        if is_caused_by_signal:
            return Interruption("by a signal handler")
        is_closed_elsewhere = (closer.thread, closer.task) != (poller.thread, poller.task)
        if is_closed_elsewhere and not poller.has_returned():
            return Interruption("by another thread or task")
        return None

    def _is_under_signal_handler(self, innermost: FrameType | None) -> bool:
        """Return whether a frame belongs to a signal handler, or to a function that one has called."""
        for frame in _stack(innermost):
            if self._poller is not None and self._poller.runs_in(frame):
                return False  # A handler further out has started the poll, and has not interrupted it.
            if is_signal_handler(frame) or _runs_signal_callback(frame):
                return True
        return False


def when_called(hook: Callable[[Any, FrameType | None], None]) -> Callable[[AsyncMethod], AsyncMethod]:
    """Return a decorator that makes an ``async`` method call ``hook(self, caller)`` as soon as it is called.

    The method's own body cannot find its caller, because ``shield``, ``gather`` and ``wait_for`` run it
    later, in a new task.
    """

    def decorate(method: AsyncMethod) -> AsyncMethod:
        def call(self: object, /, *args: Any, **kwargs: Any) -> Any:
            hook(self, sys._getframe().f_back)
            return method(self, *args, **kwargs)

        # Frameworks and mocks use ``inspect.iscoroutinefunction`` to decide whether to await a callback.
        inspect.markcoroutinefunction(call)
        return cast(AsyncMethod, update_wrapper(call, method))

    return decorate


# -- stack frames --------------------------------------------------------------------------------------------


def _receiver_of_records(frame: FrameType | None) -> FrameType | None:
    """Return the frame of the function that polls, given the frame that has called the consumer.

    Generators, lambdas and comprehensions pass their records on, and leave the stack before the records are
    processed. The function that uses them counts instead.
    """
    receiver = None
    while frame is not None:
        code = frame.f_code
        package, _, _ = frame.f_globals.get("__name__", "").partition(".")
        if package not in _POOL_PACKAGES:
            receiver = frame
            passes_records_on = code.co_flags & _GENERATOR_FLAGS or code.co_name in _EXPRESSIONS
            if not passes_records_on:
                break
        elif not code.co_flags & inspect.CO_COROUTINE:  # A coroutine, such as ``wait_for``, has a caller.
            break
        frame = frame.f_back
    return receiver


def _runs_signal_callback(frame: FrameType) -> bool:
    """Return whether asyncio's loop runs a callback of ``loop.add_signal_handler`` in this frame."""
    if frame.f_code is not asyncio.Handle._run.__code__:
        return False
    # The loop has no public way to list these callbacks, and uvloop runs them without a frame.
    handle = frame.f_locals.get("self")
    callbacks = getattr(getattr(handle, "_loop", None), "_signal_handlers", {})
    return handle in callbacks.values()


def _stack(frame: FrameType | None) -> Iterator[FrameType]:
    """Yield a frame and its callers, from the innermost to the outermost."""
    while frame is not None:
        yield frame
        frame = frame.f_back


def _suspended_frames(task: asyncio.Task[Any]) -> Iterator[FrameType]:
    """Yield the frames of the coroutines in which a task is waiting."""
    coroutine: Any = task.get_coro()
    while (frame := getattr(coroutine, "cr_frame", None)) is not None:
        yield frame
        coroutine = coroutine.cr_await


def _raising_frame(error: BaseException) -> FrameType | None:
    frames = [frame for frame, _ in walk_tb(error.__traceback__)]
    return frames[-1] if frames else None


def _active_exception() -> BaseException | None:
    """Return the exception that is being handled, or else the one that has ended the program."""
    error = sys.exception()
    # When ``atexit`` functions run, Python has already printed the exception, and it is no longer active.
    if error is None and hasattr(sys, "last_value") and not threading.main_thread().is_alive():
        return sys.last_value
    return error


def _current_task() -> asyncio.Task[Any] | None:
    # Checking for a loop is several times faster than catching the error of ``current_task``.
    return None if asyncio._get_running_loop() is None else asyncio.current_task()
