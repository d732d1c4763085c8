"""Reserves CPUs and memory for the brokers, so that Ray does not give them to other tasks and actors.

Each node with brokers gets a placement group in which nothing runs. The broker's actor does not hold the
resources itself. If it did, waiting tasks would take them whenever the broker restarts, and the broker would
stay down until those tasks have finished.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping
from typing import Any, Final

import ray
from ray.util.placement_group import PlacementGroup

logger = logging.getLogger("raftlog.actors")

_PENDING_WARNING_S: Final = 60.0
"""How long a reservation may wait for other work to release the resources before a warning is logged."""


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
