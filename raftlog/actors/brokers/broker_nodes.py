"""Maintains what each node with a broker needs besides the broker: a start record and a reservation."""

import asyncio
import logging
from collections import Counter
from collections.abc import Collection, Mapping
from typing import Any, Final

import ray
from ray.exceptions import RayError
from ray.util.placement_group import PlacementGroup

from raftlog.actors.brokers.broker_processes import PING_TIMEOUT_S, RayBrokerProcesses
from raftlog.actors.nodes import start_records
from raftlog.actors.nodes.node_settings import differing_settings, why_overridden
from raftlog.util.shielding import shield

logger = logging.getLogger("raftlog.actors")

_UPDATE_INTERVAL_S: Final = 2.0
_RECORD_RETRY_S: Final = 300.0
"""The delay before a start record is written again on a node where that failed, such as for a full disk."""

_PENDING_WARNING_S: Final = 60.0
"""How long a reservation may wait for other work to release the resources before a warning is logged."""


# Reserves CPUs and memory for the brokers, so that Ray does not give them to other tasks and actors.
#
# Each node with brokers gets a placement group in which nothing runs. The broker's actor does not hold the
# resources itself. If it did, waiting tasks would take them whenever the broker restarts, and the broker
# would stay down until those tasks have finished.


class Reservations:
    """Creates and removes the placement groups of one cluster. The methods call Ray, and may block.

    Args:
        cluster: The name of the cluster.
        cpus: The number of CPUs for each broker.
        memory: The bytes of memory for each broker.
    """

    def __init__(self, cluster: str, cpus: float, memory: int) -> None:
        self._prefix = f"raftlog:{cluster}:reserved:"
        self._per_broker = {"CPU": cpus, "memory": memory}
        self._groups: dict[str, Any] | None = None
        """The placement groups by name, or None until those of earlier metadata actors have been found."""
        self._pending_since: dict[str, float] = {}

    @property
    def is_unused(self) -> bool:
        """True if nothing is to be reserved, and no reservation of an earlier metadata actor is left."""
        return self._groups == {} and not any(self._per_broker.values())

    def update(self, brokers_on_node: Mapping[str, int], now: float) -> None:
        """Reserve resources for this number of brokers on each node, and release all other reservations."""
        # The placement groups are detached, so those of an earlier metadata actor may still exist. The first
        # call looks them up.
        if self._groups is None:
            self._groups = self._find_groups()
        wanted = self._wanted_bundles(brokers_on_node)

        for name in self._groups.keys() - wanted.keys():
            ray.util.remove_placement_group(self._groups[name])
            del self._groups[name]
            self._pending_since.pop(name, None)

        for name in wanted.keys() - self._groups.keys():
            node_id, bundle = wanted[name]
            self._groups[name] = ray.util.placement_group(
                [bundle], name=name, lifetime="detached", bundle_label_selector=[{"ray.io/node-id": node_id}]
            )
            self._pending_since[name] = now

        # Check each new reservation once, after a delay, and warn if Ray has not granted it by then.
        for name, since in list(self._pending_since.items()):
            if now - since >= _PENDING_WARNING_S:
                del self._pending_since[name]
                if ray.util.placement_group_table(self._groups[name])["state"] != "CREATED":
                    logger.warning(
                        "the reservation %s is waiting for other work to release the node's resources", name
                    )

    def _find_groups(self) -> dict[str, Any]:
        return {
            row["name"]: PlacementGroup(ray.PlacementGroupID(bytes.fromhex(group_id)))
            for group_id, row in ray.util.placement_group_table().items()
            if row["name"].startswith(self._prefix) and row["state"] != "REMOVED"
        }

    def _wanted_bundles(self, brokers_on_node: Mapping[str, int]) -> dict[str, tuple[str, dict[str, float]]]:
        """Return the node and the resources of each placement group that should exist, by name."""
        if not any(self._per_broker.values()):
            return {}
        wanted = {}
        for node in ray.nodes():
            if node["Alive"] and (brokers := brokers_on_node.get(node["NodeID"])):
                # A node that joined after the start may be smaller than the reservation.
                amounts = {
                    resource: min(amount * brokers, node["Resources"].get(resource, 0))
                    for resource, amount in self._per_broker.items()
                }
                if bundle := {resource: amount for resource, amount in amounts.items() if amount}:
                    name = f"{self._prefix}{node['NodeID']}:{amounts['CPU']:g}:{amounts['memory']:.0f}"
                    wanted[name] = node["NodeID"], bundle
        return wanted


