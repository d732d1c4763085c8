"""Retries calls to a catalog or an object store, with exponential backoff."""

import logging
from collections.abc import Callable
from dataclasses import dataclass
from random import uniform
from time import monotonic, sleep
from typing import Final, TypeVar

from raftlog.errors import Busy, CommitInDoubt, ConnectionLost, RaftlogError
from raftlog.util.visible import redact_error

T = TypeVar("T")

logger = logging.getLogger("raftlog.data")

LOAD_TIMEOUT_S: Final = 30.0
"""How long to retry loading a table before any rows have been computed."""
COMMIT_TIMEOUT_S: Final = 300.0
"""How long to retry committing rows that have already been computed."""
BACKOFF_INITIAL_S: Final = 0.1
BACKOFF_MAX_S: Final = 10.0
WARN_AFTER_S: Final = 3.0


class GaveUp(Exception):
    """Raised when the retries have timed out.

    The last error is normally chained as the cause. It is left out if its message contains a URL with
    credentials or query parameters.
    """

    def unreachable_error(self, target: object, service: str) -> ConnectionLost:
        """Return the error for a table or folder whose ``service`` ("store" or "catalog") did not respond."""
        return ConnectionLost(
            f"the {service} of {target} does not respond ({self}): check that it is reachable, and run "
            "the pipeline again"
        )

    def commit_error(self, target: object, kind: str, service: str, in_doubt: bool) -> CommitInDoubt | Busy:
        """Return the error for a commit that no attempt has confirmed.

        Args:
            target: The table or folder that the rows were written to.
            kind: What to call the target: "table" or "folder".
            service: What the commit was sent to: "store" or "catalog".
            in_doubt: Whether one of the attempts may have committed the rows.
        """
        if in_doubt:
            return CommitInDoubt(
                f"the outcome of the write to {target} is unknown: the {service} did not confirm whether "
                f"the rows were committed ({self})",
                hint=f"run the pipeline again: it resumes from the {kind}'s offsets",
            )
        return Busy(
            f"cannot write to {target}: nothing could be committed before the retries timed out ({self})"
        )


@dataclass(frozen=True, slots=True)
class Attempts:
    """Retries a call with backoff. Tests substitute their own clock and sleep function."""

    clock: Callable[[], float] = monotonic
    pause: Callable[[float], None] = sleep

    def repeat(
        self,
        attempt: Callable[[], T],
        what: str,
        seconds: float,
        permanent_errors: tuple[type[Exception], ...],
    ) -> T:
        """Call a function until it succeeds, and return its result.

        Args:
            attempt: The function to call.
            what: A description of the operation, for log messages.
            seconds: How long to keep retrying.
            permanent_errors: The exception types that are permanent, and are raised at once. raftlog's own
                errors are retried only if they are marked as retriable.

        Raises:
            GaveUp: The function was still failing when the time ran out.
        """
        began = self.clock()
        pause = BACKOFF_INITIAL_S
        while True:
            try:
                return attempt()
            except permanent_errors:
                raise
            except Exception as error:
                if isinstance(error, RaftlogError) and not error.retriable:
                    raise

                elapsed = self.clock() - began
                message = f"{type(error).__name__}: {redact_error(error)}"
                if elapsed + pause > seconds:
                    # If the message had to be redacted, do not chain the error, because a traceback would
                    # reveal the secret.
                    is_hidden = redact_error(error) != str(error)
                    raise GaveUp(message) from (None if is_hidden else error)
                level = logging.WARNING if elapsed >= WARN_AFTER_S else logging.INFO
                logger.log(level, "cannot %s yet, trying again: %s", what, message)

            self.pause(pause * uniform(0.75, 1.25))
            pause = min(2 * pause, BACKOFF_MAX_S)


ATTEMPTS: Final = Attempts()
