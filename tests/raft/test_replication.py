"""Replication: figures 7 and 8, probing, windows, batching, lost messages, and commits."""

from typing import Any

import pytest

from raftlog.errors import Busy, NotLeader
from raftlog.raft.log import LogDiverged
from raftlog.raft.progress import ProgressState
from raftlog.raft.types import (
    AppendRequest,
    AppendResponse,
    HardState,
    Heartbeat,
    HeartbeatResponse,
    Message,
    Role,
    VoteResponse,
)
from raftlog.record.frame import FRAME_HEADER_BYTES, FrameKind
from tests.raft.raft_cluster import Cluster, MemoryDisk, chain

FIGURE_7_LEADER = [1, 1, 1, 4, 4, 5, 5, 6, 6, 6]
FIGURE_7 = {
    "a": [1, 1, 1, 4, 4, 5, 5, 6, 6],
    "b": [1, 1, 1, 4],
    "c": [1, 1, 1, 4, 4, 5, 5, 6, 6, 6, 6],
    "d": [1, 1, 1, 4, 4, 5, 5, 6, 6, 6, 7, 7],
    "e": [1, 1, 1, 4, 4, 4, 4],
    "f": [1, 1, 1, 2, 2, 2, 3, 3, 3, 3, 3],
}


def no_answers(message: Message) -> bool:
    return not isinstance(message, AppendResponse | HeartbeatResponse)


def with_logs(leader: list[int], others: dict[int, list[int]], term: int, **settings: Any) -> Cluster:
    """Create a group from lists of terms: ``leader`` is the log of replica 1, and ``others`` has the other
    logs.
    """
    cluster = Cluster(len(others) + 1, **settings)
    cluster.restart_with(1, chain(leader), term)
    for replica, terms in others.items():
        cluster.restart_with(replica, chain(terms), term)
    return cluster


# -- the paper's figures -------------------------------------------------------------------------------------


@pytest.mark.parametrize("name", FIGURE_7)
def test_figure_7_each_follower_is_brought_up_to_date(name: str) -> None:
    cluster = with_logs(FIGURE_7_LEADER, {2: FIGURE_7[name], 3: FIGURE_7_LEADER}, term=7)
    leader = cluster.elect(1)
    assert leader.term == 8
    assert cluster.terms_of(2) == [*FIGURE_7_LEADER, 8]
    assert cluster.log_of(2) == cluster.log_of(1)
    assert leader.progress[2].match == 11
    assert cluster.nodes[2].commit == 11


def test_figure_7_all_followers_at_once() -> None:
    cluster = with_logs(FIGURE_7_LEADER, dict(enumerate(FIGURE_7.values(), start=2)), term=7)
    cluster.elect(1)  # Followers a, b, e and f of the figure grant their votes.
    for replica in cluster.nodes:
        assert cluster.log_of(replica) == cluster.log_of(1)
        assert cluster.nodes[replica].commit == 11


@pytest.mark.parametrize("name", ["c", "d"])
def test_figure_7_a_longer_or_newer_log_does_not_vote_for_the_leader(name: str) -> None:
    cluster = with_logs(FIGURE_7_LEADER, {2: FIGURE_7[name], 3: FIGURE_7["b"]}, term=7)
    cluster.isolate(3)
    cluster.nodes[1].campaign(0)
    cluster.settle()
    assert [answer.granted for answer in cluster.of(VoteResponse, sender=2)] == [False]
    assert cluster.nodes[1].role is Role.PRE_CANDIDATE
    assert cluster.nodes[1].term == 7


def test_figure_8_an_old_entry_on_a_majority_is_not_committed_by_counting() -> None:
    """Replay figure 8 of the Raft paper.

    (a) S1 leads term 2, and replicates index 2 to S2 only. (b) S5 leads term 3, and appends a different entry
    at index 2. (c) S1 leads term 4, and a majority acknowledges its entry of term 2, but no entry of term 4.
    """
    cluster = Cluster(5)
    for replica, terms in {1: [1, 2], 2: [1, 2], 3: [1], 4: [1], 5: [1, 3]}.items():
        cluster.restart_with(replica, chain(terms), term=3)
    cluster.isolate(4, 5)
    leader = cluster.nodes[1]
    leader.campaign(0)

    def without_the_new_term(message: Message) -> bool:
        return not (isinstance(message, AppendResponse) and message.index > 2)

    cluster.settle(only=without_the_new_term)
    assert leader.role is Role.LEADER
    assert leader.term == 4
    assert cluster.terms_of(3) == [1, 2, 4]
    leader.step(AppendResponse(1, 2, 4, 2), cluster.now)
    leader.step(AppendResponse(1, 3, 4, 2), cluster.now)
    assert [leader.progress[replica].match for replica in (2, 3)] == [2, 2]
    assert leader.commit == 0, (
        "index 2 of term 2 should not be committed, because it can still be overwritten (step d)"
    )
    leader.step(AppendResponse(1, 2, 4, 3), cluster.now)
    assert leader.commit == 0
    leader.step(AppendResponse(1, 3, 4, 3), cluster.now)
    assert leader.commit == 3, (
        "an entry of the current term on a majority should commit all earlier entries (step e)"
    )


