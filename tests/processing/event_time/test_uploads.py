"""Silence closes a tumbling window that is open, and no later one. The pipeline then stops committing."""

import json

import pytest

from raftlog import EventTime, Output, agg, regroup, windows
from raftlog.processing.event_time.idleness import SilenceBound
from raftlog.processing.planning.stages import plan_stages
from raftlog.processing.stored_state.layout import forwarded_in
from raftlog.testing import ProcessDriver
from tests.processing.event_time.event_time_kit import DAY, at
from tests.processing.stateful_stage.state_kit import COUNT, StateWorld

HOUR = DAY // 24
START = 19_000 * DAY
IDLE = EventTime("1s", idle="2s")


@pytest.fixture
def world():
    with StateWorld(partitions=3) as world:
        yield world


def counted(world):
    assert world.records("g.late") == []
    return sum(each[3] for each in world.windows())


def earlier(record):
    return Output(record.value, record.key, timestamp_ms=record.timestamp_ms - record.timestamp_ms % 1000)


@pytest.mark.parametrize(
    ("period", "window"),
    [
        (HOUR, windows.tumbling("1m", agg.count())),
        (DAY, windows.tumbling("1h", agg.count(), offset="1m")),
        (DAY, windows.tumbling("1h", agg.count(), timezone="Europe/Berlin")),
    ],
)
def test_each_upload_counts_and_is_written_before_the_next(period, window):
    driver = ProcessDriver(window, event_time=EventTime("10s", idle="1m"), now_ms=START + period + 60_000)
    for upload in range(3):
        for n in range(20):
            driver.send(b"{}", b"k", timestamp_ms=START + upload * period + 60_000 + n * period // 20)
        for _ in range(10):
            driver.advance_clock(f"{period // 10}ms")
        assert sum(json.loads(each.value)["value"] for each in driver.outputs) == 20 * (upload + 1)


@pytest.mark.parametrize(
    ("window", "forward", "watermark"),
    [
        (windows.tumbling("1m", agg.count()), False, 60_000),
        (windows.tumbling("1m", agg.count()), True, HOUR - 1000),
        (windows.hopping("2m", "1m", agg.count()), False, HOUR - 1000),
        (windows.session("1m", agg.count()), False, HOUR - 1000),
    ],
)
def test_only_a_tumbling_window_that_forwards_nothing_stops_the_watermark(window, forward, watermark):
    driver = ProcessDriver(window, event_time=EventTime("1s", idle="2s", forward=forward), now_ms=START)
    driver.send(b"{}", b"k", timestamp_ms=START)
    driver.advance_clock("1h")
    assert driver.watermark_ms == START + watermark


def test_the_bound_passes_stateless_stages_and_adds_their_holds():
    stateless = regroup(regroup("a", earlier, hold="1s"), earlier, hold="2s", name="outer")
    stateful = regroup(regroup("b"), COUNT, name="counts")
    stages = plan_stages([stateless, stateful], "out", "g", COUNT, None, {"event_time": IDLE})
    bounds = [work.silence_bound and SilenceBound(*work.silence_bound)(0) for work, _ in stages]
    assert bounds == [4000, 3000, None, None, 1000]


@pytest.mark.slow
@pytest.mark.parametrize(
    "source", ["in", regroup("in"), regroup(regroup("in"), earlier, hold="1s", name="x")]
)
def test_restarts_between_uploads_close_no_further_window(world, source):
    for upload in range(3):
        world.write(at(upload * 3000, upload * 3000 + 2500), partition=upload)
        for restart in range(2):
            world.start(
                COUNT,
                node := f"worker-{upload}-{restart}",
                (source, "out", "g"),
                event_time=IDLE,
                consumer={"session_timeout_ms": 1000},
            )
            world.loop.run_for(12)
            world.loop.kill(node)
        assert counted(world) == 2 * (upload + 1)


@pytest.mark.slow
@pytest.mark.parametrize(("workers", "rests"), [(1, True), (2, False)])
def test_only_a_sole_worker_stops_committing_and_it_wakes_up(caplog, workers, rests):
    steps, names = [], (regroup(regroup("in"), name="x"), "out", "g")
    with StateWorld(partitions=3) as world:
        for worker in range(workers):
            world.start(COUNT, f"worker-{worker}", names, event_time=IDLE, on_step=steps.append)
        for partition in range(2):
            world.write(at(world.loop.wall_ms()), partition=partition)
            world.loop.run_for(15)
            steps.clear()
            world.loop.run_for(65 if rests else 5)
            assert (counted(world), "committed" not in steps) == (partition + 1, rests)
        assert caplog.messages == []


@pytest.mark.slow
def test_the_last_watermarks_before_a_rest_need_no_further_check(world):
    """A window that restarts forgets which watermarks it has seen, and no later check would confirm them."""
    first, _ = plan_stages(regroup("in"), "out", "g", COUNT, None, {"event_time": IDLE})
    world.write(at(0), partition=0)
    world.write(at(5000), partition=1)
    world.start(COUNT, names=(regroup("in"), "out", "g"), event_time=IDLE)
    world.loop.run_for(15)
    known = forwarded_in(world.records(first.work.sink)[-1])
    assert set(known.marks) == {6000}
    assert counted(world) == 2


@pytest.mark.slow
@pytest.mark.parametrize("source", ["in", regroup("in")])
def test_updated_results_are_not_reported_as_waiting_between_uploads(world, caplog, source):
    world.write(at(0), partition=0)
    window = windows.tumbling("1s", agg.count(), early="batch")
    world.start(window, names=(source, "out", "g"), event_time=EventTime("2d"))
    world.loop.run_for(70)
    assert (counted(world), caplog.messages) == (1, [])
