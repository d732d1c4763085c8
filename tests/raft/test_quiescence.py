"""Quiesced groups: when they stop sending heartbeats, what wakes them, and that failures are still
detected.
"""

from collections.abc import Callable

import pytest

from raftlog.errors import ConfigError, NotLeader
from raftlog.raft.config import RaftConfig
from raftlog.raft.node import NEVER
from raftlog.raft.raw_node import RawNode
from raftlog.raft.types import (
    AppendResponse,
    Heartbeat,
    HeartbeatResponse,
    Role,
    TimeoutNow,
    VoteRequest,
    VoteResponse,
)
from tests.raft.raft_cluster import Cluster

LONG_MS = 600_000


def group(voters: int = 3, *, seed: int = 0, learners: tuple[int, ...] = ()) -> Cluster:
    """Return a group that replica 1 leads and that has not quiesced yet."""
    cluster = Cluster(voters, learners=learners, seed=seed, quiet_after_ms=300)
    cluster.elect(1)
    return cluster


def quiet_group(voters: int = 3, *, seed: int = 0, learners: tuple[int, ...] = ()) -> Cluster:
    """Return a quiesced group that replica 1 leads."""
    cluster = group(voters, seed=seed, learners=learners)
    cluster.advance(600)
    assert all(node.quiet for node in cluster.nodes.values())
    cluster.sent.clear()
    return cluster


def awake(cluster: Cluster) -> set[int]:
    return {replica for replica, node in cluster.nodes.items() if not node.quiet}


def time_to_lead(cluster: Cluster, old: int, limit_ms: int = 10_000) -> int:
    """Return the number of milliseconds until a replica other than ``old`` becomes the leader."""
    begin = cluster.now
    while cluster.now - begin < limit_ms:
        cluster.advance(10)
        if any(node.role is Role.LEADER and node.id != old for node in cluster.nodes.values()):
            return cluster.now - begin
    raise AssertionError("no new leader was elected within the time limit")


# -- quiescing -----------------------------------------------------------------------------------------------


def test_an_idle_group_sends_nothing_for_ten_minutes() -> None:
    cluster = quiet_group()
    cluster.advance(LONG_MS)
    assert not cluster.sent
    assert all(node.quiet and node.deadline_ms == NEVER for node in cluster.nodes.values())
    assert [node.role for node in cluster.nodes.values()] == [Role.LEADER, Role.FOLLOWER, Role.FOLLOWER]


def test_quiescence_is_off_unless_the_host_enables_it() -> None:
    cluster = Cluster(3)
    cluster.elect(1)
    cluster.advance(5000)
    assert awake(cluster) == {1, 2, 3}
    with pytest.raises(ConfigError, match="quiet_after_ms"):
        RaftConfig(1, quiet_after_ms=-1)


def test_quiescing_sends_one_message_per_follower_and_needs_no_response() -> None:
    cluster = group()
    cluster.advance(600)
    last = cluster.of(Heartbeat, quiet=True)
    assert [message.to for message in last] == [2, 3]
    at = cluster.sent.index(last[0])
    assert cluster.sent[at:] == last
    assert {message.commit for message in last} == {cluster.nodes[1].last_index}


def test_a_busy_group_stays_awake() -> None:
    cluster = group()
    for _ in range(30):
        cluster.propose(1, b"x")
        cluster.advance(200)
        assert awake(cluster) == {1, 2, 3}
    for _ in range(30):
        cluster.read(1)
        cluster.advance(200)
        assert awake(cluster) == {1, 2, 3}
    cluster.advance(600)
    assert awake(cluster) == set()


def test_a_leader_that_may_have_to_send_something_stays_awake() -> None:
    """A follower's response arrives just before the tick at which the group would have quiesced."""
    cluster = group()
    cluster.advance(250)
    leader = cluster.nodes[1]
    leader._node.replication_due = True
    leader.tick(cluster.now + 200)
    assert not leader.quiet
    leader.ready()
    leader.check_invariants()


