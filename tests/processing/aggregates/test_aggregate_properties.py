"""Compares the shortcuts of windows with the ordinary path, and named aggregates with DuckDB.

The data is out of order and has bad values. The first tests drive the engine directly, and compare what a
user sees after every batch. The last one runs workers that crash and rebalance.
"""

import json
import random

import pytest

from raftlog import EventTime, agg, serde, windows
from raftlog.errors import InvalidRecord
from raftlog.processing.state_lookup import StateFormat
from tests.processing.aggregates.aggregates_kit import (
    ALL,
    SHAPES,
    check_with_duckdb,
    compare,
    random_rows,
    seeds,
    window_of,
    without_shortcuts,
)
from tests.processing.stateful_stage.state_kit import StateWorld


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds(2, 24))
def test_both_paths_agree_with_duckdb(seed):
    rng, shape = random.Random(seed), SHAPES[seed % len(SHAPES)]
    rows, lateness = random_rows(rng, 500), rng.choice([0, 300, 5000])
    outputs, shortcuts = compare(
        rng, window_of(shape, ALL), rows, event_time=EventTime(f"{lateness}ms", "at")
    )
    assert shortcuts == {"record", "timer"}
    check_with_duckdb(outputs, [rows], shape, lateness)


@pytest.mark.parametrize("seed", seeds(4, 60))
def test_both_paths_agree_on_outliers_and_fast_clocks(seed):
    rng = random.Random(seed)
    if seed % 2:  # the times pass the engine's clock
        rows, shape = random_rows(rng, 300, start_ms=2 * 10**12 - 2000), rng.choice(SHAPES)
    else:
        rows, shape = random_rows(rng, 300, unit_ms=10**5), [each * 10**5 for each in rng.choice(SHAPES)]
        rows = [(key, value, at + 10**9 * (rng.random() < 0.02)) for key, value, at in rows]
    window = window_of(shape, *rng.choice([[ALL["sum"]], [ALL["sum"]], [lambda n, _: n + 1, 0]]))
    compare(rng, window, rows, event_time=EventTime(rng.choice([0, "300ms"]), rng.choice([None, "at"])))


@pytest.mark.quick_cases(4, 5)
@pytest.mark.parametrize("seed", seeds(6, 96))
def test_both_paths_agree_on_overflows_and_size_limits(seed):
    rng = random.Random(seed)
    choices = [
        agg.last("user"),
        ALL["sum"],
        ALL["mean"],
        ALL["p75"],
        ALL["users"],
        agg.max("at"),
        agg.max("x"),
    ]
    aggregates = [*choices, dict(rng.sample(list(ALL.items()), 3))][seed % 8]
    compare(
        rng,
        window_of(rng.choice(SHAPES), aggregates),
        random_rows(rng, 400, is_extreme=True),
        rng.choice([6000, 6000, 1 << 20]),
        event_time=EventTime(rng.choice([0, "300ms", "upstream"]), rng.choice(["at", None])),
        value_deserializer=rng.choice([None, serde.json]),
    )


@pytest.mark.parametrize("minutes", [(60, 60), (90, 90), (150, 30)], ids=str)
@pytest.mark.parametrize("start_ms", [1_711_836_000_000, 1_729_980_000_000], ids=["spring", "autumn"])
def test_both_paths_agree_when_the_clocks_change(start_ms, minutes):
    rng = random.Random(1)
    window = windows.hopping(*(f"{each}m" for each in minutes), ALL["mean"], timezone="Europe/Berlin")
    compare(rng, window, random_rows(rng, 200, start_ms=start_ms, unit_ms=10_000), event_time=EventTime("1h"))


