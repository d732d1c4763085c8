"""A consumer whose next records no longer exist gets an error, unless it has passed ``auto_offset_reset``."""

import asyncio

import pytest

from raftlog.errors import OffsetOutOfRange
from tests.client.idle_world import IdleWorld

PLACE = "t", 0
VALUES = [b"%d" % number for number in range(10)]


@pytest.fixture
def world():
    with IdleWorld() as world:
        world.topics("t")
        world.send("t", *VALUES)
        yield world


def read(world, before=None, **settings):
    async def read():
        async with world.log.consumer("t", **settings) as consumer:
            if before is not None:
                await before(consumer)
            return [record.value async for record in consumer.records("end")]

    return world.run(read())


def fall_behind(world):
    world.run(world.log.commit_offsets("g", {PLACE: 2}))
    world.run(world.log.delete_records("t", {PLACE: 6}))


@pytest.mark.parametrize("remedy", ["setting", "seek", "reset"])
def test_a_group_whose_records_were_deleted_gets_an_error_with_remedies(world, remedy):
    fall_behind(world)
    with pytest.raises(OffsetOutOfRange, match=r"offsets 2 to 5 of t\[0\] were deleted") as raised:
        read(world, group="g", auto_commit=True)
    assert (raised.value.start, raised.value.end, world.committed("g")) == (6, 10, [2])

    if remedy == "setting":
        assert "pass auto_offset_reset='earliest'" in raised.value.hint
        assert read(world, group="g", auto_offset_reset="earliest") == VALUES[6:]
    elif remedy == "seek":
        assert "consumer.seek(('t', 0), 6)" in raised.value.hint
        assert read(world, lambda consumer: consumer.seek(PLACE, 6), group="g") == VALUES[6:]
    else:
        assert "`raftlog groups reset g t --partition 0 --to 6" in raised.value.hint
        world.run(world.log.reset_offsets("g", "t", {PLACE: 6}))
        assert read(world, group="g") == VALUES[6:]


def test_kafkas_spelling_allows_skipping_too(world):
    fall_behind(world)
    assert read(world, group="g", **{"auto.offset.reset": "earliest"}) == VALUES[6:]


def test_a_seek_beyond_the_end_is_an_error_and_a_seek_to_the_end_is_not(world):
    async def poll_from(offset, **settings):
        async with world.log.consumer("t", **settings) as consumer:
            await consumer.seek(PLACE, offset)
            return [record.value for record in await consumer.poll(2)]

    with pytest.raises(OffsetOutOfRange, match=r"offset 11 of \S+ is outside"):
        world.run(poll_from(11))
    assert world.run(poll_from(10)) == []
    assert world.run(poll_from(11, auto_offset_reset="earliest")) == VALUES


@pytest.mark.parametrize("group", [None, "g"])
@pytest.mark.parametrize("has_returned_records", [False, True])
def test_only_a_reader_that_has_returned_nothing_begins_at_the_new_start(world, group, has_returned_records):
    async def stand_still_during_a_deletion(consumer):
        if has_returned_records:
            assert len(await consumer.poll(5)) == len(VALUES)
        await consumer.pause()
        if not has_returned_records:
            await consumer.seek_to_beginning() if group is None else await consumer.seek_to_committed()
            assert await consumer.position(PLACE) == 0

        async with world.log.producer() as producer:
            for value in (b"answers the waiting fetch", b"deleted", b"kept"):
                await (await producer.send("t", value))
                await asyncio.sleep(1)
        await world.log.delete_records("t", {PLACE: 12})
        await consumer.resume()

    if has_returned_records:
        with pytest.raises(OffsetOutOfRange, match="were deleted"):
            read(world, stand_still_during_a_deletion, group=group)
    else:
        assert read(world, stand_still_during_a_deletion, group=group) == [b"kept"]
