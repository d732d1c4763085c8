"""A group consumer whose first call is not ``poll`` joins its group before handling that call."""

from collections.abc import Awaitable, Callable
from typing import Any

import pytest

from raftlog import aio
from raftlog.record.types import TopicPartition
from tests.client.group_kit import GROUP, TOPIC, GroupWorld

FIRST, SECOND = TopicPartition(TOPIC, 0), TopicPartition(TOPIC, 1)


async def drained(consumer: aio.Consumer) -> list[int]:
    """Poll until no more records arrive, and return what was read."""
    found: list[int] = []
    while records := await consumer.poll(timeout=3):
        found += [int(record.value) for record in records]
    return sorted(found)


@pytest.mark.quick_cases("<lambda>-None-comes9")
@pytest.mark.parametrize(
    ("first", "answer", "comes"),
    [
        (lambda c: c.lag(), {FIRST: 5, SECOND: 5}, [*range(10)]),
        (lambda c: c.assignment(), [FIRST, SECOND], [*range(10)]),
        (lambda c: c.position(FIRST), 0, [*range(10)]),
        (lambda c: c.seek(FIRST, 4), None, [1, 3, 5, 7, 8, 9]),
        (lambda c: c.seek_to_end(), None, []),
        (lambda c: c.seek_to_end(SECOND), None, [0, 2, 4, 6, 8]),
        (lambda c: c.seek_to_beginning(), None, [*range(10)]),
        (lambda c: c.seek_to_time(10**14), None, []),
        (lambda c: c.seek_to_committed(), None, [*range(10)]),
        (lambda c: c.pause(), None, []),
        (lambda c: c.pause(FIRST), None, [1, 3, 5, 7, 9]),
        (lambda c: c.resume(), None, [*range(10)]),
    ],
)
def test_first_call_before_poll_takes_effect(
    first: Callable[[aio.Consumer], Awaitable[Any]], answer: Any, comes: list[int]
) -> None:
    with GroupWorld(partitions=2) as world:
        world.produce(0, 10)
        told: list[list[TopicPartition]] = []

        async def work() -> None:
            async with world.log("one").consumer(TOPIC, group=GROUP, on_assigned=told.append) as consumer:
                assert await first(consumer) == answer
                assert await drained(consumer) == comes
            assert told == [[FIRST, SECOND]]

        world.run(work(), node="one")


@pytest.mark.slow
def test_late_member_waits_for_its_assignment() -> None:
    with GroupWorld(partitions=2) as world:
        world.reader("one")
        world.until(world.is_shared_by_one)

        async def work() -> None:
            async with world.log("two").consumer(TOPIC, group=GROUP) as consumer:
                assert len(await consumer.lag()) == 1

        world.run(work(), node="two")
