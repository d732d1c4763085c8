"""Helpers that build assignments for the planner, apply its moves, and count the result."""

from collections import Counter
from dataclasses import replace

from raftlog.controller.balance import BrokerSummary, Move, PartitionAssignment

TOPIC = b"t" * 16


def apply_moves(current, moves):
    """Return the assignment that results from applying these moves."""
    changed = {(move.current.topic_id, move.current.index): move.brokers for move in moves}
    return [replace(each, brokers=changed.get((each.topic_id, each.index), each.brokers)) for each in current]


def one_per_node(count: int, zones: int = 1) -> list[BrokerSummary]:
    return [BrokerSummary(each, f"n{each}", f"z{each % zones}") for each in range(count)]


def ring(partitions: int, brokers: int, factor: int = 3, size: int = 0) -> list[PartitionAssignment]:
    """Assign each partition to consecutive brokers. The result is balanced if ``partitions`` is a multiple of
    ``brokers``.
    """
    return [
        PartitionAssignment(
            TOPIC, index, tuple((index + each) % brokers for each in range(factor)), factor, size
        )
        for index in range(partitions)
    ]


def counted(current: list[PartitionAssignment]) -> Counter[int]:
    return Counter(broker_id for each in current for broker_id in each.brokers)


def led(current: list[PartitionAssignment]) -> Counter[int]:
    return Counter(each.brokers[0] for each in current)


def spread(counts: Counter[int], brokers: list[int]) -> int:
    values = [counts[each] for each in brokers]
    return max(values) - min(values)


def added(moves: list[Move]) -> int:
    return sum(len(move.added) for move in moves)
