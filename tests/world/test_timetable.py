"""Tests that the schedule of changes and faults depends only on its seed, and contains only events that a
cluster must survive.
"""

import pytest

from tests.world import changes, faults
from tests.world.timetable import CHANGES, END_S, FAULTS, MACHINES_MAX, PARTITION, draw
from tests.world.world import REPLICAS

SEEDS = range(1, 200)
COUNTED = ("smaller", "larger", "total loss")


@pytest.mark.slow
def test_seed_determines_the_timetable() -> None:
    assert draw(7, 15) == draw(7, 15)
    assert len({str(draw(seed, 15)) for seed in SEEDS}) == len(SEEDS)


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("minutes", [1, 15, 60])
def test_there_are_always_as_many_machines_as_replicas(minutes: float) -> None:
    for seed in SEEDS:
        timetable = draw(seed, minutes)
        there = timetable.machines
        for epoch in timetable.epochs:
            there += {"smaller": -epoch.count, "larger": epoch.count}.get(epoch.change, 0)
            if epoch.change == "total loss":
                assert REPLICAS <= epoch.count <= there
                there = epoch.count
            assert bool(epoch.count) == (epoch.change in COUNTED)
            assert REPLICAS <= there <= MACHINES_MAX, (seed, str(epoch))


@pytest.mark.slow
def test_a_fifteen_minute_timetable_includes_most_changes() -> None:
    for seed in SEEDS:
        timetable = draw(seed, 15)
        kinds = {epoch.change for epoch in timetable.epochs}
        assert len(CHANGES.keys() - kinds) <= 2, (seed, kinds)
        assert 0 < sum(CHANGES.get(epoch.change, 0) for epoch in timetable.epochs) <= 15 * 60 - END_S


@pytest.mark.slow
def test_timetable_can_be_restricted_to_some_changes() -> None:
    for seed in SEEDS:
        timetable = draw(seed, 15, frozenset({"power cut"}))
        assert {epoch.change for epoch in timetable.epochs} == {"", "power cut"}


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("minutes", [1, 5])
def test_even_the_shortest_run_has_a_network_partition_in_every_epoch(minutes: float) -> None:
    for seed in SEEDS:
        epochs = draw(seed, minutes).epochs
        first = epochs[0].tracks[0][0]
        assert (first.kind, first.after_s) == (PARTITION, 0)
        assert all(PARTITION in [fault.kind for fault in epoch.tracks[0]] for epoch in epochs)


def test_every_scheduled_event_has_an_implementation() -> None:
    assert changes.DO.keys() == CHANGES.keys() | {""}
    assert faults.DO.keys() == FAULTS.keys()