def test_figure_8_d_the_old_entry_is_overwritten() -> None:
    cluster = Cluster(5)
    for replica, terms in {1: [1, 2, 4], 2: [1, 2], 3: [1, 2], 4: [1], 5: [1, 3]}.items():
        cluster.restart_with(replica, chain(terms), term=4)
    cluster.crash(1)
    cluster.elect(5)  # Replicas 2, 3 and 4 grant their votes.
    for replica in (2, 3, 4):
        assert cluster.terms_of(replica) == [1, 3, 5]
    cluster.start(1)
    cluster.advance(1000)
    assert cluster.terms_of(1) == [1, 3, 5]


# -- finding where two logs match ----------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("leader", "follower", "refusals"),
    [
        ([1] * 50, [1] * 2, 1),  # The follower is far behind, and its hint says where its log ends.
        ([1] * 2 + [5] * 60, [1] * 2 + [3] * 40, 1),  # One hint skips a long term that only the follower has.
        # One hint also skips the terms that only the leader has.
        ([1, 2, 3, 4, 5, 6], [1, 1, 1, 1, 1, 1], 1),
        # The logs diverge over several interleaved terms, so finding the match may take two rejections.
        ([1] * 5 + [2] * 5 + [4] * 5, [1] * 3 + [3] * 20, 2),
    ],
)
def test_hints_find_the_last_matching_entry_in_few_round_trips(
    leader: list[int], follower: list[int], refusals: int
) -> None:
    cluster = with_logs(leader, {2: follower, 3: leader}, term=max(leader))
    cluster.elect(1)
    assert cluster.log_of(2) == cluster.log_of(1)
    assert len(cluster.of(AppendResponse, sender=2, rejected=True)) <= refusals


def test_alternating_terms_cost_at_most_one_trip_per_term() -> None:
    cluster = with_logs([1, 3, 3, 5, 5, 7, 7], {2: [1, 2, 2, 4, 4, 6, 6, 6], 3: []}, term=7)
    cluster.elect(1)
    assert cluster.log_of(2) == cluster.log_of(1)
    assert len(cluster.of(AppendResponse, sender=2, rejected=True)) <= 3


def test_a_shorter_matching_append_truncates_nothing(cluster: Cluster) -> None:
    node = cluster.restart_with(2, chain([1, 1, 1]), term=1)
    first = chain([1])
    node.step(AppendRequest(2, 1, 1, 0, 0, 0, 0, tuple(first)), 0)
    assert node.last_index == 3
    assert node.ready().messages == (AppendResponse(1, 2, 1, 1),)


def test_committed_entries_are_never_truncated(cluster: Cluster) -> None:
    node = cluster.restart_with(2, chain([1, 1]), term=1, commit=2)
    with pytest.raises(LogDiverged, match="entry 2 "):
        node.step(AppendRequest(2, 1, 3, 1, 1, -1, 0, tuple(chain([1, 3])[1:])), 0)
    assert cluster.terms_of(2) == [1, 1]
    with pytest.raises(AssertionError):
        node._node.truncate(2)


def test_a_conflict_below_the_commit_index_is_not_silently_accepted(cluster: Cluster) -> None:
    node = cluster.restart_with(2, chain([1, 1, 1]), term=1, commit=3)
    with pytest.raises(LogDiverged, match="entry 2 is committed here"):
        node.step(AppendRequest(2, 1, 3, 2, 3, -1, 2, ()), 0)


