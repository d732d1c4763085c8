"""Appends entries to a leader's log: proposals, configuration changes, and the leader's own entries."""

from collections.abc import Iterable

from raftlog.errors import Busy, NotLeader
from raftlog.raft.confchange import enter
from raftlog.raft.confstack import encode_conf
from raftlog.raft.node import Node
from raftlog.raft.progress import Progress
from raftlog.raft.quorum import is_voter
from raftlog.raft.types import LEADER, Entry
from raftlog.record.frame import CONF, FRAME_HEADER_BYTES, Buffer


def require_leader(node: Node) -> None:
    """Raise NotLeader unless ``node`` is the leader.

    The error does not name a leader, because clients expect a broker id and the core knows only replica ids.
    """
    if node.role is not LEADER:
        raise NotLeader(
            f"replica {node.id} is not the leader in term {node.term}", leader=None, term=node.term
        )


def propose(node: Node, kind: int, payload: Buffer, leader_time_ms: int, head: bytes = b"") -> Entry:
    """Append one entry as leader (see RawNode.propose)."""
    if node.role is not LEADER or kind == CONF:
        require_leader(node)
        raise AssertionError("configuration changes must use propose_conf")
    if node.transfer_to:
        raise Busy(f"leadership is being transferred to replica {node.transfer_to}")
    size = FRAME_HEADER_BYTES + len(head) + len(payload)
    limit = node.config.uncommitted_bytes_max
    if node.uncommitted_bytes and node.uncommitted_bytes + size > limit:
        raise Busy(
            f"cannot append {size} bytes now: together with the leader's {node.uncommitted_bytes} "
            f"uncommitted bytes, they would exceed the limit of {limit}; retry when the followers have "
            "caught up"
        )
    return append_entry(node, kind, payload, leader_time_ms, head)


def propose_conf(
    node: Node, voters: Iterable[int], learners: Iterable[int], leader_time_ms: int, version: int
) -> Entry:
    """Begin a configuration change (see RawNode.propose_conf).

    Only one change may be in progress, and none may begin before this term's no-op is committed. Otherwise
    two leaders could each commit a change that the other does not know about, with majorities that do not
    overlap (the bug in the thesis' single-server change, raft-dev, July 2015).
    """
    require_leader(node)
    if node.transfer_to:
        raise Busy(f"leadership is being transferred to replica {node.transfer_to}")
    if node.log.commit < node.term_start:
        raise Busy(
            "cannot change the Raft configuration: this leader has not committed an entry in its term yet"
        )
    if not node.conf_settled:
        raise Busy("a configuration change is already in progress")
    conf = enter(node.confs.current, voters, learners, version)
    return append_entry(node, CONF, encode_conf(conf), leader_time_ms)


def append_entry(node: Node, kind: int, payload: Buffer, leader_time_ms: int, head: bytes = b"") -> Entry:
    """Encode an entry and append it. Its leader time is raised to that of the previous entry if necessary."""
    if node.quiet:
        node.wake()
    log = node.log
    if leader_time_ms < log.last_leader_time_ms:
        leader_time_ms = log.last_leader_time_ms
    entry = Entry.create(log.last_crc, kind, node.term, log.last_index + 1, leader_time_ms, payload, head)
    if node.append((entry,)):
        track_members(node)
    node.uncommitted_bytes += len(entry.frame)
    node.replication_due = True
    return entry


def track_members(node: Node) -> None:
    """Make ``progress`` contain exactly the other members of the current configuration."""
    members = node.confs.current.members - {node.id}
    for gone in [replica for replica in node.progress if replica not in members]:
        del node.progress[gone]
    for replica in sorted(members - node.progress.keys()):
        node.progress[replica] = Progress(replica, node.log.last_index + 1, node.now_ms)
    if not is_voter(node.confs.current, node.transfer_to):
        node.transfer_to = 0  # The target is about to stop being a voter, so the transfer is pointless.
    node.replication_due = True
