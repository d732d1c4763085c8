"""The version of raftlog, which both sides of a connection send in the handshake."""

from __future__ import annotations

import importlib.metadata
from functools import cache
from typing import Final

NOT_INSTALLED: Final = "0+source"
"""The version if raftlog is imported from a checkout that is not installed."""


@cache
def software_version() -> str:
    """Return the version of the installed distribution, e.g. "1.0.0"."""
    for distribution in importlib.metadata.distributions(name="raftlog"):
        # Building release 1.3 or earlier leaves a folder raftlog.egg-info in the clone, which later builds do
        # not update. A program that runs in the clone finds that folder first. It has no file METADATA.
        if distribution.read_text("METADATA") is not None:
            return distribution.version
    return NOT_INSTALLED
