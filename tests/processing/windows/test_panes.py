"""Tests how panes are stored, merged in parts, and added up to hopping windows."""

import json
import random
from collections import Counter
from dataclasses import replace
from unittest.mock import Mock

import pytest

from raftlog import EventTime, Record, agg, windows
from raftlog.client.producer.routes import DEFAULT_MESSAGE_BYTES_MAX
from raftlog.errors import InvalidField, RecordTooLarge
from raftlog.processing.aggregates.aggregate_set import AggregateSet
from raftlog.processing.aggregates.aggregates import result_of
from raftlog.processing.aggregates.totals import Totals
from raftlog.processing.calling.call_watch import CallWatch
from raftlog.processing.engine.call import StateCall
from raftlog.processing.engine.step import Step
from raftlog.processing.stored_state.layout import BLOCKS_FORMAT
from raftlog.processing.windows import pane_store
from raftlog.testing import ProcessDriver
from tests.processing.aggregates.aggregates_kit import (
    ALL,
    EVERY,
    Engine,
    LongRuns,
    check_with_duckdb,
    compare,
    random_rows,
    seeds,
    values_of,
    window_of,
)
from tests.processing.stateful_stage.state_kit import StateWorld

SHAPES = [(800, 100, 0), (1500, 100, 30), (33_000, 500, 0)]
DAY = windows.hopping("24h", "1m", {"n": agg.count(), "sum": agg.sum("x")})


@pytest.fixture
def small_parts(monkeypatch):
    """Let few records take panes through all their states."""
    monkeypatch.setattr(pane_store, "BLOCKS_MAX", 4)
    monkeypatch.setattr(pane_store, "PART_BYTES", 600)
    monkeypatch.setattr(pane_store, "CURRENT_ROWS_MAX", 20)


def integer_rows(rng, count):
    """Return records that are out of order, late or invalid, and whose sums are not rounded."""
    rows = []
    for key, value, at in random_rows(rng, count):
        x = rng.choice([None, *range(-20, 20)]) if rng.random() < 0.97 else "wrong"
        rows.append((key, value and json.dumps({"x": x}).encode(), at))
    return rows


def restarted(old, window):
    """Return an engine that continues the committed state of another."""
    engine = Engine(StateCall, window, 1 << 20, {"event_time": EventTime("300ms")})
    if old is not None:
        for address, entry in old.part.store.entries.items():
            engine.part.store.load(address, entry)
        engine.part.saved = old.part.saved
        engine.part.roll_back()
    return engine


def rounded(data):
    """Parse JSON without the last digits of its floats, which depend on the order of merging."""
    return json.loads(data, parse_float=lambda text: round(float(text), 9))


def visible(engine, records, rng, finish=lambda value: value):
    """Commit the records, and return all that a user can see of that."""

    def shown(window):
        return rounded(json.dumps(window | {"value": finish(window["value"])}))

    written = engine.commit(records, rng)
    state = {key: list(map(shown, windows)) for key, windows in engine.lookup().items()}
    dead = sorted((each.key or b"", each.offset, each.timestamp_ms) for each, _ in written["dead"])
    outputs = sorted(written["outputs"], key=lambda each: (each.key or b"", each.topic or ""))
    return (
        [each if each.topic else replace(each, value=shown(json.loads(each.value))) for each in outputs],
        dead,
        state,
    )


