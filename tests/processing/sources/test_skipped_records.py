"""Records that are deleted before a processor reads them stop it, unless it has allowed skipping. They are
then reported in its statistics, in health and in a metric.
"""

import re

import pytest

from raftlog import RetryLater, State
from raftlog.api.extension import cluster_of
from raftlog.client.admin.readiness import why_not_ready
from raftlog.errors import OffsetOutOfRange
from raftlog.model import worker_status
from raftlog.net.rpc_losses import StoreLossRequest
from raftlog.processing.workers import status_reporter
from raftlog.queues.browsing import QueuePartition
from raftlog.telemetry import catalogue
from tests.client.group_kit import GROUP, TOPIC
from tests.processing.workers.workers_kit import StatusWorld, copy

MODES = pytest.mark.parametrize(
    "settings",
    [
        {},
        {"semantics": "at-least-once"},
        {"semantics": "at-most-once"},
        {"state": State()},
        {"order": "none"},
        {"order": "key"},
    ],
    ids=["exactly-once", "at-least-once", "at-most-once", "state", "none", "key"],
)
MAY_SKIP = {"consumer": {"auto_offset_reset": "earliest"}}


def copy_with_state(record, state):
    return record.value


@pytest.fixture
def world():
    with StatusWorld() as world:
        # Disable the simulator's invariant checks, which do not allow deleted records.
        world.loop.on_step = None
        yield world


def write(world, count, **settings):
    async def write():
        async with world.admin.producer(**settings) as producer:
            if settings:
                async with producer.transaction():
                    await producer.send_batch(TOPIC, [b"v"] * count, [b"k"] * count, 0)
            else:
                await producer.send_batch(TOPIC, [b"v"] * count, [b"k"] * count, 0)

    world.run(write())


def function_for(settings):
    return copy_with_state if "state" in settings else copy


def process(world, settings):
    return world.process_all(function_for(settings), **(MAY_SKIP | settings))


def process_by_default(world, settings):
    return world.process_all(function_for(settings), **settings)


@pytest.mark.quick_cases("exactly-once", "key")
@MODES
def test_a_processor_stops_at_deleted_records_until_it_allows_skipping(world, settings):
    write(world, 5)
    assert process_by_default(world, settings).records_in == 5
    write(world, 10)
    end = world.run(world.admin.describe_topic(TOPIC)).partitions[0].committed
    world.run(world.admin.delete_records(TOPIC, {(TOPIC, 0): end - 3}))
    for _ in range(2):
        with pytest.raises(OffsetOutOfRange, match="were deleted before group") as raised:
            process_by_default(world, settings)
    assert "pass consumer={'auto_offset_reset': 'earliest'} to log.process" in raised.value.hint
    assert process(world, settings).records_in == 3


@pytest.mark.slow
@pytest.mark.parametrize("order", ["none", "key"])
def test_a_running_worker_of_a_queue_stops_until_the_loss_is_acknowledged(world, order):
    def postpone(record):
        raise RetryLater(3600)

    running = world.start(postpone, order=order)
    write(world, 4)
    world.loop.run_for(5)
    world.run(world.admin.delete_records(TOPIC, "latest"))
    with pytest.raises(OffsetOutOfRange, match="up to 4 records") as raised:
        world.run(running.wait(), "driver")

    world.run(world.admin.acknowledge(re.search(r"`raftlog acknowledge ([\d-]+)", raised.value.hint)[1]))
    write(world, 1)
    assert process_by_default(world, {"order": order}).records_in == 1


@pytest.mark.slow
@MODES
def test_a_new_processor_begins_at_the_first_remaining_record(world, settings):
    write(world, 10)
    world.run(world.admin.delete_records(TOPIC, {(TOPIC, 0): 7}))
    assert process_by_default(world, settings).records_in == 3


@pytest.mark.slow
@MODES
def test_skipped_records_are_reported(world, settings, monkeypatch):
    write(world, 5)
    assert process(world, settings).skipped == 0
    write(world, 10)
    end = world.run(world.admin.describe_topic(TOPIC)).partitions[0].committed
    world.run(world.admin.delete_records(TOPIC, {(TOPIC, 0): end - 3}))
    stats = process(world, settings)
    assert (stats.records_in, stats.skipped) == (3, 7)

    process(world, settings)  # A later run must neither clear the report nor add to it.
    (problem,) = world.health().problems
    assert (problem.kind, "up to 7 records" in problem.what) == ("skipped", True)
    assert world.metric(catalogue.SKIPPED_RECORDS) == {(GROUP,): 7}
    assert why_not_ready(*world.survey()) == ""

    monkeypatch.setattr(worker_status, "REMEMBERED_S", 5)
    world.restart()
    assert world.health().problems == [problem]
    world.run(world.admin.acknowledge(id_in(problem)))
    assert world.kinds() == []
    process(world, settings)
    world.restart()
    assert world.kinds() == []


