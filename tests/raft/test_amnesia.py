"""Tests replicas that may have lost acknowledged entries, as after a power failure with ``flush=interval``.

Such a replica is *amnesiac*, and may not vote until it has caught up with a leader. The test names call a
replica *cured* when it may vote again.
"""

import random
from dataclasses import replace
from typing import Any

import msgspec
import pytest

from raftlog.raft.config import RaftConfig
from raftlog.raft.raw_node import RawNode
from raftlog.raft.types import (
    AppendRequest,
    ConfState,
    Heartbeat,
    HeartbeatResponse,
    Role,
    TimeoutNow,
    VoteRequest,
    VoteResponse,
)
from tests.raft.incarnations import power_cut, reconnect
from tests.raft.raft_cluster import Cluster
from tests.raft.raft_kit import committed_by_two


def run_without(cluster: Cluster, *replicas: int) -> None:
    """Isolate the given replicas, and give the others time for many elections."""
    cluster.heal()
    cluster.isolate(*replicas)
    for _ in range(20):
        cluster.advance(1000)


def test_an_amnesiac_does_not_elect_a_candidate_that_lacks_the_entries_it_lost() -> None:
    """Replicas 1 and 2 commit entries, then 2 loses power and 1 is isolated. Replica 3 must not be elected
    with the vote of 2.
    """
    cluster = Cluster(3)
    leader = committed_by_two(cluster)
    two = power_cut(cluster, 2, keep=1)
    assert two.amnesiac
    run_without(cluster, 1)
    assert cluster.nodes[3].role is not Role.LEADER
    assert two.role is Role.FOLLOWER
    heard_ms = two.leader_heard_ms
    cluster.heal()
    reconnect(cluster, 2)
    cluster.advance(5000)
    assert two.leader_heard_ms > heard_ms
    assert cluster.leader() is leader, "only replica 1 has the entries, so it should be the leader"
    assert not two.amnesiac
    assert [n.commit >= 4 for n in cluster.nodes.values()] == [True] * 3


def test_the_checker_detects_a_violation_if_the_amnesiac_flag_is_ignored() -> None:
    cluster = Cluster(3)
    committed_by_two(cluster)
    power_cut(cluster, 2, keep=1, amnesiac=False)
    with pytest.raises(AssertionError, match=r"lacks committed entry|has another entry"):
        run_without(cluster, 1)


def test_a_cured_amnesiac_votes_and_campaigns_again() -> None:
    cluster = Cluster(3)
    committed_by_two(cluster)
    two = power_cut(cluster, 2, keep=1)
    cluster.heal()
    reconnect(cluster, 2)
    cluster.settle()
    assert not two.amnesiac
    assert two.last_index == 4
    run_without(cluster, 1)
    assert {cluster.nodes[2].role, cluster.nodes[3].role} == {Role.LEADER, Role.FOLLOWER}


def test_an_amnesiac_never_campaigns_or_votes() -> None:
    cluster = Cluster(3)
    committed_by_two(cluster)
    two = power_cut(cluster, 2, keep=1)
    term = two.term
    two.campaign(cluster.now)
    two.step(TimeoutNow(2, 1, term), cluster.now)
    two.peer_lost(1, cluster.now)
    two.step(VoteRequest(2, 3, term + 1, 9, 9, pre=True), cluster.now)
    two.step(VoteRequest(2, 3, term + 1, 9, 9), cluster.now)
    cluster.settle(only=lambda message: False)
    assert two.role is Role.FOLLOWER
    assert two.term == term + 1, "a replica that may have lost entries should still adopt a higher term"
    answers = [m for m in cluster.sent if isinstance(m, VoteResponse) and m.sender == 2 and m.to == 3]
    assert [m.granted for m in answers[-2:]] == [False, False]
    assert not cluster.of(VoteRequest, sender=2)
    assert two.vote == 0


def test_the_lagging_commit_index_of_a_new_leader_does_not_cure_an_amnesiac() -> None:
    """Replica 2 has lost committed entries, and may not vote until it has caught up.

    Replica 1 is reelected with an outdated commit index. Reaching that index must not count as catching up,
    or replica 2 could elect replica 3, which lacks the entries too.
    """
    cluster = Cluster(3)
    committed_by_two(cluster)
    power_cut(cluster, 1, keep=4, amnesiac=False)
    cluster.disks[1].hard_state = msgspec.structs.replace(cluster.disks[1].hard_state, commit=1)
    power_cut(cluster, 1, keep=4, amnesiac=False)
    two = power_cut(cluster, 2, keep=1)
    cluster.heal()
    cluster.cut_links |= {(1, 2), (2, 1)}
    one = cluster.nodes[1]
    one.campaign(cluster.now)
    cluster.settle(only=lambda m: not isinstance(m, AppendRequest))
    assert one.role is Role.LEADER
    assert one.commit == 1, "the new leader's no-op should not be committed yet"
    cluster.cut_links.clear()
    reconnect(cluster, 2)
    cluster.take_ready(1)
    told = [m for m in cluster.wire if isinstance(m, AppendRequest) and m.to == 2]
    assert told
    assert max(m.commit for m in told) == 1
    for message in told:
        two.step(replace_entries(message), cluster.now)
    two.on_durable(0)
    assert two.amnesiac, (
        "replica 2 should still be barred from voting, because the commit index is from an earlier term"
    )
    cluster.wire.clear()
    run_without(cluster, 1)
    assert cluster.nodes[3].role is not Role.LEADER


