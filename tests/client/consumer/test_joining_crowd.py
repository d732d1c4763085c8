"""A member that waits for its first assignment does not hold up the others."""

import pytest

from raftlog.broker.coordinators import heartbeat_steps
from raftlog.errors import ConfigError
from tests.client.group_kit import GROUP, TOPIC, GroupWorld
from tests.client.idle_world import IdleWorld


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


def test_assignment_raises_at_once_if_the_group_is_full(monkeypatch):
    async def join(log):
        async with log.consumer("t", group="g") as first:
            assert await first.assignment() == [("t", 0)]
            async with log.consumer("t", group="g") as second:
                with pytest.raises(ConfigError, match="members"):
                    await second.assignment()

    monkeypatch.setattr(heartbeat_steps, "MEMBERS_MAX", 1)
    with IdleWorld() as world:
        world.topics("t")
        began = world.loop.time()
        world.run(join(world.log))
        assert world.loop.time() - began < 5
