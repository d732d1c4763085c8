"""Leadership transfer (thesis section 3.10): a follower catches up, and is then told to campaign immediately.

Proposals are rejected during the transfer, or the follower might never catch up. If the transfer takes longer
than an election timeout, the leader aborts it and resumes, unless the follower may still be about to
campaign.
"""

from collections.abc import Callable
from typing import Final

from raftlog.errors import ConfigError
from raftlog.raft.node import Node
from raftlog.raft.progress import Progress, ProgressState
from raftlog.raft.quorum import is_voter
from raftlog.raft.types import TimeoutNow

_TRANSFER_ELECTION_TIMEOUTS_MAX: Final = 4
"""The maximum duration of a leadership transfer, in election timeouts."""


def begin(node: Node, to: int) -> None:
    """Start transferring leadership from this leader to replica ``to``."""
    if to == node.id:
        return
    if to not in node.progress or not is_voter(node.confs.current, to):
        raise ConfigError(f"cannot transfer leadership to replica {to}: it is not a voter of this group")
    node.wake()
    node.transfer_to = to
    node.timeout_now_sent_ms = 0
    node.transfer_until_ms = node.now_ms + node.config.election_timeout_ms
    node.replication_due = True
    continue_transfer(node, node.progress[to])


def continue_transfer(node: Node, progress: Progress) -> None:
    """Send TimeoutNow to the follower of ``progress``, if it is the transfer's target and holds the whole
    log.
    """
    if progress.id == node.transfer_to and progress.match == node.log.last_index:
        node.messages.append(TimeoutNow(progress.id, node.id, node.term))
        node.timeout_now_sent_ms = node.now_ms


def abort_if_late(node: Node, heard_ms: Callable[[int], int], answered_ms: Callable[[int], int]) -> None:
    """Abort a leadership transfer that is taking too long.

    A busy target may process TimeoutNow late. Its new term then deposes this leader. Until then, the leader
    must keep rejecting proposals. If it appended entries, the target would still depose it, but would have
    too short a log to be elected. For ``heard_ms`` and ``answered_ms``, see
    :func:`raftlog.raft.election.on_deadline`.
    """
    late_ms = node.now_ms - node.transfer_until_ms
    if not node.transfer_to or late_ms < 0:
        return
    is_alive = heard_ms(node.transfer_to) > node.alive_since_ms
    may_campaign = is_alive and answered_ms(node.transfer_to) < node.timeout_now_sent_ms
    # There is a hard limit, because messages may fail to reach the target even though its broker is heard
    # from.
    if not may_campaign or late_ms >= (_TRANSFER_ELECTION_TIMEOUTS_MAX - 1) * node.config.election_timeout_ms:
        node.transfer_to = 0


def hand_over_to_best_follower(node: Node) -> None:
    """Tell the follower with the longest log to campaign, so that the group need not wait for an election
    timeout after this leader steps down.
    """
    since = node.now_ms - node.config.election_timeout_ms
    able = [
        progress
        for progress in node.progress.values()
        if progress.state is ProgressState.REPLICATE
        and progress.connected
        and progress.heard_ms >= since
        and is_voter(node.confs.current, progress.id)
    ]
    if able:
        # Of several followers with equally long logs, the one with the lowest id is chosen.
        best = max(able, key=lambda progress: (progress.match, -progress.id))
        node.messages.append(TimeoutNow(best.id, node.id, node.term))
