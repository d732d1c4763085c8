"""Ctrl-C and SIGTERM end a command within two seconds, and it says what is lost by that.

Both raise an exception in the main thread, so the command closes what it has opened: it delivers, commits and
leaves its group. That may wait for a cluster that does not answer, or for a reader that does not read, and
the main thread may be in a library that lets no handler run. So a thread hears of the signal too, by
``signal.set_wakeup_fd``, and ends the process if it is still there after GRACE_S.
"""

from __future__ import annotations

import contextlib
import os
import signal
import threading
import time
from collections.abc import Callable, Iterator
from typing import Final, NoReturn

from raftlog.telemetry.visible import visible

GRACE_S: Final = 1.3
"""How long a command has to end by itself."""
LAST_WORDS_S: Final = 0.4
"""How long it may take after that to say what is lost."""
LIMIT_S: Final = 1.9
"""Then SIGALRM ends the process, whatever it does."""
_SIGNALLED: Final = 128
"""Shells give this exit code, plus its number, to a process that a signal has ended."""

_stakes: dict[Callable[[], str], None] = {}
"""What says what would be lost now, and has not said it yet."""


def watch() -> None:
    """Begin to watch for both signals. For the main thread of a process that runs one command."""
    heard, told = os.pipe()
    os.set_blocking(told, False)
    signal.set_wakeup_fd(told, warn_on_full_buffer=False)
    signal.signal(signal.SIGTERM, terminate)
    threading.Thread(target=_end_late, args=(heard,), name="raftlog-interrupts", daemon=True).start()


def leave_to_command() -> None:
    """Stop watching: the command has its own way to end."""
    if signal.getsignal(signal.SIGTERM) is terminate:
        signal.set_wakeup_fd(-1)
        signal.signal(signal.SIGTERM, signal.SIG_DFL)


def terminate(number: int, frame: object) -> NoReturn:
    """Handle SIGTERM as Python handles Ctrl-C."""
    raise SystemExit(_SIGNALLED + number)


@contextlib.contextmanager
def at_stake(loss: Callable[[], str]) -> Iterator[None]:
    """If the block is interrupted, print what is lost: once it has ended, or when its time is over.

    Args:
        loss: returns the sentence, or "" if nothing is lost. Any thread may call it.
    """
    _stakes[loss] = None
    try:
        yield
    except (KeyboardInterrupt, SystemExit):
        _tell(loss)
        raise
    finally:
        _stakes.pop(loss, None)


def _tell(loss: Callable[[], str]) -> None:
    try:
        del _stakes[loss]
    except KeyError:  # the other thread tells it
        return
    if text := loss():
        with contextlib.suppress(OSError):  # not by sys.stderr, whose lock the main thread may hold
            os.write(2, f"interrupted: {visible(text)}\n".encode())


def _end_late(heard: int) -> None:
    number = 0
    while number not in (signal.SIGINT, signal.SIGTERM):
        (number,) = os.read(heard, 1)
    signal.setitimer(signal.ITIMER_REAL, LIMIT_S)  # no thread runs in the last steps of Python's exit
    time.sleep(GRACE_S)
    try:  # stderr may be a pipe that is full
        telling = threading.Thread(target=lambda: [*map(_tell, list(_stakes))], daemon=True)
        telling.start()
        telling.join(LAST_WORDS_S)
    finally:  # also where the process is ending, and can start no thread
        os._exit(_SIGNALLED + number)
