"""Elections in which all remaining voters must agree, and the rules that keep such elections fast."""

import random
from collections.abc import Callable
from typing import TypeAlias

import pytest

from raftlog.raft import election
from raftlog.raft.election import _has_priority_over
from raftlog.raft.node import Node
from raftlog.raft.types import Role, TimeoutNow, VoteRequest, VoteResponse
from tests.raft.raft_cluster import Cluster, chain
from tests.raft.timed_group import TIMEOUT_MS, TimedGroup

Fault: TypeAlias = Callable[[TimedGroup, list[int], list[int]], None]
ELECTION_MS_MAX = 3 * TIMEOUT_MS
"""A randomized election timeout lasts up to 2 * TIMEOUT_MS, and sometimes a second attempt is needed."""


def killed_twice(group: TimedGroup, away: list[int], rest: list[int]) -> None:
    """Kill the brokers in ``away``, and then kill and restart one of the others twice."""
    chance = group.random
    for replica in away:
        group.kill(replica)
    victim = chance.choice(rest)
    for _ in range(2):
        group.run(chance.randint(0, 2000))
        group.kill(victim)
        group.run(chance.randint(300, 1500))
        group.start(victim)


def restarted(group: TimedGroup, away: list[int], rest: list[int]) -> None:
    """Kill all brokers, and restart only those in ``rest``."""
    for replica in [*away, *rest]:
        group.kill(replica)
    for replica in rest:
        group.run(group.random.randint(0, 500))
        group.start(replica)


def split(group: TimedGroup, away: list[int], rest: list[int]) -> None:
    """Partition ``away`` from the others, without closing any connection."""
    group.split(away)


def one_short(group: TimedGroup, away: list[int], rest: list[int]) -> None:
    """Kill the brokers in ``away`` and one more, so that no majority is left. Restart that one after a
    while.
    """
    for replica in [*away, rest[0]]:
        group.kill(replica)
        group.run(group.random.choice([0, group.random.randint(0, 500)]))
    group.run(group.random.randint(0, 5000))
    group.start(rest[0])


