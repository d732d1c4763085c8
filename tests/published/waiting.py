"""Timing helpers for the cases: how long a fault lasts, and how long to wait for a condition."""

import threading
import time
from collections.abc import Callable

PATIENCE_S = 600.0
"""The timeout for anything that must eventually happen. Only a failing run waits this long."""


def let_pass(seconds: float) -> None:
    """Sleep for a duration that is part of the case, such as the length of a fault. To wait for a result, use
    :func:`until`.
    """
    threading.Event().wait(max(0.0, seconds))


def until(condition: Callable[[], bool], within: float = PATIENCE_S, every: float = 0.1) -> bool:
    """Poll a condition, and return whether it became true in time."""
    end = time.monotonic() + within
    while not condition():
        if time.monotonic() > end:
            return False
        let_pass(every)
    return True
