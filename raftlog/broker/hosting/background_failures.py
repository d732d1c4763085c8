"""Remembers the unexpected exceptions in a broker's background work, so that ``raftlog health`` reports them.

Such an exception is a bug. If it were only logged, a broker could stop compacting or repairing, and nobody
would notice until its disk was full.
"""

import asyncio
import logging
from typing import Final

logger = logging.getLogger("raftlog.broker")

RECENT_S: Final = 3_600.0
"""How long the failure of a step that is repeated, or of a single task, is reported."""


class BackgroundFailures:
    """The failures of one broker's background work.

    A report has only the name of the work and the type of the exception. The exception's message may name a
    topic that the user who runs the health check is not allowed to see.
    """

    def __init__(self, broker_id: int) -> None:
        self._broker_id = broker_id
        self._loop = asyncio.get_running_loop()
        self._stopped_loops: dict[str, str] = {}
        self._recent_failures: dict[str, tuple[float, str]] = {}
        """Maps the name of some work to the event loop time and the exception type of its latest failure."""

    def loop_stopped(self, name: str, error: BaseException) -> None:
        """Record that an exception has ended a loop. It is reported until the broker restarts."""
        logger.error("broker %d: %s has stopped", self._broker_id, name, exc_info=error)
        self._stopped_loops[name] = type(error).__name__

    def step_failed(self, name: str, error: BaseException, where: str = "") -> None:
        """Record the failure of a single task, or of one step of a loop that continues.

        Args:
            where: The partition for which the step has failed. It appears only in the log.
        """
        subject = f"{name} of {where}" if where else name
        logger.error("broker %d: %s failed", self._broker_id, subject, exc_info=error)
        self._recent_failures[name] = self._loop.time(), type(error).__name__

    def describe(self) -> list[str]:
        """Return a phrase for each loop that has stopped, and for each kind of work that failed recently."""
        since = self._loop.time() - RECENT_S
        stopped = [f"{name} has stopped with {kind}" for name, kind in self._stopped_loops.items()]
        recent = [
            f"{name} failed with {kind} within the last hour"
            for name, (failed_at, kind) in self._recent_failures.items()
            if failed_at > since
        ]
        return stopped + recent
