"""Replicas that may have lost entries which they had acknowledged (*partial amnesia*, in the terms of
Cristian 1991).

With ``flush="interval"`` an entry is acknowledged when it is written. If the machine or its file system fails
before the sync, the replica comes back with a shorter log. Term, vote and configurations are always synced,
and the log is a prefix of what it was. Let T be the replica's term when it comes back, and e an entry that
was committed with its acknowledgement: e's term is at most T.

*While a replica is amnesiac it grants no vote and does not campaign.* So it gave each of its votes while it
held everything that it had acknowledged, and the proof of leader completeness (Raft section 5.4.3) holds:
each leader of a later term than e's has e. The leader of e's own term has e anyway. The replica refuses terms
below T, so every leader that it still follows is one of these.

*It may acknowledge entries.* An acknowledgement says that its log agrees with this leader's up to an index.
That is true again for what was written since, and the leader needs it to make progress.

*It is no longer amnesiac* once its log has reached an index c for which both of these hold:

- The leader of its term sent c as the commit index in an AppendRequest, after it had learned of this
  incarnation. A leader then discards what the former incarnation acknowledged (``RawNode.peer_restored`` with
  ``forgot``), so what it commits later does not rest on that. The commit index in a heartbeat does not
  suffice: it is limited to what this follower acknowledged, and more may be committed.
- The entry at c is of that leader's own term. Until a new leader has committed its no-op, its commit index
  may be lower than that of earlier leaders. All entries of earlier terms are below the no-op.

Then c is at or above every e. Answers to heartbeats tell a leader that a follower is amnesiac. It then sends
that follower its commit index, so no new entries are needed for this.

*If a configuration has only one or two voters*, an amnesiac one votes at once. Every quorum consists of all
voters, so nobody is elected without the vote of the other one, which has e; and if there is only one, no
other replica holds more.

*If a majority is amnesiac*, nobody can be elected. Only the host can end that, if its user has allowed that
entries may be lost (``RawNode.accept_loss``).

Replicas in doubt
-----------------

Where entries are synced before they are acknowledged, the end of a journal can still be damaged, and damage
there can look like a write that a power cut interrupted. Storage drops that end in both cases, keeps the
terms and votes in it, and says so (``RecoveredLog.is_doubtful``). After a power cut of all machines several
replicas may be in doubt, most of them without a reason, and they must not wait for ever.

A replica *in doubt* is amnesiac, with one difference: it may campaign, and it *consents* to candidates whose
logs are at least as up to date as what it has. A consent binds like a vote, so there is at most one leader in
a term. A candidate needs votes and consents of a majority, and moreover, in each half of its configuration,

- votes of so many voters, consents not counted, that every majority has one of them: that voter has e, as in
  Raft's proof; or
- votes or consents of *all* voters. Then it has e if any voter still has it.

So an entry is lost only if every replica that acknowledged it has lost it. A replica that is elected has all
that is left to have, and is in doubt no longer.
"""

from __future__ import annotations

from raftlog.raft.config import RecoveredLog
from raftlog.raft.confstack import ConfStack
from raftlog.raft.node import NEVER, Node
from raftlog.raft.quorum import VoteResult, majority, vote_result

UNKNOWN_INDEX = -1


def is_amnesiac(recovered: RecoveredLog, confs: ConfStack, commit: int) -> bool:
    """Whether a recovered replica must be treated as amnesiac."""
    return recovered.amnesiac and any(
        len(half) > 2 for conf in confs.possible(commit) for half in (conf.voters, conf.outgoing)
    )


def on_leader_commit(node: Node, commit: int) -> None:
    """The leader of this term has committed up to ``commit``.

    The first index that the leader sends remains the goal until the log reaches it; otherwise a busy leader
    would always be ahead. If the entry there is of an earlier term, a later index replaces it.
    """
    end_if_caught_up(node)
    if node.catch_up_index == UNKNOWN_INDEX or _is_reached(node):
        node.catch_up_index = commit
        end_if_caught_up(node)


def end_if_caught_up(node: Node) -> None:
    """End the amnesia if the log has caught up. Called when the leader sends its commit index, and after a
    sync."""
    if (
        node.catch_up_index == UNKNOWN_INDEX
        or not _is_reached(node)
        or node.log.term(node.catch_up_index) != node.term
    ):
        return
    end(node)
    node.was_cured = True
    if node.deadline_ms == NEVER:
        node.arm_election()


def accept_loss(node: Node, silence_ms: int) -> bool:
    """Let this replica vote although entries may be lost, unless it has heard a leader within ``silence_ms``.
    Returns whether it is an ordinary replica now."""
    if node.amnesiac and node.now_ms - node.leader_heard_ms >= silence_ms:
        end(node)
        node.arm_election()
    return not node.amnesiac


def end(node: Node) -> None:
    """The replica lacks nothing any more, or nothing that anybody has."""
    node.amnesiac = node.in_doubt = False
    node.catch_up_index = UNKNOWN_INDEX


def election_result(node: Node) -> VoteResult:
    """The result of this node's campaign so far, its own vote included."""
    conf, votes = node.confs.current, node.votes
    result = vote_result(conf, votes)
    unsure = {*node.consents, node.id} if node.in_doubt else node.consents
    if result is not VoteResult.WON or not unsure:
        return result
    for half in (conf.voters, conf.outgoing):
        favourable = [voter for voter in half if votes.get(voter)]
        certain = [voter for voter in favourable if voter not in unsure]
        if len(favourable) < len(half) and len(certain) <= len(half) - majority(len(half)):
            return VoteResult.PENDING if any(voter not in votes for voter in half) else VoteResult.LOST
    return VoteResult.WON


def _is_reached(node: Node) -> bool:
    return node.catch_up_index <= min(node.matched_index, node.durability.index)
