"""Repeats what a catalog or a store may refuse now and allow later."""

from __future__ import annotations

import logging
from collections.abc import Callable
from dataclasses import dataclass
from random import uniform
from time import monotonic, sleep
from typing import Final, TypeVar

from raftlog.errors import RaftlogError
from raftlog.telemetry.visible import shown_error

T = TypeVar("T")

logger = logging.getLogger("raftlog.data")

LOAD_TIMEOUT_S: Final = 30.0
"""How long to wait for a table before there is anything to write."""
COMMIT_TIMEOUT_S: Final = 300.0
"""How long to try to commit rows that were computed."""
PAUSE_FIRST_S: Final = 0.1
PAUSE_MAX_S: Final = 10.0
TELL_AFTER_S: Final = 3.0


class GaveUp(Exception):
    """The time is over. The last error is the cause, unless it names a URL with a login or parameters."""


@dataclass(frozen=True, slots=True)
class Attempts:
    """How to wait. Tests pass a clock of their own."""

    clock: Callable[[], float] = monotonic
    pause: Callable[[float], None] = sleep

    def repeat(
        self, attempt: Callable[[], T], what: str, seconds: float, refusals: tuple[type[Exception], ...]
    ) -> T:
        """Call a function until it returns.

        Args:
            attempt: the function.
            what: what it does, for messages.
            seconds: for how long.
            refusals: errors that it would raise again. (Those of raftlog say so themselves.)

        Raises:
            GaveUp: it still fails.
        """
        began = self.clock()
        pause = PAUSE_FIRST_S
        while True:
            try:
                return attempt()
            except refusals:
                raise
            except Exception as error:
                if isinstance(error, RaftlogError) and not error.retriable:
                    raise
                past = self.clock() - began
                said = f"{type(error).__name__}: {shown_error(error)}"
                if past + pause > seconds:
                    is_hidden = shown_error(error) != str(error)  # a traceback would show it
                    raise GaveUp(said) from (None if is_hidden else error)
                level = logging.WARNING if past >= TELL_AFTER_S else logging.INFO
                logger.log(level, "cannot %s yet, trying again: %s", what, said)
            self.pause(pause * uniform(0.75, 1.25))
            pause = min(2 * pause, PAUSE_MAX_S)


ATTEMPTS: Final = Attempts()
