"""A member that waits for its first assignment does not hold up the others."""

from __future__ import annotations

from tests.client.group_kit import GROUP, TOPIC, GroupWorld


def test_assignment_returns_if_the_consumer_has_partitions_to_give_up():
    with GroupWorld(12, brokers=1) as world:
        _, hanging = world.reader("quick"), world.reader("hanging")
        world.loop.run_for(3.0)
        hanging.gate.clear()
        world.loop.run_for(1.0)

        # This member gets two partitions from the quick one, and waits in vain for two more.
        async def poll_and_ask():
            async with world.log("asking").consumer(TOPIC, group=GROUP) as consumer:
                await consumer.poll(2.0)
                return await consumer.assignment()

        asking = world.loop.run_as("asking", poll_and_ask())
        world.loop.run_for(4.0)
        assert not asking.done()

        # Its share shrinks to one partition. Only its next poll can give up the other.
        for number in range(9):
            world.reader(f"late {number}")
        world.loop.run_for(3.0)
        assert len(asking.result()) <= 1
        hanging.gate.set()
