"""Decides what a controller does next, as a pure function of the metadata, the observed cluster and the time.

::

    observation                          action
    a broker's process is not running    start it on a node that has its data
    there are too few brokers            add new ones (``sizing.py``), which get their share of replicas
    a node is about to restart           move its brokers' leaderships away, but no replicas
    a node is about to leave             drain its brokers: first move leaders away, then replicas
    a node has too many brokers          drain the newest one, and remove it when it is empty
    a broker stays unreachable           replace its replicas after a while, or at once if it was draining
    a lost broker has no replicas        remove it from the metadata
    replicas are missing or unbalanced   move them, a few to and from each broker at a time
    a disk is nearly full                move replicas to brokers with room (``room.py``)
    a copy can no longer finish          undo it

Between two decisions, the controller remembers only how long each broker has been away or restarting, how
many brokers there were, and how their disks have filled. Another controller can therefore continue in the
middle of a move, and at worst copies the replicas of a broker that was only restarting. A move is in progress
until the partition's Raft configuration matches its assignment in the metadata and the old replicas have
left.

A partition without a leader keeps its replicas, wherever they are and whatever state they are in. New
replicas would have no leader to copy from, and the old ones may hold the only copies of the records.
"""

from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import islice
from math import ceil
from typing import Final, NamedTuple, TypeAlias

from raftlog.controller.balance import (
    STAYING_STATES,
    BrokerState,
    BrokerSummary,
    Move,
    PartitionAssignment,
    Plan,
    Reason,
    make_plan,
)
from raftlog.controller.peak_sizes import PeakSizes
from raftlog.controller.room import DiskUsage, MoveInFlight, Room, find_overflowing, find_room
from raftlog.controller.sizing import (
    Load,
    WorkerGroup,
    baseline_broker_count,
    broker_count_for_load,
    choose_nodes,
    eligible_nodes,
)
from raftlog.net.rpc_cluster import LedPartitionRow
from raftlog.state.image import REPLICATION_AUTO, Partition, internal_replication
from raftlog.state.metadata import MetadataState

_LIVE_BROKERS_MIN_FOR_REMOVAL: Final = 3
"""The minimum number of live brokers that is required to remove an unreachable broker from the metadata
group.
"""
_CONCURRENT_JOINS_MAX: Final = 10
_URGENT_REASONS: Final = frozenset({Reason.LOST, Reason.LEADER_LEAVES, Reason.DRAIN, Reason.SPACE})
_URGENT_COPIES_MULTIPLIER: Final = 8
"""The factor by which ``Policy.copies_per_broker_max`` is raised for replicas on lost, draining or nearly
full brokers.

More small replicas are then copied in each iteration of the controller's loop. Large ones are still limited
by ``Policy.bytes_max``.
"""
_ASSIGNMENTS_MAX: Final = 500
"""The maximum number of partitions whose replica assignment the controller changes in one iteration of its
loop.
"""


@dataclass(frozen=True, slots=True)
class Policy:
    """The limits and timeouts of a controller.

    Args:
        replace_after_ms: How long a broker may be unreachable before its replicas are recreated on other
            brokers.
        copies_per_broker_max: The maximum number of replicas that one broker sends or receives at a time.
        bytes_max: The maximum total size of the replicas that one broker sends or receives at a time. A
            single partition may exceed it.
        leader_changes_max: The maximum number of concurrent leader changes for balancing, per ten brokers.
        brokers_per_node: The number of brokers on each node.
        brokers: The total number of brokers. If None, the number follows the nodes, the data and the load.
    """

    replace_after_ms: int = 30_000
    copies_per_broker_max: int = 4
    bytes_max: int = 1 << 30
    leader_changes_max: int = 16
    brokers_per_node: int = 1
    brokers: int | None = None


@dataclass(frozen=True, slots=True)
class Node:
    """A live node that can run brokers."""

    id: str
    zone: str = ""
    draining: bool = False
    disks: frozenset[int] = frozenset()
    """The ids of the brokers whose data is on this node."""
    is_transient: bool = False
    """True if the node may be reclaimed at any time, like a spot instance."""
    is_restarting: bool = False
    """True if the node is draining, but is expected back with its disk, like a pod that was deleted."""
    is_stopping: bool = False
    """True if the node is draining and its deadline is near. Its brokers stop, and are not started again."""
    group: WorkerGroup | None = None
    """The node's worker group in Ray's autoscaler, or None if no autoscaler manages the node."""


@dataclass(frozen=True, slots=True)
class ObservedCluster:
    """The observed state of nodes, brokers and leaders."""

    nodes: Mapping[str, Node]
    processes: frozenset[int]
    """The ids of the brokers whose process is running or starting."""
    running: frozenset[int] = frozenset()
    """The ids of the brokers that respond to the controller or to the metadata leader."""
    away_since_ms: Mapping[int, int] = field(default_factory=dict)
    """The time since which each unreachable broker has been away, by broker id."""
    gone: frozenset[int] = frozenset()
    """The ids of the brokers whose data is known to be lost."""
    led: Mapping[int, LedPartitionRow] = field(default_factory=dict)
    """The status that each partition's leader last reported (such as its voters and size), by the leader's
    replica id.
    """
    is_joining: bool = False
    """True while a new broker is joining. The metadata may already list it, although no node has reported its
    data yet.
    """
    voters: frozenset[int] = frozenset()
    """The ids of the brokers that are voters of the metadata group."""
    loads: Mapping[int, Load] = field(default_factory=dict)
    """The disk and CPU load of each broker, by broker id."""
    size: int = 0
    """The cluster's intended number of brokers, as computed in the controller's previous iteration.

    See :func:`intended_broker_count`.
    """
    restarting: frozenset[int] = frozenset()
    """Brokers that are marked as draining only because their node restarts. They keep their replicas."""
    disk_usage: Mapping[int, DiskUsage] = field(default_factory=dict)
    """The last known state of each broker's disk, by broker id. A broker that is not listed has no limit."""
    peak_sizes: PeakSizes = field(default_factory=PeakSizes, compare=False)
    """The largest size that each partition has had recently."""


