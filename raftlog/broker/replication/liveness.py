"""Tracks which brokers are alive, and ticks the replicas that are awake.

A group with nothing to do quiesces (see ``raftlog.raft.quiescence``) and leaves the *tick set*, the set of
replicas whose timers run. Its members then rely on one small heartbeat per pair of brokers, sent every
``heartbeat_ms`` over the control connection. The heartbeat says: *this broker is alive, and all its replicas
are in service except the listed ones*. A thousand idle groups therefore cost as much as one. ``contacts.py``
decides which pairs exchange heartbeats, and which of them use a lower rate. At a lower rate, a broker counts
as heard from until its next heartbeat is due.

======================================== =====================================================================
event                                    effect on quiesced replicas
======================================== =====================================================================
a broker is silent for an election       followers of its leaders start their election timers, counted from
timeout                                  its last message; leaders with members there check their quorum
a broker has restarted                   the same
a replica is out of service on a peer    as if the connection to it were lost: its followers campaign early
a connection is lost                     see ``Replica.peer_down``
======================================== =====================================================================

The members of an awake group rely on these heartbeats too. If a follower's election timer expires while its
leader's broker is still heard from, the leader is merely slow, and the follower checks with it instead of
campaigning (``raftlog.raft.election``). A busy broker therefore keeps leading its groups. Followers do not
wait for a broker that sends heartbeats but receives nothing.

A replica may stay quiesced only while all brokers that it relies on are heard from. Otherwise it is woken
immediately.
"""

import asyncio
import heapq
from collections.abc import Callable, Collection, Iterable, Mapping
from typing import Any, Final

from raftlog.broker.replication.backlog import Backlog
from raftlog.broker.replication.contacts import Contacts
from raftlog.broker.replication.old_copies import OldCopyDetector
from raftlog.broker.replication.peers import Peers
from raftlog.broker.replication.replica import Replica
from raftlog.broker.replication.stalls import StallWatch
from raftlog.config import BrokerConfig
from raftlog.net import rpc_peers
from raftlog.net.rpc_peers import BrokerHeartbeat
from raftlog.raft.node import NEVER
from raftlog.raft.types import Role
from raftlog.storage.store import BrokerStore
from raftlog.storage.witnessed import JournalPosition

_TIME_SLICE_S: Final = 0.01
"""The time slice for ticking replicas. When it is used up, the event loop reads incoming messages before the
remaining replicas are ticked.
"""
_EARLY_HEARTBEATS_PER_ROUND: Final = 100
"""The maximum number of extra heartbeats that are sent ahead of schedule in one heartbeat round.

They tell other brokers quickly that a broker has become unreachable or has come back.
"""


