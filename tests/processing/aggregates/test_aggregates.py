"""Tests for named aggregates: their results, their arguments, and what becomes of bad records."""

import io
import json
import pickle
from datetime import UTC, datetime

import pytest

from raftlog import EventTime, Record, agg, joins, regroup, windows
from raftlog.errors import ConfigError, InvalidField, InvalidRecord, ProcessingFailed, StateMismatch
from raftlog.processing.planning.arguments import describe_work
from raftlog.processing.planning.stages import plan_stages
from raftlog.processing.state_lookup import StateFormat, window_results
from raftlog.serde import string
from raftlog.testing import ProcessDriver
from tests.processing.aggregates.aggregates_kit import TIME, encoded, result, rows, values_of, world
from tests.processing.stateful_stage.state_kit import StateWorld

__all__ = ["world"]

ALL = {
    "records": agg.count(),
    **{name: getattr(agg, name)("x") for name in ("count", "sum", "mean", "min", "max", "first", "last")},
    "distinct": agg.distinct("x"),
    "median": agg.quantile("x", 0.5),
}
SUM = windows.tumbling("1s", agg.sum("x"))


@pytest.mark.parametrize("early", [False, True])
@pytest.mark.parametrize("shape", [("tumbling", "1s"), ("hopping", "2s", "1s"), ("session", "300ms")])
def test_all_aggregates_in_each_kind_of_window(shape, early):
    window = pickle.loads(pickle.dumps(getattr(windows, shape[0])(*shape[1:], ALL, early=early)))
    driver = ProcessDriver(window, ["a", "b"], event_time=pickle.loads(pickle.dumps(TIME)))
    # The last record connects two sessions.
    for topic, at, x in zip("ababab", (600, 600, 100, 100, 0, 350), (9, 4, 0, 4, None, 3), strict=True):
        latest = driver.send(encoded(at, x), b"k", topic=topic)
    numbers = 6, 5, 20, 4.0, 0, 9, 0, 4, 4, pytest.approx(4, rel=0.01)
    expected = [dict(zip(ALL, numbers, strict=True))] * (len(shape) - 1)
    assert values_of(latest) == (expected if early else [])
    assert [each["value"] for each in driver.state[b"k"]] == expected
    assert values_of(driver.drain()) == expected


def test_results_without_values():
    assert result(ALL, [None]) == dict.fromkeys(ALL) | {"records": 1, "count": 0, "distinct": 0}
    assert result(agg.sum("tip.cents", optional=True), [1]) is None


@pytest.mark.parametrize(
    ("aggregate", "values", "expected"),
    [
        (agg.sum("x"), [2**63 - 1, 2**64, 2], 2**63 + 2**64 + 1),
        (agg.sum("x"), [0.1] * 10, 0.9999999999999999),
        (agg.max("x"), [1.5, 2, 2.0], 2),
        (agg.first("x"), [False, "a"], False),
        (agg.last("x"), ['["agg.mean",1,0]'], '["agg.mean",1,0]'),
        (agg.distinct("x"), [1, "1", 1, "", 0], 3),
        (agg.quantile("x", 0.07), [0] * 7 + [5] * 93, 0.0),
        (agg.quantile("x", 0.5), [1.7976931348623157e308] * 3, 1.7976931348623157e308),
        (agg.quantile("x", 0.5), [-5e-324] * 3, -5e-324),
        (agg.quantile("x", 1), [1, 1000, 1001], 1001.0),
    ],
)
def test_exact_results(aggregate, values, expected):
    assert repr(result(aggregate, values)) == repr(expected)


@pytest.mark.parametrize("x", ["12", True, [1], 1e308, 10**400], ids=lambda x: type(x).__name__)
def test_a_bad_record_counts_in_no_aggregate(x):
    driver = ProcessDriver(windows.tumbling("1s", {"n": agg.count(), "mean": agg.mean("x")}), event_time=TIME)
    driver.send(encoded(1, 1e280), b"k")
    with pytest.raises(InvalidField):
        driver.send(encoded(2, x), b"k")
    assert values_of(driver.drain()) == [{"n": 1, "mean": 1e280}]


