"""The version of raftlog, which both sides of a connection send in the handshake."""

import importlib.metadata
from functools import cache
from typing import Final

NOT_INSTALLED: Final = "0+source"
"""The version if raftlog is imported from a checkout that is not installed."""


@cache
def software_version() -> str:
    """Return the version of the installed distribution, e.g. "1.0.0"."""
    for distribution in importlib.metadata.distributions(name="raftlog"):
        # Building raftlog 1.3 or earlier leaves a raftlog.egg-info folder with an old version number in the
        # source tree. Skip that folder, which, unlike a real installation, has no METADATA file.
        if distribution.read_text("METADATA") is not None:
            return distribution.version
    return NOT_INSTALLED
