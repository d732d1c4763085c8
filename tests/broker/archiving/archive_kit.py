"""Helpers for simulated clusters that write to an archive, or are restored from one."""

import random
from collections.abc import AsyncIterator, Coroutine, Iterator, Sequence
from dataclasses import replace
from typing import Any

import pytest

from raftlog import aio
from raftlog.archive.bucket import ListedObject
from raftlog.archive.cuts import RUNNING, Cut, CutIndex, newest_cut, read_pieces
from raftlog.archive.ownership import find_cut, save, take
from raftlog.broker.recovery.from_archive.archive_restore import finish_restore, restore_broker
from raftlog.broker.recovery.from_archive.takeover import Takeover
from raftlog.client.admin.topics import Admin
from raftlog.config import BrokerConfig
from raftlog.errors import CorruptBatch
from raftlog.record.gap import GAP_OFFSETS
from raftlog.state.metadata import FEATURE_LEVEL_MAX
from simulator.environment.bucket import SimBucket, SimStore
from simulator.environment.sim_cluster import SimCluster, broker_name
from tests.broker.host_kit import SEGMENT_BYTES, TOPIC, Host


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
        *,
        has_archive: bool = True,
    ) -> None:
        config = BrokerConfig(
            archive=url if has_archive else None, archive_interval_ms=1000, internal_partitions=1
        )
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


# -- a cluster that may start from the archive of another ----------------------------------------------------

ARCHIVE = "sim://bucket"


class Restorable:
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


# -- a topic that keeps most of its records only in the archive ----------------------------------------------


class ArchivedHost(Host):
    """A cluster with an archive, and one topic whose replicas keep little data locally."""

    def __init__(self, seed: int, brokers: int = 3, **topic: Any) -> None:
        settings = {"local_retention_bytes": 2 * SEGMENT_BYTES, **topic}
        super().__init__(seed, brokers, topic=settings, archive="sim://bucket/folder")

    def log(self, node: str) -> aio.Log:
        """Return a Log for the simulated process ``node``."""
        return aio.Log(self.cluster.bootstrap, lambda _: self.cluster.client(node))

    @property
    def store(self) -> Any:
        return self.cluster.store

    def are_small(self, end: int) -> bool:
        """Return whether all replicas have dropped their local records below ``end``."""
        replicas = [self.find(broker_id) for broker_id in self.cluster.disks]
        return all(replica is not None and replica.log.start_offset >= end for replica in replicas)

    def check(self) -> None:
        """Check that a new consumer reads every record."""
        records = self.consume()
        assert [record.offset for record in records] == list(range(self.count))
        assert [int(record.value.partition(b":")[0]) for record in records] == list(range(self.count))


# -- the upkeep of archived volumes --------------------------------------------------------------------------


class Kept(Host):
    """A cluster with an archive, and one topic whose replicas keep all records locally."""

    def __init__(self, seed: int, brokers: int = 3, storage: Any = None, **topic: Any) -> None:
        settings = {"archive": "sim://bucket/folder", "archive_interval_ms": 60_000, "internal_partitions": 1}
        super().__init__(seed, brokers, topic=topic, storage=storage, **settings)
        # Disable the simulator's invariant checks, because these tests lose data on purpose.
        self.loop.on_step = None

    def log(self, node: str) -> aio.Log:
        return aio.Log(self.cluster.bootstrap, lambda _: self.cluster.client(node))

    @property
    def objects(self) -> dict[str, tuple[bytes, int]]:
        return self.cluster.store.objects

    @property
    def volumes(self) -> dict[str, bytes]:
        return {name: data for name, (data, _) in self.objects.items() if name.endswith(".vol")}

    def fill(self, count: int = 100) -> dict[str, bytes]:
        """Write records, wait until most of them are archived, and return the volumes."""
        self.produce(count)
        self.wait(lambda: len(self.leader.machine.volumes) == len(self.volumes) > 0)
        self.wait(lambda: self.leader.machine.volumes[-1].end_offset > self.count - 20)
        return self.volumes

    def alter(self, **settings: Any) -> None:
        self.cluster.run(self.log("admin").alter_topic(TOPIC, settings), node="admin")

    def check(self) -> None:
        """Check that a new consumer reads every record."""
        assert [record.offset for record in self.consume()] == list(range(self.count))

    def starts(self) -> list[int]:
        """Return the first local offset of each replica."""
        return [self.replica(broker_id).log.start_offset for broker_id in self.cluster.brokers]

    def losses(self) -> list[Any]:
        archives = [broker.archive for broker in self.cluster.brokers.values()]
        return [archive.losses for archive in archives if archive is not None]

    def lose_volumes(self) -> None:
        for name in self.volumes:
            del self.objects[name]


