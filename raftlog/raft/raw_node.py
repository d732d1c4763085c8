"""The interface of the Raft core: inputs go in, :class:`Ready` comes out. Nothing here does I/O.

A host uses it like this::

    node.step(message, now_ms) / node.tick(now_ms) / node.propose(…)
    while node.has_ready():
        ready = node.ready()
        storage.append(ready.append)        # calls node.on_durable(sequence) once synced
        network.send(ready.messages)        # at once: the core holds back those that must wait
        apply(ready.committed); node.applied_to(index)

All calls come from one thread. A call that raises a typed error has changed nothing; an AssertionError
(:class:`~raftlog.raft.log.LogDiverged` above all) means that an invariant is violated, and the replica must
halt.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, Final

from raftlog.ensure import ensure
from raftlog.raft import (
    amnesia,
    election,
    follower,
    heartbeats,
    invariants,
    leader,
    proposals,
    quiescence,
    transfer,
)
from raftlog.raft.config import RaftConfig, RecoveredLog
from raftlog.raft.node import Node
from raftlog.raft.progress import Progress
from raftlog.raft.types import (
    LEADER,
    TERM_MAX,
    Append,
    AppendRequest,
    AppendResponse,
    ConfState,
    Entry,
    HardState,
    Heartbeat,
    HeartbeatResponse,
    InstallSnapshot,
    InstallSnapshotResponse,
    Message,
    ReadIndexRequest,
    ReadIndexResponse,
    Ready,
    Role,
    Snapshot,
    SoftState,
    TimeoutNow,
    VoteRequest,
    VoteResponse,
)
from raftlog.record.frame import Buffer


def _never(_replica: int) -> int:
    return 0


class RawNode:
    """One replica's Raft state machine.

    Args:
        config: settings, the replica id among them.
        recovered: what storage found.
        random: the only source of randomness; with a seed, every run is the same.
        now_ms: monotonic time in milliseconds, as in every later call.
    """

    __slots__ = ("_node", "_soft")

    def __init__(
        self, config: RaftConfig, recovered: RecoveredLog, random: random.Random, now_ms: int
    ) -> None:
        node = self._node = Node(config, recovered, random, now_ms)
        node.amnesiac = amnesia.is_amnesiac(recovered, node.confs, node.log.commit)
        node.in_doubt = node.amnesiac and recovered.is_doubtful
        self._soft = (self._node.role, self._node.term, 0)

    # -- inputs ----------------------------------------------------------------------------------------------

    def step(self, message: Message, now_ms: int) -> bool:
        """Handle a message from another replica.

        Returns:
            Whether the host has to look at this node: there is a Ready, or the node is quiet, or was until
            now.

        Raises:
            LogDiverged: the sender's log and this one differ where Raft proves that they cannot.
        """
        node = self._node
        ensure(message.to == node.id, "came to another replica", message, node.id)
        if now_ms > node.now_ms:
            node.now_ms = now_ms
        rested = node.quiet
        if rested and not quiescence.is_no_news(node, message):
            node.wake()
        if message.term == node.term or self._admit(message):
            _HANDLERS[type(message)](node, message)
        return rested or self.has_ready() or node.quiet

    def _admit(self, message: Message) -> bool:
        """Compare terms (Raft section 5.1). Returns whether the message is to be handled."""
        node = self._node
        if message.term < node.term:
            if isinstance(message, AppendRequest | Heartbeat | InstallSnapshot):
                # The sender leads in an older term, perhaps because leases protect it while this node
                # campaigned. This node's term makes it step down, and then this node can follow or be elected
                # again.
                node.messages.append(AppendResponse(message.sender, node.id, node.term, 0, True))
            elif isinstance(message, VoteRequest):
                node.messages.append(VoteResponse(message.sender, node.id, node.term, False, message.pre))
            return False
        if message.term > TERM_MAX:
            return False
        if isinstance(message, VoteRequest):
            if message.sender == node.leader:
                node.leader = 0  # it asks for a later term, so it no longer leads in this one: its lease ends
            if node.in_lease and not message.transfer and not election.is_promised(node, message):
                election.refuse_in_lease(node, message)
                return False
            if message.pre:
                return True
        elif isinstance(message, VoteResponse) and message.pre and message.granted:
            return True
        known = isinstance(message, AppendRequest | Heartbeat | InstallSnapshot)
        node.become_follower(message.term, message.sender if known else 0)
        return True

    def tick(
        self,
        now_ms: int,
        heard_ms: Callable[[int], int] = _never,
        answered_ms: Callable[[int], int] = _never,
    ) -> None:
        """Advance the time. Does nothing before ``deadline_ms``.

        Args:
            now_ms: time.
            heard_ms: replica id -> when the host last heard that replica's broker. 0: not lately, or the
                replica is out of service.
            answered_ms: replica id -> whatever this node had sent to that replica by then is answered, or
                never will be.
        """
        node = self._node
        node.advance(now_ms)
        if node.now_ms < node.deadline_ms:
            return
        late_ms = node.now_ms - node.deadline_ms
        if node.role is LEADER:
            leader.tick(node, late_ms, heard_ms, answered_ms)
        else:
            election.on_deadline(node, late_ms, heard_ms, answered_ms)

    @property
    def deadline_ms(self) -> int:
        """When ``tick`` next has something to do. Most inputs change it, and usually move it later."""
        return self._node.deadline_ms

    def propose(self, kind: int, payload: Buffer, leader_time_ms: int, head: bytes = b"") -> Entry:
        """Append an entry as leader. It is committed when it appears in ``Ready.committed``.

        Args:
            kind: a FrameKind other than CONF.
            payload: copied into the entry's frame.
            leader_time_ms: of the entry, by :meth:`leader_time_ms`; if the last entry's time is later, that
                is used.
            head: the payload's first bytes, if they are apart.

        Raises:
            NotLeader: nothing happened; details: leader (replica id or None), term.
            Busy: ``uncommitted_bytes_max`` would be passed; nothing happened.
        """
        return proposals.propose(self._node, kind, payload, leader_time_ms, head)

    def propose_conf(
        self, voters: Iterable[int], learners: Iterable[int], leader_time_ms: int, version: int = 0
    ) -> Entry:
        """Begin changing the configuration to these voters and learners, through a joint one if voters
        change.

        The change is complete once ``conf`` is no longer joint and its entry is committed. The leader appends
        the second step itself. A leader that is no longer a voter steps down when that is committed.

        Args:
            voters: replica ids.
            learners: replica ids.
            leader_time_ms: of the entry.
            version: see ``ConfState.version``; a new one may come with the same members.

        Raises:
            NotLeader: nothing happened.
            Busy: a change is under way, or the no-op is not committed yet; nothing happened.
            ConfigError: not a possible configuration; new voters must be learners first.
        """
        return proposals.propose_conf(self._node, voters, learners, leader_time_ms, version)

    def transfer_leadership(self, to: int, now_ms: int) -> None:
        """Transfer leadership to the voter ``to``. Meanwhile, for at most an election timeout, proposals
        raise Busy.

        Raises:
            NotLeader: nothing happened.
            ConfigError: ``to`` is not a voter.
        """
        node = self._node
        node.advance(now_ms)
        proposals.require_leader(node)
        transfer.begin(node, to)

    def read_index(self, context: int, now_ms: int) -> None:
        """Ask at which index a linearizable read may be served; the answer appears as (context, index) in
        ``Ready.reads``.

        No answer comes if leadership changes or a message is lost: the host must ask again with a new
        context.

        Raises:
            NotLeader: no leader is known.
        """
        node = self._node
        node.advance(now_ms)
        if node.role is LEADER:
            heartbeats.read(node, node.id, context)
        elif node.leader:
            heartbeats.forward_read(node, context)
        else:
            proposals.require_leader(node)

    def accept_loss(self, now_ms: int, silence_ms: int) -> bool:
        """Let an amnesiac replica vote and campaign again, although committed entries may be lost by that (an
        unclean election).

        Args:
            now_ms: time.
            silence_ms: nothing happens if the replica has heard a leader within this time, because it can
                then catch up with that leader.

        Returns:
            Whether the replica is an ordinary one now.
        """
        self._node.advance(now_ms)
        return amnesia.accept_loss(self._node, silence_ms)

    def campaign(
        self,
        now_ms: int,
        heard_ms: Callable[[int], int] = _never,
        answered_ms: Callable[[int], int] = _never,
    ) -> None:
        """Start a PreVote at once, if this replica may campaign and does not lead. If it campaigns already,
        and voters have yet to answer, nothing happens. For the other two arguments see :meth:`tick`."""
        node = self._node
        node.advance(now_ms)
        if node.role is not LEADER and node.is_promotable:
            if election.is_undecided(node, heard_ms, answered_ms):
                return
            node.wake()
            election.start_pre_vote(node, heard_ms)

    def peer_lost(self, replica: int, now_ms: int) -> None:
        """The connection to ``replica``'s broker broke.

        If it was the leader, its lease ends here, and this replica campaigns early, in the order of ranks. A
        leader sends nothing more to the replica until ``peer_restored``.
        """
        node = self._node
        node.advance(now_ms)
        if node.role is LEADER:
            node.wake()
            leader.peer_lost(node, replica)
        elif replica == node.leader:
            node.wake()
            election.leader_lost(node, replica)

    def peer_restored(self, replica: int, now_ms: int, *, forgot: bool = False) -> None:
        """The connection to ``replica``'s broker is back: a leader probes at once.

        Args:
            replica: the peer.
            now_ms: time.
            forgot: the peer is a new incarnation and may have lost entries that the former one acknowledged
                (a power cut with ``flush="interval"``). Those acknowledgements no longer count, and none of
                them may be passed to ``step`` after this call.
        """
        node = self._node
        node.advance(now_ms)
        if node.role is LEADER:
            node.wake()
            leader.peer_restored(node, replica, forgot)
        else:
            election.peer_restored(node, replica)

    def wake(self, now_ms: int, heard_ms: Mapping[int, int]) -> None:
        """Start the ordinary timers of a quiet node again. A node that is awake looks sooner after those
        that it waits for.

        The host must call this when it has not heard the broker of the node's leader, or on a leader the
        broker of a connected member, for an election timeout, or when that broker was restarted. Proposals
        and messages wake a node themselves.

        Args:
            now_ms: time.
            heard_ms: replica id -> when the host last heard its broker, as far as known. A follower's
                election timeout counts from there. A leader steps down within a heartbeat's time if it has
                not heard a quorum within an election timeout.
        """
        node = self._node
        node.advance(now_ms)
        quiescence.wake(node, heard_ms)

    def leader_heard(self, heard_ms: int) -> None:
        """The host last heard the broker of :attr:`leader` at ``heard_ms``, which renews a follower's lease
        as a heartbeat would. Call this before passing a VoteRequest to a follower: its leader may be quiet,
        or slow."""
        if self._node.leader:
            self._node.broker_heard_ms = heard_ms

    def on_durable(self, sequence: int) -> bool:
        """``Append.sequence`` and all before it are synced. Returns whether the host has to look at this
        node."""
        node = self._node
        for message in node.durability.confirm(sequence):
            self._release(message)
        if node.role is LEADER:
            if node.durability.index > node.log.commit:
                leader.advance_commit(node)
        else:
            follower.acknowledge(node)
            if node.amnesiac:
                amnesia.end_if_caught_up(node)
        log = node.log
        if log.memory_bytes > node.config.cache_bytes_max:
            log.evict(node.config.cache_bytes_max, node.durability.index)
        return self.has_ready() or node.quiet

    def _release(self, message: Message) -> None:
        """Send a message that had to wait for a sync, unless its term is over."""
        if message.term != self._node.term:
            return
        if isinstance(message, VoteRequest) and self._node.role is not Role.CANDIDATE:
            return  # this term has a leader now, and the log may have been truncated since
        if message.to == self._node.id:
            _HANDLERS[type(message)](self._node, message)
        else:
            self._node.messages.append(message)

    def on_loaded(self, to: int, entries: Sequence[Entry]) -> None:
        """The answer to a LoadRequest for ``to``: contiguous entries from its ``index`` on."""
        leader.on_loaded(self._node, to, entries)

    def on_load_failed(self, to: int) -> None:
        """A LoadRequest for ``to`` failed. The core repeats it after the follower's next answer."""
        leader.on_load_failed(self._node, to)

    def applied_to(self, index: int) -> None:
        """The host has applied the committed entries up to ``index``."""
        node = self._node
        log = node.log
        ensure(log.applied <= index <= log.applying, index, log)
        log.applied = index
        if log.memory_bytes > node.config.cache_bytes_max:
            log.evict(node.config.cache_bytes_max, node.durability.index)

    def evict(self, index: int) -> None:
        """The host has dropped the entries up to ``index``, durable and applied ones, from its memory. For a
        follower that needs them there will be a LoadRequest."""
        self._node.log.evict(0, min(index, self._node.durability.index))

    def step_down(self, now_ms: int) -> None:
        """Stop leading, in the same term, for example because the host's disk stalls. The follower with the
        longest log campaigns at once; this replica waits for a full election timeout."""
        node = self._node
        node.advance(now_ms)
        if node.role is LEADER:
            node.wake()
            leader.step_down(node)

    def restore(self, snapshot: Snapshot, now_ms: int, *, leader_time_ms: int = 0) -> bool:
        """The host holds ``snapshot`` durably; this follower's log is to begin after it.

        If this returns True, the snapshot replaces log and state machine. The host must make storage do the
        same durably (term and vote of earlier appends remain), and load the state machine, before it takes
        the next Ready, which tells the leader. If this returns False, the log has everything that the
        snapshot covers, and nothing changes.

        Args:
            snapshot: its ``conf`` becomes the configuration in force.
            now_ms: time.
            leader_time_ms: time of the entry at the snapshot's index, if known.
        """
        node = self._node
        node.advance(now_ms)
        node.wake()
        return follower.restore(node, snapshot, leader_time_ms)

    def on_snapshot_sent(self, to: int, index: int) -> None:
        """Follower ``to`` has installed the snapshot at ``index``. The host must call this or
        :meth:`on_snapshot_failed` for each replica in ``Ready.snapshots``, because the core sends it nothing
        else until then."""
        leader.on_snapshot_sent(self._node, to, index)

    def on_snapshot_failed(self, to: int) -> None:
        """A snapshot could not be sent to ``to``. The core asks for it again later."""
        leader.on_snapshot_failed(self._node, to)

    def on_prefix_dropped(self, first_index: int, prev_crc: int) -> None:
        """Storage removed the entries below ``first_index``; ``prev_crc`` is the crc of the last one removed.

        Only applied and durable entries may be removed, and a snapshot at or above ``first_index - 1`` must
        exist.
        """
        node = self._node
        ensure(first_index <= node.durability.index + 1, first_index, node.durability.index)
        node.log.drop_prefix(first_index, prev_crc)
        node.confs.forget_below(first_index - 1)

    def conf_at(self, index: int) -> ConfState:
        """The configuration in force at ``index``, for a snapshot there. ``index`` must be at least
        ``first_index - 1``."""
        return self._node.confs.at(index)

    # -- outputs ---------------------------------------------------------------------------------------------

    def has_ready(self) -> bool:
        """Whether ``ready()`` has anything to return."""
        node = self._node
        log, handed = node.log, node.last_hard_state
        return bool(
            node.replication_due
            or node.messages
            or log.applying != log.commit
            or log.persisting != log.last_index
            or node.term != handed.term
            or node.vote != handed.vote
            or node.durability.unassigned
            or node.loads
            or node.snapshots
            or node.reads_done
            or self._soft != (node.role, node.term, node.leader)
        )

    def ready(self) -> Ready:
        """Return what the host must do now; each thing once."""
        node = self._node
        if node.replication_due:
            leader.replicate(node)
        log, handed = node.log, node.last_hard_state
        append = None
        if log.persisting != log.last_index or node.term != handed.term or node.vote != handed.vote:
            append = self._take_append()
        if node.durability.unassigned:
            for message in node.durability.assign():
                self._release(message)
        messages, loads, snapshots, reads = node.messages, node.loads, node.snapshots, node.reads_done
        if messages:
            node.messages = []
        if loads or snapshots or reads:
            node.loads, node.snapshots, node.reads_done = [], [], []
        soft = (node.role, node.term, node.leader)
        soft_state = None
        if soft != self._soft:
            self._soft = soft
            soft_state = SoftState(*soft)
        return Ready(
            append,
            tuple(messages),
            log.take_committed() if log.applying != log.commit else (),
            soft_state,
            tuple(loads),
            tuple(reads),
            tuple(snapshots),
        )

    def _take_append(self) -> Append:
        """Entries that storage does not have, and term and vote if they changed. The commit index is written
        with them, never alone: without it, recovery only takes more time."""
        node = self._node
        entries = node.log.take_unpersisted()
        hard_state = HardState(node.term, node.vote, node.log.commit)
        changed = hard_state != node.last_hard_state
        node.last_hard_state = hard_state
        sequence = node.durability.next_sequence(node.log.persisting, node.term)
        return Append(sequence, hard_state if changed else None, entries)

    # -- state -----------------------------------------------------------------------------------------------

    @property
    def id(self) -> int:
        return self._node.id

    @property
    def role(self) -> Role:
        return self._node.role

    @property
    def term(self) -> int:
        return self._node.term

    @property
    def vote(self) -> int:
        """The replica that this one voted for in this term; 0: none."""
        return self._node.vote

    @property
    def leader(self) -> int:
        """The leader as far as this replica knows; 0: unknown."""
        return self._node.leader

    @property
    def expected_leader(self) -> int:
        """The leader, or else the replica that this one expects to be elected; 0: unknown."""
        return self._node.leader or self._node.awaited

    @property
    def serving(self) -> bool:
        """Whether this is a leader whose own no-op is applied. Its state machine then has everything that was
        ever committed (Raft section 8)."""
        node = self._node
        return node.role is LEADER and node.log.applied >= node.term_start

    @property
    def quiet(self) -> bool:
        """Whether this node is quiet: it has no deadline until something wakes it (see ``quiescence``)."""
        return self._node.quiet

    @property
    def amnesiac(self) -> bool:
        """Whether this replica may have lost entries that it acknowledged, and has not caught up with a
        leader yet."""
        return self._node.amnesiac

    @property
    def was_cured(self) -> bool:
        """Whether its amnesia has ended because it caught up with a leader, and not in another way."""
        return self._node.was_cured

    @property
    def leader_heard_ms(self) -> int:
        """When this replica last heard a leader; if it leads, before it was elected."""
        return self._node.leader_heard_ms

    @property
    def commit(self) -> int:
        return self._node.log.commit

    @property
    def applied(self) -> int:
        return self._node.log.applied

    @property
    def durable_index(self) -> int:
        """The log is durable here up to this index."""
        return self._node.durability.index

    @property
    def first_index(self) -> int:
        """The first index still in the log."""
        return self._node.log.first_index

    @property
    def last_index(self) -> int:
        return self._node.log.last_index

    @property
    def last_crc(self) -> int:
        """crc of the last entry's frame: ``prev_crc`` of the next."""
        return self._node.log.last_crc

    def leader_time_ms(self, now_ms: int, wall_ms: int) -> int:
        """The leader time of an entry that is proposed now (see ``log_time``). The first one in a log has
        that of the wall clock, which matters to nobody afterwards."""
        return self._node.log_time.begin(wall_ms, now_ms)

    @property
    def last_leader_time_ms(self) -> int:
        """Time of the last entry; 0 if unknown."""
        return self._node.log.last_leader_time_ms

    @property
    def conf(self) -> ConfState:
        """The configuration in force: the last one in the log, committed or not."""
        return self._node.confs.current

    @property
    def conf_settled(self) -> bool:
        """Whether that configuration is committed and not joint, so that the next change may begin."""
        return self._node.conf_settled

    @property
    def progress(self) -> Mapping[int, Progress]:
        """On a leader: every other member by replica id; empty on others. Read only."""
        return self._node.progress

    def last_index_of(self, term: int) -> int:
        """The last index in the log whose term is ``term`` or lower; ``first_index - 1`` if there is none."""
        log = self._node.log
        return log.find_conflict_by_term(log.last_index, term)

    def entries_in_memory(self, low: int, high: int) -> list[Entry] | None:
        """Entries [low, high); None if some are not in memory."""
        return self._node.log.slice(low, high)

    def check_invariants(self) -> None:
        """Assert the invariants that hold between two inputs (for tests).

        Raises:
            AssertionError: the first invariant that is violated.
        """
        invariants.check_invariants(self._node)


