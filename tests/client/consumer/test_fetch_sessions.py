"""Tests for fetch sessions: idle partitions cost nothing, and no record is skipped or repeated."""

import asyncio

from raftlog import aio
from raftlog.errors import Busy
from raftlog.net.rpc_records import FetchRequest
from raftlog.record.types import TopicPartition
from tests.client.consumer_kit import TOPIC, consume, fill, numbered, poll_all, values
from tests.client.fake_cluster import SimWorld

PARTITIONS = 30


def fetches(world: SimWorld) -> list[FetchRequest]:
    """Return all fetch requests received so far."""
    return [each for _, each in world.cluster.requests if isinstance(each, FetchRequest)]


def test_idle_consumer_sends_each_partition_only_once(world: SimWorld) -> None:
    partitions = world.cluster.create(TOPIC, PARTITIONS)

    async def work(consumer: aio.Consumer) -> None:
        assert await consumer.poll(timeout=20) == []
        assert sum(len(each.partitions) for each in fetches(world)) == PARTITIONS
        before = len(fetches(world))
        fill(partitions[7], 0, 10)
        assert values(await poll_all(consumer, 10)) == numbered(0, 10)
        assert await consumer.poll(timeout=20) == []
        (named,) = [row for each in fetches(world)[before:] for row in each.partitions]
        assert (named.partition, named.offset) == (7, 10)

    consume(world, work)


def test_all_records_arrive_once_while_leaders_move(world: SimWorld) -> None:
    partitions = world.cluster.create(TOPIC, 6)
    for partition in partitions:
        fill(partition, 0, 20)

    async def work(consumer: aio.Consumer) -> None:
        found = await poll_all(consumer, 120)
        for leader in (1, 2, 0):
            for partition in partitions[:4]:
                world.cluster.move(partition, leader)
            start = 20 * (leader + 1)
            await asyncio.sleep(world.loop.time() % 0.3)
            for partition in partitions:
                fill(partition, start, start + 20)
            found += await poll_all(consumer, 120)
        for broker in world.cluster.brokers.values():
            broker.drop_connections()
        for partition in partitions:
            fill(partition, 90, 100)
        found += await poll_all(consumer, 60)
        assert await consumer.poll(timeout=3) == []
        for index in range(6):
            offsets = [each.offset for each in found if each.partition == index]
            assert offsets == list(range(90))

    consume(world, work)


def test_seek_pause_and_resume_work_within_a_fetch_session(world: SimWorld) -> None:
    partitions = world.cluster.create(TOPIC, 3)
    for partition in partitions:
        fill(partition, 0, 10)

    async def work(consumer: aio.Consumer) -> None:
        await poll_all(consumer, 30)
        await consumer.pause((TOPIC, 0), (TOPIC, 1))
        await asyncio.sleep(1)
        for partition in partitions:
            fill(partition, 10, 20)
        assert values(await poll_all(consumer, 10)) == numbered(10, 20), (
            "only the partition that is not paused should return records"
        )
        await consumer.seek((TOPIC, 1), 5)
        await consumer.resume((TOPIC, 1))
        assert values(await poll_all(consumer, 15)) == numbered(5, 20)
        assert await consumer.poll(timeout=2) == []
        await consumer.resume()
        found = await poll_all(consumer, 10)
        assert {TopicPartition(each.topic, each.partition) for each in found} == {(TOPIC, 0)}
        assert values(found) == numbered(10, 20)

    consume(world, work, fetch_wait_ms=10_000)


def test_after_an_error_the_consumer_begins_a_new_session(world: SimWorld) -> None:
    partitions = world.cluster.create(TOPIC, 5)

    async def work(consumer: aio.Consumer) -> None:
        await consumer.poll(timeout=2)
        world.cluster.fetch_errors += [Busy("too much")] * 3
        for partition in partitions:
            fill(partition, 0, 10)
        found = await poll_all(consumer, 50)
        assert sorted(values(found)) == sorted(numbered(0, 10) * 5)

    consume(world, work)


def test_broker_drops_the_session_of_a_closed_consumer(world: SimWorld) -> None:
    world.cluster.create(TOPIC, 6)

    async def work() -> None:
        async with world.log() as log:
            for _ in range(3):
                async with log.consumer(TOPIC) as consumer:
                    await consumer.poll(timeout=2)
            await asyncio.sleep(1)
            for broker in world.cluster.brokers.values():
                assert not any(session.wanted for session in broker.sessions.values())

    world.run(work())


def test_last_partition_is_removed_from_the_session_too(world: SimWorld) -> None:
    world.cluster.create(TOPIC, 6)

    async def work(consumer: aio.Consumer) -> None:
        await consumer.poll(timeout=2)
        held = consumer._core.assignment
        held.remove(list(held.partitions.values()))
        await asyncio.sleep(2)
        for broker in world.cluster.brokers.values():
            assert not any(session.wanted for session in broker.sessions.values())
        before = len(fetches(world))
        await asyncio.sleep(5)
        assert len(fetches(world)) == before

    consume(world, work)


def test_a_partition_without_a_leader_holds_up_no_other(world: SimWorld) -> None:
    partitions = world.cluster.create(TOPIC, 6)
    for partition in partitions:
        fill(partition, 0, 10)
    world.cluster.move(partitions[2], None)

    async def work(consumer: aio.Consumer) -> None:
        began = world.loop.time()
        await poll_all(consumer, 50)
        assert world.loop.time() - began < 1
        world.cluster.move(partitions[2], 0)
        assert values(await poll_all(consumer, 10)) == numbered(0, 10)

    consume(world, work)
