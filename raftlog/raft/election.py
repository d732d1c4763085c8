"""Elections: PreVote, votes, leases, and who campaigns when.

::

    FOLLOWER ──timeout, or──▶ PRE_CANDIDATE ──majority would──▶ CANDIDATE ──majority──▶ LEADER
       ▲      connection lost       │            vote               │        votes        │
       └──── message of a leader, higher term, lost ◀───────────────┴──── no quorum ◀─────┘

A pre-candidate changes nothing durable (thesis section 9.6): a replica that was cut off cannot raise the term
of a healthy group. A candidate asks for votes only once its own term and vote are durable. Otherwise it could
crash, forget its vote and lose entries that were not synced, campaign again in the same term with a shorter
log, and be elected by answers to its first request.

One candidate goes first, so that replicas agree also where all that are left have to: of several, the one
with the longest log, then the one with the lowest id. In a new group the preferred leader campaigns first,
and after a restart the replica that had voted for itself. The others give it an election timeout after each
answer, in which only time counts that its broker has dealt with. They still vote for another one that asks
them, because the first may be unable to win. Whoever votes for another replica gives up its own campaign.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import TypeAlias

from raftlog.raft import amnesia
from raftlog.raft.leader import become_leader
from raftlog.raft.node import NEVER, Node
from raftlog.raft.quorum import VoteResult, is_voter, vote_result, voter_ids
from raftlog.raft.types import TERM_MAX, Heartbeat, Role, VoteRequest, VoteResponse

MemberTime: TypeAlias = Callable[[int], int]
"""Replica id -> a time of the member's broker, see :func:`on_deadline`."""


def on_deadline(node: Node, late_ms: int, heard_ms: MemberTime, answered_ms: MemberTime) -> None:
    """The election timer of a follower or candidate has expired.

    Whoever this node waits for may only be slow. If that member's broker is alive and has not yet dealt with
    what it was sent, this node waits on, and sends nothing again, which would be more to do. So a busy broker
    keeps its groups, and an election takes as long as it takes.

    If the event loop stalled, heartbeats of the leader may be received but not processed yet: the node waits
    once more, for a heartbeat's time. A node that cannot campaign keeps its leader: that leader may be quiet,
    and nothing that such a node sends would wake it.

    Args:
        node: a follower or candidate.
        late_ms: how long ago the timer expired.
        heard_ms: when a member's broker was last heard; 0: not lately, or the replica is out of service
            there.
        answered_ms: a member has answered whatever was sent to it by then, or never will.
    """
    since = node.alive_since_ms
    if is_undecided(node, heard_ms, answered_ms):
        waits = True
    elif node.leader:
        waits = heard_ms(node.leader) > since and _leader_is_slow(node, heard_ms, answered_ms)
    else:
        node.broker_heard_ms = heard_ms(node.awaited) if node.awaited != node.id else 0
        waits = node.broker_heard_ms > since and _may_be_elected(node, answered_ms(node.awaited))
    if waits:
        node.arm_election()
    elif late_ms > node.config.heartbeat_ms and node.leader and not node.forgave_stall:
        node.forgave_stall = True
        node.deadline_ms = node.now_ms + node.config.heartbeat_ms
    elif node.is_promotable:
        start_pre_vote(node, heard_ms)
    else:
        node.deadline_ms = NEVER


def _leader_is_slow(node: Node, heard_ms: MemberTime, answered_ms: MemberTime) -> bool:
    """The leader's broker is alive. Ask it for a pre-vote, and follow it until it has answered: a leader does
    so with a heartbeat, and a replica that has stepped down with a vote. So a leader that no longer leads is
    found out."""
    leader = node.leader
    if node.asked_ms:
        return answered_ms(leader) < node.asked_ms
    node.broker_heard_ms = heard_ms(leader)
    _solicit(node, (leader,), node.term + 1, pre=True)
    return True


