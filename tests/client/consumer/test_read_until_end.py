"""Group members that read until the end together read every record, no matter when they join."""

import asyncio
import contextlib

import pytest

from raftlog.errors import StaleMember
from tests.client.group_kit import GROUP, TOPIC, GroupWorld


def until_the_end(world: GroupWorld, node: str) -> tuple[list[int], asyncio.Task[None]]:
    """Start a process that reads its share, one record every 10 ms, and then exits. Return its values and its
    task.
    """
    found: list[int] = []

    async def work() -> None:
        async with world.log(node) as log, log.consumer(TOPIC, group=GROUP) as consumer:
            async for record in consumer.records(until="end"):
                found.append(int(record.value))
                await asyncio.sleep(0.01)
                # If the commit is rejected after a rebalance, the partition's next owner reads the record
                # again.
                with contextlib.suppress(StaleMember):
                    await consumer.commit()

    return found, world.loop.run_as(node, work())


@pytest.mark.slow
def test_late_member_reads_its_reassigned_partitions_to_the_end() -> None:
    with GroupWorld(2) as world:
        world.produce(0, 300, partitions=[1])
        one, first = until_the_end(world, "one")
        world.until(lambda: len(one) >= 50)
        two, second = until_the_end(world, "two")
        world.until(lambda: first.done() and second.done())
        assert (one + two, bool(two)) == ([*range(300)], True)


@pytest.mark.slow
def test_expelled_member_reads_its_next_assignment_to_the_end() -> None:
    with GroupWorld(2) as world:
        world.produce(0, 100)
        one, first = until_the_end(world, "one")
        world.until(lambda: len(one) >= 10)
        world.loop.pause("one")
        world.loop.run_for(40.0)
        assert world.members() == []
        world.loop.resume("one")
        world.until(first.done)
        assert set(one) == {*range(100)}


def test_member_without_partitions_finishes_immediately() -> None:
    with GroupWorld(1) as world:
        world.produce(0, 100)
        one, first = until_the_end(world, "one")
        world.until(lambda: len(one) >= 10)
        two, second = until_the_end(world, "two")
        world.until(second.done)
        assert (two, first.done()) == ([], False)
        world.until(first.done)
        assert one == [*range(100)]


@pytest.mark.parametrize("fate", ["dies with the brokers", "is killed", "falls silent"])
def test_member_without_partitions_takes_over_from_a_dead_member(fate) -> None:
    with GroupWorld(1) as world:
        world.reader("one")
        world.until(lambda: world.is_shared(1))
        if fate == "dies with the brokers":
            for broker_id in list(world.cluster.brokers):
                world.cluster.kill_broker(broker_id)
            world.loop.kill("one")
            world.cluster.start_all()
        elif fate == "is killed":
            world.loop.kill("one")
        else:
            world.loop.pause("one")
            world.loop.run_for(5.0)
        world.produce(0, 10)
        two, second = until_the_end(world, "two")
        world.until(second.done)
        assert two == [*range(10)]
