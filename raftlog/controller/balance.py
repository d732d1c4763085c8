"""Plans which replicas should move, starting from the current assignment.

The plan is a pure function of the brokers, the current assignment and the size of each partition. It has five
goals, in order of priority. Each goal only chooses among the plans that satisfy the earlier ones.

1. Every partition has its replication factor, and avoids lost or draining brokers if possible.
2. The replicas of a partition are on different nodes, have a majority off spot nodes, and are spread over
   zones.
3. The replica counts of any two brokers differ by at most one.
4. Brokers hold about the same number of bytes, counting each partition at its recent peak. Partitions are
   swapped to close large gaps.
5. The preferred leader counts of any two brokers differ by at most one.

No goal may fill a disk. A broker receives a replica only if it has room, and a broker that is nearly full
gives replicas away, as far as goal 2 allows (``room.py``). So does a broker that could then replace a lost
replica.

The plan moves as little as possible: a balanced assignment does not change, and between two unequal brokers
only the difference moves. Balance is measured by sums of squares, as in the goals of Cruise Control for
Kafka.

Goals 3 and 5 decide how many replicas and leaderships move. Among the partitions that could move, the planner
takes those that spread each topic most evenly (``topic_spread.py``), so that a busy topic profits from a new
broker. An uneven topic alone never causes a move.
"""

from bisect import bisect_left, insort
from collections import Counter, defaultdict, deque
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from enum import Enum
from itertools import product
from math import ceil, inf
from typing import Final, NamedTuple, TypeAlias

from raftlog.controller.room import BALANCE_USAGE_MAX, NEARLY_FULL_USAGE, REPAIR_USAGE_MAX, Room
from raftlog.controller.topic_spread import TopicSpread
from raftlog.raft.quorum import majority

_CANDIDATES_MAX: Final = 16
"""The maximum number of partitions that the planner considers when it chooses one to move, and of brokers
when it chooses one for a new replica.

This is enough to find a partition of about the right size.
"""
_LEADER_TARGETS_MAX: Final = 4
"""The maximum number of brokers that are compared as the recipient of a leadership. Each one may cost a pass
over the topics of the present leader.
"""
_BYTES_TOLERANCE_RATIO: Final = 0.2
_BYTES_TOLERANCE_MIN: Final = 1 << 30
"""The difference in stored bytes between two brokers that is always tolerated without moving replicas.

If ``_BYTES_TOLERANCE_RATIO`` of the mean broker size is larger, that difference is tolerated instead.
"""


class BrokerState(Enum):
    """The state of a broker, which determines what the plan may do with it."""

    ALIVE = "alive"
    AWAY = "away"
    """The broker is not responding, but may return soon. It keeps its replicas and gets no new ones."""
    RESTARTING = "restarting"
    """The broker's node is about to restart. The broker keeps its replicas, but gives up its leaderships."""
    DRAINING = "draining"
    LOST = "lost"


STAYING_STATES: Final = frozenset({BrokerState.ALIVE, BrokerState.AWAY, BrokerState.RESTARTING})
"""The broker states in which the planner leaves a broker's replicas where they are."""


@dataclass(frozen=True, slots=True)
class BrokerSummary:
    """The properties of a broker that the planner needs."""

    id: int
    node_id: str
    zone: str = ""
    state: BrokerState = BrokerState.ALIVE
    room: Room = field(default_factory=Room)
    is_transient: bool = False
    """True if the broker's node may be reclaimed at any time, like a spot instance."""


@dataclass(frozen=True, slots=True)
class PartitionAssignment:
    """The current assignment of a partition."""

    topic_id: bytes
    index: int
    brokers: tuple[int, ...]
    """The brokers to which the partition is assigned, with the preferred leader first."""
    factor: int
    """The partition's target replication factor."""
    size: int = 0
    """The size of one replica in bytes."""
    peak_size: int = 0
    """The largest size that the partition has had recently, or 0 if it is unknown (``peak_sizes.py``)."""


class Reason(Enum):
    """The reason for changing a partition's assignment. The members are listed from most to least urgent."""

    LEADER_LEAVES = "its leader drains"
    LOST = "a replica is lost"
    DRAIN = "a replica drains"
    SPACE = "a disk is nearly full"
    FACTOR = "replication factor"
    SPREAD = "nodes and zones"
    BALANCE = "balance"
    LEADERS = "balance of leaders"
    UNDO = "a copy cannot finish"

    @property
    def usage_max(self) -> float:
        """The fraction of its capacity up to which a broker may receive a replica for this reason."""
        is_repair = self in (Reason.LEADER_LEAVES, Reason.LOST, Reason.DRAIN, Reason.FACTOR)
        return REPAIR_USAGE_MAX if is_repair else BALANCE_USAGE_MAX


@dataclass(frozen=True, slots=True)
class Move:
    """A planned change of a partition's assignment."""

    current: PartitionAssignment
    brokers: tuple[int, ...]
    """The new assignment, the preferred leader first."""
    reason: Reason

    @property
    def added(self) -> tuple[int, ...]:
        """The brokers that receive a new replica."""
        return tuple(broker_id for broker_id in self.brokers if broker_id not in self.current.brokers)

    @property
    def bytes(self) -> int:
        """The number of bytes that the move has to copy."""
        return len(self.added) * self.current.size


class Plan(NamedTuple):
    """The result of planning."""

    moves: list[Move]
    """At most one move per partition, most urgent first."""
    awaiting_room: dict[PartitionAssignment, int]
    """The partitions that need a new replica for which no broker has room, with the bytes that they need."""


