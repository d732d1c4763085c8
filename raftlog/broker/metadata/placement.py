"""Places the replicas of a new topic, as a pure function of what the brokers already hold.

The criteria are, in order of priority (later ones only break ties):

1. Put a partition's replicas on distinct nodes, if there are enough. A node is the unit of failure.
2. Keep a majority of the replicas off spot nodes, because several of those often disappear at once.
3. Spread the replicas over zones as evenly as possible.
4. Prefer a broker whose disk has room, and then the broker with the fewest replicas. Within a zone, the
   replicas of other topics give a broker a head start of at most one.
5. Among the next few candidates, prefer the broker that shares the fewest partitions with the brokers
   already chosen, so that the load of a failed broker is spread widely.
6. Prefer the broker that was chosen least recently.

Without that limit, a topic that is created while new brokers are being filled would get only those brokers.
The controller would never spread it, because an uneven topic alone causes no move.

The preferred leaders are then balanced until no broker leads two more partitions than another broker that
could take one of them over. The time to place a replica grows with the number of zones, but not with the
number of brokers.
"""

from bisect import insort
from collections import deque
from collections.abc import Container, Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple

from raftlog.errors import ConfigError, InvalidReplicationFactor
from raftlog.raft.quorum import majority

_CANDIDATES_COMPARED_MAX: Final = 6
"""The maximum number of a zone's least loaded brokers that are compared when placing one replica."""
_LOAD_WITHOUT_ROOM: Final = 1 << 32
"""The load that is added to a broker without room. It exceeds every real number of replicas."""


@dataclass(frozen=True, slots=True)
class BrokerInfo:
    """A candidate broker for new replicas, with its current load."""

    id: int
    node_id: str
    zone: str = ""
    replicas: int = 0
    leaders: int = 0
    """The number of partitions for which this broker is the preferred leader."""
    has_room: bool = True
    """False if the broker's disk is nearly full."""
    is_transient: bool = False
    """True if the broker's node may be reclaimed at any time, like a spot instance."""


def choose_fallback_brokers(
    others: Sequence[BrokerInfo], usable: int, factor: int, alive: Container[int], draining: Container[int]
) -> list[BrokerInfo]:
    """Choose additional brokers for a partition when there are fewer healthy brokers than replicas.

    Brokers that are only down come first, because they will catch up later. Draining brokers come next. A
    broker that is both draining and down has probably left permanently, so such brokers may hold only a
    minority of the replicas.

    Args:
        others: The brokers that are down or draining.
        usable: The number of brokers that are running and not draining.
        factor: The replication factor.
        alive: The ids of the running brokers.
        draining: The ids of the draining brokers.

    Returns:
        The additional brokers, or an empty list if the replication factor cannot be reached.
    """

    def best_first(broker: BrokerInfo) -> tuple[bool, bool, int]:
        return broker.id in draining, broker.id not in alive, broker.replicas

    missing = max(factor - usable, 0)
    chosen = sorted(others, key=best_first)[:missing]
    if usable + len(chosen) != factor:
        return []

    probably_gone = sum(broker.id in draining and broker.id not in alive for broker in chosen)
    is_minority = 2 * probably_gone < factor
    return chosen if is_minority else []


def place_replicas(
    partitions: int, replication_factor: int, brokers: Sequence[BrokerInfo]
) -> list[list[int]]:
    """Choose brokers for the partitions of a new topic.

    Args:
        partitions: The number of partitions, at least 1.
        replication_factor: The number of replicas per partition.
        brokers: The candidate brokers, in any order.

    Returns:
        The broker ids of each partition, with the preferred leader first. The result is deterministic.

    Raises:
        InvalidReplicationFactor: The factor is below 1 or above the number of brokers.
        ConfigError: ``partitions`` is below 1.
    """
    if partitions < 1:
        raise ConfigError(f"a topic must have at least 1 partition, got {partitions}")
    if not 1 <= replication_factor <= len(brokers):
        raise InvalidReplicationFactor(
            f"the replication factor must be from 1 to {len(brokers)} (the number of brokers), got "
            f"{replication_factor}",
            replication_factor=replication_factor,
            brokers=len(brokers),
        )

    ranked = sorted(brokers, key=lambda broker: broker.id)
    queues = _PoolQueues(ranked)
    placement = [queues.take(replication_factor) for _ in range(partitions)]
    leaders_max = min(broker.leaders for broker in ranked) + 1
    _choose_leaders(placement, {broker.id: min(broker.leaders, leaders_max) for broker in ranked})
    return placement


