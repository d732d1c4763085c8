"""Members may respond late although their brokers are alive. A busy host must not lose the leadership of its
groups.
"""

import pytest

from raftlog.errors import Busy
from raftlog.raft.raw_node import RawNode
from raftlog.raft.types import (
    Heartbeat,
    Role,
    TimeoutNow,
    VoteRequest,
    VoteResponse,
)
from raftlog.record.frame import FrameKind
from tests.raft.raft_cluster import Cluster


def let_time_out(node: RawNode, *alive: int, answered_ms: int = 0) -> None:
    """Tick the node at its next deadline.

    ``alive`` lists the members whose brokers have just sent a heartbeat. All messages that were sent before
    ``answered_ms`` count as handled by their receivers.
    """
    now = node.deadline_ms
    node.tick(now, lambda member: now if member in alive else 0, lambda _: answered_ms)


def test_a_follower_checks_a_slow_leader_and_keeps_following_it() -> None:
    cluster = Cluster(3)
    cluster.elect(1)
    node = cluster.nodes[3]
    let_time_out(node, 1, 2)
    assert (node.role, node.leader) == (Role.FOLLOWER, 1)
    cluster.settle()
    assert [request.to for request in cluster.of(VoteRequest, sender=3, pre=True)] == [1]
    assert cluster.of(Heartbeat, sender=1, to=3)
    assert node.leader == 1
    assert {each.term for each in cluster.nodes.values()} == {1}


def test_a_leader_that_stepped_down_unnoticed_is_detected() -> None:
    cluster = Cluster(3)
    cluster.elect(1)
    cluster.isolate(1)
    cluster.nodes[1].step_down(cluster.now)
    cluster.settle()
    cluster.heal()
    node = cluster.nodes[3]
    assert node.leader == 1
    let_time_out(node, 1, 2)
    cluster.settle()
    assert cluster.of(VoteResponse, sender=1, to=3, pre=True)
    node.tick(node.deadline_ms)
    cluster.settle()
    assert cluster.leader().id == 3


def test_a_follower_asks_a_slow_leader_once_and_replaces_one_that_never_answers() -> None:
    cluster = Cluster(3)
    cluster.elect(1)
    node = cluster.nodes[3]
    asked_ms = node.deadline_ms
    for _ in range(100):
        let_time_out(node, 1, answered_ms=asked_ms - 1)
        assert node.role is Role.FOLLOWER
    cluster.settle()
    assert len(cluster.of(VoteRequest, sender=3, pre=True)) == 1
    let_time_out(node, 1)
    let_time_out(node, 1, answered_ms=node.deadline_ms)
    assert node.role is Role.PRE_CANDIDATE


def test_a_leader_whose_broker_falls_silent_gets_no_extra_time() -> None:
    cluster = Cluster(3)
    cluster.elect(1)
    node = cluster.nodes[3]
    let_time_out(node, 1)
    asked_ms = node.deadline_ms
    node.wake(asked_ms, {1: asked_ms - 1000})
    assert node.deadline_ms <= asked_ms + 1000, (
        "the timeout should count from the last heartbeat of the leader's broker"
    )
    let_time_out(node)
    assert node.role is Role.PRE_CANDIDATE


def test_a_candidate_repeats_its_request_only_to_voters_that_will_not_respond() -> None:
    cluster = Cluster(3)
    cluster.isolate(1)
    node = cluster.nodes[1]
    node.campaign(cluster.now)
    cluster.settle()
    now = node.deadline_ms
    node.tick(now, lambda _: now, lambda member: now if member == 2 else -1)
    cluster.settle()
    assert [request.to for request in cluster.of(VoteRequest, sender=1, pre=True)] == [2, 3, 2]
    node.campaign(now, lambda _: now, lambda _: -1)
    cluster.settle()
    assert len(cluster.of(VoteRequest, sender=1, pre=True)) == 3, (
        "the request should not be repeated while a response may still arrive"
    )
    node.step(VoteResponse(1, 2, 1, True, True), cluster.now)
    cluster.settle()
    assert (node.role, node.term) == (Role.CANDIDATE, 1)
    now = node.deadline_ms
    cluster.heal()
    node.tick(now, lambda _: now, lambda member: now if member == 2 else -1)
    cluster.settle()
    assert [request.to for request in cluster.of(VoteRequest, sender=1, pre=False)] == [2, 3, 2]
    assert (cluster.leader().id, node.term) == (1, 1)