class Work(NamedTuple):
    """The outstanding work on partitions, from which the controller chooses its next actions."""

    moves: Sequence[Move]
    """The moves that the cluster needs and that can be carried out now, most urgent first."""
    unconverged: Sequence[Partition]
    """The partitions that do not yet have their assigned replicas or their preferred leader."""
    replicas_by_broker: Mapping[int, int]
    """The number of replicas on each broker, by broker id. Brokers without replicas are omitted."""


@dataclass(frozen=True, slots=True)
class StartBroker:
    """Start a broker's process on a node that holds its data."""

    broker_id: int
    node_id: str


@dataclass(frozen=True, slots=True)
class JoinBroker:
    """Add a new broker to the cluster on this node."""

    node_id: str


@dataclass(frozen=True, slots=True)
class DrainBroker:
    """Mark a broker as draining in the metadata."""

    broker_id: int
    is_restart: bool = False
    """True if the broker is expected back, so that only its leaderships move."""


@dataclass(frozen=True, slots=True)
class AssignReplicas:
    """Change the assigned replicas of a partition, or its preferred leader."""

    topic: str
    topic_id: bytes
    index: int
    replicas: tuple[tuple[int, int], ...]
    """The (broker id, replica id) pairs, with the preferred leader first. A new replica has the replica
    id 0.
    """
    reason: Reason

    def __str__(self) -> str:
        brokers = ", ".join(str(broker_id) for broker_id, _ in self.replicas)
        return f"{self.topic}/{self.index} on brokers {brokers}: {self.reason.value}"


@dataclass(frozen=True, slots=True)
class RemoveEmptyBroker:
    """Remove a broker that holds no replicas, because it is lost or because its node has too many brokers."""

    broker_id: int


Action: TypeAlias = JoinBroker | DrainBroker | AssignReplicas | RemoveEmptyBroker


def decide(
    image: MetadataState,
    observed: ObservedCluster,
    now_ms: int,
    policy: Policy | None = None,
    work: Work | None = None,
) -> list[Action]:
    """Decide which actions to take now. Starting broker processes is decided separately, by
    :func:`brokers_to_start`.

    Args:
        image: The current metadata.
        observed: The observed state of nodes, brokers and leaders.
        now_ms: The current time, on the same clock as ``observed.away_since_ms``.
        policy: The limits and timeouts to apply.
        work: The partition state cached by an :class:`~raftlog.controller.work_tracker.WorkTracker`. If None,
            all partitions are scanned.

    Returns:
        Actions that are safe to carry out in any order, only in part, or twice.
    """
    policy = policy or Policy()
    states = broker_states(image, observed, now_ms, policy)
    work = work or find_work(image, observed, states)
    return [
        *_brokers_to_join(image, observed, policy=policy, states=states, work=work),
        *_brokers_to_drain(image, observed),
        *_retire_surplus_brokers(image, observed, policy=policy, states=states, work=work),
        *islice(_assignments(image, observed, policy=policy, states=states, work=work), _ASSIGNMENTS_MAX),
        *_brokers_to_remove(image, observed, now_ms=now_ms, policy=policy, states=states, work=work),
    ]


def find_work(image: MetadataState, observed: ObservedCluster, states: Mapping[int, BrokerState]) -> Work:
    """Compute the outstanding work by scanning all partitions."""
    partitions = [partition for topic in image.topics.values() for partition in topic.partitions]
    executable_moves = []
    for move in plan_moves(image, observed, states):
        partition = image.partition(move.current.topic_id, move.current.index)
        if leader_row(partition, observed.led) is not None:
            executable_moves.append(move)

    return Work(
        moves=executable_moves,
        unconverged=[partition for partition in partitions if not is_converged(partition, observed.led)],
        replicas_by_broker=Counter(
            broker_id for partition in partitions for _, broker_id in partition.members
        ),
    )


