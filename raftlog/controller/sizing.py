"""How many brokers a cluster has if nobody has said it, and on which nodes they run.

Up to 30 nodes each has one. More would mostly be idle, and each node with a broker is one that cannot simply
go. So a larger Ray cluster is served by 30, and by more once these are busy or full. Brokers never leave
because they are not needed any more: that takes a drain.

Ray's autoscaler never removes a node that runs a broker. In a worker group that the autoscaler resizes, only
the group's minimum number of nodes therefore get brokers (:func:`eligible_nodes`).
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Container, Iterable, Iterator, Mapping
from dataclasses import dataclass
from math import ceil
from typing import Final, NamedTuple, Protocol, TypeVar

USUAL_NODES: Final = 30
"""So many nodes get brokers before data or load ask for it."""
BROKERS_MAX: Final = 100
"""Data and load ask for no more."""
REPLICAS_EACH: Final = 2000
BUSY_SHARE: Final = 0.6
FULL_SHARE: Final = 0.6
"""What brokers have at most, on average: replicas, work for their core, and data for their disks. The rest
lets them take over from a third of them."""
_LASTING_MIN: Final = 3
_VOTERS: Final = 5


_FALLBACK_NODES: Final = 3
"""How many nodes get brokers if the autoscaler may remove every node. Three hold the default replication."""


class WorkerGroup(NamedTuple):
    """A group of nodes that Ray's autoscaler resizes."""

    name: str
    min_nodes: int
    """The autoscaler keeps at least this many nodes, even if they are idle."""


class Site(Protocol):
    """A node that can run brokers."""

    @property
    def id(self) -> str: ...
    @property
    def zone(self) -> str: ...
    @property
    def is_transient(self) -> bool:
        """Whether it may be taken away at any time."""

    @property
    def group(self) -> WorkerGroup | None:
        """The autoscaled group of the node, or None if no autoscaler manages the node."""


S = TypeVar("S", bound=Site)


@dataclass(frozen=True, slots=True)
class Load:
    """What a broker has to bear."""

    held_bytes: int = 0
    free_bytes: int | None = None
    """None: it has not said that yet."""
    busy: float = 0.0
    """Share of a core, over a minute."""


def eligible_nodes(nodes: Iterable[S], occupied: Container[str] = (), *, at_least: int = 0) -> list[S]:
    """Return the nodes that may run brokers, leaving out those that the autoscaler added for a while.

    A node is eligible if no autoscaler manages it, if it already has a broker, or if it is needed to give its
    worker group as many nodes with brokers as the group's minimum size. If all nodes belong to groups that
    may shrink to zero, three of them are eligible, because the brokers have to run somewhere.

    Args:
        nodes: The live nodes.
        occupied: The ids of the nodes that already have a broker.
        at_least: Use nodes beyond their group's minimum if fewer than this many nodes are eligible.
    """
    sites = list(nodes)
    if all(node.group is not None and not node.group.min_nodes for node in sites):
        at_least = max(at_least, _FALLBACK_NODES)
    chosen: set[str] = set()
    spare = []
    in_group: Counter[WorkerGroup | None] = Counter()
    for node in sorted(sites, key=lambda node: (node.id not in occupied, node.is_transient, node.id)):
        if node.group is None or node.id in occupied or in_group[node.group] < node.group.min_nodes:
            in_group[node.group] += 1
            chosen.add(node.id)
        else:
            spare.append(node.id)
    chosen.update(spare[: max(at_least - len(chosen), 0)])
    return [node for node in sites if node.id in chosen]


def usual_brokers(nodes: Collection[Site], brokers_per_node: int, present: int = 0) -> int:
    """How many brokers serve these nodes, however little they have to do. In a large cluster a few on nodes
    that last are better than many on nodes that do not. ``present``: how many the cluster has, which stay
    enough when some of those nodes go."""
    lasting = sum(not node.is_transient for node in nodes)
    if len(nodes) > USUAL_NODES and lasting >= _LASTING_MIN:
        return brokers_per_node * min(max(lasting, _VOTERS), USUAL_NODES)
    most = brokers_per_node * min(len(nodes), USUAL_NODES)
    if len(nodes) > USUAL_NODES and lasting and present:
        return min(most, max(present, brokers_per_node * _VOTERS))
    return most


def needed_brokers(loads: Collection[Load], replicas: int) -> int:
    """How many brokers the data and the load ask for. Sums decide, so the answer stays the same while new
    brokers get their share.

    Args:
        loads: of the brokers that are alive.
        replicas: of all partitions.
    """
    disks = [(load.held_bytes, load.free_bytes) for load in loads if load.free_bytes is not None]
    held, room = sum(held for held, _ in disks), sum(held + free for held, free in disks)
    needed = max(
        replicas / REPLICAS_EACH,
        sum(load.busy for load in loads) / BUSY_SHARE,
        held * len(disks) / (room * FULL_SHARE) if room else 0,
    )
    return min(ceil(needed), replicas, BROKERS_MAX)


def choose_nodes(
    nodes: Iterable[Site], brokers_on: Mapping[str, int], brokers_per_node: int
) -> Iterator[str]:
    """The nodes for further brokers, one after another and without an end: first those with room, of these
    those that last, then those with the fewest brokers, then those in the zone with the fewest.

    Args:
        nodes: at least one.
        brokers_on: node id -> how many it has.
        brokers_per_node: for so many a node has room.
    """
    sites, here = list(nodes), Counter(brokers_on)
    zones: Counter[str] = Counter()
    for node in sites:
        zones[node.zone] += here[node.id]

    def rank(node: Site) -> tuple[int, bool, int, int, str]:
        return here[node.id] // brokers_per_node, node.is_transient, here[node.id], zones[node.zone], node.id

    while True:
        best = min(sites, key=rank)
        here[best.id] += 1
        zones[best.zone] += 1
        yield best.id
