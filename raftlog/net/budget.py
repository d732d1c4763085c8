"""Limits the total size of the unanswered requests on all connections of a broker."""

from typing import Final, Protocol

REQUEST_BYTES: Final = 1024
"""The approximate memory overhead of an unanswered request, in addition to its own bytes."""


class Reader(Protocol):
    """A connection that can pause reading while the budget is exceeded."""

    def resume_within_budget(self) -> None:
        """Resume reading from the connection, because the broker's unanswered requests are below their memory
        limit again.
        """


class Budget:
    """Counts the bytes of unanswered requests.

    While the limit is exceeded, connections that have unanswered requests are not read. Reading resumes when
    usage has fallen to half the limit.

    Args:
        limit: The limit in bytes.

    Attributes:
        used: The total bytes of all unanswered requests.
    """

    __slots__ = ("_waiting", "limit", "used")

    def __init__(self, limit: int) -> None:
        self.limit = limit
        self.used = 0
        self._waiting: dict[Reader, None] = {}

    def wait(self, reader: Reader) -> None:
        """Register a connection that has paused reading, to be resumed when unanswered requests use less
        memory.
        """
        self._waiting[reader] = None

    def forget(self, reader: Reader) -> None:
        """Unregister a reader whose connection has closed."""
        self._waiting.pop(reader, None)

    def release(self, size: int) -> None:
        """Return ``size`` bytes of answered requests to the budget, and resume the paused readers if there is
        enough room.
        """
        self.used -= size
        if self._waiting and 2 * self.used <= self.limit:
            waiting = self._waiting
            self._waiting = {}
            for reader in waiting:
                reader.resume_within_budget()