def brokers_to_start(
    image: MetadataState | None, nodes: Mapping[str, Node], processes: Collection[int]
) -> list[StartBroker]:
    """Return a start action for each broker that is not running although a node holds its data.

    Each broker is started on its previous node if possible.

    Args:
        image: The last known metadata, or None. It may be stale, because it cannot be refreshed while no
            broker is running.
        nodes: The live nodes, by id.
        processes: The ids of the brokers whose process is running or starting.
    """
    nodes_with_data: dict[int, list[str]] = {}
    for node in nodes.values():
        if node.draining:
            continue  # Ray places no new actors on a draining node
        # ``node.disks`` holds the ids of the brokers whose data is on the node.
        for broker_id in node.disks.difference(processes):
            nodes_with_data.setdefault(broker_id, []).append(node.id)

    actions = []
    starts_on_node: Counter[str] = Counter()
    for broker_id, node_ids in sorted(nodes_with_data.items()):
        registered = None if image is None else image.brokers.get(broker_id)
        if image is not None and registered is None and broker_id in image.removed:
            continue

        if registered is not None and registered.node_id in node_ids:
            node_id = registered.node_id
        else:  # nodes that share a machine see the same directories: spread the brokers over them
            node_id = min(node_ids, key=lambda candidate: (starts_on_node[candidate], candidate))
        starts_on_node[node_id] += 1
        actions.append(StartBroker(broker_id, node_id))
    return actions


def broker_states(
    image: MetadataState, observed: ObservedCluster, now_ms: int, policy: Policy
) -> dict[int, BrokerState]:
    """Return the state of each broker in the metadata, by broker id."""
    states = {}
    # Some brokers are marked as draining in the metadata although they stay: those whose node is only
    # restarting, and those whose machine has returned to Ray under a new node id.
    returned = _returned_brokers(image, observed)
    for broker in image.brokers.values():
        broker_id = broker.broker_id
        is_leaving = broker.draining and broker_id not in observed.restarting and broker_id not in returned

        if _is_data_lost(broker_id, broker.node_id, observed):
            states[broker_id] = BrokerState.LOST
        elif broker_id in observed.running:
            staying = BrokerState.RESTARTING if broker.draining else BrokerState.ALIVE
            states[broker_id] = BrokerState.DRAINING if is_leaving else staying
        # A broker that stops in the middle of a drain is not expected back, so it is lost at once.
        elif is_leaving or _is_away_too_long(broker_id, observed, now_ms, policy):
            states[broker_id] = BrokerState.LOST
        else:
            states[broker_id] = BrokerState.AWAY
    return states


def _returned_brokers(image: MetadataState, observed: ObservedCluster) -> dict[int, str]:
    """Find the brokers whose machine has rejoined Ray under a new node id, and still has their data.

    The result maps each broker id to the new node id.

    The metadata still names the old node, and may still mark the broker as draining. Both are corrected when
    the broker has started and registered again.
    """
    # Nodes that share a file system all see the data of a broker that still runs on its old node.
    is_shared = len({node.disks for node in observed.nodes.values()}) == 1

    returned = {}
    for node in observed.nodes.values():
        if node.draining:
            continue
        for broker_id in node.disks & image.brokers.keys():
            broker = image.brokers[broker_id]
            old = observed.nodes.get(broker.node_id)
            is_registering = broker.draining and (old is None or (old.draining and not is_shared))
            if broker.node_id != node.id and (is_registering or broker_id not in observed.running):
                returned[broker_id] = node.id
    return returned


def _is_data_lost(broker_id: int, node_id: str, observed: ObservedCluster) -> bool:
    """Return whether the broker's data is known to be lost.

    The data also counts as lost if all nodes see the same directories and the broker's folder is not among
    them. If only one node is alive, it must be the broker's own node (``node_id``). Otherwise a node with the
    data may still appear.
    """
    if broker_id in observed.running or broker_id in observed.processes:
        return False
    if broker_id in observed.gone:
        return True

    nodes = observed.nodes
    if not nodes or observed.is_joining or (len(nodes) == 1 and node_id not in nodes):
        return False
    disks = next(iter(nodes.values())).disks
    return broker_id not in disks and all(node.disks == disks for node in nodes.values())


def _is_away_too_long(broker_id: int, observed: ObservedCluster, now_ms: int, policy: Policy) -> bool:
    return now_ms - observed.away_since_ms.get(broker_id, now_ms) >= policy.replace_after_ms


# -- joining and leaving brokers -----------------------------------------------------------------------------


def _usable_nodes(image: MetadataState, observed: ObservedCluster, policy: Policy) -> Sequence[Node]:
    """Return the nodes that can take new brokers: one Ray node for each machine that is staying in the
    cluster.
    """
    leaving = {broker.node_id for broker in image.brokers.values() if broker.draining}
    nodes = [node for node in observed.nodes.values() if not node.draining and node.id not in leaving]
    return _distinct_machines(nodes, policy.brokers_per_node)


