"""Rules for *amnesiac* replicas, which may have lost entries that they had acknowledged (*partial amnesia*,
in the terms of Cristian 1991).

With ``flush="interval"``, an entry is acknowledged as soon as it is written. If the machine or its file
system fails before the sync, the replica restarts with a shorter log. The term, the vote and configurations
are always synced, and the log is a prefix of what it was. Let T be the replica's term when it restarts, and
let e be an entry that was committed with its acknowledgement. The term of e is at most T.

*While a replica is amnesiac, it grants no vote and does not campaign.* It therefore cast each of its votes
while it held everything that it had acknowledged, and the proof of leader completeness (Raft section 5.4.3)
holds: every leader of a later term than e's has e. The leader of e's own term has e in any case. The replica
rejects terms below T, so every leader that it still follows is one of these leaders.

*An amnesiac replica may acknowledge entries.* An acknowledgement says that its log matches this leader's up
to an index. This is true for whatever was written after the restart, and the leader needs the acknowledgement
to make progress.

*The replica stops being amnesiac* once its log has reached an index c for which both of these hold:

- The leader of its term sent c as the commit index in an AppendRequest, after it had learned of the replica's
  restart (its new incarnation). At that point a leader discards what the previous incarnation acknowledged
  (``RawNode.peer_restored`` with ``forgot``), so later commits do not depend on those acknowledgements. The
  commit index in a heartbeat is not enough: it is capped at what this follower acknowledged, and more may be
  committed.
- The entry at c belongs to that leader's own term. Until a new leader has committed its no-op, its commit
  index may be lower than that of earlier leaders. All entries of earlier terms are below the no-op.

Then c is at or above every e. Heartbeat responses tell a leader that a follower is amnesiac. The leader then
sends that follower its commit index, so the follower can recover without any new entries.

*If a configuration has only one or two voters*, an amnesiac replica votes immediately. Every quorum consists
of all voters, so no candidate is elected without the vote of the other voter, which has e. If there is only
one voter, no other replica holds more than it does.

*If a majority is amnesiac*, no leader can be elected. Only the host can resolve this, and only if the user
has accepted that entries may be lost (``RawNode.accept_loss``).

Replicas in doubt
-----------------

Even where entries are synced before they are acknowledged, the end of the journal (WAL) can be damaged, and
damage there can look like a write that a power failure interrupted. In both cases storage drops that end,
keeps the terms and votes in it, and reports this (``RecoveredLog.is_doubtful``). After a power failure of all
machines, several replicas may be in doubt although most of them have lost nothing, and they must not wait
forever.

A replica *in doubt* is amnesiac, with one difference: it may campaign, and it *consents* to candidates whose
logs are at least as up to date as its own. A consent is as binding as a vote, so there is at most one leader
in a term. A candidate needs votes and consents from a majority. In addition, in each half of its
configuration, it needs either

- enough full votes (not counting consents) that every majority includes one of those voters. That voter has
  e, as in Raft's proof; or
- votes or consents from *all* voters. The candidate then has e if any voter still has it.

An entry is therefore lost only if every replica that acknowledged it has lost it. A replica that is elected
has every entry that still exists, and is no longer in doubt.
"""

from raftlog.raft.config import RecoveredLog
from raftlog.raft.confstack import ConfStack
from raftlog.raft.node import NEVER, Node
from raftlog.raft.quorum import VoteResult, majority, vote_result

UNKNOWN_INDEX = -1


def is_amnesiac(recovered: RecoveredLog, confs: ConfStack, commit: int) -> bool:
    """Return whether a recovered replica must be treated as amnesiac (it may have lost acknowledged entries).

    With at most two voters it need not be, because every quorum then includes all voters.
    """
    return recovered.amnesiac and any(
        len(half) > 2 for conf in confs.possible(commit) for half in (conf.voters, conf.outgoing)
    )


def on_leader_commit(node: Node, commit: int) -> None:
    """Record the leader's commit index as the index that an amnesiac replica must reach before it votes
    again.

    An amnesiac replica is one that may have lost acknowledged entries. The first index that this term's
    leader sends remains the target until the log reaches it. Otherwise a busy leader would always stay ahead.
    If the entry at the target belongs to an earlier term, a later index replaces the target.
    """
    end_if_caught_up(node)
    if node.catch_up_index == UNKNOWN_INDEX or _has_reached_catch_up_index(node):
        node.catch_up_index = commit
        end_if_caught_up(node)


def end_if_caught_up(node: Node) -> None:
    """Allow a replica that may have lost entries (an amnesiac one) to vote again, if its log has caught up
    with the leader.

    This is called when the leader sends its commit index, and after a sync.
    """
    if (
        node.catch_up_index == UNKNOWN_INDEX
        or not _has_reached_catch_up_index(node)
        or node.log.term(node.catch_up_index) != node.term
    ):
        return
    end(node)
    node.has_caught_up_from_amnesia = True
    if node.deadline_ms == NEVER:
        node.arm_election()


def accept_loss(node: Node, silence_ms: int) -> bool:
    """Allow an amnesiac replica (one that may have lost entries) to vote again, accepting the possible loss.

    Nothing happens if the replica has heard from a leader within ``silence_ms``. Returns True if the replica
    is no longer amnesiac afterwards.
    """
    if node.amnesiac and node.now_ms - node.leader_heard_ms >= silence_ms:
        end(node)
        node.arm_election()
    return not node.amnesiac


def end(node: Node) -> None:
    """Allow a replica that may have lost entries (an amnesiac one) to vote again.

    The caller has established that the replica now has every committed entry that still exists.
    """
    node.amnesiac = node.in_doubt = False
    node.catch_up_index = UNKNOWN_INDEX


def election_result(node: Node) -> VoteResult:
    """Return the result of this node's campaign so far, including its own vote.

    A replica that cannot prove that its log is complete (it is "in doubt") gives only a weaker vote. The
    module's docstring says when such votes count.
    """
    conf = node.confs.current
    votes = node.votes
    result = vote_result(conf, votes)
    in_doubt_voters = {*node.consents, node.id} if node.in_doubt else node.consents
    if result is not VoteResult.WON or not in_doubt_voters:
        return result

    for half in (conf.voters, conf.outgoing):
        supporters = [voter for voter in half if votes.get(voter)]
        certain = [voter for voter in supporters if voter not in in_doubt_voters]
        is_unanimous = len(supporters) == len(half)
        # If the other voters alone are no majority, every majority includes a voter whose log is complete.
        overlaps_every_majority = len(certain) > len(half) - majority(len(half))
        if not is_unanimous and not overlaps_every_majority:
            return VoteResult.PENDING if any(voter not in votes for voter in half) else VoteResult.LOST
    return VoteResult.WON


def _has_reached_catch_up_index(node: Node) -> bool:
    return node.catch_up_index <= min(node.matched_index, node.durability.index)
