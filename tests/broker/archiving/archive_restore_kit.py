"""Helpers that test_archive_restore.py shares with other tests."""

from __future__ import annotations

from typing import Any

from raftlog import aio
from raftlog.archive.cuts import Cut
from raftlog.archive.ownership import find_cut, save, take
from raftlog.broker.archiving.restore.archive_restore import finish_restore, restore_broker
from raftlog.config import BrokerConfig
from simulator.environment.bucket import SimBucket
from simulator.environment.sim_cluster import SimCluster, broker_name

ARCHIVE = "sim://bucket"


class Archived:
    """A simulated cluster with an archive."""

    def __init__(self, seed: int, brokers: int, store: Any = None) -> None:
        self.cluster = SimCluster(seed, brokers, config=BrokerConfig(archive=ARCHIVE))
        if store is None:
            self.cluster.start()
        else:
            self.cluster.store = store
            self._restore()
        self.bucket = SimBucket(self.cluster.store, "bucket/sim")

    def _restore(self) -> None:
        cluster, bucket = self.cluster, SimBucket(self.cluster.store, "bucket/sim")

        async def begin() -> Cut:
            cluster_id = cluster.plan.cluster_id
            found = await find_cut(bucket, cluster_id, has_data=False, take_over=True)
            cut = await take(bucket, cluster_id, found, 0, take_over=True)
            assert cut is not None
            return cut

        cut = cluster.run(begin())
        for broker_id, disk in cluster.disks.items():
            cluster.run(
                restore_broker(disk, cluster.plan, broker_id, bucket, cut), node=broker_name(broker_id)
            )
            cluster.disks[broker_id] = disk.kill()
        for broker_id, disk in cluster.disks.items():
            cluster.run(finish_restore(disk, cluster.plan, broker_id))
            cluster.start_broker(broker_id)
        cluster.exchange_addresses()
        for broker_id, broker in cluster.brokers.items():
            cluster.run(broker.ready(), node=broker_name(broker_id))

    def run(self, work: Any) -> Any:
        return self.cluster.run(work, node="client", seconds=300.0)

    def log(self) -> aio.Log:
        return aio.Log(self.cluster.bootstrap, lambda _: self.cluster.client("client"))

    def stop(self) -> None:
        """Write a final snapshot of the cluster to the archive, and stop the cluster cleanly."""
        cluster = self.cluster
        cluster.loop.run_until(
            lambda: all(each.archive is not None for each in cluster.brokers.values()), 60.0
        )
        tails = [
            cluster.run(broker.save_groups(), node=broker_name(broker_id), seconds=300.0)
            for broker_id, broker in cluster.brokers.items()
        ]
        cluster.run(save(self.bucket, cluster.plan.cluster_id, 5, tails, 0))
        for broker_id in list(cluster.brokers):
            cluster.stop_broker(broker_id)
        cluster.close()
