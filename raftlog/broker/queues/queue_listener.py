"""The interface through which one partition of a queue reports to the broker-wide ``TaskQueue``."""

from typing import Final, Protocol

from raftlog.model.runs import Runs

ERROR: Final = "error"
LOST_WORKER: Final = "worker"
TIME_LIMIT: Final = "time"
"""The metric label for a task attempt that failed by exceeding its time limit. ``ERROR`` and ``LOST_WORKER``
label the other two causes of failure.
"""


class Counts(Protocol):
    """Counters of finished tasks and failed attempts."""

    finished: int
    failed: dict[str, int]


class QueueListener(Protocol):
    """Receives notifications about the tasks of a queue."""

    @property
    def ended(self) -> Counts:
        """The counters of finished tasks and failed attempts."""

    def wake(self) -> None:
        """Signal that there may be tasks to deliver."""

    def lost(self, worker: str, partition: int, tasks: Runs) -> None:
        """Notify a worker that it no longer holds these tasks."""

    def unstarted(self, partition: int) -> Runs:
        """Return the tasks that workers have received, but have not started."""

    def count_lost_attempts(self, worker: str, tasks: int) -> int:
        """Return how many failed attempts to record for a worker that has lost ``tasks`` tasks without
        finishing them.
        """
