"""The state of one Raft node, and the operations that all roles share: terms, roles, timers, the log and the
outbox.

Raft's logic lives in modules of functions that operate on a :class:`Node`. Each module calls only those below
it::

    raw_node      the public interface: dispatches inputs, assembles Ready
    election      timers, PreVote, votes, becoming leader
    leader        replication, commit, stepping down                 follower    appends, acknowledgements
    proposals     entries into a leader's log, configuration changes
    heartbeats    CheckQuorum, ReadIndex                             transfer    leadership transfer
    quiescence    idle groups send nothing
    node          this module

Nothing here reads a clock: ``now_ms`` is the time of the last input that carried one.
"""

from __future__ import annotations  # The class member `random` would hide the type of that name.

import random
from collections import deque
from collections.abc import Sequence
from typing import Final

from raftlog.raft.config import RaftConfig, RecoveredLog
from raftlog.raft.confstack import ConfStack
from raftlog.raft.durability import Durability
from raftlog.raft.log import RaftLog
from raftlog.raft.log_time import LogTime
from raftlog.raft.progress import Progress
from raftlog.raft.quorum import is_voter, voter_ids
from raftlog.raft.types import LEADER, Entry, HardState, LoadRequest, Message, Role
from raftlog.record.frame import CONF
from raftlog.util.ensure import ensure

NEVER: Final = 2**62
"""The deadline of a node that has no timer running."""


class ReadQueue:
    """Tracks the linearizable reads on a leader from their arrival until a quorum confirms them."""

    __slots__ = ("arrived", "confirmed", "round", "waiting")

    def __init__(self) -> None:
        self.arrived: list[tuple[int, int]] = []
        """The ReadIndex requests that wait for the leader's next round of heartbeats, as (requesting replica
        id, request context).
        """
        self.waiting: deque[tuple[int, int, int, int]] = deque()
        """The ReadIndex requests whose heartbeats have been sent, and that wait for responses from a quorum.

        Each tuple holds the heartbeat round, the commit index to return, the requesting replica's id and the
        request's context.
        """
        self.round = 0
        self.confirmed = 0


