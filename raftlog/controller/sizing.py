"""Decides how many brokers a cluster has if the user has not set a number, and on which nodes they run.

In a Ray cluster of up to 30 nodes, every node gets a broker. Further brokers would mostly be idle, and a node
with a broker cannot simply be removed. A larger Ray cluster therefore gets 30 brokers, and more only once
these are busy or full. Brokers are never removed just because they are no longer needed: that takes a drain.

Ray's autoscaler never removes a node that runs a broker. In a worker group that the autoscaler resizes, only
the group's minimum number of nodes therefore get brokers (:func:`eligible_nodes`).
"""

from collections import Counter
from collections.abc import Collection, Container, Iterable, Iterator, Mapping
from dataclasses import dataclass
from math import ceil
from typing import Final, NamedTuple, Protocol

USUAL_NODES: Final = 30
"""The number of Ray nodes up to which every node gets a broker. Further nodes get one only if data or load
require it.
"""
BROKERS_MAX: Final = 100
"""The upper limit on the number of brokers when raftlog adds brokers automatically because of data or
load.
"""
TARGET_REPLICAS_PER_BROKER: Final = 2000
TARGET_CPU_USAGE: Final = 0.6
TARGET_DISK_USAGE: Final = 0.6
"""The average fraction of the brokers' disk space in use above which more brokers are added.

``TARGET_REPLICAS_PER_BROKER`` and ``TARGET_CPU_USAGE`` are the corresponding thresholds for replicas and CPU.
The headroom lets the cluster absorb the loss of a third of its brokers.
"""
_PERMANENT_NODES_MIN: Final = 3
_METADATA_VOTERS: Final = 5


_FALLBACK_NODES: Final = 3
"""The number of nodes that get brokers if the autoscaler may remove every node. Three nodes support the
default replication factor.
"""


class WorkerGroup(NamedTuple):
    """A group of nodes that Ray's autoscaler resizes."""

    name: str
    min_nodes: int
    """The autoscaler keeps at least this many nodes, even if they are idle."""


class CandidateNode(Protocol):
    """A node that can run brokers."""

    @property
    def id(self) -> str: ...
    @property
    def zone(self) -> str: ...
    @property
    def is_transient(self) -> bool:
        """True if the node may be reclaimed at any time, like a spot instance."""

    @property
    def group(self) -> WorkerGroup | None:
        """The node's worker group in Ray's autoscaler, or None if no autoscaler manages the node."""


@dataclass(frozen=True, slots=True)
class Load:
    """The disk and CPU usage of a broker."""

    held_bytes: int = 0
    free_bytes: int | None = None
    """The free space on the broker's disk. The value is None until the broker has reported it."""
    busy: float = 0.0
    """The fraction of a core that the broker uses, averaged over a minute."""
    received_bytes: int | None = None
    """The size so far of the replicas that are being copied to the broker, or None if it is not reported."""


def eligible_nodes[S: CandidateNode](
    nodes: Iterable[S], occupied: Container[str] = (), *, at_least: int = 0
) -> list[S]:
    """Return the nodes that may run brokers, leaving out those that the autoscaler added temporarily.

    A node is eligible in any of these cases:

    - No autoscaler manages it.
    - It already has a broker.
    - Its worker group has fewer nodes with brokers than the group's minimum size.

    If all nodes belong to groups that may shrink to zero, three of them are eligible, because the brokers
    have to run somewhere.

    Args:
        nodes: The live nodes.
        occupied: The ids of the nodes that already have a broker.
        at_least: The number of nodes that the caller needs. If fewer are eligible, temporary nodes make up
            the difference.
    """
    candidates = list(nodes)
    if all(node.group is not None and not node.group.min_nodes for node in candidates):
        at_least = max(at_least, _FALLBACK_NODES)

    chosen: set[str] = set()
    spare = []
    in_group: Counter[WorkerGroup | None] = Counter()
    # Nodes that have a broker come first, so that they count towards their group's minimum.
    for node in sorted(candidates, key=lambda node: (node.id not in occupied, node.is_transient, node.id)):
        if node.group is None or node.id in occupied or in_group[node.group] < node.group.min_nodes:
            in_group[node.group] += 1
            chosen.add(node.id)
        else:
            spare.append(node.id)

    chosen.update(spare[: max(at_least - len(chosen), 0)])
    return [node for node in candidates if node.id in chosen]


def baseline_broker_count(nodes: Collection[CandidateNode], brokers_per_node: int, present: int = 0) -> int:
    """Return the baseline number of brokers for these nodes, regardless of load.

    In a large cluster, a few brokers on permanent nodes are preferred to many brokers on spot instances.

    Args:
        present: The current number of brokers. It caps the result in a large cluster that has lost most of
            its permanent nodes, so that the loss does not start many brokers on spot instances.
    """
    permanent = sum(not node.is_transient for node in nodes)
    if len(nodes) > USUAL_NODES and permanent >= _PERMANENT_NODES_MIN:
        return brokers_per_node * min(max(permanent, _METADATA_VOTERS), USUAL_NODES)
    baseline = brokers_per_node * min(len(nodes), USUAL_NODES)
    if len(nodes) > USUAL_NODES and permanent and present:
        return min(baseline, max(present, brokers_per_node * _METADATA_VOTERS))
    return baseline


def broker_count_for_load(loads: Collection[Load], replicas: int) -> int:
    """Return the number of brokers that the data and the load require.

    The result depends only on cluster-wide totals, so it stays the same while new brokers receive their
    share.

    Args:
        loads: The loads of the live brokers.
        replicas: The total number of replicas of all partitions.
    """
    disks = [(load.held_bytes, load.free_bytes) for load in loads if load.free_bytes is not None]
    held = sum(held_bytes for held_bytes, _ in disks)
    capacity = sum(held_bytes + free_bytes for held_bytes, free_bytes in disks)

    for_replicas = replicas / TARGET_REPLICAS_PER_BROKER
    for_cpu = sum(load.busy for load in loads) / TARGET_CPU_USAGE
    for_disks = held * len(disks) / (capacity * TARGET_DISK_USAGE) if capacity else 0
    return min(ceil(max(for_replicas, for_cpu, for_disks)), replicas, BROKERS_MAX)


def choose_nodes(
    nodes: Iterable[CandidateNode], brokers_on: Mapping[str, int], brokers_per_node: int
) -> Iterator[str]:
    """Yield the node for each additional broker, without end.

    Nodes with room come first. Ties go to permanent nodes over spot instances, then to the node with the
    fewest brokers, and then to the zone with the fewest.

    Args:
        nodes: The candidate nodes. There must be at least one.
        brokers_on: The current number of brokers on each node, by node id.
        brokers_per_node: The number of brokers for which a node has room.
    """
    candidates = list(nodes)
    broker_counts = Counter(brokers_on)
    zones: Counter[str] = Counter()
    for node in candidates:
        zones[node.zone] += broker_counts[node.id]

    def rank(node: CandidateNode) -> tuple[int, bool, int, int, str]:
        return (
            broker_counts[node.id] // brokers_per_node,
            node.is_transient,
            broker_counts[node.id],
            zones[node.zone],
            node.id,
        )

    while True:
        best = min(candidates, key=rank)
        broker_counts[best.id] += 1
        zones[best.zone] += 1
        yield best.id
