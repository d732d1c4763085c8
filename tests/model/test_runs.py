"""Run-length encoded sets of offsets behave like Python's sets."""

import itertools
from unittest.mock import patch

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

import raftlog.model.runs
from raftlog.model.runs import OFFSET_MAX, Runs
from tests.random_inputs import examples

LOW = st.integers(0, 40)
CHANGES = st.lists(st.tuples(st.sampled_from(["add", "remove"]), LOW, LOW), max_size=30)


def build(changes: list[tuple[str, int, int]]) -> tuple[Runs, set[int]]:
    """Apply the same changes to a Runs object and to a Python set, and return both."""
    runs, model = Runs(), set[int]()
    for what, start, end in changes:
        if what == "add":
            runs.add(start, end)
            model |= set(range(start, end))
        else:
            runs.remove(start, end)
            model -= set(range(start, end))
    return runs, model


@pytest.mark.slow
@settings(max_examples=examples(300))
@given(CHANGES, LOW, LOW)
def test_a_set_of_offsets_behaves_like_a_python_set(
    changes: list[tuple[str, int, int]], start: int, end: int
) -> None:
    runs, model = build(changes)
    assert list(runs.offsets()) == sorted(model)
    assert runs.size == len(model)
    assert runs.end == max(model, default=-1) + 1
    ranges = list(runs)
    assert len(runs) == len(ranges)
    assert all(first < following for first, following in ranges)
    assert all(before[1] < after[0] for before, after in itertools.pairwise(ranges)), (
        "adjacent ranges should be merged"
    )
    assert [each in runs for each in range(45)] == [each in model for each in range(45)]
    wanted = set(range(start, end))
    assert set(Runs(runs.within(start, end)).offsets()) == model & wanted
    assert set(Runs(runs.missing(start, end)).offsets()) == wanted - model
    assert runs.count(start, end) == len(model & wanted)
    assert runs.overlaps(start, end) == bool(model & wanted)
    assert runs.end_of(start) == next(each for each in range(start, 99) if each not in model)
    below = start
    while below - 1 in model:
        below -= 1
    assert runs.start_of(start) == below


@pytest.mark.slow
@given(CHANGES, CHANGES, st.sampled_from([1, 256]))
def test_two_sets_are_joined_and_subtracted(
    some: list[tuple[str, int, int]], others: list[tuple[str, int, int]], many: int
) -> None:
    (runs, model), (other, other_model) = build(some), build(others)
    joined, rest = runs.copy(), runs.copy()
    # The threshold selects either the bulk algorithm or the one that handles a range at a time.
    with patch.object(raftlog.model.runs, "_BULK_RANGES_MIN", many):
        joined.update(other)
        rest.subtract(other)
    assert (joined.size, rest.size) == (len(model | other_model), len(model - other_model))
    assert set(joined.offsets()) == model | other_model
    assert set(rest.offsets()) == model - other_model
    assert set(runs.without(other).offsets()) == model - other_model
    assert set(runs.common(other).offsets()) == model & other_model
    assert set(runs.offsets()) == model, "changing a copy should not change the original"
    assert Runs.of(model) == runs


@pytest.mark.slow
@given(CHANGES)
def test_sets_round_trip_through_packing(changes: list[tuple[str, int, int]]) -> None:
    runs, _ = build(changes)
    unpacked = Runs.unpack(runs.packed())
    assert unpacked == runs
    assert unpacked.size == runs.size


@pytest.mark.parametrize("numbers", [(1,), (0, 0), (-1, 2), (0, 1, 0, 1), (0, 2, 1, -1), (OFFSET_MAX, 1)])
def test_invalid_packed_numbers_are_rejected(numbers: tuple[int, ...]) -> None:
    with pytest.raises(ValueError, match="offset"):
        Runs.unpack(numbers)


def test_the_intersection_can_be_counted_without_building_it() -> None:
    few, many = Runs([(3, 8), (11, 12)]), Runs.of(range(0, 20, 2))
    assert few.count_common(many) == many.count_common(few) == few.common(many).size == 2