def test_an_append_below_the_commit_index_is_accepted_from_the_commit_index_on(cluster: Cluster) -> None:
    node = cluster.restart_with(2, chain([1, 1, 1]), term=1, commit=2)
    node.step(AppendRequest(2, 1, 1, 0, 0, 0, 4, tuple(chain([1, 1, 1, 1]))), 0)
    assert node.last_index == 4
    assert node.commit == 4
    node.step(AppendRequest(2, 1, 1, 0, 0, 0, 1, ()), 0)
    cluster.settle(only=lambda message: False)
    assert cluster.of(AppendResponse)[-1].index == 4


def test_a_gap_is_refused(cluster: Cluster) -> None:
    node = cluster.restart_with(2, chain([1, 1]), term=1)
    node.step(AppendRequest(2, 1, 1, 5, 1, -1, 0, ()), 0)
    assert node.ready().messages == (AppendResponse(1, 2, 1, 5, True, 2, 1),)


# -- the chain of crcs ---------------------------------------------------------------------------------------


def test_equal_terms_with_other_bytes_halt_the_replica(cluster: Cluster) -> None:
    node = cluster.restart_with(2, chain([1, 1]), term=1)
    with pytest.raises(LogDiverged, match="entry 2 of term 1"):
        node.step(AppendRequest(2, 1, 1, 2, 1, 12345, 0, ()), 0)


def test_a_known_entry_with_different_bytes_halts_the_replica(cluster: Cluster) -> None:
    node = cluster.restart_with(2, chain([1, 1]), term=1)
    other = chain([1, 1], size=20)
    with pytest.raises(LogDiverged, match="entry 1 of term 1"):
        node.step(AppendRequest(2, 1, 1, 0, 0, 0, 0, tuple(other)), 0)


def test_an_entry_that_does_not_follow_halts_the_replica(cluster: Cluster) -> None:
    node = cluster.restart_with(2, chain([1]), term=1)
    stranger = chain([1], first=2, prev_crc=99)
    with pytest.raises(LogDiverged, match="entry 2 of term 1 follows crc"):
        node.step(AppendRequest(2, 1, 1, 1, 1, -1, 0, tuple(stranger)), 0)


# -- windows and limits --------------------------------------------------------------------------------------


def streaming(**settings: Any) -> Cluster:
    """Return an idle group whose leader 1 has all followers in the REPLICATE state."""
    cluster = Cluster(3, **settings)
    cluster.elect(1)
    assert all(progress.state is ProgressState.REPLICATE for progress in cluster.nodes[1].progress.values())
    cluster.sent.clear()
    return cluster


def test_many_proposals_between_two_readies_are_one_append_and_one_message_each() -> None:
    cluster = streaming()
    cluster.propose(1, *[b"x"] * 50)
    ready = cluster.nodes[1].ready()
    assert ready.append is not None
    assert len(ready.append.entries) == 50
    assert [(message.to, len(message.entries)) for message in ready.messages] == [(2, 50), (3, 50)]


def test_append_bytes_max_splits_messages_and_a_single_large_entry_is_still_sent() -> None:
    frame = FRAME_HEADER_BYTES + 100
    cluster = streaming(append_bytes_max=3 * frame)
    cluster.propose(1, *[bytes(100)] * 7, bytes(5000))
    sizes = [len(message.entries) for message in cluster.nodes[1].ready().messages if message.to == 2]
    assert sizes == [3, 3, 1, 1]


def test_the_window_holds_messages_back_and_acknowledgements_open_it() -> None:
    cluster = streaming(inflight_messages_max=2)
    leader = cluster.nodes[1]
    for _ in range(5):
        cluster.propose(1, b"x")
        cluster.settle(only=no_answers)
    assert len(cluster.of(AppendRequest, to=2)) == 2
    assert leader.progress[2].inflight_messages == 2
    leader.step(AppendResponse(1, 2, 1, 2), cluster.now)
    cluster.settle(only=no_answers)
    sent = cluster.of(AppendRequest, to=2)
    assert [entry.index for entry in sent[2].entries] == [4, 5, 6], (
        "the entries that were held back should be sent in one message"
    )


