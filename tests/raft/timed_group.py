"""Simulates one Raft group in virtual time, with each replica on its own broker, to measure how long the
group is without a leader.

Messages, syncs and new connections take time, and brokers exchange heartbeats as in
``raftlog.broker.replication.liveness``. Thousands of elections run in a few seconds.
"""

import heapq
import random
from collections.abc import Callable, Sequence
from itertools import count

from raftlog.raft.config import RaftConfig
from raftlog.raft.raw_node import RawNode
from raftlog.raft.types import ConfState, Message, Role, VoteRequest
from raftlog.record.frame import FrameKind
from tests.raft.raft_cluster import MemoryDisk

TIMEOUT_MS = 1000
BEAT_MS = 100


class Host:
    """One broker with one replica."""

    def __init__(self, group: TimedGroup, replica: int, incarnation: int) -> None:
        self.group, self.replica, self.incarnation = group, replica, incarnation
        self.disk = group.disks[replica]
        settings = {"quiet_after_ms": 500, "election_timeout_ms": TIMEOUT_MS, "heartbeat_ms": BEAT_MS}
        self.node = RawNode(
            RaftConfig(id=replica, **settings),
            self.disk.recovered(),
            random.Random(group.random.getrandbits(64)),
            group.now,
        )
        self.first_term = self.node.term
        self.again_ms = 50
        self.connected: set[int] = set()
        self.heard: dict[int, int] = {}
        self.known: dict[int, int] = {}
        self.met: dict[int, int] = {}
        self.silent: set[int] = set()
        self.tick_at = 0

    @property
    def is_running(self) -> bool:
        return self.group.hosts.get(self.replica) is self

    def heard_ms(self, member: int) -> int:
        return self.heard.get(member, 0) if member in self.connected and member not in self.silent else 0

    def answered_ms(self, member: int) -> int:
        """Return the time before which all messages to the member count as handled, or 0 if that is unknown.
        The value lags by two heartbeat intervals, because heartbeats report it.
        """
        heard = self.heard.get(member, 0)
        return (
            heard - 2 * BEAT_MS - self.group.busy_ms
            if heard > self.met.get(member, heard) + 2 * BEAT_MS
            else 0
        )

    @property
    def campaigns_first(self) -> bool:
        node = self.node
        if node.term != self.first_term or node.leader or node.role is Role.LEADER:
            return False
        return self.replica == self.group.preferred if node.term == 0 else node.vote == self.replica

    def campaign(self) -> None:
        if self.is_running and self.campaigns_first:
            self.node.campaign(self.group.now, self.heard_ms, self.answered_ms)
            self.group.later(self.again_ms, self.campaign)
            self.again_ms *= 2
            self.work()

    def tick(self) -> None:
        if self.is_running and self.node.deadline_ms <= self.group.now:
            self.node.tick(self.group.now, self.heard_ms, self.answered_ms)
            self.work()

    def beat(self) -> None:
        """Send a heartbeat to the other brokers, and check which of them have fallen silent."""
        if not self.is_running:
            return
        group = self.group
        group.later(BEAT_MS, self.beat)
        for member in self.connected:
            group.carry(self, member, lambda host: host.hear(self.replica, self.incarnation))
        for member, heard_ms in self.heard.items():
            if member not in self.silent and group.now - heard_ms >= TIMEOUT_MS:
                self.silent.add(member)
                self.wake(member)
        self.work()

    def hear(self, member: int, incarnation: int) -> None:
        if incarnation > self.known.get(member, 0):
            if member in self.relies_on:
                self.wake(member)
            self.known[member], self.met[member] = incarnation, self.group.now
        self.heard[member] = self.group.now
        self.silent.discard(member)
        self.work()

    def wake(self, member: int) -> None:
        if member in self.relies_on:
            self.node.wake(self.group.now, self.heard)

    @property
    def relies_on(self) -> Sequence[int]:
        node = self.node
        if node.role is Role.LEADER:
            return [member for member, progress in node.progress.items() if progress.connected]
        return [node.expected_leader]

    def take(self, message: Message) -> None:
        if message.sender in self.heard:
            self.heard[message.sender] = self.group.now
        if isinstance(message, VoteRequest):
            self.node.leader_heard(self.heard_ms(self.node.leader))
        self.node.step(message, self.group.now)
        self.work()

    def link(self, member: int, *, is_up: bool) -> None:
        """Handle the opening or the loss of the connection to another broker."""
        if is_up == (member in self.connected):
            return
        if is_up:
            self.connected.add(member)
            self.node.peer_restored(member, self.group.now)
            if self.campaigns_first:
                self.node.campaign(self.group.now, self.heard_ms, self.answered_ms)
        else:
            self.connected.discard(member)
            self.node.peer_lost(member, self.group.now)
        self.work()

    def work(self) -> None:
        """Send messages, write entries and apply them, as a broker's event loop does for a replica."""
        group, node = self.group, self.node
        while node.has_ready():
            ready = node.ready()
            for message in ready.messages:
                if message.to in self.connected:
                    group.carry(self, message.to, lambda host, message=message: host.take(message))
            if ready.append is not None:
                self.disk.pending.append(ready.append)
                self.write()
            if ready.committed:
                node.applied_to(ready.committed[-1].index)
            for load in ready.loads:
                log = self.disk.written()
                node.on_loaded(load.to, log[load.index - 1 :])
            if ready.soft_state is not None and node.role is Role.LEADER:
                for member in node.progress:
                    if member not in self.connected:
                        node.peer_lost(member, group.now)
        if node.quiet and any(member in self.silent or member not in self.heard for member in self.relies_on):
            node.wake(group.now, {})
        if node.deadline_ms != self.tick_at and node.deadline_ms < 1 << 60:
            self.tick_at = node.deadline_ms
            group.later(max(0, node.deadline_ms - group.now), self.tick)

    def write(self) -> None:
        sequence = self.disk.pending[-1].sequence

        def synced() -> None:
            if self.is_running:
                while self.disk.pending and self.disk.pending[0].sequence <= sequence:
                    self.disk.sync(1)
                self.node.on_durable(sequence)
                self.work()

        self.group.later(self.group.random.randint(*self.group.sync_ms), synced)


