"""Lets a deployed program clean up, and deliver its buffered records, when its job gets SIGTERM."""

from __future__ import annotations

import asyncio
import atexit
import ctypes
import os
import signal
import sys
import threading
import time
import weakref
from collections.abc import Callable
from contextlib import suppress
from types import FrameType
from typing import Any, Final

from raftlog.client.work.protocol import VARIABLE

_ALARM_POLL_S: Final = 0.25
_RAY_ABORT_S: Final = 3.0

_connecting_tasks: Final[weakref.WeakSet[asyncio.Task[Any]]] = weakref.WeakSet()
"""The tasks in which the program has connected. Usually this is only its main task."""


def exit_on_sigterm_if_deployed() -> None:
    """Make SIGTERM raise SystemExit in a deployed program that has no handler for it.

    ``ray.init`` does the same, but only in the main thread. The asyncio API calls it in another thread, and a
    connection with ``servers`` never calls it. SIGTERM would kill such a program with its buffered records.
    """
    if not os.environ.get(VARIABLE) or threading.current_thread() is not threading.main_thread():
        return

    with suppress(RuntimeError):  # no event loop is running
        if task := asyncio.current_task():
            _connecting_tasks.add(task)

    if signal.getsignal(signal.SIGTERM) == signal.SIG_DFL:
        _install_without_children(raise_system_exit)


def raise_system_exit(number: int, frame: FrameType | None) -> None:
    """Handle a signal by exiting with its number, as Ray's handler does."""
    try:
        loop = asyncio.get_running_loop()
    except RuntimeError:
        raise SystemExit(number) from None

    # The main task may end before the loop's next callback, which would then interrupt the loop's shutdown.
    if asyncio.current_task() in _connecting_tasks:
        sys.exit(number)

    # In another task, the exception could break raftlog's own work, or count as a failure of a processor.
    loop.call_soon_threadsafe(sys.exit, number)


def protect_exit_from_sigterm(is_needed: Callable[[], bool]) -> None:
    """Let this process's ``atexit`` functions finish even if SIGTERM arrives while they run.

    SIGTERM would otherwise kill the process, or raise SystemExit through Ray's handler. Buffered records
    would then be lost, and a process whose ``ray.shutdown`` is interrupted may crash with SIGSEGV.

    Args:
        is_needed: Called when the exit begins. It may return True only if a SIGKILL follows the SIGTERM,
            because nothing else would end an ``atexit`` function that hangs.
    """
    # ``atexit`` functions run newest first, so ours is registered only when the main thread has ended.
    if hasattr(threading, "_register_atexit"):  # a private hook, which concurrent.futures also uses
        with suppress(RuntimeError):  # the main thread has ended already
            threading._register_atexit(atexit.register, _keep_running_on_sigterm, is_needed)


def _keep_running_on_sigterm(is_needed: Callable[[], bool]) -> None:
    if not is_needed():
        return

    former_handler = signal.getsignal(signal.SIGTERM)

    def handle(number: int, frame: FrameType | None) -> None:
        # The program's own handler still runs, because an ``atexit`` function may be waiting for its effect.
        if callable(former_handler):
            with suppress(SystemExit):
                former_handler(number, frame)

    _install_without_children(handle)


def _install_without_children(handler: Callable[[int, FrameType | None], None]) -> None:
    """Install a handler for SIGTERM. A forked child gets the former one, so ``terminate()`` still ends it."""
    former_handler = signal.signal(signal.SIGTERM, handler)

    def restore() -> None:
        if signal.getsignal(signal.SIGTERM) is handler:
            signal.signal(signal.SIGTERM, former_handler or signal.SIG_DFL)

    os.register_at_fork(after_in_child=restore)


def cancel_abort_after_sigterm() -> None:
    """Keep Ray from aborting this process three seconds after a SIGTERM. Call this only if a SIGKILL follows.

    In a process that is connected to Ray, a native handler gets SIGTERM before Python does. It sets an alarm
    that aborts the process, even in the middle of its clean-up, and buffered records are then lost. Only the
    main thread could replace that handler, and it runs the user's code, so a thread cancels the alarm.
    """
    with suppress(RuntimeError):  # the interpreter is shutting down
        threading.Thread(target=_keep_cancelling_alarm, name="raftlog-alarm", daemon=True).start()


def _keep_cancelling_alarm() -> None:
    # The ``signal`` module does not see a handler that native code has installed.
    get_handler = ctypes.PYFUNCTYPE(ctypes.c_void_p, ctypes.c_int)(("PyOS_getsig", ctypes.pythonapi))
    set_handler = ctypes.PYFUNCTYPE(None, ctypes.c_int, ctypes.c_void_p)(("PyOS_setsig", ctypes.pythonapi))

    while True:
        has_rays_handler = get_handler(signal.SIGALRM) and signal.getsignal(signal.SIGALRM) == signal.SIG_DFL
        seconds_left, _ = signal.getitimer(signal.ITIMER_REAL)
        if has_rays_handler and seconds_left > 0:
            # A longer alarm is the program's own timeout, which has replaced Ray's and must still expire.
            if seconds_left <= _RAY_ABORT_S:
                signal.alarm(0)
            # With Ray's handler in place, we would mistake the program's next alarm for Ray's.
            set_handler(signal.SIGALRM, signal.SIG_DFL)

        time.sleep(_ALARM_POLL_S)
