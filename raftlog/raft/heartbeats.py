"""A leader's heartbeats, and the linearizable reads that rely on them (ReadIndex, thesis section 6.4).

A leader may serve a read without a log entry if a quorum confirms, after the read arrived, that it is still
the leader. The read must wait until the commit index at the time of its arrival is applied. Once an entry of
this term is committed, that index covers everything that was ever acknowledged.

Reads that arrive between two Readys share one *round*: a heartbeat to all voters that carries the round
number, which their responses echo. A response to round n confirms all rounds up to n, so a quorum confirms
rounds in the same way as log indexes.
"""

from collections.abc import Callable

from raftlog.raft.node import Node
from raftlog.raft.progress import REPLICATE, Progress
from raftlog.raft.quorum import VoteResult, quorum_index, vote_result, voter_ids
from raftlog.raft.types import Heartbeat, ReadIndexRequest, ReadIndexResponse


def has_quorum(node: Node) -> bool:
    """Return whether a quorum responded within the last election timeout (CheckQuorum, thesis section
    6.2).
    """
    since = node.now_ms - node.config.election_timeout_ms
    active = {replica: progress.heard_ms >= since for replica, progress in node.progress.items()}
    active[node.id] = True
    return vote_result(node.confs.current, active) is VoteResult.WON


def _other_voters(node: Node) -> list[Progress]:
    """Return the progress of the other voters. Learners are skipped: they confirm nothing, and there may be
    hundreds of them.
    """
    return [node.progress[voter] for voter in voter_ids(node.confs.current) if voter != node.id]


def send_due(node: Node, heard_ms: Callable[[int], int], answered_ms: Callable[[int], int]) -> int:
    """Send a heartbeat to every follower that needs one.

    Brokers exchange their own heartbeats, and a follower does not campaign while it hears from its leader's
    broker. A follower that is up to date then needs only one Raft heartbeat per half election timeout. A
    follower that is behind gets them at the normal interval, unless it has just acknowledged entries. No
    follower is sent a heartbeat before its broker has processed the previous one. For ``heard_ms`` and
    ``answered_ms``, see :func:`raftlog.raft.election.on_deadline`.

    Returns:
        The time of the next check.
    """
    log = node.log
    timeout = node.config.election_timeout_ms
    soon_ms = node.now_ms + node.config.heartbeat_ms
    next_ms = soon_ms if node.transfer_to or not node.progress else node.now_ms + timeout

    for progress in node.progress.values():
        # Heartbeats may be skipped only while the follower's broker is known to be alive.
        if heard_ms(progress.id) > node.alive_since_ms:
            # The follower's broker has not processed the previous heartbeat yet.
            if (
                progress.unanswered_heartbeat_ms
                and answered_ms(progress.id) < progress.unanswered_heartbeat_ms
            ):
                next_ms = min(next_ms, soon_ms)
                continue

            # Skip the heartbeat if the follower has just acknowledged entries, because the next append will
            # carry the commit index anyway. Do not skip it while a read is waiting, because reads need
            # heartbeat responses to confirm that this node is still the leader.
            has_acknowledged = node.now_ms < progress.acknowledged_ms + node.config.heartbeat_ms
            if has_acknowledged and progress.state is REPLICATE and not node.reads.waiting:
                next_ms = min(next_ms, soon_ms)
                continue

            is_caught_up = (
                progress.state is REPLICATE and progress.match == log.last_index and progress.connected
            )
            knows_commit = (
                is_caught_up and progress.commit_sent >= log.commit and not progress.unanswered_heartbeat_ms
            )
            if knows_commit and node.now_ms - progress.last_heartbeat_ms < timeout // 2:
                next_ms = min(next_ms, progress.last_heartbeat_ms + timeout // 2)
                continue

        _send(node, progress)
        next_ms = min(next_ms, soon_ms)
    return next_ms


def _send(node: Node, progress: Progress) -> None:
    """Send a heartbeat with the commit index, limited to the entries that the follower is known to have."""
    known = min(progress.match, node.log.commit)
    node.messages.append(Heartbeat(progress.id, node.id, node.term, known, node.reads.round))
    progress.unanswered_heartbeat_ms = progress.last_heartbeat_ms = node.now_ms
    if known > progress.commit_sent:
        progress.commit_sent = known


def read(node: Node, replica: int, context: int) -> None:
    """Queue a linearizable read on this leader. ``replica`` is the requester: the leader itself or a
    follower.
    """
    node.wake()
    node.reads.arrived.append((replica, context))
    node.replication_due = True


def start_round(node: Node) -> None:
    """Start a heartbeat round that confirms the queued reads, once an entry of this term is committed."""
    reads = node.reads
    if node.log.commit < node.term_start:
        return
    reads.round += 1
    for replica, context in reads.arrived:
        reads.waiting.append((reads.round, node.log.commit, replica, context))
    reads.arrived.clear()
    for progress in _other_voters(node):
        _send(node, progress)
    _confirm(node)


def on_response(node: Node, progress: Progress, context: int) -> None:
    """Record that a follower has responded to the heartbeat of read round ``context``."""
    if context > progress.read_round:
        progress.read_round = context
        if node.reads.waiting:
            _confirm(node)


def _confirm(node: Node) -> None:
    reads = node.reads
    rounds = {progress.id: progress.read_round for progress in _other_voters(node)}
    rounds[node.id] = reads.round
    reads.confirmed = quorum_index(node.confs.current, rounds)
    while reads.waiting and reads.waiting[0][0] <= reads.confirmed:
        _, index, replica, context = reads.waiting.popleft()
        if replica == node.id:
            node.reads_done.append((context, index))
        else:
            node.messages.append(ReadIndexResponse(replica, node.id, node.term, context, index))


def forward_read(node: Node, context: int) -> None:
    """Forward a follower's read to the leader."""
    node.messages.append(ReadIndexRequest(node.leader, node.id, node.term, context))
