"""Tests that a stopped queue starts no more tasks, and that stopping does not use up any task's attempts."""

import asyncio
from collections.abc import Iterator

import pytest

from tests.queues.queue_world import TOPIC, QueueWorld


@pytest.fixture
def world() -> Iterator[QueueWorld]:
    with QueueWorld(3, partitions=2) as world:
        yield world


async def everything(queue) -> list:
    return [task async for task in queue]


@pytest.mark.slow
def test_stop_releases_unstarted_tasks_and_lets_started_ones_finish(world: QueueWorld) -> None:
    async def use() -> None:
        async with world.log("ann") as log, log.queue(TOPIC) as queue, log.queue(TOPIC) as other:
            await queue.put_many([b"%d" % each for each in range(200)])
            tasks = aiter(queue)
            for _ in range(20):
                (await anext(tasks)).done()
            running = await anext(tasks)
            await asyncio.sleep(0.02)
            assert sum(map(len, queue._core.settler.worker.leases.held.values())) > 50, (
                "the worker should have prefetched tasks"
            )
            queue.stop()
            assert queue.is_stopped
            assert await anext(tasks, None) is None
            began, others = world.loop.time(), []
            while len(others) < 179:
                others += await other.take(200)
            assert world.loop.time() - began < 0.1
            assert {task.attempt for task in others} == {1}
            await asyncio.sleep(60)
            running.done(b"late")
            assert await queue.result(running.id) == b"late"
            for task in others:
                task.release()
            assert await queue.take() == []
            assert await everything(queue) == []

    world.run(use(), "ann")


@pytest.mark.quick_cases("away2")
@pytest.mark.parametrize("away", [[], [0, 1], [0, 1, 2]])
def test_stop_ends_waits_for_tasks_and_for_brokers(world: QueueWorld, away: list[int]) -> None:
    async def use() -> None:
        async with world.log("ann") as log:
            queue = log.queue(TOPIC)
            waiting = asyncio.gather(everything(queue), queue.take())
            await asyncio.sleep(3.0)
            queue.stop()
            assert await asyncio.wait_for(waiting, 0.01) == [[], []]
            await queue.close()
            queue.stop()

    for broker_id in away:
        world.cluster.kill_broker(broker_id)
    world.run(use(), "ann")
