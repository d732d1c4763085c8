"""Logs that start after a snapshot: dropping a prefix, followers that need a snapshot, and installing it."""

import pytest

from raftlog.raft.progress import ProgressState
from raftlog.raft.types import (
    AppendRequest,
    AppendResponse,
    ConfState,
    HeartbeatResponse,
    InstallSnapshot,
    InstallSnapshotResponse,
    Snapshot,
)
from tests.raft.raft_cluster import Cluster, chain


def behind() -> Cluster:
    """Return a group in which leader 1 and follower 2 have dropped ten entries, and follower 3 has only the
    first.
    """
    cluster = Cluster(3)
    cluster.elect(1)
    cluster.isolate(3)
    for _ in range(9):
        cluster.propose(1, b"x")
        cluster.settle()
    for replica in (1, 2):
        cluster.drop_prefix(replica, 10)
    cluster.propose(1, b"y")
    cluster.settle()
    cluster.sent.clear()
    return cluster


def test_a_snapshot_is_requested_for_a_follower_that_is_too_far_behind() -> None:
    cluster = behind()
    cluster.heal()
    cluster.advance(500, snapshots=False)
    assert cluster.snapshots_wanted == [(1, 3)]
    assert cluster.nodes[1].progress[3].state is ProgressState.SNAPSHOT
    sent = len(cluster.of(AppendRequest, to=3))
    cluster.propose(1, b"z")
    cluster.advance(1000, snapshots=False)
    assert len(cluster.of(AppendRequest, to=3)) == sent, (
        "no appends should be sent while a snapshot is pending"
    )
    assert cluster.snapshots_wanted == [(1, 3)], "the snapshot should be requested only once"
    cluster.settle()
    assert cluster.nodes[3].applied == 12
    assert cluster.nodes[3].first_index == 11
    assert cluster.nodes[1].progress[3].state is ProgressState.REPLICATE


def test_a_snapshot_that_fails_is_asked_for_again() -> None:
    cluster = behind()
    cluster.heal()
    cluster.advance(500, snapshots=False)
    cluster.serve_snapshot(fail=True)
    cluster.settle(snapshots=False)
    assert cluster.snapshots_wanted == []
    cluster.advance(100, snapshots=False)
    assert cluster.snapshots_wanted == [(1, 3)]
    for call in (cluster.nodes[1].on_snapshot_failed, lambda to: cluster.nodes[1].on_snapshot_sent(to, 3)):
        call(2)
        call(42)
    assert cluster.nodes[1].progress[2].state is ProgressState.REPLICATE


def test_a_snapshot_whose_acknowledgement_is_lost_still_ends() -> None:
    cluster = behind()
    cluster.heal()
    cluster.advance(500, snapshots=False)
    cluster.serve_snapshot()
    cluster.settle(only=lambda message: not isinstance(message, AppendResponse))
    cluster.advance(300)
    assert cluster.nodes[3].applied == 11


def test_a_snapshot_interrupted_by_a_lost_connection_is_resent_on_reconnect() -> None:
    cluster = behind()
    cluster.heal()
    cluster.advance(500, snapshots=False)
    assert cluster.snapshots_wanted == [(1, 3)]
    leader = cluster.nodes[1]
    leader.peer_lost(3, cluster.now)
    assert leader.progress[3].state is ProgressState.SNAPSHOT, (
        "the transfer should stay pending until the host ends it"
    )
    leader.peer_restored(3, cluster.now)
    cluster.settle(snapshots=False)
    assert cluster.snapshots_wanted == [(1, 3), (1, 3)]
    cluster.settle()
    assert cluster.nodes[3].applied == leader.commit


def test_an_acknowledgement_ends_a_snapshot_transfer_without_the_hosts_report() -> None:
    cluster = behind()
    cluster.heal()
    cluster.advance(500, snapshots=False)
    leader = cluster.nodes[1]
    leader.step(AppendResponse(1, 3, 1, 5), cluster.now)
    assert leader.progress[3].state is ProgressState.SNAPSHOT, (
        "an acknowledgement below the snapshot's index should not end the transfer"
    )
    leader.step(AppendResponse(1, 3, 1, 10), cluster.now)
    assert leader.progress[3].state is ProgressState.REPLICATE


