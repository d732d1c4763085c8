"""Tests for looking up the offsets of many partitions at once."""

import asyncio

from raftlog import aio
from raftlog.client.consumer.offsets import OffsetFinder
from raftlog.errors import RequestTimeout, UnknownTopic
from raftlog.net.rpc_records import OFFSET_LATEST, ListOffsetsRequest
from tests.client.consumer_kit import TOPIC, consume, fill
from tests.client.fake_cluster import SimWorld


def test_each_leader_is_asked_once(world: SimWorld) -> None:
    for partition in world.cluster.create(TOPIC, 30):
        fill(partition, 0, 10)

    async def work(consumer: aio.Consumer) -> None:
        await consumer.poll(timeout=5)
        before = world.cluster.count(ListOffsetsRequest)
        lag = await consumer.lag()
        assert len(lag) == 30
        asked = world.cluster.count(ListOffsetsRequest) - before
        assert asked == 2 * len(world.cluster.brokers), (
            "each leader should get one request for start offsets and one for end offsets"
        )

    consume(world, work)


def test_a_partition_without_a_leader_holds_up_no_other(world: SimWorld) -> None:
    partitions = world.cluster.create(TOPIC, 6)
    for partition in partitions:
        fill(partition, 0, 10)
    deleted = world.cluster.create("deleted")
    world.cluster.move(partitions[2], None)
    world.cluster.move(partitions[3], None)

    async def work() -> None:
        client = world.client()
        views = (await client.topic(TOPIC, timeout=5)).partitions
        (gone,) = (await client.topic("deleted", timeout=5)).partitions
        assert deleted[0].topic_id == gone.topic_id
        world.cluster.delete("deleted")
        began = world.loop.time()
        world.loop.call_later(3, world.cluster.move, partitions[3], 1)
        finder = OffsetFinder(client, timeout=8.0)
        looking = asyncio.create_task(finder.find_all([*views, gone], OFFSET_LATEST))
        await asyncio.sleep(1)
        assert world.cluster.count(ListOffsetsRequest) >= 3, (
            "the partitions that have a leader should be queried at once"
        )
        found = await looking
        assert 8 <= world.loop.time() - began < 8.5, "all lookups should share one timeout"
        assert [found[view] for view in views if view.index != 2] == [10] * 5
        assert isinstance(found[views[2]], RequestTimeout)
        assert isinstance(found[gone], UnknownTopic)
        await client.close()

    world.run(work())
