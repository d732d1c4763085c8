"""Raises the limit of open files of a broker's process. Each partition that is written to keeps its newest
segment open, and many shells and services start processes with a limit of 1,024."""

from __future__ import annotations

import resource
from contextlib import suppress
from typing import Final

_OPEN_MAX: Final = 10_240
"""What macOS grants if it refuses its own, unlimited hard limit (setrlimit(2))."""


def raise_limit() -> None:
    """Raise this process's soft limit to the hard limit, which the administrator sets."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    for wanted in (hard, max(soft, _OPEN_MAX)):
        with suppress(ValueError, OSError):
            resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))
            return
