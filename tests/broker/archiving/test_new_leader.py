"""A new leader of a compacted partition does not delay restore points.

A cut needs the archive's copies of that partition's volume files. The new leader has not uploaded them
itself, so it must first find them there.
"""

import pytest

from raftlog.archive.volumes import volume_name
from tests.broker.archiving.archive_kit import Site, close_clusters

pytestmark = pytest.mark.usefixtures(close_clusters.__name__)


def site_with_compacted_topic():
    site = Site(1, 3)
    site.cluster.config = site.cluster.config.model_copy(update={"preferred_leader_after_ms": 10**9})
    site.kill()
    site.cluster.start_all()
    site.create("orders")
    site.create("state", cleanup_policy="compact", min_compaction_lag_ms=0, segment_bytes=64 << 10)
    site.write("state", range(40), 2000)

    site.cluster.loop.run_until(lambda: leader_of_state(site).machine.volumes, 120.0)
    site.save()
    return site


def leader_of_state(site):
    replicas = (each for broker in site.cluster.brokers.values() for each in broker.replicas)
    return next(each for each in replicas if each.log.spec.topic == "state" and each.is_serving)


def move_leader(site, successor=None):
    """Transfer the leadership of the compacted partition, and return the former leader."""
    leader = leader_of_state(site)
    replicas = (each for broker in site.cluster.brokers.values() for each in broker.replicas)
    if successor is None:
        successor = next(each for each in replicas if each.log.spec.topic == "state" and each is not leader)

    leader.node.transfer_leadership(successor.replica_id, leader.host.now_ms())
    leader.host.mark(leader)
    site.cluster.loop.run_until(lambda: successor.is_serving, 10.0)
    return leader


@pytest.mark.quick_cases(3)
@pytest.mark.parametrize("delay_s", range(12))
def test_a_deleted_topic_gets_its_restore_point_at_once_after_another_topics_leader_has_moved(delay_s):
    site = site_with_compacted_topic()
    loop = site.cluster.loop
    move_leader(site)
    loop.run_for(delay_s)
    site.write("state", [40])
    site.write("orders", range(3))

    began_s = loop.time()
    site.ask(lambda log: log.delete_topic("orders", require_point=True))
    assert loop.time() - began_s < 1

    site.ask(lambda log: log.restore_topic("orders"))
    assert site.read("orders") == ([0, 1, 2], [])


@pytest.mark.slow
def test_a_returning_leader_does_not_trust_the_copies_of_its_earlier_term():
    site = site_with_compacted_topic()
    site.cluster.loop.run_for(12.0)
    former = move_leader(site)
    name = volume_name(site.topic_id("state"), 0, former.machine.volumes[0])
    site.remove(name)
    move_leader(site, former)

    site.ask(lambda log: log.mark_point("after-the-return"))
    assert site.path(name) in site.store.objects