class _PeerState:
    """The state of another broker, according to its latest heartbeats."""

    __slots__ = (
        "answered_ms",
        "answered_peer_time_ms",
        "handled_until_ms",
        "heartbeat_to_acknowledge",
        "incarnation",
        "is_disk_full",
        "is_silent",
        "is_transient",
        "last_heartbeat_ms",
        "oldest_unacknowledged_ms",
        "out_of_service_replicas",
        "pause_ms",
        "reluctance",
        "unacknowledged_for_ms",
    )

    def __init__(self, incarnation: int, now_ms: int) -> None:
        self.incarnation = incarnation
        # When the latest heartbeat arrived, and how much longer than usual the peer said that it would wait
        # before the next.
        self.last_heartbeat_ms = now_ms
        self.pause_ms = 0
        self.is_transient = False
        self.is_silent = False
        """True if the broker has not been heard from for an election timeout, and the replicas that rely on
        it have been woken.
        """
        # What the peer last reported: its replicas that are out of service, whether its disk is full, and how
        # unwilling it is to lead (0 if it is willing).
        self.out_of_service_replicas: frozenset[int] = frozenset()
        self.is_disk_full = False
        self.reluctance = 0
        self.answered_ms = 0
        """The time up to which the peer has processed this broker's messages.

        Any message sent before then that still has no response will never get one.
        """
        self.handled_until_ms = 0
        """The peer has fully handled everything that it received before this time, by its own clock."""
        self.oldest_unacknowledged_ms: int | None = None
        """When this broker sent its oldest heartbeat that the peer has yet to acknowledge, or None if all are
        acknowledged.
        """
        self.unacknowledged_for_ms = 0
        """How long the peer has kept working without acknowledging this broker's oldest outstanding
        heartbeat. A high value means that this broker's messages do not reach the peer.
        """
        self.answered_peer_time_ms = 0
        """This broker has answered everything that the peer sent up to this time, by the peer's clock."""
        self.heartbeat_to_acknowledge: tuple[int, int] | None = None
        """The peer's heartbeat that this broker will acknowledge next, or None.

        The tuple holds its local arrival time and its ``sent_ms``. This broker acknowledges it after
        answering every message that arrived before it.
        """

    def until_ms(self, now_ms: int) -> int:
        """Return the time at which the peer counts as last heard from.

        A peer that sends heartbeats at a lower rate is credited with the pause that it has announced, up to
        ``now_ms``.
        """
        return min(now_ms, self.last_heartbeat_ms + self.pause_ms)

    def record_progress(self, message: BrokerHeartbeat, step_ms: int) -> None:
        """Record which of this broker's heartbeats the peer has acknowledged, and for how long it has failed
        to.

        Each heartbeat from the peer adds at most ``step_ms`` to that duration. A longer gap means that the
        peer was stalled, and has yet to read the messages that arrived in the meantime.
        """
        if self.oldest_unacknowledged_ms is not None and message.answered_ms >= self.oldest_unacknowledged_ms:
            self.oldest_unacknowledged_ms = None
        if self.oldest_unacknowledged_ms is None:
            self.unacknowledged_for_ms = 0
        else:
            self.unacknowledged_for_ms += min(message.sent_ms - self.handled_until_ms, step_ms)
        self.handled_until_ms = message.sent_ms

    def answered_until(self, handled_until_ms: int) -> int:
        """Return the time, by the peer's clock, up to which this broker has answered the peer's messages.

        The result is sent as ``answered_ms`` in heartbeats. ``handled_until_ms`` is the local time before
        which this broker has handled everything that it received.
        """
        if self.heartbeat_to_acknowledge is not None:
            arrived_ms, peer_sent_ms = self.heartbeat_to_acknowledge
            if handled_until_ms > arrived_ms:
                self.answered_peer_time_ms = peer_sent_ms
                self.heartbeat_to_acknowledge = None
        return self.answered_peer_time_ms