def test_a_quiesced_group_keeps_no_entries_in_memory() -> None:
    cluster = group(learners=(9,))
    entry = cluster.propose(1, *[b"x" * 1000] * 5)[-1]
    cluster.advance(200)
    assert all(node.entries_in_memory(1, entry.index + 1) for node in cluster.nodes.values())
    cluster.advance(600)
    assert awake(cluster) == set()
    assert not any(node.entries_in_memory(entry.index, entry.index + 1) for node in cluster.nodes.values())
    following = cluster.propose(1, b"y")[0]
    cluster.advance(200)
    assert {node.applied for node in cluster.nodes.values()} == {following.index}


def test_learners_and_sole_voters_quiesce_too() -> None:
    cluster = quiet_group(learners=(9,))
    cluster.advance(LONG_MS)
    assert not cluster.sent
    assert cluster.nodes[9].leader == 1
    lone = quiet_group(voters=1)
    lone.advance(LONG_MS)
    lone.propose(1, b"x")
    lone.advance(100)
    assert lone.nodes[1].applied == 2
    lone.advance(600)
    assert lone.nodes[1].quiet


@pytest.mark.parametrize(
    "hinder",
    [
        pytest.param(lambda cluster: cluster.isolate(3), id="a follower that lags"),
        pytest.param(lambda cluster: cluster.crash(3), id="a follower that is down"),
    ],
)
def test_a_leader_does_not_quiesce_with_an_unconfirmed_follower(
    hinder: Callable[[Cluster], None],
) -> None:
    cluster = group()
    cluster.cut_links.add((3, 1))  # In every case, the responses of replica 3 are lost.
    hinder(cluster)
    cluster.propose(1, b"x")
    for _ in range(50):
        cluster.advance(100)
        assert {1, 2} <= awake(cluster)
    assert cluster.nodes[1].role is Role.LEADER


def test_a_leader_quiesces_without_a_follower_whose_connection_is_lost() -> None:
    cluster = group()
    cluster.isolate(3)
    cluster.nodes[1].peer_lost(3, cluster.now)
    cluster.propose(1, b"x")
    cluster.advance(1000)
    assert awake(cluster) == {3}
    cluster.heal()
    cluster.nodes[1].peer_restored(3, cluster.now)
    cluster.advance(1000)
    assert awake(cluster) == set()
    assert cluster.nodes[3].commit == 2


def test_a_leader_without_a_majority_does_not_quiesce() -> None:
    cluster = group()
    cluster.isolate(1)
    cluster.propose(1, b"x")
    for member in (2, 3):
        cluster.nodes[1].peer_lost(member, cluster.now)
    cluster.advance(2000)
    assert cluster.nodes[1].role is not Role.LEADER


def test_a_leader_does_not_quiesce_before_its_followers_have_responded() -> None:
    cluster = group()
    cluster.advance(50)
    for _ in range(20):
        cluster.advance(100, only=lambda message: not isinstance(message, HeartbeatResponse))
        if cluster.nodes[1].role is not Role.LEADER:
            break
        assert not cluster.nodes[1].quiet


def test_a_group_does_not_quiesce_in_a_joint_configuration() -> None:
    cluster = Cluster(3, learners=(4, 5), quiet_after_ms=100)
    cluster.elect(1)
    cluster.isolate(4, 5)
    cluster.nodes[1].propose_conf([1, 4, 5], [2, 3], cluster.now)
    for _ in range(8):
        cluster.advance(100)
        assert cluster.nodes[1].conf.is_joint
        assert not cluster.nodes[1].quiet
    cluster.heal()
    cluster.advance(1000)
    assert cluster.nodes[1].conf.voters == (1, 4, 5)
    assert awake(cluster) == set()


def test_a_group_does_not_quiesce_during_a_transfer_or_with_an_unsynced_log() -> None:
    cluster = group()
    cluster.advance(250)
    cluster.nodes[1].transfer_leadership(2, cluster.now)
    cluster.settle(only=lambda message: not isinstance(message, TimeoutNow))
    cluster.advance(400, only=lambda message: not isinstance(message, TimeoutNow))
    assert awake(cluster) == {1, 2, 3}
    cluster.advance(3000)
    assert awake(cluster) == set()
    cluster.propose(1, b"x")
    cluster.advance(800, sync=False)
    assert awake(cluster) == {1, 2, 3}


