"""Elections: PreVote, votes, leader leases, and the order in which replicas campaign.

::

    FOLLOWER ──timeout, or──▶ PRE_CANDIDATE ──majority would──▶ CANDIDATE ──majority──▶ LEADER
       ▲      connection lost       │            vote               │        votes        │
       └──── message of a leader, higher term, lost ◀───────────────┴──── no quorum ◀─────┘

A pre-candidate changes no durable state (thesis section 9.6), so a partitioned replica cannot raise the term
of a healthy group. A candidate requests votes only once its own term and vote are durable. Otherwise it could
crash, forget its vote and lose unsynced entries, campaign again in the same term with a shorter log, and be
elected by the responses to its first request.

One candidate has priority, so that an election also succeeds when it needs the votes of all remaining
replicas. Among several candidates, priority goes to the one with the longest log, then to the one with the
lowest id. In a new group the preferred leader campaigns first. After a restart, the replica that had voted
for itself does. The other replicas give that candidate one election timeout after each of their responses.
Time in which the candidate's broker has not yet processed its incoming messages does not count. They still
vote for another candidate that asks them, because the first one may be unable to win. A replica that votes
for another one abandons its own campaign.
"""

from collections.abc import Callable, Iterable
from typing import TypeAlias

from raftlog.raft import amnesia
from raftlog.raft.leader import become_leader
from raftlog.raft.node import NEVER, Node
from raftlog.raft.quorum import VoteResult, is_voter, vote_result, voter_ids
from raftlog.raft.types import TERM_MAX, Heartbeat, Role, VoteRequest, VoteResponse

MemberTime: TypeAlias = Callable[[int], int]
"""A function that maps a replica id to a timestamp about that replica's broker (see :func:`on_deadline`)."""


def on_deadline(node: Node, late_ms: int, heard_ms: MemberTime, answered_ms: MemberTime) -> None:
    """Handle the expiry of a follower's or candidate's election timer.

    The member that this node is waiting for may merely be slow. If that member's broker is alive and has not
    yet processed what it was sent, this node keeps waiting. It resends nothing, because that would add to the
    load. A busy broker therefore keeps leading its groups, and a slow election is not restarted.

    If the event loop stalled, heartbeats from the leader may have arrived without being processed yet, so the
    node waits once more, for one heartbeat interval. A node that cannot campaign, such as a learner, keeps
    following its leader. The leader may be idle (quiesced), and such a node sends nothing that would wake it.

    Args:
        node: A follower or candidate.
        late_ms: How long ago the timer expired.
        heard_ms: Returns when a member's broker was last heard from. Returns 0 if that was not recently, or
            if the replica is out of service on that broker.
        answered_ms: Returns the time up to which a member has processed this node's messages. Any message
            sent until then that still has no response will never get one.
    """
    alive_since_ms = node.alive_since_ms
    if awaits_vote_responses(node, heard_ms, answered_ms):
        keeps_waiting = True
    elif node.leader:
        is_broker_alive = heard_ms(node.leader) > alive_since_ms
        keeps_waiting = is_broker_alive and _keep_following_slow_leader(node, heard_ms, answered_ms)
    else:
        # There is no leader. Wait for the replica that is expected to win, such as the one that this node
        # voted for, while its broker is alive.
        node.broker_heard_ms = heard_ms(node.expected_winner) if node.expected_winner != node.id else 0
        is_broker_alive = node.broker_heard_ms > alive_since_ms
        keeps_waiting = is_broker_alive and _expected_winner_has_time(node, answered_ms(node.expected_winner))

    if keeps_waiting:
        node.arm_election()
    elif late_ms > node.config.heartbeat_ms and node.leader and not node.timer_extended_after_stall:
        node.timer_extended_after_stall = True
        node.deadline_ms = node.now_ms + node.config.heartbeat_ms
    elif node.is_promotable:
        start_pre_vote(node, heard_ms)
    else:
        node.deadline_ms = NEVER


def _keep_following_slow_leader(node: Node, heard_ms: MemberTime, answered_ms: MemberTime) -> bool:
    """Return whether to keep following a silent leader whose broker is alive.

    The node sends the leader a pre-vote request, and follows it until it responds. A leader responds with a
    heartbeat, and a replica that has stepped down responds with a vote. This reveals a leader that no longer
    leads.
    """
    leader = node.leader
    if node.vote_requested_ms:
        return answered_ms(leader) < node.vote_requested_ms
    node.broker_heard_ms = heard_ms(leader)
    _request_votes(node, (leader,), node.term + 1, pre=True)
    return True


