"""Tests for how ``describe_group``, the health check and the metrics report watermarks and late records."""

import pytest

from raftlog import EventTime, Output, joins
from raftlog.broker.coordinators.worker_reports import TimeReports, check_time_status
from raftlog.cli.groups import _print_group
from raftlog.errors import ConfigError
from raftlog.model.time_status import RECENT_S, LateRecords, PartitionTime, TimeStatus
from raftlog.telemetry import catalogue
from tests.client.group_kit import GROUP, TOPIC
from tests.processing.stateful_stage.state_kit import COUNT, ON_TIME, write
from tests.processing.workers.workers_kit import StatusWorld


@pytest.fixture
def world():
    with StatusWorld() as world:
        yield world


def send(world, *times):
    world.run(write(world.admin, TOPIC, [(b"k", b"", each) for each in times], partition=0))


@pytest.mark.quick_cases("1-9-kinds0")
@pytest.mark.parametrize(("on_time", "late", "kinds"), [(1, 9, []), (200, 20, []), (100, 20, ["late"])])
def test_watermarks_and_late_records_are_shown(world, capsys, on_time, late, kinds):
    send(world, *[5000] * on_time, *[0] * late)
    world.process_all(COUNT, event_time=ON_TIME)
    time = world.group().processor.event_time
    assert [(each.partition, each.watermark_ms) for each in time.watermarks] == [(0, 5000), (1, None)]
    assert (time.late, time.recent_late, time.recent_records) == (late, late, on_time + late)
    assert world.kinds() == kinds
    assert world.metric(catalogue.WATERMARK) == {(GROUP, "0"): 5.0}
    assert world.metric(catalogue.RECENT_RECORDS) == {("late", GROUP): late, ("on_time", GROUP): on_time}
    _print_group(world.group())
    printed = capsys.readouterr().out
    assert "1970-01-01T00:00:05.000+00:00" in printed
    assert f"late records: {late} ({late} of {on_time + late} in the last five minutes)" in printed
    extent = 'they were late by up to 4s, and EventTime(lateness="5s") would have counted them'
    assert extent in " ".join(printed.split())


@pytest.mark.slow
def test_a_drain_is_shown(world):
    world.run(world.start(COUNT, until="drain", event_time=ON_TIME).wait(), "driver")
    assert [
        (each.watermark_ms, each.is_drained) for each in world.group().processor.event_time.watermarks
    ] == [(None, True)] * 2
    assert world.metric(catalogue.WATERMARK) == {}


@pytest.mark.slow
def test_a_stall_is_named_and_old_late_records_stop_counting(world):
    send(world, 5000, *[0] * 20)
    world.start(COUNT, event_time=EventTime(0))
    world.loop.run_for(70)
    assert [each.waiting_for for each in world.group().processor.event_time.watermarks] == [
        f"{TOPIC}[0]",
        None,
    ]
    assert world.kinds() == ["late"]
    world.loop.run_for(RECENT_S - 60)
    assert (world.kinds(), world.group().processor.event_time.late) == ([], 20)


def start_stalled_pipeline(world, cause):
    """Start a pipeline whose group ``stalled`` waits for a watermark while partition 0 has records."""

    async def start():
        log = world.log("driver")
        await log.create_topic("other", 2)
        if cause == "table":
            join = joins.as_of(lambda left, right: b"")
            return log.process([TOPIC, "other"], "out", "stalled", join, event_time=ON_TIME)
        time = EventTime(0, forward=cause == "empty partition")
        log.process(TOPIC, "other", "first", lambda _: Output(b"", b"k", partition=0), event_time=time)
        return log.process("other", "out", "stalled", COUNT, event_time=EventTime("upstream"))

    world.run(start(), "driver")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("cause", "holder"),
    [("empty partition", f"{TOPIC}[1]"), ("no forward", "other[0]"), ("table", "other[0]")],
)
def test_health_reports_a_stalled_watermark_only_while_records_arrive(world, cause, holder):
    start_stalled_pipeline(world, cause)
    send(world, 0, 1000)
    world.loop.run_for(5)
    for second in range(10, 90, 10):
        assert second > 60 or world.kinds() == []
        send(world, second * 1000)
        world.loop.run_for(10)
    (problem,) = world.health().problems
    assert (problem.kind, problem.severity) == ("watermark", "attention")
    assert f"group stalled receives records, but its watermark has been waiting for {holder} " in problem.what
    if cause == "table":
        world.loop.run_for(RECENT_S)
        assert world.kinds() == []


@pytest.mark.slow
def test_health_ignores_a_stalled_watermark_if_all_inputs_are_quiet(world):
    start_stalled_pipeline(world, "table")
    world.loop.run_for(5)
    send(world, 0, 1000)
    world.loop.run_for(80)
    assert world.group("stalled").processor.event_time.watermarks[0].waiting_for == "other[0]"
    assert world.kinds() == []


def test_the_reports_of_workers_are_combined():
    reports = TimeReports()
    reports.add("a", TimeStatus([PartitionTime(0, 1, "in[0]"), PartitionTime(1, 1)], 2, 10, 2), 0.0)
    reports.add("a", TimeStatus([PartitionTime(0, 1, "in[0]")], 3, 11, 3), 5.0)
    reports.add("b", TimeStatus([PartitionTime(1, 7)], 1, 4, 1), 6.0)
    assert reports.describe(7.0) == TimeStatus([PartitionTime(0, 1, "in[0]"), PartitionTime(1, 7)], 0, 15, 4)
    assert reports.describe(6.0 + RECENT_S) == TimeStatus([PartitionTime(0, 1), PartitionTime(1, 7)], 0, 0, 0)


def test_a_rewind_ends_the_report_of_late_records():
    reports, late = TimeReports(), LateRecords(5, 0, 900, 1000)
    reports.add("before", TimeStatus([PartitionTime(0, 1, late=late)], 5, 10, 5, late), 0.0)
    reports.add("after", TimeStatus([PartitionTime(0, 1)], 0, 10), 1.0)
    assert reports.describe(2.0) == TimeStatus([PartitionTime(0, 1)], 0, 10)


def test_a_partition_that_moves_keeps_its_late_records_and_they_count_once():
    reports, old, new = TimeReports(), LateRecords(5, 1, 900, 1000), LateRecords(1, 0, 10, 110)
    reports.add("a", TimeStatus([PartitionTime(0, 1, late=old), PartitionTime(1, 1, late=old)], 10), 0.0)
    reports.add("b", TimeStatus([PartitionTime(1, 1, late=old + new)], 1, 1, 1, new), RECENT_S)
    status = reports.describe(RECENT_S)
    assert (status.late, status.total, status.recent) == (11, LateRecords(11, 2, 900, 1000), new)


@pytest.mark.parametrize(
    "status",
    [
        TimeStatus([PartitionTime(10**6, 0)]),
        TimeStatus([], -1),
        TimeStatus([], 0, 1, 2),
        TimeStatus([], recent=LateRecords(-1)),
    ],
)
def test_invalid_reports_are_rejected(status):
    with pytest.raises(ConfigError):
        check_time_status(status)