# -- cuts ----------------------------------------------------------------------------------------------------

FOLDER = "folder/sim"


class Cutting(Host):
    """A cluster with an archive, and one topic."""

    def __init__(self, seed: int, brokers: int = 3, **settings: Any) -> None:
        settings = {"archive_interval_ms": 1000, "internal_partitions": 1, **settings}
        super().__init__(seed, brokers, archive="sim://folder", **settings)
        self.bucket = SimBucket(self.cluster.store, FOLDER)

    def log(self, node: str) -> aio.Log:
        return aio.Log(self.cluster.bootstrap, lambda _: self.cluster.client(node))

    @property
    def numbers(self) -> list[int]:
        """The numbers of the cuts in the archive, in ascending order."""
        names = sorted(name for name in self.cluster.store.objects if "/cuts/" in name)
        return [int(name.rpartition("/")[2], 16) for name in names]

    @property
    def tails(self) -> set[str]:
        names = self.cluster.store.objects
        return {name.removeprefix(f"{FOLDER}/") for name in names if "/tails/" in name}

    async def create_alone(self) -> None:
        """Create a topic that has one unreplicated partition on each broker."""
        client = self.client("admin")
        await Admin(client).create_topic("alone", len(self.cluster.disks), 1, None, False, 60.0)
        await client.close()

    def wait_for_cut(self, seconds: float = 60.0) -> None:
        """Wait until the archive has a cut (cluster snapshot) with all of the topic's records."""
        self.wait(lambda: len(set(last_indexes(self))) == 1, seconds)

    def newest(self) -> Cut:
        if not self.numbers:
            return Cut(0, b"", "", 5, RUNNING, 0, ())
        return at_once(newest_cut(StillBucket(self.cluster.store, FOLDER)))

    def pieces(self) -> CutIndex:
        """Return an index of where the newest cut (cluster snapshot) stores each partition's log."""
        found, bucket = CutIndex(self.bucket), StillBucket(self.cluster.store, FOLDER)
        for tail in self.newest().tails:
            found.add(tail, at_once(read_pieces(bucket, tail)))
        return found

    def metadata_leader(self) -> int:
        (broker_id,) = [
            broker_id
            for broker_id, broker in self.cluster.brokers.items()
            if broker.metadata.replica.staged is not None
        ]
        return broker_id


class StillBucket(SimBucket):
    """A bucket that responds immediately, so that a test can inspect the archive without advancing the
    simulation.
    """

    async def read(self, name: str, start: int = 0, size: int | None = None) -> bytes:
        data = self._store.objects[self._folder + name][0]
        return data[start : None if size is None else start + size]

    async def list(self, folder: str, after: str = "") -> AsyncIterator[Sequence[ListedObject]]:
        names = sorted(name for name in self._store.objects if name.startswith(f"{self._folder}{folder}/"))
        yield [ListedObject(name.removeprefix(self._folder), 0, 0) for name in names]


def at_once[T](work: Coroutine[Any, Any, T]) -> T:
    """Run a coroutine that never suspends, and return its result."""
    try:
        work.send(None)
    except StopIteration as end:
        result: T = end.value
        return result
    raise AssertionError("the coroutine should have finished without suspending")


def last_indexes(host: Cutting) -> tuple[int, int]:
    """Return the partition's last index in the newest cut, and its leader's applied index."""
    spec = host.leader.log.spec
    return host.pieces().end(spec.topic_id, 0)[0], host.leader.machine.applied_index


# -- the loss of a whole cluster -----------------------------------------------------------------------------

SAVED, LOST, NEW = 10, 20, 30
FIRST = SAVED + GAP_OFFSETS
"""The offset of the first record after the loss."""


async def send(log: Any, topic: str, first: int, count: int, **options: Any) -> list[int]:
    """Send numbers, and return their offsets."""
    async with log.producer() as producer:
        return [
            (await (await producer.send(topic, b"%d" % number, **options))).offset
            for number in range(first, first + count)
        ]


def lose(first: Restorable) -> None:
    """Destroy all processes and disks of a cluster, without saving a final snapshot to the archive."""
    for broker_id in list(first.cluster.brokers):
        first.cluster.kill_broker(broker_id)
    first.cluster.close()


def wait_for_cut(cluster: Restorable) -> None:
    """Wait until the archive has a cut (cluster snapshot) with everything acknowledged so far."""
    loop = cluster.cluster.loop
    since_ms = next(iter(cluster.cluster.brokers.values())).wall_ms()

    async def is_saved() -> bool:
        cut = await newest_cut(cluster.bucket)
        return cut is not None and cut.kind == RUNNING and cut.wall_ms > since_ms

    while not cluster.run(is_saved()):
        loop.run_for(1.0)