def oversized_reservation_warning(cpus: float, memory: int, brokers_on_node: Mapping[str, int]) -> str:
    """Return a warning if a node has less than its brokers should reserve, or "" if all have enough."""

    if not (cpus or memory):
        return ""

    for node in ray.nodes():
        brokers = brokers_on_node.get(node["NodeID"], 0)
        for option, resource, amount in (("broker_cpus", "CPU", cpus), ("broker_memory", "memory", memory)):
            if amount * brokers > (offered := node["Resources"].get(resource, 0)):
                return (
                    f"{option} asks for {amount * brokers:.12g} on node {node['NodeManagerAddress']}, which "
                    f"offers {offered:.12g}: all of it is reserved, so none is left for other work"
                )
    return ""


class BrokerNodes:
    """Keeps the start records and the reservations of a cluster's nodes up to date.

    Args:
        processes: The cluster's broker processes.
    """

    def __init__(self, processes: RayBrokerProcesses) -> None:
        self._processes = processes
        spec = processes.spec
        self._reservations = Reservations(spec.name, spec.broker_cpus, spec.broker_memory)
        self._next_record_time: dict[str, float] = {}
        """When to write the start record on each node. The time is infinite once it has been written."""
        self._node_of_broker: dict[int, str] = {}
        self._update: asyncio.Task[None] | None = None

    async def after_start(self) -> list[str]:
        """Record that the cluster is running, reserve its resources, and return warnings for the user."""
        await self._update_nodes()
        spec = self._processes.spec
        warning = oversized_reservation_warning(spec.broker_cpus, spec.broker_memory, self._broker_counts())
        return [warning] if warning else []

    async def overridden_settings(self) -> list[str]:
        """Return a warning if a broker that has just been started lacks the requested settings."""
        for broker_id, (actor, _) in sorted(self._processes.running.items()):
            try:
                launch = await asyncio.wait_for(actor.call.remote("launch"), PING_TIMEOUT_S)
            except RayError, TimeoutError:
                continue  # Skip a broker that has died or does not respond. The controller restarts it.
            if names := differing_settings(self._processes.spec.config, launch.config):
                return [f"broker {broker_id} lacks the requested settings: {why_overridden(names)}"]
        return []

    async def run(self) -> None:
        """Follow the brokers to new nodes, until cancelled."""
        while True:
            await asyncio.sleep(_UPDATE_INTERVAL_S)
            # An update must not be abandoned. Its record could otherwise land after that of a shutdown.
            self._update = asyncio.create_task(self._update_nodes())
            await shield(self._update)

    async def after_shutdown(self) -> None:
        """Record that the cluster was shut down on purpose, and release its reservations."""
        if self._update is not None:
            await self._update
        nodes = self._processes.nodes.nodes_with_data().keys() | self._next_record_time.keys()
        await self._write_records(nodes, is_shut_down=True)
        await self._reserve({})

    def _broker_counts(self) -> Counter[str]:
        """Return the number of brokers on each node, including those that are being restarted there."""
        processes = self._processes
        self._node_of_broker |= {
            broker_id: info.node_id for broker_id, (_, info) in processes.running.items()
        }
        nodes = processes.nodes.nodes_with_data()
        return Counter(
            node
            for broker_id, node in self._node_of_broker.items()
            if broker_id in processes.running or broker_id in nodes.get(node, ())
        )

    async def _update_nodes(self) -> None:
        now = asyncio.get_running_loop().time()
        counts = self._broker_counts()
        await self._reserve(counts)

        self._next_record_time = {node: self._next_record_time.get(node, now) for node in counts}
        due = [node for node, time in self._next_record_time.items() if time <= now]
        failed = await self._write_records(due)
        for node in due:
            self._next_record_time[node] = now + (_RECORD_RETRY_S if node in failed else float("inf"))

    async def _write_records(self, nodes: Collection[str], *, is_shut_down: bool = False) -> set[str]:
        spec = self._processes.spec
        plan = self._processes.plan

        if spec.ephemeral or plan is None or not nodes:
            return set()
        return await start_records.write(
            nodes, spec.data_dir, plan.cluster_id, spec.lasting_options(), is_shut_down=is_shut_down
        )

    async def _reserve(self, counts: Mapping[str, int]) -> None:
        if self._reservations.is_unused:
            return
        try:
            await asyncio.to_thread(self._reservations.update, counts, asyncio.get_running_loop().time())
        except Exception as error:  # noqa: BLE001 - whatever Ray raises while its control store (GCS) is down
            logger.warning("cannot update the resources that are reserved for the brokers: %s", error)
