"""Continues a simulated cluster whose disks and archive are in a pickle, and adds archived volumes.

This program also runs with release 1.2.0, so it uses only what that release's simulator has. Usage:
``many_volumes.py FILE LEVEL``, where LEVEL is the feature level at which the cluster is to run.
"""

import pickle
import sys
from dataclasses import replace
from pathlib import Path

from raftlog import aio
from raftlog.config import BrokerConfig
from raftlog.state.metadata import FEATURE_LEVEL_MAX
from simulator.environment.sim_cluster import SimCluster

RECORDS = 6
"""Each record fills a segment, and becomes a volume."""


def main(path, level):
    cluster = SimCluster(1, 1, config=BrokerConfig(archive="sim://a", internal_partitions=1))
    cluster.loop.on_step = None
    cluster.storage = replace(cluster.storage, volume_bytes=1)
    if FEATURE_LEVEL_MAX >= 10:
        cluster.storage = replace(cluster.storage, volumes_per_bundle=2, volume_list_length=4)
    if path.exists():
        files, cluster.store.objects = pickle.loads(path.read_bytes())
        for name, data in files.items():
            cluster.disks[0].put(name, data)
        # With the same seed, each run would draw the same names for archived files, and overwrite them.
        cluster.loop._system_random.seed(path.stat().st_size)
        cluster.start_all()
    else:
        cluster.start()

    async def work():
        async with aio.Log(cluster.bootstrap, lambda _: cluster.client("client")) as log:
            if level == FEATURE_LEVEL_MAX:
                await log.upgrade()
            settings = {"segment_bytes": 64 << 10, "local_retention_bytes": 0}
            await log.create_topic("t", partitions=1, config=settings, exist_ok=True)
            async with log.producer(compression="none") as producer:
                for _ in range(RECORDS):
                    await (await producer.send("t", bytes(64 << 10)))

    async def read():
        log = aio.Log(cluster.bootstrap, lambda _: cluster.client("client"))
        async with log, log.consumer("t") as consumer:
            return [record.offset async for record in consumer.records(until="end")]

    cluster.run(work(), node="client")
    cluster.loop.run_for(60.0)
    offsets = cluster.run(read(), node="client")
    assert offsets == list(range(len(offsets)))
    (replica,) = [each for each in cluster.brokers[0].replicas if each.log.spec.topic == "t"]
    assert replica.log.start_offset >= len(offsets) - 1
    print(len(offsets), "records in", len(replica.machine.volumes), "entries")
    cluster.stop_broker(0)
    disk = cluster.disks[0]
    path.write_bytes(
        pickle.dumps(({name: disk.content(name) for name in disk.paths()}, cluster.store.objects))
    )
    cluster.close()


main(Path(sys.argv[1]), int(sys.argv[2]))
