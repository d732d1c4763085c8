"""Compares the shortcuts of windows with the ordinary path, and named aggregates with DuckDB.

The data is out of order and has bad values. The first tests drive the engine directly, and compare its state
after every batch. The last one runs workers that crash and rebalance.
"""

import json
import random
from collections import Counter

import duckdb
import pytest

from raftlog import EventTime, Record, agg, serde, windows
from raftlog.processing.calling.call_watch import CallWatch
from raftlog.processing.calling.output import Converter
from raftlog.processing.engine.call import StateCall
from raftlog.processing.engine.step import Step
from raftlog.processing.engine.verdicts import Verdicts
from raftlog.processing.event_time.partition import PartitionState
from raftlog.processing.item import Item, OutputRun
from raftlog.processing.pipelines.arguments import describe_work
from tests.processing.stateful.test_state import StateWorld

START_MS = 1_600_000_000_000
AGGREGATES = {
    "records": (agg.count(), "count(*)"),
    "tips": (agg.count("order.tip", optional=True), "count(tip)"),
    "cents": (agg.sum("order.cents"), "sum(cents)"),
    "sum": (agg.sum("x"), "sum(x)"),
    "mean": (agg.mean("x"), "avg(x)"),
    "min": (agg.min("x"), "min(x)"),
    "max": (agg.max("order.cents"), "max(cents)"),
    "first": (agg.first("user"), "first(who ORDER BY t, n) FILTER (who IS NOT NULL)"),
    "last": (agg.last("x"), "last(x ORDER BY t, n) FILTER (x IS NOT NULL)"),
    "users": (agg.distinct("user"), "count(DISTINCT who)"),
    "p75": (agg.quantile("x", 0.75), "quantile_disc(x, 0.75)"),
}
ALL = {name: aggregate for name, (aggregate, _) in AGGREGATES.items()}
TOLERANCES = {"sum": 1e-9, "mean": 1e-9, "p75": 0.01}
SHAPES = [(1000, 1000, 0), (1000, 250, 0), (700, 300, 50), (100, 100, 30)]
"""The size, the step and the offset of windows, in milliseconds."""
SQL = """
WITH input AS (
    SELECT unnest(from_json($rows, '[{"p":"INT","n":"INT","k":"TEXT","v":"TEXT"}]'), recursive := true)),
parsed AS (SELECT p, n, k, CASE WHEN json_valid(v) THEN v END::JSON AS v FROM input WHERE k IS NOT NULL),
timed AS (
    SELECT p, n, k, try_cast(v->>'at' AS BIGINT) AS t, try_cast(v->>'x' AS DOUBLE) AS x, v->>'user' AS who,
        try_cast(v->>'$.order.cents' AS HUGEINT) AS cents, v->>'$.order.tip' AS tip,
        json_type(v, '$.x') IN ('BIGINT', 'UBIGINT', 'DOUBLE', 'NULL')
            AND json_type(v, '$.order.cents') IN ('BIGINT', 'UBIGINT', 'NULL')
            AND json_type(v, '$.user') IN ('VARCHAR', 'NULL') AS is_good
    FROM parsed WHERE t BETWEEN 1e11 AND 2e12),
marked AS (SELECT *, max(t) OVER (PARTITION BY p ORDER BY n) - $lateness AS watermark FROM timed),
hopped AS (SELECT *, unnest(range(t - (t - $shift) % $step, t - $size, -$step::BIGINT)) AS start FROM marked)
SELECT k, start, {} FROM hopped WHERE is_good AND start + $size > watermark GROUP BY k, start
""".replace("{}", ", ".join(sql for _, sql in AGGREGATES.values()))


def seeds(quick, count):
    return [pytest.param(seed, marks=() if seed < quick else pytest.mark.slow) for seed in range(count)]


