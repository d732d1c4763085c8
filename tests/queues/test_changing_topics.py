"""Tests queues whose topic gets more partitions, or is deleted and recreated, while they are in use."""

import asyncio
from collections.abc import Iterator

import pytest

from raftlog.errors import UnknownTopic
from tests.queues.queue_world import TOPIC, QueueWorld


@pytest.fixture
def world() -> Iterator[QueueWorld]:
    with QueueWorld(3, partitions=2) as world:
        yield world


@pytest.mark.slow
def test_running_workers_process_tasks_of_added_partitions(world: QueueWorld) -> None:
    """The new partitions' leaders deliver tasks before the workers know that these partitions exist."""
    done: list[bytes] = []

    async def serve() -> None:
        async with world.log("ann") as log, log.queue(TOPIC) as queue:
            async for task in queue:
                async with task:
                    done.append(task.value)
                    task.result = task.value

    async def fill() -> None:
        async with world.log("main") as log:
            await log.add_partitions(TOPIC, 6, allow_key_reorder=True)
            async with log.producer() as producer:
                for partition in range(8):
                    await (await producer.send(TOPIC, b"%d" % partition, partition=partition))

    world.start("ann", serve())
    world.put(b"first")
    world.until(lambda: bool(done))
    world.run(fill())
    world.until(lambda: len(done) == 9, 5)
    world.until(lambda: world.finished() >= 9, 5)
    assert sorted(done) == sorted([b"first", *(b"%d" % each for each in range(8))])


def test_queue_continues_when_its_topic_is_recreated(world: QueueWorld) -> None:
    done: list[bytes] = []

    async def serve() -> None:
        async with world.log("ann") as log, log.queue(TOPIC) as queue:
            while True:
                try:
                    async for task in queue:
                        async with task:
                            done.append(task.value)
                            task.result = b"r:" + task.value
                except UnknownTopic:
                    await asyncio.sleep(0.1)

    async def use() -> None:
        async with world.log("main") as log, log.queue(TOPIC) as queue:
            assert await queue.result(await queue.put(b"a"), timeout=10) == b"r:a"
            await log.delete_topic(TOPIC)
            with pytest.raises(UnknownTopic):
                await queue.put(b"nowhere")
            await log.create_topic(TOPIC, partitions=1)
            task_id = await queue.put(b"b")
            assert await queue.result(task_id, timeout=30) == b"r:b"
            assert await queue.size() == 0

    world.start("ann", serve())
    world.run(use())
    assert done == [b"a", b"b"]