def _brokers_to_join(
    image: MetadataState,
    observed: ObservedCluster,
    policy: Policy,
    states: Mapping[int, BrokerState],
    work: Work,
) -> Iterator[JoinBroker]:
    """Yield the nodes on which a new broker should join, if fewer brokers stay than the cluster should have.

    A node gets at most one new broker per reconcile pass, and none is added while another is still joining.
    """
    # This has one Ray node for each machine that stays in the cluster.
    machines = _usable_nodes(image, observed, policy)
    if not machines:
        return

    # Count the brokers that need no replacement, each on the node where it will run. For a broker that is
    # about to start, or whose machine has a new node id, the metadata may still name an old node.
    staying = _staying_brokers(image, observed, states, machines)
    starts = brokers_to_start(image, observed.nodes, observed.processes)
    next_node = _returned_brokers(image, observed) | {start.broker_id: start.node_id for start in starts}
    brokers_on_node = Counter(
        next_node.get(broker_id, image.brokers[broker_id].node_id) for broker_id in staying
    )

    # Leave out the machines that the autoscaler has added only temporarily, unless they are needed to hold
    # the number of brokers that the user has fixed (``policy.brokers``, which is otherwise None).
    nodes_needed = ceil((policy.brokers or 0) / policy.brokers_per_node)
    eligible = eligible_nodes(machines, brokers_on_node.keys(), at_least=nodes_needed)

    wanted = policy.brokers
    if wanted is None:
        wanted = _automatic_broker_count(image, observed, policy, states, work, eligible, len(staying))
    if len(staying) >= wanted or observed.is_joining:
        return

    # A node may get more than ``brokers_per_node`` if the wanted brokers do not fit otherwise.
    per_node_max = max(policy.brokers_per_node, ceil(wanted / len(eligible)))
    count = min(wanted - len(staying), _CONCURRENT_JOINS_MAX)
    # ``choose_nodes`` never ends, so it also repeats nodes and yields full ones. Skip both.
    chosen = islice(choose_nodes(eligible, brokers_on_node, policy.brokers_per_node), count)
    for node_id in dict.fromkeys(chosen):
        if brokers_on_node[node_id] < per_node_max:
            yield JoinBroker(node_id)


def _automatic_broker_count(
    image: MetadataState,
    observed: ObservedCluster,
    policy: Policy,
    states: Mapping[int, BrokerState],
    work: Work,
    usable: Sequence[Node],
    staying_count: int,
) -> int:
    """Return how many brokers the cluster should have if the user has not fixed that number.

    The number follows from the ``usable`` nodes. Load can raise it, as far as the nodes have room.
    """
    baseline = baseline_broker_count(usable, policy.brokers_per_node, staying_count)
    room = policy.brokers_per_node * len(usable)
    wanted = max(baseline, min(_brokers_needed_for_load(observed, work), room))
    if len({node.disks for node in usable}) == 1:
        # If the nodes share their directories, the number of nodes does not determine the number of
        # brokers, so keep the current number.
        wanted = max(wanted, intended_broker_count(image, states, observed.size))
    return wanted


def _staying_brokers(
    image: MetadataState,
    observed: ObservedCluster,
    states: Mapping[int, BrokerState],
    machines: Sequence[Node],
) -> list[int]:
    """Return the ids of the brokers that need no replacement."""
    # A machine that is listed under two node ids has just come back. Its brokers will be started again, so
    # they count as staying, however long they were away.
    machine_ids = {node.id for node in machines}
    leaving = {broker.node_id for broker in image.brokers.values() if broker.draining}
    duplicate_nodes = [
        node for node in observed.nodes.values() if not node.draining and node.id not in machine_ids | leaving
    ]
    returning = {broker_id for node in duplicate_nodes for broker_id in node.disks}
    return [
        broker_id for broker_id, state in states.items() if state in STAYING_STATES or broker_id in returning
    ]


def _brokers_needed_for_load(observed: ObservedCluster, work: Work) -> int:
    """Return the number of brokers that the cluster's present data and load require."""
    loads = list(observed.loads.values())
    has_unfinished_move = any(unfinished_move(partition, observed.led) for partition in work.unconverged)
    if has_unfinished_move or work.moves:
        # Ignore the CPU load while replicas are being copied, because copying must not cause more brokers to
        # join.
        loads = [Load(load.held_bytes, load.free_bytes) for load in loads]
    return broker_count_for_load(loads, sum(work.replicas_by_broker.values()))


def nodes_without_brokers(image: MetadataState, observed: ObservedCluster, policy: Policy) -> dict[str, str]:
    """Explain why some live nodes run no broker. The result maps the id of each such node to the reason."""
    occupied = {broker.node_id for broker in image.brokers.values()}
    # These brokers' machines have rejoined Ray under new node ids, which the metadata does not have yet.
    returned = _returned_brokers(image, observed)
    occupied.update(returned.values())
    staying = [node for node in observed.nodes.values() if not node.draining]
    eligible = {node.id for node in eligible_nodes(staying, occupied)}

    wanted_brokers = policy.brokers
    if wanted_brokers is None:
        hosts = [node for node in staying if node.id in eligible]
        wanted_brokers = baseline_broker_count(hosts, policy.brokers_per_node, len(image.brokers))
    reason_for_eligible_nodes = _why_no_broker_joins(image, observed, policy, returned, wanted_brokers)

    reasons = {}
    for node in observed.nodes.values():
        if node.id in occupied:
            continue
        if node.draining:
            reason = "Ray is draining the node"
        elif node.group is not None and node.id not in eligible:
            reason = (
                f"worker group {node.group.name!r} is autoscaled, and only its minimum of "
                f"{node.group.min_nodes} nodes get brokers, so that the autoscaler can remove the others"
            )
        else:
            reason = reason_for_eligible_nodes
        reasons[node.id] = reason
    return reasons


def _why_no_broker_joins(
    image: MetadataState,
    observed: ObservedCluster,
    policy: Policy,
    returned: Collection[int],
    wanted_brokers: int,
) -> str:
    """Explain why a node that could run a broker has none."""
    has_missing_node = any(
        broker.node_id not in observed.nodes and broker.broker_id not in returned and not broker.draining
        for broker in image.brokers.values()
    )
    if len(image.brokers) < wanted_brokers:
        return "a broker is about to join"
    if has_missing_node:
        return "a broker's node is missing, and a new broker joins only once replace_after has passed"
    if policy.brokers is not None:
        return f"the cluster was started with a fixed number of brokers ({policy.brokers})"
    return "the cluster has enough brokers; more join when its data or load require it"