@pytest.mark.parametrize("slow", [1, 2])
def test_a_group_does_not_quiesce_while_a_disk_is_behind(slow: int) -> None:
    """Two replicas commit the entry. The third responds to heartbeats, but has not synced the entry."""
    cluster = group()
    entry = cluster.propose(1, b"x")[0]
    for _ in range(12):
        cluster.advance(100, sync=False)
        for _ in range(3):
            for replica in {1, 2, 3} - {slow}:
                cluster.sync(replica)
            cluster.settle(sync=False)
        assert not cluster.nodes[1].quiet
    assert cluster.nodes[1].commit == entry.index
    cluster.advance(600)
    assert awake(cluster) == set()


def test_a_response_from_before_a_lost_connection_does_not_confirm_a_follower() -> None:
    cluster = group()
    cluster.advance(50)
    cluster.nodes[1].peer_lost(3, cluster.now)
    cluster.nodes[1].step(AppendResponse(1, 3, 1, 1), cluster.now)
    cluster.cut_links.add((1, 3))
    for _ in range(8):
        cluster.advance(100)
        cluster.nodes[1].step(AppendResponse(1, 3, 1, 1), cluster.now)
        assert not cluster.nodes[1].quiet


def test_a_follower_that_disagrees_answers_and_so_wakes_the_leader() -> None:
    cluster = quiet_group()
    node = cluster.nodes[3]
    node.step(Heartbeat(3, 1, 1, 2, 0, True), cluster.now)
    assert not node.quiet
    cluster.settle()
    assert cluster.of(HeartbeatResponse, sender=3, last_index=1)
    assert awake(cluster) == {3}, (
        "only replica 3 should be awake, because its response shows the leader that it lacks no entries"
    )
    cluster.nodes[1].step(HeartbeatResponse(1, 3, 1, 0, 0), cluster.now)
    assert awake(cluster) == {1, 3}
    cluster.advance(600)
    assert awake(cluster) == set()


def test_a_follower_quiesces_again_after_a_failed_campaign() -> None:
    """The follower's log is already complete, so it can quiesce without acknowledging any new entry."""
    cluster = quiet_group()
    cluster.nodes[3].campaign(cluster.now)
    cluster.advance(700)
    assert awake(cluster) == set()
    assert cluster.nodes[3].leader == 1


# -- waking up -----------------------------------------------------------------------------------------------


def test_a_proposal_wakes_the_group_and_commits_without_delay() -> None:
    cluster = quiet_group()
    cluster.now += LONG_MS
    entry = cluster.propose(1, b"x")[0]
    cluster.settle()
    assert cluster.nodes[1].commit == entry.index
    assert awake(cluster) == {1, 2, 3}
    cluster.beat()
    cluster.advance(250)
    assert [node.applied for node in cluster.nodes.values()] == [entry.index] * 3
    assert cluster.nodes[1].role is Role.LEADER, (
        "the quiesced period should not count as a loss of the quorum"
    )
    cluster.advance(600)
    assert awake(cluster) == set()
    assert {node.term for node in cluster.nodes.values()} == {1}


def test_a_read_wakes_the_group() -> None:
    cluster = quiet_group()
    context = cluster.read(1)
    cluster.settle()
    assert cluster.reads[1] == [(context, 1)]
    cluster.advance(600)
    assert awake(cluster) == set()
    context = cluster.read(2)
    cluster.settle()
    assert cluster.reads[2] == [(context, 1)]
    assert 1 in awake(cluster)


def test_a_transfer_and_a_new_configuration_wake_the_group() -> None:
    cluster = quiet_group(learners=(9,))
    cluster.nodes[1].transfer_leadership(2, cluster.now)
    cluster.settle()
    assert cluster.leader().id == 2
    cluster.advance(600)
    assert awake(cluster) == set()
    cluster.nodes[2].propose_conf([1, 2, 3], [], cluster.now)
    cluster.settle()
    assert awake(cluster) == {1, 2, 3}


