"""Reports of late records say how many there were, and name the least lateness that counts them."""

import json

import pytest

from raftlog import EventTime, State, agg, joins, regroup, serde, windows
from raftlog.errors import InvalidRecord, ProcessingFailed
from raftlog.testing import ProcessDriver
from tests.processing.event_time.event_time_kit import at
from tests.processing.stateful_stage.state_kit import COUNT, StateWorld


@pytest.fixture
def world():
    with StateWorld() as world:
        yield world


def add_one(count, _record):
    return count + 1


def late_in(function, lateness_ms, times, **settings):
    driver = ProcessDriver(function, event_time=EventTime(f"{lateness_ms}ms"), **settings)
    for each in times:
        for topic in settings.get("source", ["in"]):
            driver.send(b"{}", b"k", topic=topic, timestamp_ms=each)
    return driver._last_stage.part.saved.late or None


@pytest.mark.parametrize(
    ("function", "settings"),
    [
        (windows.tumbling("10s", agg.count(), offset="3s"), {}),
        (windows.tumbling("10s", add_one, 0), {}),
        (windows.hopping("25s", "10s", agg.count(), offset="1s"), {}),
        (windows.hopping("5m", "10s", agg.count()), {}),
        (windows.hopping("5m", "10s", add_one, 0), {}),
        (windows.hopping("5m", "30s", agg.count(), timezone="Asia/Kolkata"), {}),
        (windows.session("5s", agg.count()), {}),
        (joins.interval(lambda left, right: None, before="1s", after="1s"), {"source": ["a", "b"]}),
        (lambda record, state: None, {"state": State()}),
        (lambda record: None, {}),
    ],
)
def test_the_named_lateness_is_the_least_that_counts_every_record(function, settings):
    times = [1_000_000, 951_234, 1_010_000, 940_777, 1_009_999]
    late = late_in(function, 2000, times, **settings)
    assert late.count + late.partly == 2 * len(settings.get("source", "."))
    assert late.lateness_ms == 2000 + late.by_ms
    assert late_in(function, late.lateness_ms, times, **settings) is None
    assert late_in(function, late.lateness_ms - 1, times, **settings).by_ms == 1


@pytest.mark.quick_cases("aggregate0")
@pytest.mark.parametrize("aggregate", [(agg.count(),), (agg.distinct("x"),), (add_one, 0)])
def test_a_record_that_misses_some_hopping_windows_is_counted_and_warned_of(world, caplog, aggregate):
    world.write((b"k", b'{"x":1}', each) for each in (9000, 20_000, 15_500, 15_600, 19_999, 20_500, 0))
    stats = world.process(windows.hopping("10s", "1s", *aggregate), event_time=EventTime("1s"))
    assert (stats.late, len(world.records("g.late"))) == (1, 1)
    assert json.loads(world.records("g.state")[-1].value)["late"][:2] == [1, 2]
    assert "2 records have missed some of their hopping windows" in caplog.text


def test_the_advice_behind_a_regroup_has_the_pipelines_lateness_and_mentions_idle(world, caplog):
    for times in ([60_000], [500]):
        world.write(at(*times))
        world.process(COUNT, names=(regroup("in"), "out", "g"), event_time=EventTime("10s", idle="1h"))
    assert 'late by up to 49s, and EventTime(lateness="1m") would have counted them. If they' in caplog.text


@pytest.mark.parametrize("ping", [b'{"type":"ping"}', b'{"type":"ping","at":"soon"}', None])
@pytest.mark.parametrize(
    "timestamp", ["at", lambda record: record.value["at"] + 0], ids=["field", "function"]
)
@pytest.mark.quick_cases("field-None")
def test_where_drops_records_that_have_no_time(world, ping, timestamp):
    click = b'{"type":"click","at":1700000000000}'
    world.write((b"k", each, 0) for each in [ping, click, ping, b'{"type":"click"}', click, *[ping] * 30])
    clicks = regroup("in", where=lambda record: record.value is not None and record.value["type"] == "click")
    settings = {"event_time": EventTime(0, timestamp), "value_deserializer": serde.json}
    stats = world.process(
        COUNT, "drain", (clicks, "out", "g"), dead_letter_on=(InvalidRecord, KeyError), **settings
    )
    assert (stats.dead_letters, stats.late, [each[3] for each in world.windows()]) == (1, 0, [2])


@pytest.mark.slow
def test_a_misspelt_time_field_ends_a_run_although_some_records_are_dropped(world):
    world.write((b"k", b'{"keep":%d,"at":1700000000000}' % (n % 2), 0) for n in range(40))
    kept = regroup("in", lambda record: b"", where=lambda record: record.value["keep"])
    settings = {"event_time": EventTime(0, "ta"), "value_deserializer": serde.json}
    with pytest.raises(ProcessingFailed, match="'ta' is missing"):
        world.process(COUNT, "drain", (kept, "out", "g"), **settings)
