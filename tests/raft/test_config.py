"""Validation of the Raft core's settings."""

import pytest

from raftlog.errors import ConfigError
from raftlog.raft.config import RaftConfig


@pytest.mark.parametrize(
    "wrong",
    [
        {"id": 0},
        {"election_timeout_ms": 0},
        {"heartbeat_ms": 1000},
        {"inflight_messages_max": 0},
        {"rank_delay_ms": -1},
        {"cache_bytes_max": -1},
    ],
)
def test_settings_out_of_range_are_refused(wrong: dict[str, int]) -> None:
    with pytest.raises(ConfigError, match=next(iter(wrong))):
        RaftConfig(**({"id": 1} | wrong))