def test_counting_records_needs_no_json():
    driver = ProcessDriver(windows.tumbling("1s", agg.count()), event_time=EventTime(0))
    for value in (b"\xff", None):
        driver.send(value, b"k", timestamp_ms=1)
    assert values_of(driver.drain()) == [2]


def test_avro_values():
    fastavro = pytest.importorskip("fastavro")
    at = {"name": "at", "type": {"type": "long", "logicalType": "timestamp-micros"}}
    schema = {"type": "record", "name": "Order", "fields": [at, {"name": "x", "type": ["null", "long"]}]}
    driver = ProcessDriver(
        SUM,
        event_time=TIME,
        value_deserializer=lambda raw: fastavro.schemaless_reader(io.BytesIO(raw), schema),
    )
    for x in (3, None, 4):
        fastavro.schemaless_writer(
            data := io.BytesIO(), schema, {"at": datetime(2020, 1, 1, tzinfo=UTC), "x": x}
        )
        driver.send(data.getvalue(), b"k")
    assert driver.drain()[0].value == b'{"start":1577836800000,"end":1577836801000,"value":7}'


def test_a_tombstone_deletes_its_row_although_it_has_no_time_field():
    driver = ProcessDriver(joins.as_of(lambda sale, _: sale.value), ["sales", "prices"], event_time=TIME)
    driver.send(encoded(1, 0), b"k", topic="prices")
    driver.send(None, b"k", topic="prices", timestamp_ms=5)
    for at in (4, 6):
        driver.send(encoded(at, 0), b"k", topic="sales")
    assert [each.timestamp_ms for each in driver.drain()] == [4]


@pytest.mark.parametrize(
    ("make", "message"),
    [
        (lambda: windows.tumbling("1s", ALL, None), "initial can only"),
        (lambda: windows.tumbling("1s", ALL, serde=string), "serde can only"),
        (lambda: windows.session("1s", ALL, merge=max), "merge can only"),
        (lambda: windows.session("1s", max, 0), "requires merge"),
        (lambda: windows.tumbling("1s", agg.count), r"such as agg.count\(\)"),
        (lambda: windows.tumbling("1s", {}), "must be a dict such as"),
        (lambda: windows.tumbling("1s", {"n": agg.count}), "must be a dict such as"),
        (lambda: ProcessDriver(SUM, event_time=EventTime(0, "x.at")), "cannot both"),
        (lambda: agg.count("*"), r"agg.count\(\)"),
        (lambda: agg.sum(None), "name of a field"),
        (lambda: agg.quantile("x", 99), "from 0 to 1"),
        (lambda: EventTime(0, ""), "timestamp must be"),
    ],
)
def test_invalid_arguments(make, message):
    with pytest.raises(ConfigError, match=message):
        make()


def test_the_stored_identity():
    window = windows.session("1s", {"p": agg.quantile("`a`.`b.c`", 1, optional=True), "n": agg.count()})
    assert (
        window.identity
        == 'the aggregates {"n": count(), "p": quantile("a.`b.c`", 1.0)} of session(gap=1000ms)'
    )


def test_large_batches_are_only_a_default():
    for given, count in (({}, 20_000), ({"batch_records": 7}, 7)):
        work = pickle.loads(
            pickle.dumps(describe_work("in", "out", "g", SUM, None, {"event_time": TIME, **given}))
        )
        assert (work.config.batch_records, "batch_records" in work.config.model_fields_set) == (
            count,
            bool(given),
        )


