"""Ensures that Ctrl-C and SIGTERM end a command within two seconds, and reports what the interruption may
have lost.

Both signals raise an exception in the main thread, so the command cleans up normally: it delivers records,
commits offsets and leaves its group. That cleanup may block on an unresponsive cluster or on a full pipe, and
the main thread may be inside a library that does not let signal handlers run. A watchdog thread therefore
also receives the signal, through ``signal.set_wakeup_fd``, and ends the process if it is still alive after
GRACE_S. The only exception is a step inside :func:`postpone_interrupts`.
"""

import atexit
import contextlib
import os
import signal
import threading
import time
from collections.abc import Callable, Iterator
from typing import Final, NoReturn

from raftlog.util.visible import visible

GRACE_S: Final = 1.3
"""How many seconds a command has to exit by itself after a signal."""
REPORT_TIMEOUT_S: Final = 0.4
"""How many seconds the watchdog thread waits for the warnings about lost data to be printed, before it ends
an interrupted command.
"""
KILL_AFTER_S: Final = 1.9
"""This many seconds after the signal, SIGALRM kills the process, whatever it is doing."""
_SIGNAL_EXIT_BASE: Final = 128
"""Shells report a process that was killed by a signal with this exit code plus the signal's number."""

_pending_warnings: dict[Callable[[], str], None] = {}
"""The callbacks registered by :func:`warn_if_interrupted` that have not been called yet. Each describes what
an interruption would lose. The dict is used as an ordered set.
"""


def watch() -> None:
    """Start watching for SIGINT and SIGTERM. Call this from the main thread of a process that runs one
    command.
    """
    read_fd, write_fd = os.pipe()
    os.set_blocking(write_fd, False)
    signal.set_wakeup_fd(write_fd, warn_on_full_buffer=False)
    signal.signal(signal.SIGTERM, terminate)
    threading.Thread(target=_watchdog, args=(read_fd,), name="raftlog-interrupts", daemon=True).start()


def stop_watching_signals() -> None:
    """Stop watching for signals. Commands that handle signals themselves call this."""
    if signal.getsignal(signal.SIGTERM) is terminate:
        signal.set_wakeup_fd(-1)
        signal.signal(signal.SIGTERM, signal.SIG_DFL)


def skip_teardown_if_interrupted(exit_code: object) -> None:
    """If a signal has ended the command, end the process as soon as its ``atexit`` functions have run.

    The watchdog cannot run while Python frees its modules. On a busy machine that can take until SIGALRM
    arrives, which would replace the exit code.
    """
    # A command that handles signals itself runs the user's code, whose open files the teardown flushes.
    if signal.getsignal(signal.SIGTERM) is terminate:
        for number in (signal.SIGINT, signal.SIGTERM):
            if exit_code == _SIGNAL_EXIT_BASE + number:
                atexit.register(lambda _: None, _ExitWhenFreed(_SIGNAL_EXIT_BASE + number))


class _ExitWhenFreed:
    """Ends the process. Python frees the arguments of ``atexit`` functions after all of those have run."""

    def __init__(self, exit_code: int) -> None:
        self._exit_code = exit_code

    def __del__(self) -> None:
        os._exit(self._exit_code)


def terminate(number: int, frame: object) -> NoReturn:
    """Handle SIGTERM by raising an exception in the main thread, as Python does for Ctrl-C."""
    raise SystemExit(_SIGNAL_EXIT_BASE + number)


@contextlib.contextmanager
def warn_if_interrupted(describe_loss: Callable[[], str]) -> Iterator[None]:
    """Print a warning about what may be lost if the block is interrupted by a signal.

    The warning is printed when the block exits or, if the block hangs, when the grace period ends.

    Args:
        describe_loss: Returns the warning, or "" if nothing is lost. It may be called from any thread.
    """
    _pending_warnings[describe_loss] = None
    try:
        yield
    except KeyboardInterrupt, SystemExit:
        _print_warning(describe_loss)
        raise
    finally:
        _pending_warnings.pop(describe_loss, None)


@contextlib.contextmanager
def postpone_interrupts(notice: str | None = None) -> Iterator[None]:
    """Deliver the first SIGINT or SIGTERM only after the block. A second signal is delivered at once.

    Args:
        notice: Printed at the first signal, to say why the command has not ended yet.
    """
    if threading.current_thread() is not threading.main_thread():  # Signals interrupt only the main thread.
        yield
        return
    received: list[int] = []
    restore = contextlib.ExitStack()

    # The handler restores the previous handlers first, so that a second signal takes effect at once. It
    # writes to the file descriptor, because buffered I/O is not safe in a signal handler.
    def postpone(number: int, frame: object) -> None:
        received.append(number)
        restore.close()
        if notice is not None:
            with contextlib.suppress(OSError):
                os.write(2, f"{notice}\n".encode())

    with restore:
        # Hide signals from the watchdog, which would end the process in the middle of the block.
        # The inner call turns the watchdog's wakeup file descriptor off, and returns the previous one.
        restore.callback(signal.set_wakeup_fd, signal.set_wakeup_fd(-1))
        for number in (signal.SIGINT, signal.SIGTERM):
            if signal.getsignal(number) not in (signal.SIG_IGN, None):
                previous_handler = signal.signal(number, postpone)
                restore.callback(signal.signal, number, previous_handler)
        yield
    if received:
        signal.raise_signal(received[0])


def _print_warning(describe_loss: Callable[[], str]) -> None:
    try:
        del _pending_warnings[describe_loss]
    # The main thread and the watchdog thread both print warnings, and the other one has already taken this
    # one.
    except KeyError:
        return
    if text := describe_loss():
        with contextlib.suppress(OSError):  # Bypass sys.stderr, whose lock the main thread may be holding.
            os.write(2, f"interrupted: {visible(text)}\n".encode())


def _print_pending_warnings() -> None:
    for describe_loss in list(_pending_warnings):  # Iterate over a copy, because printing removes the entry.
        _print_warning(describe_loss)


def _watchdog(read_fd: int) -> None:
    number = 0
    while number not in (signal.SIGINT, signal.SIGTERM):
        (number,) = os.read(read_fd, 1)

    # Let SIGALRM kill the process as a last resort, because the watchdog thread cannot run during the last
    # steps of Python's shutdown.
    signal.setitimer(signal.ITIMER_REAL, KILL_AFTER_S)
    time.sleep(GRACE_S)
    try:  # Print from another thread, because stderr may be a full pipe.
        reporter = threading.Thread(target=_print_pending_warnings, daemon=True)
        reporter.start()
        reporter.join(REPORT_TIMEOUT_S)
    finally:  # Exit even if the interpreter is shutting down and cannot start a thread.
        os._exit(_SIGNAL_EXIT_BASE + number)