def _handle_install_snapshot(node: Node, message: InstallSnapshot) -> None:
    node.heard_leader(message.sender)  # the host handles the snapshot's bytes: see restore


def _handle_install_snapshot_response(node: Node, message: InstallSnapshotResponse) -> None:
    if message.sender in node.progress:
        node.progress[message.sender].heard_ms = node.now_ms


def _handle_timeout_now(node: Node, message: TimeoutNow) -> None:
    if node.role is not LEADER and node.is_promotable:
        election.start_election(node, transfer=True)


def _handle_read_index(node: Node, message: ReadIndexRequest) -> None:
    if node.role is LEADER:
        heartbeats.read(node, message.sender, message.context)


def _handle_read_index_response(node: Node, message: ReadIndexResponse) -> None:
    node.reads_done.append((message.context, message.index))


_HANDLERS: Final[dict[type[Any], Callable[[Node, Any], None]]] = {
    AppendRequest: follower.handle_append,
    AppendResponse: leader.handle_append_response,
    Heartbeat: follower.handle_heartbeat,
    HeartbeatResponse: leader.handle_heartbeat_response,
    VoteRequest: election.handle_vote_request,
    VoteResponse: election.handle_vote_response,
    InstallSnapshot: _handle_install_snapshot,
    InstallSnapshotResponse: _handle_install_snapshot_response,
    TimeoutNow: _handle_timeout_now,
    ReadIndexRequest: _handle_read_index,
    ReadIndexResponse: _handle_read_index_response,
}
