"""The one way in which raftlog says that something is going to go; see docs/COMPATIBILITY.md."""

from __future__ import annotations

import sys
import warnings
from typing import Final

_NOT_THE_USERS: Final = ("raftlog", "pydantic", "typer", "click")
"""Packages whose frames lie between a user's line and a deprecated name, setting or flag."""


def warn_deprecated(what: str, *, since: str, instead: str) -> None:
    """Warn at the line of the user's program that has called raftlog.

    It is a FutureWarning, because Python shows a DeprecationWarning only for lines of the main module, and so
    for none in a task of Ray or in a command.

    Args:
        what: such as "the argument `brokers`".
        since: the release that has first warned, such as "1.2". It goes with the next major release.
        instead: what to use.
    """
    level, frame = 1, sys._getframe()
    while frame.f_back and frame.f_globals.get("__name__", "").partition(".")[0] in _NOT_THE_USERS:
        level, frame = level + 1, frame.f_back
    last = int(since.partition(".")[0]) + 1
    text = f"raftlog: {what} is deprecated since {since}, and may go in {last}.0: use {instead}"
    warnings.warn(text, FutureWarning, stacklevel=level)
