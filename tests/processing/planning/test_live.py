"""A pipeline that has caught up, or is quiet, does little work and still delivers its results in time."""

import asyncio
import json

import pytest

from raftlog import EventTime, agg, joins, regroup, windows
from raftlog.processing.event_time import idleness
from raftlog.processing.planning.stages import plan_stages
from tests.processing.event_time.event_time_kit import counted, stop_broker, world
from tests.processing.stateful_stage.state_kit import StateWorld

__all__ = ["world"]

TIME = EventTime("10s", idle="1m")
TOTALS = windows.tumbling("1s", agg.count())
EARLY = windows.tumbling("1s", agg.count(), early=True)
BATCHED = windows.tumbling("1s", agg.count(), early="batch")
JOIN = joins.as_of(lambda left, right: left.value)
BY_PAGE = regroup("in", key="page")
NAMES = BY_PAGE, "out", "g"


def model(record):
    return record.value


def stages(source, function, until=None, **settings):
    return [
        each.work
        for each in plan_stages(source, "out", "g", function, until, {"event_time": TIME} | settings)
    ]


def clicks(*times):
    return [(None, b'{"page": %d}' % number, at) for number, at in enumerate(times)]


def feed(world, count, apart_s, partitions):
    async def send(log):
        async with log.producer() as producer:
            for number in range(count):
                await producer.send("in", b'{"page": 1}', partition=number % partitions)
                await asyncio.sleep(apart_s)

    world.ask(send)


# -- pacing --------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("source", "function", "settings", "paces"),
    [
        ("in", TOTALS, {}, [0.25]),
        (BY_PAGE, TOTALS, {}, [0.25, 0.25]),
        (BY_PAGE, TOTALS, {"batch_ms": 0}, [0, 0]),
        (BY_PAGE, TOTALS, {"batch_ms": 5000}, [0.25, 0.25]),
        (BY_PAGE, TOTALS, {"until": "end"}, [0, 0]),
        (BY_PAGE, EARLY, {}, [0, 0]),
        (BY_PAGE, model, {}, [0, 0]),
        (BY_PAGE, BATCHED, {}, [0, 0.05]),
        ([BY_PAGE, "table"], JOIN, {}, [0, 0.05]),
        ([BY_PAGE, "table"], JOIN, {"batch_ms": 0}, [0, 0]),
        ([BY_PAGE, "table"], JOIN, {"batch_ms": 5000}, [0, 0.05]),
        ([BY_PAGE, "table"], JOIN, {"until": "end"}, [0, 0]),
        (regroup(BY_PAGE, model), TOTALS, {}, [0, 0, 0.25]),
    ],
)
def test_the_pace_of_a_stage_depends_on_who_waits_for_its_outputs(source, function, settings, paces):
    assert [each.pace_s for each in stages(source, function, **settings)] == paces


@pytest.mark.slow
def test_a_live_window_commits_four_times_a_second_and_keeps_up(world):
    async def start():
        return world.log().process(*NAMES, TOTALS, event_time=TIME, on_step=steps.append)

    steps = []
    work = world.run(start())
    world.loop.run_for(3)
    steps.clear()
    feed(world, 100, 0.02, partitions=2)
    world.loop.run_for(0.6)
    assert work.stats.records_in == 100
    assert steps.count("committed") <= 2 * 11


@pytest.mark.slow
@pytest.mark.parametrize("idle", [None, "1m"])
def test_a_regroup_forwards_a_watermark_that_closes_a_window_with_its_next_commit(world, idle):
    world.start(TOTALS, names=NAMES, event_time=EventTime(0, idle=idle))
    world.loop.run_for(3)
    first = world.loop.wall_ms() // 1000 * 1000 - 100_000
    for closed in range(8):
        for partition in range(2):
            world.write([(None, b'{"page": 1}', first + 1000 * closed)], partition=partition)
        world.loop.run_for(0.6)
        assert len(world.records()) == closed


@pytest.mark.parametrize("count", [19, 20])
def test_a_regroup_forwards_the_watermark_with_the_last_batch_of_a_backlog(count):
    with StateWorld(partitions=1) as world:
        world.start(TOTALS, names=NAMES, event_time=EventTime(0), batch_records=5)
        world.loop.run_for(3)
        first = world.loop.wall_ms() // 1000 * 1000 - 100_000
        for closed in range(3):
            world.write([(None, b'{"page": 1}', first + 1000 * closed)] * count)
            world.loop.run_for(0.6)
            assert len(world.records()) == closed


@pytest.mark.slow
@pytest.mark.parametrize("partitions", [2, 20])
def test_early_batches_stay_prompt_with_any_number_of_partitions(partitions):
    with StateWorld(partitions=partitions) as world:
        world.start(BATCHED, event_time=TIME)
        world.loop.run_for(5)
        for count in range(1, 6):
            world.write([(b"a", b"", world.loop.wall_ms())])
            world.loop.run_for(0.15)
            assert len(world.records()) == count


