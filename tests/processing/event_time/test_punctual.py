"""A watermark advances only on evidence: observed silence, checked neighbours and plausible times."""

import asyncio
import json

import pytest

from raftlog import EventTime, State, agg, joins, regroup, windows
from raftlog.errors import InvalidRecord
from raftlog.processing.event_time.idleness import Observation, Sightings
from raftlog.processing.planning.arguments import describe_work
from raftlog.processing.stateful_stage import ownership
from raftlog.testing import ProcessDriver
from tests.processing.event_time.event_time_kit import DAY, IDLE, NAMED, at, counted, stop_broker, world
from tests.processing.stateful_stage.state_kit import COUNT, ON_TIME

__all__ = ["world"]

HOUR = DAY // 24
YEAR = 365 * DAY
REGROUPED = regroup("in"), "out", "g"


# -- observed silence ----------------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize("quiet_s", [2, 8])
@pytest.mark.parametrize("kind", ["overdue", "failed", "restarted", "suspended"])
def test_producers_get_a_full_idle_after_an_outage(world, kind, quiet_s):
    settings = {"event_time": IDLE, "consumer": {"session_timeout_ms": 1000}}
    world.write(at(world.loop.wall_ms()))
    world.start(COUNT, **settings)
    world.loop.run_for(quiet_s)
    buffered = at(world.loop.wall_ms(), world.loop.wall_ms() + 3000)
    if kind == "suspended":
        world.loop.leap(60)
    elif kind == "restarted":
        world.loop.kill("worker")
        stop_broker(world, 10)
        world.start(COUNT, "next", **settings)
    else:
        stop_broker(world, 40 if kind == "failed" else 10)
    world.loop.run_for(4.5)
    world.write(buffered)
    world.loop.run_for(9)
    assert counted(world) == 3


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["overdue", "failed", "restarted"])
@pytest.mark.parametrize("function", [COUNT, NAMED], ids=["plain", "named"])
def test_producers_of_one_partition_may_deliver_their_buffers_in_turn(world, function, kind):
    settings = {"event_time": IDLE, "consumer": {"session_timeout_ms": 1000}}
    world.write(at(world.loop.wall_ms()))
    world.start(function, **settings)
    world.loop.run_for(2)
    buffered = at(*range(world.loop.wall_ms(), world.loop.wall_ms() + 10_000, 1000))
    if kind == "restarted":
        world.loop.kill("worker")
    stop_broker(world, 40 if kind == "failed" else 10)
    if kind == "restarted":
        world.start(function, "next", **settings)
    for _ in range(3):
        world.write(buffered)
        world.loop.run_for(2)
    world.loop.run_for(2.5)
    assert counted(world) == 25, "the watermark catches up before the partition is idle"
    world.loop.run_for(5)
    assert counted(world) == 31


