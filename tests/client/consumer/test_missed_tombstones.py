"""Consumers and tables learn when compaction has removed tombstones that they had not read, and only then."""

import pytest

from raftlog.broker.requests import fetch_response
from raftlog.errors import OffsetOutOfRange
from tests.client.tombstone_kit import TOPIC, TombstoneWorld, warnings_in

PLACE = TOPIC, 0


@pytest.fixture
def world():
    with TombstoneWorld() as world:
        yield world


def consume(world, count=None, *, commit="plain", **settings):
    """Let a new member of group g read ``count`` records, or all, and commit. Return the keys."""

    async def consume():
        async with world.log.consumer(TOPIC, group="g", **settings) as consumer:
            if count is None:
                records = [each async for each in consumer.records(until="end")]
            else:
                records = await consumer.poll(30, count)
            if commit == "plain":
                await consumer.commit()
            else:
                async with (
                    world.log.producer(transactional_id="t") as producer,
                    producer.transaction() as txn,
                ):
                    await txn.send_offsets(consumer)
            assert await consumer.committed_metadata(PLACE) == ""
        return [each.key for each in records]

    return world.run(consume())


def open_table(world):
    table = world.call(lambda: world.log_of("app").table(TOPIC))
    world.run(table.catch_up(), "app")
    return table


def suspend_over_a_deletion(world):
    with world.suspended():
        world.send(TOPIC, b"1", key=b"filler")  # the response to the fetch that is already waiting
        world.delete()
        world.expire_tombstones()


@pytest.mark.slow
@pytest.mark.parametrize("settings", [{}, {"auto_offset_reset": "none"}], ids=["default", "no reset"])
def test_a_group_gets_an_error_until_it_allows_skipping(world, caplog, settings):
    consume(world)
    world.delete()
    world.send(TOPIC, b"new", key=b"next")
    world.expire_tombstones()
    for _ in range(2):
        with pytest.raises(OffsetOutOfRange, match="pass auto_offset_reset='earliest'"):
            consume(world, 1, **settings)
    assert consume(world, 1, auto_offset_reset="earliest") == [b"next"]
    assert set(consume(world, **settings)) == {b"filler"}
    (warning,) = warnings_in(caplog)
    assert "group g: compaction has removed tombstones of prices[0] between offsets 2 and 2" in warning


@pytest.mark.slow
def test_a_group_that_has_read_the_tombstone_is_not_warned(world, caplog):
    world.delete()
    consume(world)
    world.expire_tombstones()
    assert set(consume(world)) == {b"filler"}
    assert warnings_in(caplog) == []


@pytest.mark.slow
@pytest.mark.parametrize("commit", ["plain", "transaction"])
def test_a_restart_during_the_first_read_is_no_alarm(world, caplog, commit):
    world.send(TOPIC, b"1", key=b"second")
    world.delete()
    world.expire_tombstones()
    world.delete(b"never seen")
    world.compact()
    assert consume(world, 1, commit=commit) == [b"kept"]
    world.expire_tombstones()  # the group cannot have seen a value that this tombstone deletes
    assert consume(world, 1, commit=commit) == [b"second"]
    assert warnings_in(caplog) == []
    world.delete(b"kept")
    world.expire_tombstones()
    with pytest.raises(OffsetOutOfRange, match="tombstones"):
        consume(world, commit=commit)
    consume(world, commit=commit, auto_offset_reset="earliest")
    assert [each.metadata for each in world.run(world.log.describe_group("g")).offsets] == [""]


def test_a_seek_to_an_offset_resumes_and_a_seek_to_a_time_begins(world, caplog):
    async def read(seek):
        async with world.log.consumer(TOPIC) as consumer:
            await seek(consumer)
            return (await consumer.poll(30, 1))[0].key

    world.send(TOPIC, b"1", key=b"second")
    world.delete()
    world.expire_tombstones()
    first_ms = world.loop.wall_ms() - 30 * 86_400_000
    assert world.run(read(lambda consumer: consumer.seek_to_time(first_ms))) == b"kept"
    assert warnings_in(caplog) == []

    async def resume_and_begin_again(consumer):
        await consumer.seek(PLACE, 2)
        with pytest.raises(OffsetOutOfRange, match=r"seek_to_beginning\(\('prices', 0\)\)"):
            await consumer.poll(30)
        await consumer.seek_to_beginning(PLACE)

    assert world.run(read(resume_and_begin_again)) == b"kept"


@pytest.mark.slow
def test_a_table_reloads_and_never_shows_a_part_of_the_rows(world, caplog):
    table, seen = open_table(world), set()
    suspend_over_a_deletion(world)
    world.loop.on_step = lambda *_: seen.add(frozenset(table) - {b"filler"})
    world.run(table.catch_up(), "app")
    world.loop.on_step = None
    assert set(table) == {b"kept", b"filler"}
    assert seen == {frozenset({b"gone", b"kept"}), frozenset({b"kept"})}
    assert len(warnings_in(caplog)) == 1


@pytest.mark.slow
def test_a_table_that_has_missed_no_tombstone_does_not_reload(world, caplog):
    world.delete()
    table = open_table(world)
    with world.suspended():
        world.expire_tombstones()
    world.run(table.catch_up(), "app")
    assert set(table) == set(open_table(world)) == {b"kept", b"filler"}
    assert warnings_in(caplog) == []


@pytest.mark.slow
def test_a_consumer_works_with_a_broker_that_says_nothing_about_tombstones(world, caplog, monkeypatch):
    monkeypatch.setattr(fetch_response, "removed_tombstones", lambda *_: None)
    consume(world)
    world.delete()
    world.expire_tombstones()
    assert set(consume(world)) == {b"filler"}
    assert warnings_in(caplog) == []
