"""The assignors, which decide which member of a group should own each partition.

Each assignor is a pure function of the subscriptions, the topics and the previous assignment. It gives every
partition of a subscribed topic to exactly one of the topic's subscribers.

``uniform``
    Puts balance first, by minimising the sum of the squares of the members' partition counts. With equal
    subscriptions, no two members differ by more than one partition. Among all such assignments, it chooses
    one that moves the fewest partitions away from their previous owners.
``sticky``
    Puts stability first, so a partition stays with its owner. Only unowned partitions are assigned, to the
    members that have the fewest. A member that would get nothing takes one from the member that has the most.
``range``
    Gives each member a consecutive range of every topic's partitions. Members that subscribe to the same
    topics get the same partition numbers in each of them, which joins between topics need. Only Kafka clients
    request this assignor.

``uniform`` solves a minimum cost flow problem with convex costs (Ahuja, Magnanti, Orlin: Network Flows,
chapter 14). Each partition is one unit of flow from its topic to a member. A member's k-th partition costs 2k
- 1, scaled by a factor that exceeds the total cost of all possible moves. Moving a partition away from its
previous owner costs 1. A flow has minimum cost exactly when its residual graph has no negative cycle. With
equal subscriptions, per-member quotas give the optimum directly. Otherwise the search starts from a greedy
assignment and cancels negative cycles until none remain.
"""

from collections import deque
from collections.abc import Callable, Iterable, Mapping
from heapq import heapify, heappop, heappush, heapreplace
from typing import Final, TypeAlias

from raftlog.state.groups import Assignment, Key, assignment_from_keys, keys_of

Subscriptions: TypeAlias = Mapping[str, tuple[str, ...]]
"""The names of the topics that each member subscribes to, by member id."""
Topics: TypeAlias = Mapping[str, tuple[bytes, int]]
"""The existing topics, as name -> (topic id, number of partitions)."""
PreviousAssignments: TypeAlias = Mapping[str, Assignment]
"""Each member's previous assignment, by member id."""
Assignor: TypeAlias = Callable[[Subscriptions, Topics, PreviousAssignments], dict[str, Assignment]]


def uniform(members: Subscriptions, topics: Topics, previous: PreviousAssignments) -> dict[str, Assignment]:
    """Compute the balanced assignment that moves the fewest partitions.

    Args:
        members: Each member's subscription. The result has an assignment for every member.
        topics: The existing topics. Subscriptions to other topics are ignored.
        previous: The previous assignment, which must not list a partition twice. Partitions that no longer
            exist, or whose owner no longer subscribes to them, are ignored.
    """
    builder = _AssignmentBuilder(members, topics, previous)
    if builder.has_equal_subscriptions:
        builder.trim_to_quotas()
        builder.assign_unowned()
    else:
        builder.assign_unowned()
        builder.balance_greedily()
        builder.cancel_cycles()
    return builder.result()


def sticky(members: Subscriptions, topics: Topics, previous: PreviousAssignments) -> dict[str, Assignment]:
    """Compute an assignment that moves a partition only if a member would otherwise have none.

    The arguments are as for :func:`uniform`.
    """
    builder = _AssignmentBuilder(members, topics, previous)
    builder.assign_unowned()
    builder.supply_idle_members()
    return builder.result()


def consecutive(
    members: Subscriptions, topics: Topics, previous: PreviousAssignments
) -> dict[str, Assignment]:
    """Compute the "range" assignment. The arguments are as for :func:`uniform`, but ``previous`` is
    ignored.
    """
    assignments: dict[str, Assignment] = {name: {} for name in members}
    for name, (topic_id, count) in sorted(topics.items(), key=lambda item: item[1]):  # By topic id.
        subscribers = sorted(member for member, subscribed in members.items() if name in subscribed)
        start = 0
        for rank, member in enumerate(subscribers):
            share, remainder = divmod(count, len(subscribers))
            end = start + share + (rank < remainder)
            if end > start:
                assignments[member][topic_id] = tuple(range(start, end))
            start = end
    return assignments


ASSIGNORS: Final[Mapping[str, Assignor]] = {"uniform": uniform, "sticky": sticky, "range": consecutive}


