"""A broker stops reporting a failed upload once another leader has taken the partition over."""

import pytest

from tests.broker.archiving.archive_kit import Site, close_clusters

pytestmark = pytest.mark.usefixtures(close_clusters.__name__)


@pytest.mark.slow
def test_a_former_leader_forgets_its_failed_upload_after_the_outage() -> None:
    site = Site(1, 3)
    loop = site.cluster.loop
    site.cluster.config = site.cluster.config.model_copy(update={"preferred_leader_after_ms": 10**9})
    site.kill()
    site.cluster.start_all()
    site.ask(lambda log: log.create_topic("quiet", partitions=6))
    site.create("orders", segment_bytes=64 << 10)
    site.save()
    replicas = [each for broker in site.cluster.brokers.values() for each in broker.replicas]
    leader = next(each for each in replicas if each.log.spec.topic == "orders" and each.is_serving)

    site.store.is_away = True
    site.write("orders", range(40), 2000)
    loop.run_until(lambda: "volumes" in leader.host.archive._faults, 120.0)
    successor = next(each for each in leader.node.conf.voters if each != leader.replica_id)
    leader.node.transfer_leadership(successor, leader.host.now_ms())
    leader.host.mark(leader)
    loop.run_for(60.0)

    site.store.is_away = False
    site.save()
    loop.run_for(60.0)
    assert not leader.is_serving
    assert any(each.is_serving for each in leader.host.replicas)
    assert [broker.archive.fault for broker in site.cluster.brokers.values()] == [""] * 3
