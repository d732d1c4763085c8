"""Reading a compacted topic to its end either returns every key or raises an error."""

import asyncio

import pytest

from raftlog.client.consumer import iteration, table_follower
from raftlog.client.consumer.assignment import Assignment
from raftlog.errors import OffsetOutOfRange
from tests.client.group_kit import GroupWorld

KEYS = [b"%d" % number for number in range(5)]


@pytest.fixture
def world(monkeypatch):
    """Provide a simulated cluster with a compacted topic whose first key has been overwritten.

    Readers get the end offset from before that write, as if the write and compaction happened during the
    read.
    """
    with GroupWorld(1, brokers=1) as world:
        config = {"cleanup_policy": "compact", "segment_ms": 50, "min_cleanable_dirty_ratio": 0.0}
        world.run(world.admin.create_topic("users", config=config))

        async def write(keys, value):
            async with world.admin.producer() as producer:
                for key in keys:
                    await (await producer.send("users", value, key))
                    await asyncio.sleep(8)

        async def earlier_end(self, places=()):
            return {("users", 0): len(KEYS)}

        world.run(write(KEYS, b"old"))
        world.run(write(KEYS[:1] * 8, b"new"))
        monkeypatch.setattr(Assignment, "end_offsets", earlier_end)
        yield world


def read(world, **settings):
    async def read():
        async with world.admin.consumer("users", **settings) as consumer:
            return {each.key: each.value async for each in consumer.records(until="end")}

    return world.run(read())


@pytest.mark.slow
def test_a_consumer_continues_to_the_newer_record(world):
    assert KEYS[0] not in read(world, group="g"), (
        "a group should stop at the original end, and read this key in its next run"
    )
    assert read(world) == dict.fromkeys(KEYS, b"old") | {KEYS[0]: b"new"}


def test_a_consumer_that_cannot_catch_up_fails(world, monkeypatch):
    monkeypatch.setattr(iteration, "EXTENSIONS_MAX", 0)
    with pytest.raises(OffsetOutOfRange, match="may lack keys"):
        read(world)


@pytest.mark.slow
def test_a_table_is_not_exposed_while_a_key_is_missing(world, monkeypatch):
    monkeypatch.setattr(table_follower, "RECORDS_PER_STEP", 1)
    visible = []

    def note_rows(self, name, value):
        if name == "is_loaded" and value:
            visible.append(set(self.rows))
        object.__setattr__(self, name, value)

    monkeypatch.setattr(table_follower.TableFollower, "__setattr__", note_rows)

    async def load():
        async with world.admin.table("users"):
            await asyncio.sleep(1)

    world.run(load())
    assert visible[0] == set(KEYS)
