"""Tests seeking to a time whose records retention has removed."""

from raftlog.config import DAY_MS
from tests.client.idle_world import IdleWorld


def test_seek_finds_a_new_record_after_all_older_ones_have_expired():
    with IdleWorld() as world:
        world.run(world.log.create_topic("quiet", config={"retention_ms": DAY_MS}))
        began_ms = world.loop.wall_ms()
        world.send("quiet", b"old")
        world.pass_days(3)
        world.send("quiet", b"new")

        async def read():
            async with world.log.consumer("quiet") as consumer:
                await consumer.seek_to_time(began_ms)
                return [record.value async for record in consumer.records(until="end")]

        assert world.run(read()) == [b"new"]
