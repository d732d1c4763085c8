"""A cluster stops and loses all of its disks, and a new cluster is restored from the archive."""

import random
import subprocess
import sys

import pytest

from raftlog import aio
from raftlog.archive.cuts import Cut, newest_cut
from raftlog.archive.ownership import find_cut, take
from raftlog.broker.bootstrap.founding import interrupted_restore_plan
from raftlog.broker.recovery.from_archive.archive_restore import finish_restore, restore_broker
from raftlog.config import BrokerConfig
from raftlog.storage.identity import find_identity
from raftlog.storage.store import BrokerStore
from simulator.environment.bucket import SimBucket, SimStore
from simulator.environment.sim_cluster import SimCluster, broker_name
from tests.broker.archiving.archive_kit import ARCHIVE, Restorable


@pytest.mark.slow
def test_everything_is_restored_on_a_different_number_of_brokers() -> None:
    first = Restorable(1, 3)

    async def write() -> None:
        log = first.log()
        await log.create_topic("orders", partitions=4)
        await log.create_topic("prices", config={"cleanup_policy": "compact"})
        async with log.producer() as producer:
            for number in range(200):
                await producer.send("orders", b"%d" % number, partition=number % 4)
                await producer.send("prices", b"%d" % number, key=b"%d" % (number % 5))
        async with log.consumer("orders", group="billing") as consumer:
            records = []
            while len(records) < 100:
                records += await consumer.poll(10.0, max_records=100 - len(records))
            await consumer.commit()
        await log.close()

    first.run(write())
    first.stop()
    second = Restorable(2, 2, first.cluster.store)

    async def read() -> None:
        log = second.log()
        async with log.consumer("orders") as consumer:
            records = [record async for record in consumer.records(until="end")]
        assert sorted(int(record.value) for record in records) == list(range(200))
        async with log.consumer("prices") as consumer:
            prices = {record.key: record.value async for record in consumer.records(until="end")}
        assert prices == {b"%d" % (number % 5): b"%d" % number for number in range(195, 200)}
        async with log.consumer("orders", group="billing") as consumer:
            rest = []
            while len(rest) < 100:
                rest += await consumer.poll(timeout=10.0)
            await consumer.commit()
        assert len(rest) == 100
        async with log.producer() as producer:
            written = await (await producer.send("orders", b"200", partition=0))
        assert written.offset == 50
        await log.close()

    second.run(read())
    second.cluster.close()


def write_and_restore() -> list[int]:
    """Write two records, restore a second cluster from the archive, and return the values that it reads."""
    first = Restorable(1, 1)

    async def write() -> None:
        log = first.log()
        await log.create_topic("orders")
        async with log.producer() as producer:
            for number in range(2):
                await producer.send("orders", b"%d" % number)
        await log.close()

    first.run(write())
    first.stop()
    second = Restorable(2, 1, first.cluster.store)

    async def read() -> list[int]:
        log = second.log()
        async with log.consumer("orders") as consumer:
            values = [int(record.value) async for record in consumer.records(until="end")]
        await log.close()
        return values

    values: list[int] = second.run(read())
    second.cluster.close()
    return values


@pytest.mark.slow
def test_restore_works_with_assertions_disabled() -> None:
    """``python -O`` removes assertions, so the restore must not depend on their side effects."""
    program = f"from {__name__} import write_and_restore; print(write_and_restore())"
    ran = subprocess.run([sys.executable, "-O", "-c", program], capture_output=True, text=True, check=False)
    assert ran.stdout == "[0, 1]\n", ran.stderr[-2000:]


def test_an_interrupted_restore_can_be_completed() -> None:
    """The first attempt copies the data to all three brokers, but marks only one of them as restored."""
    first = Restorable(1, 3)
    first.stop()
    cluster = SimCluster(2, 3, config=BrokerConfig(archive=ARCHIVE))
    cluster.store, plan = first.cluster.store, cluster.plan
    bucket = SimBucket(cluster.store, "bucket/sim")
    cut = cluster.run(newest_cut(bucket))

    def restore(finished: int) -> None:
        for broker_id, disk in cluster.disks.items():
            cluster.run(restore_broker(disk, plan, broker_id, bucket, cut), node=broker_name(broker_id))
            cluster.disks[broker_id] = disk.kill()
        for broker_id, disk in list(cluster.disks.items())[:finished]:
            cluster.run(finish_restore(disk, plan, broker_id))

    restore(1)
    identities = {each: cluster.run(find_identity(disk)) for each, disk in cluster.disks.items()}
    assert interrupted_restore_plan(identities) is not None
    restore(3)
    identities = {each: cluster.run(find_identity(disk)) for each, disk in cluster.disks.items()}
    assert interrupted_restore_plan(identities) is None
    cluster.close()


