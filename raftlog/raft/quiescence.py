"""Quiescence, as in CockroachDB: an idle Raft group sends no messages and has no timers.

::

                 idle for quiet_after_ms, all up to date           the log equals the leader's
    leader  AWAKE ─────────────────────────────────▶ QUIET    follower AWAKE ───────────▶ QUIET
              ▲      last message: Heartbeat(quiet)     │        ▲     Heartbeat(quiet)       │
              └───── a proposal, a read, any message ───┘        └─ any message, RawNode.wake ┘

A quiesced (``quiet``) node has no deadline. Instead, its host monitors the *brokers* of the group's members:
each pair of brokers exchanges one message per heartbeat interval, however many groups they share. The host
wakes a quiesced node (``RawNode.wake``) when it has not heard for an election timeout from a broker that the
group depends on, or when that broker reports that its replica is out of service. From then on the normal
timers apply.

Safety: quiescing changes no log, term or vote. It only delays campaigns and extends the lease. A lease only
delays votes, and no safety proof relies on it.

Liveness: the leader L of a quiesced follower may have stepped down without the follower's knowledge. There
are four cases:

- L's host is dead, unreachable or frozen. The follower's host does not hear from it, and wakes the follower.
- L is out of service on a running host. That host reports this, and the follower's host wakes the follower.
- L is now a follower, in any term. It is then awake and has an election timer. When the timer expires, L
  requests a (pre-)vote. The request wakes the follower, and ends L's lease because it comes from L (see
  ``RawNode.step``). L does not ask learners, so a learner checks with L when its vote is requested.
- Another node is the leader. For that leader this follower is not up to date, so the leader stays awake and
  sends to it. If the leader's host is not connected to the follower's, the leader may stay quiesced until the
  host reports the connection (``RawNode.peer_restored``).

A message that is lost with a connection also leads to one of these cases, because the host learns that the
connection broke (``RawNode.peer_lost``). If the quiescing heartbeat itself is lost, the follower's timer
expires and its pre-vote wakes the leader.
"""

from collections.abc import Mapping

from raftlog.raft.node import Node
from raftlog.raft.progress import Progress, ProgressState
from raftlog.raft.quorum import VoteResult, vote_result
from raftlog.raft.types import Heartbeat, HeartbeatResponse, Message, Role


def quiesce_if_idle(node: Node) -> bool:
    """Quiesce this leader if the group has been idle for long enough and every member is up to date.

    This is called when heartbeats are due. The leader sends a final heartbeat before it quiesces. Returns
    True if it has quiesced.
    """
    # The group is idle while neither the log nor the number of ReadIndex rounds grows.
    activity = (node.log.last_index, node.reads.round)
    if activity != node.last_activity:
        node.last_activity = activity
        node.idle_since_ms = node.now_ms

    quiet_after_ms = node.config.quiet_after_ms
    if (
        not quiet_after_ms
        or node.now_ms - node.idle_since_ms < quiet_after_ms
        or not _is_group_up_to_date(node)
    ):
        return False

    last_index = node.log.last_index
    for progress in node.progress.values():
        if progress.connected:
            node.messages.append(
                Heartbeat(progress.id, node.id, node.term, last_index, node.reads.round, quiet=True)
            )
            progress.commit_sent = last_index
    node.quiesce()
    return True


def _is_group_up_to_date(node: Node) -> bool:
    """Return whether nothing is pending and all reachable members are known to hold the whole log.

    Unreachable members are ignored, because nothing can be sent to them until the host reports that they are
    back.
    """
    log = node.log
    reads = node.reads
    # The last condition below treats each connected member as a vote, to check that they form a quorum.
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
        and all(_is_up_to_date(node, progress) for progress in node.progress.values() if progress.connected)
        and vote_result(node.confs.current, connected) is VoteResult.WON
    )


def _is_up_to_date(node: Node, progress: Progress) -> bool:
    """Return whether this follower has the whole log and has answered the last heartbeat.

    A response that is still in flight would wake the leader again immediately.
    """
    return (
        progress.state is ProgressState.REPLICATE
        and progress.match == node.log.last_index
        and not progress.unanswered_heartbeat_ms
    )


def quiesce_with_leader(node: Node, message: Heartbeat) -> bool:
    """Quiesce this follower if ``message`` is the leader's final heartbeat and the logs are equal.

    Returns True if the follower has quiesced. Otherwise it responds as to any other heartbeat, which wakes
    the leader.

    Committed entries are the same everywhere, so equal indexes mean equal logs.
    """
    log = node.log
    if node.amnesiac or not message.quiet or not message.commit == log.commit == log.last_index:
        return False
    node.quiesce()
    return True


def can_stay_quiesced(node: Node, message: Message) -> bool:
    """Return whether a quiesced node can receive ``message`` without waking up.

    This is true for the leader's final heartbeat. It is also true for late responses to earlier heartbeats,
    which occur on a busy broker, if they tell the leader nothing new.
    """
    if isinstance(message, Heartbeat):
        return message.quiet
    return (
        isinstance(message, HeartbeatResponse)
        and message.term == node.term
        and message.last_index == node.log.last_index
        and not message.amnesiac
    )


def wake(node: Node, heard_ms: Mapping[int, int]) -> None:
    """Wake a quiesced node, given when the host last heard from each member's broker. See RawNode.wake."""
    if node.quiet:
        node.wake()
    elif node.role is Role.LEADER:
        node.tick_soon()
        return
    # This follower is awake, but is waiting for the result of an election. Recompute its timeout from what
    # the host has heard.
    elif node.vote_requested_ms or node.expected_winner:
        node.arm_election()
    else:
        return

    # The node has just been woken, or its election timer was restarted. Its timers now count from this
    # moment, so correct them by what the host has heard.
    if node.role is Role.LEADER:
        # For CheckQuorum, a message from a broker counts as a response from its quiesced replica.
        for replica, progress in node.progress.items():
            progress.heard_ms = min(node.now_ms, heard_ms.get(replica, node.now_ms))
    else:
        node.broker_heard_ms = heard_ms.get(node.leader or node.expected_winner, 0)
        # The timeout counts from the last message of the leader's broker, as if that message had been a
        # heartbeat of this group.
        elapsed = node.now_ms - max(node.leader_heard_ms, node.broker_heard_ms)
        node.deadline_ms = max(node.now_ms, node.deadline_ms - elapsed)