def test_a_backlog_is_not_paced(world):
    polled = []
    world.start(
        TOTALS,
        event_time=TIME,
        batch_records=5,
        on_step=lambda name: name == "polled" and polled.append(world.loop.time()),
    )
    world.loop.run_for(2)
    world.add("a" * 100)
    world.loop.run_for(1.5)
    assert len(polled) == 20


# -- quiet inputs --------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("source", "time", "owns_all", "interval_ms"),
    [
        (BY_PAGE, TIME, True, 5000),
        ("in", TIME, False, 5000),
        (BY_PAGE, EventTime("4s", idle="1m"), True, 2000),
        (BY_PAGE, TIME, False, 0),
        ([BY_PAGE, "other"], TIME, True, 0),
        ([BY_PAGE, regroup("other", key="page")], TIME, True, 0),
        (BY_PAGE, EventTime("10s", idle="1m", forward=True), True, 0),
        ("in", EventTime("10s", idle="1m", forward=True), True, 0),
    ],
)
def test_lookups_stay_frequent_if_a_later_stage_may_have_active_inputs(source, time, owns_all, interval_ms):
    first = stages(source, TOTALS, event_time=time)[0]
    assert idleness.lookup_interval_ms(first, 10**6, owns_all=owns_all) == interval_ms


@pytest.mark.slow
def test_a_quiet_pipeline_rarely_commits_and_loses_nothing_when_it_wakes(world):
    steps, past = [], world.loop.wall_ms() - 3_000_000
    world.write(clicks(past))
    world.start(TOTALS, names=NAMES, event_time=TIME, on_step=steps.append)
    world.loop.run_for(75)
    assert counted(world) == 1
    steps.clear()
    world.loop.run_for(20)
    assert steps.count("committed") <= 10
    for partition in range(2):  # a sorted file, whose first partition is far ahead of the second
        world.write(clicks(*range(past + 200_000, past + 500_000, 30_000)), partition=partition)
        world.loop.run_for(0.3)
    world.loop.run_for(3)
    assert counted(world) == 1 + 2 * 9


@pytest.mark.slow
@pytest.mark.parametrize("workers", [1, 2])
def test_an_idle_partition_does_not_delay_the_windows_of_an_active_one(world, workers):
    for number in range(workers):
        world.start(TOTALS, f"worker-{number}", NAMES, event_time=TIME)
    world.loop.run_for(80)
    feed(world, 30, 0.5, partitions=1)
    for _ in range(6):
        feed(world, 2, 0.5, partitions=1)
        assert world.loop.wall_ms() - json.loads(world.records()[-1].value)["end"] < 10_000 + 4500


@pytest.mark.slow
@pytest.mark.parametrize("seconds", [3, 30])
def test_an_outage_of_a_quiet_pipeline_makes_no_record_late(world, seconds):
    world.write(clicks(world.loop.wall_ms()))
    world.start(TOTALS, names=NAMES, event_time=TIME)
    world.loop.run_for(80)
    buffered = clicks(world.loop.wall_ms())
    stop_broker(world, seconds)
    world.loop.run_for(30)
    world.write(buffered)
    world.loop.run_for(80)
    assert counted(world) == 2


@pytest.mark.slow
@pytest.mark.parametrize("size_s", [1, 71, 72, 73, 74, 75])
def test_rare_lookups_delay_a_window_by_at_most_ten_seconds(size_s, monkeypatch):
    async def first_result(log):
        async with log.consumer("out") as consumer:
            assert await consumer.poll(120)

    def closed_after_s():
        with StateWorld(partitions=2) as world:
            world.write(clicks(size_s * 10**10))
            world.start(windows.tumbling(size_s, agg.count()), names=NAMES, event_time=TIME)
            world.loop.run_for(50)
            world.ask(first_result)
            return world.loop.time()

    rare = closed_after_s()
    monkeypatch.setattr(idleness, "QUIET_LOOKUP_MS", 0)
    assert rare - closed_after_s() <= 10


@pytest.mark.slow
@pytest.mark.parametrize("quiet_s", [20, 22, 24])
def test_a_quiet_worker_leaves_a_silent_leader_before_its_long_fetch_ends(quiet_s):
    with StateWorld(brokers=3) as world:
        steps = []
        world.start(EARLY, event_time=TIME, on_step=steps.append)
        world.loop.run_for(quiet_s)
        leader = world.ask(lambda log: log.describe_topic("in")).partitions[0].leader
        world.loop.pause(f"broker-{leader}")
        steps.clear()
        world.write([(b"a", b"", world.loop.wall_ms())])  # The write waits for the new leader.
        world.loop.run_for(2)
        assert "polled" in steps