_Cost: TypeAlias = tuple[int, int, int]
"""Measures how badly a partition's replicas are spread: the sum of the squared replica counts per node, the
number of replicas too many on spot nodes, and the sum of the squared replica counts per zone.
"""
_Load: TypeAlias = tuple[int, int, int]
"""The key by which brokers are sorted by load: (number of replicas, bytes, broker id)."""


@dataclass(slots=True)
class _Blocked:
    """The zones, nodes and brokers to which none of a broker's replicas can currently move."""

    zones: set[str] = field(default_factory=set)
    nodes: set[str] = field(default_factory=set)
    brokers: set[int] = field(default_factory=set)


def _transient_replicas_max(factor: int) -> int:
    """Return how many replicas may lie on spot nodes, so that a majority outlives all those nodes."""
    return max(0, factor - majority(factor))


class Planner:
    """Computes one plan of replica and leader moves.

    Args:
        current: The current assignment of every partition.
        brokers: Every broker that exists. A broker that appears only in ``current`` is treated as lost.
    """

    def __init__(self, current: Sequence[PartitionAssignment], brokers: Iterable[BrokerSummary]) -> None:
        self._current_assignments = current
        self._brokers = {broker.id: broker for broker in sorted(brokers, key=lambda broker: broker.id)}
        # A broker that has replicas but is not listed counts as lost, on a made-up node of its own.
        for partition in current:
            for broker_id in partition.brokers:
                self._brokers.setdefault(
                    broker_id, BrokerSummary(broker_id, f"lost {broker_id}", zone="", state=BrokerState.LOST)
                )

        self._alive_brokers = [
            broker for broker in self._brokers.values() if broker.state is BrokerState.ALIVE
        ]

        # Throughout the planner, a partition's ``number`` is its index in ``current``. The plan starts as a
        # copy of the current assignment, in which the first broker is the preferred leader.
        self._planned_replicas = [list(partition.brokers) for partition in current]
        self._reasons: dict[int, Reason] = {}
        self._partitions_on: dict[int, dict[int, None]] = {broker_id: {} for broker_id in self._brokers}
        """The partitions planned for each broker, as an ordered set of indexes into
        ``_current_assignments``.
        """
        self._peaks = [max(partition.size, partition.peak_size) for partition in current]
        """The bytes with which each partition counts for balance. Room is judged by the present sizes."""
        self._bytes: Counter[int] = Counter()
        """The sum of the peaks of each broker's planned partitions."""
        self._planned_copy_bytes = dict.fromkeys(self._brokers, 0)
        """The bytes that the plan copies to each broker. The replicas that it removes are not subtracted,
        because those moves may come last.
        """
        self._smallest_size: dict[int, float] = dict.fromkeys(self._brokers, inf)
        """A lower bound for the sizes of each broker's replicas."""
        self.awaiting_room: Counter[int] = Counter()
        """The bytes of the new replicas for which no broker has room, by the partition's number."""
        self._partitions_led_by: dict[int, dict[int, None]] = {broker_id: {} for broker_id in self._brokers}

        topic_numbers: dict[bytes, int] = {}
        topics = [topic_numbers.setdefault(partition.topic_id, len(topic_numbers)) for partition in current]
        self._replicas_by_topic = TopicSpread(topics)
        self._leaders_by_topic = TopicSpread(topics)

        self._count_current_replicas()

        self._sorted_broker_loads = sorted(self._load_of(broker.id) for broker in self._alive_brokers)
        """The loads of the live brokers, least loaded first."""

        nodes_of = {
            zone: {broker.node_id for broker in self._alive_brokers if broker.zone == zone}
            for zone in self._zones()
        }
        self._transient_nodes = {broker.node_id for broker in self._brokers.values() if broker.is_transient}
        self._nodes_per_zone = {zone: len(nodes) for zone, nodes in nodes_of.items()}
        # This caches, for each number of replicas, the cost of the most even spread over nodes and zones that
        # is possible.
        self._cost_lower_bounds: dict[int, _Cost] = {}

        replica_count = sum(partition.factor for partition in current)
        self._mean_replica_count = replica_count / max(1, len(self._alive_brokers))
        """The number of replicas that each live broker has once all are balanced."""

    def _count_current_replicas(self) -> None:
        """Fill in each broker's partitions, bytes and leaderships from the current assignment."""
        current = self._current_assignments
        for number, replicas in enumerate(self._planned_replicas):
            size = current[number].size
            for broker_id in replicas:
                self._partitions_on[broker_id][number] = None
                self._replicas_by_topic.add(broker_id, number)
                self._bytes[broker_id] += self._peaks[number]
                self._smallest_size[broker_id] = min(size, self._smallest_size[broker_id])
            if replicas:
                self._partitions_led_by[replicas[0]][number] = None
                self._leaders_by_topic.add(replicas[0], number)

    def _zones(self) -> set[str]:
        return {broker.zone for broker in self._alive_brokers}

    def _load_of(self, broker_id: int) -> _Load:
        return len(self._partitions_on[broker_id]), self._bytes[broker_id], broker_id

    def _spare_bytes(self, broker_id: int, usage_max: float) -> float:
        """Return how many more bytes the plan may copy to the broker. The result may be negative."""
        room = self._brokers[broker_id].room
        if usage_max == inf:
            return inf
        return usage_max * room.capacity - room.expected - self._planned_copy_bytes[broker_id]

    def _has_room(self, broker_id: int, number: int, usage_max: float = BALANCE_USAGE_MAX) -> bool:
        current = self._current_assignments[number]
        # A replica that the plan returns to its present broker needs no copy.
        return current.size <= self._spare_bytes(broker_id, usage_max) or broker_id in current.brokers

    def moves(self) -> list[Move]:
        """Return the planned moves, most urgent first."""
        urgency = {reason: rank for rank, reason in enumerate(Reason)}
        planned_moves = [
            Move(current, tuple(planned), self._reasons[number])
            for number, (current, planned) in enumerate(
                zip(self._current_assignments, self._planned_replicas, strict=True)
            )
            if tuple(planned) != current.brokers
        ]
        return sorted(self._interleave_topics(planned_moves), key=lambda move: urgency[move.reason])

    def _interleave_topics(self, moves: list[Move]) -> list[Move]:
        """Order the moves for balance so that a broker receives all topics at the same relative pace.

        Nodes usually join one after another, and each makes the previous plan obsolete. If a broker had been
        filled topic by topic, it would by then be full of the first topics, and never receive the last ones.
        """
        partition_counts = Counter(partition.topic_id for partition in self._current_assignments)
        held = Counter(
            (broker_id, partition.topic_id)
            for partition in self._current_assignments
            for broker_id in partition.brokers
        )

        # This is the fraction of the topic that the receiving broker holds halfway through each move.
        fractions = []
        for move in moves:
            topic_id = move.current.topic_id
            receivers = [(broker_id, topic_id) for broker_id in move.added if move.reason is Reason.BALANCE]
            least_held = min((held[receiver] + 0.5 for receiver in receivers), default=0)
            fractions.append(least_held / partition_counts[topic_id])
            held.update(receivers)
        return [moves[position] for position in sorted(range(len(moves)), key=fractions.__getitem__)]

    # -- one partition ---------------------------------------------------------------------------------------

    def repair(self, *, is_room_scarce: bool = False) -> None:
        """Restore every partition's replication factor (goal 1).

        Args:
            is_room_scarce: Give the room to lost replicas first, and place large partitions before small
                ones, which can then fill the gaps.
        """
        if not self._alive_brokers:
            return

        def lost_and_large_first(number: int) -> tuple[bool, int]:
            current = self._current_assignments[number]
            states = {self._brokers[broker_id].state for broker_id in current.brokers}
            return BrokerState.LOST not in states, -current.size

        numbers = range(len(self._current_assignments))
        for number in sorted(numbers, key=lost_and_large_first) if is_room_scarce else numbers:
            current = self._current_assignments[number]
            states = {self._brokers[broker_id].state for broker_id in current.brokers}
            if not states <= STAYING_STATES or len(current.brokers) != current.factor:
                self._restore_factor(number)
            planned = self._planned_replicas[number]
            if planned and self._brokers[planned[0]].state is BrokerState.RESTARTING:
                self._prefer_staying_broker(number, Reason.LEADER_LEAVES)

    def shortage(self) -> tuple[int, int]:
        """Return how many partitions await room to replace a lost replica, and how many await room in all."""
        return len(self._degraded()), len(self.awaiting_room)

    def _degraded(self) -> list[int]:
        """Return the partitions that await room to replace a lost replica."""
        lost = {broker.id for broker in self._brokers.values() if broker.state is BrokerState.LOST}
        return [
            number for number in self.awaiting_room if not lost.isdisjoint(self._planned_replicas[number])
        ]

    def relieve(self) -> None:
        """Move replicas from nearly full brokers to those with plenty of room."""
        for broker in self._alive_brokers:
            if broker.room.excess:
                self._shed(broker, broker.room.excess)

    def make_room(self) -> None:
        """Move replicas off one broker, if that makes enough room there to replace a lost replica.

        A later plan makes the repair, once the room is free. No room is made for drains, because the replicas
        would then move back and forth for ever.
        """
        degraded = self._degraded()
        for broker in self._alive_brokers:
            sizes = [
                self._current_assignments[number].size
                for number in degraded
                if broker.id not in self._planned_replicas[number]
            ]
            spare_bytes = self._spare_bytes(broker.id, REPAIR_USAGE_MAX)
            if not sizes or min(sizes) <= spare_bytes:
                continue

            needed = ceil(min(sizes) - spare_bytes) - broker.room.leaving
            moved, missing = self._shed(broker, needed)
            if missing <= 0:
                return
            # A part of the room would help no repair, and the next plan could move the replicas back.
            for number, new in moved.items():
                self._replace_broker(number, new, broker.id, Reason.SPACE)
                del self._reasons[number]

    def _shed(self, broker: BrokerSummary, size: int) -> tuple[dict[int, int], int]:
        """Move ``size`` bytes off the broker, as far as other brokers in suitable zones have room.

        Returns:
            The new broker of each moved partition, and the bytes that could not be moved.
        """
        partitions = self._current_assignments
        held = self._partitions_on[broker.id]
        # The plan may already remove replicas from the broker, for example for a lower replication factor.
        already_removed = sum(
            current.size
            for number, current in enumerate(partitions)
            if broker.id in current.brokers and number not in held
        )
        excess = size - already_removed
        spare_bytes = max(self._spare_bytes(other.id, BALANCE_USAGE_MAX) for other in self._alive_brokers)
        movable = [
            number
            for number in held
            if 0 < partitions[number].size <= spare_bytes and number not in self._reasons
        ]

        moved = {}
        for number in sorted(movable, key=lambda number: abs(partitions[number].size - excess)):
            if excess <= 0:
                break
            new = self._choose_broker(number, broker.id)
            if new is not None and self._keeps_spread(number, broker.id, new):
                self._replace_broker(number, broker.id, new, Reason.SPACE)
                excess -= partitions[number].size
                moved[number] = new
        return moved, excess

    def _keeps_spread(self, number: int, old: int, new: int) -> bool:
        """Return whether the partition stays as well spread over nodes and zones if this replica moves."""
        source = self._brokers[old]
        target = self._brokers[new]
        return self._can_move_to_node(number, source, target.node_id) and self._can_move_to_zone(
            number, source, target.zone
        )

    def spread(self) -> bool:
        """Spread every partition's replicas over nodes and zones (goal 2). Return whether anything
        changed.
        """
        if not self._alive_brokers:
            return False
        return sum(self._improve_spread(number) for number in range(len(self._planned_replicas))) > 0

    def _restore_factor(self, number: int) -> None:
        """Plan to move a partition's replicas off lost and draining brokers, and then to add or remove
        replicas until it has its replication factor.

        ``number`` is the partition's index in ``_current_assignments``. In the calls of ``_replace_broker``,
        None as the old broker only adds a replica, and None as the new broker only removes one.
        """
        current = self._current_assignments[number]
        reason = Reason.FACTOR
        for position, broker_id in enumerate(current.brokers):
            state = self._brokers[broker_id].state
            if state not in (BrokerState.LOST, BrokerState.DRAINING):
                continue

            # The reason determines how urgent the move is. A lost replica outranks a drain. Position 0 is the
            # preferred leader.
            if state is BrokerState.LOST:
                reason = Reason.LOST
            elif reason is not Reason.LOST:
                reason = Reason.LEADER_LEAVES if position == 0 else Reason.DRAIN

            if len(self._planned_replicas[number]) > current.factor:
                self._replace_broker(number, broker_id, None, reason)
            elif (new := self._choose_for_repair(number, broker_id)) is not None:
                self._replace_broker(number, broker_id, new, reason)

        while len(self._planned_replicas[number]) < current.factor:
            new = self._choose_for_repair(number, None)
            if new is None:
                break
            self._replace_broker(number, None, new, Reason.FACTOR)
        while len(self._planned_replicas[number]) > current.factor:
            self._replace_broker(number, self._choose_replica_to_remove(number), None, Reason.FACTOR)

        # The preferred leader is lost or leaving, so choose a new one among the live replicas.
        if current.brokers and self._brokers[current.brokers[0]].state not in STAYING_STATES:
            self._prefer_staying_broker(number, reason)

    def _prefer_staying_broker(self, number: int, reason: Reason) -> None:
        """Give the partition's leadership to the live replica that leads the fewest others of its topic."""
        planned = self._planned_replicas[number]

        def other_leaderships(broker_id: int) -> tuple[int, int]:
            # A replacement for the leader's replica has inherited this leadership, which must not count.
            inherited = broker_id == planned[0]
            in_topic = self._leaders_by_topic.count(broker_id, number)
            return in_topic - inherited, len(self._partitions_led_by[broker_id]) - inherited

        staying = [broker_id for broker_id in planned if self._brokers[broker_id].state is BrokerState.ALIVE]
        if staying:
            self._set_preferred_leader(number, min(staying, key=other_leaderships), reason)

    def _choose_for_repair(self, number: int, instead_of: int | None) -> int | None:
        """Choose a broker for a replica that the partition needs, like :meth:`_choose_broker`. If the only
        obstacle is disk space, record that in ``awaiting_room``.
        """
        new = self._choose_broker(number, instead_of, REPAIR_USAGE_MAX)
        is_drain = instead_of is not None and self._brokers[instead_of].state is BrokerState.DRAINING
        if new is not None and not (is_drain and self._gives_up_spread_for_room(number, instead_of, new)):
            return new

        if self._choose_broker(number, instead_of, usage_max=inf) is not None:
            self.awaiting_room[number] += self._current_assignments[number].size
        return None

    def _gives_up_spread_for_room(self, number: int, old: int | None, new: int) -> bool:
        """Return whether this move costs the partition a node or a zone, which a fuller broker would keep.

        A draining broker still serves its replica, so such a move waits. A lost replica does not wait,
        because its zone is lost already.
        """
        assert old is not None
        if self._keeps_spread(number, old, new):
            return False
        without_limit = self._choose_broker(number, old, usage_max=inf)
        return without_limit is not None and self._keeps_spread(number, old, without_limit)

    def _choose_broker(
        self, number: int, instead_of: int | None, usage_max: float = BALANCE_USAGE_MAX
    ) -> int | None:
        """Choose the broker that should receive a new replica of partition ``number``, or return None if none
        is available.

        ``instead_of`` is the broker whose replica is being replaced, or None if a replica is added. Its node
        and zone do not count as occupied. The chosen broker stays within ``usage_max`` of its capacity.
        """
        planned = self._planned_replicas[number]
        others = [broker_id for broker_id in planned if broker_id != instead_of]
        # Count the partition's other replicas on each node and in each zone.
        nodes = Counter(self._brokers[broker_id].node_id for broker_id in others)
        zones = Counter(self._brokers[broker_id].zone for broker_id in others)

        factor = self._current_assignments[number].factor
        is_spot_share_used = self._count_transient(others) >= _transient_replicas_max(factor)
        avoided_nodes = self._transient_nodes if is_spot_share_used else set()

        # Prefer a node without a replica, in the zones that have the fewest replicas of this partition. The
        # avoided nodes are tried only after the others of all zones. ``_sorted_broker_loads`` has (replicas,
        # bytes, broker id), least loaded first, so the candidates are the emptiest brokers that qualify.
        zone_counts = sorted({zones[zone] for zone in self._nodes_per_zone})
        for is_avoided, replicas_in_zone in product((False, True), zone_counts):
            suitable = (
                broker.id
                for broker in (self._brokers[broker_id] for _, _, broker_id in self._sorted_broker_loads)
                if zones[broker.zone] == replicas_in_zone
                and (broker.node_id in avoided_nodes) == is_avoided
                and not nodes[broker.node_id]
                and broker.id not in planned
                and self._has_room(broker.id, number, usage_max)
            )
            if (chosen := self._best_with_room(number, suitable)) is not None:
                return chosen

        # Every node has a replica already, so two replicas must share one.
        free = (
            self._brokers[broker_id]
            for _, _, broker_id in self._sorted_broker_loads
            if broker_id not in planned and self._has_room(broker_id, number, usage_max)
        )
        best = min(
            free,
            key=lambda broker: (nodes[broker.node_id], broker.node_id in avoided_nodes, zones[broker.zone]),
            default=None,
        )
        return None if best is None else best.id

    def _count_transient(self, broker_ids: Iterable[int]) -> int:
        return sum(self._brokers[broker_id].is_transient for broker_id in broker_ids)

    def _best_with_room(self, number: int, suitable: Iterable[int]) -> int | None:
        """Choose among these brokers, which are sorted by load. A broker that the replica would fill beyond
        the limit for balance is chosen only if all are like that, and then the one with the most room wins.
        """
        roomy: list[int] = []
        tight: list[int] = []
        for broker_id in suitable:
            (roomy if self._has_room(broker_id, number) else tight).append(broker_id)
            if len(roomy) == _CANDIDATES_MAX:
                break

        if roomy:
            return self._best_for_topic(number, roomy)
        return max(tight, key=lambda broker_id: self._spare_bytes(broker_id, REPAIR_USAGE_MAX), default=None)

    def _best_for_topic(self, number: int, candidates: list[int]) -> int:
        """Return the broker that has the fewest replicas of the partition's topic, among the candidates that
        need further replicas anyway. ``candidates`` are sorted by load, and the first one is the fallback.
        """
        below_mean = [
            broker_id
            for broker_id in candidates
            if len(self._partitions_on[broker_id]) + 1 <= self._mean_replica_count
        ]
        return min(
            below_mean,
            key=lambda broker_id: self._replicas_by_topic.count(broker_id, number),
            default=candidates[0],
        )

    def _choose_replica_to_remove(self, number: int) -> int:
        """Return the broker whose replica of the partition is the best one to remove."""

        def least_valuable_first(broker_id: int) -> tuple[object, ...]:
            others = [other for other in self._planned_replicas[number] if other != broker_id]
            stays = self._brokers[broker_id].state is BrokerState.ALIVE
            is_first = broker_id == self._planned_replicas[number][0]
            return (
                stays,
                *self._spread_cost(others),
                # An operator may lower the replication factor in order to free a full disk.
                self._brokers[broker_id].room.fits(0, NEARLY_FULL_USAGE),
                is_first,
                -len(self._partitions_on[broker_id]),
                -self._bytes[broker_id],
            )

        return min(self._planned_replicas[number], key=least_valuable_first)

    def _spread_cost(self, brokers: Iterable[int]) -> _Cost:
        sites = [self._brokers[broker_id] for broker_id in brokers]
        nodes = [broker.node_id for broker in sites]
        zones = [broker.zone for broker in sites]
        transient = sum(broker.is_transient for broker in sites) if self._transient_nodes else 0
        excess = max(0, transient - _transient_replicas_max(len(sites)))
        return sum(map(nodes.count, nodes)), excess, sum(map(zones.count, zones))

    def _cost_lower_bound(self, count: int) -> _Cost:
        """Return the best (lowest) unevenness score that ``count`` replicas of one partition could have.

        The score is reached if they are spread as evenly as the nodes and zones allow.
        """
        if count in self._cost_lower_bounds:
            return self._cost_lower_bounds[count]

        zones = dict.fromkeys(self._nodes_per_zone, 0)
        for _ in range(count):
            free = [zone for zone in zones if zones[zone] < self._nodes_per_zone[zone]] or [*zones]
            zones[min(free, key=lambda zone: zones[zone])] += 1
        zone_cost = sum(replicas**2 for replicas in zones.values())

        nodes = sum(self._nodes_per_zone.values())
        full, rest = divmod(count, nodes)
        node_cost = rest * (full + 1) ** 2 + (nodes - rest) * full**2

        permanent_nodes = {broker.node_id for broker in self._alive_brokers} - self._transient_nodes
        excess = max(0, min(count, nodes) - len(permanent_nodes) - _transient_replicas_max(count))

        self._cost_lower_bounds[count] = node_cost, excess, zone_cost
        return self._cost_lower_bounds[count]

    def _improve_spread(self, number: int) -> bool:
        """Move replicas of the partition for as long as that improves their spread over nodes and zones."""
        planned = self._planned_replicas[number]
        has_changed = False
        while planned and (cost := self._spread_cost(planned)) > self._cost_lower_bound(len(planned)):
            replacement = self._best_replacement(number, cost)
            if replacement is None:
                break
            old, new = replacement
            self._replace_broker(number, old, new, Reason.SPREAD)
            has_changed = True
        return has_changed

    def _best_replacement(self, number: int, cost: _Cost) -> tuple[int, int] | None:
        """Return the old and the new broker of the move that lowers the ``cost`` of partition ``number``
        most, or None if no move lowers it.

        The cost measures how unevenly the partition's replicas are spread over nodes and zones. Among equal
        moves, the one from a full broker to an empty one wins.
        """
        planned = self._planned_replicas[number]
        best = None
        best_rank = None
        for old in planned:
            if self._brokers[old].state is not BrokerState.ALIVE:
                continue
            new = self._choose_broker(number, old)
            if new is None:
                continue

            new_cost = self._spread_cost(new if broker_id == old else broker_id for broker_id in planned)
            load_difference = len(self._partitions_on[new]) - len(self._partitions_on[old])
            rank = new_cost, load_difference
            if new_cost < cost and (best_rank is None or rank < best_rank):
                best = old, new
                best_rank = rank
        return best

    def _replace_broker(self, number: int, old: int | None, new: int | None, reason: Reason) -> None:
        """Replace broker ``old`` with ``new`` in the partition's plan. If ``old`` is None, only add; if
        ``new`` is None, only remove.
        """
        planned = self._planned_replicas[number]
        size = self._current_assignments[number].size
        old_leader = planned[0] if planned else None

        if old is None:
            assert new is not None
            planned.append(new)
        elif new is None:
            planned.remove(old)
        else:
            planned[planned.index(old)] = new

        if old is not None:
            self._update_load(old, number, -1)
        if new is not None:
            self._update_load(new, number, 1)
            self._smallest_size[new] = min(size, self._smallest_size[new])

        self._update_leader(number, old_leader)
        # If the plan changes a partition several times, the first reason is kept.
        self._reasons.setdefault(number, reason)

    def _update_load(self, broker_id: int, number: int, sign: int) -> None:
        """Add the partition to the broker's load if ``sign`` is 1, or remove it if ``sign`` is -1."""
        is_ranked = self._brokers[broker_id].state is BrokerState.ALIVE
        if is_ranked:
            del self._sorted_broker_loads[bisect_left(self._sorted_broker_loads, self._load_of(broker_id))]

        if sign < 0:
            del self._partitions_on[broker_id][number]
            self._replicas_by_topic.remove(broker_id, number)
        else:
            self._partitions_on[broker_id][number] = None
            self._replicas_by_topic.add(broker_id, number)
        self._bytes[broker_id] += sign * self._peaks[number]
        if broker_id not in self._current_assignments[number].brokers:
            self._planned_copy_bytes[broker_id] += sign * self._current_assignments[number].size

        if is_ranked:
            insort(self._sorted_broker_loads, self._load_of(broker_id))

    def _set_preferred_leader(self, number: int, broker_id: int, reason: Reason) -> None:
        planned = self._planned_replicas[number]
        old_leader = planned[0]
        planned.remove(broker_id)
        planned.insert(0, broker_id)
        self._update_leader(number, old_leader)
        self._reasons.setdefault(number, reason)

    def _update_leader(self, number: int, old_leader: int | None) -> None:
        leader = self._planned_replicas[number][0]
        if leader == old_leader:
            return
        if old_leader is not None:
            del self._partitions_led_by[old_leader][number]
            self._leaders_by_topic.remove(old_leader, number)
        self._partitions_led_by[leader][number] = None
        self._leaders_by_topic.add(leader, number)

    # -- replicas --------------------------------------------------------------------------------------------

    def balance_replicas(self) -> bool:
        """Even out the brokers' replica counts (goal 3), and return whether anything changed.

        Replicas move from the fullest broker to the emptiest for as long as their counts differ by two or
        more.
        """
        blocked: defaultdict[int, _Blocked] = defaultdict(_Blocked)
        has_changed = False
        while self._move_one_replica(blocked):
            has_changed = True
        return has_changed

    def _move_one_replica(self, blocked: defaultdict[int, _Blocked]) -> bool:
        """Move one replica to a broker with fewer replicas, and return whether such a move was found.

        The fullest broker is tried first. ``blocked`` holds, for each broker, the places to which none of its
        replicas can move, because that would worsen their partition's spread or there is no room. It saves
        repeating those searches.
        """
        for _, _, source_id in reversed(self._sorted_broker_loads):
            source = self._brokers[source_id]
            source_partitions = self._partitions_on[source_id]
            blocked_places = blocked[source_id]
            for target in self._targets_for(source):
                if target.zone in blocked_places.zones or target.node_id in blocked_places.nodes:
                    continue
                is_filled = self._spare_bytes(target.id, BALANCE_USAGE_MAX) < self._smallest_size[source_id]
                if is_filled or target.id in blocked_places.brokers:
                    continue

                chosen = self._choose_partition(source, target)
                if chosen is not None:
                    self._replace_broker(chosen, source.id, target.id, Reason.BALANCE)
                    self._unblock(blocked, chosen)
                    return True

                # No partition can move to this target. Remember if that holds for its whole zone or node.
                if not any(
                    self._can_move_to_zone(number, source, target.zone) for number in source_partitions
                ):
                    blocked_places.zones.add(target.zone)
                elif not any(
                    self._can_move_to_node(number, source, target.node_id) for number in source_partitions
                ):
                    blocked_places.nodes.add(target.node_id)
                else:
                    blocked_places.brokers.add(target.id)
        return False

    def _unblock(self, blocked: defaultdict[int, _Blocked], number: int) -> None:
        """Forget the failed searches that would now find this partition, which has just moved.

        Forgetting more would repeat a search through all of a broker's partitions after every move.
        """
        for broker_id in self._planned_replicas[number]:
            broker = self._brokers[broker_id]
            places = blocked[broker_id]
            places.zones = {zone for zone in places.zones if not self._can_move_to_zone(number, broker, zone)}
            places.nodes = {node for node in places.nodes if not self._can_move_to_node(number, broker, node)}
            places.brokers = {
                other for other in places.brokers if not self._can_move(number, broker, self._brokers[other])
            }

    def _targets_for(self, source: BrokerSummary) -> Iterator[BrokerSummary]:
        """Yield the brokers that have at least two replicas fewer than ``source``, the best target first.

        The best target is the emptiest broker of the source's own zone, provided that it is below the mean
        and so needs replicas anyway. A partition with a replica in each zone cannot change zones, so moves
        between zones would take all their replicas from the few topics that have a lower replication factor.
        """
        loads = self._sorted_broker_loads
        source_count = len(self._partitions_on[source.id])
        emptier = loads[: bisect_left(loads, (source_count - 1,))]

        for count, _, broker_id in emptier:
            if count < self._mean_replica_count and self._brokers[broker_id].zone == source.zone:
                yield self._brokers[broker_id]
                break
        for _, _, broker_id in emptier:
            yield self._brokers[broker_id]

    def _choose_partition(self, source: BrokerSummary, target: BrokerSummary) -> int | None:
        """Choose a partition to move from ``source`` to ``target``, or return None if none can move.

        The partition comes from a topic of which ``source`` has the largest surplus over ``target``. A
        leader's replica takes the leadership with it, so the choice then prefers a partition that evens out
        the topic's leaders, and finally the one that best balances the two brokers' bytes.
        """
        on_target = self._partitions_on[target.id]
        wanted_bytes = (self._bytes[source.id] - self._bytes[target.id]) // 2

        def can_move(number: int) -> bool:
            return number not in on_target and self._can_move(number, source, target)

        def leaders_then_bytes(number: int) -> tuple[bool, int]:
            moves_leader = self._planned_replicas[number][0] == source.id
            should_move_leader = self._leaders_by_topic.surplus(source.id, target.id, number) >= 2
            return moves_leader != should_move_leader, abs(self._peaks[number] - wanted_bytes)

        candidates = self._replicas_by_topic.candidates(source.id, target.id, can_move, _CANDIDATES_MAX)
        return min(candidates, key=leaders_then_bytes, default=None)

    def _can_move(self, number: int, source: BrokerSummary, target: BrokerSummary) -> bool:
        """Return whether ``target`` has room for the partition's replica on ``source``, and the partition
        stays at least as well spread if the replica moves there.
        """
        if not self._can_move_to_node(number, source, target.node_id) or not self._has_room(
            target.id, number
        ):
            return False
        return self._can_move_to_zone(number, source, target.zone)

    def _can_move_to_node(self, number: int, source: BrokerSummary, node_id: str) -> bool:
        if source.node_id == node_id:
            return True
        planned = self._planned_replicas[number]
        adds_transient = node_id in self._transient_nodes and not source.is_transient
        if adds_transient and self._count_transient(planned) >= _transient_replicas_max(len(planned)):
            return False
        nodes = [self._brokers[broker_id].node_id for broker_id in planned]
        return nodes.count(node_id) <= nodes.count(source.node_id) - 1

    def _can_move_to_zone(self, number: int, source: BrokerSummary, zone: str) -> bool:
        if source.zone == zone:
            return True
        zones = [self._brokers[broker_id].zone for broker_id in self._planned_replicas[number]]
        return zones.count(zone) <= zones.count(source.zone) - 1

    # -- bytes -----------------------------------------------------------------------------------------------

    def balance_bytes(self) -> bool:
        """Even out the brokers' bytes by swapping large partitions for small ones (goal 4). Return whether
        anything changed.
        """
        has_changed = False
        while self._swap_one_partition_pair():
            has_changed = True
        return has_changed

    def _swap_one_partition_pair(self) -> bool:
        ranked = sorted(self._alive_brokers, key=lambda broker: (self._bytes[broker.id], broker.id))
        mean = sum(self._bytes[broker.id] for broker in ranked) // max(1, len(ranked))
        tolerance = max(_BYTES_TOLERANCE_MIN, int(mean * _BYTES_TOLERANCE_RATIO))
        for source in reversed(ranked):
            for target in ranked:
                difference = self._bytes[source.id] - self._bytes[target.id]
                if difference <= tolerance:
                    break
                if self._swap_partitions(source, target, difference):
                    return True
        return False

    def _swap_partitions(self, source: BrokerSummary, target: BrokerSummary, difference: int) -> bool:
        """Swap a large partition of ``source`` for a small one of ``target``, and return whether a suitable
        pair was found.

        ``difference`` is how many more bytes ``source`` holds. The swap must reduce it by at least a quarter.
        """
        large, small = self._swap_candidates(source, target, difference)

        best_pair = None
        least_remaining = difference
        for large_one in large:
            if not self._can_move(large_one, source, target):
                continue
            for small_one in small:
                # The source loses what the target gains, so the gap changes by twice the difference in size.
                remaining = abs(difference - 2 * (self._peaks[large_one] - self._peaks[small_one]))
                is_better = remaining <= difference * 3 // 4 and remaining < least_remaining
                if is_better and self._can_move(small_one, target, source):
                    best_pair = large_one, small_one
                    least_remaining = remaining
        if best_pair is None:
            return False

        large_one, small_one = best_pair
        self._replace_broker(large_one, source.id, target.id, Reason.BALANCE)
        self._replace_broker(small_one, target.id, source.id, Reason.BALANCE)
        return True

    def _swap_candidates(
        self, source: BrokerSummary, target: BrokerSummary, difference: int
    ) -> tuple[list[int], list[int]]:
        """Return the largest partitions that are only on ``source``, and the smallest only on ``target``."""
        large = [
            number
            for number in self._partitions_on[source.id]
            # A swap narrows the gap by at most twice the larger partition, so smaller ones cannot gain a
            # quarter.
            if number not in self._partitions_on[target.id] and self._peaks[number] >= difference // 8
        ]
        small = [
            number
            for number in self._partitions_on[target.id]
            if number not in self._partitions_on[source.id]
        ]
        large = sorted(large, key=lambda number: -self._peaks[number])[:_CANDIDATES_MAX]
        small = sorted(small, key=self._peaks.__getitem__)[:_CANDIDATES_MAX]
        return large, small

    # -- leaders ---------------------------------------------------------------------------------------------

    def balance_leaders(self) -> None:
        """Even out the brokers' preferred leader counts (goal 5).

        Leadership can shift along a chain of partitions, from one broker to the next. See
        :func:`raftlog.broker.metadata.placement.place_replicas`.
        """
        for number, planned in enumerate(self._planned_replicas):
            if planned and self._brokers[planned[0]].state is not BrokerState.ALIVE:
                self._prefer_staying_broker(number, Reason.LEADERS)

        done: set[int] = set()
        while True:
            sources = [broker.id for broker in self._alive_brokers if broker.id not in done]
            if not sources:
                return
            # The broker with the most leaderships goes first, and the lowest id breaks a tie.
            source = max(sources, key=lambda broker_id: (len(self._partitions_led_by[broker_id]), -broker_id))
            done |= self._hand_over_leadership(source)

    def _hand_over_leadership(self, source: int) -> set[int]:
        """Make ``source`` the preferred leader of one partition fewer, and a less loaded broker of one more.

        The two brokers need not share a partition. Each broker on the shortest path between them passes one
        leadership on to the next.

        Returns:
            An empty set on success. Otherwise all brokers that were reached, none of which can shed a
            leadership either.
        """
        # Search breadth-first, from each leader to the followers of its partitions, for a broker that leads
        # at least two partitions fewer. With a difference of one, the two would only trade places.
        target_count_max = len(self._partitions_led_by[source]) - 2
        previous: dict[int, int | None] = {source: None}  # The broker from which each one was reached.
        queue = deque([source])
        while queue:
            holder = queue.popleft()
            if len(self._partitions_led_by[holder]) <= target_count_max:
                self._pass_leaderships_along_path(holder, queue, previous, target_count_max)
                return set()

            for number in self._partitions_led_by[holder]:
                if len(previous) == len(self._alive_brokers):
                    break
                for follower in self._planned_replicas[number]:
                    if follower not in previous and self._brokers[follower].state is BrokerState.ALIVE:
                        previous[follower] = holder
                        queue.append(follower)
        return set(previous)

    def _pass_leaderships_along_path(
        self, holder: int, queue: Iterable[int], previous: dict[int, int | None], target_count_max: int
    ) -> None:
        """Pass on one leadership at each step of the path that the search has found to the broker ``holder``.

        ``previous`` maps each broker to the one from which the search has reached it.
        """
        # Other queued brokers that were reached from the same leader may be just as good an end of
        # the path, so offer all of them.
        targets = [
            broker_id
            for broker_id in (holder, *queue)
            if previous[broker_id] == previous[holder]
            and len(self._partitions_led_by[broker_id]) <= target_count_max
        ]
        while (giver := previous[holder]) is not None:
            self._pass_leadership(giver, targets)
            holder = giver
            targets = [giver]

    def _pass_leadership(self, source: int, targets: list[int]) -> None:
        """Pass one of ``source``'s leaderships to one of ``targets``, so that a topic is evened out most.

        Each target must have a replica of a partition that ``source`` leads.
        """
        least_loaded = sorted(targets, key=lambda broker_id: len(self._partitions_led_by[broker_id]))
        handovers = []
        for target in least_loaded[:_LEADER_TARGETS_MAX]:
            has_replica = self._partitions_on[target].__contains__
            (number,) = self._leaders_by_topic.candidates(source, target, has_replica, limit=1)
            handovers.append((target, number))

        target, number = max(handovers, key=lambda pair: self._leaders_by_topic.surplus(source, *pair))
        self._set_preferred_leader(number, target, Reason.LEADERS)


