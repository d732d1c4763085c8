"""Repeated waits that time out do not leak memory.

The tests wait for a record from an idle topic, for space in a full buffer, for a delivery and for a leader.
"""

import asyncio
import gc
import tracemalloc
from collections.abc import Awaitable, Callable
from itertools import pairwise
from typing import Any

import pytest

from raftlog import aio
from raftlog.errors import BufferFull, RequestTimeout
from raftlog.net.rpc_records import FetchRequest
from tests.client.consumer_kit import TOPIC, consume
from tests.client.fake_cluster import SimWorld

TIMES = 100
WAIT_S = 0.001
BYTES_MAX = 60
"""The allowed memory growth per wait. A leaked callback would take more than this."""


async def growth(wait: Callable[[], Awaitable[Any]]) -> float:
    """Return the bytes leaked per wait. The best of three rounds counts, because other threads also
    allocate.
    """

    async def repeat() -> int:
        for _ in range(TIMES):
            await wait()
        gc.collect()
        return tracemalloc.get_traced_memory()[0]

    tracemalloc.start()
    try:
        totals = [await repeat() for _ in range(4)]
        return min(after - before for before, after in pairwise(totals)) / TIMES
    finally:
        tracemalloc.stop()


@pytest.mark.slow
def test_polling_an_idle_topic_does_not_leak(world: SimWorld) -> None:
    world.cluster.create(TOPIC)

    async def work(consumer: aio.Consumer) -> None:
        assert await growth(lambda: consumer.poll(WAIT_S)) < BYTES_MAX

    consume(world, work)


@pytest.mark.slow
@pytest.mark.parametrize("what", ["room", "flush", "delivery"])
def test_waiting_during_an_outage_does_not_leak(world: SimWorld, what: str) -> None:
    (partition,) = world.cluster.create(TOPIC)

    async def run() -> None:
        async with world.log() as log:
            cluster = log._connected()
            await cluster.topic(TOPIC, timeout=1)
            producer = log.producer(buffer_bytes=100_000, max_block_ms=1, delivery_timeout_ms=1_000_000)
            await (await producer.send(TOPIC, b""))
            world.cluster.move(partition, None)
            delivery = await producer.send(TOPIC, bytes(90_000))
            waits: dict[str, tuple[Callable[[], Awaitable[Any]], type[Exception]]] = {
                "room": (lambda: producer.send(TOPIC, bytes(90_000)), BufferFull),
                "flush": (lambda: producer.flush(WAIT_S), RequestTimeout),
                "delivery": (lambda: asyncio.wait_for(delivery, WAIT_S), TimeoutError),
            }
            wait, error = waits[what]

            async def fail() -> None:
                with pytest.raises(error):
                    await wait()

            stays = await growth(fail)
            world.cluster.move(partition, 0)
            await delivery
            assert stays < BYTES_MAX

    world.run(run())


def test_leader_lookup_stops_when_no_caller_is_waiting(world: SimWorld) -> None:
    (partition,) = world.cluster.create(TOPIC)
    world.cluster.move(partition, None)

    async def run() -> None:
        client = world.client()
        view = await client.partition(TOPIC, 0, timeout=1)
        for _ in range(3):
            with pytest.raises(RequestTimeout):
                await client.call_leader(view, FetchRequest(0, 1, []), timeout=1)
        await asyncio.sleep(5)
        asked = len(world.cluster.requests)
        await asyncio.sleep(5)
        assert len(world.cluster.requests) <= asked + 3, (
            "only the periodic metadata refresh should still send requests"
        )
        await client.close()

    world.run(run())