class BrokerLiveness:
    """Ticks a broker's replicas, exchanges heartbeats with other brokers, and wakes quiesced replicas.

    Nothing happens until :meth:`start` is called.

    Args:
        config: The broker's configuration.
        peers: The broker's connections.
        contacts: The brokers with which it exchanges heartbeats.
        store: The broker's storage.
        replicas: The running replicas, by replica id.
        retired: The ids of running replicas that are out of service.
        halted: The ids of replicas that do not run because they need a newer release.
        old_copies: Exchanges journal positions in the heartbeats.
        clock_s: A clock that advances even within one event loop iteration.
        is_transient: Whether the broker's node may be preempted at any time.
    """

    def __init__(
        self,
        config: BrokerConfig,
        peers: Peers,
        contacts: Contacts,
        store: BrokerStore,
        replicas: Mapping[int, Replica[Any]],
        retired: Collection[int],
        halted: Collection[int],
        old_copies: OldCopyDetector,
        clock_s: Callable[[], float],
        *,
        is_transient: bool = False,
    ) -> None:
        self._peers = peers
        self._contacts = contacts
        self._is_transient: Final = is_transient
        self._store = store
        self._old_copies = old_copies
        self._replicas = replicas
        self._retired_replicas = retired
        self._halted_replica_ids = halted
        self._loop = asyncio.get_running_loop()
        self._heartbeat_ms: Final = config.heartbeat_ms
        self._silence_timeout_ms: Final = config.election_timeout_ms

        self._clock_s = clock_s
        self._next_tick_by_replica: dict[Replica[Any], int] = {}
        """Maps each replica whose timers are running to the time of its next tick. This is the "tick set"."""
        self._ticks: list[tuple[int, int, Replica[Any]]] = []
        """A heap of the upcoming ticks. An entry is stale if its time differs from the one in
        ``_next_tick_by_replica``.
        """
        self._sequence = 0
        self._peer_states: dict[int, _PeerState] = {}
        self.full_peers: Final[set[int]] = set()
        """The ids of the other brokers whose latest heartbeat said that their disk is out of space."""
        self._timer: asyncio.TimerHandle | None = None
        self._next_tick_due_ms = 0
        self._heartbeat_due_ms = 0
        self._closed = False
        self._backlog: Backlog | None = None
        self.stalls: Final = StallWatch()

        self._rounds_per_silence_timeout: Final = self._silence_timeout_ms // self._heartbeat_ms
        self._rounds_per_heartbeat: Final = {
            rpc_peers.HEARTBEAT_RATE_FULL: 1,
            rpc_peers.HEARTBEAT_RATE_REDUCED: -(-self._rounds_per_silence_timeout // 2),  # Half, rounded up.
            rpc_peers.HEARTBEAT_RATE_MINIMAL: self._rounds_per_silence_timeout,
        }
        """Maps each heartbeat rate to the number of rounds between two heartbeats at that rate."""
        self._round = 0
        self._recipients_by_round: list[list[int]] = []
        """For each heartbeat round within an election timeout, the brokers that get a heartbeat in that
        round.
        """
        self._contacts_revision = -1
        """The value of ``Contacts.revision`` when the heartbeat schedule was last built. If it differs, the
        schedule is rebuilt.
        """
        self._contact_since_ms: dict[int, int] = {}
        """Maps a broker id to the time since which this broker has been exchanging heartbeats with it."""
        self._reported_unreachable: frozenset[int] | None = None
        """The brokers that this one reports as unreachable in its heartbeats, or None if it is not a metadata
        voter.
        """
        self._brokers_to_notify: list[int] = []
        """The brokers that have not yet been sent the latest set of unreachable brokers."""

    @property
    def awake(self) -> int:
        """The number of replicas that are being ticked."""
        return len(self._next_tick_by_replica)

    # -- time ------------------------------------------------------------------------------------------------

    def start(self, backlog: Backlog) -> None:
        """Start ticking replicas and sending heartbeats. The heartbeats report the progress that ``backlog``
        measures.
        """
        self._backlog = backlog
        self._tick()

    def close(self) -> None:
        """Stop ticking replicas and sending heartbeats."""
        self._closed = True
        if self._timer is not None:
            self._timer.cancel()

    def _now_ms(self) -> int:
        return int(self._loop.time() * 1000)

    def _tick(self) -> None:
        now_ms = self._now_ms()
        try:
            late_ms = now_ms - self._next_tick_due_ms
            if late_ms > self._heartbeat_ms:
                # The event loop stalled, and the heartbeats that arrived in the meantime are still unread. Do
                # not count the stall as silence.
                for peer in self._peer_states.values():
                    peer.last_heartbeat_ms = min(now_ms, peer.last_heartbeat_ms + late_ms)
            if now_ms >= self._heartbeat_due_ms:
                # If a replica is woken right after a stall, the timer is set again and is not late. The
                # heartbeat is still overdue then.
                self.stalls.timer_fired(now_ms, max(late_ms, now_ms - self._heartbeat_due_ms))
                self._run_heartbeat_round(now_ms)
            self._tick_replicas(now_ms)
        finally:
            self._schedule(now_ms)

    def _tick_replicas(self, now_ms: int) -> None:
        """Tick the replicas that are due, for at most one time slice."""
        ticks = self._ticks
        next_tick_by_replica = self._next_tick_by_replica
        slice_end_s = self._clock_s() + _TIME_SLICE_S
        while ticks and ticks[0][0] <= now_ms and self._clock_s() < slice_end_s:
            at_ms, _, replica = heapq.heappop(ticks)
            if next_tick_by_replica.get(replica) != at_ms:
                continue  # A stale entry: the tick has been moved or cancelled.
            if replica.fault is not None:
                del next_tick_by_replica[replica]
                continue

            replica.tick(now_ms)
            next_ms = replica.next_tick_ms(now_ms)
            # A quiesced replica with no timer and no pending work is not ticked again until something wakes
            # it.
            if next_ms >= NEVER and replica.node.quiet and not replica.is_marked:
                del next_tick_by_replica[replica]
            else:
                self._tick_at(replica, next_ms)

    def _tick_at(self, replica: Replica[Any], at_ms: int) -> None:
        self._next_tick_by_replica[replica] = at_ms
        if at_ms < NEVER:  # An entry that is never due would stay in the heap and keep the replica in memory.
            self._sequence += 1
            heapq.heappush(self._ticks, (at_ms, self._sequence, replica))

    def _schedule(self, now_ms: int) -> None:
        """Set the timer for the next replica that is due, or for the next heartbeat."""
        if self._timer is not None:
            self._timer.cancel()
        if not self._closed:
            next_ms = self._ticks[0][0] if self._ticks else self._heartbeat_due_ms
            self._next_tick_due_ms = max(now_ms, min(next_ms, self._heartbeat_due_ms))
            self._timer = self._loop.call_later((self._next_tick_due_ms - now_ms) / 1000, self._tick)

    # -- the tick set ----------------------------------------------------------------------------------------

    def start_ticking(self, replica: Replica[Any]) -> None:
        """Start ticking a replica that is awake."""
        if replica not in self._next_tick_by_replica:
            self._schedule_tick(replica, replica.next_tick_ms(self._now_ms()))

    def _schedule_tick(self, replica: Replica[Any], at_ms: int) -> None:
        """Schedule a replica's next tick for ``at_ms``, and move the timer forward if that is earlier than
        planned.
        """
        self._tick_at(replica, at_ms)
        if at_ms < self._next_tick_due_ms:
            self._schedule(self._now_ms())

    def update_tick_set(self, replica: Replica[Any]) -> None:
        """Update a replica's tick schedule after it was processed, which may have woken or quiesced it."""
        node = replica.node
        if not node.quiet:
            at_ms = self._next_tick_by_replica.get(replica)
            if at_ms is None:
                if replica.fault is None:
                    self.start_ticking(replica)
            elif node.deadline_ms < at_ms:
                self._schedule_tick(replica, node.deadline_ms)
        elif replica in self._next_tick_by_replica:
            if self._may_stay_quiesced(replica):
                self._schedule_quiesced_tick(replica)
            else:
                # The replica has just quiesced, but it still has work or relies on a broker that is not heard
                # from.
                node.wake(self._now_ms(), {})
                self._schedule_tick(replica, node.deadline_ms)

    def _schedule_quiesced_tick(self, replica: Replica[Any]) -> None:
        """Schedule the next tick of a quiesced replica if it has a pending change of configuration or leader.

        Otherwise stop ticking the replica.
        """
        at_ms = replica.reconfiguration.next_ms(self._now_ms())
        if at_ms < NEVER:
            if self._next_tick_by_replica.get(replica) != at_ms:
                self._schedule_tick(replica, at_ms)
        else:
            self._next_tick_by_replica.pop(replica, None)

    def wake_if_busy(self, replica: Replica[Any]) -> None:
        """Wake an idle (quiesced) replica if it is a leader that is sending a snapshot or has damaged files.

        Any other quiesced replica only has its next tick rescheduled.
        """
        if replica.node.quiet:
            if replica.keeps_awake:
                self._wake(replica, self._now_ms())
            else:
                self._schedule_quiesced_tick(replica)

    def _may_stay_quiesced(self, replica: Replica[Any]) -> bool:
        if replica.keeps_awake:
            return False
        for member in _members_relied_on(replica):
            peer = self._peer_states.get(replica.hosts.get(member, -1))
            if peer is None or peer.is_silent or member in peer.out_of_service_replicas:
                return False
        return True

    # -- heartbeats ------------------------------------------------------------------------------------------

    def _run_heartbeat_round(self, now_ms: int) -> None:
        """Run one round of heartbeats to other brokers, and detect the brokers that have gone silent.

        A round takes place every ``heartbeat_ms``. A broker that needs heartbeats at a lower rate is a
        recipient only in some rounds.
        """
        self._heartbeat_due_ms = max(self._heartbeat_due_ms + self._heartbeat_ms, now_ms + 1)
        contacts = self._contacts
        contacts.update(now_ms, self.is_heard, self._next_tick_by_replica)
        if contacts.revision != self._contacts_revision:
            self._contacts_changed(now_ms)

        self._round = (self._round + 1) % self._rounds_per_silence_timeout
        self._send_heartbeats(self._recipients_of_round(), now_ms)
        if self._round == 0:
            self._peers.close_unused()

        # A broker is silent once its heartbeat is an election timeout overdue.
        cutoff_ms = now_ms - self._silence_timeout_ms
        for broker_id, peer in self._peer_states.items():
            if peer.last_heartbeat_ms + peer.pause_ms <= cutoff_ms and not peer.is_silent:
                peer.is_silent = True
                contacts.set_requested_rate(broker_id, rpc_peers.NEVER)
                contacts.set_unreachable_report(broker_id, None)
                self._wake_dependents(broker_id, now_ms)

    def _recipients_of_round(self) -> list[int]:
        """Return the brokers whose heartbeat is due, plus some that must soon learn who is unreachable."""
        contacts = self._contacts
        if contacts.unreachable != self._reported_unreachable:
            # When an unreachable broker comes back, all brokers should learn of it immediately. Only one
            # metadata voter needs to tell them: the one that relays updates (the hub).
            self._reported_unreachable = contacts.unreachable
            self._brokers_to_notify = sorted(contacts.heartbeat_rates) if contacts.is_hub else []

        recipients = self._recipients_by_round[self._round]
        if self._brokers_to_notify:
            recipients = list(
                dict.fromkeys(recipients + self._brokers_to_notify[:_EARLY_HEARTBEATS_PER_ROUND])
            )
            del self._brokers_to_notify[:_EARLY_HEARTBEATS_PER_ROUND]
        return recipients

    def _contacts_changed(self, now_ms: int) -> None:
        """Rebuild the heartbeat schedule, which spreads the recipients over the rounds by their ids."""
        heartbeat_rates = self._contacts.heartbeat_rates
        self._contacts_revision = self._contacts.revision
        self._contact_since_ms = {
            broker_id: self._contact_since_ms.get(broker_id, now_ms) for broker_id in heartbeat_rates
        }

        self._recipients_by_round = [[] for _ in range(self._rounds_per_silence_timeout)]
        for broker_id, rate in sorted(heartbeat_rates.items()):
            interval = self._rounds_per_heartbeat[rate]
            if rate == rpc_peers.HEARTBEAT_RATE_REDUCED:
                # The interval is rounded up, but the first round must be early enough for a second to fit.
                first_round = broker_id % (self._rounds_per_silence_timeout // 2)
            else:
                first_round = broker_id % interval
            for recipients in self._recipients_by_round[first_round::interval]:
                recipients.append(broker_id)

    def greet(self, broker_id: int) -> None:
        """Send a heartbeat immediately to a peer that has just connected, to tell it which heartbeat rate
        this broker needs.

        Peers with which this broker does not exchange heartbeats get none.
        """
        if broker_id in self._contacts.heartbeat_rates:
            self._send_heartbeats((broker_id,), self._now_ms())

    def _send_heartbeats(self, broker_ids: Iterable[int], now_ms: int) -> None:
        """Send a heartbeat to each of these brokers.

        Besides showing that this broker is alive, a heartbeat reports its replicas that are out of service,
        whether it can take over leaderships, and up to which time it has answered the recipient's messages.
        """
        # There is no backlog until :meth:`start` has been called.
        if self._backlog is None:
            return

        store = self._store
        contacts = self._contacts
        retired = [*self._retired_replicas, *store.out_of_service, *self._halted_replica_ids]
        # This broker has fully handled everything that it received before this time. The time also serves as
        # the heartbeat's timestamp, which the peer echoes to acknowledge it.
        handled_until_ms = self._backlog.handled_until_ms(now_ms)
        unreachable = None if self._reported_unreachable is None else sorted(self._reported_unreachable)
        reluctance = _reluctance_to_lead(store)

        for broker_id in broker_ids:
            peer = self._peer_states.get(broker_id)
            answered_ms = 0
            if peer is not None:
                answered_ms = peer.answered_until(handled_until_ms)
                peer.oldest_unacknowledged_ms = peer.oldest_unacknowledged_ms or handled_until_ms

            rate = contacts.heartbeat_rates.get(broker_id, rpc_peers.HEARTBEAT_RATE_MINIMAL)
            skipped_rounds = self._rounds_per_heartbeat[rate] - 1
            heartbeat = BrokerHeartbeat(
                retired=retired,
                full=store.should_hand_over,
                sent_ms=handled_until_ms,
                answered_ms=answered_ms,
                wanted=contacts.needed_rate(broker_id),
                pause_ms=skipped_rounds * self._heartbeat_ms,
                is_transient=self._is_transient,
                away=unreachable,
                journal_synced=self._old_copies.position_for(broker_id),
                reluctance=reluctance,
                is_out_of_space=store.fault is not None,
            )
            self._peers.tell(broker_id, heartbeat)

    def heartbeat_received(self, broker_id: int, incarnation: int, message: BrokerHeartbeat) -> None:
        """Handle a heartbeat from another broker."""
        now_ms = self._now_ms()
        peer = self._peer_states.get(broker_id)
        is_first = peer is None or peer.is_silent or incarnation > peer.incarnation
        if peer is None or incarnation > peer.incarnation:
            # The broker is new or has restarted, so its replicas are not in the state that quiesced groups
            # assume.
            self._wake_dependents(broker_id, now_ms)
            peer = self._peer_states[broker_id] = _PeerState(incarnation, now_ms)
        elif incarnation < peer.incarnation:
            return  # A late heartbeat from a process that has been replaced.

        peer.last_heartbeat_ms = now_ms
        peer.is_silent = False
        peer.is_disk_full = message.full
        peer.reluctance = message.reluctance
        if message.is_out_of_space:
            self.full_peers.add(broker_id)
        else:
            self.full_peers.discard(broker_id)
        # Remember how far the peer's journal is synced. If the peer later starts on an old copy of its disk,
        # this position reveals that.
        self._old_copies.remember(broker_id, JournalPosition(incarnation, message.journal_synced))
        peer.is_transient = message.is_transient
        peer.record_progress(message, step_ms=2 * self._heartbeat_ms)

        peer.answered_ms = self._estimate_answered_ms(peer, message, now_ms, is_first=is_first)
        peer.pause_ms = message.pause_ms
        # Remember this heartbeat, to acknowledge it once everything that arrived before it has been answered.
        if peer.heartbeat_to_acknowledge is None:
            peer.heartbeat_to_acknowledge = now_ms, message.sent_ms

        contacts = self._contacts
        requested_rate = message.wanted if message.wanted in self._rounds_per_heartbeat else rpc_peers.NEVER
        contacts.set_requested_rate(broker_id, requested_rate)
        contacts.set_unreachable_report(broker_id, message.away)

        # ``retired`` lists the peer's replicas that are out of service.
        if message.retired or peer.out_of_service_replicas:
            retired = frozenset(message.retired)
            previously_retired = peer.out_of_service_replicas
            peer.out_of_service_replicas = retired
            self._on_members_out_of_service(retired - previously_retired, now_ms)
            self._on_members_back_in_service(previously_retired - retired, now_ms)

    def _estimate_answered_ms(
        self, peer: _PeerState, message: BrokerHeartbeat, now_ms: int, *, is_first: bool
    ) -> int:
        """Return the time up to which a peer counts as having processed this broker's messages.

        ``is_first`` is True for the peer's first heartbeat after a start or a silence.
        """
        # Use the peer's reported progress only if it is meaningful. A peer that does not receive this
        # broker's messages will never respond.
        may_answer = message.sent_ms and peer.unacknowledged_for_ms < 2 * self._silence_timeout_ms
        answered_ms = message.answered_ms if may_answer else now_ms - self._silence_timeout_ms
        if message.pause_ms:
            # Messages sent before the peer was connected will never be answered. A peer with a low heartbeat
            # rate would report that late, so treat them as processed when its first heartbeat arrives.
            answered_ms = now_ms if is_first else max(answered_ms, peer.answered_ms)
        return answered_ms

    def on_raft_messages(self, broker_id: int, now_ms: int) -> None:
        """Record that Raft messages arrived from another broker.

        They prove that the broker is alive, even if its heartbeat is still unread behind thousands of them.
        """
        peer = self._peer_states.get(broker_id)
        if peer is not None:
            peer.last_heartbeat_ms = now_ms

    def heard_ms(self, broker_id: int, replica_id: int) -> int:
        """Return when another broker was last heard from.

        Returns 0 if that was not recently, if the broker is disconnected, or if the replica is out of service
        there.
        """
        peer = self._peer_states.get(broker_id)
        if (
            peer is None
            or peer.is_silent
            or replica_id in peer.out_of_service_replicas
            or not self._peers.is_up(broker_id)
        ):
            return 0
        return peer.until_ms(self._now_ms()) if peer.pause_ms else peer.last_heartbeat_ms

    def last_heard_ms(self, broker_id: int) -> int:
        """Return when another broker was last heard from, however long ago.

        The result is never earlier than when this broker started to expect heartbeats from it.
        """
        peer = self._peer_states.get(broker_id)
        contact_since_ms = self._contact_since_ms.get(broker_id, self._now_ms())
        heard_ms = 0 if peer is None else peer.last_heartbeat_ms
        return max(contact_since_ms, heard_ms)

    def is_transient(self, broker_id: int) -> bool:
        """Return whether a broker, which may be this one, has reported that its node may be preempted at any
        time.
        """
        if broker_id == self._peers.local.broker_id:
            return self._is_transient
        peer = self._peer_states.get(broker_id)
        return peer is not None and peer.is_transient

    def answered_ms(self, broker_id: int) -> int:
        """Return the time up to which the given broker has processed this broker's messages.

        Any message sent until then that still has no response will never get one.
        """
        peer = self._peer_states.get(broker_id)
        return 0 if peer is None else peer.answered_ms

    def is_heard(self, broker_id: int) -> bool:
        """Return whether another broker was heard from within roughly the last election timeout."""
        peer = self._peer_states.get(broker_id)
        return peer is not None and not peer.is_silent

    def has_room(self, broker_id: int) -> bool:
        """Return whether another broker is alive and reports a working disk with free space."""
        peer = self._peer_states.get(broker_id)
        return peer is not None and not peer.is_silent and not peer.is_disk_full

    def reluctance(self, broker_id: int) -> int:
        """Return the ``reluctance`` in another broker's latest heartbeat."""
        peer = self._peer_states.get(broker_id)
        return 0 if peer is None else peer.reluctance

    def _wake_dependents(self, broker_id: int, now_ms: int) -> None:
        """Wake the replicas that rely on the given broker, so that they notice that it has gone silent or
        restarted.
        """
        for replica in self._replicas.values():
            if any(replica.hosts.get(member) == broker_id for member in _members_relied_on(replica)):
                self._wake(replica, now_ms)

    def _wake(self, replica: Replica[Any], now_ms: int) -> None:
        replica.node.wake(now_ms, self._last_heard_ms_by_member(replica))
        replica.host.mark(replica)

    def _last_heard_ms_by_member(self, replica: Replica[Any]) -> dict[int, int]:
        now_ms = self._now_ms()
        return {
            member: self._peer_states[host].until_ms(now_ms)
            for member, host in replica.hosts.items()
            if host in self._peer_states
        }

    def _on_members_out_of_service(self, members: frozenset[int], now_ms: int) -> None:
        for replica in self._replicas.values():
            for member in members & replica.hosts.keys():
                if replica.fault is None:
                    replica.node.peer_lost(member, now_ms)
                    replica.host.mark(replica)

    def _on_members_back_in_service(self, members: frozenset[int], now_ms: int) -> None:
        for replica in self._replicas.values():
            for member in members & replica.hosts.keys():
                if replica.fault is None:
                    replica.node.peer_restored(member, now_ms)
                    replica.host.mark(replica)

    def can_reach(self, broker_id: int, replica_id: int) -> bool:
        """Return whether the broker is connected and has not reported the replica as out of service."""
        peer = self._peer_states.get(broker_id)
        return self._peers.is_up(broker_id) and (
            peer is None or replica_id not in peer.out_of_service_replicas
        )

    def refresh_lease(self, replica: Replica[Any]) -> None:
        """Refresh a replica's leader lease before it handles a vote request.

        The lease lasts as long as the leader's broker is heard from.
        """
        leader = replica.node.leader
        if leader:
            replica.node.leader_heard(self.heard_ms(replica.hosts.get(leader, -1), leader))


def _reluctance_to_lead(store: BrokerStore) -> int:
    """Return the ``reluctance`` for this broker's heartbeats. It is 0 if the broker cannot lead at all."""
    if store.should_hand_over:
        return 0
    if store.watchdog.is_unreliable:
        return rpc_peers.RELUCTANCE_RELAPSE
    if store.damage.has_damaged_segments:
        return rpc_peers.RELUCTANCE_DAMAGE
    return 0


def _members_relied_on(replica: Replica[Any]) -> Iterable[int]:
    """Return the members whose brokers must be alive while this replica is quiesced.

    A leader relies on all connected members, and a follower relies on its leader.
    """
    node = replica.node
    if node.role is Role.LEADER:
        return [member for member, progress in node.progress.items() if progress.connected]
    return (node.expected_leader,)