class _AssignmentBuilder:
    """An assignment under construction.

    Members are numbered in the order of their ids, which makes the result deterministic.
    """

    def __init__(self, members: Subscriptions, topics: Topics, previous: PreviousAssignments) -> None:
        """Start from the previous assignment ``previous``, without the partitions that no longer exist or
        whose owner no longer subscribes to their topic.
        """
        self._member_ids = sorted(members)
        self._topics = sorted((topic_id, count) for topic_id, count in topics.values())
        by_name = {name: topic_id for name, (topic_id, _) in topics.items()}
        self._topics_by_member = [
            {by_name[topic] for topic in members[name] if topic in by_name} for name in self._member_ids
        ]
        self.has_equal_subscriptions = all(
            subscribed == self._topics_by_member[0] for subscribed in self._topics_by_member
        )

        self._previous_owner: dict[Key, int] = {}
        """Maps each partition to the index of the member that owned it before, if that member still
        subscribes to the topic.
        """
        self._partitions_by_member: list[dict[bytes, set[int]]] = []
        for number, name in enumerate(self._member_ids):
            self._keep_previous_partitions(number, previous.get(name, {}))
        self._partition_counts = [sum(map(len, assigned.values())) for assigned in self._partitions_by_member]

    def _keep_previous_partitions(self, number: int, previous: Assignment) -> None:
        """Give the next member those of its previous partitions that still exist and that it subscribes
        to.
        """
        subscribed = self._topics_by_member[number]
        assigned: dict[bytes, set[int]] = {}
        sizes = dict(self._topics)
        for topic_id, partition in keys_of(previous):
            if topic_id in subscribed and partition < sizes[topic_id]:
                assigned.setdefault(topic_id, set()).add(partition)
                self._previous_owner[topic_id, partition] = number
        self._partitions_by_member.append(assigned)

    def result(self) -> dict[str, Assignment]:
        return {
            name: assignment_from_keys((topic, part) for topic, parts in assigned.items() for part in parts)
            for name, assigned in zip(self._member_ids, self._partitions_by_member, strict=True)
        }

    def _assign(self, key: Key, to: int) -> None:
        topic_id, partition = key
        self._partitions_by_member[to].setdefault(topic_id, set()).add(partition)
        self._partition_counts[to] += 1

    def _unassign(self, key: Key, member: int) -> None:
        topic_id, partition = key
        self._partitions_by_member[member][topic_id].remove(partition)
        self._partition_counts[member] -= 1

    # -- equal subscriptions ---------------------------------------------------------------------------------

    def trim_to_quotas(self) -> None:
        """Take partitions away from members that have more than an equal share.

        If the partitions do not divide evenly, some members may keep one extra. Those are the members that
        have the most partitions now, which minimises the number of moves.
        """
        if not self._member_ids:
            return
        wanted = sum(count for topic_id, count in self._topics if topic_id in self._topics_by_member[0])
        share, remainder = divmod(wanted, len(self._member_ids))
        most_loaded_first = sorted(
            range(len(self._member_ids)), key=lambda member: -self._partition_counts[member]
        )
        for rank, number in enumerate(most_loaded_first):
            quota = share + (rank < remainder)
            if self._partition_counts[number] <= quota:
                continue
            ascending = {topic: sorted(held) for topic, held in self._partitions_by_member[number].items()}
            while self._partition_counts[number] > quota:
                # Take the last partition of the topic in which the member has the most.
                _, topic = max((len(held), topic_id) for topic_id, held in ascending.items())
                self._unassign((topic, ascending[topic].pop()), number)

    def assign_unowned(self) -> None:
        """Assign each unowned partition to the least loaded subscriber, starting with the least subscribed
        topics.
        """
        owned = self._owned_partitions()
        subscribers = {topic_id: self._subscribers_of(topic_id) for topic_id, _ in self._topics}

        topic_sizes = dict(self._topics)
        for topic_id in sorted(subscribers, key=lambda topic_id: (len(subscribers[topic_id]), topic_id)):
            # The heap has (load, member number) pairs, so its first item is the least loaded subscriber.
            heap = [(self._partition_counts[number], number) for number in subscribers[topic_id]]
            if not heap:
                continue
            heapify(heap)
            for partition in range(topic_sizes[topic_id]):
                if (topic_id, partition) not in owned:
                    load, number = heap[0]
                    self._assign((topic_id, partition), number)
                    heapreplace(heap, (load + 1, number))

    def _owned_partitions(self) -> set[Key]:
        return {
            (topic_id, partition)
            for assigned in self._partitions_by_member
            for topic_id, partitions in assigned.items()
            for partition in partitions
        }

    def _subscribers_of(self, topic_id: bytes) -> list[int]:
        return [number for number, subscribed in enumerate(self._topics_by_member) if topic_id in subscribed]

    # -- sticky ----------------------------------------------------------------------------------------------

    def supply_idle_members(self) -> None:
        """Give each idle member one partition, taken from the most loaded member that has a suitable one."""
        # The first item of this heap is the most loaded member.
        sources = [(-count, number) for number, count in enumerate(self._partition_counts) if count > 1]
        heapify(sources)
        cheapest_first: dict[int, deque[Key]] = {}
        for number, subscribed in enumerate(self._topics_by_member):
            if self._partition_counts[number]:
                continue
            source = self._pop_source(sources, subscribed)
            if source is None:
                continue

            if source not in cheapest_first:
                cheapest_first[source] = self._order_for_idle_members(source)
            key = next(key for key in cheapest_first[source] if key[0] in subscribed)
            cheapest_first[source].remove(key)
            self._unassign(key, source)
            self._assign(key, number)
            if self._partition_counts[source] > 1:
                heappush(sources, (-self._partition_counts[source], source))

    def _pop_source(self, sources: list[tuple[int, int]], topics: set[bytes]) -> int | None:
        """Remove and return the first member of the heap that has a partition of these topics, if any."""
        unsuitable = []
        found = None
        while sources and found is None:
            item = heappop(sources)
            _, source = item
            if any(self._partitions_by_member[source].get(topic) for topic in topics):
                found = source
            else:
                unsuitable.append(item)

        for item in unsuitable:
            heappush(sources, item)
        return found

    def _order_for_idle_members(self, source: int) -> deque[Key]:
        """Return a member's partitions in the order in which it gives them away: the newly gained ones
        first.
        """
        assigned = self._partitions_by_member[source]
        keys = ((topic, partition) for topic, partitions in assigned.items() for partition in partitions)
        return deque(sorted(keys, key=lambda key: (self._previous_owner.get(key) == source, key)))

    # -- unequal subscriptions -------------------------------------------------------------------------------

    def _movable_partitions(self, source: int, recipient: int) -> Iterable[Key]:
        subscribed = self._topics_by_member[recipient]
        assigned = self._partitions_by_member[source]
        for topic in sorted(subscribed.intersection(assigned)):
            for partition in assigned[topic]:
                yield topic, partition

    def _move_cost(self, key: Key, source: int, recipient: int) -> int:
        owner = self._previous_owner.get(key)
        return (owner == source) - (owner == recipient)

    def _cheapest_partition_to_move(self, source: int, recipient: int) -> Key:
        return min(
            self._movable_partitions(source, recipient),
            key=lambda key: (self._move_cost(key, source, recipient), key),
        )

    def balance_greedily(self) -> None:
        """Even out the load by moving partitions, one at a time, to subscribers that have at least two fewer
        than the owner.

        This cheap step does most of the balancing.
        """
        count = len(self._member_ids)
        moved = True
        while moved:
            moved = False
            by_load = sorted(range(count), key=lambda member: (self._partition_counts[member], member))
            for source in reversed(by_load):
                for recipient in by_load:
                    # A move helps only if the loads differ by two or more. Recipients are sorted by load, so
                    # try no further ones.
                    if self._partition_counts[source] < self._partition_counts[recipient] + 2:
                        break
                    if any(
                        self._partitions_by_member[source].get(topic)
                        for topic in self._topics_by_member[recipient]
                    ):
                        key = self._cheapest_partition_to_move(source, recipient)
                        self._unassign(key, source)
                        self._assign(key, recipient)
                        moved = True
                        break

    def cancel_cycles(self) -> None:
        """Improve the assignment until it is optimal, treating it as a minimum cost flow.

        A negative cycle is a chain of partition moves between members that lowers the total cost, by
        improving the balance or by returning partitions to their previous owners.
        """
        member_count = len(self._member_ids)
        # Balance comes first: one unit of its cost outweighs the cost of all possible moves.
        scale = 1 + 2 * (sum(self._partition_counts) + 1)
        move_costs = [self._move_costs(source) for source in range(member_count)]
        while True:
            cycle = self._negative_cycle(move_costs, scale)
            if cycle is None:
                return
            # The last node is not a member but an extra node that closes cycles, so its edges move
            # nothing.
            # Choose all partitions before moving any, because the edge costs refer to the current flow.
            moves = [
                (self._cheapest_partition_to_move(source, recipient), source, recipient)
                for source, recipient in cycle
                if source < member_count and recipient < member_count
            ]
            for key, source, recipient in moves:
                self._unassign(key, source)
                self._assign(key, recipient)
            for member in {member for _, source, recipient in moves for member in (source, recipient)}:
                move_costs[member] = self._move_costs(member)

    def _move_costs(self, source: int) -> dict[int, int]:
        """Return the cost of moving one partition from member ``source`` to each member that could take one.

        The cost is that of the cheapest partition: -1 if it returns to its previous owner, 1 if it leaves its
        previous owner, and 0 otherwise.
        """
        costs: dict[int, int] = {}
        # Sort the topics of the source's partitions by whether the source owned the partition before.
        topics_kept_by_source: set[bytes] = set()
        topics_gained_by_source: set[bytes] = set()
        returnable: set[tuple[int, bytes]] = set()
        for topic, partitions in self._partitions_by_member[source].items():
            for partition in partitions:
                owner = self._previous_owner.get((topic, partition))
                if owner == source:
                    topics_kept_by_source.add(topic)
                else:
                    topics_gained_by_source.add(topic)
                    if owner is not None:
                        returnable.add((owner, topic))

        previous_owners = {owner for owner, _ in returnable}
        for recipient, subscribed in enumerate(self._topics_by_member):
            if recipient == source:
                continue
            if recipient in previous_owners:
                costs[recipient] = -1  # returns a partition to its previous owner
            elif not topics_gained_by_source.isdisjoint(subscribed):
                costs[recipient] = 0
            elif not topics_kept_by_source.isdisjoint(subscribed):
                costs[recipient] = 1
        return costs

    def _negative_cycle(self, move_costs: list[dict[int, int]], scale: int) -> list[tuple[int, int]] | None:
        """Return the (from, to) edges of a cycle with negative cost, or None if there is none.

        The cost of an assignment is the sum of the squares of the members' loads (partition counts) times
        ``scale``, plus the number of moved partitions. A cycle with negative cost is a way to lower it.

        This is Bellman-Ford with all nodes as sources. One extra node, numbered after the last member, turns
        paths into cycles: shifting one partition's load from member u to member v is the cycle extra, u, …,
        v, extra.
        """
        extra_node = len(self._member_ids)
        edges: list[list[tuple[int, int]]] = []
        for source, load in enumerate(self._partition_counts):
            # Gaining a partition raises the square of the member's load by 2 * load + 1.
            edges.append([*move_costs[source].items(), (extra_node, scale * (2 * load + 1))])
        # Losing a partition lowers that square by 2 * load - 1.
        edges.append(
            [(member, -scale * (2 * load - 1)) for member, load in enumerate(self._partition_counts) if load]
        )

        cost = [0] * (extra_node + 1)
        parent = [-1] * (extra_node + 1)
        changed = list(range(extra_node + 1))
        for _ in range(extra_node + 2):
            improved: set[int] = set()
            for source in changed:
                base = cost[source]
                for recipient, move_cost in edges[source]:
                    if base + move_cost < cost[recipient]:
                        cost[recipient] = base + move_cost
                        parent[recipient] = source
                        improved.add(recipient)
            if not improved:
                return None
            cycle = _find_predecessor_cycle(parent)
            if cycle is not None:
                return cycle
            changed = sorted(improved)
        raise AssertionError("unreachable: Bellman-Ford must finish within one round per node")


def _find_predecessor_cycle(parent: list[int]) -> list[tuple[int, int]] | None:
    """Return a cycle in the Bellman-Ford predecessor graph, or None. Any such cycle has a negative cost."""
    # Each node is marked with the number of the walk that reached it first, counted from 1. A walk that meets
    # its own mark has found a cycle.
    seen = [0] * len(parent)
    for start in range(len(parent)):
        at = start
        while at >= 0 and not seen[at]:
            seen[at] = start + 1
            at = parent[at]
        if at >= 0 and seen[at] == start + 1:
            cycle = [(parent[at], at)]
            while cycle[-1][0] != at:
                source = cycle[-1][0]
                cycle.append((parent[source], source))
            return cycle
    return None
