"""Tracks how each topic is spread over the brokers, and finds the partitions whose move would even it out.

The planner decides from the brokers' totals that one broker must pass a replica or a leadership to another.
This module lets it choose a partition of the topic in which the two brokers differ most. Such a move lowers
the sum of the squared counts per topic and broker by the largest amount.
"""

from collections import Counter, defaultdict
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from heapq import heapify, heappop, heappush
from itertools import islice


@dataclass(frozen=True, slots=True)
class _Ranking:
    """The topics of a source broker, ordered by how many more of their partitions it has than a target.

    While the source only loses partitions and the target only gains some, each topic's surplus can only
    fall. An outdated entry is then too near the top of the heap, and is corrected when it gets there.
    """

    heap: list[tuple[int, int]]
    """Pairs of (negated surplus, topic)."""
    version: tuple[int, int]
    """The source's gains and the target's losses when the heap was built. If either changes, surpluses may
    have risen, and the heap must be rebuilt.
    """


class TopicSpread:
    """Holds the partitions of each topic that each broker has, either as replicas or as their leader.

    Args:
        topics: The topic of each partition, as an integer. Partitions are identified by their index here.
    """

    def __init__(self, topics: Sequence[int]) -> None:
        self._topics = topics
        self._partitions: defaultdict[int, dict[int, dict[int, None]]] = defaultdict(dict)
        """An ordered set of partitions, by broker id and topic."""
        self._gains: Counter[int] = Counter()
        self._losses: Counter[int] = Counter()
        self._rankings: dict[tuple[int, int], _Ranking] = {}
        """The rankings by (source, target). Without them, every move would have to compare all topics."""

    def add(self, broker_id: int, partition: int) -> None:
        """Record that the broker gets the partition."""
        self._partitions[broker_id].setdefault(self._topics[partition], {})[partition] = None
        self._gains[broker_id] += 1

    def remove(self, broker_id: int, partition: int) -> None:
        """Record that the broker loses the partition."""
        del self._partitions[broker_id][self._topics[partition]][partition]
        self._losses[broker_id] += 1

    def count(self, broker_id: int, partition: int) -> int:
        """Return how many partitions of this partition's topic the broker has."""
        return len(self._partitions[broker_id].get(self._topics[partition], ()))

    def surplus(self, source: int, target: int, partition: int) -> int:
        """Return how many more partitions of this partition's topic ``source`` has than ``target``."""
        return self.count(source, partition) - self.count(target, partition)

    def candidates(self, source: int, target: int, can_move: Callable[[int], bool], limit: int) -> list[int]:
        """Return up to ``limit`` partitions of ``source`` that can move to ``target``, from the topics in
        which ``source`` has the largest surplus. The result is empty only if no partition can move.
        """
        version = self._gains[source], self._losses[target]
        ranking = self._rankings.get((source, target))
        if ranking is not None and ranking.version == version:
            candidates = self._best_in(ranking, source=source, target=target, can_move=can_move, limit=limit)
            if candidates:
                return candidates

        # An exhausted ranking is rebuilt too. It has dropped the topics that could not move, and moves
        # between other brokers may have made them movable since.
        theirs = self._partitions[target]
        heap = [
            (len(theirs.get(topic, ())) - len(partitions), topic)
            for topic, partitions in self._partitions[source].items()
        ]
        heapify(heap)
        ranking = self._rankings[source, target] = _Ranking(heap, version)
        return self._best_in(ranking, source=source, target=target, can_move=can_move, limit=limit)

    def _best_in(
        self, ranking: _Ranking, source: int, target: int, can_move: Callable[[int], bool], limit: int
    ) -> list[int]:
        """Return up to ``limit`` movable partitions of the topics in which ``source`` has the largest
        surplus.

        A topic's surplus is how many more of its partitions ``source`` has than ``target``. The heap holds
        (negated surplus, topic), so the largest surplus is on top. A topic without a movable partition is
        dropped from the heap.
        """
        heap = ranking.heap
        source_partitions = self._partitions[source]
        target_partitions = self._partitions[target]
        candidates: list[int] = []
        best_entries: list[tuple[int, int]] = []

        while heap and len(candidates) < limit:
            # Stop at the first topic whose surplus is smaller than that of the topics already collected.
            if best_entries and heap[0][0] > best_entries[0][0]:
                break
            rank, topic = heappop(heap)
            current_rank = len(target_partitions.get(topic, ())) - len(source_partitions[topic])
            # Moves since the heap was built may have lowered the surplus. Reinsert such an entry where it
            # belongs.
            if current_rank != rank:
                heappush(heap, (current_rank, topic))
            elif movable := list(islice(filter(can_move, source_partitions[topic]), limit - len(candidates))):
                candidates += movable
                best_entries.append((rank, topic))

        # The caller moves at most one of the candidates, so their topics stay in the ranking.
        for entry in best_entries:
            heappush(heap, entry)
        return candidates
