"""A cluster never underestimates how much data would be lost if all of its disks failed."""

import pytest

from raftlog.cli.status import archive_line
from raftlog.client.admin.descriptions import ClusterDescription
from raftlog.client.admin.health import archive_problems, unsaved_s
from tests.broker.archiving.archive_kit import Cutting

AWAY_S = 80


def describe(host: Cutting) -> ClusterDescription:
    async def ask() -> ClusterDescription:
        async with host.log("admin") as log:
            return await log.describe_cluster()

    return host.cluster.run(ask(), node="admin")


def without_store(seed: int) -> Cutting:
    """Create a cluster with a record that could not be archived for ``AWAY_S`` seconds."""
    host = Cutting(seed)
    host.produce(1)
    host.wait_for_cut()
    host.cluster.store.is_away = True
    host.produce(1)
    host.loop.run_for(AWAY_S)
    return host


def restart(host: Cutting, *brokers: int) -> None:
    for each in brokers:
        host.cluster.kill_broker(each)
    for each in brokers:
        host.cluster.start_broker(each)
    host.loop.run_for(10.0)


def test_a_broker_restart_does_not_reset_the_reported_archive_lag() -> None:
    host = without_store(1)
    restart(host, 0)
    cluster = describe(host)
    assert (unsaved_s(cluster) or 0) >= AWAY_S
    assert any("lacks the records acknowledged" in str(each) for each in archive_problems(cluster))
    host.close()


@pytest.mark.slow
def test_after_a_full_restart_the_archive_lag_is_at_least_the_longest_uptime() -> None:
    host = without_store(2)
    restart(host, 0, 1, 2)
    host.loop.run_for(40.0)
    restart(host, 0)
    cluster = describe(host)
    assert (unsaved_s(cluster) or 0) >= 40
    assert "at least the last" in (archive_line(cluster) or "")
    host.cluster.store.is_away = False
    host.loop.run_for(60.0)
    assert "now, the last" in (archive_line(describe(host)) or "")
    host.close()


@pytest.mark.slow
def test_omitted_partitions_are_still_reported_while_the_cluster_is_idle() -> None:
    host = Cutting(4)
    host.cluster.run(host.create_alone(), node="admin")
    host.produce(1)
    host.wait_for_cut()
    host.cluster.cut_power(next(each for each in host.cluster.brokers if each != host.metadata_leader()))
    host.wait(lambda: host.newest().left_out, 200.0)
    host.loop.run_for(10.0)
    assert max(each.left_out for each in describe(host).brokers) == 1
    host.close()