def test_state_shows_results_and_belongs_to_its_window(world):
    world.write(rows([1, 2]))
    world.process(windows.tumbling("1s", {"n": agg.count(), "mean": agg.mean("x")}), event_time=TIME)
    expected, stored = [{"start": 0, "end": 1000, "value": {"n": 2, "mean": 1.5}}], world.records("g.state")
    adds = {"key": "k", "start": 0, "end": 1000, "adds": {"count()": 2, 'mean("x")': 1.5}}
    assert [json.loads(shown) for shown in map(window_results, stored) if shown] == [[adds]]
    assert window_results(Record("g.state", 0, 0, 0, stored[-2].key, b'9 0,1;[["agg.mean",1,0]]')) is None
    (builder := StateFormat("g", True, None, None).new_builder()).apply(stored)
    # Copies of a table share their rows, but not their formats.
    assert StateFormat("g", True, None, None).decode_value(b"k", builder.rows[b"k"]) == expected

    world.write(rows([6]))
    with pytest.raises(StateMismatch, match=r"size=1000ms.*size=2000ms.*writes their results again"):
        world.process(windows.tumbling("2s", {"n": agg.count(), "mean": agg.mean("x")}), event_time=TIME)
    reordered = windows.tumbling("1s", {"mean": agg.mean("x", optional=True), "n": agg.count()})
    world.process(reordered, "drain", event_time=TIME)
    assert values_of(world.records()) == [{"n": 3, "mean": 3}]


@pytest.mark.quick_cases("settings2")
@pytest.mark.parametrize("settings", [{}, {"value_deserializer": json.loads}, {"retries": 3}])
def test_bad_records_are_not_retried(world, settings):
    world.write([*rows(["1", 1]), (b"k", b"{}", 0), *rows([1, True, 1])])
    began = world.loop.time()
    stats = world.process(
        SUM, "drain", event_time=TIME, retry_delay=30, dead_letter_on=InvalidRecord, **settings
    )
    assert world.loop.time() - began < 5
    assert (stats.records_in, stats.succeeded, stats.dead_letters, stats.retries) == (6, 3, 3, 0)
    assert values_of(world.records()) == [3]


@pytest.mark.quick_cases("y-at-2")
@pytest.mark.parametrize("count", [2, pytest.param(300, marks=pytest.mark.slow)])
@pytest.mark.parametrize(("field", "time"), [("y", "at"), ("x", "y")])
def test_a_misspelt_field_ends_a_run_and_can_be_corrected(world, count, field, time):
    world.write(rows([1] * count))
    with pytest.raises(ProcessingFailed, match=r"offset 0.*'y' is missing: the value has 'at', 'x'"):
        world.process(windows.tumbling("1s", agg.sum(field)), "drain", event_time=EventTime(0, time))
    world.process(SUM, "drain", event_time=TIME)
    assert values_of(world.records()) == [count]


@pytest.mark.slow
@pytest.mark.parametrize(("good", "bad"), [(0, 1), (0, 50), (5, 50)], ids=["quiet", "misspelt", "renamed"])
@pytest.mark.parametrize("value", [b'{"at":1,"y":1}', b'{"y":1,"x":1}'], ids=["aggregate", "time"])
def test_a_worker_waits_at_a_missing_field_until_the_program_skips_it(world, caplog, good, bad, value):
    world.write(rows([1] * good) + [(b"k", value, 0)] * bad)
    world.start(SUM, event_time=TIME)
    world.loop.run_for(70.0)
    assert "the worker is waiting" in caplog.text
    assert "is missing: the value has" in caplog.text
    assert "pass dead_letter_on=raftlog.errors.InvalidRecord" in caplog.text
    world.write([*rows([1]), (b"k", encoded(5000, 0), 0)])
    world.loop.run_for(70.0)
    assert "dead letter:" not in caplog.text
    assert world.records() == []

    world.loop.kill("worker")
    world.process(SUM, event_time=TIME, dead_letter_on=InvalidRecord)
    assert (values_of(world.records()), len(world.records("in.dead"))) == ([good + 1], bad)


@pytest.mark.slow
def test_a_worker_names_the_source_whose_records_lack_the_field(world, caplog):
    world.ask(lambda log: log.create_topic("other"))
    world.write([(b"k", b'{"at":0,"y":1}', 0)] * 20, "other")
    world.write(rows([1] * 20))
    world.start(SUM, names=(["in", "other"], "out", "g"), event_time=TIME)
    world.loop.run_for(30.0)
    assert "the call for other[0] offset 0 has failed" in caplog.text
    assert "dead letter:" not in caplog.text


