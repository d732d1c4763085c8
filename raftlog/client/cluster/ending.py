"""Delivers outstanding records at process exit, for programs that leave their handles open.

At exit, Python first waits for non-daemon threads, and refuses to start new threads from then on. It then
calls the ``atexit`` functions, newest first. raftlog's function delivers buffered records and disconnects.
Finally all remaining threads stop, including the I/O thread.

``atexit`` functions that were registered earlier run after raftlog's. One example is that of ``logging``,
which flushes any MemoryHandler. No later flush would deliver what these functions send, so from that point on
``send`` delivers each record before it returns.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Iterator
from types import TracebackType
from typing import Any, Final

from raftlog.errors import Closed, DeliveryFailed, RequestTimeout

log = logging.getLogger("raftlog.client")

PATIENCE_S: Final = 5.0

has_begun = False
"""True once raftlog's ``atexit`` function has started."""


class ExitTimeBudget:
    """The remaining time budget for waiting on an unresponsive cluster at process exit.

    Use it as a context manager around a wait for deliveries. If the wait fails, the error is suppressed and
    the time spent is deducted from the budget. Once the budget is used up, dropped records are no longer
    logged, because the log output may itself be sent to a topic.
    """

    def __init__(self) -> None:
        self._left = PATIENCE_S
        self._wait_started_at = 0.0

    def left(self) -> float:
        """Return the remaining budget in seconds."""
        return max(self._left, 0.0)

    def __enter__(self) -> None:
        self._wait_started_at = time.monotonic()

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> bool:
        if not isinstance(error, (DeliveryFailed, RequestTimeout, Closed)):
            return False

        had_budget = self._left > 0
        self._left -= max(time.monotonic() - self._wait_started_at, 0.001)
        if had_budget:
            log.warning("at exit, records were dropped: %s", error)
        return True


patience = ExitTimeBudget()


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
