"""Replica reassignment in a simulated cluster: runs the production controller as a simulated process, adds a
second controller that interferes, and checks which work remains.
"""

from __future__ import annotations

import asyncio
import random
from typing import TYPE_CHECKING, Final

from raftlog.broker.metadata.internal_topics import METADATA_TOPIC
from raftlog.client.cluster.cluster_client import ClusterClient
from raftlog.client.cluster.connections import Bootstrap
from raftlog.controller.controller import IDLE_INTERVAL_S, Controller, ObservedProcesses
from raftlog.controller.reconcile import JoinBroker, Node, Policy, StartBroker
from raftlog.errors import RaftlogError
from raftlog.net.rpc_cluster import DrainRequest
from raftlog.state.image import Partition, Topic
from raftlog.state.metadata_commands import AlterPartition, TakeControl
from simulator.checks.observed_state import is_quorum
from simulator.environment.sim_cluster import SimCluster, broker_name

if TYPE_CHECKING:
    from raftlog.broker.broker import Broker
    from raftlog.state.metadata import MetadataState

NO_TOPIC: Final = ()
CONTROLLER: Final = "controller"
SECOND_CONTROLLER: Final = "rival"
_DRAIN_TIMEOUT_S: Final = 10.0


class Reassignments:
    """The controllers of one run, and requests that interfere with them.

    Args:
        cluster: the cluster whose replicas move.
        policy: the controllers' policy.
        lost: brokers whose data is permanently lost.
    """

    def __init__(self, cluster: SimCluster, policy: Policy, lost: set[int]) -> None:
        self.cluster = cluster
        self._policy = policy
        self._lost = lost
        self._governing: dict[str, asyncio.Task[None]] = {}
        self._controllers: dict[str, Controller] = {}
        self._draining: asyncio.Task[None] | None = None
        self.nodes: dict[int, Node] = {}
        """Overrides for the nodes that ``observe`` reports, by broker id. A node is listed here while it is
        draining, or while its broker is starting.
        """
        self.joins: set[str] = set()
        """The nodes on which a controller wanted a new broker to join."""

    @property
    def image(self) -> MetadataState | None:
        """The newest metadata that a running broker has."""
        images = [broker.metadata.image for broker in self.cluster.brokers.values()]
        return max(images, key=lambda image: image.applied_index, default=None)

    @property
    def topics(self) -> tuple[Topic, ...]:
        """The topics that may be reassigned."""
        image = self.image
        return NO_TOPIC if image is None else tuple(image.topics.values())

    # -- controllers -----------------------------------------------------------------------------------------

    @property
    def has_controller(self) -> bool:
        """Whether a controller runs."""
        task = self._governing.get(CONTROLLER)
        return task is not None and not task.done()

    def run_controller(self, name: str = CONTROLLER) -> None:
        """Start the controller of this name, unless it runs already."""
        task = self._governing.get(name)
        if task is None or task.done():
            self._governing[name] = self.cluster.loop.run_as(name, self._govern(name))

    async def _govern(self, name: str) -> None:
        cluster = self.cluster
        runtime = cluster.runtime(name, name)
        client = ClusterClient(runtime, cluster.bootstrap, name, self._refresh, role="controller")
        self._controllers[name] = controller = Controller(client, self, self._policy)
        await controller.run()

    async def _refresh(self) -> Bootstrap:
        return self.cluster.bootstrap

    def kill_controllers(self) -> None:
        for name in list(self._governing):
            self.cluster.loop.kill(name)
            del self._governing[name]
            self._controllers.pop(name, None)

    @property
    def is_moving(self) -> bool:
        """Whether a reassignment is in progress."""
        return any(partition.leaving for topic in self.topics for partition in topic.partitions)

    # The controller calls the methods below to observe and start broker processes. In the simulation they
    # start nothing, because the nemesis decides when each broker starts.

    async def observe(self) -> ObservedProcesses:
        """Report one node for each running broker. Entries in ``nodes`` override this default."""
        nodes = {broker_id: self.node_of(broker_id) for broker_id in self.cluster.brokers} | self.nodes
        running = frozenset(self.cluster.brokers)
        starting = frozenset(each for each, node in self.nodes.items() if not node.draining) - running
        by_id = {node.id: node for node in nodes.values()}
        return ObservedProcesses(by_id, running | starting, frozenset(self._lost), starting=starting)

    def node_of(self, broker_id: int) -> Node:
        """Return the broker's node as it is in normal operation."""
        return Node(self.cluster.node_id(broker_id), disks=frozenset({broker_id}))

    async def start(self, action: StartBroker) -> None:
        """Do nothing. A simulated broker is down only when its node is down too, so the controller never
        needs to start one."""

    async def join(self, action: JoinBroker) -> None:
        """Only record the request. The nemesis decides when a broker joins."""
        self.joins.add(action.node_id)

    # -- interference ----------------------------------------------------------------------------------------

    def move(self, rng: random.Random, brokers: list[int], through: int) -> str:
        """Reassign a random partition, like a controller that crashes right after submitting the change.
        Return a description for the fault log.

        Args:
            rng: chooses partition and brokers.
            brokers: the brokers that may hold the partition. The number of replicas stays the same.
            through: the broker that submits the change, which may fail.
        """
        topic = rng.choice(self.topics)
        index = rng.randrange(len(topic.partitions))
        partition = topic.partitions[index]
        holders = rng.sample(brokers, min(len(partition.replicas), len(brokers)))
        here = {broker_id: replica_id for replica_id, broker_id in partition.members}
        replicas = [(broker_id, here.get(broker_id, 0)) for broker_id in holders]
        broker = self.cluster.brokers[through]
        self.cluster.loop.run_as(broker_name(through), self._alter(broker, topic.topic_id, index, replicas))
        return f"{topic.name}/{index} is reassigned to brokers {sorted(holders)}"

    async def _alter(
        self, broker: Broker, topic_id: bytes, index: int, replicas: list[tuple[int, int]]
    ) -> None:
        try:
            epoch = await broker.metadata.call(TakeControl())
            await broker.metadata.call(AlterPartition(epoch, topic_id, index, replicas))
        except RaftlogError as error:  # there is no quorum, or the partition was reassigned meanwhile
            self.cluster.invariants.note(f"reassignment failed: {error}")

    def drain(self, brokers: list[int], draining: bool) -> None:
        """Ask to drain these brokers, or to cancel that. The request may fail."""
        if self._draining is None or self._draining.done():
            self._draining = self.cluster.loop.run_as("drainer", self._drain(brokers, draining))

    async def _drain(self, brokers: list[int], draining: bool) -> None:
        client = ClusterClient(self.cluster.runtime("drainer", "drainer"), self.cluster.bootstrap, "drainer")
        try:
            request = DrainRequest(brokers, draining)
            await client.call_leader(client.metadata_view, request, timeout=_DRAIN_TIMEOUT_S)
        except RaftlogError as error:
            self.cluster.invariants.note(f"drain failed: {error}")
        await client.close()

    @property
    def drained(self) -> list[int]:
        """Brokers that are draining."""
        image = self.image
        known = {} if image is None else image.brokers
        return sorted(broker.broker_id for broker in known.values() if broker.draining)

    def join_broker(self) -> int | None:
        """Start a new broker on an empty disk and return its id. Return None if it cannot join now."""
        try:
            return self.cluster.join_broker()
        except RaftlogError as error:
            self.cluster.invariants.note(f"no broker can join: {error}")
            return None

    # -- progress of the reassignments -----------------------------------------------------------------------

    def forgotten(self) -> list[int]:
        """Brokers that were registered and have been removed from the metadata."""
        image = self.image
        if image is None:
            return []
        return sorted(
            broker_id
            for broker_id in self.cluster.disks
            if broker_id in image.removed and broker_id not in image.brokers and self._has_left(broker_id)
        )

    def _has_left(self, broker_id: int) -> bool:
        """Return whether no Raft group may still count this broker as a member. Deleted topics are ignored,
        because their configurations no longer change.
        """
        there = {METADATA_TOPIC, *(topic.name for topic in self.topics)}
        return not any(
            member.broker_id == broker_id and any(member.replica_id in conf.members for conf in confs)
            for group in self.cluster.invariants.groups.values()
            if group.name.rpartition("/")[0] in there
            for confs in [group.confs_in_force()]
            for member in group.members.values()
        )

    def all_moves_done(self) -> bool:
        """Return whether all replicas run where they are assigned, the preferred replicas lead, and the
        controller is idle. Cancel any drain first."""
        if self.drained:
            self.drain(self.drained, False)
            return False
        return not self._lost and self.is_settled()

    def is_settled(self) -> bool:
        """Return whether the controller has nothing to do, and all replicas run where they are assigned."""
        controller = self._controllers.get(CONTROLLER)
        image = self.image
        if image is None or controller is None or controller.idle_since is None:
            return False
        if controller.decided_at_index != image.applied_index:
            return False
        return self.cluster.loop.time() - controller.idle_since > IDLE_INTERVAL_S and all(
            self._is_there(topic, index, partition)
            for topic in self.topics
            for index, partition in enumerate(topic.partitions)
        )

    def _is_there(self, topic: Topic, index: int, partition: Partition) -> bool:
        """Whether exactly the assigned replicas run, and the preferred one leads."""
        running = {
            replica.replica_id: replica
            for broker in self.cluster.brokers.values()
            for replica in broker.replicas
            if (replica.log.spec.topic_id, replica.log.spec.partition) == (topic.topic_id, index)
        }
        is_there = not partition.leaving and running.keys() == set(partition.wanted)
        return is_there and running[partition.wanted[0]].staged is not None

    def is_quorum(self, brokers: set[int]) -> bool:
        """Whether these brokers are a quorum of every group, in each configuration that may be in force."""
        for group in self.cluster.invariants.groups.values():
            alive = [each.replica_id for each in group.members.values() if each.broker_id in brokers]
            if not all(is_quorum(conf, alive) for conf in group.confs_in_force()):
                return False
        return True
