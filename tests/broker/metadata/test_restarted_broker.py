"""A restarted broker does not report a topic as unknown before its metadata has caught up."""

import asyncio

from raftlog.errors import UnknownTopic
from simulator.environment.sim_cluster import broker_name
from tests.broker.broker_kit import World


def test_a_topic_that_was_created_during_an_outage_is_found_beside_the_restarted_broker() -> None:
    with World(3) as world:
        cluster = world.cluster
        cluster.kill_broker(0)
        world.loop.run_for(3)
        world.create("late")

        names = [f"program-{number}" for number in range(12)]
        for near in (broker_name(0), *names):
            for far in (broker_name(1), broker_name(2)):
                cluster.network.set_latency(near, far, 0.1, 0.1)
                cluster.network.set_latency(far, near, 0.1, 0.1)

        async def exists(name: str, topic: str, delay_s: float) -> bool:
            await asyncio.sleep(delay_s)
            client = cluster.client(name)
            try:
                await client.topic(topic, timeout=60)
            except UnknownTopic:
                return False
            finally:
                await client.close()
            return True

        cluster.start_broker(0)
        cluster.exchange_addresses()
        found = [
            world.loop.run_as(name, exists(name, "late", number / 8)) for number, name in enumerate(names)
        ]
        mistyped = world.loop.run_as("typist", exists("typist", "lato", 0))
        world.until(lambda: all(task.done() for task in (*found, mistyped)), 120)
        assert all(task.result() for task in found)
        assert not mistyped.result()
