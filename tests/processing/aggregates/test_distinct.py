"""Tests for the cost and the limit of ``agg.distinct``, and for the accuracy of ``agg.approx_distinct``."""

import json
import random
import zlib
from statistics import fmean

import pytest

from raftlog import EventTime, Record, agg, windows
from raftlog.client.work.runner import Raised
from raftlog.errors import RecordTooLarge
from raftlog.processing.aggregates import held_sets, hyperloglog
from raftlog.processing.aggregates.aggregates import result_of
from raftlog.processing.engine.call import StateCall
from raftlog.processing.stored_state import values
from tests.processing.aggregates.aggregates_kit import Engine, compare, encoded, result, seeds

USERS = {"users": agg.distinct("x"), "clicks": agg.count()}
SHAPES = [("tumbling", "1s"), ("hopping", "1s", "250ms"), ("session", "40ms")]


class LongRuns(random.Random):
    def choice(self, options):
        return max(options)


def visits(count):
    return [Record("in", 0, n, 5000, b"/", encoded(0, f"visitor-{n:020}")) for n in range(count)]


def window_of(shape, **options):
    return getattr(windows, shape[0])(*shape[1:], USERS, **options)


def test_a_number_and_its_text_are_one_value():
    assert result_of(["agg.distinct", [7, "7", "07", 8]]) == 3
    assert result(agg.approx_distinct("x"), [7, "7", "07", 8, None]) == 3


@pytest.mark.quick_cases("('tumbling', '1s')-None")
@pytest.mark.parametrize("deserializer", [None, json.loads])
@pytest.mark.parametrize("shape", SHAPES, ids=str)
def test_a_record_does_not_decode_the_earlier_values_even_at_the_limit(shape, deserializer, monkeypatch):
    sizes, decode = [], values.decode
    monkeypatch.setattr(values, "decode", lambda data: sizes.append(len(data)) or decode(data))
    settings = {"event_time": EventTime(0), "value_deserializer": deserializer}
    engine = Engine(StateCall, window_of(shape), 20_000, settings)
    dead = [each for each in engine.process(visits(1000), LongRuns()) if each.is_dead]
    assert max(sizes) < 2100
    assert 19_700 < max(map(len, engine.part.store.entries.values())) <= 20_000
    assert all("agg.distinct stores every value" in each.reason[0] for each in dead)
    error = held_sets.HeldSets(None).size_error(Raised(RecordTooLarge("")), 1)
    assert "agg.approx_distinct" in str(error)
    for item in engine.process([], LongRuns()):
        assert json.loads(item.all_outputs()[0].value)["value"] == dict.fromkeys(USERS, 1000 - len(dead))


@pytest.mark.quick_cases(0)
@pytest.mark.parametrize("seed", seeds(3, 24))
def test_holding_the_sets_changes_nothing_that_is_committed(seed, monkeypatch):
    def commits(entry_bytes_min):
        monkeypatch.setattr(held_sets, "_ENTRY_BYTES_MIN", entry_bytes_min)
        rng = random.Random(seed)
        window = window_of(SHAPES[seed % 3], early=rng.random() < 0.5)
        engine = Engine(StateCall, window, rng.choice([1500, 10**6]), {"event_time": EventTime("300ms")})
        users = [1.5, None, "agg.held", '["agg.held",true,0,1,1,9]', *range(30), *map(str, range(30))]
        users += ("é" * count for count in range(40))
        records = [
            Record("in", 0, n, 5000 + 9 * n - rng.randrange(400), b"/", encoded(0, rng.choice(users)))
            for n in range(400)
        ]
        return [engine.commit(records[at : at + 100], rng) for at in range(0, 500, 100)]

    assert commits(0) == commits(10**9)


@pytest.mark.parametrize("items", [[], [7, "7", "", "%s", -(10**30), "é\ud800"], ["a\0.b", "\0", 1]])
def test_the_stored_code_of_a_value_does_not_depend_on_its_neighbours(items):
    numbers = [int.from_bytes(f".{each}".encode("utf-8", "surrogatepass")) for each in items]
    assert hyperloglog.codes_of(items) == [each % 2_783_377_641_436_387 for each in numbers]


def sketch_of(items):
    return hyperloglog.with_codes([], hyperloglog.codes_of(items))


@pytest.mark.parametrize(
    "count", [600, *(pytest.param(n, marks=pytest.mark.slow) for n in (30_000, 150_000))]
)
@pytest.mark.parametrize("text", ["{}", "user-{:012}@example.com"])
def test_the_standard_error_is_about_one_percent(count, text):
    sketches = [sketch_of(map(text.format, range(trial * count, (trial + 1) * count))) for trial in range(20)]
    errors = [hyperloglog.estimate(each) / count - 1 for each in sketches]
    assert abs(fmean(errors)) < 0.005
    assert fmean(each**2 for each in errors) ** 0.5 < 0.012
    assert max(len(json.dumps(each)) for each in sketches) < 16_000


@pytest.mark.parametrize(("first", "second"), [(10, 20), (400, 400), (10, 900), (900, 10), (900, 900)])
def test_merged_sketches_equal_the_sketch_of_all_values(first, second):
    some, others = range(first), range(first - 5, first + second)
    assert hyperloglog.union(sketch_of(some), sketch_of(others)) == sketch_of([*some, *others])


def test_the_stored_form_and_the_identity_of_a_sketch():
    assert sketch_of(["ada", 7]) == [0x2E616461, 0x2E37]
    assert zlib.crc32(sketch_of(f"a long name {n}" for n in range(600)).encode()) == 1199515419
    assert repr(agg.approx_distinct("x")) == 'approx_distinct("x")'


def test_both_paths_build_the_same_sketch():
    window = windows.tumbling("1s", agg.approx_distinct("x"))
    rows = [(each.key, each.value, 0) for each in visits(700)]
    (output,), _ = compare(random.Random(0), window, rows, event_time=EventTime(0))
    assert json.loads(output.value)["value"] == pytest.approx(700, rel=0.02)