def _initial_loads(brokers: Sequence[BrokerInfo]) -> list[int]:
    """Return the load with which each broker begins. Each replica of the new topic adds 1 to it."""
    fewest_in_zone: dict[str, int] = {}
    for broker in brokers:
        fewest_in_zone[broker.zone] = min(broker.replicas, fewest_in_zone.get(broker.zone, broker.replicas))

    loads = []
    for broker in brokers:
        load = min(broker.replicas, fewest_in_zone[broker.zone] + 1)
        loads.append(load if broker.has_room else load + _LOAD_WITHOUT_ROOM)
    return loads


class _Pool(NamedTuple):
    """Identifies the spot nodes or the permanent nodes of one zone."""

    zone: str
    is_transient: bool


class _PoolQueues:
    """The brokers of each pool, in the order in which they should receive replicas."""

    def __init__(self, brokers: Sequence[BrokerInfo]) -> None:
        self._pools: dict[_Pool, list[tuple[int, int, int, str]]] = {}
        """For each pool, a sorted list of (load, when last chosen, broker id, node id)."""
        # Among brokers with the same load, those with fewer replicas come first. Without this order, every
        # small topic would go to the lowest broker ids.
        emptiest_first = sorted(brokers, key=lambda broker: broker.replicas)
        loads = _initial_loads(emptiest_first)
        for last_chosen, (broker, load) in enumerate(zip(emptiest_first, loads, strict=True)):
            pool = _Pool(broker.zone, broker.is_transient)
            self._pools.setdefault(pool, []).append((load, last_chosen, broker.id, broker.node_id))
        for queue in self._pools.values():
            queue.sort()
        self._choice_count = len(brokers)
        self._shared_partitions: dict[int, dict[int, int]] = {broker.id: {} for broker in brokers}
        """``_shared_partitions[a][b]`` is the number of new partitions that have replicas on both broker a
        and broker b.
        """

    def take(self, count: int) -> list[int]:
        """Choose ``count`` brokers for one partition."""
        chosen: list[int] = []
        nodes: list[str] = []
        zones: list[str] = []
        requeued = []
        transient_left = count - majority(count)

        for _ in range(count):
            pool, position = self._find_best(chosen, nodes, zones, avoids_transient=transient_left <= 0)
            transient_left -= pool.is_transient
            # Each pool's queue is sorted by (load, when last chosen, broker id, node id).
            load, _, broker_id, node_id = self._pools[pool].pop(position)
            self._choice_count += 1
            requeued.append((pool, (load + 1, self._choice_count, broker_id, node_id)))

            # Count the partitions that each pair of brokers shares, so that later partitions prefer other
            # pairs.
            shared_with = self._shared_partitions[broker_id]
            for other in chosen:
                shared_with[other] = shared_with.get(other, 0) + 1
                self._shared_partitions[other][broker_id] = shared_with[other]

            chosen.append(broker_id)
            nodes.append(node_id)
            zones.append(pool.zone)

        # The chosen brokers return to their queues only now, so that none is chosen twice for this partition.
        for pool, entry in requeued:
            insort(self._pools[pool], entry)
        return chosen

    def _find_best(
        self, chosen: list[int], nodes: list[str], zones: list[str], *, avoids_transient: bool
    ) -> tuple[_Pool, int]:
        """Return the pool and queue position of the best next broker, given a partition's choices so far.

        Args:
            chosen: The brokers that the partition has so far.
            nodes: The nodes of those brokers.
            zones: The zones of those brokers.
            avoids_transient: True if one more replica on a spot node would leave no majority on the others.
        """
        best_place: tuple[_Pool, int] | None = None
        best_cost: tuple[int, bool, int, int, int, int] | None = None
        # Once the best broker so far is on a node that the partition does not use yet, only a broker with the
        # same or a lower (is avoided, replicas in the zone, load) can beat it. This is that tuple, which cuts
        # the search short.
        bound: tuple[bool, int, int] | None = None

        for pool, queue in self._pools.items():
            replicas_in_zone = zones.count(pool.zone)
            is_avoided = avoids_transient and pool.is_transient
            # Only the first few brokers on unused nodes are compared in each pool, so that the search does
            # not get slower with more brokers.
            compared = 0
            for position, (load, last_chosen, broker_id, node_id) in enumerate(queue):
                if bound is not None and (is_avoided, replicas_in_zone, load) > bound:
                    break  # The queue is sorted by load, so no later broker of this pool can win either.

                replicas_on_node = nodes.count(node_id)
                shared_with = self._shared_partitions[broker_id]
                shared_partitions = 0
                for other in chosen:
                    shared_partitions += shared_with.get(other, 0)

                # These are the module's six criteria, in order of priority, and the lowest cost wins. This
                # loop runs for every replica of a topic, so the cost is a plain tuple.
                cost = replicas_on_node, is_avoided, replicas_in_zone, load, shared_partitions, last_chosen
                if best_cost is None or cost < best_cost:
                    best_cost = cost
                    best_place = pool, position
                    if replicas_on_node == 0:
                        bound = is_avoided, replicas_in_zone, load

                if replicas_on_node == 0:
                    compared += 1
                    # No later broker of this pool can beat one that shares neither a node nor a partition.
                    if shared_partitions == 0 or compared == _CANDIDATES_COMPARED_MAX:
                        break

        assert best_place is not None, "there are enough brokers"
        return best_place


