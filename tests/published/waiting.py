"""Timing helpers for the cases: how long a fault lasts, and how long to wait for a condition."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable

PATIENCE_S = 600.0
"""How long what must come may take. Only what never comes takes that long."""


def let_pass(seconds: float) -> None:
    """Let a fault last. Its length is part of the case; whoever waits for a *result* uses :func:`until`."""
    threading.Event().wait(max(0.0, seconds))


def until(condition: Callable[[], bool], within: float = PATIENCE_S, every: float = 0.1) -> bool:
    """Whether a condition came to hold in time."""
    end = time.monotonic() + within
    while not condition():
        if time.monotonic() > end:
            return False
        let_pass(every)
    return True
