"""Quiet groups: an idle group sends no messages and has no timers (*quiescence*, as in CockroachDB).

::

                 idle for quiet_after_ms, all up to date           the log equals the leader's
    leader  AWAKE ─────────────────────────────────▶ QUIET    follower AWAKE ───────────▶ QUIET
              ▲      last message: Heartbeat(quiet)     │        ▲     Heartbeat(quiet)       │
              └───── a proposal, a read, any message ───┘        └─ any message, RawNode.wake ┘

A quiet node has no deadline. Instead its host monitors the *brokers* of its members: each pair of brokers
exchanges one message per heartbeat interval, however many groups they share. The host wakes a quiet node
(``RawNode.wake``) when it has not heard from a broker that the group depends on for an election timeout, or
when that broker says that its replica is out of service. From then on the ordinary timers apply.

Why it is safe: being quiet changes no log, no term and no vote. It only delays campaigns and extends the
lease. A lease only delays votes, and no proof of safety uses it.

Why it is live: a quiet follower has a leader L that may have stepped down without its knowledge.

- L's host is dead, cut off or frozen: this host does not hear from it, and wakes the follower.
- L is out of service on a running host: that host says so, and this host wakes the follower.
- L is a follower now, in any term: then it is awake and has an election timer. When that expires, L asks for
  a (pre-)vote. The request wakes the follower, and ends L's lease because it comes from L (see
  ``RawNode.step``). L asks no learner, so that one asks L when its vote is wanted.
- Another node leads: to that leader this follower is not up to date, so the leader is awake and sends to it.
  If the leader's host is not connected to the follower's, it may rest until the host reports the connection
  (``RawNode.peer_restored``).

A message lost with a connection leads to one of these cases too, because the host learns that the connection
broke (``RawNode.peer_lost``). If the quiet heartbeat itself is lost, the follower's timer runs out and its
pre-vote wakes the leader.
"""

from __future__ import annotations

from collections.abc import Mapping

from raftlog.raft.node import Node
from raftlog.raft.progress import Progress, ProgressState
from raftlog.raft.quorum import VoteResult, vote_result
from raftlog.raft.types import Heartbeat, HeartbeatResponse, Message, Role


def quiesce_if_idle(node: Node) -> bool:
    """On a leader whose heartbeats are due: if the group was idle for long enough and every member is up to
    date, send the last heartbeat and become quiet. Returns whether it did."""
    seen = (node.log.last_index, node.reads.round)
    if seen != node.idle_seen:
        node.idle_seen = seen
        node.idle_since_ms = node.now_ms
    quiet_after_ms = node.config.quiet_after_ms
    if (
        not quiet_after_ms
        or node.now_ms - node.idle_since_ms < quiet_after_ms
        or not _is_group_up_to_date(node)
    ):
        return False
    last = node.log.last_index
    for progress in node.progress.values():
        if progress.connected:
            node.messages.append(Heartbeat(progress.id, node.id, node.term, last, node.reads.round, True))
            progress.commit_sent = last
    node.quiesce()
    return True


def _is_group_up_to_date(node: Node) -> bool:
    """Whether nothing is pending, and all members that can be reached hold the whole log, as far as this
    leader knows. Nothing can be done for the others until the host says that they are back."""
    log, reads = node.log, node.reads
    connected = {replica: progress.connected for replica, progress in node.progress.items()}
    connected[node.id] = True
    return (
        log.commit == log.last_index == log.applied
        and node.durability.is_idle
        and not node.confs.current.is_joint
        and not node.transfer_to
        and not node.replication_due
        and not reads.arrived
        and not reads.waiting
        and all(_is_up_to_date(node, each) for each in node.progress.values() if each.connected)
        and vote_result(node.confs.current, connected) is VoteResult.WON
    )


def _is_up_to_date(node: Node, progress: Progress) -> bool:
    """Whether this follower has the whole log and has answered the last heartbeat. An answer that is still on
    its way would wake the leader at once."""
    return (
        progress.state is ProgressState.REPLICATE
        and progress.match == node.log.last_index
        and not progress.asked_ms
    )


def quiesce_with_leader(node: Node, message: Heartbeat) -> bool:
    """On a follower, after a heartbeat: become quiet if it was the leader's last one and the logs are equal.
    Returns whether they are. Otherwise the follower answers, as it does any heartbeat, and that wakes the
    leader.

    Committed entries are the same everywhere, so equal indexes mean equal logs.
    """
    log = node.log
    if node.amnesiac or not message.quiet or not message.commit == log.commit == log.last_index:
        return False
    node.quiesce()
    return True


def is_no_news(node: Node, message: Message) -> bool:
    """Whether a message leaves a node at rest: the leader's last word, and answers to earlier heartbeats that
    come late, on a busy broker, and say what the leader knows."""
    if isinstance(message, Heartbeat):
        return message.quiet
    return (
        isinstance(message, HeartbeatResponse)
        and message.term == node.term
        and message.last_index == node.log.last_index
        and not message.amnesiac
    )


def wake(node: Node, heard_ms: Mapping[int, int]) -> None:
    """Wake a quiet node, given when the host last heard the brokers of its members; see RawNode.wake."""
    if node.quiet:
        node.wake()
    elif node.role is Role.LEADER:
        node.tick_soon()
        return
    elif node.asked_ms or node.awaited:
        node.arm_election()
    else:
        return
    if node.role is Role.LEADER:
        # For CheckQuorum, messages of the brokers count as answers of their quiet replicas.
        for replica, progress in node.progress.items():
            progress.heard_ms = min(node.now_ms, heard_ms.get(replica, node.now_ms))
    else:
        node.broker_heard_ms = heard_ms.get(node.leader or node.awaited, 0)
        # The timeout counts from the last message of the leader's broker, as if that had been a heartbeat of
        # this group.
        elapsed = node.now_ms - max(node.leader_heard_ms, node.broker_heard_ms)
        node.deadline_ms = max(node.now_ms, node.deadline_ms - elapsed)