def intended_broker_count(image: MetadataState, states: Mapping[int, BrokerState], before: int) -> int:
    """Return the number of brokers that the cluster should keep, which excludes those drained for good.

    A lost broker and its replacement count as one, although the metadata lists both for a while.

    Args:
        before: The previous result of this function, or 0 on the first call.
    """
    counted = [
        state
        for broker_id, state in states.items()
        if state in STAYING_STATES or not image.brokers[broker_id].draining
    ]
    if not before:
        return len(counted)
    # While its replacement joins, a lost broker can briefly appear to be merely away. Only live brokers may
    # raise the number, or both would be counted and a second replacement would join.
    return min(len(counted), max(before, counted.count(BrokerState.ALIVE)))


def _distinct_machines(nodes: Sequence[Node], brokers_per_node: int) -> Sequence[Node]:
    """Return one node for each machine.

    A node that restarts gets a new id, while Ray still lists the old id as alive for a while. Two such nodes
    report the same data, and count as one machine.
    """
    if len({node.disks for node in nodes}) == 1:
        return nodes  # all nodes see the same directories
    machines: list[Node] = []
    nodes_per_disk_set: Counter[frozenset[int]] = Counter()
    for node in nodes:
        if not node.disks or nodes_per_disk_set[node.disks] * brokers_per_node < len(node.disks):
            machines.append(node)
        nodes_per_disk_set[node.disks] += 1
    return machines


def _brokers_to_drain(image: MetadataState, observed: ObservedCluster) -> Iterator[DrainBroker]:
    for broker in image.brokers.values():
        node = observed.nodes.get(broker.node_id)
        if node is None or not node.draining or broker.draining:
            continue
        # A broker that has already stopped for a restart has no leaderships left to give up.
        if not node.is_restarting or broker.broker_id in observed.running:
            yield DrainBroker(broker.broker_id, node.is_restarting)


def _retire_surplus_brokers(
    image: MetadataState,
    observed: ObservedCluster,
    policy: Policy,
    states: Mapping[int, BrokerState],
    work: Work,
) -> Iterator[DrainBroker | RemoveEmptyBroker]:
    """Yield the actions that remove surplus brokers from nodes that run too many, one broker at a time.

    The node's newest broker is drained, and removed once it is empty. A node with several brokers holds
    several votes, so losing that one node may cost a Raft group its majority.

    Surplus brokers have two causes. Release 1.0 added a second broker to a node that came back after a drain.
    And if the number of brokers is fixed, a node gets a second broker while another node is away.
    """
    nodes = [node for node in observed.nodes.values() if not node.draining]
    if len({node.disks for node in nodes}) <= 1:
        return  # nodes that share their directories are one machine, however the brokers are spread

    brokers_by_node = _undrained_brokers_by_node(image)
    per_node_max = _brokers_per_node_max(image, policy, nodes, brokers_by_node)

    # Finish an earlier retirement: remove a drained broker if its node has enough brokers without it.
    for broker_id, state in states.items():
        is_empty = broker_id not in work.replicas_by_broker and broker_id not in observed.voters
        staying_on_same_node = brokers_by_node.get(image.brokers[broker_id].node_id, ())
        if state is BrokerState.DRAINING and is_empty and len(staying_on_same_node) >= per_node_max:
            yield RemoveEmptyBroker(broker_id)

    surplus = _newest_brokers_of_crowded_nodes(nodes, brokers_by_node, per_node_max)
    is_stable = not observed.is_joining and len(nodes) == len(observed.nodes)
    if not surplus or not is_stable or set(states.values()) != {BrokerState.ALIVE}:
        return

    if _has_brokers_to_spare(image, policy, broker_count=len(states)):
        yield DrainBroker(max(surplus))


def _undrained_brokers_by_node(image: MetadataState) -> dict[str, list[int]]:
    brokers_by_node: dict[str, list[int]] = {}
    for broker in image.brokers.values():
        if not broker.draining:
            brokers_by_node.setdefault(broker.node_id, []).append(broker.broker_id)
    return brokers_by_node


def _newest_brokers_of_crowded_nodes(
    nodes: Sequence[Node], brokers_by_node: Mapping[str, list[int]], per_node_max: int
) -> list[int]:
    """Return the newest broker of each node that runs more than ``per_node_max``."""
    # Until a broker has registered, the metadata may name a node on which it does not run. A drain is not
    # undone, so count a broker only if its node also reports its data.
    confirmed = [node.disks.intersection(brokers_by_node.get(node.id, ())) for node in nodes]
    # Broker ids increase, so the highest id on a node belongs to its newest broker.
    return [max(brokers) for brokers in confirmed if len(brokers) > per_node_max]


def _has_brokers_to_spare(image: MetadataState, policy: Policy, *, broker_count: int) -> bool:
    """Return whether one broker fewer is enough for every topic's replicas, so that a drain can finish.

    If the number of brokers is fixed, a replacement will join on another node, and counts too.
    """
    partitions = (partition for topic in image.topics.values() for partition in topic.partitions)
    replicas_max = max((len(partition.replicas) for partition in partitions), default=1)
    return max(broker_count - 1, policy.brokers or 0) >= replicas_max


