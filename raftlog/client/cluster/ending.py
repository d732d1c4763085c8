"""Delivers outstanding records at process exit, for programs that leave their handles open.

At exit, Python first waits for non-daemon threads, and refuses to start new threads from then on. It then
calls the ``atexit`` functions, newest first. raftlog's function delivers buffered records and disconnects.
Finally all remaining threads stop, including the I/O thread.

``atexit`` functions that were registered earlier run after raftlog's. One example is that of ``logging``,
which flushes any MemoryHandler. No later flush would deliver what these functions send, so from that point on
``send`` delivers each record before it returns.

Records are delivered within their own timeout, however long that is. If any are dropped without the program
having been told, the process ends with code 1.
"""

import atexit
import ctypes
import logging
import os
import signal
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from types import FrameType, TracebackType
from typing import Any, Final

from raftlog.errors import Closed, DeliveryFailed, RequestTimeout

log = logging.getLogger("raftlog.client")

PATIENCE_S: Final = 5.0
"""How long an exit waits for an unresponsive cluster, except to deliver records."""
QUIET_WAIT_S: Final = 1.0
"""A producer that was not closed logs that it is still delivering only after this time."""
DROPPED_EXIT_CODE: Final = 1
_ALARM_POLL_S: Final = 0.25
_RAY_ABORT_S: Final = 3.0

has_begun = False
"""True once raftlog's ``atexit`` function has started."""
has_dropped_records = False
"""True once a producer that the program has not closed has dropped records."""
_stop_checks: Final[dict[str, Callable[[], bool]]] = {}
"""Maps a cluster's id to a function that returns whether this process has stopped the cluster."""


def note_stopped(cluster_id: str) -> None:
    """Record that this process has stopped a cluster, so that its exit does not wait for that cluster."""
    _stop_checks[cluster_id] = lambda: True


def note_running(cluster_id: str, is_stopped: Callable[[], bool] = lambda: False) -> None:
    """Record that a cluster is running, until ``is_stopped`` returns True."""
    _stop_checks[cluster_id] = is_stopped


def has_stopped(cluster_id: str) -> bool:
    """Return whether this process has stopped the cluster."""
    return cluster_id in _stop_checks and _stop_checks[cluster_id]()


def note_dropped_records() -> None:
    """Record that records were dropped, and that no call of the program will raise an error for them."""
    global has_dropped_records
    has_dropped_records = True
    if has_begun:
        set_exit_code()


def set_exit_code() -> None:
    """Make the exiting process end with DROPPED_EXIT_CODE, if it has dropped records.

    An ``atexit`` function cannot change the code. Calling ``os._exit`` in it would skip the other functions,
    and lose what the program's open files have buffered. The C library therefore calls ``_exit``, after
    Python has shut down completely.
    """
    if not has_dropped_records:
        return

    # A forked child of ``multiprocessing`` ends with ``os._exit``, which runs no function of the C library.
    if os.name != "posix" or is_forked_by_multiprocessing():
        atexit.register(lambda _: None, _FailAfterExitFunctions())
    else:
        libc = ctypes.CDLL(None)
        libc["__cxa_atexit"](libc["_exit"], ctypes.c_void_p(DROPPED_EXIT_CODE), None)


def is_forked_by_multiprocessing() -> bool:
    """Return whether this process is a child of ``multiprocessing`` that was not started with "spawn"."""
    multiprocessing = sys.modules.get("multiprocessing")
    if multiprocessing is None or multiprocessing.parent_process() is None:
        return False
    return bool(multiprocessing.get_start_method(allow_none=True) != "spawn")


class _FailAfterExitFunctions:
    """Ends the process when it is freed. Python frees the arguments of ``atexit`` functions after the last
    of those has run.
    """

    def __init__(self) -> None:
        self._pid = os.getpid()

    def __del__(self) -> None:
        if self._pid != os.getpid():  # A forked child has cleared the functions that it inherited.
            return
        for stream in (sys.stdout, sys.stderr):
            with suppress(AttributeError, OSError, ValueError):  # The stream is None or closed.
                stream.flush()
        os._exit(DROPPED_EXIT_CODE)