class Node:
    """The state of one Raft node.

    Fields are grouped by role. For example, the leader's fields are valid only while ``role`` is LEADER.
    """

    __slots__ = (
        "ack_due_index",
        "acked_index",
        "amnesiac",
        "broker_heard_ms",
        "catch_up_index",
        "config",
        "confs",
        "consents",
        "deadline_ms",
        "durability",
        "expected_leader_since_ms",
        "expected_winner",
        "fast_retry_until_ms",
        "has_caught_up_from_amnesia",
        "id",
        "idle_since_ms",
        "in_doubt",
        "last_activity",
        "last_hard_state",
        "leader",
        "leader_heard_ms",
        "loads",
        "log",
        "log_time",
        "matched_index",
        "may_win",
        "messages",
        "now_ms",
        "progress",
        "promised_term",
        "promised_to",
        "quiet",
        "random",
        "reads",
        "reads_done",
        "replication_due",
        "role",
        "snapshots",
        "term",
        "term_start",
        "timeout_now_sent_ms",
        "timer_extended_after_stall",
        "transfer_to",
        "transfer_until_ms",
        "uncommitted_bytes",
        "vote",
        "vote_requested_ms",
        "votes",
    )

    def __init__(
        self, config: RaftConfig, recovered: RecoveredLog, random: random.Random, now_ms: int
    ) -> None:
        self.config = config
        self.id = config.id
        self.random = random
        self.now_ms = now_ms
        self.log = RaftLog(recovered)
        self.log_time = LogTime(self.log.last_leader_time_ms, now_ms)
        self.confs = ConfStack(recovered.confs)
        self.term = recovered.hard_state.term
        self.vote = recovered.hard_state.vote
        ensure(self.term >= self.log.last_term, self.term, self.log.last_term)
        self.durability = Durability(self.log.last_index, self.term)
        self.last_hard_state = HardState(self.term, self.vote, recovered.hard_state.commit)
        """The hard state that was last handed to storage."""
        self.role = Role.FOLLOWER
        self.leader = 0
        self.amnesiac = False
        """True if this replica may have lost entries that it acknowledged, and must not vote (see
        ``amnesia``).
        """
        self.in_doubt = False
        """True if this replica cannot prove that its log is complete, because storage dropped an unreadable
        end.

        It has lost entries only if synced data was damaged. Such a replica may campaign, but gives candidates
        a weaker "consent" instead of a vote (see ``amnesia``).
        """
        self.has_caught_up_from_amnesia = False
        """True if this replica may have lost acknowledged entries (was amnesiac), but has since caught up
        with a leader.
        """
        self.catch_up_index = -1
        """The log index that this replica must reach before it may vote again, if it may have lost
        acknowledged entries. The value is -1 until this term's leader has sent its commit index.
        """
        # Fields for timers.
        self.deadline_ms = NEVER
        self.leader_heard_ms = now_ms
        self.broker_heard_ms = 0
        """When the leader's broker was last heard from, as reported by the host. While there is no leader,
        this refers to the broker of ``expected_winner``. The time is used only to delay votes and campaigns.
        """
        self.quiet = False
        """True while the node is quiesced: it has no deadline and sends nothing (see ``quiescence``)."""
        self.timer_extended_after_stall = False
        """True if the election timer expired while the event loop was stalled, and has already been extended
        once.
        """
        self.fast_retry_until_ms = 0
        """The time until which this node uses short election timeouts, because its connection to the leader's
        broker broke.
        """
        self.vote_requested_ms = 0
        """When this node last requested a vote or pre-vote. The value is 0 if it has not, or if it has heard
        from a leader since.
        """
        voters = self.confs.current.voters
        self.expected_winner = self.vote or (voters[0] if self.term == 0 and voters else 0)
        """The replica that this node expects to become leader, or 0 if there is none. This is the replica
        that it voted for or, in a new group, the first voter, which campaigns as soon as it is created.
        """
        self.expected_leader_since_ms = now_ms
        """When this node started waiting for the replica ``expected_winner`` to win its election."""
        self.promised_to = 0
        """The replica whose pre-vote this node granted last. The node will also vote for it in
        ``promised_term``.
        """
        self.promised_term = 0
        # Fields that are valid only on a candidate or pre-candidate.
        self.may_win = False
        """True if a majority of the voters was on live brokers when this node began to campaign."""
        self.votes: dict[int, bool] = {}
        self.consents: set[int] = set()
        """The voters that support this candidate, but cannot prove that their own logs are complete.

        Their support counts for less than a full vote (see ``amnesia``).
        """
        # Fields that are valid only on a follower.
        self.matched_index = 0
        """The log is known to match the log of this term's leader up to this index."""
        self.acked_index = 0
        self.ack_due_index = -1
        """The log index that this follower has to acknowledge as soon as it is durable, or -1 if there is
        none.

        The leader is waiting for that response, so the follower sends it even if it has acknowledged the
        index before.
        """
        # Fields that are valid only on the leader.
        self.progress: dict[int, Progress] = {}
        self.term_start = 0
        """The index of the no-op with which this leader began its term."""
        self.uncommitted_bytes = 0
        self.last_activity = (0, 0)
        """The last log index and the ReadIndex round at the time when the leader last saw activity.

        If both stay unchanged for long enough, the Raft group is idle and may stop its heartbeats (quiesce).
        """
        self.idle_since_ms = 0
        self.transfer_to = 0
        """The follower to which leadership is being transferred, or 0 if no transfer is in progress."""
        self.transfer_until_ms = 0
        self.timeout_now_sent_ms = 0
        """When the target of the leadership transfer was sent TimeoutNow, or 0 if it has not been sent
        yet.
        """
        self.reads = ReadQueue()
        self.replication_due = False
        """True if something may have to be sent to followers. The flag is checked once, when the host takes
        the Ready.
        """
        # Outputs that are collected for the next Ready.
        self.messages: list[Message] = []
        self.loads: list[LoadRequest] = []
        self.snapshots: list[int] = []
        self.reads_done: list[tuple[int, int]] = []
        self.become_follower(self.term, 0)

    # -- configuration ---------------------------------------------------------------------------------------

    @property
    def is_promotable(self) -> bool:
        """Whether this node may campaign.

        The node must be a voter in the current configuration, or in an earlier one that may still end up in
        effect. A replica that may have lost entries must not campaign. The exception is a replica that is
        only *in doubt* (see ``amnesia``).

        A leader may append the configuration that removes it, and fail before any other node has that entry.
        Its log may then be the longest, so nodes that need its vote cannot win. It must be able to campaign
        itself and finish the change (thesis section 4.2.2). Its own vote does not count in that election.
        """
        if self.amnesiac and not self.in_doubt:
            return False
        return any(is_voter(conf, self.id) for conf in self.confs.possible(self.log.commit))

    @property
    def conf_settled(self) -> bool:
        """Whether the current configuration is committed and not joint."""
        return self.log.commit >= self.confs.current_index and not self.confs.current.is_joint

    def rank(self, lost: int) -> int:
        """Return the number of voters with a lower id than this node, not counting the replica ``lost``."""
        return sum(1 for voter in voter_ids(self.confs.current) if voter < self.id and voter != lost)

    # -- time ------------------------------------------------------------------------------------------------

    @property
    def alive_since_ms(self) -> int:
        """The liveness cutoff: a broker counts as alive if it was heard from after this time."""
        return max(0, self.now_ms - self.config.election_timeout_ms)

    def advance(self, now_ms: int) -> None:
        """Advance the node's clock to the host's time. The clock never goes backwards."""
        if now_ms > self.now_ms:
            self.now_ms = now_ms

    def arm_election(self) -> None:
        """Restart the election timer with a random timeout, which avoids split votes (Raft section 5.2)."""
        timeout = self.config.election_timeout_ms
        self.deadline_ms = self.now_ms + timeout + int(timeout * self.random.random())
        self.timer_extended_after_stall = False
        self.quiet = False

    def tick_soon(self) -> None:
        """Make this leader's next tick happen within one heartbeat interval, because followers have something
        to acknowledge or to be told.
        """
        soon_ms = self.now_ms + self.config.heartbeat_ms
        if soon_ms < self.deadline_ms:
            self.deadline_ms = soon_ms

    def quiesce(self) -> None:
        """Quiesce this leader or follower: stop its timer and evict its entries from memory.

        A host may have thousands of quiesced groups, and no follower needs their entries.
        """
        self.quiet = True
        self.deadline_ms = NEVER
        self.log.evict(0, self.durability.index)

    def wake(self) -> None:
        """Restart the timers of a quiesced node. The time spent quiesced does not count as silence of any
        member.
        """
        if not self.quiet:
            return
        if self.role is LEADER:
            self.quiet = False
            self.idle_since_ms = self.now_ms
            for progress in self.progress.values():
                progress.heard_ms = self.now_ms
            self.deadline_ms = self.now_ms + self.config.heartbeat_ms
        else:
            self.arm_election()

    @property
    def in_lease(self) -> bool:
        """Whether this node must reject vote requests because it has a current leader (thesis section
        4.2.3).
        """
        if self.role is LEADER:
            return True
        heard_ms = max(self.leader_heard_ms, self.broker_heard_ms)
        return self.leader != 0 and self.now_ms - heard_ms < self.config.election_timeout_ms

    # -- roles -----------------------------------------------------------------------------------------------

    def become_follower(self, term: int, leader: int) -> None:
        """Become a follower of ``leader`` (0 if unknown) in ``term``, which must be the current term or a
        later one.
        """
        ensure(term >= self.term, term, self.term)
        self.vote_requested_ms = 0
        if term > self.term:
            self.term = term
            self.vote = 0
            self.expected_winner = 0
            self.catch_up_index = -1

        self.role = Role.LEARNER if self.id in self.confs.current.learners else Role.FOLLOWER
        self.leader = leader
        if leader:
            self.expected_winner = 0

        # Reset the state of a candidate and of a follower, and then that of a leader.
        self.votes = {}
        self.consents = set()
        self.broker_heard_ms = 0
        self.matched_index = self.acked_index = 0
        self.ack_due_index = -1

        self.progress = {}
        self.term_start = 0
        self.uncommitted_bytes = 0
        self.replication_due = False
        self.transfer_to = 0
        if self.reads.round or self.reads.arrived:
            self.reads = ReadQueue()
        self.loads.clear()
        self.snapshots.clear()

        # Restart the election timer, except while this node has no leader and is retrying quickly because the
        # previous leader's broker was lost (until ``fast_retry_until_ms``). A message from another candidate
        # must not delay its next attempt then.
        if leader or self.now_ms >= self.fast_retry_until_ms:
            self.arm_election()

    def heard_leader(self, leader: int) -> None:
        """Renew the lease and restart the election timer, after a message from this term's leader."""
        if self.role is LEADER:
            raise AssertionError("two leaders in a term", self.term, self.id, leader)
        if self.leader != leader:
            ensure(self.leader == 0, "two leaders in a term", self.term, self.leader, leader)
            self.become_follower(self.term, leader)
        self.leader_heard_ms = self.now_ms
        self.fast_retry_until_ms = 0
        self.vote_requested_ms = 0
        self.arm_election()

    # -- log -------------------------------------------------------------------------------------------------

    def append(self, entries: Sequence[Entry]) -> bool:
        """Append entries to the log, and return whether the configuration changed."""
        self.log.append(entries)
        changed = False
        for entry in entries:
            if entry.kind == CONF:
                self.confs.push(entry)
                changed = True
        return changed

    def truncate(self, index: int) -> bool:
        """Truncate the log from ``index`` on, and return whether the configuration changed."""
        self.log.truncate(index)
        self.durability.truncate(index)
        return self.confs.truncate(index)
