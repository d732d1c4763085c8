"""Consumers without a group read partitions that are added to their topics, from the beginning."""

import asyncio
from typing import Any

import pytest

from raftlog import aio
from tests.client.consumer_kit import TOPIC, consume, fill, numbered, poll_all, values
from tests.client.fake_cluster import SimWorld


@pytest.mark.parametrize("reset", ["earliest", "latest", "none"])
def test_poll_returns_records_of_added_partitions(world: SimWorld, reset: str) -> None:
    (partition,) = world.cluster.create(TOPIC)
    fill(partition, 0, 10)

    async def work(consumer: aio.Consumer) -> None:
        await consumer.seek_to_end()
        assert await consumer.position((TOPIC, 0)) == 10
        fill(world.cluster.grow(TOPIC), 0, 20)
        assert values(await poll_all(consumer, 20)) == numbered(0, 20)
        assert await consumer.assignment() == [(TOPIC, 0), (TOPIC, 1)]

    consume(world, work, auto_offset_reset=reset)


def test_waiting_iteration_gets_records_of_added_partitions(world: SimWorld) -> None:
    world.cluster.create(TOPIC)

    async def work(consumer: aio.Consumer) -> None:
        records = consumer.records()
        first = asyncio.ensure_future(anext(records))
        await asyncio.sleep(5)
        fill(world.cluster.grow(TOPIC), 0, 1)
        async with asyncio.timeout(60):
            assert (await first).partition == 1

    consume(world, work)


def test_reading_to_the_end_includes_added_partitions_immediately(world: SimWorld) -> None:
    """Another client has just added the partitions, so this client's metadata does not include them yet."""
    (partition,) = world.cluster.create(TOPIC)
    fill(partition, 0, 10)

    async def read(consumer: aio.Consumer) -> list[Any]:
        return sorted([record.value async for record in consumer.records(until="end")])

    async def work(consumer: aio.Consumer) -> None:
        assert await read(consumer) == numbered(0, 10)
        fill(world.cluster.grow(TOPIC), 10, 20)
        assert await read(consumer) == numbered(10, 20)

    consume(world, work)


def test_iteration_to_the_end_includes_partitions_discovered_meanwhile(world: SimWorld) -> None:
    (partition,) = world.cluster.create(TOPIC)
    fill(partition, 0, 2000)

    async def work(consumer: aio.Consumer) -> None:
        found = []
        async for record in consumer.records(until="end"):
            found.append(record.value)
            if len(found) == 1:
                added = world.cluster.grow(TOPIC)
                fill(added, 2000, 2010)
                await consumer._core.refresh_partition_counts()
        assert sorted(found) == numbered(0, 2010)

    consume(world, work)


def test_manual_assignment_ignores_added_partitions(world: SimWorld) -> None:
    (partition,) = world.cluster.create(TOPIC)

    async def work(consumer: aio.Consumer) -> None:
        fill(world.cluster.grow(TOPIC), 0, 10)
        assert await consumer.poll(60) == []
        fill(partition, 0, 1)
        assert len(await consumer.poll(60)) == 1

    consume(world, work, assign=[(TOPIC, 0)])
