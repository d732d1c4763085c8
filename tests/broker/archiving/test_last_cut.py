"""Each broker saves its partitions to the archive before the whole cluster stops."""

import pytest

from raftlog.archive.ownership import save
from raftlog.broker.recovery.from_archive.archive_restore import is_complete
from raftlog.state.metadata import FEATURE_LEVEL_MAX
from simulator.environment.sim_cluster import broker_name
from tests.broker.archiving.archive_kit import Cutting, Site, close_clusters  # noqa: F401

PARTITIONS = 40


@pytest.mark.slow
def test_partitions_are_saved_concurrently() -> None:
    """Each partition needs several requests, and a broker may lead thousands."""
    host = Cutting(61, 1)
    log = host.log("writer")

    async def write() -> None:
        await log.create_topic("many", PARTITIONS)
        async with log.producer(linger_ms=0) as producer:
            for partition in range(PARTITIONS):
                await producer.send("many", b"value", partition=partition)

    host.cluster.run(write(), node="writer")
    host.wait(lambda: host.cluster.brokers[0].archive is not None)
    host.cluster.store.latency = (0.1, 0.1)
    began = host.loop.time()
    host.cluster.run(host.cluster.brokers[0].save_groups(), node=broker_name(0), seconds=100.0)
    assert host.loop.time() - began < PARTITIONS * 0.1 / 2
    host.close()


@pytest.mark.quick_cases("0.0-delete")
@pytest.mark.usefixtures("close_clusters")
@pytest.mark.parametrize("policy", ["delete", "compact"])
@pytest.mark.parametrize("delay_s", [0.0, 0.02, 0.03])
def test_the_partition_of_a_moving_leader_is_saved_in_the_next_attempt(policy: str, delay_s: float) -> None:
    site = Site(7, brokers=3)
    cluster, brokers = site.cluster, site.cluster.brokers
    site.create("hops", cleanup_policy=policy)
    site.write("hops", range(10))
    site.save()
    site.store.latency = (0.1, 0.1)
    replicas = {
        broker_id: next(each for each in broker.replicas if each.log.spec.topic_id == site.topic_id("hops"))
        for broker_id, broker in brokers.items()
    }
    (old,) = (broker_id for broker_id, each in replicas.items() if each.staged is not None)
    new = next(broker_id for broker_id in brokers if broker_id != old)
    for broker in brokers.values():
        broker.is_saving_for_shutdown = True

    def save_on(broker_id: int):
        return cluster.run(brokers[broker_id].save_groups(), node=broker_name(broker_id), seconds=100.0)

    def move_leader() -> None:
        replicas[old].node.transfer_leadership(replicas[new].log.spec.replica_id, brokers[old].now_ms())
        brokers[old].mark(replicas[old])

    tails = [save_on(broker_id) for broker_id in brokers if broker_id != old]
    cluster.loop.call_later(delay_s, move_leader)
    tails.append(save_on(old))
    assert not site.run(is_complete(site.bucket, tails))
    for backoff_s in (0.0, 0.5, 1.0, 2.0):  # Retry with backoff, as the metadata actor does.
        cluster.loop.run_for(backoff_s)
        tails = [save_on(broker_id) for broker_id in brokers]
        if site.run(is_complete(site.bucket, tails)):
            break
    else:
        pytest.fail("the partition was never saved")
    site.run(save(site.bucket, cluster.plan.cluster_id, FEATURE_LEVEL_MAX, tails, 0))
    restored = site.next()
    assert restored.restore() == ()
    assert restored.read("hops") == ([*range(10)], [])