def is_undecided(node: Node, heard_ms: MemberTime, answered_ms: MemberTime) -> bool:
    """Whether this node is a candidate and voters on living brokers have yet to answer it. Those that never
    will, because their replicas were not there yet, are asked again."""
    if node.role is not Role.CANDIDATE and node.role is not Role.PRE_CANDIDATE:
        return False
    since = node.alive_since_ms
    silent = [
        voter
        for voter in sorted(voter_ids(node.confs.current) - node.votes.keys() - {node.id})
        if heard_ms(voter) > since
    ]
    absent = [voter for voter in silent if answered_ms(voter) >= node.asked_ms]
    if len(absent) == len(silent):
        return False
    if absent:
        is_real = node.role is Role.CANDIDATE
        _solicit(node, absent, node.term if is_real else node.term + 1, pre=not is_real)
    return True


def _may_be_elected(node: Node, answered_ms: int) -> bool:
    """Whether the member that this node expects to lead has not yet had an election timeout for it. Only time
    counts in which its broker has dealt with what came, and after it has got this node's answer."""
    if node.messages or not node.durability.is_idle:
        node.awaited_ms = node.now_ms
    return answered_ms < node.awaited_ms + node.config.election_timeout_ms


def _goes_first(node: Node, message: VoteRequest) -> bool:
    """Whether this node refuses a pre-vote because it campaigns itself, and the sender would disturb it.

    Of two candidates with equal logs the one with the lower id goes first, if it can reach a majority. All
    replicas go by this order. So where all that are left have to agree, they agree on the same one.
    """
    if node.role is not Role.CANDIDATE and node.role is not Role.PRE_CANDIDATE:
        return False
    if node.now_ms > node.deadline_ms + node.config.election_timeout_ms:
        return False  # something keeps it from campaigning, its disk perhaps
    if (message.last_term, message.last_index) > (node.log.last_term, node.log.last_index):
        return False
    return node.role is Role.CANDIDATE or (node.may_win and node.id < message.sender)


def _await(node: Node, candidate: int) -> None:
    node.awaited = candidate
    node.awaited_ms = node.now_ms


def start_pre_vote(node: Node, heard_ms: MemberTime) -> None:
    """Ask whether a majority would vote for this node, without changing the term (PreVote)."""
    if node.term >= TERM_MAX:
        node.arm_election()
        return
    node.role = Role.PRE_CANDIDATE
    node.leader = node.awaited = 0
    node.votes = {}
    node.consents = set()
    alive = {voter: heard_ms(voter) > node.alive_since_ms for voter in voter_ids(node.confs.current)}
    node.may_win = vote_result(node.confs.current, alive | {node.id: True}) is VoteResult.WON
    _arm(node, patience=2)
    _solicit(node, voter_ids(node.confs.current), node.term + 1, pre=True)
    record_vote(node, node.id, True)


def start_election(node: Node, *, transfer: bool = False) -> None:
    """Campaign in the next term. ``transfer``: the leader asked for it, so voters ignore their leases."""
    if node.term >= TERM_MAX:
        node.become_follower(node.term, 0)
        return
    node.become_follower(node.term + 1, 0)
    node.role = Role.CANDIDATE
    node.vote = node.id
    _arm(node, patience=4)
    _solicit(node, voter_ids(node.confs.current), node.term, pre=False, transfer=transfer)
    # A candidate's vote for itself counts once it is durable, like any other vote.
    node.durability.hold(VoteResponse(node.id, node.id, node.term, True))


def _solicit(node: Node, voters: Iterable[int], term: int, *, pre: bool, transfer: bool = False) -> None:
    node.asked_ms = node.now_ms
    last_index, last_term = node.log.last_index, node.log.last_term
    for voter in voters:
        if voter != node.id:
            request = VoteRequest(voter, node.id, term, last_index, last_term, pre, transfer)
            if pre:
                node.messages.append(request)
            else:
                node.durability.hold(request)