def awaits_vote_responses(node: Node, heard_ms: MemberTime, answered_ms: MemberTime) -> bool:
    """Return whether this node is campaigning and still expects responses from voters on live brokers.

    If it does, this function also resends the vote request to the voters whose brokers processed it without
    responding. Their replicas did not exist yet when it arrived.
    """
    if node.role is not Role.CANDIDATE and node.role is not Role.PRE_CANDIDATE:
        return False

    alive_since_ms = node.alive_since_ms
    unanswered_voters = [
        voter
        for voter in sorted(voter_ids(node.confs.current) - node.votes.keys() - {node.id})
        if heard_ms(voter) > alive_since_ms
    ]
    voters_to_ask_again = [
        voter for voter in unanswered_voters if answered_ms(voter) >= node.vote_requested_ms
    ]

    # No response is on its way if every live broker has processed the request without answering it.
    if len(voters_to_ask_again) == len(unanswered_voters):
        return False
    if voters_to_ask_again:
        is_real_vote = node.role is Role.CANDIDATE
        _request_votes(
            node, voters_to_ask_again, node.term if is_real_vote else node.term + 1, pre=not is_real_vote
        )
    return True


def _expected_winner_has_time(node: Node, answered_ms: int) -> bool:
    """Return whether the member that this node expects to become leader still has time to win its election.

    The member gets one election timeout. That time starts when it has received this node's response, and
    passes only as its broker processes incoming messages.
    """
    if node.messages or not node.durability.is_idle:
        node.expected_leader_since_ms = node.now_ms
    return answered_ms < node.expected_leader_since_ms + node.config.election_timeout_ms


def _has_priority_over(node: Node, message: VoteRequest) -> bool:
    """Return whether this node rejects a pre-vote because its own campaign has priority over the sender's.

    Of two candidates with equal logs, the one with the lower id has priority, provided that it can reach a
    majority. All replicas use this order. When an election needs the votes of all remaining replicas, they
    therefore agree on the same candidate.
    """
    if node.role is not Role.CANDIDATE and node.role is not Role.PRE_CANDIDATE:
        return False
    if node.now_ms > node.deadline_ms + node.config.election_timeout_ms:
        # The election timer is long overdue, so something (perhaps a stalled disk) keeps this node from
        # campaigning.
        return False
    if (message.last_term, message.last_index) > (node.log.last_term, node.log.last_index):
        return False
    return node.role is Role.CANDIDATE or (node.may_win and node.id < message.sender)


def _expect_winner(node: Node, candidate: int) -> None:
    node.expected_winner = candidate
    node.expected_leader_since_ms = node.now_ms


def start_pre_vote(node: Node, heard_ms: MemberTime) -> None:
    """Ask whether a majority would vote for this node, without changing the term (PreVote)."""
    if node.term >= TERM_MAX:
        node.arm_election()
        return
    node.role = Role.PRE_CANDIDATE
    node.leader = node.expected_winner = 0
    node.votes = {}
    node.consents = set()

    alive = {voter: heard_ms(voter) > node.alive_since_ms for voter in voter_ids(node.confs.current)}
    node.may_win = vote_result(node.confs.current, alive | {node.id: True}) is VoteResult.WON
    _arm_campaign_timer(node, wait_in_rank_delays=2)
    _request_votes(node, voter_ids(node.confs.current), node.term + 1, pre=True)
    record_vote(node, node.id, granted=True)


def start_election(node: Node, *, transfer: bool = False) -> None:
    """Start a campaign in the next term.

    If ``transfer`` is set, the leader requested this election, so voters ignore their leases.
    """
    if node.term >= TERM_MAX:
        node.become_follower(node.term, 0)
        return
    node.become_follower(node.term + 1, 0)
    node.role = Role.CANDIDATE
    node.vote = node.id
    _arm_campaign_timer(node, wait_in_rank_delays=4)
    _request_votes(node, voter_ids(node.confs.current), node.term, pre=False, transfer=transfer)
    # A candidate's vote for itself counts once it is durable, like any other vote.
    node.durability.hold(VoteResponse(node.id, node.id, node.term, granted=True))


def _request_votes(
    node: Node, voters: Iterable[int], term: int, *, pre: bool, transfer: bool = False
) -> None:
    node.vote_requested_ms = node.now_ms
    last_index = node.log.last_index
    last_term = node.log.last_term
    for voter in voters:
        if voter != node.id:
            request = VoteRequest(voter, node.id, term, last_index, last_term, pre=pre, transfer=transfer)
            if pre:
                node.messages.append(request)
            else:
                node.durability.hold(request)


def _arm_campaign_timer(node: Node, wait_in_rank_delays: int) -> None:
    """Set the timer for the next election attempt.

    Normally that is after a full timeout. While the leader is known to be lost it is sooner, and staggered by
    the voter's rank.

    Args:
        wait_in_rank_delays: How long to wait for responses, in multiples of ``rank_delay_ms``. A vote takes
            two disk syncs, and a pre-vote takes none.
    """
    if node.now_ms < node.fast_retry_until_ms:
        delay = node.config.rank_delay_ms
        wait = delay * (wait_in_rank_delays + 2 * node.rank(lost=0))
        node.deadline_ms = node.now_ms + wait + node.random.randrange(delay + 1)
    else:
        node.arm_election()