def test_a_leader_counts_members_on_living_brokers() -> None:
    cluster = Cluster(3)
    node = cluster.elect(1)
    cluster.isolate(1)
    for _ in range(30):
        let_time_out(node, 2)
        cluster.settle()
    assert node.role is Role.LEADER
    for _ in range(30):
        let_time_out(node)
    assert node.role is not Role.LEADER


def test_a_slow_follower_gets_one_heartbeat_at_a_time() -> None:
    cluster = Cluster(3)
    node = cluster.elect(1)
    cluster.isolate(2)
    cluster.sent.clear()
    for _ in range(100):
        let_time_out(node, 2, 3, answered_ms=-1)
        cluster.settle()
    assert len(cluster.of(Heartbeat, sender=1, to=2)) == 1
    let_time_out(node, 2, 3, answered_ms=node.deadline_ms)
    cluster.settle()
    assert len(cluster.of(Heartbeat, sender=1, to=2)) == 2, "a lost heartbeat should be sent again"


def test_members_of_a_new_group_wait_for_the_first_voter() -> None:
    cluster = Cluster(3)
    node = cluster.nodes[2]
    for _ in range(100):
        let_time_out(node, 1, 3)
        assert (node.role, node.term) == (Role.FOLLOWER, 0)
    let_time_out(node, 1, answered_ms=1000)
    assert node.role is Role.PRE_CANDIDATE, (
        "the node should campaign once replica 1 has had enough time to campaign first"
    )


def test_the_first_voter_gets_more_time_after_each_response() -> None:
    cluster = Cluster(3)
    node = cluster.nodes[2]
    for pre in (True, False):
        node.step(VoteRequest(2, 1, 1, 0, 0, pre), node.deadline_ms - 1)
        left_ms = node.deadline_ms
        let_time_out(node, 1, answered_ms=left_ms)
        assert node.role is Role.FOLLOWER, (
            "the node should not campaign before it has sent its vote response to replica 1"
        )
        cluster.settle(only=lambda _: False)
        let_time_out(node, 1, answered_ms=left_ms + 900)
        assert node.role is Role.FOLLOWER, (
            "the node should not campaign while the next request of replica 1 may still be in flight"
        )
    let_time_out(node, 1, answered_ms=node.deadline_ms)
    assert node.role is Role.PRE_CANDIDATE


def test_a_vote_does_not_prevent_supporting_the_next_candidate() -> None:
    """The candidate that got this node's vote may be unable to win, and the next candidate may need this
    node.
    """
    cluster = Cluster(3)
    node = cluster.nodes[2]
    node.step(VoteRequest(2, 1, 1, 0, 0), 0)
    cluster.settle()
    node.step(VoteRequest(2, 3, 2, 0, 0, pre=True), 100)
    cluster.settle()
    assert cluster.of(VoteResponse, sender=2, to=3, pre=True)[-1].granted


def test_a_member_that_keeps_requesting_votes_is_not_waited_for() -> None:
    """The member that keeps campaigning may be unable to reach a majority. This node may be able to, so it
    must eventually campaign itself.
    """
    cluster = Cluster(3)
    node = cluster.nodes[2]
    begun_ms = node.deadline_ms
    while node.role is Role.FOLLOWER:
        assert node.deadline_ms < begun_ms + 4000
        now = node.deadline_ms
        node.step(VoteRequest(2, 1, 1, 0, 0, pre=True), now)
        cluster.settle(only=lambda _: False)
        let_time_out(node, 1, answered_ms=now)
    assert node.role is Role.PRE_CANDIDATE


def test_a_node_that_votes_abandons_its_own_campaign() -> None:
    """A pre-candidate learns of a new term from a candidate's rejection, and then receives that candidate's
    vote request. If it continued its own campaign, it would depose the leader that it has just voted for.
    """
    cluster = Cluster(3)
    node = cluster.nodes[3]
    node.step(VoteResponse(3, 1, 1, False, True), 0)
    node.campaign(0)
    cluster.settle(only=lambda _: False)
    node.step(VoteRequest(3, 1, 1, 0, 0), 0)
    assert (node.role, node.expected_leader) == (Role.FOLLOWER, 1)
    node.step(VoteResponse(3, 2, 2, True, True), 0)
    assert (node.role, node.term) == (Role.FOLLOWER, 1)


