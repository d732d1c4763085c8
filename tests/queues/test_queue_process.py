"""Tests ``log.process`` with workers that share records through a queue. Any number of workers is allowed,
and each result is written once.
"""

import asyncio
from collections import Counter
from collections.abc import Iterator
from typing import Any

import pytest

from raftlog.errors import ConfigError, TaskFailed
from raftlog.record.types import Record
from tests.queues.queue_world import TOPIC, QueueWorld

OUT = "out"


@pytest.fixture
def world() -> Iterator[QueueWorld]:
    with QueueWorld(3, partitions=2) as world:
        world.create(OUT)
        yield world


def process(world: QueueWorld, name: str, fn: Any, *, until: Any = None, **settings: Any) -> Any:
    async def work() -> Any:
        async with world.log(name) as log:
            processing = log.process(TOPIC, OUT, "workers", fn, until=until, **settings)
            return await processing.wait()

    return world.start(name, work())


@pytest.mark.slow
@pytest.mark.parametrize("semantics", ["exactly-once", "at-least-once", "at-most-once"])
def test_more_workers_than_partitions_share_the_records(world: QueueWorld, semantics: str) -> None:
    world.put(*(b"%d" % each for each in range(60)))
    busy = Counter[str]()

    def worker(name: str) -> Any:
        async def render(record: Record) -> bytes:
            busy[name] += 1
            await asyncio.sleep(0.2)
            return b"<%s>" % record.value

        return render

    begin = world.loop.time()
    names = [f"worker-{number}" for number in range(6)]
    running = [
        process(world, name, worker(name), until="end", order="none", semantics=semantics) for name in names
    ]
    world.until(lambda: all(each.done() for each in running), 60)
    assert sum(each.result().records_in for each in running) == 60
    assert sorted(each.value for each in world.read(OUT)) == sorted(b"<%d>" % each for each in range(60))
    assert min(busy[name] for name in names) >= 5, "every worker should have processed some records"
    assert world.loop.time() - begin < 6


@pytest.mark.parametrize("semantics", ["exactly-once", "at-least-once"])
@pytest.mark.slow
def test_a_slow_record_holds_up_neither_others_nor_their_results(world: QueueWorld, semantics: str) -> None:
    """The earlier records were quick, so the worker has fetched many at once."""
    begun: list[bytes] = []

    async def work(record: Record) -> bytes:
        begun.append(record.value)
        if record.value.startswith(b"slow"):
            await asyncio.sleep(300)
        return record.value

    for number in range(3):
        process(world, f"worker-{number}", work, order="none", semantics=semantics)
    quick = [b"quick"] * 400

    async def put() -> None:
        async with world.log("main") as log, log.queue(TOPIC) as queue:
            await queue.put_many([*quick, b"slow 1", *quick, b"slow 2", *quick])

    world.run(put())
    world.until(lambda: world.finished() >= 1_200, 5)
    assert len(world.read(OUT)) == 1_200
    world.until(world.is_over, 400)
    assert len(begun) == 1_202, "no record should be processed twice"
    assert len(world.read(OUT)) == 1_202


@pytest.mark.slow
def test_each_result_is_there_once_when_workers_are_killed(world: QueueWorld) -> None:
    count = 400
    world.put(*(b"%d" % each for each in range(count)))

    async def double(record: Record) -> bytes:
        await asyncio.sleep(0.002)
        return record.value * 2

    for number in range(8):
        process(world, f"worker-{number}", double, order="none", transaction_timeout_ms=2_000)
    for number in range(7):
        world.loop.run_for(0.15)
        world.kill(f"worker-{number}")
    world.until(world.is_over, 60)
    world.loop.run_for(15)  # Let the killed workers' open transactions time out, because they block readers.
    assert sorted(each.value for each in world.read(OUT)) == sorted(b"%d" % each * 2 for each in range(count))


@pytest.mark.slow
def test_record_that_keeps_failing_becomes_a_dead_letter(world: QueueWorld) -> None:
    world.put(b"good", b"bad")

    async def work(record: Record) -> bytes:
        if record.value == b"bad":
            raise ValueError("bad")
        return record.value

    stats = process(world, "ann", work, until="end", order="key", retries=1)
    world.until(stats.done, 60)
    assert (stats.result().dead_letters, stats.result().retries) == (1, 1)
    assert [each.value for each in world.read(OUT)] == [b"good"]
    assert [each.value for each in world.read(f"{TOPIC}.dead")] == [b"bad"]


@pytest.mark.slow
@pytest.mark.parametrize("semantics", ["exactly-once", "at-least-once"])
def test_results_and_failures_can_be_read_by_any_client(world: QueueWorld, semantics: str) -> None:
    ids = world.put(b"good", b"bad", b"quiet")

    async def work(record: Any) -> bytes:
        if record.value == b"bad":
            raise ValueError("no such video")
        if record.value == b"good":
            record.result = b"the result"
        return b"out"

    async def ask() -> list[Any]:
        async with world.log("main") as log, log.queue(TOPIC) as queue:
            return await asyncio.gather(*(queue.result(each, 10) for each in ids), return_exceptions=True)

    process(world, "ann", work, order="none", retries=0, semantics=semantics)
    good, bad, quiet = world.run(ask())
    assert (good, quiet) == (b"the result", None)
    assert isinstance(bad, TaskFailed)
    assert "no such video" in str(bad)


def test_settings_of_a_consumer_are_refused(world: QueueWorld) -> None:
    running = process(world, "ann", bytes, order="none", consumer={"fetch_wait_ms": 1})
    world.until(running.done)
    assert isinstance(running.exception(), ConfigError)
