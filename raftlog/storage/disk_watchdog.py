"""Detects disk reads that hang, and retries disk operations that fail for lack of file descriptors or memory.

Both problems have the same symptom: the broker is alive, but its consumers receive no records. While either
problem lasts, the broker therefore transfers the leadership of its partitions to other brokers.

A problem may also come from the load that the leadership brings, on disks that are all equally slow. Handing
over then only moves the problem. A broker whose problem returns therefore leads only as a last resort for a
while, so that the leaders stay where they are once every broker has had its turn.
"""

import asyncio
import math
from collections.abc import Awaitable, Callable
from typing import Final, TypeVar

from raftlog.errors import StorageFailed

T = TypeVar("T")

OVERDUE_S: Final = 5
"""An operation counts as overdue after this time."""
SHORTAGE_S_MAX: Final = 300
"""How long to retry a disk operation that lacks file descriptors or memory, before it fails."""
HUNG_READ: Final = "a read from its disk hangs"
RELAPSE_S: Final = 600
"""A problem that begins within this time of the previous one is a relapse. The broker then leads only as a
last resort until it has had no problem for this time.
"""
_RETRY_S: Final = 0.1


def is_shortage(error: BaseException) -> bool:
    """Return whether a disk operation has failed only for lack of file descriptors or memory."""
    return isinstance(error, StorageFailed) and bool(error.details.get("is_shortage"))


class DiskWatchdog:
    """Tracks the operations of one disk that are in flight.

    Attributes:
        problem: Describes the oldest overdue operation. The string is empty if none is overdue.
        on_change: Called when ``problem`` changes.
    """

    def __init__(self) -> None:
        self.problem = ""
        self.on_change: Callable[[], None] = lambda: None
        self._in_flight: dict[object, tuple[int, str]] = {}
        """A (start time, description) pair for each disk operation in flight, oldest first. The start time is
        a value of ``_elapsed_seconds``, which counts seconds.
        """
        self._elapsed_seconds = 0
        """Elapsed seconds, counted by a timer instead of being read from a clock. A clock keeps running while
        the process is paused, so after a pause every read in flight would seem to have hung.
        """
        self._is_ticking = False
        self._relapse_window_end = -math.inf
        """The loop time until which a new problem counts as a relapse."""
        self._has_relapsed = False

    @property
    def is_unreliable(self) -> bool:
        """True if the disk has had several problems, the last of them recently."""
        return self._has_relapsed and asyncio.get_running_loop().time() < self._relapse_window_end

    def begin(self, problem: str) -> Callable[[], object]:
        """Start watching an operation, and return the function to call when it has ended.

        Args:
            problem: What to report if the operation becomes overdue.
        """
        key = object()
        self._in_flight[key] = self._elapsed_seconds, problem
        self._schedule_tick()
        return lambda: self._in_flight.pop(key)

    async def retry_shortages(self, attempt: Callable[[], Awaitable[T]]) -> T:
        """Call ``attempt``, and repeat it while it fails for lack of file descriptors or memory."""
        # ``_elapsed_seconds`` counts seconds. From the first failure on, the operation is watched, so that a
        # lasting shortage is reported.
        first_tick = self._elapsed_seconds
        stop_watching = None

        try:
            while True:
                try:
                    return await attempt()
                except StorageFailed as error:
                    if not is_shortage(error) or self._elapsed_seconds - first_tick > SHORTAGE_S_MAX:
                        raise
                    if stop_watching is None:
                        stop_watching = self.begin(
                            f"it is short of file descriptors or memory ({error.message})"
                        )
                await asyncio.sleep(_RETRY_S)
        finally:
            if stop_watching is not None:
                stop_watching()

    def _schedule_tick(self) -> None:
        if self._in_flight and not self._is_ticking:
            self._is_ticking = True
            asyncio.get_running_loop().call_later(1.0, self._tick)

    def _tick(self) -> None:
        """Count one second, and report whether the oldest operation in flight is overdue."""
        self._elapsed_seconds += 1
        self._is_ticking = False
        self._schedule_tick()

        oldest = next(iter(self._in_flight.values()), None)
        problem = ""
        if oldest is not None:
            first_tick, description = oldest
            if self._elapsed_seconds - first_tick >= OVERDUE_S:
                problem = description

        if problem != self.problem:
            now = asyncio.get_running_loop().time()
            # A problem that begins soon after the previous one is a relapse, which marks the disk as
            # unreliable.
            if not self.problem:
                self._has_relapsed = now < self._relapse_window_end
            self._relapse_window_end = now + RELAPSE_S
            self.problem = problem
            self.on_change()
