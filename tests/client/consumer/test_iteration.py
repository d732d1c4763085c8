"""Tests for iterating over a consumer: where iteration ends, and that two tasks cannot iterate at once."""

import asyncio
from typing import Any

import pytest

from raftlog import aio
from raftlog.errors import ConcurrentUse, ConfigError
from tests.client.consumer_kit import TOPIC, consume, fill, numbered, values
from tests.client.fake_cluster import SimWorld


def test_no_records_are_returned_after_close(world: SimWorld) -> None:
    """Even decoded records are withheld after ``close``, because in a group other members own the partitions
    by then.
    """
    (partition,) = world.cluster.create(TOPIC)
    fill(partition, 0, 10)

    async def work(consumer: aio.Consumer) -> None:
        got = []
        async for record in consumer:
            got.append(record)
            if len(got) == 3:
                await consumer.close()
        assert values(got) == numbered(0, 3)

    consume(world, work)


@pytest.mark.parametrize("later", [0, 0.5])
def test_second_concurrent_iteration_is_rejected(world: SimWorld, later: float) -> None:
    (partition,) = world.cluster.create(TOPIC)
    fill(partition, 0, 100)

    async def work(consumer: aio.Consumer) -> None:
        got: list[bytes] = []

        async def iterate(after: float) -> None:
            await asyncio.sleep(after)
            async for record in consumer.records(until="end"):
                got.append(record.value)
                await asyncio.sleep(0.01)

        outcomes = await asyncio.gather(iterate(0), iterate(later), return_exceptions=True)
        assert sorted(map(type, outcomes), key=str) == [type(None), ConcurrentUse]
        assert got == numbered(0, 100)

    consume(world, work)


def test_abandoned_iteration_does_not_block_the_next(world: SimWorld) -> None:
    (partition,) = world.cluster.create(TOPIC)
    fill(partition, 0, 30)

    async def work(consumer: aio.Consumer) -> None:
        async for record in consumer.records(until="end"):
            if record.offset == 9:
                break
        other = asyncio.create_task(anext(consumer.records(until="end")))  # type: ignore[arg-type]
        assert (await other).offset == 10

        left = consumer.records(until="end")
        assert (await anext(left)).offset == 11
        rest = consumer.records(until="end")
        assert (await anext(rest)).offset == 12
        await left.aclose()  # type: ignore[attr-defined]
        assert values([record async for record in rest]) == numbered(13, 30)

    consume(world, work)


@pytest.mark.parametrize("until", ["latest", 0, 17, True])
def test_invalid_until_is_rejected(world: SimWorld, until: Any) -> None:
    world.cluster.create(TOPIC)

    async def work(consumer: aio.Consumer) -> None:
        with pytest.raises(ConfigError, match=f"until must be .*, got {until!r}"):
            await anext(consumer.records(until=until))

    consume(world, work)