@pytest.mark.parametrize(
    "message",
    [
        VoteRequest(1, 2, 2, 0, 0, True),
        VoteResponse(1, 2, 1, True),
        HeartbeatResponse(1, 2, 1, 0, 0),
        AppendResponse(1, 2, 1, 1),
    ],
)
def test_any_message_wakes_a_leader(message: VoteRequest) -> None:
    cluster = quiet_group()
    node = cluster.nodes[1]
    node.step(message, cluster.now)
    assert not node.quiet
    assert node.role is Role.LEADER
    cluster.advance(150)
    assert awake(cluster) == {1, 2, 3}, "the leader's heartbeat should wake the followers"


def test_a_duplicate_quiesce_message_wakes_no_replica() -> None:
    cluster = quiet_group()
    cluster.nodes[2].step(Heartbeat(2, 1, 1, 1, 0, True), cluster.now)
    assert cluster.nodes[2].quiet
    assert not cluster.nodes[2].has_ready()


def test_connection_changes_wake_only_the_affected_replicas() -> None:
    cluster = quiet_group()
    cluster.nodes[2].peer_lost(3, cluster.now)
    assert cluster.nodes[2].quiet, "losing the connection to another follower should not wake a follower"
    cluster.nodes[2].peer_lost(1, cluster.now)
    assert not cluster.nodes[2].quiet
    cluster.nodes[1].peer_lost(3, cluster.now)
    assert not cluster.nodes[1].quiet
    cluster = quiet_group()
    cluster.nodes[1].peer_restored(3, cluster.now)
    assert not cluster.nodes[1].quiet


def test_a_rejected_call_leaves_the_group_quiesced() -> None:
    cluster = quiet_group()
    with pytest.raises(NotLeader):
        cluster.propose(2, b"x")
    with pytest.raises(NotLeader):
        cluster.nodes[2].transfer_leadership(1, cluster.now)
    with pytest.raises(ConfigError):
        cluster.nodes[1].transfer_leadership(77, cluster.now)
    with pytest.raises(ConfigError):
        cluster.nodes[1].propose_conf([1, 2, 77], [], cluster.now)
    assert awake(cluster) == set()


def test_waking_an_awake_replica_changes_nothing() -> None:
    cluster = group()
    for node in cluster.nodes.values():
        before = node.deadline_ms
        node.wake(cluster.now, {})
        node.leader_heard(cluster.now + 5000)
        assert node.deadline_ms == before


def test_a_followers_timeout_counts_from_the_leaders_last_sign_of_life() -> None:
    seen = set()
    for seed in range(60):
        cluster = quiet_group(seed=seed)
        node = cluster.nodes[2]
        now = cluster.now + LONG_MS
        node.wake(now, {1: now - 400})
        seen.add(node.deadline_ms - (now - 400))
        node.check_invariants()
    assert min(seen) >= 1000
    assert max(seen) < 2000
    assert max(seen) - min(seen) > 700
    late = quiet_group().nodes[2]
    late.wake(2 * LONG_MS, {1: LONG_MS})
    assert late.deadline_ms == 2 * LONG_MS, (
        "a follower that wakes after its election deadline should time out immediately"
    )


def test_a_quiesced_leader_that_steps_down_transfers_leadership() -> None:
    cluster = quiet_group()
    cluster.now += LONG_MS
    cluster.nodes[1].step_down(cluster.now)
    cluster.settle()
    assert cluster.of(TimeoutNow)
    assert cluster.leader().id == 2


def test_a_quiesced_follower_campaigns_when_told_to() -> None:
    cluster = quiet_group()
    cluster.crash(1)
    cluster.now += LONG_MS
    cluster.nodes[2].campaign(cluster.now)
    cluster.settle()
    assert cluster.leader().id == 2


# -- failure detection ---------------------------------------------------------------------------------------


@pytest.mark.quick_cases(0)
@pytest.mark.parametrize("first", range(0, 60, 20))
def test_a_dead_leader_is_replaced_within_the_usual_bounds(first: int) -> None:
    for seed in range(first, first + 20):
        cluster = quiet_group(seed=seed)
        cluster.advance(10_000 + 37 * seed)
        cluster.crash(1)
        assert 900 <= time_to_lead(cluster, old=1) <= 2300, f"seed {seed}"