def _arm(node: Node, patience: int) -> None:
    """Set the timer for the next try: after a full timeout, or, while the leader is known to be lost, soon
    and at a different time for each rank.

    Args:
        patience: rank delays to wait for answers (a vote takes two syncs, a pre-vote none).
    """
    if node.now_ms < node.fast_retry_until_ms:
        delay = node.config.rank_delay_ms
        wait = delay * (patience + 2 * node.rank(lost=0))
        node.deadline_ms = node.now_ms + wait + node.random.randrange(delay + 1)
    else:
        node.arm_election()


def leader_lost(node: Node, replica: int) -> None:
    """The connection to the leader's broker broke. The lease ends only *here*: nodes that still hear the
    leader refuse this node's pre-vote.

    The remaining voter with the lowest id campaigns first, and each other one ``rank_delay_ms`` later,
    because two at once would split the vote.
    """
    node.leader_heard_ms = node.now_ms - node.config.election_timeout_ms
    node.broker_heard_ms = 0
    if node.is_promotable:
        node.leader = node.awaited = 0
        node.fast_retry_until_ms = node.now_ms + node.config.election_timeout_ms
        delay = node.config.rank_delay_ms
        wait = node.rank(lost=replica) * delay + node.random.randrange(delay + 1)
        node.deadline_ms = min(node.deadline_ms, node.now_ms + wait)


def handle_vote_request(node: Node, message: VoteRequest) -> None:
    """RequestVote, receiver's side (Raft figure 2). The caller has checked terms and leases."""
    candidate = message.sender
    # An amnesiac replica has lost entries, so it cannot compare logs. One in doubt says so.
    up_to_date = (not node.amnesiac or node.in_doubt) and node.log.is_up_to_date(
        message.last_index, message.last_term
    )
    if message.pre:
        _answer_pre_vote(node, message, up_to_date)
        return
    free = node.vote == candidate or (node.vote == 0 and node.leader == 0)
    if free and up_to_date:
        if node.role is Role.PRE_CANDIDATE:
            node.become_follower(node.term, 0)  # in a later term it would depose whom it elects now
        node.vote = candidate
        node.promised_to, node.promised_term = candidate, node.term
        _await(node, candidate)
        node.arm_election()
        node.durability.hold(_favour(node, candidate, node.term, pre=False))
    else:
        node.messages.append(VoteResponse(candidate, node.id, node.term, False))


def _answer_pre_vote(node: Node, message: VoteRequest, up_to_date: bool) -> None:
    """Say whether this node would vote for the sender. Several candidates may hear yes. A node with a lease
    of a leader of this term has refused before."""
    candidate = message.sender
    if not up_to_date or message.term <= node.term or _goes_first(node, message):
        node.messages.append(VoteResponse(candidate, node.id, node.term, False, True))
        _compete(node, candidate, up_to_date)
        return
    promise = candidate, message.term
    if candidate == node.awaited and promise != (node.promised_to, node.promised_term):
        node.awaited_ms = node.now_ms  # its election goes on; if it asks twice, it was not elected
    node.promised_to, node.promised_term = promise
    is_behind = (message.last_term, message.last_index) > (node.log.last_term, node.log.last_index)
    if node.role is Role.PRE_CANDIDATE and (is_behind or candidate < node.id):
        node.become_follower(node.term, 0)  # else both might campaign in the same term, and split the vote
    node.messages.append(_favour(node, candidate, message.term, pre=True))


def _compete(node: Node, rival: int, up_to_date: bool) -> None:
    """This node has refused a pre-vote, and the rival may be unable to win without it. So it does not leave
    the next try to chance.

    A pre-candidate asks the rival for its vote, and again whoever has refused, because they may have had a
    leader then. A node that lacks nothing of the rival's log, and has more, campaigns soon.
    """
    if node.role is Role.PRE_CANDIDATE:
        wanted = {voter for voter, granted in node.votes.items() if not granted}
        if rival not in node.votes and is_voter(node.confs.current, rival):
            wanted.add(rival)
        node.votes = dict.fromkeys(node.votes.keys() - wanted, True)
        _solicit(node, sorted(wanted), node.term + 1, pre=True)
    elif node.is_promotable and not up_to_date and not node.leader and node.awaited in (0, rival):
        node.awaited = 0
        soon_ms = node.now_ms + node.random.randrange(node.config.rank_delay_ms + 1)
        node.deadline_ms = min(node.deadline_ms, soon_ms)