@pytest.mark.quick_cases("function")
@pytest.mark.parametrize(
    "window", [SUM, windows.tumbling("1s", lambda n, _: n + 1, 0)], ids=["named", "function"]
)
def test_results_that_are_sent_in_batches_keep_their_order_and_timestamps(world, window):
    opened = [
        (b"%02d" % key, at)
        for at, keys in ((999, 2), (1999, 40), (2999, 2), (3999, 40))
        for key in range(keys)
    ]
    world.write((key, encoded(at, 1), 0) for key, at in [*opened, (b"late", 0), (b"last", 9999)])
    stats = world.process(window, event_time=TIME)
    assert [(each.key, each.timestamp_ms) for each in world.records()] == opened
    assert (stats.records_in, stats.succeeded, stats.late) == (86, 85, 1)
    assert (stats.records_out, stats.timers_fired) == (84, 84)


@pytest.mark.slow
def test_a_window_that_the_sink_rejects_keeps_its_results_for_a_retry(world):
    long = "x" * 5000
    world.ask(lambda log: log.alter_topic("out", {"max_message_bytes": 4096}))
    world.write((b"%d" % key, encoded(1, x), 0) for key, x in enumerate(["a", long, "b", "c"]))
    world.write([(b"0", encoded(5000, "d"), 0)])
    world.process(
        window := windows.tumbling("1s", agg.last("x")), event_time=TIME, dead_letter_on=InvalidRecord
    )
    assert [json.loads(each) for each in world.values("in.dead")] == [[[0, 1000, long]]]
    world.ask(lambda log: log.alter_topic("out", {"max_message_bytes": 8192}))
    (letter,) = world.ask(lambda log: log.dead_letters("in"))
    world.ask(lambda log: log.retry_dead_letters("in", [letter.id]))
    world.process(window, event_time=TIME, dead_letter_on=InvalidRecord)
    assert values_of(world.records()) == ["a", "b", "c", long]


@pytest.mark.slow
def test_regrouped_records_keep_the_time_from_their_field():
    with StateWorld(partitions=2) as world:
        world.write((b"%d" % at, encoded(at, 1 + at % 2), 0) for at in range(0, 2000, 25))
        world.process(SUM, "drain", (regroup("in", "x"), "out", "g"), event_time=TIME)
        assert sorted(world.windows()) == [
            (b"%d" % x, at, at + 1000, 20 * x) for x in (1, 2) for at in (0, 1000)
        ]


def test_a_timestamp_function_must_not_return_seconds():
    driver = ProcessDriver(SUM, event_time=EventTime(0, lambda record: record.json()["x"]))
    for at in (5, 1_600_000_000_000):
        driver.send(encoded(0, at), b"k")
    with pytest.raises(InvalidField, match=r"1600000000 seems to be in seconds.*multiply it by 1000"):
        driver.send(encoded(0, 1_600_000_000), b"k")


@pytest.mark.slow
def test_a_later_run_without_any_valid_record_consumes_nothing(world):
    world.write(rows([1]))
    world.process(SUM, event_time=TIME)
    world.write(rows(["bad"] * 8))
    with pytest.raises(ProcessingFailed, match="offset 1, because all calls have failed"):
        world.process(SUM, event_time=TIME)
    assert world.process(SUM, event_time=TIME, dead_letter_on=InvalidRecord).dead_letters == 8


@pytest.mark.slow
def test_a_table_that_lacks_the_time_field_does_not_become_dead_letters(world):
    world.ask(lambda log: log.create_topic("prices"))
    world.write([(b"k", b'{"since":0}', 1)], "prices")
    world.write(rows([1, 2, 3]))
    with pytest.raises(ProcessingFailed, match=r"prices\[0\] offset 0.*'at' is missing"):
        world.process(joins.as_of(lambda *_: b""), "drain", (["in", "prices"], "out", "g"), event_time=TIME)


def test_early_results_cannot_be_aggregated_again():
    early = regroup("in", windows.tumbling("1s", agg.count(), early=True))
    for source in (early, regroup(early, "start")):
        with pytest.raises(ConfigError, match="early=True"):
            plan_stages(source, "out", "g", SUM, None, {"event_time": TIME})
    plan_stages(regroup(early, lambda record: None), "out", "g", SUM, None, {"event_time": TIME})
