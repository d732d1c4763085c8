"""Tests for consuming a compacted partition, which has batches with gaps, empty batches and missing
batches.
"""

import random
from typing import Any

import pytest

from raftlog import aio
from raftlog.client.consumer.offsets import UNKNOWN_TERM
from raftlog.record.types import TopicPartition
from tests.client.consumer_kit import TOPIC, consume, fill, numbered, values
from tests.client.fake_cluster import SimWorld
from tests.client.fake_partition import FakePartition

PLACE = TopicPartition(TOPIC, 0)
GONE = [
    [0],
    range(5),
    range(10),
    range(7, 33),
    [39],
    range(35, 40),
    range(20, 40),
    [3, 4, 9, 10, 19, 21, 38],
    range(40),
]
"""The offsets that compaction has removed in each case, out of 40 records in batches of 10."""


def compacted(world: SimWorld, gone: Any) -> FakePartition:
    (partition,) = world.cluster.create(TOPIC)
    fill(partition, 0, 40)
    partition.compact(gone)
    return partition


def left(gone: Any, start: int = 0, end: int = 40) -> list[bytes]:
    return [value for each, value in enumerate(numbered(0, 40)) if each not in gone and start <= each < end]


@pytest.mark.parametrize("gone", GONE)
def test_remaining_records_are_read_to_the_end(world: SimWorld, gone: Any) -> None:
    partition = compacted(world, gone)

    async def work(consumer: aio.Consumer) -> None:
        found = [record async for record in consumer.records(until="end")]
        assert values(found) == left(gone)
        assert [record.offset for record in found] == [each for each in range(40) if each not in gone]
        assert await consumer.position(PLACE) == 40
        assert await consumer.lag() == {PLACE: 0}
        fill(partition, 40, 45)
        assert values([record async for record in consumer.records(until="end")]) == numbered(40, 45)

    consume(world, work)


@pytest.mark.quick_cases("gone3", "gone5", "gone6", "gone8")
@pytest.mark.parametrize("gone", GONE)
def test_reading_begins_at_the_next_record_that_is_left(world: SimWorld, gone: Any) -> None:
    compacted(world, gone)

    async def work(consumer: aio.Consumer) -> None:
        for start in range(41):
            await consumer.seek(PLACE, start)
            found = [record async for record in consumer.records(until="end")]
            assert values(found) == left(gone, start)
            assert await consumer.position(PLACE) == 40

    consume(world, work)


@pytest.mark.quick_cases("gone3", "gone6", "gone8")
@pytest.mark.parametrize("gone", GONE)
def test_records_are_returned_once_by_every_read_method(world: SimWorld, gone: Any) -> None:
    """The test alternates between polls of various sizes, iteration and Arrow polls."""
    compacted(world, gone)

    async def work(consumer: aio.Consumer) -> None:
        dice = random.Random(str(gone))
        for _ in range(10):
            await consumer.seek_to_beginning()
            found: list[int] = []
            while await consumer.position(PLACE) < 40:
                way = dice.randrange(3)
                if way == 0:
                    found += [each.offset for each in await consumer.poll(1, max_records=dice.randint(1, 7))]
                elif way == 1:
                    table = await consumer.poll_arrow(1, max_records=dice.randint(1, 7))
                    found += table["offset"].to_pylist()
                else:
                    count = dice.randint(1, 7)
                    async for record in consumer.records(until="end"):
                        found.append(record.offset)
                        count -= 1
                        if not count:
                            break
                ahead = [each for each in range(await consumer.position(PLACE)) if each not in gone]
                assert found == ahead
            assert found == [each for each in range(40) if each not in gone]

    consume(world, work)


def test_reader_stops_at_the_end_offset_even_if_it_was_compacted_meanwhile(world: SimWorld) -> None:
    partition = compacted(world, ())

    async def work(consumer: aio.Consumer) -> list[int]:
        found = []
        async for record in consumer.records(until="end"):
            found.append(record.offset)
            if record.offset == 5:
                fill(partition, 40, 60)
                partition.compact(range(12, 55))
                await consumer.seek(PLACE, 6)  # Seeking discards the prefetched records.
        return found

    assert consume(world, work) == [*range(12)]


def test_seek_to_time_finds_the_next_remaining_record(world: SimWorld) -> None:
    compacted(world, range(5, 25))

    async def work(consumer: aio.Consumer) -> list[int]:
        found = []
        for moment in (0, 999, 1000, 2000, 3000, 3001):
            await consumer.seek_to_time(moment)
            found.append(await consumer.position(PLACE))
        return found

    assert consume(world, work) == [0, 25, 25, 25, 30, 40]


def test_the_term_of_a_removed_record_is_not_known(world: SimWorld) -> None:
    """If compaction has removed the record before the consumer's position, the term there must be unknown.

    If the consumer sent an earlier record's term instead, the leader would report that the log was truncated.
    """
    (partition,) = world.cluster.create(TOPIC)
    for start in range(0, 40, 10):
        fill(partition, start, start + 10)
        world.cluster.move(partition, partition.leader)
    partition.compact(range(8, 20))

    async def work(consumer: aio.Consumer) -> dict[int, int]:
        terms = {}
        async for _ in consumer.records(until="end"):
            position = await consumer.position(PLACE)  # may decode the next batch
            (each,) = consumer._core.assignment.partitions.values()
            terms[position] = each.position_term
        return terms

    found = consume(world, work)
    assert [found[each] for each in (1, 7, 20, 21, 30, 31, 40)] == [1, 1, UNKNOWN_TERM, 3, 3, 4, 4]
