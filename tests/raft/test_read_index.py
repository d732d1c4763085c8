"""ReadIndex: reads that a quorum confirms (thesis, section 6.4)."""

import pytest

from raftlog.errors import NotLeader
from raftlog.raft.types import (
    AppendResponse,
    Heartbeat,
    HeartbeatResponse,
    ReadIndexRequest,
    ReadIndexResponse,
    Role,
)
from tests.raft.raft_cluster import Cluster, lone_leader


def test_a_read_on_the_leader_is_confirmed_by_one_round() -> None:
    cluster = lone_leader()
    context = cluster.read(1)
    cluster.settle()
    assert cluster.reads[1] == [(context, 2)]
    assert len(cluster.of(Heartbeat)) == 2


def test_reads_between_two_readies_share_a_round() -> None:
    cluster = lone_leader()
    contexts = [cluster.read(1) for _ in range(100)]
    cluster.settle()
    assert cluster.reads[1] == [(context, 2) for context in contexts]
    assert len(cluster.of(Heartbeat)) == 2


def test_a_read_on_a_follower_goes_through_the_leader() -> None:
    cluster = lone_leader()
    context = cluster.read(3)
    cluster.settle()
    assert cluster.reads[3] == [(context, 2)]
    assert cluster.of(ReadIndexRequest) == [ReadIndexRequest(1, 3, 1, context)]


def test_a_leader_cut_off_confirms_no_read() -> None:
    cluster = lone_leader()
    cluster.isolate(1)
    cluster.read(1)
    cluster.advance(900)
    assert cluster.nodes[1].role is Role.LEADER
    assert cluster.reads[1] == []
    cluster.advance(5000)
    cluster.heal()
    cluster.advance(500)
    assert cluster.reads[1] == [], "the read should not be confirmed after the leader is deposed"


def test_an_answer_to_an_earlier_heartbeat_confirms_nothing() -> None:
    cluster = lone_leader()
    leader = cluster.nodes[1]
    cluster.read(1)
    leader.ready()
    leader.step(HeartbeatResponse(1, 2, 1, 0, 2), cluster.now)
    assert leader.ready().reads == ()
    leader.step(HeartbeatResponse(1, 2, 1, 1, 2), cluster.now)
    assert len(leader.ready().reads) == 1


def test_reads_wait_for_the_no_op() -> None:
    cluster = Cluster(3)
    cluster.nodes[1].campaign(0)
    cluster.settle(only=lambda message: not isinstance(message, AppendResponse))
    context = cluster.read(1)
    cluster.settle(only=lambda message: not isinstance(message, AppendResponse))
    assert cluster.reads[1] == []
    cluster.advance(400)
    assert cluster.reads[1] == [(context, 1)]


def test_a_single_voter_confirms_at_once() -> None:
    cluster = Cluster(1)
    cluster.elect(1)
    context = cluster.read(1)
    assert cluster.nodes[1].ready().reads == ((context, 1),)


def test_without_a_leader_a_read_is_refused() -> None:
    cluster = Cluster(3)
    with pytest.raises(NotLeader):
        cluster.read(1)


def test_a_read_sent_to_a_non_leader_is_dropped() -> None:
    cluster = lone_leader()
    cluster.nodes[2].step(ReadIndexRequest(2, 3, 1, 7), cluster.now)
    assert not cluster.nodes[2].has_ready()
    cluster.read_floors[7] = 0
    cluster.nodes[2].step(ReadIndexResponse(2, 1, 1, 7, 2), cluster.now)
    cluster.settle()
    assert cluster.reads[2] == [(7, 2)]
