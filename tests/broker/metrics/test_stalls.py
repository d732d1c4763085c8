"""An operator sees a stall of a broker's event loop, in a metric and in the log."""

import logging

import pytest

from raftlog.broker.hosting.replica_manager import ReplicaManager
from raftlog.broker.metrics.broker_metrics import BrokerSampler
from raftlog.broker.replication.stalls import LOG_INTERVAL_MS, StallWatch
from raftlog.telemetry.catalogue import LOOP_DELAY
from raftlog.telemetry.counters import Latency
from simulator.environment.sim_cluster import broker_name
from tests.broker.broker_kit import World, batch

BROKER = broker_name(0)


@pytest.fixture
def world(caplog):
    with caplog.at_level(logging.WARNING, "raftlog.broker"), World(1) as world:
        world.loop.run_for(1.0)
        yield world


def stall(world, seconds):
    world.loop.pause(BROKER)
    world.loop.run_for(seconds)
    world.loop.resume(BROKER)
    world.loop.run_for(0.3)


def loop_delay_s(world):
    async def sample():
        return BrokerSampler(world.broker(0), Latency(), 1000).sample(0.0)

    (value,) = (
        each.values[0] for each in world.cluster.run(sample(), node=BROKER) if each.metric is LOOP_DELAY
    )
    return value


def logged(caplog):
    events = (record for record in caplog.records if getattr(record, "event", "") == "loop_stalled")
    return [(record.fields["stalls"], round(record.fields["longest_ms"], -3)) for record in events]


def test_the_metric_is_the_longest_stall_since_the_last_sample(world, caplog):
    assert loop_delay_s(world) < 0.01
    for seconds in (0.2, 0.45, 0.3):
        stall(world, seconds)
    assert 0.35 <= loop_delay_s(world) <= 0.45
    assert loop_delay_s(world) < 0.01
    assert logged(caplog) == []


def test_a_write_that_has_waited_for_the_stall_does_not_hide_it(world):
    connection = world.dial(0)
    world.loop.run_for(5.0)
    world.loop.pause(BROKER)
    world.produce(connection, batch(b"value"))
    stall(world, 2.0)
    assert 1.9 <= loop_delay_s(world) <= 2.0


def test_long_stalls_are_logged_at_a_limited_rate_and_none_is_forgotten(world, caplog):
    for seconds in (2, 1, 3, 1):
        stall(world, seconds)
    assert logged(caplog) == [(1, 2000)]

    world.loop.run_for(2 * LOG_INTERVAL_MS / 1000)
    assert logged(caplog) == [(1, 2000), (3, 3000)]
    assert "the event loop stalled 3 times, for up to" in caplog.text


def test_a_slow_start_is_not_a_stall(world, caplog, monkeypatch):
    open_replicas = ReplicaManager.open

    async def open_slowly(manager):
        await open_replicas(manager)
        world.loop._now += 3.0

    monkeypatch.setattr(ReplicaManager, "open", open_slowly)
    world.cluster.kill_broker(0)
    world.restart_all()
    world.loop.run_for(2.0)
    assert (loop_delay_s(world) < 0.01, logged(caplog)) == (True, [])


def test_nothing_counts_until_the_start_has_ended(caplog):
    watch = StallWatch()
    for now_ms in (1000, 2000):
        watch.timer_fired(now_ms, late_ms=900)
    assert (watch.take_longest_s(), logged(caplog)) == (0, [])
