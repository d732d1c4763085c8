"""Where the replicas of a new topic go: a pure function of what the brokers hold already.

Priorities, each of which decides only what the earlier ones leave open:

1. replicas of a partition on distinct nodes (a node is what fails together), as far as there are nodes;
2. spread over zones as evenly as possible;
3. the broker with the fewest replicas;
4. of the next few in turn, the broker that shares the fewest partitions with those chosen: when one fails,
   its load spreads;
5. the broker that has waited longest.

Then the preferred leaders are chosen so evenly that no broker has two more than another one that could take
one over. The time for a replica does not grow with the number of brokers, only with that of zones.
"""

from __future__ import annotations

from bisect import insort
from collections import deque
from collections.abc import Container, Sequence
from dataclasses import dataclass
from typing import Final

from raftlog.errors import ConfigError, InvalidReplicationFactor

_COMPARED_MAX: Final = 6
"""So many of a zone's least loaded brokers are compared for one replica."""


@dataclass(frozen=True, slots=True)
class BrokerInfo:
    """A broker that may be given replicas, with what it holds now."""

    id: int
    node_id: str
    zone: str = ""
    replicas: int = 0
    leaders: int = 0
    """Partitions whose preferred leader it is."""


def stand_ins(
    others: Sequence[BrokerInfo], usable: int, factor: int, alive: Container[int], draining: Container[int]
) -> list[BrokerInfo]:
    """Brokers that make up for too few that run and stay; none if they cannot.

    First come those that are down and will catch up, then those that drain. One that was drained and is down
    has probably left for good, so such brokers never hold half of a partition's replicas.

    Args:
        others: the brokers that are down or drain.
        usable: how many run and stay.
        factor: replicas of each partition.
        alive: ids.
        draining: ids.
    """
    ranked = sorted(others, key=lambda each: (each.id in draining, each.id not in alive, each.replicas))
    chosen = ranked[: max(factor - usable, 0)]
    gone = sum(each.id in draining and each.id not in alive for each in chosen)
    return chosen if usable + len(chosen) == factor and 2 * gone < factor else []


def place_replicas(
    partitions: int, replication_factor: int, brokers: Sequence[BrokerInfo]
) -> list[list[int]]:
    """Choose brokers for the partitions of a new topic.

    Args:
        partitions: how many, at least 1.
        replication_factor: replicas of each.
        brokers: candidates, in any order.

    Returns:
        For each partition the broker ids, the preferred leader first. Equal arguments give equal placements.

    Raises:
        InvalidReplicationFactor: below 1, or above the number of brokers.
        ConfigError: fewer than 1 partition.
    """
    if partitions < 1:
        raise ConfigError(f"a topic has at least 1 partition, not {partitions}")
    if not 1 <= replication_factor <= len(brokers):
        raise InvalidReplicationFactor(
            f"replication factor {replication_factor} is not in 1 to {len(brokers)}, the number of brokers",
            replication_factor=replication_factor,
            brokers=len(brokers),
        )
    ranked = sorted(brokers, key=lambda broker: broker.id)
    queues = _Queues(ranked)
    placement = [queues.take(replication_factor) for _ in range(partitions)]
    _choose_leaders(placement, {broker.id: broker.leaders for broker in ranked})
    return placement