def _brokers_per_node_max(
    image: MetadataState, policy: Policy, nodes: Sequence[Node], on_node: Mapping[str, list[int]]
) -> int:
    """Return the number of brokers that one node may run. ``on_node`` has each node's present brokers."""
    hosts = eligible_nodes(_distinct_machines(nodes, policy.brokers_per_node), on_node)
    share = max(policy.brokers_per_node, ceil((policy.brokers or 0) / len(hosts)))
    if policy.brokers is None:
        # If a cluster was bootstrapped with several brokers per node, it keeps them, even if it is restarted
        # without ``brokers_per_node``.
        initial = {broker_id for broker_id, _ in image.initial_members}
        share = max([share, *(len(initial.intersection(brokers)) for brokers in on_node.values())])
    return share


def _brokers_to_remove(
    image: MetadataState,
    observed: ObservedCluster,
    now_ms: int,
    policy: Policy,
    states: Mapping[int, BrokerState],
    work: Work,
) -> Iterator[RemoveEmptyBroker]:
    """Yield the removal of each lost broker that has no replicas left, and whose data is gone or which has
    been away for too long. A small cluster keeps those that may still return.
    """
    alive_count = sum(state is BrokerState.ALIVE for state in states.values())
    for broker_id, state in states.items():
        if state is not BrokerState.LOST or broker_id in work.replicas_by_broker or not alive_count:
            continue

        is_gone = _is_data_lost(broker_id, image.brokers[broker_id].node_id, observed)
        if not is_gone and not _is_away_too_long(broker_id, observed, now_ms, policy):
            continue
        is_drained = image.brokers[broker_id].draining and broker_id not in observed.restarting
        may_return = not is_drained and not is_gone
        if alive_count >= _LIVE_BROKERS_MIN_FOR_REMOVAL or not may_return:
            yield RemoveEmptyBroker(broker_id)


# -- replicas ------------------------------------------------------------------------------------------------


def current_assignments(
    image: MetadataState, observed: ObservedCluster, states: Mapping[int, BrokerState]
) -> list[PartitionAssignment]:
    """Return the current assignments as input for the planner.

    Partitions that have lost a replica and have no leader are left out, because they may be unable to move
    for a long time.
    """
    assignments = []
    internal_factor = internal_replication(image.topics.values())
    alive_count = sum(state is BrokerState.ALIVE for state in states.values())
    staying_count = sum(state in STAYING_STATES for state in states.values())
    leaving = _draining_brokers_without_user_topics(image)

    for topic in image.topics.values():
        default_factor = internal_factor if topic.internal else REPLICATION_AUTO
        for index, partition in enumerate(topic.partitions):
            brokers = tuple(broker_id for _, broker_id in partition.replicas)
            # A topic without a replication factor of its own grows towards the default as brokers become
            # available, and does not shrink when they go away.
            factor = topic.replication or max(len(brokers), min(default_factor, alive_count))
            # Users cannot lower the factor of an internal topic. If only such topics are left on the draining
            # brokers, lower it here as far as necessary, or the drain could never finish.
            if topic.internal and leaving.intersection(brokers):
                factor = min(factor, max(staying_count, 1))
            leader_report = leader_row(partition, observed.led)
            if leader_report is None and BrokerState.LOST in map(states.get, brokers):
                continue
            size = 0 if leader_report is None else leader_report.bytes
            peak_size = observed.peak_sizes.get((topic.topic_id, index))
            assignments.append(PartitionAssignment(topic.topic_id, index, brokers, factor, size, peak_size))
    return assignments


def _draining_brokers_without_user_topics(image: MetadataState) -> set[int]:
    """Return the ids of all draining brokers if none of them holds a replica of a user topic, else an empty
    set.

    Internal topics then leave these brokers too, with fewer replicas if too few brokers remain. Users cannot
    change the replication factor of internal topics, so the drain would otherwise never finish.
    """
    draining = {broker.broker_id for broker in image.brokers.values() if broker.draining}
    users = (topic for topic in image.topics.values() if draining and not topic.internal)
    holders = (
        broker_id for topic in users for partition in topic.partitions for _, broker_id in partition.members
    )
    return set() if any(broker_id in draining for broker_id in holders) else draining


def plan_moves(
    image: MetadataState, observed: ObservedCluster, states: Mapping[int, BrokerState]
) -> list[Move]:
    """Return only the moves of :func:`plan_cluster`."""
    return plan_cluster(image, observed, states).moves


def plan_cluster(image: MetadataState, observed: ObservedCluster, states: Mapping[int, BrokerState]) -> Plan:
    """Return all replica and leader moves that the cluster needs now, and the repairs that await room.

    The policy's limits on concurrent moves are not applied. Partitions that are currently electing a leader
    are included.
    """
    partitions = (partition for topic in image.topics.values() for partition in topic.partitions)
    rooms = find_room(observed.disk_usage, _moves_in_flight(partitions, observed.led))
    transient_nodes = {node.id for node in observed.nodes.values() if node.is_transient}
    sites = [
        BrokerSummary(
            broker_id,
            broker.node_id,
            broker.zone,
            states[broker_id],
            rooms.get(broker_id, Room()),
            is_transient=broker.node_id in transient_nodes,
        )
        for broker_id, broker in image.brokers.items()
    ]
    # While a broker may be back at any moment, do not move replicas for balance.
    balance = {BrokerState.AWAY, BrokerState.RESTARTING}.isdisjoint(states.values())
    return make_plan(current_assignments(image, observed, states), sites, balance=balance)