def leader_lost(node: Node, replica: int) -> None:
    """Handle a broken connection to the leader's broker.

    The lease ends only on *this* node: nodes that still hear from the leader reject this node's pre-vote.

    The remaining voter with the lowest id campaigns first, and each of the others ``rank_delay_ms`` later,
    because two simultaneous candidates would split the vote.
    """
    node.leader_heard_ms = node.now_ms - node.config.election_timeout_ms
    node.broker_heard_ms = 0
    if node.is_promotable:
        node.leader = node.expected_winner = 0
        node.fast_retry_until_ms = node.now_ms + node.config.election_timeout_ms
        delay = node.config.rank_delay_ms
        wait = node.rank(lost=replica) * delay + node.random.randrange(delay + 1)
        node.deadline_ms = min(node.deadline_ms, node.now_ms + wait)


def handle_vote_request(node: Node, message: VoteRequest) -> None:
    """Handle a RequestVote (Raft figure 2). The caller has already checked terms and leases."""
    candidate = message.sender
    # An amnesiac replica may have lost entries, so it cannot compare logs. An in-doubt replica does compare
    # them, but marks its response as a consent rather than a full vote.
    may_compare_logs = not node.amnesiac or node.in_doubt
    up_to_date = may_compare_logs and node.log.is_up_to_date(message.last_index, message.last_term)

    if message.pre:
        _answer_pre_vote(node, message, up_to_date)
        return

    may_vote_for_candidate = node.vote == candidate or (node.vote == 0 and node.leader == 0)
    if may_vote_for_candidate and up_to_date:
        if node.role is Role.PRE_CANDIDATE:
            # Stop campaigning: in a later term, this node would depose the leader that it elects now.
            node.become_follower(node.term, 0)
        node.vote = candidate
        # Remember the vote as a promise, so that a repeated request is granted even if the old leader is
        # heard from again.
        node.promised_to = candidate
        node.promised_term = node.term
        _expect_winner(node, candidate)
        node.arm_election()
        # The response is held back until the vote is durable.
        node.durability.hold(_grant_response(node, candidate, node.term, pre=False))
    else:
        node.messages.append(VoteResponse(candidate, node.id, node.term, granted=False))


def _answer_pre_vote(node: Node, message: VoteRequest, up_to_date: bool) -> None:
    """Respond whether this node would vote for the sender. Several candidates may get a yes.

    A node that holds a lease for this term's leader has already rejected the request before this call.
    """
    candidate = message.sender
    if not up_to_date or message.term <= node.term or _has_priority_over(node, message):
        node.messages.append(VoteResponse(candidate, node.id, node.term, granted=False, pre=True))
        _hasten_campaign(node, candidate, up_to_date)
        return

    promise = candidate, message.term
    if candidate == node.expected_winner and promise != (node.promised_to, node.promised_term):
        # Give the candidate more time, because its election is making progress. A repeated request gets no
        # more time, since it means that the candidate was not elected.
        node.expected_leader_since_ms = node.now_ms
    node.promised_to, node.promised_term = promise

    is_behind = (message.last_term, message.last_index) > (node.log.last_term, node.log.last_index)
    if node.role is Role.PRE_CANDIDATE and (is_behind or candidate < node.id):
        # Stop campaigning. Otherwise both nodes might campaign in the same term and split the vote.
        node.become_follower(node.term, 0)
    node.messages.append(_grant_response(node, candidate, message.term, pre=True))


def _hasten_campaign(node: Node, rival: int, up_to_date: bool) -> None:
    """Speed up this node's own campaign after it has rejected the pre-vote of ``rival``.

    The rival may be unable to win without this node's vote, so waiting for a random timeout would leave the
    group without a leader. If this node is a pre-candidate, it requests a pre-vote from the rival. It also
    repeats its request to the voters that rejected it, because they may have had a leader at the time. Any
    other node campaigns soon if its log is ahead of the rival's.
    """
    if node.role is Role.PRE_CANDIDATE:
        wanted = {voter for voter, granted in node.votes.items() if not granted}
        if rival not in node.votes and is_voter(node.confs.current, rival):
            wanted.add(rival)
        node.votes = dict.fromkeys(node.votes.keys() - wanted, True)
        _request_votes(node, sorted(wanted), node.term + 1, pre=True)
    elif node.is_promotable and not up_to_date and not node.leader and node.expected_winner in (0, rival):
        node.expected_winner = 0
        soon_ms = node.now_ms + node.random.randrange(node.config.rank_delay_ms + 1)
        node.deadline_ms = min(node.deadline_ms, soon_ms)


