"""A helper for the tests that upgrade a processor's state."""

from __future__ import annotations

from raftlog.errors import ConfigError
from raftlog.state.metadata import FEATURE_LEVEL_MAX


def has_upgraded(log):
    try:
        return log.upgrade() == FEATURE_LEVEL_MAX
    except ConfigError:
        return False