class _Queues:
    """The brokers of each zone, in the order in which they should get replicas."""

    def __init__(self, brokers: Sequence[BrokerInfo]) -> None:
        self._zones: dict[str, list[tuple[int, int, int, str]]] = {}
        """Zone -> (replicas, turn, id, node) of its brokers, sorted."""
        for turn, broker in enumerate(brokers):
            self._zones.setdefault(broker.zone, []).append((broker.replicas, turn, broker.id, broker.node_id))
        for queue in self._zones.values():
            queue.sort()
        self._turn = len(brokers)
        self._shared: dict[int, dict[int, int]] = {broker.id: {} for broker in brokers}
        """Broker -> another one -> how many of the new partitions both have."""

    def take(self, count: int) -> list[int]:
        """Brokers for one partition."""
        chosen: list[int] = []
        nodes: list[str] = []
        zones: list[str] = []
        served = []
        for _ in range(count):
            zone, position = self._find_best(chosen, nodes, zones)
            replicas, _, broker_id, node_id = self._zones[zone].pop(position)
            self._turn += 1
            served.append((zone, (replicas + 1, self._turn, broker_id, node_id)))
            mine = self._shared[broker_id]
            for other in chosen:
                mine[other] = self._shared[other][broker_id] = mine.get(other, 0) + 1
            chosen.append(broker_id)
            nodes.append(node_id)
            zones.append(zone)
        for zone, entry in served:
            insort(self._zones[zone], entry)
        return chosen

    def _find_best(self, chosen: list[int], nodes: list[str], zones: list[str]) -> tuple[str, int]:
        """(zone, position in its queue) of the next broker for a partition that has these so far."""
        best: tuple[int, int, int, int, int, str, int] | None = None
        for zone, queue in self._zones.items():
            in_zone, compared = zones.count(zone), 0
            for position, (replicas, turn, broker_id, node_id) in enumerate(queue):
                if best is not None and not best[0] and (in_zone, replicas) > best[1:3]:
                    break
                on_node, shared, mine = nodes.count(node_id), 0, self._shared[broker_id]
                for other in chosen:
                    shared += mine.get(other, 0)
                key = on_node, in_zone, replicas, shared, turn, zone, position
                if best is None or key < best:
                    best = key
                compared += not on_node
                if compared == _COMPARED_MAX or not (on_node or shared):
                    break
        assert best is not None, "there are enough brokers"
        return best[5:]


def _choose_leaders(placement: list[list[int]], leaders: dict[int, int]) -> None:
    """Move a leader to the front of each partition's list, then even out along chains of partitions.

    A chain hands leadership from a broker to a follower of one of its partitions, from there on likewise,
    and ends at a broker with at least two fewer than the first: it lowers the first by one and raises the
    last by one. When no chain is left, no placement of leaders on these replicas is more even (Harvey et
    al., "Semi-matchings for bipartite graphs and load balancing", 2003).
    """
    led: dict[int, dict[int, list[int]]] = {broker_id: {} for broker_id in leaders}
    for index, brokers in enumerate(placement):
        _put_first(brokers, min(brokers, key=leaders.__getitem__))
        leaders[brokers[0]] += 1
        led[brokers[0]][index] = brokers
    done: set[int] = set()
    while len(done) < len(leaders):
        most, least = max(leaders[each] for each in leaders.keys() - done), min(leaders.values())
        if most - least < 2:
            return
        for giver in [each for each in leaders if leaders[each] == most]:
            if giver not in done:
                _hand_over(led, leaders, giver, done)


def _hand_over(
    led: dict[int, dict[int, list[int]]], leaders: dict[int, int], giver: int, done: set[int]
) -> None:
    """Carry out the shortest chain from ``giver`` that evens out, found breadth first. If there is none, no
    broker that it reaches has one, or is the way to one: these are added to ``done``.

    Args:
        led: broker -> the partitions that it leads, by index.
        leaders: broker -> how many it leads, those of other topics included.
        giver: leads as many as any that is not done.
        done: brokers that stay as they are.
    """
    reached: dict[int, tuple[int, int] | None] = {giver: None}  # broker -> (from whom, which partition)
    queue = deque([giver])
    while queue:
        holder = queue.popleft()
        for index, brokers in led[holder].items():
            for follower in brokers:
                if follower in reached or follower in done:
                    continue
                reached[follower] = holder, index
                if leaders[follower] <= leaders[giver] - 2:
                    leaders[giver] -= 1
                    leaders[follower] += 1
                    _hand_back(led, reached, follower)
                    return
                queue.append(follower)
    done.update(reached)


def _hand_back(
    led: dict[int, dict[int, list[int]]], reached: dict[int, tuple[int, int] | None], taker: int
) -> None:
    """Carry out a chain, from its end."""
    while (link := reached[taker]) is not None:
        holder, index = link
        brokers = led[taker][index] = led[holder].pop(index)
        _put_first(brokers, taker)
        taker = holder


def _put_first(brokers: list[int], leader: int) -> None:
    brokers.remove(leader)
    brokers.insert(0, leader)