def peer_restored(node: Node, replica: int) -> None:
    """Resend this node's vote request or vote after the connection to ``replica``'s broker is restored.

    Messages that were sent before the connection broke may have been lost.
    """
    if node.role is Role.CANDIDATE or node.role is Role.PRE_CANDIDATE:
        is_real_vote = node.role is Role.CANDIDATE
        if not is_real_vote and not node.votes.get(replica, True):
            del node.votes[replica]
        if replica not in node.votes and is_voter(node.confs.current, replica):
            term = node.term if is_real_vote else node.term + 1
            _request_votes(node, (replica,), term, pre=not is_real_vote)
    elif replica == node.promised_to and not node.leader:
        if node.promised_term == node.term + 1:
            node.messages.append(_grant_response(node, replica, node.promised_term, pre=True))
        elif node.promised_term == node.term and node.vote == replica:
            node.durability.hold(_grant_response(node, replica, node.term, pre=False))


def _grant_response(node: Node, candidate: int, term: int, *, pre: bool) -> VoteResponse:
    """Build the response that grants ``candidate`` a vote or pre-vote for ``term``.

    A replica that cannot prove that its log is complete (it is "in doubt") grants only a *consent*, a weaker
    vote described in ``amnesia``. A consent is not a granted vote, so it carries the term that a rejection
    would.
    """
    if node.in_doubt:
        rejection_term = term - 1 if pre else term
        return VoteResponse(candidate, node.id, rejection_term, granted=False, pre=pre, consents=True)
    return VoteResponse(candidate, node.id, term, granted=True, pre=pre)


def is_promised(node: Node, message: VoteRequest) -> bool:
    """Return whether the message requests a vote that this node promised when it granted the pre-vote.

    For such a request the old leader's lease is ignored, even if that leader has been heard from again. The
    candidate's term is above the leader's, so the leader has to step down anyway. Without this vote, the
    group would have no leader for an election timeout.
    """
    return not message.pre and (message.sender, message.term) == (node.promised_to, node.promised_term)


def reject_during_lease(node: Node, message: VoteRequest) -> None:
    """Reject a pre-vote or ignore a vote request, because this node has a current leader.

    The pre-vote is rejected immediately, so that the sender need not wait. If this node is the leader, it
    also sends a heartbeat.

    A node that cannot campaign, such as a learner, does not restart its election timer. Its lease lasts as
    long as its leader's broker is alive, even if the leader has stepped down. Because the sender may need its
    vote, such a node now asks its leader whether it still leads.
    """
    if node.deadline_ms == NEVER:
        _request_votes(node, (node.leader,), node.term + 1, pre=True)
    progress = node.progress.get(message.sender)
    if message.pre and progress is not None:
        known = min(progress.match, node.log.commit)
        node.messages.append(Heartbeat(message.sender, node.id, node.term, known, node.reads.round))
    if message.pre:
        node.messages.append(VoteResponse(message.sender, node.id, node.term, granted=False, pre=True))


def handle_vote_response(node: Node, message: VoteResponse) -> None:
    """Count a vote response, if it belongs to the current campaign."""
    if message.pre:
        # A follower sends a pre-vote request only to its leader, to check whether that node still leads. A
        # leader would respond with a heartbeat, so any VoteResponse means that it has stepped down. Normally
        # the response is recognised by its sender. But ``node.leader`` is already 0 if the former leader has
        # meanwhile requested a pre-vote itself, so any grant that reaches a follower counts too.
        is_granted_to_follower = message.granted and node.role is Role.FOLLOWER
        # ``vote_requested_ms`` is 0 unless this node has asked since it last heard from a leader.
        if node.vote_requested_ms and (message.sender == node.leader or is_granted_to_follower):
            # Forget the former leader, and let the election timer expire at once.
            node.leader = node.expected_winner = 0
            node.deadline_ms = node.now_ms
            return
        # A granted pre-vote carries the term in which this node would campaign, and a rejected one the
        # current term.
        expected_term = node.term + 1 if message.granted else node.term
        if node.role is not Role.PRE_CANDIDATE or message.term != expected_term:
            return
    elif node.role is not Role.CANDIDATE:
        return

    # A *consent* is a weaker vote, from a replica that cannot prove that its log is complete.
    if message.consents:
        node.consents.add(message.sender)
    elif message.granted:
        # The voter was unsure of its log when it first responded. It has since caught up, so this vote counts
        # fully.
        node.consents.discard(message.sender)
    record_vote(node, message.sender, message.granted or message.consents)


def record_vote(node: Node, voter: int, granted: bool) -> None:
    """Count one vote, and act on the result if the election is decided. Only a voter's first response
    counts.
    """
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
