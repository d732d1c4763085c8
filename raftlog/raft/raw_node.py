"""The interface of the Raft core. The host passes in inputs and takes out a :class:`Ready`. Nothing here does
I/O.

A host uses it like this::

    node.step(message, now_ms) / node.tick(now_ms) / node.propose(…)
    while node.has_ready():
        ready = node.ready()
        storage.append(ready.append)        # calls node.on_durable(sequence) once synced
        network.send(ready.messages)        # at once: the core holds back those that must wait
        apply(ready.committed); node.applied_to(index)

All calls must come from one thread. A call that raises one of raftlog's errors has changed nothing. An
AssertionError (most importantly :class:`~raftlog.raft.log.LogDiverged`) means that an invariant is violated,
and the replica must halt.
"""

import random
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, Final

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
from raftlog.util.ensure import ensure


def _never_heard_ms(_replica: int) -> int:
    return 0


class RawNode:
    """One replica's Raft state machine.

    Args:
        config: The settings, including the replica id.
        recovered: The log and hard state that storage recovered.
        random: The only source of randomness. With a fixed seed, every run is the same.
        now_ms: The monotonic time in milliseconds, as in every later call.
    """

    __slots__ = ("_node", "_soft_state")

    def __init__(
        self, config: RaftConfig, recovered: RecoveredLog, random: random.Random, now_ms: int
    ) -> None:
        node = self._node = Node(config, recovered, random, now_ms)
        node.amnesiac = amnesia.is_amnesiac(recovered, node.confs, node.log.commit)
        node.in_doubt = node.amnesiac and recovered.is_doubtful
        self._soft_state = (self._node.role, self._node.term, 0)

    # -- inputs ----------------------------------------------------------------------------------------------

    def step(self, message: Message, now_ms: int) -> bool:
        """Handle a message from another replica.

        Returns:
            True if the host must process this node afterwards. That is the case if the node has work for the
            host (a Ready), is idle (quiesced), or was woken by this message.

        Raises:
            LogDiverged: The sender's log differs from this one where Raft guarantees that they match.
        """
        node = self._node
        if message.to != node.id:
            raise AssertionError("a message was delivered to the wrong replica", message, node.id)
        if now_ms > node.now_ms:
            node.now_ms = now_ms
        was_quiesced = node.quiet
        if was_quiesced and not quiescence.can_stay_quiesced(node, message):
            node.wake()
        if message.term == node.term or self._apply_term_rules(message):
            _HANDLERS[type(message)](node, message)
        return was_quiesced or self.has_ready() or node.quiet

    def _apply_term_rules(self, message: Message) -> bool:
        """Apply the rules for a message of a different term (Raft section 5.1), and return whether to handle
        it.
        """
        node = self._node
        if message.term < node.term:
            self._respond_to_stale_message(message)
            return False

        # From here on, the message's term is higher than this node's, because the caller handles equal terms.
        # Terms serve as Kafka's leader epochs, which are int32, so ignore a term that would not fit.
        if message.term > TERM_MAX:
            return False

        if isinstance(message, VoteRequest):
            if message.sender == node.leader:
                # The leader is campaigning for a later term, so it no longer leads in this one, and its lease
                # ends.
                node.leader = 0
            # While this node has a current leader (a lease), it does not let a candidate raise its term. The
            # exceptions are a leadership transfer, and a vote that this node has promised in a pre-vote.
            if node.in_lease and not message.transfer and not election.is_promised(node, message):
                election.reject_during_lease(node, message)
                return False
            if message.pre:
                return True  # A pre-vote request does not raise the receiver's term.
        elif isinstance(message, VoteResponse) and message.pre and message.granted:
            return True  # A granted pre-vote carries the term in which this node would campaign.

        is_from_leader = isinstance(message, AppendRequest | Heartbeat | InstallSnapshot)
        node.become_follower(message.term, message.sender if is_from_leader else 0)
        return True

    def _respond_to_stale_message(self, message: Message) -> None:
        """Tell a leader or a candidate of an older term about the current term."""
        node = self._node
        if isinstance(message, AppendRequest | Heartbeat | InstallSnapshot):
            # The sender is the leader of an older term. That can happen if leases kept it in office while
            # this node campaigned and raised its own term. Respond with the higher term, which makes the
            # sender step down. This node can then follow a new leader or be elected.
            node.messages.append(AppendResponse(message.sender, node.id, node.term, index=0, rejected=True))
        elif isinstance(message, VoteRequest):
            node.messages.append(
                VoteResponse(message.sender, node.id, node.term, granted=False, pre=message.pre)
            )

    def tick(
        self,
        now_ms: int,
        heard_ms: Callable[[int], int] = _never_heard_ms,
        answered_ms: Callable[[int], int] = _never_heard_ms,
    ) -> None:
        """Advance the time and run the node's timer. Nothing happens before ``deadline_ms``.

        Args:
            now_ms: The current monotonic time.
            heard_ms: Maps a replica id to when the host last heard from that replica's broker. Returns 0 if
                that was not recently, or if the replica is out of service.
            answered_ms: Maps a replica id to the time up to which that replica has processed this node's
                messages. Any message sent until then that still has no response will never get one.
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
        """The time at which ``tick`` next has work to do. Most inputs change it, and usually move it
        later.
        """
        return self._node.deadline_ms

    def propose(self, kind: int, payload: Buffer, leader_time_ms: int, head: bytes = b"") -> Entry:
        """Append an entry as the leader. The entry is committed when it appears in ``Ready.committed``.

        Args:
            kind: A FrameKind other than CONF.
            payload: The data, which is copied into the encoded entry.
            leader_time_ms: The entry's time, from :meth:`leader_time_ms`. If the previous entry's time is
                later, that time is used instead.
            head: An optional prefix of the payload, for callers that hold it in a separate buffer.

        Raises:
            NotLeader: This replica is not the leader. Nothing was appended. The details are ``leader``
                (always None) and ``term``.
            Busy: ``uncommitted_bytes_max`` would be exceeded, or leadership is being transferred. Nothing was
                appended.
        """
        return proposals.propose(self._node, kind, payload, leader_time_ms, head)

    def propose_conf(
        self, voters: Iterable[int], learners: Iterable[int], leader_time_ms: int, version: int = 0
    ) -> Entry:
        """Begin changing the configuration to the given voters and learners.

        If the voters change, the group passes through a joint configuration, and the leader appends the
        second step itself. The change is complete once ``conf`` is no longer joint and its entry is
        committed. A leader that is no longer a voter steps down at that point.

        Args:
            voters: The replica ids of the new voters.
            learners: The replica ids of the new learners.
            leader_time_ms: The entry's time.
            version: See ``ConfState.version``. The version may increase while the members stay the same.

        Raises:
            NotLeader: This replica is not the leader. Nothing was appended.
            Busy: Another change is in progress, or this term's no-op is not committed yet. Nothing was
                appended.
            ConfigError: The configuration is invalid. In particular, new voters must be learners first.
        """
        return proposals.propose_conf(self._node, voters, learners, leader_time_ms, version)

    def transfer_leadership(self, to: int, now_ms: int) -> None:
        """Transfer leadership to the voter ``to``.

        Proposals raise Busy during the transfer, which normally lasts at most one election timeout.

        Raises:
            NotLeader: This replica is not the leader. Nothing has changed.
            ConfigError: ``to`` is not a voter.
        """
        node = self._node
        node.advance(now_ms)
        proposals.require_leader(node)
        transfer.begin(node, to)

    def read_index(self, context: int, now_ms: int) -> None:
        """Request the index at which a linearizable read may be served.

        The result appears as (context, index) in ``Ready.reads``. No result comes if leadership changes or a
        message is lost. The host must then retry with a new context.

        Raises:
            NotLeader: No leader is known.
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
        """Allow a replica that may have lost acknowledged entries (an amnesiac one) to vote and campaign
        again.

        This permits an unclean election, which may lose committed entries.

        Args:
            now_ms: The current monotonic time.
            silence_ms: Nothing happens if the replica has heard from a leader within this time, because it
                can then catch up with that leader.

        Returns:
            True if the replica is not amnesiac afterwards.
        """
        self._node.advance(now_ms)
        return amnesia.accept_loss(self._node, silence_ms)

    def campaign(
        self,
        now_ms: int,
        heard_ms: Callable[[int], int] = _never_heard_ms,
        answered_ms: Callable[[int], int] = _never_heard_ms,
    ) -> None:
        """Start a PreVote immediately, if this replica may campaign and is not the leader.

        Nothing happens if it is already campaigning and still expects responses. For ``heard_ms`` and
        ``answered_ms``, see :meth:`tick`.
        """
        node = self._node
        node.advance(now_ms)
        if node.role is not LEADER and node.is_promotable:
            if election.awaits_vote_responses(node, heard_ms, answered_ms):
                return
            node.wake()
            election.start_pre_vote(node, heard_ms)

    def peer_lost(self, replica: int, now_ms: int) -> None:
        """Handle a broken connection to ``replica``'s broker.

        If ``replica`` was the leader, its lease ends on this node, which campaigns early, staggered by its
        rank among the voters. A leader sends no more entries to the replica until ``peer_restored``.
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
        """Handle a restored connection to ``replica``'s broker. A leader probes the replica immediately.

        Args:
            replica: The peer's replica id.
            now_ms: The current monotonic time.
            forgot: True if the peer has restarted and may have lost entries that it acknowledged before (a
                power failure with ``flush="interval"``). Those acknowledgements no longer count, and none of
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
        """Restart the timers of a quiesced node. A node that is already awake checks sooner on the members
        that it is waiting for.

        The host must call this when a broker that the node relies on has restarted, or has been silent for an
        election timeout. A follower relies on its leader's broker, and a leader on the brokers of all
        connected members. Proposals and messages wake a node by themselves.

        Args:
            now_ms: The current monotonic time.
            heard_ms: Maps replica ids to when the host last heard from their brokers, where known. A
                follower's election timeout counts from that time. A leader steps down within one heartbeat
                interval if it has not heard from a quorum within an election timeout.
        """
        node = self._node
        node.advance(now_ms)
        quiescence.wake(node, heard_ms)

    def leader_heard(self, heard_ms: int) -> None:
        """Record that the host last heard from the broker of :attr:`leader` at ``heard_ms``.

        This renews a follower's lease as a heartbeat would. Call it before passing a VoteRequest to a
        follower, because the leader may be quiesced or slow.
        """
        if self._node.leader:
            self._node.broker_heard_ms = heard_ms

    def on_durable(self, sequence: int) -> bool:
        """Record that storage has synced all Appends up to ``sequence``.

        Returns True if the host has to process this node, because it has a Ready or is quiesced.
        """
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
        """Send a message that was held back until a sync, unless its term has ended."""
        if message.term != self._node.term:
            return
        if isinstance(message, VoteRequest) and self._node.role is not Role.CANDIDATE:
            # This term now has a leader, and the log may have been truncated since the request was created.
            return
        if message.to == self._node.id:
            _HANDLERS[type(message)](self._node, message)
        else:
            self._node.messages.append(message)

    def on_loaded(self, to: int, entries: Sequence[Entry]) -> None:
        """Deliver the result of a LoadRequest for follower ``to``: contiguous entries from the requested
        index on.
        """
        leader.on_loaded(self._node, to, entries)

    def on_load_failed(self, to: int) -> None:
        """Report that a LoadRequest for follower ``to`` failed. The core retries after the follower's next
        response.
        """
        leader.on_load_failed(self._node, to)

    def applied_to(self, index: int) -> None:
        """Record that the host has applied the committed entries up to ``index``."""
        node = self._node
        log = node.log
        if not log.applied <= index <= log.applying:
            raise AssertionError(index, log)
        log.applied = index
        if log.memory_bytes > node.config.cache_bytes_max:
            log.evict(node.config.cache_bytes_max, node.durability.index)

    def evict(self, index: int) -> None:
        """Evict the durable and applied entries up to ``index`` from memory, after the host has dropped its
        own copies.

        If a follower needs them later, the core issues a LoadRequest.
        """
        self._node.log.evict(0, min(index, self._node.durability.index))

    def step_down(self, now_ms: int) -> None:
        """Stop leading without changing the term, for example because the host's disk has stalled.

        The follower with the longest log campaigns immediately, while this replica waits for a full election
        timeout.
        """
        node = self._node
        node.advance(now_ms)
        if node.role is LEADER:
            node.wake()
            leader.step_down(node)

    def restore(self, snapshot: Snapshot, now_ms: int, *, leader_time_ms: int = 0) -> bool:
        """Make this follower's log begin after ``snapshot``, which the host has stored durably.

        If this returns True, the snapshot replaces the log and the state machine. The host must then durably
        make the same change in storage (keeping the term and vote of earlier appends) and load the state
        machine. It must do both before it takes the next Ready, which notifies the leader. If this returns
        False, the log already has everything that the snapshot covers, and is kept.

        Args:
            snapshot: The snapshot. Its ``conf`` becomes the current configuration.
            now_ms: The current monotonic time.
            leader_time_ms: The time of the entry at the snapshot's index, if known.
        """
        node = self._node
        node.advance(now_ms)
        node.wake()
        return follower.restore(node, snapshot, leader_time_ms)

    def on_snapshot_sent(self, to: int, index: int) -> None:
        """Report that follower ``to`` has installed the snapshot at ``index``.

        The host must call this or :meth:`on_snapshot_failed` for each replica in ``Ready.snapshots``, because
        the core sends that replica no entries until then.
        """
        leader.on_snapshot_sent(self._node, to, index)

    def on_snapshot_failed(self, to: int) -> None:
        """Report that a snapshot could not be sent to follower ``to``. The core requests it again later."""
        leader.on_snapshot_failed(self._node, to)

    def on_prefix_dropped(self, first_index: int, prev_crc: int) -> None:
        """Report that storage has removed the entries below ``first_index``.

        ``prev_crc`` is the CRC of the last removed entry. Only applied and durable entries may be removed,
        and a snapshot at or above ``first_index - 1`` must exist.
        """
        node = self._node
        ensure(first_index <= node.durability.index + 1, first_index, node.durability.index)
        node.log.drop_prefix(first_index, prev_crc)
        node.confs.forget_below(first_index - 1)

    def conf_at(self, index: int) -> ConfState:
        """Return the configuration that was in effect at ``index``, for a snapshot at that index.

        ``index`` must be at least ``first_index - 1``.
        """
        return self._node.confs.at(index)

    # -- outputs ---------------------------------------------------------------------------------------------

    def has_ready(self) -> bool:
        """Return whether ``ready()`` has any work for the host."""
        node = self._node
        log = node.log
        persisted_state = node.last_hard_state
        # In order: there is something to send, to apply or to persist, a message is held back for a sync, the
        # host has entries to load, snapshots to send or reads to answer, or the role, term or leader has
        # changed.
        return bool(
            node.replication_due
            or node.messages
            or log.applying != log.commit
            or log.persisting != log.last_index
            or node.term != persisted_state.term
            or node.vote != persisted_state.vote
            or node.durability.messages_without_write
            or node.loads
            or node.snapshots
            or node.reads_done
            or self._soft_state != (node.role, node.term, node.leader)
        )

    def ready(self) -> Ready:
        """Return the work that the host must do now. Each item is returned only once."""
        node = self._node
        if node.replication_due:
            leader.replicate(node)

        log = node.log
        persisted_state = node.last_hard_state
        append = None
        if (
            log.persisting != log.last_index
            or node.term != persisted_state.term
            or node.vote != persisted_state.vote
        ):
            append = self._take_append()

        # Some messages, such as votes, may be sent only once earlier changes are durable. Tie them to the
        # latest write, and release them now if that is already synced.
        if node.durability.messages_without_write:
            for message in node.durability.assign():
                self._release(message)

        messages = node.messages
        loads = node.loads
        snapshots = node.snapshots
        reads = node.reads_done
        if messages:
            node.messages = []
        if loads or snapshots or reads:
            node.loads = []
            node.snapshots = []
            node.reads_done = []

        soft = (node.role, node.term, node.leader)
        soft_state = None
        if soft != self._soft_state:
            self._soft_state = soft
            soft_state = SoftState(*soft)
        # The arguments are positional for speed.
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
        """Build an Append with the entries that storage does not have yet, and the hard state if it has
        changed.

        A new commit index is written along with other changes, but never on its own. Losing it only makes
        recovery take longer.
        """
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
        """The replica that this one voted for in the current term, or 0 if it has not voted."""
        return self._node.vote

    @property
    def leader(self) -> int:
        """The leader as far as this replica knows, or 0 if it is unknown."""
        return self._node.leader

    @property
    def expected_leader(self) -> int:
        """The leader or, if there is none, the replica that is expected to be elected. The value is 0 if
        neither is known.
        """
        return self._node.leader or self._node.expected_winner

    @property
    def serving(self) -> bool:
        """Whether this node is the leader and has applied the no-op of its term.

        Its state machine then contains everything that was ever committed (Raft section 8).
        """
        node = self._node
        return node.role is LEADER and node.log.applied >= node.term_start

    @property
    def quiet(self) -> bool:
        """Whether this node is quiesced: it has no deadline until something wakes it (see ``quiescence``)."""
        return self._node.quiet

    @property
    def amnesiac(self) -> bool:
        """Whether this replica may have lost entries that it acknowledged, and has not caught up with a
        leader yet."""
        return self._node.amnesiac

    @property
    def has_caught_up_from_amnesia(self) -> bool:
        """Whether this replica may have lost acknowledged entries, but has since caught up with a leader.

        The value stays False if the replica regained its vote in another way: by being elected, or through
        :meth:`accept_loss`.
        """
        return self._node.has_caught_up_from_amnesia

    @property
    def leader_heard_ms(self) -> int:
        """When this replica last heard from a leader.

        On a leader, this is the last time that it heard from a previous leader.
        """
        return self._node.leader_heard_ms

    @property
    def commit(self) -> int:
        return self._node.log.commit

    @property
    def applied(self) -> int:
        return self._node.log.applied

    @property
    def durable_index(self) -> int:
        """The index up to which this replica's log is durable."""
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
        """The CRC of the last entry, which becomes the ``prev_crc`` of the next one."""
        return self._node.log.last_crc

    def leader_time_ms(self, now_ms: int, wall_ms: int) -> int:
        """Return the log time for an entry that is proposed now (see ``log_time``).

        The first entry of a log takes its time from the wall clock. After that, the wall clock has no effect.
        """
        return self._node.log_time.begin(wall_ms, now_ms)

    @property
    def last_leader_time_ms(self) -> int:
        """The log time of the last entry, or 0 if it is unknown."""
        return self._node.log.last_leader_time_ms

    @property
    def conf(self) -> ConfState:
        """The current configuration, which is the last one in the log, whether it is committed or not."""
        return self._node.confs.current

    @property
    def conf_settled(self) -> bool:
        """Whether the current configuration is committed and not joint, so that the next change may begin."""
        return self._node.conf_settled

    @property
    def progress(self) -> Mapping[int, Progress]:
        """On a leader, the progress of every other member by replica id. Empty on other nodes. Do not modify
        it.
        """
        return self._node.progress

    def last_index_of(self, term: int) -> int:
        """Return the last index whose term is at most ``term``, or ``first_index - 1`` if there is none."""
        log = self._node.log
        return log.find_conflict_by_term(log.last_index, term)

    def entries_in_memory(self, low: int, high: int) -> list[Entry] | None:
        """Return the entries in [low, high), or None if some of them are not in memory."""
        return self._node.log.slice(low, high)

    def check_invariants(self) -> None:
        """Assert the invariants that hold between any two inputs (for tests).

        Raises:
            AssertionError: An invariant is violated.
        """
        invariants.check_invariants(self._node)


def _handle_install_snapshot(node: Node, message: InstallSnapshot) -> None:
    node.heard_leader(message.sender)  # The host handles the snapshot's data (see RawNode.restore).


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
