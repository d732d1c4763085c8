"""Tests that the cost of reading many results grows only with their size, in whatever way they are
requested.
"""

import asyncio
from collections.abc import Iterator
from typing import Any
from unittest.mock import patch

import pytest

from raftlog.client.consumer.aio_consumer import Consumer
from raftlog.queues import results
from raftlog.queues.lookup import TaskStateQueries
from tests.queues.queue_world import TOPIC, QueueWorld

COUNT = 200


@pytest.fixture
def world() -> Iterator[QueueWorld]:
    with QueueWorld(3, partitions=2) as world:
        yield world


def done(world: QueueWorld, result_of: Any, ahead_ms: int = 0) -> list[str]:
    """Put COUNT tasks, finish each with the result ``result_of(number)``, and return their ids."""

    async def use() -> list[str]:
        async with world.log("ann") as log, log.queue(TOPIC) as queue:
            context = queue._core.context
            with patch.object(context, "now_ms", return_value=context.now_ms() + ahead_ms):
                ids = await queue.put_many([b"%d" % each for each in range(COUNT)])
            left = COUNT
            while left:
                for task in await queue.take(COUNT):
                    task.done(result_of(int(task.value)))
                    left -= 1
            await queue.flush()
            return ids

    return world.run(use(), "ann")


def count_calls(monkeypatch: pytest.MonkeyPatch, owner: Any, name: str) -> list[Any]:
    """Patch a method, and return a list that records the positional arguments of each call."""
    calls: list[Any] = []
    method = getattr(owner, name)

    def noted(*given: Any, **named: Any) -> Any:
        calls.append(given[1:])
        return method(*given, **named)

    monkeypatch.setattr(owner, name, noted)
    return calls


@pytest.mark.slow
def test_sequential_lookups_of_tasks_without_results_need_few_seeks(
    world: QueueWorld, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Every 50th task has a result, so the client must read the results topic to learn that the others have
    none.
    """
    ids = done(world, lambda number: b"r" if number % 50 == 0 else None)
    sought = count_calls(monkeypatch, Consumer, "seek_to_time")

    async def ask() -> list[Any]:
        async with world.log("main") as log, log.queue(TOPIC) as queue:
            return [await queue.result(each) for each in ids]

    began = world.loop.time()
    assert world.run(ask()) == [b"r" if number % 50 == 0 else None for number in range(COUNT)]
    assert world.loop.time() - began < 5
    assert len(sought) <= 2 * len(results._CLOCK_SKEW_MARGINS_MS), (
        "each partition should be read at most a few times"
    )


@pytest.mark.slow
@pytest.mark.parametrize("order", [1, -1])
def test_results_larger_than_the_cache_need_few_seeks(
    world: QueueWorld, monkeypatch: pytest.MonkeyPatch, order: int
) -> None:
    monkeypatch.setattr(results, "_CACHED_BYTES_MAX", 2_000)
    ids = done(world, lambda number: b"%d" % number * 100)
    sought = count_calls(monkeypatch, Consumer, "seek_to_time")

    async def ask() -> list[Any]:
        async with world.log("main") as log, log.queue(TOPIC) as queue:
            return [await queue.result(each) for each in ids[::order]]

    assert world.run(ask()) == [b"%d" % each * 100 for each in range(COUNT)][::order]
    assert len(sought) <= 2 * len(results._CLOCK_SKEW_MARGINS_MS)


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("minutes", [1, 60])
def test_a_clock_that_was_ahead_hides_no_result(world: QueueWorld, minutes: int) -> None:
    """The task ids come from a client whose clock was ahead, so their times are later than the results'."""
    late = done(world, lambda number: b"%d" % number, minutes * 60_000)

    async def ask() -> list[Any]:
        async with world.log("main") as log, log.queue(TOPIC) as queue:
            return [await queue.result(each) for each in late]

    assert world.run(ask()) == [b"%d" % each for each in range(COUNT)]


@pytest.mark.slow
def test_thousands_of_concurrent_lookups_share_requests(
    world: QueueWorld, monkeypatch: pytest.MonkeyPatch
) -> None:
    asked = count_calls(monkeypatch, TaskStateQueries, "_describe_tasks")
    count = 2_000

    async def use() -> list[Any]:
        async with world.log("main") as log, log.queue(TOPIC) as queue:
            ids = await queue.put_many([b"x"] * count)
            asking = asyncio.gather(*map(queue.result, ids))
            await asyncio.sleep(30)
            left = len(ids)
            while left:
                for task in await queue.take(1_000):
                    task.done()
                    left -= 1
            return await asking

    assert world.run(use()) == [None] * count
    assert len(asked) < count // 4, "many lookups should share each request"
