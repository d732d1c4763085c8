"""Outputs keep their event time, a drain counts a whole input, and a replay counts what a live run has."""

from random import Random

import pytest

from raftlog import EventTime, Output, State, agg, joins, regroup, windows
from raftlog.errors import StateMismatch
from tests.processing.event_time.event_time_kit import at
from tests.processing.stateful_stage.state_kit import ON_TIME, StateWorld, count

MINUTE = 60_000
SHUFFLED = Random(1).sample(range(0, 100 * MINUTE, MINUTE), 100)
PER_MINUTE = windows.tumbling("1m", agg.count())


@pytest.fixture
def world():
    with StateWorld() as world:
        yield world


def times(world):
    return [record.timestamp_ms for record in world.records()]


FUNCTIONS = {
    "bytes": (lambda record: b"x", {}),
    "output": (lambda record: Output(b"x", b"other"), {}),
    "keyless": (lambda record: Output(b"x"), {}),
    "topic": (lambda record: Output(b"x", topic="out"), {}),
    "batch": (lambda records: [{"a": 1}] * len(records), {"batch_size": 8}),
    "tasks": (lambda record: b"x", {"order": "none"}),
    "state": (count, {"state": State()}),
}


@pytest.mark.quick_cases("bytes", "output")
@pytest.mark.parametrize("name", FUNCTIONS)
def test_an_output_has_the_timestamp_of_its_record(world, name):
    function, settings = FUNCTIONS[name]
    world.write(at(*SHUFFLED))
    world.process(function, **settings)
    assert sorted(times(world)) == sorted(SHUFFLED)


def test_an_output_keeps_a_timestamp_of_its_own_or_the_lack_of_one(world):
    world.write(at(5, -1))
    world.process(lambda record: [Output(b"", timestamp_ms=7), b""])
    assert times(world) == [7, 5, 7, -1]


@pytest.mark.slow
def test_a_window_reports_the_records_that_merged_partitions_have_made_late(world, caplog):
    world.ask(lambda log: log.create_topic("wide", 2))
    for partition in range(2):
        world.write(at(*range(0, 5 * MINUTE, 10_000)), "wide", partition)
    world.process(lambda record: b"x", names=("wide", "in", "model"))
    assert world.process(PER_MINUTE, event_time=ON_TIME).late == len(world.records("g.late")) == 24
    assert "24 late records have gone to the topic g.late" in caplog.text


WINDOWS = {
    "named": PER_MINUTE,
    "function": windows.tumbling("1m", lambda total, _: total + 1, 0),
    "hopping": windows.hopping("2m", "1m", agg.count()),
    "session": windows.session("10s", agg.count()),
}


@pytest.mark.quick_cases("named-plain")
@pytest.mark.parametrize(
    "source", ["in", regroup("in"), regroup("in", key="k")], ids=["plain", "same", "field"]
)
@pytest.mark.parametrize("name", WINDOWS)
def test_a_drain_counts_records_in_any_order(world, name, source):
    world.write((b"k", b'{"k": "k"}', each) for each in SHUFFLED)
    names = source, "out", "g"
    stats = world.process(
        WINDOWS[name], "drain", names, event_time=EventTime("1s", idle="1s"), batch_records=20
    )
    assert stats.late == 0
    assert sum(each[3] for each in world.windows()) == (200 if name == "hopping" else 100)


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["interval", "as_of"])
def test_a_drain_joins_records_in_any_order(world, kind):
    def distance(left, right):
        return b"%d" % (left.timestamp_ms - right.timestamp_ms)

    world.ask(lambda log: log.create_topic("right"))
    world.write(at(*SHUFFLED))
    world.write(at(*reversed(SHUFFLED)), "right")
    join = joins.as_of(distance) if kind == "as_of" else joins.interval(distance, before=0, after=0)
    world.process(join, "drain", (["in", "right"], "out", "g"), event_time=ON_TIME, batch_records=20)
    assert world.values() == ["0"] * 100


@pytest.mark.slow
@pytest.mark.parametrize("settings", [{}, {"state": State()}], ids=["plain", "state"])
def test_a_drain_passes_records_in_any_order_to_a_function(world, settings):
    world.write(at(*SHUFFLED))
    world.process(lambda record, state=None: b"x", "drain", event_time=ON_TIME, **settings)
    assert times(world) == SHUFFLED


@pytest.mark.slow
def test_a_drain_does_not_reopen_the_windows_that_an_earlier_run_has_closed(world):
    world.write(at(0, MINUTE))
    world.process(PER_MINUTE, event_time=ON_TIME)
    world.write(at(3 * MINUTE, 1, MINUTE))
    assert world.process(PER_MINUTE, "drain", event_time=ON_TIME).late == 1
    assert [each[3] for each in world.windows()] == [1, 2, 1]


def report_silences(world, until, lateness=0, group="g"):
    def wait(record, state):
        state.timer_ms = max(state.timer_ms or 0, record.timestamp_ms + 1000)

    state = State(lambda key, state: b"silent")
    return world.process(wait, until, ("in", "out", group), state=state, event_time=EventTime(lateness))


def test_timers_fire_between_the_records_of_a_drain(world):
    world.write(at(0, 500, 5000))
    report_silences(world, "drain")
    assert times(world) == [1500, 6000]


@pytest.mark.quick_cases("end")
@pytest.mark.parametrize("remedy", ["end", "lateness"])
def test_a_drain_stops_at_a_record_that_its_timers_have_passed(world, remedy):
    world.write(at(5000, 500))
    for _ in range(2):
        with pytest.raises(StateMismatch, match=r"would miss offset 1 of in\[0\], which is 4500 ms behind"):
            report_silences(world, "drain")
    if remedy == "end":
        assert report_silences(world, "end").late == 1
        report_silences(world, "drain")
    else:
        assert report_silences(world, "drain", "5s", "h").late == 0
    assert times(world) == [6000]


@pytest.mark.quick_cases("30")
@pytest.mark.parametrize("minutes", [2, 30])
def test_one_time_that_is_ahead_does_not_make_the_rest_of_a_replay_late(world, minutes):
    world.write(at(*(second * 1000 + minutes * MINUTE * (second == 30) for second in range(130))))
    assert world.process(PER_MINUTE, event_time=EventTime("1s")).late == 0
    assert [each[3] for each in world.windows()] == [59, 60]


@pytest.mark.slow
def test_a_real_gap_in_a_replay_closes_the_windows_before_it(world):
    world.write(at(0, 30 * MINUTE, 30 * MINUTE + 1))
    world.process(PER_MINUTE, event_time=ON_TIME)
    assert world.windows() == [(b"k", 0, MINUTE, 1)]