@pytest.mark.slow_cases(1, 3)
@pytest.mark.parametrize("seed", seeds(5, 60))
def test_windows_with_a_function_close_in_the_same_way(seed):
    def rekey(key, start, end):
        return None if start % 7 == 0 else b"%d" % (100 // (end % 11))  # this fails for some windows

    rng = random.Random(seed)
    add, initial, options = [
        (lambda total, record: total + json.loads(record.value)["x"], 0, {}),
        (lambda _, record: ("agg.mean", json.loads(record.value), "%s"), None, {}),
        (lambda seen, record: seen | {len(record.value)}, set(), {}),
        (lambda _, record: {1: b"typed"} if record.offset % 3 else [1e22], None, {}),
        (lambda text, record: text + ";", "[", {"serde": serde.string}),
    ][seed % 5]
    options |= {"early": rng.random() < 0.3, "key": rng.choice([None, None, rekey])}
    if seed % 3 == 2:
        window = windows.session("100ms", add, initial, lambda _, later: later, **options)
    else:
        window = window_of(rng.choice(SHAPES), add, initial, **options)
    _, shortcuts = compare(rng, window, random_rows(rng, 300), event_time=EventTime("300ms"))
    assert options["key"] or shortcuts == {"timer"}


def run_with_crashes(rng, partitions, window, time):
    """Return the state before the drain, the results, the late records and the dead letters."""
    crashes = []

    def start(name):
        def crash(step):
            if step == fatal_step and name in alive and rng.random() < 0.4:
                alive.remove(name)
                crashes.append(step)
                world.loop.call_later(rng.random() / 500, world.loop.kill, name)

        fatal_step = rng.choice(["polled", "transformed", "sent", "committed"])
        alive.append(name)
        settings = {"transaction_timeout_ms": 2000, "consumer": {"session_timeout_ms": 3000}}
        settings |= rng.choice([{}, {"batch_records": 20}])
        world.start(window, name, event_time=time, dead_letter_on=InvalidRecord, on_step=crash, **settings)

    with StateWorld(len(partitions)) as world:
        alive = []
        for first in range(0, len(partitions[0]), 50):
            start(f"worker-{first}")
            for index, rows in enumerate(partitions):
                world.write(rows[first : first + 50], partition=index)
            world.loop.run_for(rng.uniform(0.5, 4.0))
        assert crashes
        assert world.records(), "the workers that crash have done some of the work"
        while alive:
            world.loop.kill(alive.pop())
        world.loop.run_for(5.0)
        world.process(window, event_time=time, dead_letter_on=InvalidRecord)
        table = StateFormat("g", True, None, None)
        (builder := table.new_builder()).apply(world.records("g.state"))
        state = {key: table.decode_value(key, row) for key, row in builder.rows.items()}
        world.process(window, "drain", event_time=time, dead_letter_on=InvalidRecord)
        return state, *map(world.records, ("out", "g.late", "in.dead"))


def comparable(records):
    """Return the records of each key in order, without the headers that depend on timing."""
    kept = ("late.", "dead.offset", "dead.partition", "dead.error")
    rows = [
        (each.key, each.value, each.timestamp_ms, [pair for pair in each.headers if pair[0].startswith(kept)])
        for each in records
    ]
    return sorted(rows, key=lambda row: (row[0] or b"", row[3]))


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(8))
def test_workers_that_crash_and_rebalance(seed, monkeypatch):
    rng, shape = random.Random(seed), SHAPES[seed % len(SHAPES)]
    partitions = [random_rows(rng, 399, b"%d-" % index) for index in range(3)]
    for index, rows in enumerate(partitions):  # a bad record needs a later one that is valid
        at = max(each[2] for each in rows)
        rows.append((b"%d-0" % index, b'{"at":%d,"x":1,"order":{"cents":1},"user":"u"}' % at, at))
    arguments = rng, partitions, window_of(shape, ALL), EventTime("300ms", "at")
    fast_state, *fast = run_with_crashes(*arguments)
    monkeypatch.setattr("raftlog.processing.stateful_stage.source.StateCall", without_shortcuts)
    plain_state, *plain = run_with_crashes(*arguments)
    assert fast_state == plain_state != {}
    for ours, theirs in zip(fast, plain, strict=True):
        assert comparable(ours) == comparable(theirs) != []
    check_with_duckdb(fast[0], partitions, shape, 300)