def test_the_byte_window_is_exceeded_only_by_a_single_entry() -> None:
    frame = FRAME_HEADER_BYTES + 100
    cluster = streaming(inflight_bytes_max=2 * frame + 10)
    leader = cluster.nodes[1]
    cluster.propose(1, *[bytes(100)] * 5)
    cluster.settle(only=no_answers)
    assert leader.progress[2].inflight_bytes == 2 * frame
    cluster.settle()
    leader.step(AppendResponse(1, 2, 1, 3), cluster.now)
    cluster.settle()
    cluster.advance(300)
    assert leader.commit == 6
    cluster.propose(1, b"", bytes(1000))
    cluster.settle(only=no_answers)
    assert leader.progress[2].inflight_messages == 1, (
        "the oversized entry should wait until the window is empty"
    )
    cluster.advance(400)
    assert leader.commit == 8


def test_proposals_above_the_uncommitted_limit_are_busy_but_one_entry_always_fits() -> None:
    cluster = streaming(uncommitted_bytes_max=1000)
    leader = cluster.nodes[1]
    cluster.propose(1, bytes(5000))
    last = (leader.last_index, leader.last_crc)
    with pytest.raises(Busy, match="limit of 1000"):
        cluster.propose(1, b"")
    assert (leader.last_index, leader.last_crc) == last, "a rejected proposal should not change the log"
    cluster.settle()
    cluster.propose(1, bytes(500))
    with pytest.raises(Busy):
        cluster.propose(1, bytes(500))
    cluster.propose(1, bytes(100))
    cluster.settle()
    assert leader.commit == leader.last_index == 4


def test_a_new_leader_counts_inherited_entries_as_uncommitted() -> None:
    cluster = with_logs([1] * 10, {2: [], 3: []}, term=1, uncommitted_bytes_max=400)
    cluster.nodes[1].campaign(0)
    cluster.settle(only=no_answers)
    assert cluster.nodes[1].role is Role.LEADER
    with pytest.raises(Busy):
        cluster.propose(1, b"")


def test_only_leaders_take_proposals(cluster: Cluster) -> None:
    """The error names no leader, because clients would mistake the leader's replica id for a broker id."""
    with pytest.raises(NotLeader):
        cluster.propose(2, b"x")
    cluster.elect(1)
    with pytest.raises(NotLeader) as caught:
        cluster.propose(2, b"x")
    assert (caught.value.leader, caught.value.term) == (None, 1)


def test_log_time_never_goes_backwards(cluster: Cluster) -> None:
    node = cluster.elect(1)
    times = [node.propose(FrameKind.BATCH, b"", at).leader_time_ms for at in (500, 400, 600)]
    assert times == [500, 500, 600]
    assert node.last_leader_time_ms == 600
    cluster.settle()
    cluster.advance(50)
    node.step_down(cluster.now)
    cluster.nodes[3].peer_lost(1, cluster.now)
    assert cluster.elect(2).last_leader_time_ms == 650, (
        "the no-op's time should include the 50 ms since the last entry"
    )


# -- announcing commits --------------------------------------------------------------------------------------


def test_a_commit_is_announced_immediately_in_one_small_message_without_a_response() -> None:
    cluster = streaming()
    cluster.propose(1, b"x")
    cluster.settle()
    assert [cluster.nodes[replica].applied for replica in (1, 2, 3)] == [2, 2, 2]
    for follower in (2, 3):
        assert [len(message.entries) for message in cluster.of(AppendRequest, to=follower)] == [1, 0]
        assert len(cluster.of(AppendResponse, sender=follower)) == 1


def test_a_commit_is_piggybacked_on_entries() -> None:
    cluster = streaming()
    cluster.propose(1, b"x")
    cluster.settle(only=no_answers)
    cluster.propose(1, b"y")
    leader = cluster.nodes[1]
    leader.step(AppendResponse(1, 2, 1, 2), cluster.now)
    sent = [message for message in leader.ready().messages if message.to == 2]
    assert [(message.commit, len(message.entries)) for message in sent] == [(2, 1)]


def test_a_heartbeat_never_carries_a_commit_index_beyond_the_followers_log() -> None:
    cluster = streaming()
    cluster.isolate(3)
    cluster.propose(1, b"x")
    cluster.settle()
    assert cluster.nodes[1].commit == 2
    cluster.sent.clear()
    cluster.advance(100)
    assert {message.commit for message in cluster.of(Heartbeat, to=2)} == {2}
    assert {message.commit for message in cluster.of(Heartbeat, to=3)} == {1}


def test_the_next_heartbeat_replaces_a_lost_commit_message() -> None:
    cluster = streaming()
    cluster.propose(1, b"x")
    cluster.settle(only=lambda message: not (isinstance(message, AppendRequest) and not message.entries))
    assert cluster.nodes[2].commit == 1
    cluster.advance(100)
    assert cluster.nodes[2].commit == 2


