"""Log time never makes an entry appear older than it is, whatever the leaders' clocks show (see
``log_time``).
"""

import random

import pytest

from raftlog.raft.log_time import LogTime
from raftlog.record.frame import FrameKind
from tests.raft.raft_cluster import Cluster

BEGIN_MS = 10**12


@pytest.fixture
def cluster() -> Cluster:
    return Cluster(3, seed=1)


def append(cluster: Cluster, leader: int, wall_ms: int = BEGIN_MS) -> int:
    """Append an entry, and return its leader time."""
    node = cluster.nodes[leader]
    time_ms = node.leader_time_ms(cluster.now, wall_ms)
    return node.propose(FrameKind.BATCH, b"", time_ms).leader_time_ms


def test_log_time_starts_at_the_wall_clock_and_then_advances_independently() -> None:
    time = LogTime(0, 50)
    assert time.at(60) == 0, "the log time should be 0 before the first entry"
    assert time.begin(BEGIN_MS, 100) == BEGIN_MS
    assert time.begin(7, 130) == time.at(130) == BEGIN_MS + 30
    time.on_entry_received(BEGIN_MS + 9, 200)
    assert time.begin(7, 205) == BEGIN_MS + 14


def test_a_new_leader_counts_from_when_it_received_the_last_entry(cluster: Cluster) -> None:
    cluster.elect(1)
    assert append(cluster, 1) == BEGIN_MS
    cluster.settle()
    came = cluster.now
    cluster.advance(50)  # This is too short for an election timeout.
    cluster.nodes[1].step_down(cluster.now)
    assert cluster.elect(2).last_leader_time_ms == BEGIN_MS + cluster.now - came, (
        "the new leader's no-op should advance the log time too"
    )
    assert append(cluster, 2, wall_ms=5) == BEGIN_MS + cluster.now - came


def test_entries_never_appear_too_old_across_leader_changes_and_restarts() -> None:
    """The leaders are chosen at random, some have just restarted, and their wall clocks show arbitrary
    times.
    """
    rng = random.Random(7)
    for _ in range(50):
        now, made = 0, []
        known = [LogTime(0, 0) for _ in range(3)]
        for _ in range(100):
            now += rng.choice([0, 1, 50, 10**8])
            leader = rng.randrange(3)
            if rng.random() < 0.3:
                known[leader] = LogTime(made[-1][1] if made else 0, now)
            time_ms = known[leader].begin(rng.randrange(1, 10**13), now)
            assert all(time_ms - then <= now - at for at, then in made)
            assert not made or time_ms >= made[-1][1]
            made.append((now, time_ms))
            for other in range(3):
                if other != leader:  # Followers may receive the entry with a delay.
                    known[other].on_entry_received(time_ms, now + rng.choice([0, 0, 5]))
            now += 5
