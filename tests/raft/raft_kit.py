"""A helper that builds a Raft group in which only two voters have a committed entry."""

from raftlog.raft.raw_node import RawNode
from tests.raft.raft_cluster import Cluster


def committed_by_two(cluster: Cluster) -> RawNode:
    """Commit three entries on leader 1 and follower 2 while replica 3 is isolated. Return the leader."""
    leader = cluster.elect(1)
    cluster.isolate(3)
    cluster.propose(1, b"a", b"b", b"c")
    cluster.settle()
    assert leader.commit == 4
    assert cluster.nodes[3].last_index == 1
    return leader