def _choose_leaders(placement: list[list[int]], leader_counts: dict[int, int]) -> None:
    """Put a preferred leader first in each partition's broker list, then balance the leaders along chains.

    A chain moves one leadership from a broker to a follower of that partition, then one from that follower to
    the next broker, and so on. It ends at a broker that leads at least two fewer partitions than the first
    one. The first broker thus loses one leadership and the last gains one. When no chain is left, no choice
    of leaders among these replicas is more balanced (Harvey et al., "Semi-matchings for bipartite graphs and
    load balancing", 2003).
    """
    # ``leader_counts`` counts the leaderships of each broker, and is updated in place. Start by giving each
    # partition to its least busy broker.
    partitions_by_leader: dict[int, dict[int, list[int]]] = {broker_id: {} for broker_id in leader_counts}
    for index, brokers in enumerate(placement):
        least_busy = min(brokers, key=leader_counts.__getitem__)
        _make_preferred_leader(brokers, least_busy)
        leader_counts[brokers[0]] += 1
        partitions_by_leader[brokers[0]][index] = brokers

    # Collect the brokers from which no chain can improve the balance.
    balanced_brokers: set[int] = set()
    while len(balanced_brokers) < len(leader_counts):
        most = max(leader_counts[broker_id] for broker_id in leader_counts.keys() - balanced_brokers)
        least = min(leader_counts.values())
        if most - least < 2:
            return
        busiest = [broker_id for broker_id in leader_counts if leader_counts[broker_id] == most]
        for source in busiest:
            if source not in balanced_brokers:
                _move_one_leadership(partitions_by_leader, leader_counts, source, balanced_brokers)


def _move_one_leadership(
    partitions_by_leader: dict[int, dict[int, list[int]]],
    leader_counts: dict[int, int],
    source: int,
    balanced_brokers: set[int],
) -> None:
    """Move one leadership away from ``source`` along the shortest chain that improves the balance.

    The chain is found by breadth-first search. If there is none, then no broker that the search reached can
    start or be part of such a chain, so all of them are added to ``balanced_brokers``.

    Args:
        partitions_by_leader: The partitions that each broker leads, by broker id and partition index.
        leader_counts: The number of partitions that each broker leads, including those of other topics.
        source: A broker that leads at least as many partitions as any other broker that is not in
            ``balanced_brokers``.
        balanced_brokers: The brokers whose leaderships no longer change.
    """
    reached: dict[int, tuple[int, int] | None] = {source: None}  # broker -> (previous broker, partition)
    queue = deque([source])
    while queue:
        holder = queue.popleft()
        for index, brokers in partitions_by_leader[holder].items():
            for follower in brokers:
                if follower in reached or follower in balanced_brokers:
                    continue

                reached[follower] = holder, index
                if leader_counts[follower] <= leader_counts[source] - 2:
                    leader_counts[source] -= 1
                    leader_counts[follower] += 1
                    _apply_chain(partitions_by_leader, reached, follower)
                    return
                queue.append(follower)

    balanced_brokers.update(reached)


def _apply_chain(
    led: dict[int, dict[int, list[int]]], reached: dict[int, tuple[int, int] | None], recipient: int
) -> None:
    """Transfer the leaderships along a chain, starting at its last broker."""
    while (link := reached[recipient]) is not None:
        holder, index = link
        brokers = led[holder].pop(index)
        led[recipient][index] = brokers
        _make_preferred_leader(brokers, recipient)
        recipient = holder


def _make_preferred_leader(brokers: list[int], leader: int) -> None:
    brokers.remove(leader)
    brokers.insert(0, leader)
