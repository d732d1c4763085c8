"""Tests replicas that are *in doubt*: they dropped the damaged end of their journal (WAL), and may have lost
their last write.

Such a replica gives only a weaker vote, a *consent*, which counts only together with enough other votes.
"""

import random

import pytest

from raftlog.raft.raw_node import RawNode
from raftlog.raft.types import Role, VoteRequest, VoteResponse
from tests.raft.incarnations import power_cut, reconnect
from tests.raft.raft_cluster import Cluster
from tests.raft.raft_kit import committed_by_two


def restart(cluster: Cluster, replica: int, *, missing: int = 0, doubtful: bool = True) -> RawNode:
    """Restart the replica without the last ``missing`` entries of its log."""
    keep = len(cluster.disks[replica].entries) - missing
    node = power_cut(cluster, replica, keep, amnesiac=doubtful, doubtful=doubtful)
    reconnect(cluster, replica)
    return node


def settle_without(cluster: Cluster, *away: int) -> RawNode | None:
    """Isolate ``away``, and give the others time for many elections. Return their leader, or None."""
    cluster.heal()
    cluster.isolate(*away)
    for _ in range(20):
        cluster.advance(1000)
    leaders = [node for node in cluster.nodes.values() if node.role is Role.LEADER and node.id not in away]
    return leaders[0] if leaders else None


def test_a_replica_that_lost_its_last_write_does_not_elect_a_candidate_that_lacks_it() -> None:
    """Replicas 1 and 2 commit entries that 3 lacks. All restart: 2 with a damaged journal, and 1 late."""
    cluster = Cluster(3)
    committed_by_two(cluster)
    restart(cluster, 1, doubtful=False)
    two = restart(cluster, 2, missing=1)
    restart(cluster, 3, doubtful=False)
    assert settle_without(cluster, 1) is None
    assert two.amnesiac
    cluster.heal()
    cluster.advance(5000)
    assert cluster.leader().id == 1, "only replica 1 has the last entry, so it should be the leader"
    assert not two.amnesiac
    assert [node.last_index for node in cluster.nodes.values()] == [cluster.nodes[1].last_index] * 3


def test_the_checker_detects_a_violation_if_consents_count_as_votes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raftlog.raft.amnesia.majority", lambda count: count + 1)
    with pytest.raises(AssertionError, match=r"lacks committed entry|has another entry"):
        test_a_replica_that_lost_its_last_write_does_not_elect_a_candidate_that_lacks_it()


@pytest.mark.parametrize("damaged", [0, 1, 2])
def test_after_a_blackout_all_replicas_elect_the_one_with_the_longest_log(damaged: int) -> None:
    """Every journal has a torn end, and at most one of replicas 1 and 2 has lost an acknowledged entry."""
    cluster = Cluster(3)
    committed_by_two(cluster)
    for replica in cluster.nodes:
        restart(cluster, replica, missing=replica == damaged)
    leader = settle_without(cluster)
    assert leader is not None
    assert leader.id in {1, 2} - {damaged}
    assert leader.commit >= 4
    assert not any(node.amnesiac for node in cluster.nodes.values())


def test_healthy_replicas_do_not_wait_for_an_in_doubt_replica() -> None:
    cluster = Cluster(3)
    committed_by_two(cluster)
    cluster.heal()
    cluster.advance(1000)
    restart(cluster, 2, missing=1)
    cluster.isolate(2)
    assert settle_without(cluster, 2) is not None


@pytest.mark.parametrize(
    ("voters", "doubtful", "away", "is_elected"),
    [
        (3, {1}, {3}, False),
        (4, {1}, {4}, True),  # Replicas 2 and 3 have intact logs, and every majority includes one of them.
        (4, {1, 2}, {4}, False),
        (5, {1, 2}, {5}, False),
        (5, {1, 2}, set(), True),
        (5, {1}, {5}, True),
        (5, {1}, {4, 5}, False),
    ],
)
def test_certain_votes_must_intersect_every_majority(
    voters: int, doubtful: set[int], away: set[int], is_elected: bool
) -> None:
    cluster = Cluster(voters)
    cluster.elect(1)
    cluster.propose(1, b"a")
    cluster.settle()
    for replica in cluster.nodes:
        restart(cluster, replica, doubtful=replica in doubtful)
    assert (settle_without(cluster, *away) is not None) is is_elected


