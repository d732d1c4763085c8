"""Helpers that run windows with named aggregates, and compare their results with DuckDB's."""

import inspect
import json
import random
from collections import Counter

import duckdb
import msgspec
import pytest
from msgspec.structs import replace

from raftlog import EventTime, Record, agg, windows
from raftlog.processing.aggregates.aggregates import BUILT_IN
from raftlog.processing.calling.call_watch import CallWatch
from raftlog.processing.calling.output import Converter
from raftlog.processing.engine.call import StateCall
from raftlog.processing.engine.skipped_calls import SkippedCalls
from raftlog.processing.engine.step import Step
from raftlog.processing.event_time.partition import PartitionState
from raftlog.processing.item import Item, OutputRun
from raftlog.processing.planning.arguments import describe_work
from raftlog.processing.state_lookup import StateFormat
from raftlog.processing.stored_state.layout import BLOCKS_FORMAT
from raftlog.testing import ProcessDriver
from tests.processing.stateful_stage.state_kit import StateWorld

TIME = EventTime("1s", "at")


@pytest.fixture
def world():
    with StateWorld() as world:
        yield world


def encoded(at, x):
    return json.dumps({"at": at, "x": x}).encode()


def rows(values):
    return [(b"k", encoded(1, x), 0) for x in values]


def values_of(records):
    return [json.loads(each.value)["value"] for each in records]


def result(aggregates, values):
    driver = ProcessDriver(windows.tumbling("1s", aggregates), event_time=TIME)
    for x in values:
        driver.send(encoded(1, x), b"k")
    return values_of(driver.drain())[0]


# -- an example of every aggregate ---------------------------------------------------------------------------


def example_of(name):
    """Return an aggregate of the field ``x``, with 0.5 for any further argument that it requires."""
    function = getattr(agg, name)
    _, *others = inspect.signature(function).parameters.values()
    return function("x", *[0.5 for each in others if each.default is each.empty])


EVERY = {name: example_of(name) for name in BUILT_IN}


# -- random rows, without a cluster --------------------------------------------------------------------------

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


def without_shortcuts(*arguments, **keywords):
    call = StateCall(*arguments, **keywords)
    call.consumes_runs = call.fires_runs = False
    return call


class Skipping:
    """Makes a dead letter of every record whose call fails."""

    def __init__(self):
        self.skipped = SkippedCalls()

    @staticmethod
    def skip_at_once(item, error):
        item.is_dead, item.reason = True, (repr(error), "")
        return True

    @staticmethod
    def may_continue_after(_dead_letter, *, has_progressed):
        return True


class LongRuns(random.Random):
    def choice(self, options):
        return max(options)


class AnySink:
    @staticmethod
    def sink_accepts(_value, _key):
        return True


class Engine:
    """One partition, in which every failed call becomes a dead letter."""

    def __init__(self, make_call, window, bytes_max, settings, sources="in"):
        work = describe_work(sources, "out", "g", window, None, settings)
        self.call = make_call(work, window, Converter(work, None), lambda outputs: outputs, AnySink)
        self.call.update_limits(2 * 10**12, bytes_max)
        self.call.output_bytes_max = 1 << 20
        self.part, self.failures = PartitionState.empty(0, work, window), Skipping()
        self.shortcuts = Counter()

    def process(self, records, rng):
        """Process the records, or drain if there are none. Return the items."""
        part, items = self.part, []
        for source in part.inputs:
            source.receive([each for each in records if each.topic == source.place.topic], 0)
        if not records:
            part.drain()
        while part.has_work():
            step = Step(self.call, self.failures, [part])
            while not step.is_complete:
                step.run(CallWatch(0.0), permits := rng.choice([3, 10**6, 10**6]))
                assert step.successes <= permits
                if step.failure is not None:
                    self.failures.skip_at_once(failed := Item(step.current.record), step.failure.error)
                    self.failures.skipped.add(failed)
            items += step.items[part]
        return items

    def commit(self, records, rng):
        """Return everything that a transaction for these records would write or count."""
        if rng.random() < 0.2:
            self.process(records, rng)
            self.part.roll_back()
            self.failures.skipped.note_rollback()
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
        self.failures.skipped.note_committed(items)
        return written

    def lookup(self):
        """Return what ``log.state`` would show."""
        window = self.call.operator
        table = StateFormat("g", True, window._serde, None)
        entries = [*self.part.store.entries.items(), (b"p", msgspec.json.encode(self.part.progress()))]
        (builder := table.new_builder()).apply([Record("g.state", 0, 0, 0, *entry) for entry in entries])
        return {key: table.decode_value(key, row) for key, row in builder.rows.items()}

    def visible(self, written):
        """Return what a user can see of a commit. Blocks and chunks depend on the runs that have made
        them.
        """
        operator = self.call.operator
        if operator.newest_format < BLOCKS_FORMAT:
            return written
        seen = {"dead": written["dead"], "progress": replace(written["progress"], has_timers=False)}
        # Late records go to another topic, so their order among the results means nothing.
        seen["outputs"] = sorted(written["outputs"], key=lambda each: each.topic or "")
        seen["records"] = written["kinds"]["record"], written["kinds"]["late"]
        if not operator.is_join:
            # The keys of one window close in any order.
            seen["outputs"].sort(key=lambda each: (each.topic or "", b"" if each.topic else each.key or b""))
            seen["state"] = self.lookup()
        return seen


def compare(rng, window, rows, bytes_max=1 << 20, sources=("in",), **settings):
    """Check that both paths show the same after each batch. Return the results and the shortcuts taken."""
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
        assert fast.visible(written) == plain.visible(plain.commit(batch, rng))
        outputs += written["outputs"]
    assert not plain.shortcuts
    return [each for each in outputs if each.topic is None], set(fast.shortcuts)
