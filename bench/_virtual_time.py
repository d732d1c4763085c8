"""Runs a whole process, with its threads and event loops, in virtual time.

After :func:`install`, only one thread runs at a time, and it runs until it blocks. Computing takes no time.
When every thread is blocked, the clock jumps to the earliest timeout. The order of events therefore depends
neither on the machine's load nor on the speed of the code.

The simulator cannot do this job, because it runs neither threads nor the real disk, and depends on the
internals of its own release. This module replaces only parts of the standard library, and uvloop.
"""

import _thread
import asyncio
import concurrent.futures.thread
import math
import os
import queue
import selectors
import sys
import threading
import time
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any, Final

import uvloop

ITERATION_S: Final = 20e-6
"""The time that one iteration of an event loop takes, so that a further round trip shows as a delay."""
_EPOCH_S: Final = 1_800_000_000.0


def _held_lock() -> Any:
    lock = _thread.allocate_lock()
    lock.acquire()
    return lock


@dataclass(eq=False)
class Thread:
    """The scheduler's view of a thread.

    Attributes:
        lineage: The names of the thread and of the threads that started it.
        is_ready: Returns whether the event that the thread waits for has happened.
        deadline: The time at which the thread stops waiting.
        turn: A lock that is released to let the thread run.
    """

    lineage: tuple[str, ...]
    is_ready: Callable[[], object] = lambda: True
    deadline: float = math.inf
    turn: Any = field(default_factory=_held_lock)


class Scheduler:
    """Lets the threads take turns, and advances the clock.

    Attributes:
        now: The virtual time in seconds.
        current: The thread that is running.
        on_resume: Called in a thread when it begins a turn.
    """

    def __init__(self) -> None:
        self.now = 1000.0
        self.current = Thread(("main",))
        self.on_resume: Callable[[], None] = lambda: None
        self.waiting: deque[Thread] = deque()

    def wait(self, is_ready: Callable[[], object], timeout: float | None = None) -> None:
        """Run other threads until ``is_ready`` returns true or the timeout has passed."""
        thread = self.current
        thread.is_ready, thread.deadline = is_ready, math.inf if timeout is None else self.now + timeout
        self.waiting.append(thread)
        sys.settrace(None)
        self.pass_turn()
        thread.turn.acquire()
        self.on_resume()

    def sleep(self, seconds: float) -> None:
        """Run other threads for this long."""
        self.wait(bool, seconds)

    def pass_turn(self) -> None:
        """Wake the thread that has waited longest among those that can continue."""
        following = next(
            (each for each in self.waiting if each.deadline <= self.now or each.is_ready()), None
        )
        if following is None:
            following = min(self.waiting, key=lambda each: each.deadline)
            if following.deadline == math.inf:  # No thread is left that could handle an exception.
                print(
                    f"deadlock of {[each.lineage[0] for each in self.waiting]}", file=sys.stderr, flush=True
                )
                os._exit(1)
            self.now = following.deadline
        self.waiting.remove(following)
        self.current = following
        following.turn.release()


scheduler: Final = Scheduler()


class _Lock:
    """Replaces ``threading.Lock``, on which conditions, events, queues and futures are built."""

    def __init__(self) -> None:
        self._is_held = False

    def acquire(self, blocking: bool = True, timeout: float = -1) -> bool:
        if self._is_held and blocking:
            scheduler.wait(lambda: not self._is_held, None if timeout < 0 else timeout)
        was_free, self._is_held = not self._is_held, True
        return was_free

    def release(self) -> None:
        if not self._is_held:
            raise RuntimeError("release unlocked lock")
        self._is_held = False

    def locked(self) -> bool:
        return self._is_held

    __enter__ = acquire

    def __exit__(self, *_: object) -> None:
        self.release()

    def _at_fork_reinit(self) -> None:
        self._is_held = False


class _Selector(selectors.DefaultSelector):
    def select(self, timeout: float | None = None) -> Any:
        poll = super().select
        if timeout != 0 and not poll(0):
            scheduler.wait(lambda: poll(0), timeout)
        scheduler.sleep(ITERATION_S)
        return poll(0)


class _Loop(asyncio.SelectorEventLoop):
    def __init__(self) -> None:
        super().__init__(_Selector())


def _schedule_threads() -> None:
    """Make new threads wait for their turn, and make ``join`` pass the turn."""
    kind: Any = threading.Thread
    real_start, real_bootstrap, real_join = kind.start, kind._bootstrap, kind.join
    running: dict[threading.Thread, Thread] = {}

    def start(thread: threading.Thread) -> None:
        running[thread] = Thread((thread.name, *scheduler.current.lineage))
        scheduler.waiting.append(running[thread])
        real_start(thread)

    def bootstrap(thread: threading.Thread) -> None:
        running[thread].turn.acquire()
        scheduler.on_resume()
        try:
            real_bootstrap(thread)
        finally:
            sys.settrace(None)
            del running[thread]
            scheduler.pass_turn()

    def join(thread: threading.Thread, timeout: float | None = None) -> None:
        scheduler.wait(lambda: thread not in running, timeout)
        if thread not in running:
            real_join(thread)

    kind.start, kind._bootstrap, kind.join = start, bootstrap, join


def install() -> None:
    """Switch this process to virtual time for good. Call this before importing raftlog."""
    clocks = {
        "monotonic": lambda: scheduler.now,
        "perf_counter": lambda: scheduler.now,
        "time": lambda: _EPOCH_S + scheduler.now,
        "process_time": lambda: 0.0,
        "thread_time": lambda: 0.0,
    }
    for name, clock in clocks.items():
        setattr(time, name, clock)
        setattr(time, f"{name}_ns", lambda clock=clock: int(clock() * 1e9))
    vars(time).update(sleep=scheduler.sleep)
    # The locks and queues that are written in C would block without passing the turn.
    vars(threading).update(Lock=_Lock, _allocate_lock=_Lock, _CRLock=None, _time=time.monotonic)
    vars(queue).update(SimpleQueue=vars(queue)["_PySimpleQueue"], time=time.monotonic)
    # This lock already exists, and an executor holds it while it waits for a new thread to start.
    vars(concurrent.futures.thread).update(_global_shutdown_lock=_Lock())
    vars(uvloop).update(new_event_loop=_Loop)
    _schedule_threads()
