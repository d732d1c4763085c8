"""The state of one Raft node and the steps that every role shares: terms, roles, timers, the log, the outbox.

Raft's logic is in modules of functions on a :class:`Node`. Each module calls only those below it::

    raw_node      the public interface: dispatches inputs, assembles Ready
    election      timers, PreVote, votes, becoming leader
    leader        replication, commit, stepping down                 follower    appends, acknowledgements
    proposals     entries into a leader's log, configuration changes
    heartbeats    CheckQuorum, ReadIndex                             transfer    leadership transfer
    quiescence    idle groups send nothing
    node          this module

Nothing here reads a clock: ``now_ms`` is the time of the last input that carried one.
"""

from __future__ import annotations

import random
from collections import deque
from collections.abc import Sequence
from typing import Final

from raftlog.ensure import ensure
from raftlog.raft.config import RaftConfig, RecoveredLog
from raftlog.raft.confstack import ConfStack
from raftlog.raft.durability import Durability
from raftlog.raft.log import RaftLog
from raftlog.raft.log_time import LogTime
from raftlog.raft.progress import Progress
from raftlog.raft.quorum import is_voter, voter_ids
from raftlog.raft.types import LEADER, Entry, HardState, LoadRequest, Message, Role
from raftlog.record.frame import CONF

NEVER: Final = 2**62
"""Deadline of a node that waits for nothing."""


class ReadQueue:
    """Linearizable reads on a leader, from arrival to confirmation."""

    __slots__ = ("arrived", "confirmed", "round", "waiting")

    def __init__(self) -> None:
        self.arrived: list[tuple[int, int]] = []
        """(replica that asks, its context) of reads that are not in a round yet."""
        self.waiting: deque[tuple[int, int, int, int]] = deque()
        """(round, commit index, replica, context) of reads whose round is not confirmed."""
        self.round = 0
        self.confirmed = 0


