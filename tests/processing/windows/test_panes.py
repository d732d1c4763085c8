"""Compares hopping windows in panes with the same windows in blocks."""

import copy
import json
import random
from dataclasses import replace

import pytest

from raftlog import EventTime, Record, agg, windows
from raftlog.client.producer.routes import DEFAULT_MESSAGE_BYTES_MAX
from raftlog.errors import InvalidField, RecordTooLarge
from raftlog.processing.engine.call import StateCall
from raftlog.processing.state_lookup import StateFormat
from raftlog.processing.stored_state.layout import PANES_AND_GROWTH_FORMAT
from raftlog.processing.windows.aggregate_change import AggregateChange
from raftlog.testing import ProcessDriver
from tests.processing.aggregates.aggregates_kit import (
    ALL,
    EVERY,
    Engine,
    check_with_duckdb,
    compare,
    random_rows,
    seeds,
    window_of,
)
from tests.processing.stateful_stage.state_kit import StateWorld

SHAPES = [(800, 100, 0), (1500, 100, 30), (33_000, 500, 0)]
MERGED = {name: each for name, each in EVERY.items() if name != "distinct"}
DAY = windows.hopping("24h", "1m", {"n": agg.count(), "sum": agg.sum("x")})


@pytest.fixture(autouse=True)
def panes_for_few_steps(monkeypatch):
    """Let short windows use panes, so that few records take them through all their states."""
    monkeypatch.setattr(windows, "STEPS_MIN", 8)


def integer_rows(rng, count):
    """Return records that are out of order, late or invalid, and whose sums are not rounded."""
    rows = []
    for key, value, at in random_rows(rng, count):
        x = rng.choice([None, *range(-20, 20)]) if rng.random() < 0.97 else "wrong"
        rows.append((key, value and json.dumps({"x": x}).encode(), at))
    return rows


def restarted(old, window, *, may_use_panes):
    """Return an engine that continues the committed state of another, perhaps with other aggregates."""
    if not may_use_panes:
        window = copy.copy(window)
        window.uses_panes = False
    engine = Engine(StateCall, window, 1 << 20, {"event_time": EventTime("300ms")})
    if old is not None:
        change = AggregateChange.of(old.call.operator.identity, window)
        for address, entry in old.part.store.entries.items():
            engine.part.store.load(address, change.converted(entry) if change else entry)
        engine.part.saved = old.part.saved
        engine.part.roll_back()
    return engine


def rounded(data):
    """Parse JSON without the last digits of its floats, which depend on the order of merging."""
    return json.loads(data, parse_float=lambda text: round(float(text), 9))


def visible(engine, records, rng):
    """Commit the records, and return all that a user can see of that."""
    written, rows = engine.commit(records, rng), {}
    table = StateFormat("g", True, None, None)
    table.check_identity(engine.call.operator.identity)
    table.apply(rows, engine.part.store.entries.items())
    state = {key: table.decode_value(key, row) for key, row in rows.items()}
    dead = sorted((each.key or b"", each.offset, each.timestamp_ms) for each, _ in written["dead"])
    outputs = sorted(written["outputs"], key=lambda each: (each.key or b"", each.timestamp_ms))
    outputs = [each if each.topic else replace(each, value=rounded(each.value)) for each in outputs]
    return outputs, dead, written["kinds"], {key: rounded(json.dumps(state[key])) for key in state}


@pytest.mark.parametrize("seed", seeds(1, 18))
def test_panes_equal_blocks_after_stored_blocks_and_across_changes_of_the_program(seed):
    rng, shape = random.Random(seed), SHAPES[seed % 3]
    left = [Record("in", 0, n, at, key, value) for n, (key, value, at) in enumerate(integer_rows(rng, 240))]
    rekey = rng.choice([None, lambda key, start, end: b"%s %d" % (key, 9 // (end % 7))])
    panes = blocks = None
    for number in range(6):
        if number == 0 or rng.random() < 0.4:
            named = dict(rng.sample(list((EVERY if number else MERGED).items()), rng.randint(1, 4)))
            window = window_of(shape, named, key=rekey, early=number > 1 and not rekey and rng.random() < 0.3)
        panes = restarted(panes, window, may_use_panes=number >= seed % 2)
        blocks = restarted(blocks, window, may_use_panes=False)
        for batch in (left[:3], left[3:40]):
            assert visible(panes, batch, rng) == visible(blocks, batch, rng)
        left = left[40:]
    assert visible(panes, [], rng) == visible(blocks, [], rng)
    assert not panes.part.store.entries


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
    engine, rng = restarted(None, DAY, may_use_panes=True), random.Random(1)
    engine.commit([Record("in", 0, n, n * 60_000 + 999, b"k", b'{"x":1}') for n in range(100)], rng)
    for offset, at, entries in ((100, 99 * 60_000 + 999, 1), (101, 60_000, 2)):
        state = engine.commit([Record("in", 0, offset, at, b"k", b'{"x":1}')], rng)["state"]
        assert len(state) == entries
        assert sum(map(len, state.values())) < 200


def test_the_record_that_overflows_a_sum_is_rejected_also_in_another_pane():
    driver = ProcessDriver(windows.hopping("10s", "1s", agg.sum("x")), event_time=EventTime("1m"))
    driver.send(b'{"x":1e308}', b"k", timestamp_ms=0)
    with pytest.raises(InvalidField, match="too large for a float"):
        driver.send(b'{"x":1e308}', b"k", timestamp_ms=5000)
    assert [json.loads(each.value)["value"] for each in driver.drain()] == [1e308] * 10


def test_a_string_that_would_not_fit_into_the_head_is_rejected():
    driver = ProcessDriver(windows.hopping("10s", "1s", agg.last("x")), event_time=EventTime(0))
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
        assert json.loads(world.records("g.state")[-1].value)["version"] == PANES_AND_GROWTH_FORMAT


@pytest.mark.parametrize(
    ("cause", "arguments", "options"),
    [
        ("a function", ["1m", lambda total, _: total + 1, 0], {}),
        ("agg.distinct", ["1m", agg.distinct("x")], {}),
        ("early results", ["1m", agg.count()], {"early": "batch"}),
        ("a time zone", ["1m", agg.count()], {"timezone": "Asia/Tokyo"}),
        ("not a multiple", ["61s", agg.count()], {}),
        (None, ["1m", agg.count()], {}),
        (None, ["2m", agg.distinct("x")], {}),
    ],
)
def test_a_slow_window_logs_the_cause_once(caplog, cause, arguments, options):
    driver = ProcessDriver(windows.hopping("2h", *arguments, **options), event_time=EventTime(0))
    for _ in range(2):
        driver.send(b'{"x":1}', b"k")
    assert [cause in each for each in caplog.messages] == ([True] if cause else [])
