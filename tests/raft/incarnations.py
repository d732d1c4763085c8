"""Helpers that restart a replica without some of the entries that it had acknowledged, as happens after a
power failure or damage to its journal (WAL).
"""

import random
from dataclasses import replace

import msgspec

from raftlog.raft.config import RaftConfig
from raftlog.raft.raw_node import RawNode
from tests.raft.raft_cluster import Cluster


def power_cut(
    cluster: Cluster, replica: int, keep: int, *, amnesiac: bool = True, doubtful: bool = False
) -> RawNode:
    """Restart the replica with only the first ``keep`` entries of its log. Its term and vote are intact.

    Its peers lose their connections to it. Call ``reconnect`` to restore them.
    """
    disk = cluster.disks[replica]
    disk.pending.clear()
    del disk.entries[keep:]
    disk.hard_state = msgspec.structs.replace(disk.hard_state, commit=min(disk.hard_state.commit, keep))
    cluster.wire = type(cluster.wire)(m for m in cluster.wire if replica not in (m.to, m.sender))
    recovered = replace(disk.recovered(), amnesiac=amnesiac, is_doubtful=doubtful)
    config = RaftConfig(id=replica, **cluster.settings)
    node = cluster.nodes[replica] = RawNode(config, recovered, random.Random(replica), cluster.now)
    cluster.committed[replica] = []
    cluster.down.discard(replica)
    for other, peer in cluster.nodes.items():
        if other != replica:
            peer.peer_lost(replica, cluster.now)
    return node


def reconnect(cluster: Cluster, replica: int) -> None:
    """Notify the reachable peers that they are connected to a new incarnation of the replica."""
    for other, peer in cluster.nodes.items():
        if other != replica and (other, replica) not in cluster.cut_links:
            peer.peer_restored(replica, cluster.now, forgot=True)