def id_in(problem):
    return re.search(r"`raftlog acknowledge (\S+)[^`]*`", problem.do)[1]


def skip(world, count, settings):
    write(world, count)
    world.run(world.admin.delete_records(TOPIC, "latest"))
    write(world, 1)
    process(world, settings)


@pytest.mark.slow
@pytest.mark.parametrize("settings", [{}, {"order": "none"}], ids=["partition", "queue"])
def test_an_acknowledgement_leaves_what_the_operator_has_not_seen(world, settings):
    write(world, 1)
    process(world, settings)
    skip(world, 4, settings)
    (seen,) = world.health().problems
    skip(world, 3, settings)
    for _ in range(2):
        world.run(world.admin.acknowledge(id_in(seen)))
        (rest,) = world.health().problems
        assert "up to 3 records" in rest.what
    world.run(world.admin.acknowledge([id_in(rest)]))
    assert world.kinds() == []

    skip(world, 2, settings)
    world.run(world.admin.acknowledge([id_in(seen), id_in(rest)]))
    (new,) = world.health().problems
    assert "up to 2 records" in new.what


@pytest.mark.slow
def test_a_loss_is_stored_before_the_worker_commits_beyond_it(world, monkeypatch):
    async def never_report(*_):
        """The worker is as good as killed before its next report."""

    monkeypatch.setattr(status_reporter._Reporter, "_send", never_report)
    write(world, 1)
    process(world, {})
    skip(world, 4, {})
    assert world.kinds() == ["skipped"]


@pytest.mark.quick_cases("True")
@pytest.mark.parametrize("keeps", [False, True])
def test_retention_stores_the_tasks_that_it_takes_from_a_queue(world, keeps):
    async def open_queue():
        client = cluster_of(world.admin)
        view = (await client.topic(TOPIC, timeout=5)).partitions[0]
        await QueuePartition(client, view, GROUP).open(keeps=keeps)

    world.run(world.admin.alter_topic(TOPIC, config={"retention_ms": 60_000}))
    world.run(open_queue())
    write(world, 5)
    world.loop.run_for(150)
    world.restart()
    assert [each.records for each in world.survey()[0].losses] == ([] if keeps else [5])


def test_a_loss_that_cannot_be_stored_is_reported_for_a_day(monkeypatch):
    settings = {}
    monkeypatch.setattr(StoreLossRequest, "api", 255)  # The brokers reject a request that they do not know.
    with StatusWorld() as world:
        world.loop.on_step = None
        write(world, 1)
        process(world, settings)
        skip(world, 4, settings)
        (problem,) = world.health().problems
        assert ("up to 4 records" in problem.what, "acknowledge" in problem.do) == (True, False)
        monkeypatch.setattr(worker_status, "REMEMBERED_S", 5)
        world.loop.run_for(6)
        assert world.kinds() == []


@pytest.mark.quick_cases("False-none")
@MODES
@pytest.mark.parametrize("is_stopped", [False, True])
def test_a_deleted_transaction_marker_is_not_a_skipped_record(world, settings, is_stopped):
    write(world, 3, transactional_id="writer")
    if is_stopped:
        running = world.start(function_for(settings), **settings)
        world.loop.run_for(8)
        world.run(running.stop(), "driver")
    else:
        world.loop.run_for(2)
        process(world, settings)
    world.run(world.admin.delete_records(TOPIC, "latest"))
    write(world, 1)
    stats = process_by_default(world, settings)
    assert (stats.records_in, stats.skipped, world.kinds()) == (1, 0, [])


@pytest.mark.slow
@pytest.mark.parametrize("settings", [{}, {"state": State()}], ids=["plain", "state"])
def test_a_skip_is_counted_once_even_if_no_record_follows(world, settings):
    write(world, 1)
    process(world, settings)
    write(world, 4)
    world.run(world.admin.delete_records(TOPIC, "latest"))
    running = world.start(function_for(settings), **settings, **MAY_SKIP)
    world.loop.run_for(20)
    assert world.group().processor.skipped == 4
    assert world.run(running.stop(), "driver").skipped == 4
    assert process(world, settings).skipped == 0


def test_a_jump_to_the_latest_record_counts_all_that_it_passes(world):
    write(world, 1)
    process(world, {})
    write(world, 9)
    world.run(world.admin.delete_records(TOPIC, {(TOPIC, 0): 3}))
    assert process(world, {"consumer": {"auto_offset_reset": "latest"}}).skipped == 9
