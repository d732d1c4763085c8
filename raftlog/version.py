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
    try:
        return importlib.metadata.version("raftlog")
    except importlib.metadata.PackageNotFoundError:
        return NOT_INSTALLED