def leader_row(partition: Partition, led: Mapping[int, LedPartitionRow]) -> LedPartitionRow | None:
    """Return the report of the partition's leader, or None if no leader has reported."""
    for replica_id, _ in partition.members:
        if replica_id in led:
            return led[replica_id]
    return None


def unfinished_move(partition: Partition, led: Mapping[int, LedPartitionRow]) -> LedPartitionRow | None:
    """Return the leader's report for a partition whose replicas are still being moved.

    The result is None if the Raft configuration already matches the assignment, or if no leader has reported.
    """
    row = leader_row(partition, led)
    if row is None:
        return None
    has_converged = not partition.leaving and not row.changes and set(row.voters) == set(partition.wanted)
    return None if has_converged else row


def _moves_in_flight(
    partitions: Iterable[Partition], led: Mapping[int, LedPartitionRow]
) -> list[MoveInFlight]:
    return [
        MoveInFlight(partition, source=partition.hosts[row.replica_id], voters=row.voters, size=row.bytes)
        for partition in partitions
        if (row := unfinished_move(partition, led)) is not None
    ]


def is_converged(partition: Partition, led: Mapping[int, LedPartitionRow]) -> bool:
    """Return whether a partition has its assigned replicas and is led by its preferred leader."""
    return partition.replicas[0][0] in led and unfinished_move(partition, led) is None


class _CopyBudget:
    """Counts the replicas and bytes that each broker is sending or receiving, to enforce the policy's
    limits.
    """

    def __init__(self, policy: Policy) -> None:
        self._policy = policy
        self._count: Counter[int] = Counter()
        self._bytes: Counter[int] = Counter()

    def add(self, source: int, targets: Collection[int], size: int) -> None:
        """Count a copy from ``source`` to each of ``targets`` against the limits."""
        self._count.update((source, *targets))
        self._bytes.update(self._sizes(source, targets, size))

    def allows(self, source: int, targets: Collection[int], size: int, *, is_urgent: bool) -> bool:
        """Return whether this copy can start now without exceeding the limits of any broker involved."""
        count_max = self._policy.copies_per_broker_max
        if is_urgent:
            count_max *= _URGENT_COPIES_MULTIPLIER

        for broker_id, added_bytes in self._sizes(source, targets, size).items():
            if self._count[broker_id] >= count_max:
                return False
            # A broker that copies nothing accepts a copy of any size, or a large partition could never move.
            if self._bytes[broker_id] and self._bytes[broker_id] + added_bytes > self._policy.bytes_max:
                return False
        return True

    @staticmethod
    def _sizes(source: int, targets: Collection[int], size: int) -> dict[int, int]:
        return dict.fromkeys(targets, size) | {source: size * len(targets)}


def _assignments(
    image: MetadataState,
    observed: ObservedCluster,
    policy: Policy,
    states: Mapping[int, BrokerState],
    work: Work,
) -> Iterator[AssignReplicas]:
    """Yield the most urgent assignment changes that fit within the policy's limits."""
    in_flight = _moves_in_flight(work.unconverged, observed.led)
    stuck = _find_stuck_moves(in_flight, observed, states, work)
    undone = _undo(image, stuck)
    yield from undone.values()

    # A stuck copy does not count against the limits, or it would block other moves for as long as it lasts.
    stuck_partitions = {move.partition for move in stuck}
    progressing = [move for move in in_flight if move.partition not in stuck_partitions]
    copies, leader_changes_left = _remaining_budgets(observed, policy, states, work, progressing)
    rooms = find_room(observed.disk_usage, in_flight)

    # If any leadership still has to leave a draining or restarting broker, that takes priority over copying.
    has_pending_handovers = any(_moves_leader_first(move, states) for move in work.moves)
    for move in work.moves:
        partition = image.partition(move.current.topic_id, move.current.index)
        if undone and partition in undone:
            continue
        # The preferred leader is draining or restarting. Hand the leadership to a live replica before
        # anything is copied. Such a change is not subject to either limit.
        if _moves_leader_first(move, states):
            yield _assign(image, move, _brokers_with_live_leader_first(move, states))
        elif set(move.brokers) == set(move.current.brokers):
            # The brokers stay the same, so only the preferred leader changes.
            if leader_changes_left > 0:
                leader_changes_left -= 1
                yield _assign(image, move, move.brokers)
        elif unfinished_move(partition, observed.led) is not None:
            # An earlier move of this partition is still in flight, and normally has to finish first.
            # A move that is stuck on a lost broker is redirected instead.
            if move.reason is Reason.LOST and _take_room(rooms, move, move.current.size):
                yield _assign(image, move, move.brokers)
        elif (row := leader_row(partition, observed.led)) and (
            move.reason is Reason.LOST or not has_pending_handovers
        ):
            # The move copies data to new replicas. Only a copy that replaces a lost replica starts while
            # handovers are pending. The leader (``row`` is its report) sends the data, so the copy counts
            # against the limits of its broker too.
            copy = partition.hosts[row.replica_id], move.added, move.current.size
            is_allowed = copies.allows(*copy, is_urgent=move.reason in _URGENT_REASONS)
            if is_allowed and _take_room(rooms, move, row.bytes):
                copies.add(*copy)
                yield _assign(image, move, move.brokers)


