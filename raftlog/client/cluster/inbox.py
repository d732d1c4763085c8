"""The inbox through which users' threads pass work to the event loop in an interrupt-safe way.

Ctrl-C, ``ray.cancel`` or a signal handler may raise an exception in a user's thread between any two
bytecodes. A signal handler or a ``__del__`` may also re-enter the producer while the thread is inside
``send``. A user's thread therefore changes no shared state and holds no lock that the loop needs. It only
appends to the inbox, which is atomic: before the append nothing has happened, and after it the work is
certain to be done. Everything else happens on the loop's thread, which is never interrupted.
"""

import asyncio
import os
import threading
from collections import deque
from collections.abc import Callable
from typing import Any

from raftlog.errors import Closed, RequestTimeout, UseAfterFork

DRAIN_TIMEOUT_S = 10.0
"""How long a thread waits for the event loop to drain the inbox."""
SIGNAL_CHECK_S = 1.0
"""How often a waiting main thread wakes up, so that Python can run the handlers of signals."""


class Inbox:
    """A FIFO queue of work that any thread can pass to the event loop.

    A *turn* is one pass of the producer's sender, which drains the inbox.

    Args:
        loop: The event loop that drains the inbox.
        wake: Schedules a turn on the loop. Any thread may call it.
        take_in: Drains the inbox immediately. It must be called on the loop.

    Attributes:
        arrivals: Records and batches for the accumulator, and functions to call.
        turn: The number of the current turn, which the loop increments at the start of each turn.
        asked: The turn during which the loop was last woken. It is written *after* the wakeup, so if a thread
            is interrupted in between, the next thread wakes the loop again.
        due: The latest turn that has already scheduled a further turn, which will start within the producer's
            ``linger_ms``.
    """

    __slots__ = ("_pid", "_take_in", "_wake", "arrivals", "asked", "done", "due", "error", "loop", "turn")

    def __init__(
        self, loop: asyncio.AbstractEventLoop, wake: Callable[[], None], take_in: Callable[[], None]
    ) -> None:
        self.loop = loop
        self._wake = wake
        self._take_in = take_in
        self._pid = os.getpid()
        self.arrivals: deque[Any] = deque()
        self.turn = 0
        self.asked = self.due = -1
        self.done = False
        """Always False, because records that are still in the inbox have not been delivered yet.

        With this attribute, the inbox has the interface of an unfinished :class:`Completion` (the outcome of
        a send), and can stand in for one.
        """
        self.error: BaseException | None = None

    def put(self, function: Callable[[], None]) -> None:
        """Schedule a function on the loop, after everything that is already in the inbox. Thread-safe."""
        try:
            self.arrivals.append(function)
        finally:
            self.wake_loop()

    def wake_loop(self) -> None:
        """Wake the loop to drain the inbox, unless it has already been woken since the last drain began."""
        turn = self.turn
        if self.asked != turn:
            try:
                self._wake()
            except RuntimeError as error:  # the loop was closed
                raise Closed("cannot use this producer, because its event loop was closed") from error
            self.asked = turn

    def is_current(self) -> bool:
        """Return whether the caller is running on the inbox's event loop."""
        return is_running(self.loop)

    def is_lost(self) -> bool:
        """Return whether the event loop was closed, so that the inbox will never be drained."""
        return self._pid == os.getpid() and self.loop.is_closed()

    def wait_until_taken(self, timeout_s: float | None = None) -> None:
        """Wait until the loop has processed everything that is currently in the inbox.

        Raises:
            RequestTimeout: That has taken longer than ``timeout_s``, which defaults to ``DRAIN_TIMEOUT_S``.
        """
        if timeout_s is None:
            timeout_s = DRAIN_TIMEOUT_S
        if self.is_current():
            self._take_in()
            return
        self.check_may_block()
        latch = threading.Lock()
        latch.acquire()
        self.put(latch.release)
        if not wait_within(latch.acquire, timeout_s):
            raise RequestTimeout(
                f"raftlog's event loop has not responded for {timeout_s:g} s: a callback may be blocking it"
            )

    def check_may_block(self) -> None:
        """Raise an error unless the calling thread may block on the inbox's loop. See
        :func:`check_may_block`.
        """
        check_may_block(self.loop, self._pid)


def check_may_block(loop: asyncio.AbstractEventLoop, pid: int) -> None:
    """Check that the calling thread may block on an event loop that belongs to process ``pid``.

    Raises:
        UseAfterFork: The loop belongs to the parent process.
        RuntimeError: The caller is running on the loop, and would block it.
    """
    if pid != os.getpid():
        raise UseAfterFork(
            f"cannot wait for records that process {pid} sent before a fork: wait for them in that process"
        )
    if is_running(loop):
        raise RuntimeError("this call would block the event loop that has to complete it: await it instead")


def is_running(loop: asyncio.AbstractEventLoop) -> bool:
    """Return whether the caller is running on this event loop."""
    try:
        return asyncio.get_running_loop() is loop
    except RuntimeError:
        return False


def wait_within(wait: Callable[..., bool], timeout: float | None) -> bool:
    """Block in ``wait`` until that returns True. Return False if ``timeout`` seconds pass first.

    Args:
        wait: A function with the argument ``timeout``, such as a lock's ``acquire`` or an event's ``wait``.
    """
    left_s = threading.TIMEOUT_MAX if timeout is None else min(max(timeout, 0.0), threading.TIMEOUT_MAX)

    # Python runs signal handlers on the main thread, but a signal does not wake that thread if the kernel
    # gives it to another one, or if it arrives just before the wait begins. Without these wakeups, a worker
    # would then ignore its SIGTERM for ever. Once polars is imported, even Ctrl-C does not end a wait that
    # has no timeout, because the kernel restarts it.
    while left_s > SIGNAL_CHECK_S:
        if wait(timeout=SIGNAL_CHECK_S):
            return True
        left_s -= SIGNAL_CHECK_S
        if threading.get_ident() != threading.main_thread().ident:
            break

    return wait(timeout=left_s)
