"""Tests for the cost of ``agg.distinct``, and for the accuracy of ``agg.approx_distinct``."""

import json
import random
import zlib
from statistics import fmean

import pytest
from msgspec.structs import replace

from raftlog import EventTime, Record, agg, windows
from raftlog.processing.aggregates import hyperloglog
from raftlog.processing.aggregates.aggregate_set import AggregateSet
from raftlog.processing.aggregates.aggregates import result_of
from raftlog.processing.engine.call import StateCall
from tests.processing.aggregates.aggregates_kit import Engine, LongRuns, compare, encoded, result, values_of

USERS = {"users": agg.distinct("x"), "clicks": agg.count()}
NUMBERS = [
    0,
    2**64 - 1,
    *(base**power + more for base in (2, 9, 10) for power in range(19) for more in range(-1, 4)),
]
SHAPES = [("tumbling", "1s"), ("hopping", "1s", "250ms"), ("session", "40ms")]


def visits(count):
    return [Record("in", 0, n, 5000, b"/", encoded(0, f"visitor-{n:020}")) for n in range(count)]


def window_of(shape, **options):
    return getattr(windows, shape[0])(*shape[1:], USERS, **options)


def test_a_number_and_its_text_are_one_value():
    assert result_of(["agg.distinct", [7, "7", "07", 8]]) == 3
    assert result(agg.approx_distinct("x"), [7, "7", "07", 8, None]) == 3


@pytest.mark.quick_cases("('tumbling', '1s')-None", "('session', '40ms')-None")
@pytest.mark.parametrize("deserializer", [None, json.loads])
@pytest.mark.parametrize("shape", SHAPES, ids=str)
def test_a_key_may_have_more_values_than_fit_in_one_entry(shape, deserializer):
    settings = {"event_time": EventTime(0), "value_deserializer": deserializer}
    engine, rng = Engine(StateCall, window_of(shape), 2000, settings), LongRuns()
    records = [replace(each, offset=n) for n, each in enumerate(visits(500) * 2)]
    for start in range(0, 1000, 20):
        assert not engine.commit(records[start : start + 20], rng)["dead"]
        assert max(len(address) + len(entry) for address, entry in engine.part.store.entries.items()) <= 2000
    expected = {"users": 500, "clicks": 1000}
    assert all(window["value"] == expected for window in engine.lookup()[b"/"])
    assert {json.dumps(value) for value in values_of(engine.commit([], rng)["outputs"])} == {
        json.dumps(expected)
    }
    assert not engine.part.store.entries


@pytest.mark.parametrize(
    "items", [[], [7, "7", "", "%s", -(10**30), "é\ud800"], ["a\0.b", "\0", 1], NUMBERS, [*NUMBERS, -1]]
)
def test_the_stored_code_of_a_value_does_not_depend_on_its_neighbours(items):
    numbers = [int.from_bytes(f".{each}".encode("utf-8", "surrogatepass")) for each in items]
    assert list(hyperloglog.codes_of(items)) == [each % 2_783_377_641_436_387 for each in numbers]


SKETCH = AggregateSet(agg.approx_distinct("x"))


def form_of(items):
    items, totals = list(items), SKETCH.totals()
    totals.add(SKETCH.block_of([b""] * len(items), items, [items]))
    return SKETCH.named(totals.forms([0])[0])


def sketch_of(items):
    _, sketch = form_of(items)
    return sorted(sketch) if type(sketch) is list else sketch


@pytest.mark.parametrize(
    "count", [600, *(pytest.param(n, marks=pytest.mark.slow) for n in (30_000, 150_000))]
)
@pytest.mark.parametrize("text", ["{}", "user-{:012}@example.com"])
def test_the_standard_error_is_about_one_percent(count, text):
    sketches = [sketch_of(map(text.format, range(trial * count, (trial + 1) * count))) for trial in range(20)]
    errors = [result_of(["agg.approx_distinct", each]) / count - 1 for each in sketches]
    assert abs(fmean(errors)) < 0.005
    assert fmean(each**2 for each in errors) ** 0.5 < 0.012
    assert max(len(json.dumps(each)) for each in sketches) < 16_000


@pytest.mark.parametrize(("first", "second"), [(10, 20), (400, 400), (10, 900), (900, 10), (900, 900)])
def test_merged_sketches_equal_the_sketch_of_all_values(first, second):
    some, others = range(first), range(first - 5, first + second)
    _, merged = SKETCH.merge(form_of(some), form_of(others))
    assert sorted(merged) == sorted(sketch_of([*some, *others]))


def test_the_stored_form_and_the_identity_of_a_sketch():
    assert sketch_of(["ada", 7]) == [0x2E37, 0x2E616461]
    assert zlib.crc32(sketch_of(f"a long name {n}" for n in range(600)).encode()) == 1199515419
    assert repr(agg.approx_distinct("x")) == 'approx_distinct("x")'


def test_both_paths_build_the_same_sketch():
    window = windows.tumbling("1s", agg.approx_distinct("x"))
    rows = [(each.key, each.value, 0) for each in visits(700)]
    (output,), _ = compare(random.Random(0), window, rows, event_time=EventTime(0))
    assert json.loads(output.value)["value"] == pytest.approx(700, rel=0.02)
