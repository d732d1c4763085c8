"""Handles SIGTERM and Ctrl-C while ``queue.work`` runs in the main thread.

A signal stops the queues, and is then passed on to the handler that the program had installed, such as
that of a web server. If that handler raises, the exception is held back until the running tasks have ended.

On an event loop, several ``work`` calls may run at the same time and return in any order. The program's own
signal handlers are restored when the last one returns. In a forked child they are restored immediately,
because ``multiprocessing`` terminates its pool workers with SIGTERM.
"""

import asyncio
import os
import signal
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from types import FrameType
from typing import Any, Protocol


class Stoppable(Protocol):
    """The part of a queue that the signal handler needs."""

    @property
    def is_stopped(self) -> bool: ...

    def _stop(self, *, is_final: bool) -> None: ...


_queues: list[Stoppable] = []
_original_handlers: dict[signal.Signals, Any] = {}
"""The program's original signal handlers, to be restored later."""
_handler_exceptions: list[BaseException] = []
"""The exceptions that the program's handlers have raised."""


@contextmanager
def stopped_by_signals(queue: Stoppable) -> Iterator[None]:
    """Make SIGTERM and Ctrl-C stop the queue while the ``with`` block runs.

    After Ctrl-C, the next ``work`` resumes it. If the queue is already stopped, Ctrl-C raises
    KeyboardInterrupt.

    This does nothing outside the main thread, the only one that can handle signals. Ignored signals stay
    ignored.
    """
    if threading.current_thread() is not threading.main_thread():
        yield
        return

    _queues.append(queue)
    try:
        for number in (signal.SIGTERM, signal.SIGINT):
            current_handler = signal.getsignal(number)
            if number not in _original_handlers and current_handler != signal.SIG_IGN:
                # getsignal returns None for a handler that was not installed from Python.
                _original_handlers[number] = signal.SIG_DFL if current_handler is None else current_handler
                signal.signal(number, _handle)
        yield
    finally:
        # A forked child has already cleared the list.
        if queue in _queues:
            _queues.remove(queue)
        # The last ``work`` call has ended. Restore the program's handlers, and raise any exception that one
        # of them has raised meanwhile.
        if not _queues:
            # Copy the first exception now, because restoring the handlers clears the list.
            raised = _handler_exceptions[:1]
            _restore()
            if raised:
                raise raised[0]


def _handle(number: int, frame: FrameType | None) -> None:
    is_repeated = number == signal.SIGINT and all(queue.is_stopped for queue in _queues)
    for queue in list(_queues):
        queue._stop(is_final=number != signal.SIGINT)

    handler = _original_handlers.get(signal.Signals(number))
    if callable(handler) and not _is_default(handler):
        try:
            handler(number, frame)
        except BaseException as error:  # noqa: BLE001  stopped_by_signals raises it
            _handler_exceptions.append(error)
    if is_repeated:
        _handler_exceptions.clear()
        raise KeyboardInterrupt


def _is_default(handler: Any) -> bool:
    """Return whether a handler was installed by Python, ``asyncio.run`` or Ray, and not by the program.

    These handlers only end the program at once, which is what an orderly stop is meant to replace.
    """
    # asyncio.run installs a partial of a method of its Runner.
    method = getattr(handler, "func", None)
    is_of_asyncio = isinstance(getattr(method, "__self__", None), asyncio.Runner)
    package = str(getattr(handler, "__module__", "")).partition(".")[0]
    return handler is signal.default_int_handler or is_of_asyncio or package == "ray"


def _restore() -> None:
    _queues.clear()
    _handler_exceptions.clear()
    while _original_handlers:
        number, handler = _original_handlers.popitem()
        # The program may have installed another handler meanwhile, which must stay.
        if signal.getsignal(number) is _handle:
            signal.signal(number, handler)


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_restore)
