"""Tests that a queue can be opened while one of its partitions has no leader."""

import pytest

from raftlog.errors import RequestTimeout
from tests.queues.queue_world import TOPIC, QueueWorld, work


async def fill(log) -> None:
    async with log.producer() as producer:
        for partition in range(3):
            await producer.send(TOPIC, b"%d" % partition, partition=partition)


@pytest.mark.parametrize("offline", [0, pytest.param(1, marks=pytest.mark.slow)])
def test_a_new_worker_serves_the_other_partitions_and_later_all(offline: int) -> None:
    async def create(log) -> None:
        async with log.queue(TOPIC, retries=1) as queue:
            await queue.create()

    with QueueWorld(3, partitions=3, replication=1) as world:
        world.use(create)
        world.use(fill)
        lost = world.leader(offline)
        world.cluster.kill_broker(lost)

        done: list[bytes] = []
        worker = world.start("worker", work(world.log("worker"), done, stop=3, retries=7))
        world.loop.run_for(15)
        assert sorted(done) == [b"%d" % partition for partition in range(3) if partition != offline]

        world.cluster.start_broker(lost)
        world.cluster.exchange_addresses()
        world.until(worker.done, 60)
        worker.result()
        assert done[2:] == [b"%d" % offline]
        assert world.replica(lost, offline).machine.queues.queue("workers").settings.retries == 7


@pytest.mark.slow
def test_a_new_queue_needs_all_partitions() -> None:
    """Retention could otherwise delete the tasks in a partition that does not know of the queue."""
    with QueueWorld(3, partitions=3, replication=1) as world:
        world.cluster.kill_broker(world.leader(1))
        with pytest.raises(RequestTimeout, match="leader"):
            world.put(b"task")


def test_creating_an_existing_topic_does_not_need_all_partitions() -> None:
    async def create(log) -> list[str]:
        await log.create_topic(TOPIC, exist_ok=True)
        return await log.topics()

    with QueueWorld(3, partitions=3, replication=1) as world:
        world.cluster.kill_broker(world.leader(1))
        assert world.use(create) == [TOPIC]
