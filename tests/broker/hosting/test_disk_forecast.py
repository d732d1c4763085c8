"""The estimate of the time until a disk is full, and the health check's warning."""

import pytest

from raftlog.broker.hosting.disk_forecast import DiskForecast
from raftlog.client.admin.health import judge
from raftlog.client.admin.readiness import why_not_ready
from simulator.environment.sim_cluster import broker_name
from tests.broker.archiving.archive_kit import ArchivedHost
from tests.broker.host_kit import SEGMENT_BYTES
from tests.processing.workers.workers_kit import StatusWorld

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
    with StatusWorld() as world:
        for seconds in range(0, 100, 10):
            world.cluster.disks[0].capacity = 20 * GB - seconds * 50 * 10**6
            cluster, topics = world.survey()
            world.loop.run_for(10)
    health = judge(cluster, topics)
    assert health.state == "attention"
    assert str(health).startswith("the disk of broker 0 will be full in 5.2m at the current rate, 1")
    assert why_not_ready(cluster, topics, lambda _: True) == ""


def test_a_short_outage_of_the_store_does_not_count_as_a_loss_of_space():
    forecast = DiskForecast()
    for now in range(0, 600, 10):
        forecast.add(now, 20 * GB, archived_bytes=80 * GB, can_delete_archived=now < 300)
        assert forecast.full_in_s() is None


@pytest.mark.slow
def test_archived_records_do_not_count_as_free_while_the_store_is_unreachable():
    """A broker deletes its copy of archived records only after the store has confirmed that it has them."""
    host = ArchivedHost(1, brokers=1, local_retention_bytes=1000 * SEGMENT_BYTES)
    host.produce(100)
    broker, disk = host.cluster.brokers[0], host.cluster.disks[0]
    host.wait(lambda: broker.archived_bytes() > 5 * SEGMENT_BYTES)
    copies = broker.archived_bytes()
    host.store.is_away = True
    host.produce(20)
    host.wait(lambda: broker.archive.fault, 120.0)

    # The disk loses a thousandth of the copies' size every second, and has a tenth of it left at the end.
    for seconds_left in range(500, 99, -10):
        disk.capacity = disk.used_bytes + copies * seconds_left // 1000
        host.cluster.run(broker.free_bytes(), node=broker_name(0))
        host.loop.run_for(10)
    assert broker.disk_forecast.full_in_s() == pytest.approx(100, rel=0.2)
    host.close()