class Node:
    """The state of one node. Fields below "leader" are valid only while ``role`` is LEADER, and so on."""

    __slots__ = (
        "ack_due_index",
        "acked_index",
        "amnesiac",
        "asked_ms",
        "awaited",
        "awaited_ms",
        "broker_heard_ms",
        "catch_up_index",
        "config",
        "confs",
        "consents",
        "deadline_ms",
        "durability",
        "fast_retry_until_ms",
        "forgave_stall",
        "id",
        "idle_seen",
        "idle_since_ms",
        "in_doubt",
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
        "transfer_to",
        "transfer_told_ms",
        "transfer_until_ms",
        "uncommitted_bytes",
        "vote",
        "votes",
        "was_cured",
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
        """The hard state that storage was last given."""
        self.role = Role.FOLLOWER
        self.leader = 0
        self.amnesiac = False
        """This replica may have lost entries that it acknowledged, and must not vote (see ``amnesia``)."""
        self.in_doubt = False
        """An amnesiac replica that may have lost nothing, and consents to candidates instead."""
        self.was_cured = False
        """It was amnesiac, and has caught up with a leader."""
        self.catch_up_index = -1
        """The index that the log of an amnesiac replica must reach; -1: this term's leader has not sent
        one."""
        # timers
        self.deadline_ms = NEVER
        self.leader_heard_ms = now_ms
        self.broker_heard_ms = 0
        """When the broker of the leader, or of ``awaited``, was heard, as far as the host has said. Votes and
        campaigns are delayed because of it, and nothing else depends on it."""
        self.quiet = False
        """The node has no deadline and sends nothing (see ``quiescence``)."""
        self.forgave_stall = False
        """The election timer expired while the event loop was stalled, and was extended once."""
        self.fast_retry_until_ms = 0
        """Until this time the leader's broker is known to be lost, and election timeouts are short."""
        self.asked_ms = 0
        """When this node last asked for a vote or pre-vote, and nobody who leads has answered since; 0: it
        has not."""
        voters = self.confs.current.voters
        self.awaited = self.vote or (voters[0] if self.term == 0 and voters else 0)
        """Who is about to lead, as far as this node knows: who got its vote, and in a new group the
        first voter, which campaigns as soon as it is there. 0: nobody."""
        self.awaited_ms = now_ms
        """Since when."""
        self.promised_to = 0
        """Whose pre-vote this node granted last: it will also vote for that replica in ``promised_term``."""
        self.promised_term = 0
        # candidates
        self.may_win = False
        """A majority of the voters was on living brokers when this node began to campaign."""
        self.votes: dict[int, bool] = {}
        self.consents: set[int] = set()
        """Who of those that voted for this node is in doubt (see ``amnesia``)."""
        # followers
        self.matched_index = 0
        """The log is known to agree with that of this term's leader up to here."""
        self.acked_index = 0
        self.ack_due_index = -1
        """Send an acknowledgement once this index is durable, even if it is no news; -1: none is due."""
        # leader
        self.progress: dict[int, Progress] = {}
        self.term_start = 0
        """Index of this term's no-op."""
        self.uncommitted_bytes = 0
        self.idle_seen = (0, 0)
        """(last index, round of reads) when the group was last found active."""
        self.idle_since_ms = 0
        self.transfer_to = 0
        """Follower to which leadership is being transferred; 0: none."""
        self.transfer_until_ms = 0
        self.transfer_told_ms = 0
        """When that follower was told to campaign; 0: it was not yet."""
        self.reads = ReadQueue()
        self.replication_due = False
        """Something may have to be sent to followers; checked once, when Ready is taken."""
        # outbox
        self.messages: list[Message] = []
        self.loads: list[LoadRequest] = []
        self.snapshots: list[int] = []
        self.reads_done: list[tuple[int, int]] = []
        self.become_follower(self.term, 0)

    # -- configuration ---------------------------------------------------------------------------------------

    @property
    def is_promotable(self) -> bool:
        """Whether this node may campaign: it is a voter of the configuration in force, or of one that may
        still turn out to be, and not amnesiac.

        A leader may append the configuration that removes it, and fail before any other node has that entry.
        Its log may then be the longest, so nodes that need its vote cannot win. It must be able to campaign
        itself and finish the change (thesis section 4.2.2). Its own vote does not count then.
        """
        if self.amnesiac and not self.in_doubt:
            return False
        return any(is_voter(conf, self.id) for conf in self.confs.possible(self.log.commit))

    @property
    def conf_settled(self) -> bool:
        """Whether the configuration in force is committed and not joint."""
        return self.log.commit >= self.confs.current_index and not self.confs.current.is_joint

    def rank(self, lost: int) -> int:
        """Number of voters with a lower id than this node, not counting ``lost``."""
        return sum(1 for voter in voter_ids(self.confs.current) if voter < self.id and voter != lost)

    # -- time ------------------------------------------------------------------------------------------------

    @property
    def alive_since_ms(self) -> int:
        """A broker that was heard after this time is alive."""
        return max(0, self.now_ms - self.config.election_timeout_ms)

    def advance(self, now_ms: int) -> None:
        """Set the time to the host's; it never goes back."""
        if now_ms > self.now_ms:
            self.now_ms = now_ms

    def arm_election(self) -> None:
        """Wait for a full random timeout before campaigning (Raft section 5.2: randomness avoids split
        votes)."""
        timeout = self.config.election_timeout_ms
        self.deadline_ms = self.now_ms + timeout + int(timeout * self.random.random())
        self.forgave_stall = False
        self.quiet = False

    def tick_soon(self) -> None:
        """On a leader: followers have something to answer or to be told, so look after them within a
        heartbeat's time."""
        self.deadline_ms = min(self.deadline_ms, self.now_ms + self.config.heartbeat_ms)

    def quiesce(self) -> None:
        """Become quiet, as a leader or as a follower. A host may have thousands of quiet groups, so they keep
        no entries in memory; no follower needs them."""
        self.quiet = True
        self.deadline_ms = NEVER
        self.log.evict(0, self.durability.index)

    def wake(self) -> None:
        """Start the ordinary timers again. The quiet time does not count as silence of anybody."""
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
        """Whether votes must be refused because there is a leader (thesis section 4.2.3)."""
        if self.role is LEADER:
            return True
        heard_ms = max(self.leader_heard_ms, self.broker_heard_ms)
        return self.leader != 0 and self.now_ms - heard_ms < self.config.election_timeout_ms

    # -- roles -----------------------------------------------------------------------------------------------

    def become_follower(self, term: int, leader: int) -> None:
        """Follow ``leader`` (0: not known yet) in ``term``, which is the current or a later one."""
        ensure(term >= self.term, term, self.term)
        self.asked_ms = 0
        if term > self.term:
            self.term = term
            self.vote = 0
            self.awaited = 0
            self.catch_up_index = -1
        self.role = Role.LEARNER if self.id in self.confs.current.learners else Role.FOLLOWER
        self.leader = leader
        if leader:
            self.awaited = 0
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
        if leader or self.now_ms >= self.fast_retry_until_ms:
            self.arm_election()
        # Otherwise the leader's broker is known to be lost, and a message of another candidate must not delay
        # this node's next try.

    def heard_leader(self, leader: int) -> None:
        """A message of this term's leader arrived: renew its lease."""
        ensure(self.role is not LEADER, "two leaders in a term", self.term, self.id, leader)
        if self.leader != leader:
            ensure(self.leader == 0, "two leaders in a term", self.term, self.leader, leader)
            self.become_follower(self.term, leader)
        self.leader_heard_ms = self.now_ms
        self.fast_retry_until_ms = 0
        self.asked_ms = 0
        self.arm_election()

    # -- log -------------------------------------------------------------------------------------------------

    def append(self, entries: Sequence[Entry]) -> bool:
        """Add entries at the end. Returns whether the configuration changed."""
        self.log.append(entries)
        changed = False
        for entry in entries:
            if entry.kind == CONF:
                self.confs.push(entry)
                changed = True
        return changed

    def truncate(self, index: int) -> bool:
        """Truncate the log from ``index`` on. Returns whether the configuration changed."""
        self.log.truncate(index)
        self.durability.truncate(index)
        return self.confs.truncate(index)
