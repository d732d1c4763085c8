"""Checks the rules that all aggregates follow. A new one is tested as soon as ``raftlog.agg`` has it."""

import json
import random
import sys

import pytest

from raftlog import EventTime, Record, agg, windows
from raftlog.errors import ConfigError
from raftlog.processing.aggregates.aggregate_set import AggregateSet
from raftlog.processing.aggregates.aggregates import BUILT_IN, result_of
from raftlog.processing.windows.panes import stored_window
from raftlog.testing import ProcessDriver
from tests.processing.aggregates.aggregates_kit import EVERY

each_aggregate = pytest.mark.parametrize("name", EVERY)


def added(aggregates, rows):
    """Add pairs of a time and a value one at a time, and store the accumulator as JSON after each."""
    stored = aggregates.empty
    for at, x in rows:
        stored = json.loads(json.dumps(aggregates.add_fields([x], stored, Record("in", 0, 0, at, b"", b""))))
    return stored


def random_rows(rng, count):
    return [(rng.randrange(9), rng.choice([None, rng.randrange(-50, 50)])) for _ in range(count)]


def test_each_function_of_agg_has_an_aggregate_with_its_name():
    assert set(BUILT_IN) == set(agg.__all__) - {"Aggregate"}
    assert all(repr(each).startswith(f'{name}("x"') for name, each in EVERY.items())


@each_aggregate
def test_a_merge_equals_adding_all_values_and_changes_neither_part(name):
    rng, aggregates = random.Random(1), AggregateSet(EVERY[name])
    for _ in range(50):
        rows = [random_rows(rng, rng.randrange(6)) for _ in range(2)]
        parts = [added(aggregates, each) for each in rows]
        expected = result_of(added(aggregates, rows[0] + rows[1]))
        assert result_of(aggregates.merge(*parts)) == pytest.approx(expected)
        assert parts == [added(aggregates, each) for each in rows]


@each_aggregate
@pytest.mark.parametrize("signs", [(1, 1), (1, -1)], ids=str)
def test_merging_values_of_the_safe_magnitude_never_overflows(name, signs):
    aggregates = AggregateSet(EVERY[name])
    largest = EVERY[name]._safe_magnitude or sys.float_info.max
    if float not in EVERY[name]._types:
        largest = int(largest)
    assert not aggregates.may_overflow([[largest]])
    total = aggregates.merge(*(added(aggregates, [(0, sign * largest)]) for sign in signs))
    for _ in range(60):
        total = aggregates.merge(total, total)
    assert abs(result_of(total)) <= sys.float_info.max


@each_aggregate
def test_a_fold_equals_adding_the_values_one_at_a_time(name):
    aggregates, rows = AggregateSet(EVERY[name]), random_rows(random.Random(1), 40)
    times, values = zip(*rows[10:], strict=True)
    folded = aggregates.fold({b"k": added(aggregates, rows[:10])}, [b"k"] * 30, times, [values])
    assert folded == {b"k": added(aggregates, rows)}


@each_aggregate
def test_a_reader_of_the_state_can_rebuild_it_from_its_stored_name(name):
    window = windows.hopping("1h", "1m", {"a `(b)`": EVERY[name], "n": agg.count()})
    assert stored_window(window.identity).identity == window.identity


@pytest.mark.parametrize(
    ("options", "members"),
    [({}, {"_merge": max}), ({"name": "new"}, {}), ({"name": "sum"}, {"_merge": max})],
    ids=["no name", "no merge", "a used name"],
)
def test_a_built_in_aggregate_must_define_its_name_and_its_merge(options, members):
    with pytest.raises(TypeError, match="unused name="):
        type("New", (agg.Aggregate,), {"__module__": agg.__name__, **members}, **options)


class Squares(agg.Aggregate):
    def _add(self, stored, value, at):
        return (stored or 0) + value**2


def test_a_session_rejects_a_subclass_until_it_defines_its_merge():
    class MergedSquares(Squares):
        def _merge(self, earlier, later):
            return earlier + later

    for given in (Squares("x", False), {"n": agg.count(), "squares": Squares("x", False)}):
        with pytest.raises(ConfigError, match="Squares does not define _merge"):
            windows.session("1s", given)
    driver = ProcessDriver(windows.session("1s", MergedSquares("x", False)), event_time=EventTime("1m"))
    for at in (0, 2000, 1000):
        driver.send(b'{"x": 3}', b"k", timestamp_ms=at)
    assert [json.loads(each.value)["value"] for each in driver.drain()] == [27]


def test_a_subclass_in_a_program_needs_neither_and_is_never_merged_in_hopping_windows():
    squares = Squares("x", False)
    assert repr(squares) == 'squares("x")'
    driver = ProcessDriver(windows.hopping("40s", "1s", squares), event_time=EventTime(0))
    for at in (0, 1000):
        driver.send(b'{"x": 3}', b"k", timestamp_ms=at)
    assert [json.loads(each.value)["value"] for each in driver.drain()] == [18] * 39 + [9]
