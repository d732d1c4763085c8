"""Lets threads and tasks wait for something that happens on the event loop.

A waiter registers a callback. If the wait ends before the callback is called, the callback is unregistered.
Otherwise callbacks would pile up, because a program may poll an idle topic a hundred times a second for
years.
"""

import asyncio
import threading
from collections.abc import Callable
from concurrent.futures import Future, wait
from functools import partial
from typing import Any, TypeAlias

from raftlog.client.cluster.inbox import wait_within
from raftlog.util.clock import monotonic
from raftlog.util.futures import resolve

Call: TypeAlias = Callable[[], object]
Register: TypeAlias = Callable[[Call], Call]
"""A function that registers a callback and returns a function that unregisters it. The callback is called
once, either immediately or later, and from any thread.
"""


class Waiters:
    """A set of one-shot callbacks that wait for an event. Thread-safe."""

    __slots__ = ("_waiting_calls",)

    def __init__(self) -> None:
        self._waiting_calls: dict[Call, Call] = {}

    def __bool__(self) -> bool:
        return bool(self._waiting_calls)

    def add(self, callback: Call) -> Call:
        """Register a callback, and return a function that unregisters it."""
        self._waiting_calls[callback] = callback
        return partial(self._waiting_calls.pop, callback, None)

    def wake(self) -> None:
        """Call and remove all currently registered callbacks."""
        for key in list(self._waiting_calls):
            callback = self._waiting_calls.pop(key, None)  # None if another thread removed it first
            if callback is not None:
                callback()


def block_until(register: Register, timeout: float | None) -> bool:
    """Register a callback with ``register``, and block the calling thread until the callback is called.

    Args:
        timeout: The timeout in seconds, or None to wait without a limit.

    Returns:
        True if the callback was called, and False on timeout.
    """
    latch = threading.Lock()
    latch.acquire()
    unregister = register(latch.release)
    was_called = False
    try:
        was_called = wait_within(latch.acquire, timeout)
    finally:
        if not was_called:
            unregister()
    return was_called


def result_of[T](future: Future[T]) -> T:
    """Return ``future.result()``. Unlike that method, this wait can be interrupted by ``ray.cancel``."""
    latch = threading.Lock()
    latch.acquire()
    future.add_done_callback(lambda _: latch.release())
    wait_within(latch.acquire, None)
    return future.result()


def wait_until_done(future: Future[Any], timeout: float | None) -> None:
    """Block until the future is done, or for ``timeout`` seconds. Signals are handled meanwhile."""
    wait_within(lambda timeout: bool(wait([future], timeout).done), timeout)


async def wait_until(register: Register, timeout: float | None) -> bool:
    """Wait like :func:`block_until`, but in a task. The callback must be called on the running loop."""
    arrived: asyncio.Future[None] = asyncio.get_running_loop().create_future()
    unregister = register(partial(resolve, arrived))
    try:
        if timeout is None:
            await arrived
        else:
            async with asyncio.timeout(max(timeout, 0.0)):
                await arrived
    except TimeoutError:
        return False
    finally:
        if not arrived.done() or arrived.cancelled():
            unregister()
    return True


class Deadline:
    """The point in time at which a timeout expires."""

    __slots__ = ("_clock", "_expires_at", "_timeout")

    def __init__(self, timeout: float | None, clock: Callable[[], float] = monotonic) -> None:
        self._clock = clock
        self._timeout = timeout
        self._expires_at = None if timeout is None else clock() + timeout

    def restart(self) -> None:
        """Let the whole timeout run again from now."""
        if self._timeout is not None:
            self._expires_at = self._clock() + self._timeout

    def left(self) -> float | None:
        """Return the remaining seconds (at least 0), or None if there is no limit."""
        return None if self._expires_at is None else max(self._expires_at - self._clock(), 0.0)

    def over(self) -> bool:
        """Return whether the timeout has expired."""
        return self._expires_at is not None and self._clock() >= self._expires_at
