"""The simulator reduces groups to a bare quorum, and detects elections that then take too long."""

import random
from typing import Any

import pytest

from raftlog.raft import election
from simulator.environment.loop import NoProgress
from simulator.environment.sim_cluster import SimCluster
from simulator.faults.last_voters import LastVoters


def take_to_the_limit(brokers: int, seed: int) -> None:
    cluster = SimCluster(seed, brokers)
    cluster.start()
    try:
        LastVoters(cluster, random.Random(seed)).run()
    finally:
        cluster.close()


@pytest.mark.slow
@pytest.mark.parametrize("brokers", [4, 5])
def test_remaining_voters_elect_a_leader_in_time(brokers: int) -> None:
    take_to_the_limit(brokers, 1)


def test_an_election_that_takes_too_long_is_noticed(monkeypatch: pytest.MonkeyPatch) -> None:
    """Plant a bug that stalls elections: each replica believes that it is a better candidate than any other.
    The simulator must report the missing leader.
    """
    check = LastVoters._check

    def check_with_bug(*arguments: Any) -> None:
        monkeypatch.setattr(election, "_has_priority_over", lambda node, message: True)
        check(*arguments)

    monkeypatch.setattr(LastVoters, "_check", check_with_bug)
    with pytest.raises(NoProgress, match="had no leader for 3"):
        take_to_the_limit(4, 3)
