"""Tests following a topic live while partitions are added or records are lost. Runs in virtual time."""

import asyncio
from collections.abc import Callable, Iterator
from concurrent.futures import Executor, ThreadPoolExecutor
from contextlib import aclosing, closing
from typing import Any

import pytest

from raftlog.console.record_follow import Follower
from raftlog.errors import LogTruncated, RaftlogError
from raftlog.util.record_search import Filter
from tests.client.consumer_kit import TOPIC, fill
from tests.client.fake_cluster import SimWorld
from tests.client.fake_partition import FakePartition


def truncated(partition: FakePartition) -> list[RaftlogError]:
    """Simulate a power failure that loses the last three records, so that new records reuse their offsets."""
    for _ in range(3):
        partition.lose_last()
    return [LogTruncated("the log agrees up to 9", offset=9)]


def deleted(partition: FakePartition) -> list[RaftlogError]:
    """Delete the oldest records, including some that have not been read yet."""
    fill(partition, 12, 15, per_batch=1)
    partition.state.log_start = 14
    return []


@pytest.fixture
def simulated(monkeypatch: pytest.MonkeyPatch) -> Iterator[tuple[SimWorld, Executor]]:
    """Provide a simulated cluster and a placeholder executor.

    The simulation has no threads, so work submitted to the executor runs inline.
    """
    with closing(SimWorld()) as world, ThreadPoolExecutor(1) as unused:

        def at_once(_: Any, call: Callable[[], Any]) -> asyncio.Future[Any]:
            done = world.loop.create_future()
            done.set_result(call())
            return done

        monkeypatch.setattr(world.loop, "run_in_executor", at_once)
        yield world, unused


def test_partitions_that_are_added_are_shown_from_their_beginning(
    simulated: tuple[SimWorld, Executor],
) -> None:
    world, unused = simulated
    (partition,) = world.cluster.create(TOPIC)
    fill(partition, 0, 5)

    async def read() -> set[tuple[int, int]]:
        client = world.client()
        views = (await client.topic(TOPIC, timeout=10)).partitions
        found: set[tuple[int, int]] = set()
        async with aclosing(Follower(client, views, Filter(), False, unused).updates()) as answers:
            await anext(answers)
            fill(world.cluster.grow(TOPIC), 0, 3)
            fill(partition, 5, 6)
            async with asyncio.timeout(60):
                while len(found) < 4:
                    found |= {(row.partition, row.offset) for row in (await anext(answers)).rows}
        await client.close()
        return found

    assert world.run(read()) == {(1, 0), (1, 1), (1, 2), (0, 5)}


@pytest.mark.parametrize(
    ("happens", "shown"), [(truncated, [9, 10, 11, 12, 13]), (deleted, [14, 15, 16, 17, 18, 19])]
)
def test_newly_written_records_are_shown(
    happens: Callable[[FakePartition], list[RaftlogError]],
    shown: list[int],
    simulated: tuple[SimWorld, Executor],
) -> None:
    world, unused = simulated
    (partition,) = world.cluster.create(TOPIC)
    fill(partition, 0, 10, per_batch=1)

    async def read() -> list[int]:
        client = world.client()
        views = (await client.topic(TOPIC, timeout=10)).partitions
        found: list[int] = []
        async with aclosing(Follower(client, views, Filter(), False, unused).updates()) as answers:
            assert (await anext(answers)).rows == []
            fill(partition, 10, 12, per_batch=1)
            while len(found) < 2:
                found += [row.offset for row in (await anext(answers)).rows]
            world.cluster.fetch_errors.extend(happens(partition))
            fill(partition, 100, 105, per_batch=1)
            while found[-1] != shown[-1]:
                found += [row.offset for row in (await anext(answers)).rows]
        await client.close()
        return found

    assert world.run(read()) == [10, 11, *shown]


def test_a_burst_shows_every_partition_and_counts_all_records(simulated: tuple[SimWorld, Executor]) -> None:
    world, unused = simulated
    partitions = world.cluster.create(TOPIC, 4)

    async def read() -> tuple[list[int], int]:
        client = world.client()
        views = (await client.topic(TOPIC, timeout=10)).partitions
        async with aclosing(Follower(client, views, Filter(), False, unused).updates()) as updates:
            await anext(updates)
            for partition, records in zip(partitions, (200, 2, 200, 200), strict=True):
                fill(partition, 0, records)
            await asyncio.sleep(1)
            update = await anext(updates)
        await client.close()
        return [sum(row.partition == index for row in update.rows) for index in range(4)], update.records

    assert world.run(read()) == ([16, 2, 16, 16], 602)


def test_resuming_continues_after_the_last_received_update(simulated: tuple[SimWorld, Executor]) -> None:
    world, unused = simulated
    (partition,) = world.cluster.create(TOPIC)

    async def read() -> list[int]:
        client = world.client()
        follower = Follower(
            client, (await client.topic(TOPIC, timeout=10)).partitions, Filter(), False, unused
        )
        async with aclosing(follower.updates()) as updates:
            received = (await anext(updates)).number
            fill(partition, 0, 2)
            assert (await anext(updates)).rows  # This update never reaches the browser.
        fill(partition, 2, 4)
        async with aclosing(follower.updates(received)) as updates:
            await anext(updates)
            update = await anext(updates)
        await client.close()
        return [row.offset for row in update.rows]

    assert world.run(read()) == [0, 1, 2, 3]
