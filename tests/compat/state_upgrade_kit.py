"""Helpers that test_state_upgrade.py shares with other tests."""

from raftlog.errors import ConfigError
from raftlog.state.metadata import FEATURE_LEVEL_MAX


def has_upgraded(log):
    try:
        return log.upgrade() == FEATURE_LEVEL_MAX
    except ConfigError:
        return False
