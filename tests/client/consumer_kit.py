"""Helpers that fill a fake partition with records and run a consumer in virtual time."""

from collections.abc import Awaitable, Callable
from typing import Any

from raftlog import aio
from raftlog.record.codec import encode_batch
from raftlog.record.types import Record
from tests.client.fake_cluster import SimWorld
from tests.client.fake_partition import FakePartition

TOPIC = "orders"


def fill(partition: FakePartition, start: int, end: int, *, per_batch: int = 10) -> None:
    """Append records with the values ``start`` to ``end - 1``. A batch's timestamp is 100 times its first
    value.
    """
    for first in range(start, end, per_batch):
        values = [b"%04d" % number for number in range(first, min(first + per_batch, end))]
        partition.append(memoryview(encode_batch(values, None, first * 100)), 0)


def numbered(start: int, end: int) -> list[bytes]:
    return [b"%04d" % number for number in range(start, end)]


def values(records: list[Record]) -> list[Any]:
    return [record.value for record in records]


def consume(
    world: SimWorld, work: Callable[[aio.Consumer], Awaitable[Any]], *topics: str, **settings: Any
) -> Any:
    """Run ``work`` with a consumer of the topic."""

    async def run() -> Any:
        async with (
            world.log() as log,
            log.consumer(*(topics or (() if "assign" in settings else (TOPIC,))), **settings) as consumer,
        ):
            return await work(consumer)

    return world.run(run())


async def poll_all(consumer: aio.Consumer, count: int) -> list[Record]:
    """Poll until ``count`` records have arrived, and return them."""
    found: list[Record] = []
    while len(found) < count:
        polled = await consumer.poll(timeout=60)
        assert polled, f"only {len(found)} of {count} records arrived"
        found += polled
    return found
