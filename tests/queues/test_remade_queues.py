"""Tests that state left over from a deleted topic or queue never affects a new one with the same name."""

import asyncio
from collections.abc import Iterator

import pytest

from raftlog import aio
from raftlog.errors import GroupNotEmpty, TaskLost, TransactionAborted, UnknownTask, UnknownTopic
from simulator.environment.sim_cluster import broker_name
from tests.queues.queue_world import TOPIC, QueueWorld, work


@pytest.fixture
def world() -> Iterator[QueueWorld]:
    with QueueWorld(3, partitions=1) as world:
        yield world


async def replace(world: QueueWorld, *values: bytes) -> list[str]:
    """Recreate the topic from another process, and put tasks that get the same offsets as the old ones."""

    async def other() -> list[str]:
        async with world.log("other") as log:
            await log.delete_topic(TOPIC)
            await log.create_topic(TOPIC, partitions=1)
            async with log.queue(TOPIC) as queue:
                return [await queue.put(value) for value in values]

    return await world.start("other", other())


def what_is_left(world: QueueWorld) -> list[bytes]:
    async def take() -> list[bytes]:
        async with world.log("next") as log, log.queue(TOPIC) as queue:
            tasks = await queue.take(10, timeout=5.0)
            for task in tasks:
                task.done()
            return [task.value for task in tasks]

    return world.run(take(), "next")


@pytest.mark.quick_cases("done-0.0")
@pytest.mark.parametrize("after_s", [0.0, pytest.param(1.0, marks=pytest.mark.slow), 15.0])
@pytest.mark.parametrize("end", ["done", "result", "dead letter", "transaction"])
def test_late_settlement_does_not_finish_a_task_of_the_recreated_topic(
    world: QueueWorld, end: str, after_s: float
) -> None:
    world.put(b"old")

    async def late() -> None:
        async with world.log("ann") as log, log.queue(TOPIC) as queue:
            (task,) = await queue.take()
            await replace(world, b"new")
            await asyncio.sleep(after_s)
            if end == "transaction":
                async with log.producer(transactional_id="t") as producer:
                    with pytest.raises((TaskLost, TransactionAborted)):
                        async with producer.transaction() as txn:
                            await txn.finish(task)
            elif end == "dead letter":
                task.fail("no")
            else:
                task.done(b"of the old one" if end == "result" else None)
            await queue.flush(20.0)

    world.run(late(), "ann")
    assert what_is_left(world) == [b"new"]


@pytest.mark.slow
def test_worker_continues_with_the_recreated_topic(world: QueueWorld) -> None:
    """The worker learns of the deletion only after the topic has been recreated."""
    done: list[bytes] = []
    serving = world.start("ann", work(world.log("ann"), done, stop=2))
    world.put(b"old")
    world.until(lambda: world.finished() == 1)
    for broker_id in world.cluster.brokers:
        world.cluster.network.clog(broker_name(broker_id), "ann", 2.0)
    world.run(replace(world, b"new"))
    world.until(serving.done, 30)
    serving.result()
    assert done == [b"old", b"new"]


def test_worker_gets_an_error_if_the_topic_is_not_recreated(world: QueueWorld) -> None:
    async def use() -> None:
        async with world.log("main") as log, log.queue(TOPIC) as queue:
            taking = asyncio.ensure_future(queue.take())
            await asyncio.sleep(1.0)
            await log.delete_topic(TOPIC)
            with pytest.raises(UnknownTopic):
                await taking

    world.run(use())


@pytest.mark.slow
@pytest.mark.parametrize("asker", ["who has put it", "a new process"])
def test_old_task_id_matches_no_task_of_the_recreated_topic(world: QueueWorld, asker: str) -> None:
    async def use() -> None:
        async with world.log("main") as log, log.queue(TOPIC) as first:
            old = [await first.put(b"old") for _ in range(3)]
            assert await first.cancel(old[2])
            new = await replace(world, b"with a result", b"without", b"waits")
            await asyncio.sleep(15.0)
            async with log.queue(TOPIC, retries=0) as second:
                (await second.take())[0].done(b"new")
                (await second.take())[0].done()
                await second.flush()
                queue = first if asker == "who has put it" else second
                for task_id in old:
                    for ask in (queue.result, queue.status, queue.cancel):
                        with pytest.raises(UnknownTask):
                            await ask(task_id)
                assert [await queue.result(each) for each in new[:2]] == [b"new", None]
                assert await queue.cancel(new[2])

    world.run(use())


@pytest.mark.slow
def test_deleted_queue_starts_over_and_its_former_worker_has_no_effect(world: QueueWorld) -> None:
    """The worker is disconnected for long enough that the queue can be deleted. It then finishes a task that
    the new queue has delivered to another worker.
    """
    world.put(b"a", b"b")
    network = world.cluster.network

    async def delete_and_take(log: aio.Log) -> list[aio.Task]:
        with pytest.raises(GroupNotEmpty):
            await log.delete_queue(TOPIC)
        await asyncio.sleep(60.0)
        await log.delete_queue(TOPIC)
        queue = log.queue(TOPIC)
        return await queue.take(2)

    async def use() -> None:
        async with world.log("ann") as log, log.queue(TOPIC) as queue:
            first, second = await queue.take(2)
            first.done()
            await queue.flush()
            for broker_id in world.cluster.brokers:
                network.cut("ann", broker_name(broker_id))
            again = await world.start("bob", delete_and_take(world.log("bob")))
            assert [each.value for each in again] == [b"a", b"b"]
            network.heal()
            second.done()
            await queue.flush()
            assert second.is_lost
            assert not any(each.is_lost for each in again)
            assert await queue.size() == 2

    world.run(use(), "ann", 300.0)