def test_a_leader_appends_nothing_while_its_successor_may_yet_campaign() -> None:
    """Otherwise the successor would depose the leader, and then lose the election because its log is too
    short.
    """
    cluster = Cluster(3)
    cluster.advance(100)
    node = cluster.elect(1)
    told_ms = cluster.now
    node.transfer_leadership(2, told_ms)
    cluster.settle(only=lambda message: not isinstance(message, TimeoutNow))
    while node.deadline_ms < told_ms + 3000:
        let_time_out(node, 2, 3, answered_ms=told_ms - 1)
        with pytest.raises(Busy):
            node.propose(FrameKind.BATCH, b"x", 1)
    cluster.nodes[2].step(TimeoutNow(2, 1, 1), node.deadline_ms)
    cluster.settle()
    assert (cluster.leader().id, cluster.leader().term) == (2, 2)


@pytest.mark.parametrize(("answered", "timeouts"), [(True, 1), (False, 4)])
def test_a_successor_that_does_not_campaign_is_not_waited_for(answered: bool, timeouts: int) -> None:
    """The TimeoutNow message of a leadership transfer is lost. The leader must eventually accept proposals
    again, although the successor's broker keeps sending heartbeats.
    """
    cluster = Cluster(3)
    cluster.advance(100)
    node = cluster.elect(1)
    told_ms = cluster.now
    node.transfer_leadership(2, told_ms)
    cluster.settle(only=lambda message: not isinstance(message, TimeoutNow))
    while node.deadline_ms < told_ms + timeouts * 1000:
        let_time_out(node, 2, 3, answered_ms=told_ms if answered else told_ms - 1)
        with pytest.raises(Busy):
            node.propose(FrameKind.BATCH, b"x", 1)
    let_time_out(node, 2, 3, answered_ms=told_ms if answered else told_ms - 1)
    node.propose(FrameKind.BATCH, b"x", 1)


def test_of_two_candidates_that_may_both_win_the_lower_id_campaigns_first() -> None:
    cluster = Cluster(3)
    cluster.isolate(3)
    now = cluster.nodes[1].deadline_ms
    for replica in (2, 1):
        cluster.nodes[replica].campaign(now, lambda _: now)
    cluster.settle()
    assert (cluster.leader().id, cluster.leader().term) == (1, 1)


def test_a_candidate_with_the_longer_log_does_not_yield() -> None:
    cluster = Cluster(3)
    cluster.elect(1)
    cluster.isolate(2)
    cluster.nodes[1].propose(FrameKind.BATCH, b"x", 1)
    cluster.settle()
    cluster.heal()
    cluster.isolate(1)
    cluster.advance(1000)  # The leases expire.
    for replica in (2, 3):
        cluster.nodes[replica].campaign(cluster.now, lambda _: cluster.now)
    cluster.settle()
    assert cluster.leader().id == 3


def test_a_candidate_that_cannot_campaign_yields() -> None:
    """A candidate that is long past its election deadline, for example because its disk is stalled, grants
    its pre-vote to another candidate.
    """
    cluster = Cluster(3)
    node = cluster.nodes[1]
    node.campaign(0, lambda _: 1)
    cluster.settle(only=lambda _: False)
    for late_ms, granted in ((0, False), (1001, True)):
        node.step(VoteRequest(1, 2, 1, 0, 0, pre=True), node.deadline_ms + late_ms)
        cluster.settle(only=lambda _: False)
        assert cluster.of(VoteResponse, sender=1, to=2, pre=True)[-1].granted is granted


def test_the_expected_leader_is_reported() -> None:
    cluster = Cluster(3)
    node = cluster.nodes[2]
    assert node.expected_leader == 1, "the first voter of a new group should be expected to lead"
    node.step(VoteRequest(2, 3, 1, 0, 0), 0)
    assert (node.leader, node.expected_leader) == (0, 3), (
        "the candidate that the node voted for should be expected to lead"
    )
    cluster.elect(3)
    assert (node.leader, node.expected_leader) == (3, 3)