@pytest.mark.slow
def test_replicas_are_equal_after_an_interrupted_restore() -> None:
    """Each attempt writes a new cut (cluster snapshot) to take ownership of the archive, so the two attempts
    restore from different cuts.
    """
    first = Restorable(1, 3)

    async def write() -> None:
        log = first.log()
        await log.create_topic("orders")
        async with log.producer() as producer:
            await producer.send("orders", b"1")
        await log.close()

    first.run(write())
    first.stop()
    cluster = SimCluster(2, 3, config=BrokerConfig(archive=ARCHIVE))
    cluster.store, plan = first.cluster.store, cluster.plan
    bucket = SimBucket(cluster.store, "bucket/sim")

    async def begin() -> Cut:
        found = await find_cut(bucket, plan.cluster_id, has_data=False, take_over=False)
        cut = await take(bucket, plan.cluster_id, found, 0)
        assert cut is not None
        return cut

    for finished in (1, 3):
        cut = cluster.run(begin())
        for broker_id, disk in cluster.disks.items():
            cluster.run(restore_broker(disk, plan, broker_id, bucket, cut), node=broker_name(broker_id))
            cluster.disks[broker_id] = disk.kill()
        for broker_id, disk in list(cluster.disks.items())[:finished]:
            cluster.run(finish_restore(disk, plan, broker_id))
    ends = set()
    for broker_id, disk in cluster.disks.items():
        identity = cluster.run(find_identity(disk))
        assert identity is not None
        opening = BrokerStore.open(disk, disk_id=identity.disk_id)
        store = cluster.run(opening, node=broker_name(broker_id))
        logs = store.logs.values()
        ends.add(tuple(sorted((log.spec.topic_id, log.last_index, log.last_crc) for log in logs)))
        cluster.run(store.close(), node=broker_name(broker_id))
    assert len(ends) == 1
    cluster.close()


def test_a_resumed_restore_does_not_copy_the_same_data_again() -> None:
    """Copying the volumes of compacted topics can take hours."""
    first = Restorable(1, 1)

    async def write() -> None:
        log = first.log()
        await log.create_topic("prices", config={"cleanup_policy": "compact"})
        async with log.producer() as producer:
            for number in range(20):
                await producer.send("prices", b"%d" % number, key=b"%d" % (number % 5))
        await log.close()

    first.run(write())
    first.stop()
    cluster = SimCluster(2, 1, config=BrokerConfig(archive=ARCHIVE))
    cluster.store, bucket = first.cluster.store, SimBucket(first.cluster.store, "bucket/sim")
    cut = cluster.run(newest_cut(bucket))
    for _ in range(2):
        cluster.run(restore_broker(cluster.disks[0], cluster.plan, 0, bucket, cut), node=broker_name(0))
        cluster.disks[0] = cluster.disks[0].kill()
        for name in [name for name in cluster.store.objects if "/volumes/" in name]:
            del cluster.store.objects[name]
    cluster.run(finish_restore(cluster.disks[0], cluster.plan, 0))
    cluster.start_broker(0)
    cluster.run(cluster.brokers[0].ready(), node=broker_name(0))

    async def read() -> None:
        log = aio.Log(cluster.bootstrap, lambda _: cluster.client("client"))
        async with log.consumer("prices") as consumer:
            prices = {record.key: record.value async for record in consumer.records(until="end")}
        assert prices == {b"%d" % (number % 5): b"%d" % number for number in range(15, 20)}
        await log.close()

    cluster.run(read(), node="client", seconds=300.0)
    cluster.close()


@pytest.mark.slow
def test_restore_time_does_not_grow_with_twenty_times_the_data() -> None:
    """Each request to the store takes 50 ms. The records stay in the archive, and are not copied."""
    seconds = []
    for count in (50, 1000):
        first = Restorable(1, 1)

        async def write(first: Restorable = first, count: int = count) -> None:
            log = first.log()
            await log.create_topic("orders", config={"segment_bytes": 64 << 10})
            async with log.producer(compression="none") as producer:
                for number in range(count):
                    await producer.send("orders", b"%d:" % number + b"x" * 1000)
            await log.close()

        first.run(write())
        first.stop()
        cluster = SimCluster(2, 1, config=BrokerConfig(archive=ARCHIVE))
        cluster.store = SimStore(random.Random(1), lambda: 0, latency=(0.05, 0.05))
        cluster.store.objects = first.cluster.store.objects
        bucket, began = SimBucket(cluster.store, "bucket/sim"), cluster.loop.time()
        cut = cluster.run(newest_cut(bucket))
        cluster.run(restore_broker(cluster.disks[0], cluster.plan, 0, bucket, cut), node=broker_name(0))
        seconds.append(cluster.loop.time() - began)
        cluster.close()
    assert seconds[1] < 1.1 * seconds[0] < 2.0


@pytest.mark.slow
def test_partitions_are_restored_concurrently() -> None:
    """Each partition needs a request and several syncs, and a cluster may have thousands."""
    count = 200
    first = Restorable(1, 1)

    async def write() -> None:
        log = first.log()
        await log.create_topic("many", partitions=count)
        async with log.producer() as producer:
            for partition in range(count):
                await producer.send("many", b"value", partition=partition)
        await log.close()

    first.run(write())
    first.stop()
    cluster = SimCluster(2, 1, config=BrokerConfig(archive=ARCHIVE))
    cluster.store = SimStore(random.Random(1), lambda: 0, latency=(0.05, 0.05))
    cluster.store.objects = first.cluster.store.objects
    bucket, began = SimBucket(cluster.store, "bucket/sim"), cluster.loop.time()
    cut = cluster.run(newest_cut(bucket))
    restoring = restore_broker(cluster.disks[0], cluster.plan, 0, bucket, cut)
    cluster.run(restoring, node=broker_name(0), seconds=100.0)
    assert cluster.loop.time() - began < count * 0.05 / 4
    cluster.close()
