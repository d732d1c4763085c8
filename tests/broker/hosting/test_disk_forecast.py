"""The estimate of the time until a disk is full, and the health check's warning."""

from __future__ import annotations

import pytest

from raftlog.broker.hosting.disk_forecast import DiskForecast
from raftlog.client.admin.health import judge
from raftlog.client.admin.readiness import why_not_ready
from tests.processing.test_status import World

GB = 10**9


def forecasts(free_at, seconds):
    forecast, found = DiskForecast(), []
    for now in range(0, seconds + 1, 10):
        forecast.add(now, free_at(now))
        found.append(forecast.full_in_s())
    return found


def test_a_steady_loss_of_free_space_is_extrapolated():
    assert forecasts(lambda now: 500 * GB - now * 50e6, 3600)[-1] == pytest.approx(6400)


def test_jumps_in_free_space_from_retention_are_ignored():
    assert set(forecasts(lambda now: 50 * GB - now % 60 * 50e6, 3600)) == {None}


def test_a_burst_counts_only_until_it_is_over():
    found = forecasts(lambda now: 50 * GB - min(now, 200) * 100e6, 600)
    assert found[20] == pytest.approx(300)
    assert found[-1] is None


def test_health_warns_but_the_broker_stays_ready():
    with World() as world:
        for seconds in range(0, 100, 10):
            world.cluster.disks[0].capacity = 20 * GB - seconds * 50 * 10**6
            cluster, topics = world.survey()
            world.loop.run_for(10)
    health = judge(cluster, topics)
    assert health.state == "attention"
    assert str(health).startswith("the disk of broker 0 will be full in 5.2m at the current rate, 1")
    assert why_not_ready(cluster, topics, lambda _: True) == ""
