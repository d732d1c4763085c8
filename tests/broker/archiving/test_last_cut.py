"""Each broker saves its partitions to the archive before the whole cluster stops."""

from __future__ import annotations

from simulator.environment.sim_cluster import broker_name
from tests.broker.archiving.test_cut_maker import Cutting

PARTITIONS = 40


def test_partitions_are_saved_concurrently() -> None:
    """Each takes some requests, and a broker may lead thousands."""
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