def without_a_leader_ms(voters: int, fault: Fault, seed: int) -> int:
    """Remove as many brokers as the group tolerates, and return how long the group then has no leader."""
    group = TimedGroup(voters, seed, busy_ms=seed % 2 * 50)
    chance = random.Random(seed)
    group.run(5000, lambda: bool(group.leader()))
    group.run(chance.randint(0, 3000))
    if seed % 3:
        group.write(chance.randint(1, 5))
    away = chance.sample(sorted(group.disks), (voters - 1) // 2)
    rest = chance.sample(sorted(group.disks.keys() - set(away)), voters - len(away))
    fault(group, away, rest)
    return group.run(60_000, lambda: bool(group.leader(rest)))


@pytest.mark.quick_cases("killed_twice-5", "restarted-4", "split-3", "one_short-3")
@pytest.mark.parametrize("voters", [3, 4, 5])
@pytest.mark.parametrize("fault", [killed_twice, restarted, split, one_short])
def test_a_unanimous_election_takes_no_longer_with_more_voters(voters: int, fault: Fault) -> None:
    times = [(without_a_leader_ms(voters, fault, seed), seed) for seed in range(25)]
    assert max(times)[0] <= ELECTION_MS_MAX, (
        f"the slowest elections, as (milliseconds, seed): {sorted(times)[-3:]}"
    )


def stays_loyal(node: Node, message: VoteRequest) -> bool:
    """A planted bug: a follower rejects every candidate except the one that it has voted for."""
    return _has_priority_over(node, message) or (
        node.role is Role.FOLLOWER and node.expected_winner not in (0, message.sender)
    )


@pytest.mark.parametrize(
    ("rule", "bug", "fault", "voters", "seed"),
    [
        ("_has_priority_over", stays_loyal, killed_twice, 5, 8),
        ("peer_restored", lambda *_: None, killed_twice, 5, 15),
        ("_hasten_campaign", lambda *_: None, restarted, 4, 38),
    ],
)
def test_disabling_any_of_the_election_rules_slows_some_elections(
    rule: str, bug: object, fault: Fault, voters: int, seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert without_a_leader_ms(voters, fault, seed) <= ELECTION_MS_MAX
    monkeypatch.setattr(election, rule, bug)
    assert without_a_leader_ms(voters, fault, seed) > ELECTION_MS_MAX


def reconnect(cluster: Cluster, *replicas: int) -> None:
    """Heal the network, and notify the given replicas that their connections to each other are restored."""
    cluster.heal()
    for replica in replicas:
        for other in replicas:
            if other != replica:
                cluster.nodes[replica].peer_restored(other, cluster.now)


def test_a_pre_candidate_asks_a_voter_that_reconnects() -> None:
    cluster = Cluster(4)
    cluster.isolate(3, 4)
    cluster.nodes[1].campaign(0)
    cluster.settle()
    reconnect(cluster, 1, 3)
    cluster.settle()
    assert cluster.leader().id == 1


def test_a_candidate_asks_a_voter_that_reconnects_but_no_voter_twice() -> None:
    cluster = Cluster(4)
    cluster.isolate(3, 4)
    cluster.nodes[1].step(TimeoutNow(1, 4, 0), 0)
    cluster.settle()
    assert (cluster.nodes[1].role, cluster.nodes[1].term) == (Role.CANDIDATE, 1)
    reconnect(cluster, 1, 2, 3)
    cluster.nodes[1].peer_restored(99, 0)
    cluster.settle()
    assert (cluster.leader().id, cluster.leader().term) == (1, 1)
    assert [request.to for request in cluster.of(VoteRequest)] == [2, 3, 4, 3]


def test_a_rejection_is_forgotten_when_the_connection_is_lost() -> None:
    """After a reconnect, the candidate repeats a pre-vote request that was rejected. The peer may grant it
    now, because it may have lost its leader or restarted with a different log.
    """
    cluster = Cluster(3)
    cluster.isolate(3)
    node = cluster.nodes[1]
    node.campaign(0)
    cluster.settle(only=lambda _: False)
    node.step(VoteResponse(1, 2, 0, False, True), 0)
    node.peer_restored(2, 0)
    cluster.settle()
    assert cluster.leader() is node


@pytest.mark.parametrize("pre", [True, False])
def test_a_vote_that_was_lost_with_the_connection_is_given_again(pre: bool) -> None:
    cluster = Cluster(3)
    cluster.isolate(3)
    candidate, voter = cluster.nodes[1], cluster.nodes[2]
    candidate.campaign(0)
    cluster.settle(only=lambda message: not isinstance(message, VoteResponse) or message.pre > pre)
    assert candidate.role is (Role.PRE_CANDIDATE if pre else Role.CANDIDATE)
    asked = len(cluster.of(VoteRequest))
    voter.peer_restored(3, 0)
    voter.peer_restored(1, 0)
    cluster.settle(only=lambda message: message.sender == 2)
    assert candidate.role is (Role.CANDIDATE if pre else Role.LEADER)
    assert len(cluster.of(VoteRequest)) == asked + 2 * pre


def test_a_vote_of_a_former_term_is_not_given_again() -> None:
    cluster = Cluster(3)
    node = cluster.nodes[2]
    node.step(VoteRequest(2, 1, 1, 0, 0), 0)
    node.step(VoteRequest(2, 3, 5, 9, 4), 0)
    cluster.settle(only=lambda _: False)
    node.step(VoteRequest(2, 1, 6, 0, 0), 0)
    cluster.settle(only=lambda _: False)
    cluster.sent.clear()
    node.peer_restored(3, 0)
    cluster.settle(only=lambda _: False)
    assert not cluster.sent


def test_a_pre_candidate_that_rejects_another_asks_it_and_all_earlier_rejecters_again() -> None:
    """A replica that rejected a pre-vote because it had a leader may have lost that leader since. Repeating
    the request matters, because this pre-candidate may be the only one that can win.
    """
    cluster = Cluster(4)
    cluster.isolate(4)
    node = cluster.nodes[1]
    node.campaign(0, lambda _: 1)
    cluster.settle(only=lambda _: False)
    node.step(VoteResponse(1, 3, 0, False, True), 0)
    cluster.nodes[2].campaign(0, lambda _: 1)
    cluster.settle()
    assert (cluster.leader().id, cluster.leader().term) == (1, 1)


def test_a_pre_candidate_does_not_ask_non_members() -> None:
    cluster = Cluster(3)
    cluster.nodes[1].campaign(0, lambda _: 1)
    cluster.settle(only=lambda _: False)
    cluster.sent.clear()
    cluster.nodes[1].step(VoteRequest(1, 99, 1, 0, 0, pre=True), 0)
    cluster.settle(only=lambda _: False)
    assert [type(message) for message in cluster.sent] == [VoteResponse]


@pytest.mark.parametrize(("replica", "gives_way"), [(1, False), (3, True)])
def test_one_of_two_pre_candidates_yields(replica: int, gives_way: bool) -> None:
    """If both campaigned in the same term, they would split the vote."""
    cluster = Cluster(3)
    cluster.nodes[replica].campaign(0)
    cluster.nodes[replica].step(VoteRequest(replica, 2, 1, 0, 0, pre=True), 0)
    assert (cluster.nodes[replica].role is Role.FOLLOWER) == gives_way


def test_a_replica_with_more_entries_campaigns_when_it_is_asked() -> None:
    """Every candidate needs the vote of replica 3, which rejects them all because its log is longer. Replica
    3 should therefore campaign without waiting for its election timeout.
    """
    cluster = Cluster(4)
    cluster.isolate(4)
    cluster.restart_with(3, chain([1, 1]), 1)
    for replica in (1, 2):
        cluster.restart_with(replica, chain([1]), 1)
    cluster.nodes[1].campaign(0)
    cluster.settle()
    assert cluster.nodes[3].deadline_ms <= 50
    cluster.advance(50)
    assert cluster.leader().id == 3


def test_a_follower_whose_leader_campaigns_campaigns_first() -> None:
    """The follower sends a pre-vote request only to check whether its leader still leads. The former leader
    mistakes this for a campaign and abandons its own, so the follower now has to campaign.
    """
    cluster = Cluster(3)
    cluster.elect(3)
    node, leader = cluster.nodes[2], cluster.nodes[3]
    cluster.isolate(3)
    leader.step_down(cluster.now)
    cluster.settle()
    cluster.heal()
    now = node.deadline_ms
    node.tick(now, lambda member: now if member == 3 else 0)
    leader.campaign(now)
    cluster.now = now
    cluster.settle()
    node.tick(now)
    cluster.settle()
    assert cluster.leader().id == 2