def test_a_restarted_follower_learns_the_commit_without_new_entries() -> None:
    cluster = streaming()
    cluster.propose(1, b"x")
    cluster.settle()
    cluster.crash(2)
    cluster.start(2)
    assert cluster.nodes[2].commit < 2
    cluster.advance(200)
    assert cluster.nodes[2].applied == 2


# -- lost messages and connections ---------------------------------------------------------------------------


def test_lost_entries_are_noticed_and_sent_again() -> None:
    cluster = streaming()
    cluster.propose(1, b"x")
    cluster.settle(only=lambda message: not isinstance(message, AppendRequest))
    assert cluster.nodes[1].commit == 1
    cluster.advance(350)
    assert [node.applied for node in cluster.nodes.values()] == [2, 2, 2]


def test_lost_acknowledgements_are_asked_for_again_without_sending_the_entries_twice() -> None:
    cluster = streaming()
    cluster.propose(1, b"x")
    cluster.settle(only=lambda message: not isinstance(message, AppendResponse))
    cluster.advance(350)
    assert cluster.nodes[1].commit == 2
    assert len([message for message in cluster.of(AppendRequest, to=2) if message.entries]) == 1


def test_a_slow_disk_is_not_mistaken_for_message_loss() -> None:
    cluster = streaming()
    cluster.propose(1, b"x")
    cluster.advance(600, sync=False)
    assert cluster.nodes[1].progress[2].state is ProgressState.REPLICATE
    assert not cluster.of(AppendResponse, rejected=True)
    cluster.settle()
    assert cluster.nodes[1].commit == 2
    assert len([message for message in cluster.of(AppendRequest, to=2) if message.entries]) == 1


def test_a_lost_probe_is_repeated_by_the_next_heartbeat_response(cluster: Cluster) -> None:
    cluster.nodes[1].campaign(0)
    cluster.settle(only=lambda message: not isinstance(message, AppendRequest))
    assert cluster.nodes[1].progress[2].paused
    assert len(cluster.of(AppendRequest, to=2)) == 1
    cluster.advance(100)
    assert cluster.nodes[1].serving


def test_a_lost_connection_stops_sending_and_a_restored_one_probes_immediately() -> None:
    cluster = streaming()
    leader = cluster.nodes[1]
    cluster.isolate(2)
    cluster.propose(1, b"x")
    cluster.settle()
    leader.peer_lost(2, cluster.now)
    cluster.propose(1, b"y")
    cluster.settle()
    assert len(cluster.of(AppendRequest, to=2)) <= 2, "nothing should be sent after the connection is lost"
    assert leader.progress[2].state is ProgressState.PROBE
    cluster.heal()
    leader.peer_restored(2, cluster.now)
    cluster.settle()
    assert cluster.nodes[2].applied == 3, "the follower should catch up without waiting for a heartbeat"
    leader.peer_lost(77, cluster.now)
    leader.peer_restored(77, cluster.now)
    cluster.nodes[2].peer_restored(1, cluster.now)


@pytest.mark.parametrize("is_restored", [False, True])
def test_a_follower_that_missed_the_election_gets_only_the_entries_that_it_lacks(is_restored: bool) -> None:
    cluster = streaming()
    cluster.propose(1, *[b"x"] * 5)
    cluster.settle()
    cluster.isolate(3)
    cluster.nodes[1].transfer_leadership(2, cluster.now)
    cluster.settle()
    cluster.nodes[2].evict(6)
    cluster.nodes[2].peer_lost(3, cluster.now)
    cluster.heal()
    cluster.sent.clear()
    if is_restored:
        cluster.nodes[2].peer_restored(3, cluster.now)
    cluster.advance(300)
    assert {entry.index for each in cluster.of(AppendRequest, to=3) for entry in each.entries} == {7}
    assert cluster.nodes[3].applied == 7


def test_a_response_proves_that_the_connection_is_back() -> None:
    cluster = streaming()
    cluster.nodes[1].peer_lost(2, cluster.now)
    cluster.propose(1, b"x")
    cluster.settle()
    assert cluster.nodes[2].last_index == 1
    cluster.advance(100)
    assert cluster.nodes[2].applied == 2