def replace_entries(message: AppendRequest) -> AppendRequest:
    """Return a copy of the request with no entries and a previous index of 1, where the receiver's
    log ends.
    """
    return AppendRequest(message.to, message.sender, message.term, 1, 1, -1, message.commit)


def test_a_partial_catch_up_does_not_cure_an_amnesiac() -> None:
    """The replica has recovered only one of the committed entries that it lost, so it may not vote yet."""
    cluster = Cluster(3)
    leader = committed_by_two(cluster)
    two = power_cut(cluster, 2, keep=1)
    second = cluster.log_of(1)[1]
    two.step(AppendRequest(2, 1, leader.term, 1, 1, -1, 4, (second,)), cluster.now)
    cluster.take_ready(2)
    cluster.sync(2)
    assert (two.commit, two.durable_index) == (2, 2)
    assert two.amnesiac


def test_a_heartbeat_does_not_cure_an_amnesiac() -> None:
    """The commit index in a heartbeat is capped at what the follower has acknowledged. Reaching that index
    therefore does not prove that the follower has all committed entries.
    """
    cluster = Cluster(3)
    leader = committed_by_two(cluster)
    two = power_cut(cluster, 2, keep=1)
    two.step(Heartbeat(2, 1, leader.term, 1), cluster.now)
    assert two.amnesiac
    cluster.settle(only=lambda message: False)
    answer = next(m for m in reversed(cluster.sent) if m.sender == 2)
    assert answer.amnesiac


def test_an_idle_leader_sends_its_commit_index_on_request() -> None:
    """A replica that lost entries may vote again once it has reached the leader's commit index. That index
    normally arrives with new entries, so the replica has to request it from an idle leader.
    """
    cluster = Cluster(3, announce_commits=False, quiet_after_ms=300)
    leader = committed_by_two(cluster)
    two = power_cut(cluster, 2, keep=1)
    cluster.heal()
    cluster.isolate(2)
    cluster.advance(100)
    cluster.heal()
    reconnect(cluster, 2)
    # Drop the empty appends that carry the commit index, so that replica 2 has to request it.
    cluster.settle(only=lambda m: not (isinstance(m, AppendRequest) and m.to == 2 and not m.entries))
    cluster.advance(2500)
    assert leader.role is Role.LEADER
    assert not two.amnesiac
    assert leader.quiet
    assert two.quiet


def test_an_amnesiac_does_not_quiesce_before_it_is_cured() -> None:
    cluster = Cluster(3)
    leader = committed_by_two(cluster)
    two = power_cut(cluster, 2, keep=4)
    two.step(Heartbeat(2, 1, leader.term, 4, 0, True), cluster.now)
    assert not two.quiet


def test_an_amnesiac_catches_up_with_a_busy_leader() -> None:
    """The leader's commit index is always slightly ahead of what the replica's disk has synced."""
    cluster = Cluster(3)
    leader = committed_by_two(cluster)
    two = power_cut(cluster, 2, keep=1)
    entries = cluster.log_of(1)[1:]
    for entry in entries:
        index = entry.index
        two.step(AppendRequest(2, 1, leader.term, index - 1, 1, -1, index, (entry,)), cluster.now)
        assert two.amnesiac == (index < 4)
        cluster.take_ready(2)
        cluster.sync(2, len(cluster.disks[2].pending) - 1)


@pytest.mark.parametrize("voters", [1, 2])
def test_an_amnesiac_votes_if_every_quorum_includes_all_voters(voters: int) -> None:
    cluster = Cluster(voters)
    cluster.elect(1)
    cluster.propose(1, b"a", b"b")
    cluster.settle()
    one = power_cut(cluster, 1, keep=4 - voters)
    assert not one.amnesiac
    cluster.advance(10_000)
    leader = cluster.leader()
    assert leader.id == voters, "the voter with the longest log should be elected"
    assert leader.last_index >= 3


def test_a_joint_configuration_is_sized_by_its_larger_half() -> None:
    cluster = Cluster(3)
    disk = cluster.disks[1]
    for conf, matters in (
        (ConfState((1,)), False),
        (ConfState((1, 2), learners=(3,)), False),
        (ConfState((1, 2), outgoing=(1,)), False),
        (ConfState((1, 2, 3)), True),
        (ConfState((1,), outgoing=(1, 2, 3)), True),
    ):
        recovered = replace(disk.recovered(), amnesiac=True, confs=((0, conf),))
        assert RawNode(RaftConfig(id=1), recovered, random.Random(1), 0).amnesiac is matters