def test_a_long_backlog_closes_its_windows_during_the_grace_period(world):
    time, began = EventTime("1s", idle="1m"), world.loop.wall_ms() - HOUR
    world.write(at(began))
    world.process(COUNT, event_time=time)
    world.write(at(*range(began, began + HOUR, HOUR // 6)))
    world.start(COUNT, event_time=time)
    world.loop.run_for(3)
    assert counted(world) == 6


@pytest.mark.slow
def test_after_a_full_idle_the_watermark_catches_up(world):
    world.write(at(0))
    world.start(windows.tumbling("1h", agg.count()), event_time=IDLE)
    world.loop.run_for(2)
    world.loop.leap(3600)
    for expected in (0, 1):
        world.loop.run_for(4)
        assert counted(world) == expected


@pytest.mark.slow
def test_rare_lookups_do_not_break_the_observation(world, monkeypatch):
    monkeypatch.setattr(ownership, "LOOKUP_S", 10.0)
    world.write(at(0))
    world.start(COUNT, event_time=EventTime(0, idle="15s"))
    world.loop.run_for(25)
    assert counted(world) == 1


def test_lookups_that_keep_being_overdue_are_reported(caplog):
    observation = Observation(describe_work("in", "out", "g", COUNT, None, {"event_time": IDLE}), "default")
    for due_ms in range(0, 90_000, 3000):
        observation.note_scheduled(due_ms)
        observation.note_response(due_ms + 2000)
    assert caplog.text.count("quiet partitions cannot become idle") == 1


def test_a_run_until_the_end_closes_the_windows_behind_quiet_partitions(world):
    world.write(at(0), partition=0)
    for expected in (0, 1):
        world.process(COUNT, names=REGROUPED, event_time=IDLE)
        assert counted(world) == expected
        world.loop.run_for(6)


@pytest.mark.slow
def test_a_running_stage_follows_a_previous_stage_whose_run_has_ended(world):
    world.ask(lambda log: log.create_topic("middle"))
    world.start(COUNT, names=("middle", "out", "g"), event_time=EventTime("upstream"))
    world.write(at(0), partition=0)
    for _ in range(2):
        time = EventTime(0, idle="2s", forward=True)
        world.process(lambda _: b"", names=("in", "middle", "first"), event_time=time)
        world.loop.run_for(4)
    assert counted(world) == 1


@pytest.mark.slow
@pytest.mark.parametrize(("source", "records"), [(regroup("in"), 1), (regroup(regroup("in"), name="x"), 0)])
def test_a_quiet_pipeline_with_the_readmes_settings_logs_no_warning(world, caplog, source, records):
    world.write(at(world.loop.wall_ms()) * records)
    minutes = windows.tumbling("1m", agg.count())
    world.start(minutes, names=(source, "out", "g"), event_time=EventTime("10s", idle="1m"))
    world.loop.run_for(130)
    assert (counted(world), caplog.messages) == (records, [])


# -- waking partitions ---------------------------------------------------------------------------------------


def load_history(world, places):
    async def load(log):
        async with log.producer() as producer:
            for topic, partition in places:
                for second in range(10):
                    await producer.send(topic, b"", b"k", partition=partition, timestamp_ms=second * 1000)
                await asyncio.sleep(0.3)

    world.loop.run_for(10)
    world.ask(load)
    world.loop.run_for(10)


@pytest.mark.slow
@pytest.mark.parametrize("workers", ["a", "ab"])
def test_sorted_history_is_not_late_behind_an_idle_regrouping(world, workers):
    for node in workers:
        world.start(COUNT, node, REGROUPED, event_time=IDLE)
    load_history(world, [("in", 0), ("in", 1)])
    assert counted(world) == 20


@pytest.mark.quick_cases("str")
@pytest.mark.parametrize("side", [str, regroup])
def test_sorted_history_is_not_late_in_an_idle_join(world, side):
    world.ask(lambda log: log.create_topic("right", 2))
    join = joins.interval(lambda left, right: b"", before=0, after=0)
    world.start(join, names=([side("in"), side("right")], "out", "g"), event_time=IDLE)
    load_history(world, [("in", None), ("right", None)])
    assert (len(world.records()), world.records("g.late")) == (10, [])


def test_sightings_stay_bounded_while_nothing_is_confirmed():
    sightings = Sightings()
    for second in range(1, 1000):
        sightings = sightings.plus(second, second * 1000, checked_ms=0)
    assert len(sightings.watermarks) < 100
    assert [sightings.confirmed(each) for each in (2400, 2500, 1_000_000)] == [1, 2, 999]


# -- records that are ahead ----------------------------------------------------------------------------------


@pytest.mark.parametrize("window", [COUNT, NAMED, windows.session("1s", agg.count())])
def test_a_fast_clock_makes_no_other_record_late(window):
    driver = ProcessDriver(window, event_time=EventTime("10s"))
    for _ in range(70):
        driver.advance_clock("1s")
        driver.send(b"{}", b"fast", timestamp_ms=driver.now_ms + 50_000)
        driver.send(b"{}", b"punctual")
        assert driver.watermark_ms == driver.now_ms - 10_000
    driver.drain()
    assert sum(json.loads(each.value)["value"] for each in driver.outputs) == 140


@pytest.mark.quick_cases("window0-1-first record")
@pytest.mark.parametrize(
    ("times", "late", "watermark"),
    [
        pytest.param([0, DAY, 1, 2, 3, 4], 0, 4, id="outlier"),
        pytest.param([DAY, 1], 0, 1, id="first record"),
        pytest.param([0, DAY, 99 * YEAR, 1], 0, 1, id="invalid successor"),
        pytest.param([0, 60_000, 0], 1, 60_000, id="only a minute"),
        pytest.param([0, DAY, 2 * DAY, 3 * DAY], 0, 3 * DAY, id="sparse"),
        pytest.param([0, DAY, 1, DAY + 1], 1, DAY + 1, id="straggler"),
    ],
)
@pytest.mark.parametrize("batch_records", [1, pytest.param(500, marks=pytest.mark.slow)])
@pytest.mark.parametrize("window", [NAMED, pytest.param(COUNT, marks=pytest.mark.slow)])
def test_an_outlier_counts_but_advances_nothing(world, window, batch_records, times, late, watermark):
    world.write(at(*times), partition=0)
    stats = world.process(
        window, event_time=ON_TIME, batch_records=batch_records, dead_letter_on=InvalidRecord
    )
    assert (stats.late, stats.watermarks[0]) == (late, watermark)
    world.process(window, "drain", event_time=ON_TIME)
    assert sum(each[3] for each in world.windows()) == len(times) - late - stats.dead_letters


def test_looking_ahead_extracts_each_time_once(world):
    def time_of(record):
        calls.append(record.offset)
        return int(record.value)

    calls = []
    world.write((b"k", b"%d" % each, 0) for each in (0, HOUR, 1, 2, 3, 2 * HOUR, 3 * HOUR))
    assert world.process(COUNT, event_time=EventTime(0, time_of), batch_records=2).late == 0
    assert calls == list(range(7))


# -- the worker's clock --------------------------------------------------------------------------------------


@pytest.mark.quick_cases("3600000-fired1")
@pytest.mark.parametrize(("ahead_ms", "fired"), [(YEAR, ["fired"]), (HOUR, [])])
def test_timers_follow_a_clock_that_is_set_back_by_more_than_three_hours(world, ahead_ms, fired):
    def set_timer(record, state):
        state.timer_ms = state.watermark_ms + 1000

    world.start(set_timer, state=State(lambda key, state: b"fired"))
    world.loop.set_clock("worker", ahead_ms=ahead_ms)
    world.loop.run_for(2)
    world.loop.set_clock("worker")
    world.add("a")
    world.loop.run_for(2)
    assert world.values() == fired


@pytest.mark.slow
@pytest.mark.parametrize("ahead_ms", [YEAR, -YEAR])
def test_a_clock_that_was_wrong_at_the_start_does_not_affect_idleness(world, ahead_ms):
    settings = {"names": REGROUPED, "event_time": IDLE, "consumer": {"session_timeout_ms": 1000}}
    world.loop.set_clock("worker", ahead_ms=ahead_ms)
    world.start(COUNT, **settings)
    world.loop.run_for(3)
    world.loop.set_clock("worker")
    for expected in (1, 2):
        world.write(at(world.loop.wall_ms()))
        world.loop.run_for(15)
        assert counted(world) == expected
        world.loop.kill("worker")
        world.start(COUNT, f"next-{expected}", **settings)