@pytest.mark.usefixtures("small_parts")
@pytest.mark.parametrize("seed", seeds(1, 18))
def test_panes_equal_a_function_that_adds_each_record_to_all_its_windows(seed):
    rng, shape = random.Random(seed), SHAPES[seed % 3]
    left = [Record("in", 0, n, at, key, value) for n, (key, value, at) in enumerate(integer_rows(rng, 240))]
    rekey = rng.choice([None, lambda key, start, end: b"%s %d" % (key, 9 // (end % 7))])
    named = dict(rng.sample(list(EVERY.items()), rng.randint(1, 4)))
    aggregates = AggregateSet(named)
    panes = each = None
    for _ in range(6):
        options = {"key": rekey, "early": not rekey and rng.random() < 0.3}
        panes = restarted(panes, window_of(shape, named, **options))
        each = restarted(each, window_of(shape, aggregates.add, aggregates.empty, **options))
        for batch in (left[:3], left[3:40]):
            assert visible(panes, batch, rng) == visible(each, batch, rng, result_of)
        left = left[40:]
    assert visible(panes, [], rng) == visible(each, [], rng, result_of)
    assert not panes.part.store.entries


@pytest.mark.usefixtures("small_parts")
@pytest.mark.parametrize("step_ms", [1000, 250])
def test_a_large_window_is_merged_and_closed_in_parts_and_survives_a_restart_after_each(step_ms, monkeypatch):
    def add(totals, block):
        numbers = real_add(totals, block)
        sizes.append(len(totals.numbers))
        return numbers

    window, rng, engine, sizes = window_of((1000, step_ms, 0), agg.sum("x")), random.Random(1), None, []
    real_add = Totals.add
    monkeypatch.setattr(Totals, "add", add)
    records = [Record("in", 0, n, 5000 + n % 7 * 40, b"%d" % (n % 601), b'{"x":%d}' % n) for n in range(1803)]
    for start in range(0, len(records), 60):
        engine = restarted(engine, window) if start % 300 == 0 else engine
        engine.commit(records[start : start + 60], rng)

    engine.part.drain()
    totals = Counter()
    while engine.part.has_work():
        step = Step(engine.call, engine.failures, [engine.part])
        step.run(CallWatch(0.0), 25)
        assert step.successes <= 25
        for output in (output for item in step.items[engine.part] for output in item.all_outputs()):
            totals[int(output.key)] += json.loads(output.value)["value"]
        engine.part.note_committed(engine.part.progress())
        engine = restarted(engine, window) if rng.random() < 0.5 else engine
    assert totals == {key: (3 * key + 1803) * (1000 // step_ms) for key in range(601)}
    assert max(sizes) < 200


@pytest.mark.usefixtures("small_parts")
@pytest.mark.parametrize("seed", seeds(1, 6))
def test_the_shortcuts_of_panes_agree_with_the_ordinary_path_and_duckdb(seed):
    rng, shape, named = random.Random(seed), SHAPES[seed % 2], ALL | {"users": agg.approx_distinct("user")}
    rows, lateness = random_rows(rng, 300), rng.choice([0, 300, 5000])
    time = EventTime(f"{lateness}ms", "at")
    outputs, shortcuts = compare(rng, window_of(shape, named), rows, event_time=time)
    assert shortcuts == {"record", "timer"}
    check_with_duckdb(outputs, [rows], shape, lateness)


@pytest.mark.parametrize("seed", seeds(1, 6))
def test_the_shortcuts_of_panes_agree_on_overflows_and_size_limits(seed):
    rng, named = random.Random(seed), [ALL["sum"], ALL["mean"], agg.last("user")][seed % 3]
    rows = random_rows(rng, 300, is_extreme=True)
    outputs, _ = compare(rng, window_of(SHAPES[0], named), rows, 12_000, event_time=EventTime("300ms"))
    assert outputs


def test_a_record_changes_one_small_entry_however_many_steps_there_are():
    engine, rng = restarted(None, DAY), random.Random(1)
    engine.commit([Record("in", 0, n, n * 60_000 + 999, b"k", b'{"x":1}') for n in range(100)], rng)
    for offset, at in ((100, 99 * 60_000 + 999), (101, 60_000)):
        state = engine.commit([Record("in", 0, offset, at, b"k", b'{"x":1}')], rng)["state"]
        assert len(state) == 1
        assert sum(map(len, state.values())) < 200


def test_closing_a_window_takes_few_merges_however_many_steps_there_are(monkeypatch):
    engine, add = restarted(None, DAY), Mock(side_effect=Totals.add)
    monkeypatch.setattr(Totals, "add", lambda totals, block: add(totals, block))
    records = [Record("in", 0, n, n * 60_000 + 999, b"k", b'{"x":1}') for n in range(1500)]
    results = values_of(engine.commit(records, LongRuns())["outputs"])
    assert [each["n"] for each in results] == [min(n, 1440) for n in range(1, 1500)]
    assert add.call_count < 25 * len(results)


def test_a_number_that_could_overflow_a_sum_is_rejected():
    driver = ProcessDriver(windows.hopping("10s", "1s", agg.sum("x")), event_time=EventTime("1m"))
    driver.send(b'{"x":1e280}', b"k", timestamp_ms=0)
    with pytest.raises(InvalidField, match="too large for sum"):
        driver.send(b'{"x":-1e281}', b"k", timestamp_ms=5000)
    assert [json.loads(each.value)["value"] for each in driver.drain()] == [1e280] * 10


def test_a_string_that_would_not_fit_into_a_result_is_rejected():
    driver = ProcessDriver(
        windows.hopping("10s", "1s", {"a": agg.first("x"), "b": agg.last("x")}), event_time=EventTime(0)
    )
    with pytest.raises(RecordTooLarge):
        driver.send(json.dumps({"x": "x" * (DEFAULT_MESSAGE_BYTES_MAX // 2)}).encode(), b"k", timestamp_ms=0)


@pytest.mark.slow
def test_a_window_whose_key_fails_is_a_dead_letter_with_its_whole_result():
    window = windows.hopping("8s", "1s", agg.count(), key=lambda key, start, end: b"%d" % (1 // (end - 3000)))
    with StateWorld() as world:
        world.write((b"k", b"", at) for at in (0, 1000, 2000, 3000))
        world.process(window, "drain", event_time=EventTime(0), dead_letter_on=ZeroDivisionError)
        assert [each[3] for each in world.windows()] == [1, 2, 4, 4, 4, 4, 4, 3, 2, 1]
        assert world.values("in.dead") == ["[[-5000,3000,3]]"]


def test_state_with_panes_has_its_own_format():
    with StateWorld() as world:
        world.write([(b"k", b'{"x":1}', 0)])
        world.process(DAY, event_time=EventTime(0))
        assert json.loads(world.records("g.state")[-1].value)["version"] == BLOCKS_FORMAT


@pytest.mark.parametrize(
    ("cause", "arguments", "options"),
    [
        ("its function", ["1m", lambda total, _: total + 1, 0], {}),
        (None, ["2m", lambda total, _: total + 1, 0], {}),
        (None, ["61s", agg.distinct("x")], {"timezone": "Asia/Tokyo"}),
    ],
)
def test_a_slow_window_logs_the_cause_once(caplog, cause, arguments, options):
    driver = ProcessDriver(windows.hopping("2h", *arguments, **options), event_time=EventTime(0))
    for _ in range(2):
        driver.send(b'{"x":1}', b"k")
    assert [cause in each for each in caplog.messages] == ([True] if cause else [])
