"""Warns the user of ``raftlog produce`` when no record has been acknowledged for several seconds."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from types import TracebackType
from typing import TYPE_CHECKING, Final, Self

if TYPE_CHECKING:
    from raftlog.client.producer.delivery import BatchDelivery, Delivery

PATIENCE_S: Final = 3.0
"""The user is warned after this many seconds without an acknowledgement."""
_CHECK_INTERVAL_S: Final = 0.5


class Progress:
    """Watches a producer from a background thread, and prints a warning if nothing is acknowledged for
    PATIENCE_S.

    The sending thread sets ``is_sending`` while it is inside ``send``, and stores the returned delivery in
    ``latest``.

    Args:
        say: Prints a line.
        why: Returns a description of what is wrong with the cluster. It may be slow.
        clock: Returns the time in seconds.
    """

    def __init__(
        self,
        say: Callable[[str], None],
        why: Callable[[], str],
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self.latest: Delivery | BatchDelivery | None = None
        self.is_sending = False
        self._warn = say
        self._diagnose = why
        self._clock = clock
        self._watched_delivery: Delivery | BatchDelivery | None = None
        self._watched_since = clock()
        self._has_warned = False
        self._stopped = threading.Event()
        self._thread = threading.Thread(target=self._run, name="raftlog-progress", daemon=True)

    def look(self) -> None:
        """Check whether the producer has made progress, and warn once if it has been stalled for
        PATIENCE_S.
        """
        now = self._clock()
        watched = self._watched_delivery
        is_watched_done = watched is None or watched.done()
        # While ``send`` is blocked, no new delivery appears. That is a stall even if the last one has
        # finished.
        if is_watched_done and not (self.is_sending and self.latest is watched):
            self._watched_delivery = self.latest
            self._watched_since = now
            self._has_warned = False
        elif not self._has_warned and now - self._watched_since >= PATIENCE_S:
            self._has_warned = True
            seconds = f"{now - self._watched_since:.0f} s"
            self._warn(f"nothing was acknowledged for {seconds}, still trying: {self._diagnose()}")

    def _run(self) -> None:
        while not self._stopped.wait(_CHECK_INTERVAL_S):
            self.look()

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._stopped.set()
