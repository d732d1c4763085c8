"""Tests for workers that start while the brokers are unavailable."""

import asyncio
import gc
from collections.abc import Iterator

import pytest

from tests.queues.queue_world import TOPIC, QueueWorld, work

OUTAGE_S = 100.0


@pytest.fixture
def world() -> Iterator[QueueWorld]:
    with QueueWorld(3, partitions=2) as world:
        world.put(b"a")
        yield world


@pytest.mark.quick_cases("away0")
@pytest.mark.parametrize("away", [[0, 1], [0, 1, 2]])
def test_a_worker_that_begins_during_an_outage_waits_for_its_end(world: QueueWorld, away: list[int]) -> None:
    done: list[bytes] = []
    for broker_id in away:
        world.cluster.kill_broker(broker_id)
    serving = world.start("ann", work(world.log("ann"), done, stop=1))
    world.loop.run_for(OUTAGE_S)
    for broker_id in away:
        world.cluster.start_broker(broker_id)
    world.cluster.exchange_addresses()
    world.until(serving.done, 60)
    serving.result()
    assert done == [b"a"]


@pytest.mark.slow
def test_a_timeout_or_a_close_ends_the_wait_for_the_brokers(world: QueueWorld) -> None:
    async def iterate(queue: object) -> list[object]:
        return [task async for task in queue]

    async def use() -> None:
        async with world.log("ann") as log:
            queue, began = log.queue(TOPIC), world.loop.time()
            assert await queue.take(timeout=7.0) == []
            assert world.loop.time() - began == pytest.approx(7.0, abs=0.5)
            # ``take`` has timed out, but its request is still pending. Let that request fail while no caller
            # awaits it.
            await asyncio.sleep(OUTAGE_S)
            iterating = asyncio.ensure_future(iterate(queue))
            await asyncio.sleep(1.0)
            gc.collect()
            await queue.close()
            assert await asyncio.wait_for(iterating, 1.0) == []

    world.cluster.kill_broker(0)
    world.cluster.kill_broker(1)
    world.run(use(), "ann", 300.0)
