"""Helpers for simulated clusters that use the same object store one after another."""

from __future__ import annotations

import random
from collections.abc import Iterator
from dataclasses import replace
from typing import Any

import pytest

from raftlog import aio
from raftlog.archive.cuts import Cut, CutIndex, newest_cut
from raftlog.archive.ownership import find_cut, save
from raftlog.broker.archiving.restore.archive_restore import finish_restore, restore_broker
from raftlog.broker.archiving.restore.takeover import Takeover
from raftlog.config import BrokerConfig
from raftlog.errors import CorruptBatch
from raftlog.state.metadata import FEATURE_LEVEL_MAX
from simulator.environment.bucket import SimBucket, SimStore
from simulator.environment.sim_cluster import SimCluster, broker_name


@pytest.fixture
def close_clusters(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Close the last cluster that a test creates. Earlier ones are closed when their successor is created."""
    last: list[SimCluster] = []
    make = SimCluster.__init__

    def note(self: SimCluster, *args: Any, **more: Any) -> None:
        make(self, *args, **more)
        last[:] = [self]

    monkeypatch.setattr(SimCluster, "__init__", note)
    yield
    for cluster in last:
        cluster.close()


class Site:
    """A cluster whose archive is at ``url``.

    If it is given an existing ``store``, the cluster does not start until :meth:`restore` is called.
    """

    def __init__(
        self,
        seed: int,
        brokers: int = 1,
        store: SimStore | None = None,
        url: str = "sim://a",
        storage: Any = None,
    ) -> None:
        config = BrokerConfig(archive=url, archive_interval_ms=1000, internal_partitions=1)
        self.cluster, self.url = SimCluster(seed, brokers, config=config), url
        self.cluster.storage = replace(self.cluster.storage, **(storage or {}))
        # Disable the simulator's invariant checks, because these tests lose data on purpose.
        self.cluster.loop.on_step = None
        self.cluster.store.on_remove = lambda name: None
        if store is None:
            self.cluster.start()
        else:
            self.cluster.store = store
        self.store = self.cluster.store
        self.store.sorts_listings = False
        self.bucket = self.folder(url)

    def folder(self, url: str) -> SimBucket:
        return SimBucket(self.store, f"{url.removeprefix('sim://')}/sim")

    def now_ms(self) -> int:
        return self.cluster.loop.wall_ms("client")

    def run(self, work: Any) -> Any:
        return self.cluster.run(work, node="client", seconds=600.0)

    def ask(self, use: Any) -> Any:
        """Call ``use`` with a new Log, and return its result."""

        async def work() -> Any:
            log = aio.Log(self.cluster.bootstrap, lambda _: self.cluster.client("client"))
            try:
                return await use(log)
            finally:
                await log.close()

        return self.run(work())

    def create(self, topic: str, **config: Any) -> None:
        self.ask(lambda log: log.create_topic(topic, partitions=1, config=config))

    def write(self, topic: str, numbers: Any, size: int = 0) -> list[int]:
        """Write one batch for each number, with the number as its key. Return the offsets."""

        async def write(log: aio.Log) -> list[int]:
            async with log.producer(linger_ms=0) as producer:
                values = ((b"%d" % n, random.Random(n).randbytes(size)) for n in numbers)
                return [(await (await producer.send(topic, value, key=key))).offset for key, value in values]

        return list(self.ask(write))

    def read(self, topic: str) -> tuple[list[int], list[tuple[int, int]]]:
        """Read the topic. Return the numbers of all records, and the offset ranges that are reported as
        missing.
        """

        async def read(log: aio.Log) -> tuple[list[int], list[tuple[int, int]]]:
            numbers, missing = [], []
            async with log.consumer(topic) as consumer:
                while True:
                    try:
                        async for record in consumer.records(until="end"):
                            numbers.append(int(record.key))
                        return numbers, missing
                    except CorruptBatch as error:
                        missing.append((error.offset, error.next_offset))
                        await consumer.seek((error.topic, error.partition), error.next_offset)

        found: tuple[list[int], list[tuple[int, int]]] = self.ask(read)
        return found

    def save(self) -> Cut:
        """Wait until the archive has a cut (cluster snapshot) with everything written so far, and return that
        cut.
        """
        loop, brokers = self.cluster.loop, self.cluster.brokers.values()
        now_s = loop.time()
        loop.run_until(lambda: any((each.cut_participant.saved_s or 0) > now_s for each in brokers), 120.0)
        loop.run_for(0.5)
        return self.newest()

    def newest(self) -> Cut:
        cut: Cut = self.run(newest_cut(self.bucket))
        return cut

    def topic_id(self, topic: str) -> bytes:
        return next(iter(self.cluster.brokers.values())).image.topics[topic].topic_id

    def chain(self, topic_id: bytes) -> Any:
        """Return where the newest cut (cluster snapshot) stores partition 0 of the topic.

        The result has (tail, piece) pairs. A tail is an archived log file, and a piece is the part of that
        file that belongs to one partition.
        """
        return self.run(CutIndex.read(self.bucket, self.newest())).chain((topic_id, 0))

    def path(self, name: str) -> str:
        return f"{self.url.removeprefix('sim://')}/sim/{name}"

    def flip(self, name: str, position: int) -> None:
        data, time_ms = self.store.objects[self.path(name)]
        changed = bytearray(data)
        changed[position] ^= 1
        self.store.objects[self.path(name)] = bytes(changed), time_ms

    def remove(self, name: str) -> None:
        del self.store.objects[self.path(name)]

    def kill(self) -> None:
        for broker_id in list(self.cluster.brokers):
            self.cluster.kill_broker(broker_id)

    def shut_down(self) -> None:
        cluster = self.cluster
        self.save()
        for broker in cluster.brokers.values():
            broker.is_saving_for_shutdown = True
        tails = [
            cluster.run(broker.save_groups(), node=broker_name(broker_id), seconds=300.0)
            for broker_id, broker in cluster.brokers.items()
        ]
        self.run(save(self.bucket, cluster.plan.cluster_id, FEATURE_LEVEL_MAX, tails, self.now_ms()))
        for broker_id in list(cluster.brokers):
            cluster.stop_broker(broker_id)

    def next(self, brokers: int = 1, url: str | None = None) -> Site:
        """Destroy this cluster and its disks. Return a new cluster on the same store, which is not restored
        yet.
        """
        self.kill()
        seed = self.cluster.random.getrandbits(32)
        self.cluster.close()
        following = Site(seed, brokers, self.store, url or self.url)
        loop = following.cluster.loop
        loop.run_for((self.now_ms() - following.now_ms()) / 1000)  # Every simulation begins at the same time.
        self.store.move(loop.wall_ms)
        return following

    def takeover(self, number: int | None = None) -> Takeover:
        cluster_id = self.cluster.plan.cluster_id
        newest = self.run(find_cut(self.bucket, cluster_id, has_data=False, take_over=True))
        return Takeover(self.bucket, cluster_id, newest, number)

    def restore(self, number: int | None = None) -> tuple[str, ...]:
        """Restore the cluster from the archive and start it. Return the messages about missing data."""
        cluster = self.cluster
        cut: Cut = self.run(self.takeover(number).take(self.now_ms(), take_over=True))
        for broker_id, disk in cluster.disks.items():
            work = restore_broker(disk, cluster.plan, broker_id, self.bucket, cut, self.url)
            cluster.run(work, node=broker_name(broker_id), seconds=600.0)
            cluster.disks[broker_id] = disk.kill()
        for broker_id, disk in cluster.disks.items():
            cluster.run(finish_restore(disk, cluster.plan, broker_id))
        cluster.start_all()
        return cut.missing
