"""Faults that target leaders: isolation, and changes of leadership."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Final

from raftlog.broker.partitions.partition_replica import PartitionReplica
from raftlog.errors import NotLeader, RaftlogError
from raftlog.raft.types import Role
from simulator.environment.sim_cluster import broker_name

if TYPE_CHECKING:
    from simulator.faults.nemesis import Nemesis

ELECTION_SECONDS: Final = 4.0
"""How long the election of another leader may take."""

CLIENTS_MOVED_MAX: Final = 5
"""The maximum number of clients that are disconnected from the old leader."""


class LeaderFaults:
    """Injects faults that target leaders.

    Args:
        nemesis: the nemesis that owns this object.
    """

    def __init__(self, nemesis: Nemesis) -> None:
        self._nemesis = nemesis
        self._cluster = nemesis.cluster
        self.faults: dict[str, Callable[[int], None]] = {
            "inbound partition": self.drop_incoming,
            "stale leader": self._isolate_unaware,
            "depose leader": self._depose_stalled,
        }

    def leads(self, broker_id: int) -> bool:
        """Whether the broker leads a partition and serves requests for it."""
        return bool(self._led(broker_id))

    def _led(self, broker_id: int) -> list[PartitionReplica]:
        replicas = self._cluster.brokers[broker_id].replicas
        return [each for each in replicas if isinstance(each, PartitionReplica) and each.staged is not None]

    def drop_incoming(self, broker_id: int) -> None:
        """Drop all messages to this broker; it can still send."""
        self._nemesis.isolated.add(broker_id)
        for other in sorted(self._cluster.disks):
            if other != broker_id:
                self._cluster.network.cut(broker_name(other), broker_name(broker_id), both=False)

    def _isolate_unaware(self, broker_id: int) -> None:
        """Disconnect a leader from the followers of one partition and from some clients, which switch to a
        new leader.

        The old leader does not notice for a while, and all other clients keep sending requests to it.
        """
        nemesis, network = self._nemesis, self._cluster.network
        nemesis.isolated.add(broker_id)
        replica = nemesis.random.choice(self._led(broker_id))
        lost = {broker_name(other) for other in replica.hosts.values() if other != broker_id}
        for name in sorted(lost | {nemesis.random_client() for _ in range(CLIENTS_MOVED_MAX)}):
            network.break_connections(broker_name(broker_id), name)
            network.cut(broker_name(broker_id), name)

    def _depose_stalled(self, broker_id: int) -> None:
        """Isolate a leader whose disk stalls. It appends entries that no follower receives, and the next
        leader truncates them while they are still being written."""
        rng, loop = self._nemesis.random, self._cluster.loop
        ending = rng.choice(["leave", "transfer", "pause"])
        # Do not stall the disk if the successor will be paused: this broker must then be able to campaign as
        # soon as it is reconnected.
        if ending != "pause":
            loop.call_soon(self._cluster.disks[broker_id].stall, rng.uniform(0.5, 6.0))
        self._nemesis.cut_off(broker_id, both=ending == "pause" or rng.random() < 0.5)
        if ending == "leave":
            loop.run_for(rng.uniform(0.5, 3.0))
            return
        until = loop.time() + ELECTION_SECONDS
        others = [other for other in self._cluster.brokers if other != broker_id]
        loop.run_until(lambda: loop.time() >= until or any(map(self.leads, others)), 10 * ELECTION_SECONDS)
        loop.run_for(rng.choice([0.0, 0.01, 0.3]))
        self._reconnect(broker_id, pause=ending == "pause")

    def _reconnect(self, broker_id: int, *, pause: bool) -> None:
        """Pause the new leaders, or make them transfer their leadership, and then reconnect the deposed
        leader.
        """
        rng, loop = self._nemesis.random, self._cluster.loop
        successors = [other for other in sorted(self._cluster.brokers) if self.leads(other)]
        successors = [other for other in successors if other != broker_id]
        for other in successors:
            if pause:
                loop.pause(broker_name(other))
            else:
                self.transfer(other)
        if not pause:
            loop.run_for(rng.uniform(0.1, 1.0))
        self._nemesis.isolated.discard(broker_id)
        self._cluster.network.heal(broker_name(broker_id))
        if pause:
            loop.run_for(rng.uniform(0.5, 4.0))
            for other in successors:
                loop.resume(broker_name(other))

    def transfer(self, broker_id: int) -> None:
        """Transfer the leadership of all partitions that the broker leads."""
        loop = self._cluster.loop
        broker = self._cluster.brokers[broker_id]
        for replica in list(broker.replicas):
            node = replica.node
            if node.role is Role.LEADER and replica.fault is None and node.progress:
                to = self._nemesis.random.choice(sorted(node.progress))
                with loop.node(broker_name(broker_id)):
                    try:
                        node.transfer_leadership(to, broker.now_ms())
                    except NotLeader, RaftlogError:
                        continue
                    broker.mark(replica)