def random_rows(rng, count, prefix=b"", *, is_extreme=False, start_ms=START_MS, unit_ms=1):
    """Return keys, values and timestamps. Extreme values are those that DuckDB cannot represent."""
    rows, now, keys, bad_share = [], 0, rng.choice([1, 4, 40]), rng.choice([0.01, 0.1])
    for number in range(count):
        now += rng.randrange(3000) if rng.random() < 0.01 else rng.choice([0, 1, 10, 25])
        at = start_ms + unit_ms * (now - (rng.randrange(2000) if rng.random() < 0.2 else 0))
        x = rng.choice([None, 0, -0.0, 1, 1.0, rng.randrange(-50, 50), rng.uniform(-9, 99), rng.random()])
        order = {"cents": rng.choice([None, 2**63 - 1, rng.randrange(1000)])} | rng.choice(
            [{}, {"tip": True}]
        )
        fields = {"at": at, "x": x, "order": order, "user": rng.choice([None, "", "é;]", f"u{number % 9}"])}
        if is_extreme and rng.random() < 0.1:
            long = {"user": "u" * rng.randrange(9000)}
            fields |= rng.choice(
                [{"x": 1e308}, {"x": -1e308}, {"x": 10**310}, {"at": at + 0.5}, {"user": 7}, long]
            )
        key, value = prefix + b"%d" % rng.randrange(keys), json.dumps(fields).encode()
        if rng.random() < bad_share:
            wrong = [{"x": "1"}, {"x": True}, {"order": None}, {"order": 3}, {"user": 1.5}]
            wrong += ({"at": each} for each in (None, -1, at // 1000, at * 5, "2020-09-13T12:00:00"))
            malformed = [None, b"", b"[]", value[:-1], value.replace(b'"x"', b'"y"')]
            if is_extreme:
                malformed += b'{"other":"\xff",' + value[1:], b'{"x":"twice",' + value[1:]
            value = rng.choice([*malformed, *(json.dumps(fields | each).encode() for each in wrong)])
        rows.append((None if rng.random() < 0.005 else key, value, at))
    return rows


def window_of(shape, *arguments, **options):
    size, step, offset = (f"{each}ms" for each in shape)
    return windows.hopping(size, step, *arguments, offset=offset, **options)


def check_with_duckdb(outputs, partitions, shape, lateness):
    rows = [
        {"p": p, "n": n, "k": key and key.decode(), "v": (value or b"").decode()}
        for p, some in enumerate(partitions)
        for n, (key, value, _) in enumerate(some)
    ]
    given = dict(zip(("size", "step", "shift"), shape, strict=True), rows=json.dumps(rows), lateness=lateness)
    expected = {(key.encode(), start): rest for key, start, *rest in duckdb.execute(SQL, given).fetchall()}
    found = [(each.key, json.loads(each.value)) for each in outputs]
    assert expected
    assert sorted((key, each["start"]) for key, each in found) == sorted(expected)
    for key, each in found:
        for name, value in zip(ALL, expected[key, each["start"]], strict=True):
            if name in TOLERANCES and value is not None:
                value = pytest.approx(value, rel=TOLERANCES[name])
            assert each["value"][name] == value, (name, key, each)


def without_shortcuts(*arguments):
    call = StateCall(*arguments)
    call.consumes_runs = call.fires_runs = False
    return call


class Engine:
    """One partition, in which every failed call becomes a dead letter."""

    def __init__(self, make_call, window, bytes_max, settings, sources="in"):
        work = describe_work(sources, "out", "g", window, None, settings)
        self.call = make_call(work, window, Converter(work, None), lambda outputs: outputs, lambda *_: True)
        self.call.update_limits(2 * 10**12, bytes_max)
        self.call.output_bytes_max = 1 << 20
        self.part, self.verdicts = PartitionState.empty(0, work, window), Verdicts()
        self.part.version = window.newest_format
        self.shortcuts = Counter()

    @staticmethod
    def reject(item, error):
        item.is_dead, item.reason = True, (repr(error), "")

    def process(self, records, rng):
        """Process the records, or drain if there are none. Return the items."""
        part, items = self.part, []
        for source in part.inputs:
            source.receive([each for each in records if each.topic == source.place.topic], 0)
        if not records:
            part.drain()
        while part.has_work():
            step = Step(self.call, self.verdicts, [part], self.reject)
            while not step.is_complete:
                step.run(CallWatch(0.0), permits := rng.choice([3, 10**6, 10**6]))
                assert step.successes <= permits
                if step.failure is not None:
                    self.reject(failed := Item(step.current.record), step.failure.error)
                    self.verdicts.add_provisional(part, failed)
            items += step.items[part]
        return items

    def commit(self, records, rng):
        """Return everything that a transaction for these records would write or count."""
        if rng.random() < 0.2:
            self.process(records, rng)
            self.part.roll_back()
            self.verdicts.note_rollback()
        items, store = self.process(records, rng), self.part.store
        self.shortcuts.update(
            item.kind for item in items if item.size > 1 or item.value or type(item.outputs) is OutputRun
        )
        written = {
            "outputs": [each for item in items for each in item.all_outputs()],
            "dead": [(item.record, item.reason) for item in items if item.is_dead],
            "kinds": Counter(item.kind for item in items for _ in range(item.size)),
            "state": {
                at: store.entries.get(at) for at, old in store.undo.items() if store.entries.get(at) != old
            },
            "progress": self.part.progress(),
        }
        self.part.note_committed(written["progress"])
        self.verdicts.note_committed(items)
        return written


def compare(rng, window, rows, bytes_max=1 << 20, sources=("in",), **settings):
    """Check that both paths commit the same after each batch. Return the results and the shortcuts taken."""
    settings |= rng.choice([{}, {"batch_records": 37}])
    fast, plain = (
        Engine(each, window, bytes_max, settings, sources) for each in (StateCall, without_shortcuts)
    )
    topics = random.Random(1).choices(sources, k=len(rows))
    left = [Record(topics[n], 0, 2 * n, at, key, value) for n, (key, value, at) in enumerate(rows)]
    outputs = []
    while not fast.part.is_drained:
        count = rng.choice([1, 10, 300])
        batch, left = left[:count], left[count:]
        written = fast.commit(batch, rng)
        assert written == plain.commit(batch, rng)
        outputs += written["outputs"]
    assert not plain.shortcuts
    return [each for each in outputs if each.topic is None], set(fast.shortcuts)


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
        world.start(window, name, event_time=time, on_step=crash, **settings)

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
        world.process(window, event_time=time)
        state = {each.key: each.value for each in world.records("g.state") if each.key != b"p"}
        world.process(window, "drain", event_time=time)
        return {key: value for key, value in state.items() if value}, *map(
            world.records, ("out", "g.late", "in.dead")
        )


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
    monkeypatch.setattr("raftlog.processing.stateful.source.StateCall", without_shortcuts)
    plain_state, *plain = run_with_crashes(*arguments)
    assert fast_state == plain_state != {}
    for ours, theirs in zip(fast, plain, strict=True):
        assert comparable(ours) == comparable(theirs) != []
    check_with_duckdb(fast[0], partitions, shape, 300)