def _forget_parents_records() -> None:
    global has_dropped_records
    has_dropped_records = False


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_forget_parents_records)


class ExitTimeBudget:
    """The remaining time budget for waiting on an unresponsive cluster at process exit.

    Use it as a context manager around a wait for deliveries. If the wait fails, the error is suppressed and
    the time spent is deducted from the budget. Ctrl-C uses up all of it. Once the budget is used up, records
    that ``atexit`` functions send are not waited for. They are not logged either, because the log output may
    itself be sent to a topic.
    """

    def __init__(self) -> None:
        self._left = PATIENCE_S
        self._wait_started_at = 0.0

    def left(self) -> float:
        """Return the remaining budget in seconds."""
        return max(self._left, 0.0)

    def give_up(self) -> None:
        """Use up the budget."""
        self._left = 0.0

    def __enter__(self) -> None:
        self._wait_started_at = time.monotonic()

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> bool:
        if not isinstance(error, (DeliveryFailed, RequestTimeout, Closed, KeyboardInterrupt)):
            return False

        note_dropped_records()
        had_budget = self._left > 0
        if isinstance(error, KeyboardInterrupt):
            self.give_up()
        self._left -= max(time.monotonic() - self._wait_started_at, 0.001)
        if had_budget:
            log.warning("at exit, records were dropped: %s", str(error) or "interrupted")
        return True


patience = ExitTimeBudget()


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

    def restore() -> None:
        if signal.getsignal(signal.SIGTERM) is handle:
            signal.signal(signal.SIGTERM, former_handler or signal.SIG_DFL)

    signal.signal(signal.SIGTERM, handle)
    # A child that an ``atexit`` function forks would otherwise ignore its parent's ``terminate()``.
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
    while True:
        cancel_rays_abort()
        time.sleep(_ALARM_POLL_S)


def cancel_rays_abort() -> None:
    """Cancel the alarm that Ray has set for a SIGTERM, if there is one. Any thread may call this."""
    # The ``signal`` module does not see a handler that native code has installed.
    get_handler = ctypes.PYFUNCTYPE(ctypes.c_void_p, ctypes.c_int)(("PyOS_getsig", ctypes.pythonapi))
    has_rays_handler = get_handler(signal.SIGALRM) and signal.getsignal(signal.SIGALRM) == signal.SIG_DFL
    seconds_left, _ = signal.getitimer(signal.ITIMER_REAL)
    if has_rays_handler and seconds_left > 0:
        # A longer alarm is the program's own timeout, which has replaced Ray's and must still expire.
        if seconds_left <= _RAY_ABORT_S:
            signal.alarm(0)
        # With Ray's handler in place, we would mistake the program's next alarm for Ray's.
        restore_default_action(signal.SIGALRM)


def restore_default_action(number: signal.Signals) -> None:
    """Restore a signal's default action. Unlike ``signal.signal``, this works in any thread."""
    set_handler = ctypes.PYFUNCTYPE(None, ctypes.c_int, ctypes.c_void_p)(("PyOS_setsig", ctypes.pythonapi))
    set_handler(number, signal.SIG_DFL)


def flush_logging() -> None:
    """Flush all ``logging`` handlers now, instead of waiting for ``logging.shutdown``.

    By the time ``logging.shutdown`` runs, a Ray cluster that this process owns has already stopped, together
    with its brokers.
    """
    for handler in _handlers():
        if getattr(handler, "flushOnClose", True):
            try:
                handler.flush()
            except Exception:  # noqa: BLE001  logging.shutdown ignores them, too: streams may be closed
                continue


def _handlers() -> Iterator[Any]:
    for reference in list(getattr(logging, "_handlerList", ())):
        handler = reference()
        if handler is not None:
            yield handler