def plan(
    current: Sequence[PartitionAssignment], brokers: Sequence[BrokerSummary], *, balance: bool = True
) -> list[Move]:
    """Return only the moves of :func:`make_plan`."""
    return make_plan(current, brokers, balance=balance).moves


def make_plan(
    current: Sequence[PartitionAssignment], brokers: Sequence[BrokerSummary], *, balance: bool = True
) -> Plan:
    """Plan the moves of replicas and preferred leaders.

    The result is deterministic. After all moves of a plan have been carried out, the next plan is empty,
    unless those moves have made room for others.

    Args:
        current: The current assignment of every partition, always in the same order.
        brokers: Every broker in the cluster.
        balance: Whether to also balance replica counts, bytes and leaders (goals 3 to 5).
    """
    planner = Planner(current, brokers)
    planner.repair()
    if planner.awaiting_room:
        planner = min(_repair_in_scarce_room(current, brokers), planner, key=Planner.shortage)
    planner.spread()
    planner.relieve()
    degraded_count, _ = planner.shortage()
    if degraded_count:
        # The replicas are not balanced meanwhile, because that would fill the room which the repairs need.
        planner.make_room()
    elif balance:
        # A change made by one step may enable another step. The loop terminates, because no step undoes the
        # result of a step with a higher priority.
        while any([planner.balance_replicas(), planner.balance_bytes(), planner.spread()]):
            pass
    if balance:
        planner.balance_leaders()

    awaiting_room = {current[number]: size for number, size in planner.awaiting_room.items()}
    return Plan(planner.moves(), awaiting_room)


def _repair_in_scarce_room(
    current: Sequence[PartitionAssignment], brokers: Sequence[BrokerSummary]
) -> Planner:
    planner = Planner(current, brokers)
    planner.repair(is_room_scarce=True)
    return planner