def test_a_replica_restarts_from_snapshot_and_log() -> None:
    cluster = behind()
    cluster.crash(2)
    node = cluster.start(2)
    assert (node.first_index, node.last_index, node.applied) == (11, 11, 10)
    cluster.advance(500)
    assert node.applied == 11


def test_installing_a_snapshot_replaces_the_log_and_configuration() -> None:
    cluster = Cluster(3)
    node = cluster.restart_with(3, chain([1, 1, 1]), term=1)
    four = ConfState((1, 2, 3, 4))
    snapshot = Snapshot(9, 2, 1234, four)
    node.step(InstallSnapshot(3, 1, 2, snapshot), 0)
    assert node.leader == 1
    append = node.ready().append
    assert append is not None, "the node should write the new term 2"
    assert node.restore(snapshot, 0, leader_time_ms=5000)
    assert (node.first_index, node.last_index, node.commit, node.applied, node.durable_index) == (
        10,
        9,
        9,
        9,
        9,
    )
    assert (node.conf, node.last_crc, node.last_leader_time_ms) == (four, 1234, 5000)
    assert node.conf_at(9) == four
    assert node.ready().messages == (), "the node should not respond before term 2 is durable"
    node.on_durable(append.sequence)
    assert node.ready().messages == (AppendResponse(1, 3, 2, 9),)
    entry = chain([2], first=10, prev_crc=1234)
    node.step(AppendRequest(3, 1, 2, 9, 2, 1234, 0, tuple(entry)), 0)
    assert node.last_index == 10


def test_a_snapshot_that_the_log_already_contains_only_advances_the_commit_index() -> None:
    cluster = Cluster(3)
    log = chain([1, 1, 1])
    node = cluster.restart_with(3, log, term=1)
    node.step(InstallSnapshot(3, 1, 1, Snapshot(2, 1, log[1].crc, cluster.conf)), 0)
    assert not node.restore(Snapshot(2, 1, log[1].crc, cluster.conf), 0)
    assert (node.last_index, node.commit, node.applied) == (3, 2, 0)
    cluster.settle()
    assert node.applied == 2
    assert not node.restore(Snapshot(1, 1, log[0].crc, cluster.conf), 0), (
        "a snapshot below the commit index should be ignored"
    )
    assert node.commit == 2
    cluster.settle()
    assert cluster.of(AppendResponse)[-1].index == 2


def test_a_leader_does_not_install_a_snapshot() -> None:
    cluster = Cluster(3)
    node = cluster.elect(1)
    with pytest.raises(AssertionError):
        node.restore(Snapshot(9, 1, 1, cluster.conf), 0)


def test_a_dropped_prefix_under_a_streaming_follower_leads_to_a_snapshot() -> None:
    cluster = Cluster(3)
    cluster.elect(1)
    cluster.isolate(3)
    for _ in range(30):  # This is more than fits in the window of replica 3.
        cluster.propose(1, b"x")
        cluster.settle()
    leader = cluster.nodes[1]
    assert leader.progress[3].state is ProgressState.REPLICATE
    cluster.drop_prefix(1)
    for _ in range(2):
        leader.step(HeartbeatResponse(1, 3, 1, 0, 1), cluster.now)
    cluster.settle(snapshots=False)
    assert cluster.snapshots_wanted == [(1, 3)]


def test_responses_to_snapshot_chunks_count_as_follower_activity() -> None:
    cluster = behind()
    leader = cluster.nodes[1]
    cluster.isolate(1)
    for _ in range(30):
        cluster.advance(100)
        leader.step(InstallSnapshotResponse(1, 3, 1, 10, 5), cluster.now)
        leader.step(InstallSnapshotResponse(1, 42, 1, 10, 5), cluster.now)
    assert leader.role.value == "leader"


def test_only_what_is_durable_and_applied_is_dropped() -> None:
    cluster = behind()
    node = cluster.nodes[1]
    with pytest.raises(AssertionError):
        node.on_prefix_dropped(node.durable_index + 2, 0)
    node.on_prefix_dropped(5, 0)  # This prefix was already dropped, so the call has no effect.
    assert node.first_index == 11
