"""SIGTERM and Ctrl-C, for as long as ``queue.work`` runs in the main thread.

Several may run there at a time, on an event loop, and end in any order. The program's own handlers come back
with the end of the last one. A forked child gets them at once: ``multiprocessing`` ends its pools by SIGTERM.
"""

from __future__ import annotations

import os
import signal
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, Protocol


class Stops(Protocol):
    """A queue."""

    @property
    def is_stopped(self) -> bool: ...

    def stop(self) -> None: ...


_queues: list[Stops] = []
_former: dict[signal.Signals, Any] = {}
"""The program's own handlers."""


@contextmanager
def stopped_by_signals(queue: Stops) -> Iterator[None]:
    """Within the block both signals stop the queue, and Ctrl-C raises KeyboardInterrupt once it is stopped.
    Other threads than the main one cannot handle signals, and a signal that is ignored stays so."""
    if threading.current_thread() is not threading.main_thread():
        yield
        return
    _queues.append(queue)
    try:
        for number in (signal.SIGTERM, signal.SIGINT):
            present = signal.getsignal(number)
            if number not in _former and present != signal.SIG_IGN:
                _former[number] = signal.SIG_DFL if present is None else present  # None: it is not Python's
                signal.signal(number, _handle)
        yield
    finally:
        if queue in _queues:
            _queues.remove(queue)
        if not _queues:
            _restore()


def _handle(number: int, _frame: object) -> None:
    if number == signal.SIGINT and all(queue.is_stopped for queue in _queues):
        raise KeyboardInterrupt
    for queue in list(_queues):
        queue.stop()


def _restore() -> None:
    _queues.clear()
    while _former:
        number, handler = _former.popitem()
        if signal.getsignal(number) is _handle:  # else the program has set another one meanwhile
            signal.signal(number, handler)


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_restore)
