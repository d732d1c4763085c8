"""Says what a call waits for if that takes long, so that nobody takes it for stuck."""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Final

FIRST_S: Final = 3.0
_NEXT_S: Final = 30.0


def _log(text: str) -> None:
    """Print it like Ray's own messages about its start."""
    logging.getLogger("ray.raftlog").warning("%s", text)


tell: Callable[[str], None] = _log
"""Prints a line. The ``raftlog`` command has its own."""


@contextmanager
def waiting_for(what: str | Callable[[], str]) -> Iterator[None]:
    """If the block takes longer than FIRST_S, say that it waits for this; then now and then for how long.
    ``what`` may be a function that knows it at that moment."""
    ended = threading.Event()

    def watch() -> None:
        waited = FIRST_S
        while not ended.wait(FIRST_S if waited == FIRST_S else _NEXT_S):
            text = what if isinstance(what, str) else what()
            if ended.is_set():
                return
            tell(f"waiting for {text}" + (f": {waited:.0f} s so far" if waited > FIRST_S else ""))
            waited += _NEXT_S

    threading.Thread(target=watch, name="raftlog-waiting", daemon=True).start()
    try:
        yield
    finally:
        ended.set()
