"""Leadership transfer."""

import pytest

from raftlog.errors import Busy, ConfigError, NotLeader
from raftlog.raft.types import (
    AppendResponse,
    Role,
    TimeoutNow,
    VoteRequest,
)
from tests.raft.raft_cluster import Cluster, lone_leader


def test_a_transfer_to_a_caught_up_follower_is_immediate_and_overrides_leases() -> None:
    cluster = lone_leader()
    cluster.nodes[1].transfer_leadership(3, cluster.now)
    cluster.settle()
    assert cluster.nodes[3].serving
    assert cluster.nodes[3].term == 2
    assert not cluster.of(VoteRequest, pre=True)
    assert all(request.transfer for request in cluster.of(VoteRequest))
    assert cluster.nodes[1].leader == 3


def test_a_transfer_waits_for_the_follower_to_catch_up_and_rejects_proposals_meanwhile() -> None:
    cluster = lone_leader()
    leader = cluster.nodes[1]
    cluster.propose(1, b"y")
    leader.transfer_leadership(2, cluster.now)
    assert not [message for message in leader.ready().messages if isinstance(message, TimeoutNow)]
    with pytest.raises(Busy, match="transferred to replica 2"):
        cluster.propose(1, b"z")
    with pytest.raises(Busy, match="transferred to replica 2"):
        leader.propose_conf([1, 2], [], 0)
    leader.step(AppendResponse(1, 2, 1, 3), cluster.now)
    assert TimeoutNow(2, 1, 1) in leader.ready().messages


def test_a_transfer_that_takes_too_long_is_abandoned() -> None:
    cluster = lone_leader()
    cluster.cut_links.add((1, 2))
    cluster.cut_links.add((2, 1))
    cluster.nodes[1].transfer_leadership(2, cluster.now)
    cluster.advance(900)
    with pytest.raises(Busy):
        cluster.propose(1, b"y")
    cluster.advance(300)
    cluster.propose(1, b"y")
    cluster.settle()
    assert cluster.nodes[1].commit == 3


def test_a_transfer_ends_when_the_target_is_lost() -> None:
    cluster = lone_leader()
    leader = cluster.nodes[1]
    cluster.isolate(2)
    leader.transfer_leadership(2, cluster.now)
    with pytest.raises(Busy):
        cluster.propose(1, b"x")
    leader.peer_lost(2, cluster.now)
    cluster.propose(1, b"y")
    cluster.settle()
    assert leader.commit == 3


def test_a_transfer_survives_the_end_of_a_joint_phase_unless_the_target_loses_its_vote() -> None:
    for voters, learners in (([1, 2, 3, 4], []), ([1, 3, 4], [2]), ([1, 3, 4], [])):
        cluster = Cluster(3, learners=(4,))
        leader = cluster.elect(1)
        leader.propose_conf(voters, learners, 0)
        cluster.settle(only=lambda message: not isinstance(message, AppendResponse))
        assert leader.conf.is_joint
        leader.transfer_leadership(2, cluster.now)
        cluster.cut_links |= {(2, 1)}  # Replica 2 has all entries, but its acknowledgements are lost.
        for follower in (3, 4):
            leader.step(AppendResponse(1, follower, 1, 2), cluster.now)
        assert not leader.conf.is_joint
        if 2 in voters:
            with pytest.raises(Busy, match="transferred to replica 2"):
                cluster.propose(1, b"y")
        else:
            cluster.propose(1, b"y")


def test_a_transfer_to_self_is_a_no_op_and_to_a_non_member_an_error() -> None:
    cluster = lone_leader()
    leader = cluster.nodes[1]
    leader.transfer_leadership(1, cluster.now)
    cluster.propose(1, b"y")
    with pytest.raises(ConfigError):
        leader.transfer_leadership(9, cluster.now)
    with pytest.raises(NotLeader):
        cluster.nodes[2].transfer_leadership(1, cluster.now)
    learners = Cluster(1, learners=(5,))
    learners.elect(1)
    with pytest.raises(ConfigError, match="not a voter"):
        learners.nodes[1].transfer_leadership(5, 0)
    learners.nodes[5].step(TimeoutNow(5, 1, 1), 0)
    assert learners.nodes[5].role is Role.LEARNER


def test_step_down_transfers_to_the_most_up_to_date_follower() -> None:
    cluster = lone_leader()
    cluster.cut_links.add((1, 2))
    cluster.propose(1, b"y")
    cluster.settle()
    cluster.heal()
    cluster.nodes[1].step_down(cluster.now)
    cluster.settle()
    assert cluster.of(TimeoutNow) == [TimeoutNow(3, 1, 1)]
    assert cluster.leader().id == 3
    assert cluster.leader().serving


def test_step_down_skips_unresponsive_followers() -> None:
    cluster = lone_leader()
    cluster.isolate(1)
    cluster.advance(950)
    for follower in (2, 3):
        cluster.nodes[1].peer_lost(follower, cluster.now)
    cluster.nodes[1].step_down(cluster.now)
    cluster.settle()
    assert not cluster.of(TimeoutNow)