def _take_room(rooms: dict[int, Room], move: Move, size: int) -> bool:
    """Count the move's copies in ``rooms`` if they all fit, and return whether they do.

    The plan has checked this too, but a large cluster's plan may be older than the brokers' latest reports.
    """
    receivers = [broker_id for broker_id in move.added if broker_id in rooms]
    if not all(rooms[broker_id].fits(size, move.reason.usage_max) for broker_id in receivers):
        return False
    for broker_id in receivers:
        rooms[broker_id] = replace(rooms[broker_id], expected=rooms[broker_id].expected + size)
    return True


def _find_stuck_moves(
    in_flight: Sequence[MoveInFlight],
    observed: ObservedCluster,
    states: Mapping[int, BrokerState],
    work: Work,
) -> list[MoveInFlight]:
    """Return the moves that may never finish, because a receiver is out of space, draining or lost."""
    if not in_flight:
        return []
    # The planner redirects a copy to a lost broker by itself, unless no other broker has room.
    redirected = {move.current.brokers for move in work.moves if move.reason is Reason.LOST and move.added}

    def has_unfit_receiver(move: MoveInFlight) -> bool:
        receiver_states = {states.get(broker_id) for broker_id in move.newcomers}
        is_redirected = tuple(broker_id for _, broker_id in move.partition.replicas) in redirected
        return BrokerState.DRAINING in receiver_states or (
            BrokerState.LOST in receiver_states and not is_redirected
        )

    unfit = [move for move in in_flight if has_unfit_receiver(move)]
    others = [move for move in in_flight if not has_unfit_receiver(move)]
    return unfit + find_overflowing(observed.disk_usage, others)


def _undo(image: MetadataState, stuck: Iterable[MoveInFlight]) -> dict[Partition, AssignReplicas]:
    """Return the actions that give these partitions their present voters back.

    A replica that replaces a damaged one on the same broker stays, because there is nothing to return to.
    """
    replicas_of = {
        move.partition: move.undone()
        for move in stuck
        # The leader may name a voter that this copy of the metadata does not have yet.
        if move.newcomers and move.partition.hosts.keys() >= set(move.voters)
    }
    if not replicas_of:
        return {}
    return {
        partition: AssignReplicas(topic.name, topic.topic_id, index, replicas_of[partition], Reason.UNDO)
        for topic in image.topics.values()
        for index, partition in enumerate(topic.partitions)
        if partition in replicas_of
    }


def _remaining_budgets(
    observed: ObservedCluster,
    policy: Policy,
    states: Mapping[int, BrokerState],
    work: Work,
    in_flight: Iterable[MoveInFlight],
) -> tuple[_CopyBudget, int]:
    """Return what the moves in flight have left of the limits on replica copies and on leader changes."""
    copies = _CopyBudget(policy)
    for move in in_flight:
        copies.add(move.source, move.receivers, move.size)

    leader_changes_left = policy.leader_changes_max * max(1, len(states) // 10)
    for partition in work.unconverged:
        # A partition that has not converged is either still copying replicas, or has the right replicas and
        # is waiting for its preferred leader.
        if (
            unfinished_move(partition, observed.led) is None
            and leader_row(partition, observed.led) is not None
        ):
            leader_changes_left -= 1
    return copies, leader_changes_left


def _moves_leader_first(move: Move, states: Mapping[int, BrokerState]) -> bool:
    """Return whether leadership should move before any replica does, because the preferred leader is draining
    or restarting.
    """
    holders = move.current.brokers
    is_leader_leaving = states.get(holders[0]) in (BrokerState.DRAINING, BrokerState.RESTARTING)
    return is_leader_leaving and any(states.get(broker_id) is BrokerState.ALIVE for broker_id in holders)


def _brokers_with_live_leader_first(move: Move, states: Mapping[int, BrokerState]) -> tuple[int, ...]:
    """Return the partition's current brokers, reordered so that a live broker is the preferred leader."""
    holders = move.current.brokers
    staying = [broker_id for broker_id in move.brokers if broker_id in holders] + [*holders]
    leader = next(broker_id for broker_id in staying if states.get(broker_id) is BrokerState.ALIVE)
    return (leader, *(broker_id for broker_id in holders if broker_id != leader))


def _assign(image: MetadataState, move: Move, brokers: tuple[int, ...]) -> AssignReplicas:
    topic = image.topic_by_id(move.current.topic_id)
    assert topic is not None, "the plan was made from this image"
    partition = topic.partitions[move.current.index]
    known = {broker_id: replica_id for replica_id, broker_id in (*partition.leaving, *partition.replicas)}
    replicas = tuple((broker_id, known.get(broker_id, 0)) for broker_id in brokers)
    return AssignReplicas(
        topic=topic.name,
        topic_id=topic.topic_id,
        index=move.current.index,
        replicas=replicas,
        reason=move.reason,
    )
