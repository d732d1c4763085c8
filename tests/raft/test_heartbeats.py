"""A leader sends no heartbeats to followers that are acknowledging entries, unless a read is waiting."""

from raftlog.raft.types import Heartbeat
from raftlog.record.frame import FrameKind
from tests.raft.raft_cluster import Cluster

HEARTBEAT_MS = 100


def led_cluster():
    cluster = Cluster(3, announce_commits=False, heartbeat_ms=HEARTBEAT_MS)
    cluster.elect(1)
    return cluster


def run(cluster, duration_ms, *, writes, alive=(2, 3)):
    """Tick the leader every 20 ms, and return the followers to which it has sent a heartbeat meanwhile."""
    leader, before = cluster.nodes[1], len(cluster.of(Heartbeat, sender=1))
    for _ in range(duration_ms // 20):
        cluster.now += 20
        leader.tick(cluster.now, lambda member: cluster.now if member in alive else 0, lambda _: cluster.now)
        if writes:
            leader.propose(FrameKind.COMMAND, b"x", cluster.now)
        cluster.settle()
    return {each.to for each in cluster.of(Heartbeat, sender=1)[before:]}


def test_followers_that_acknowledge_entries_get_no_heartbeats():
    assert run(led_cluster(), 3000, writes=True) == set()


def test_followers_learn_of_the_last_commit_within_two_intervals():
    cluster = led_cluster()
    run(cluster, 440, writes=True)
    assert cluster.nodes[2].commit < cluster.nodes[1].commit
    assert run(cluster, 2 * HEARTBEAT_MS, writes=False) == {2, 3}
    assert {node.commit for node in cluster.nodes.values()} == {cluster.nodes[1].last_index}


def test_a_follower_that_stops_acknowledging_gets_heartbeats():
    cluster = led_cluster()
    run(cluster, 440, writes=True)
    cluster.cut_links.add((3, 1))
    assert run(cluster, 2 * HEARTBEAT_MS, writes=True) == {3}


def test_a_follower_whose_broker_is_silent_gets_heartbeats():
    assert run(led_cluster(), 440, writes=True, alive=(2,)) == {3}


def test_a_read_whose_heartbeats_were_lost_is_confirmed_while_entries_flow():
    cluster = led_cluster()
    run(cluster, 440, writes=True)
    leader = cluster.nodes[1]
    cluster.read(1)
    assert {type(each) for each in leader.ready().messages} == {Heartbeat}  # They are not delivered.
    assert leader._node.reads.waiting
    run(cluster, 2 * HEARTBEAT_MS, writes=True)
    assert not leader._node.reads.waiting