class TimedGroup:
    """A Raft group of the replicas 1 to ``voters``, which runs in virtual time."""

    def __init__(
        self, voters: int, seed: int, *, busy_ms: int = 0, sync_ms: tuple[int, int] = (1, 5)
    ) -> None:
        self.random = random.Random(seed)
        self.busy_ms, self.sync_ms = busy_ms, sync_ms
        self.now = 1_000_000
        self.events: list[tuple[int, int, Callable[[], None]]] = []
        self.sequence = count()
        conf = ConfState(tuple(range(1, voters + 1)))
        self.preferred = 1
        self.disks = {replica: MemoryDisk(conf) for replica in conf.voters}
        self.starts = count(1)
        self.hosts: dict[int, Host] = {}
        self.cut: set[tuple[int, int]] = set()
        self.last_arrival: dict[tuple[int, int], int] = {}
        for replica in conf.voters:
            self.start(replica)

    def later(self, delay_ms: int, work: Callable[[], None]) -> None:
        heapq.heappush(self.events, (self.now + delay_ms, next(self.sequence), work))

    def carry(self, sender: Host, to: int, work: Callable[[Host], None]) -> None:
        """Deliver a message after a random delay. A connection keeps its messages in order, unless it
        breaks.
        """
        receiver = self.hosts.get(to)
        link = sender.replica, to
        arrival = max(self.last_arrival.get(link, 0), self.now + self.random.randint(1, 3 + self.busy_ms))
        self.last_arrival[link] = arrival

        def arrive() -> None:
            if receiver is not None and receiver.is_running and link not in self.cut:
                work(receiver)

        if sender.is_running:
            self.later(arrival - self.now, arrive)

    def start(self, replica: int) -> None:
        host = self.hosts[replica] = Host(self, replica, next(self.starts))
        self.later(0, host.beat)
        self.later(0, host.campaign)
        for other in self.hosts.values():
            if other is not host:
                self.later(self.random.randint(5, 250), lambda other=other: self.connect(host, other))
                self.later(self.random.randint(5, 250), lambda other=other: self.connect(other, host))
        host.work()

    def connect(self, host: Host, other: Host) -> None:
        if host.is_running and other.is_running:
            if (host.replica, other.replica) in self.cut or (other.replica, host.replica) in self.cut:
                self.later(500, lambda: self.connect(host, other))
            else:
                host.link(other.replica, is_up=True)

    def kill(self, replica: int) -> None:
        host = self.hosts.pop(replica)
        host.disk.crash(self.random)
        for other in self.hosts.values():
            self.later(self.random.randint(1, 5), lambda other=other: self.lose(other, replica))

    def lose(self, host: Host, replica: int) -> None:
        if host.is_running:
            host.link(replica, is_up=False)

    def split(self, side: Sequence[int]) -> None:
        self.cut = {(a, b) for a in self.disks for b in self.disks if (a in side) != (b in side)}

    def run(self, ms: int, until: Callable[[], bool] = lambda: False) -> int:
        """Advance the clock until the condition holds, by at most ``ms``. Return the elapsed time."""
        begin = self.now
        while self.events and self.events[0][0] <= begin + ms and not until():
            self.now, _, work = heapq.heappop(self.events)
            work()
        if not until():
            self.now = begin + ms
        return self.now - begin

    def leader(self, among: Sequence[int] = ()) -> int:
        """Return the id of the serving leader, or 0 if there is none."""
        return next(
            (r for r, host in self.hosts.items() if host.node.serving and (not among or r in among)), 0
        )

    def write(self, count: int) -> None:
        """Propose ``count`` entries, without waiting for them to reach every replica."""
        for _ in range(count):
            leader = self.leader()
            if leader:
                self.hosts[leader].node.propose(FrameKind.BATCH, b"", self.now)
                self.hosts[leader].work()
            self.run(self.random.randint(0, 5))
