"""A partition with many archived volumes costs no more to run than one with few."""

import pytest

from raftlog.broker.archiving.volumes.archive_upkeep import FIRST_SCAN_S
from raftlog.controller.reconcile import Policy
from simulator.faults.reassignments import Reassignments
from tests.broker.archiving.archive_kit import close_clusters  # noqa: F401
from tests.growth.aged_archive import FILLER, TOPIC, add_volume, aged_site, find_leader, read_one
from tests.growth.counting import assert_flat, counted

pytestmark = pytest.mark.usefixtures("close_clusters")


def measure(volumes):
    """Return the work for one more volume, for one cut and for one round of retention."""
    site = aged_site(volumes)
    assert site.restore() == ()
    loop = site.cluster.loop
    loop.run_for(FIRST_SCAN_S + 10.0)
    add_volume(site)
    site.save()
    with counted() as volume:
        add_volume(site)
        site.save()
    with counted() as cut:
        site.write(TOPIC, [0])
        site.save()
    leader = find_leader(site)
    size = sum(each.data_bytes for each in leader.machine.volumes) + leader.log.size_bytes
    site.ask(lambda log: log.alter_topic(TOPIC, {"retention_bytes": size - 10 * len(FILLER)}))
    loop.run_until(lambda: leader.machine.log_start > 0, 10.0)
    start = leader.machine.log_start
    site.write(TOPIC, [0], size=2 * len(FILLER))
    with counted() as retention:
        loop.run_for(10.0)
    assert start < leader.machine.log_start < 30
    site.kill()
    site.cluster.close()
    return volume, cut, retention


@pytest.mark.slow
@pytest.mark.parametrize(("young", "aged"), [(1001, 20_175), (1001, 100_100), (990, 100_000)])
def test_a_volume_a_cut_and_retention_cost_the_same_at_any_age(young, aged):
    """The list's length varies between two bundlings. It is shortest with 1,001 volumes, and almost longest
    with 100,100.
    """
    for few, many in zip(measure(young), measure(aged), strict=True):
        assert_flat(few, many)


@pytest.mark.slow
def test_the_long_list_of_an_earlier_release_is_bundled():
    offsets = {0, 12_345, 29_999}
    site = aged_site(30_000, readable=offsets, is_bundled=False)
    assert site.restore() == ()
    site.cluster.loop.run_until(
        lambda: (leader := find_leader(site)) and len(leader.log.volumes.listed) <= 1000, 60.0
    )
    site.save()
    site = site.next()
    assert site.restore() == ()
    assert {read_one(site, offset) for offset in offsets} == offsets


@pytest.mark.slow
def test_a_partition_with_a_million_volumes_is_restored_elects_a_leader_and_gains_a_replica():
    offsets = {0, 500_001, 999_999}
    site = aged_site(1_000_000, brokers=3, readable=offsets)
    assert site.restore() == ()
    cluster, loop = site.cluster, site.cluster.loop
    add_volume(site)
    lost = find_leader(site).host.broker_id
    cluster.kill_broker(lost)
    loop.run_until(lambda: find_leader(site) is not None, 10.0)
    mover = Reassignments(cluster, Policy(brokers=3), {lost})
    joined = cluster.join_broker()
    mover.run_controller()

    def has_joined():
        leader = find_leader(site)
        return leader is not None and joined in {leader.hosts.get(each) for each in leader.node.conf.voters}

    loop.run_until(has_joined, 300.0)
    (replica,) = [each for each in cluster.brokers[joined].replicas if each.log.spec.topic == TOPIC]
    assert replica.log.volumes.listed == find_leader(site).machine.volumes
    loop.run_for(FIRST_SCAN_S + 60.0)
    assert not find_leader(site).archiving.upkeep.missing()
    assert {read_one(site, offset) for offset in offsets} == offsets
