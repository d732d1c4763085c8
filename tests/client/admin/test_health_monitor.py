"""The periodic health check turns problems into metrics, at a cost that does not grow with the groups."""

import pytest

from raftlog import State
from raftlog.broker.requests.dispatcher import RequestDispatcher
from raftlog.client.admin import health_monitor
from raftlog.telemetry import catalogue
from raftlog.telemetry.problem_kinds import PROBLEM_KINDS
from tests.client.admin.monitor_kit import problems_of, start_monitor, store
from tests.client.group_kit import GROUP, TOPIC
from tests.processing.workers.workers_kit import StatusWorld


@pytest.fixture
def world():
    with StatusWorld() as world:
        yield world


def monitor_of(world):
    world.log("monitor")
    return start_monitor(world, "monitor")


def age_of(monitor):
    return next(each.values[0] for each in monitor.samples() if each.metric is catalogue.HEALTH_CHECK_AGE)


def lose(world):
    store(world, GROUP, "skipped", 3)


def test_every_kind_has_a_series_that_follows_the_health_check(world):
    monitor = monitor_of(world)
    assert {each.tags[0] for each in monitor.samples() if each.tags} == PROBLEM_KINDS.keys()
    assert problems_of(monitor) == {}
    assert world.survey()[0].internal == [], "the check must not create internal topics"
    lose(world)
    world.loop.run_for(61)
    assert problems_of(monitor) == {"skipped": 1}
    world.run(world.admin.acknowledge("1-3"))
    world.loop.run_for(61)
    assert (problems_of(monitor), age_of(monitor) < 61) == ({}, True)


def test_a_check_that_fails_keeps_the_problems_and_ages(world, monkeypatch):
    lose(world)
    monitor = monitor_of(world)
    with monkeypatch.context() as patch:
        patch.setattr(health_monitor, "judge", lambda *_, **__: 1 / 0)
        world.loop.run_for(200)
        assert (problems_of(monitor), age_of(monitor) > 200) == ({"skipped": 1}, True)
    world.loop.run_for(61)
    assert age_of(monitor) < 61


def test_a_loss_stays_in_the_metric_while_the_metadata_has_no_leader():
    with StatusWorld(brokers=3) as world:
        lose(world)
        monitor = monitor_of(world)
        world.cluster.kill_broker(0)
        world.cluster.kill_broker(1)
        world.loop.run_for(100)
        assert {"skipped", "metadata"} <= problems_of(monitor).keys()
        assert age_of(monitor) > 100


@pytest.fixture
def requests(monkeypatch):
    """Collect the monitor's requests, in the brokers that start afterwards."""
    requests, serve = [], RequestDispatcher.on_request

    def count(self, connection, request, *others):
        if connection.peer.role == "controller":
            requests.append(request)
        serve(self, connection, request, *others)

    monkeypatch.setattr(RequestDispatcher, "on_request", count)
    return requests


@pytest.mark.slow
def test_the_requests_of_a_check_do_not_grow_with_groups_and_partitions(requests, world):
    monitor, counts = monitor_of(world), []
    for size in 1, 20:
        world.run(world.admin.create_topic(f"t{size}", size))
        for number in range(size):
            world.run(world.admin.commit_offsets(f"g{size}-{number}", {(f"t{size}", number): 0}))
        world.loop.run_for(60)
        requests.clear()
        world.loop.run_for(60)
        counts.append(len(requests))
    assert 0 < counts[1] == counts[0]
    assert age_of(monitor) < 61


def keep(record, state):
    state.value = record.value.decode() or None


@pytest.mark.slow
def test_the_size_of_keyed_state_is_a_metric(world):
    def write(values):
        async def write():
            async with world.admin.producer() as producer:
                await producer.send_batch(TOPIC, values, [b"k%d" % each for each in range(len(values))])

        world.run(write())
        world.loop.run_for(10)

    def size():
        return [
            world.metric(each).get((GROUP,), 0) for each in (catalogue.STATE_ENTRIES, catalogue.STATE_BYTES)
        ]

    running = world.start(keep, state=State())
    write([b"v" * 100] * 10)
    entries, small = size()
    assert (entries, 1_000 < small < 1_200) == (10, True)
    write([b"v" * 200] * 10)
    assert size() == [10, pytest.approx(small + 1_000, abs=20)]
    before = size()
    world.run(running.stop(), "driver")
    assert size() == [0, 0]
    world.start(keep, state=State())
    world.loop.run_for(15)
    assert size() == before