def peer_restored(node: Node, replica: int) -> None:
    """The connection to ``replica``'s broker is back, and what was sent before may be lost. Ask for its vote
    again, or give it this node's again."""
    if node.role is Role.CANDIDATE or node.role is Role.PRE_CANDIDATE:
        is_real = node.role is Role.CANDIDATE
        if not is_real and not node.votes.get(replica, True):
            del node.votes[replica]
        if replica not in node.votes and is_voter(node.confs.current, replica):
            _solicit(node, (replica,), node.term if is_real else node.term + 1, pre=not is_real)
    elif replica == node.promised_to and not node.leader:
        if node.promised_term == node.term + 1:
            node.messages.append(_favour(node, replica, node.promised_term, pre=True))
        elif node.promised_term == node.term and node.vote == replica:
            node.durability.hold(_favour(node, replica, node.term, pre=False))


def _favour(node: Node, candidate: int, term: int, *, pre: bool) -> VoteResponse:
    """This node's vote in ``term``, or its consent if it is in doubt. A consent looks like a refusal to older
    releases, also by its term."""
    if node.in_doubt:
        return VoteResponse(candidate, node.id, term - pre, False, pre, True)
    return VoteResponse(candidate, node.id, term, True, pre)


def is_promised(node: Node, message: VoteRequest) -> bool:
    """Whether a candidate asks for the vote that this node has promised by granting the pre-vote. If the
    leader was heard again meanwhile, its lease does not count: the candidate's term is above the leader's, so
    the leader has to step down, and without this vote nobody would lead for an election timeout."""
    return not message.pre and (message.sender, message.term) == (node.promised_to, node.promised_term)


def refuse_in_lease(node: Node, message: VoteRequest) -> None:
    """This node has a leader: refuse a pre-vote at once, so that the sender need not wait, and ignore a
    vote. If this node is that leader, it sends a heartbeat too.

    A node that cannot campaign has no timer once that has expired, and its lease lasts as long as the broker
    of its leader. So it asks that leader now, which may have stepped down: the sender may need this vote.
    """
    if node.deadline_ms == NEVER:
        _solicit(node, (node.leader,), node.term + 1, pre=True)
    progress = node.progress.get(message.sender)
    if message.pre and progress is not None:
        known = min(progress.match, node.log.commit)
        node.messages.append(Heartbeat(message.sender, node.id, node.term, known, node.reads.round))
    if message.pre:
        node.messages.append(VoteResponse(message.sender, node.id, node.term, False, True))


def handle_vote_response(node: Node, message: VoteResponse) -> None:
    """Count an answer to the current campaign, if it belongs to it."""
    if message.pre:
        is_told = message.granted and node.role is Role.FOLLOWER  # and the leader has asked meanwhile, too
        if node.asked_ms and (message.sender == node.leader or is_told):
            # It does not lead, or it would have answered with a heartbeat.
            node.leader = node.awaited = 0
            node.deadline_ms = node.now_ms
            return
        expected = node.term + 1 if message.granted else node.term
        if node.role is not Role.PRE_CANDIDATE or message.term != expected:
            return
    elif node.role is not Role.CANDIDATE:
        return
    if message.consents:
        node.consents.add(message.sender)
    elif message.granted:
        node.consents.discard(message.sender)  # it has caught up since it was asked first
    record_vote(node, message.sender, message.granted or message.consents)


def record_vote(node: Node, voter: int, granted: bool) -> None:
    """Count one vote. Only the first answer of a voter counts."""
    node.votes.setdefault(voter, granted)
    result = amnesia.election_result(node)
    if result is VoteResult.WON:
        if node.role is Role.PRE_CANDIDATE:
            start_election(node)
        else:
            amnesia.end(node)
            become_leader(node)
    elif result is VoteResult.LOST:
        node.become_follower(node.term, 0)