def test_acknowledgements_of_the_former_incarnation_no_longer_count() -> None:
    """Replica 2 acknowledges entries 5 and 6, and restarts without them before the leader commits them."""
    cluster = Cluster(3)
    leader = committed_by_two(cluster)
    cluster.propose(1, b"d", b"e")
    cluster.take_ready(1)
    cluster.settle(sync=False)
    cluster.sync(2)
    cluster.settle(sync=False)
    assert leader.progress[2].match == 6
    assert leader.commit == 4, "the leader has not synced entries 5 and 6, so they should not be committed"
    two = power_cut(cluster, 2, keep=1)
    reconnect(cluster, 2)
    cluster.cut_links |= {(1, 2), (2, 1)}
    cluster.sync(1)
    assert leader.commit == 4
    cluster.cut_links -= {(1, 2), (2, 1)}
    leader.peer_restored(2, cluster.now, forgot=True)
    cluster.settle()
    assert leader.commit == 6
    assert not two.amnesiac


def test_messages_for_the_former_incarnation_do_not_reach_the_new_one() -> None:
    cluster = Cluster(3)
    leader = committed_by_two(cluster)
    cluster.propose(1, b"d")
    cluster.take_ready(1)
    cluster.settle(sync=False)
    cluster.sync(2)
    # An empty append with commit index 4 is now queued for replica 2.
    leader.step(response(cluster), cluster.now)
    cluster.sync(1)
    cluster.settle(sync=False, only=lambda m: m.to == 1)
    leader.peer_restored(2, cluster.now, forgot=True)
    ready = leader.ready()
    (probe,) = [m for m in ready.messages if m.to == 2]
    assert probe.commit == leader.commit


def response(cluster: Cluster) -> Any:
    return HeartbeatResponse(1, 2, cluster.nodes[1].term, 0, 5, True)


def test_a_majority_that_lost_power_waits_until_the_loss_is_accepted() -> None:
    cluster = Cluster(3)
    committed_by_two(cluster)
    cluster.heal()
    for replica in (1, 2):
        power_cut(cluster, replica, keep=4)
        reconnect(cluster, replica)
    cluster.advance(20_000)
    assert not any(node.role is Role.LEADER for node in cluster.nodes.values())
    heard = cluster.now
    cluster.nodes[1].step(Heartbeat(1, 2, cluster.nodes[1].term, 0, 0), heard)
    cluster.advance(5000)
    assert not cluster.nodes[1].accept_loss(cluster.now, cluster.now - heard + 1), (
        "accept_loss should fail if the replica has recently heard from a leader"
    )
    assert cluster.nodes[1].accept_loss(cluster.now, cluster.now - heard)
    assert cluster.nodes[1].accept_loss(cluster.now, 1 << 40), (
        "accepting the loss a second time should succeed"
    )
    cluster.advance(5000)
    assert cluster.leader() is cluster.nodes[1]
    assert not cluster.nodes[2].amnesiac, (
        "replica 2 should have caught up with the leader, and be allowed to vote again"
    )
    assert [node.has_caught_up_from_amnesia for node in cluster.nodes.values()] == [False, True, False]


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(60))
def test_walks_with_power_cuts_of_a_minority_lose_nothing(seed: int) -> None:
    """One of three replicas at a time loses its newest entries. The next one loses power only after the
    previous one has caught up with a leader.
    """
    chance = random.Random(seed)
    cluster = Cluster(3, seed=seed, announce_commits=False)
    cluster.advance(5000)
    proposed = 0
    for _ in range(60):
        what = chance.random()
        leaders = [n for n in cluster.nodes.values() if n.role is Role.LEADER]
        if what < 0.5 and leaders:
            cluster.propose(chance.choice(leaders).id, b"%d" % proposed)
            proposed += 1
            cluster.settle(sync=chance.random() < 0.8)
        elif what < 0.65:
            cluster.heal()
            for replica in cluster.nodes:
                reconnect(cluster, replica)
            if chance.random() < 0.7:
                cluster.isolate(chance.choice([1, 2, 3]))
        elif what < 0.8 and not any(n.amnesiac for n in cluster.nodes.values()):
            replica = chance.choice([1, 2, 3])
            held = len(cluster.disks[replica].entries)
            power_cut(cluster, replica, keep=chance.randint(max(0, held - 3), held))
            reconnect(cluster, replica)
        else:
            cluster.advance(chance.choice([50, 300, 3000]))
    cluster.heal()
    for replica in cluster.nodes:
        reconnect(cluster, replica)
    cluster.advance(10_000)
    assert not any(node.amnesiac for node in cluster.nodes.values())
    assert cluster.checker.committed