def test_a_refusal_of_the_last_voter_ends_the_campaign() -> None:
    cluster = Cluster(3)
    committed_by_two(cluster)
    for replica in cluster.nodes:
        restart(cluster, replica, missing=replica == 2, doubtful=replica != 1)
    two = cluster.nodes[2]
    two.campaign(cluster.now)
    assert two.role is Role.PRE_CANDIDATE
    two.step(VoteResponse(2, 3, two.term, False, True, True), cluster.now)
    assert two.role is Role.PRE_CANDIDATE, (
        "the campaign should continue, because replica 1 may still grant its vote"
    )
    two.step(VoteResponse(2, 1, two.term, False, True), cluster.now)
    assert two.role is Role.FOLLOWER


def test_only_a_later_vote_makes_a_consent_certain() -> None:
    cluster = Cluster(5)
    for replica in cluster.nodes:
        restart(cluster, replica, doubtful=replica != 1)
    one = cluster.nodes[1]
    one.campaign(cluster.now)
    for voter in (2, 3):
        one.step(VoteResponse(1, voter, one.term, False, True, True), cluster.now)
        one.step(VoteResponse(1, voter, one.term, False, True), cluster.now)
        assert one.role is Role.PRE_CANDIDATE
    for voter in (2, 3):
        assert one.role is Role.PRE_CANDIDATE
        one.step(VoteResponse(1, voter, one.term + 1, True, True), cluster.now)
    assert one.role is Role.CANDIDATE


def test_a_consent_binds_like_a_vote() -> None:
    cluster = Cluster(3)
    committed_by_two(cluster)
    three = restart(cluster, 3)
    term = three.term + 1
    three.step(VoteRequest(3, 1, term, 9, 9), cluster.now)
    three.step(VoteRequest(3, 2, term, 9, 9), cluster.now)
    cluster.settle(only=lambda message: False)
    answers = [m for m in cluster.sent if isinstance(m, VoteResponse) and m.sender == 3 and m.term == term]
    assert {answer.to: answer.consents for answer in answers} == {1: True, 2: False}
    assert not any(answer.granted for answer in answers)
    assert three.vote == 1


@pytest.mark.quick_cases(0)
@pytest.mark.parametrize("seed", range(12))
def test_walks_with_blackouts_lose_nothing_that_one_replica_still_has(seed: int) -> None:
    chance = random.Random(seed)
    cluster = Cluster(3, seed=seed, announce_commits=False)
    cluster.advance(5000)
    for number in range(12):
        for leader in [node for node in cluster.nodes.values() if node.role is Role.LEADER]:
            cluster.propose(leader.id, b"%d" % number)
        cluster.settle(sync=chance.random() < 0.8)
        if chance.random() < 0.5:
            cluster.isolate(chance.choice([1, 2, 3]))
            cluster.advance(chance.choice([50, 3000]))
        if chance.random() < 0.5 and not any(node.amnesiac for node in cluster.nodes.values()):
            damaged = chance.choice([1, 2, 3])
            for replica in cluster.nodes:
                held = len(cluster.disks[replica].entries)
                restart(
                    cluster,
                    replica,
                    missing=min(held, replica == damaged),
                    doubtful=chance.random() < 0.7 or replica == damaged,
                )
            settle_without(cluster, *([chance.choice([1, 2, 3])] if chance.random() < 0.5 else []))
        cluster.heal()
        for replica in cluster.nodes:
            reconnect(cluster, replica)
        cluster.advance(3000)
    cluster.advance(20_000)
    assert cluster.leader()
    assert not any(node.amnesiac for node in cluster.nodes.values())
