"""What a worker of ``log.process`` reports about itself. Both clients and brokers use this definition."""

from __future__ import annotations

from typing import Literal

import msgspec


class Activity(msgspec.Struct, frozen=True):
    """What a worker is doing."""

    state: Literal["working", "waiting", "stuck"] = "working"
    """A worker is "waiting" while it waits out failures, and "stuck" while a call takes unusually long."""
    for_s: float = 0.0
    """For how many seconds the worker has been in this state."""
    record: str | None = None
    """The record that the worker is waiting for or is stuck at, such as "texts[2] offset 17"."""
    error: str | None = None
    """The worker's last error, which it may have overcome since."""
    error_age_s: float = 0.0
    """How many seconds ago that error occurred."""