def test_a_response_that_arrives_after_its_connection_was_lost_does_not_stall_replication() -> None:
    """The late response moves the follower from PROBE to REPLICATE while it is disconnected. The leader must
    later send the pending entry without waiting for another proposal.
    """
    cluster = streaming()
    leader = cluster.nodes[1]
    leader.peer_lost(2, cluster.now)
    cluster.propose(1, b"x")
    leader.step(AppendResponse(1, 2, leader.term, 1), cluster.now)
    cluster.settle()
    assert leader.progress[2].state is ProgressState.REPLICATE
    assert cluster.nodes[2].last_index == 1
    cluster.advance(100)
    assert cluster.nodes[2].applied == 2


def test_a_follower_that_lost_acknowledged_entries_no_longer_counts() -> None:
    cluster = streaming()
    cluster.propose(1, b"x", b"y")
    cluster.settle()
    leader = cluster.nodes[1]
    # Simulate a power failure with flush=interval.
    cluster.disks[3] = MemoryDisk(cluster.conf, HardState(1, 1, 0))
    cluster.start(3)
    leader.peer_lost(3, cluster.now)
    leader.peer_restored(3, cluster.now, forgot=True)
    assert leader.progress[3].match == 0
    cluster.settle()
    assert cluster.nodes[3].applied == 3
    assert leader.progress[3].match == 3


def test_stale_and_unexpected_responses_are_ignored() -> None:
    cluster = streaming()
    leader = cluster.nodes[1]
    leader.step(AppendResponse(1, 42, 1, 1), cluster.now)
    leader.step(HeartbeatResponse(1, 42, 1), cluster.now)
    # This stale response rejects an index that the follower has since accepted.
    leader.step(AppendResponse(1, 2, 1, 1, True, 0, 0), cluster.now)
    assert leader.progress[2].state is ProgressState.REPLICATE
    leader.peer_lost(2, cluster.now)
    leader.progress[2].match = 1
    leader.step(AppendResponse(1, 2, 1, 0), cluster.now)  # This stale response does not belong to the probe.
    assert leader.progress[2].state is ProgressState.PROBE
    with pytest.raises(AssertionError, match="beyond the end of the log"):
        leader.step(AppendResponse(1, 2, 1, 99), cluster.now)


def test_a_commit_may_wait_for_the_next_entries_or_heartbeat() -> None:
    """With ``announce_commits=False``, the leader sends no extra message when its commit index advances."""
    cluster = Cluster(3, announce_commits=False)
    node = cluster.elect(1)
    cluster.advance(200)
    base = node.commit
    followers = [cluster.nodes[2], cluster.nodes[3]]
    assert [follower.commit for follower in followers] == [base, base], (
        "the followers should learn the commit index from a heartbeat"
    )
    cluster.sent.clear()
    cluster.propose(1, b"a")
    cluster.settle()
    assert node.commit == base + 1
    assert len(cluster.of(AppendRequest)) == 2, "the leader should send only one append to each follower"
    assert [follower.commit for follower in followers] == [base, base]
    cluster.propose(1, b"b")
    cluster.settle()
    assert [follower.commit for follower in followers] == [base + 1, base + 1], (
        "the followers should learn the commit index from the next append"
    )
    cluster.advance(200)
    assert [follower.commit for follower in followers] == [base + 2, base + 2]


def test_an_up_to_date_amnesiac_gets_the_commit_index_on_request() -> None:
    cluster = streaming()
    leader = cluster.nodes[1]
    leader.step(HeartbeatResponse(1, 2, 1, 0, 1, amnesiac=True), cluster.now)
    assert leader.ready().messages == (AppendRequest(2, 1, 1, 1, 1, leader.last_crc, 1),)
    leader.step(HeartbeatResponse(1, 2, 1, 0, 1), cluster.now)
    assert not leader.has_ready()


def test_the_end_of_a_term_in_the_log_is_found(cluster: Cluster) -> None:
    node = cluster.restart_with(2, chain([1, 1, 3, 3, 5]), term=5)
    assert [node.last_index_of(term) for term in range(7)] == [0, 2, 2, 4, 4, 5, 5]


def test_a_configuration_cannot_be_proposed_as_an_ordinary_entry():
    cluster = Cluster(3)
    leader = cluster.elect(1)
    last_index = leader.last_index
    with pytest.raises(AssertionError, match="propose_conf"):
        leader.propose(FrameKind.CONF, b"", cluster.now)
    assert leader.last_index == last_index
