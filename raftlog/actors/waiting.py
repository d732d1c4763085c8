"""Tells the user what a slow call is waiting for, so that it does not appear to hang."""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Final

FIRST_S: Final = 3.0
_REPEAT_INTERVAL_S: Final = 30.0


def _log(text: str) -> None:
    """Log the text through Ray's logger, so that it looks like Ray's own startup messages."""
    logging.getLogger("ray.raftlog").warning("%s", text)


tell: Callable[[str], None] = _log
"""The function that prints a progress message. The ``raftlog`` command replaces it with its own."""


@contextmanager
def waiting_for(what: str | Callable[[], str]) -> Iterator[None]:
    """Print "waiting for <what>" if the block takes longer than FIRST_S, and then periodically with the
    elapsed time.

    ``what`` may be a function that returns the current description.
    """
    ended = threading.Event()

    def watch() -> None:
        waited = FIRST_S
        while not ended.wait(FIRST_S if waited == FIRST_S else _REPEAT_INTERVAL_S):
            text = what if isinstance(what, str) else what()
            if ended.is_set():
                return
            tell(f"waiting for {text}" + (f": {waited:.0f} s so far" if waited > FIRST_S else ""))
            waited += _REPEAT_INTERVAL_S

    threading.Thread(target=watch, name="raftlog-waiting", daemon=True).start()
    try:
        yield
    finally:
        ended.set()
