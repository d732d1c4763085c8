"""Tells the user what a slow call is waiting for, so that it does not appear to hang."""

import logging
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Final

FIRST_S: Final = 3.0
_REPEAT_INTERVAL_S: Final = 30.0

tell: Callable[[str], None] | None = None
"""The function that prints progress messages, or None to log them instead. The ``raftlog`` command sets it.
"""


def _report(text: str, level: int) -> None:
    if tell is None:
        # Use Ray's logger, so that the message looks like Ray's own startup messages.
        logging.getLogger("ray.raftlog").log(level, "%s", text)
    else:
        tell(text)


@contextmanager
def waiting_for(what: str | Callable[[], str], *, is_routine: bool = False) -> Iterator[None]:
    """Print "waiting for <what>" if the block takes longer than FIRST_S, and then periodically with the
    elapsed time.

    Args:
        what: The description, or a function that returns the current one.
        is_routine: Whether the block often takes several seconds when nothing is wrong. The first message is
            then logged as information, and only the later ones as warnings.
    """
    ended = threading.Event()

    def watch() -> None:
        # ``waited`` is the time that will have passed at the next message.
        waited = FIRST_S
        while not ended.wait(FIRST_S if waited == FIRST_S else _REPEAT_INTERVAL_S):
            text = what if isinstance(what, str) else what()
            # ``what()`` may be slow, and the block may have ended in the meantime.
            if ended.is_set():
                return
            if waited == FIRST_S:
                _report(f"waiting for {text}", logging.INFO if is_routine else logging.WARNING)
            else:
                _report(f"waiting for {text}: {waited:.0f} s so far", logging.WARNING)
            waited += _REPEAT_INTERVAL_S

    threading.Thread(target=watch, name="raftlog-waiting", daemon=True).start()
    try:
        yield
    finally:
        ended.set()