def test_a_dead_leader_whose_connections_break_is_replaced_at_once() -> None:
    cluster = quiet_group()
    cluster.advance(LONG_MS)
    cluster.crash(1)
    for replica in (2, 3):
        cluster.nodes[replica].peer_lost(1, cluster.now)
    assert time_to_lead(cluster, old=1) <= 150


def test_a_leader_cut_off_steps_down_and_another_is_elected() -> None:
    cluster = quiet_group()
    cluster.advance(5000)
    cluster.isolate(1)
    cluster.advance(1250)
    assert cluster.nodes[1].role is not Role.LEADER, (
        "the leader should step down one election timeout after losing its quorum"
    )
    assert time_to_lead(cluster, old=1) <= 1100
    cluster.heal()
    cluster.advance(2000)
    assert len({node.term for node in cluster.nodes.values()}) == 1
    assert awake(cluster) == set()


def test_a_restarted_leader_is_no_longer_treated_as_leader() -> None:
    """The broker restarts within the election timeout, so it never appears silent, but it no longer leads."""
    cluster = quiet_group()
    cluster.advance(5000)
    cluster.crash(1)
    cluster.start(1)
    cluster.advance(150)
    assert {2, 3} <= awake(cluster)
    cluster.advance(2500)
    assert cluster.leader().serving


def test_a_lost_quiesce_message_is_recovered_from() -> None:
    cluster = group()
    cluster.advance(700, only=lambda message: not (isinstance(message, Heartbeat) and message.to == 3))
    assert awake(cluster) == {1, 2, 3} or awake(cluster) == {3}
    cluster.advance(4000)
    assert awake(cluster) == set()
    assert {node.term for node in cluster.nodes.values()} == {1}
    assert cluster.nodes[1].role is Role.LEADER


def test_a_leader_that_stepped_down_unnoticed_is_no_longer_treated_as_leader() -> None:
    """The leader steps down because it gets no responses, but its broker keeps sending heartbeats. The
    followers learn that it no longer leads when they receive its pre-vote request.
    """
    cluster = quiet_group()
    cluster.cut_links |= {(2, 1), (3, 1)}
    cluster.advance(1300)
    assert cluster.nodes[1].role is Role.FOLLOWER
    assert time_to_lead(cluster, old=1) < 4500


def test_a_vote_request_of_the_leader_itself_ends_its_lease() -> None:
    cluster = quiet_group()
    node = cluster.nodes[2]
    node.leader_heard(cluster.now)
    node.step(VoteRequest(2, 1, 2, 1, 1, True), cluster.now)
    assert node.leader == 0
    assert not node.quiet
    node.check_invariants()


# -- leases (optimised heartbeats must still refresh followers' timers: redpanda#30817) ----------------


def test_a_pre_vote_is_refused_while_the_leaders_host_is_heard() -> None:
    cluster = quiet_group()
    cluster.advance(LONG_MS)
    cluster.nodes[3].campaign(cluster.now)
    cluster.settle()
    refusals = cluster.of(VoteResponse, to=3, granted=False, pre=True)
    assert {message.sender for message in refusals} == {1, 2}
    cluster.advance(3000)
    assert {node.term for node in cluster.nodes.values()} == {1}
    assert cluster.nodes[1].role is Role.LEADER
    assert awake(cluster) == set()


def test_the_lease_ends_without_heartbeats_from_the_leaders_host() -> None:
    """In a quiesced group, only the heartbeats of the leader's host keep the lease alive."""

    def answer(heard_ms: int) -> VoteResponse:
        node: RawNode = quiet_group().nodes[2]
        node.leader_heard(heard_ms)
        node.step(VoteRequest(2, 3, 2, 1, 1, True), LONG_MS)
        response = node.ready().messages[0]
        assert isinstance(response, VoteResponse)
        return response

    assert answer(LONG_MS - 1001).granted
    assert not answer(LONG_MS - 999).granted
