"""Bytes are balanced by each partition's recent peak, so sizes that swing cause no endless moves."""

from dataclasses import replace

import msgspec

from raftlog.controller.balance import BrokerState, PartitionAssignment, plan
from raftlog.controller.peak_sizes import PERIOD_MS, PeakSizes
from raftlog.controller.reconcile import current_assignments
from raftlog.controller.work_tracker import WorkTracker
from tests.controller.balance_kit import TOPIC, apply_moves, one_per_node
from tests.controller.controller_kit import image, seen

GIB = 1 << 30


def count_moves(rounds, *, remembers_peaks):
    """Plan for four partitions on two brokers, once for each tuple of sizes. Return each plan's copies."""
    current = [PartitionAssignment(TOPIC, index, (index // 2,), 1) for index in range(4)]
    counts = []
    for sizes in rounds:
        current = [
            replace(
                each, size=size * GIB, peak_size=max(each.peak_size, size * GIB) if remembers_peaks else 0
            )
            for each, size in zip(current, sizes, strict=True)
        ]
        moves = plan(current, one_per_node(2))
        counts.append(len(moves))
        current = apply_moves(current, moves)
    return counts


def test_swinging_sizes_stop_causing_moves() -> None:
    rounds = [(20, 20, 10, 10), (20, 10, 20, 10), (20, 10, 10, 20)] * 4
    assert any(count_moves(rounds, remembers_peaks=False)[-3:])
    assert not any(count_moves(rounds, remembers_peaks=True)[3:])


def test_lasting_growth_is_still_balanced() -> None:
    assert count_moves([(10, 10, 10, 10), (30, 30, 10, 10)], remembers_peaks=True) == [0, 2]


def test_a_peak_is_forgotten_after_two_periods() -> None:
    peaks = PeakSizes()
    key = TOPIC, 0
    peaks.advance(0, [])
    peaks.record(key, 100)
    peaks.record(key, 10)
    peaks.advance(PERIOD_MS, [(key, 10)])
    assert peaks.get(key) == 100
    peaks.advance(2 * PERIOD_MS, [(key, 10)])
    assert peaks.get(key) == 10


def test_the_planner_gets_the_peaks_of_the_leaders_reports() -> None:
    state = image(3, (0, 1, 2))
    observed = seen(state)
    (row,) = observed.led.values()
    tracker = WorkTracker()
    tracker.update_metadata(state)
    for size in (100, 10):
        tracker.record_report(0, [msgspec.structs.replace(row, bytes=size)])

    observed = replace(observed, led=tracker.led(), peak_sizes=tracker.peak_sizes)
    (partition,) = current_assignments(state, observed, dict.fromkeys(range(3), BrokerState.ALIVE))
    assert (partition.size, partition.peak_size) == (10, 100)
