"""``auto_commit`` commits what a program has processed. After any failure, no record is skipped and few are
repeated.
"""

import asyncio
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import Any

import pytest
from waiting import until

from raftlog import aio
from raftlog.config import ConsumerConfig
from raftlog.errors import Closed, ConfigError
from raftlog.processing.planning.arguments import describe_work
from raftlog.testing import LocalCluster
from tests.client.group_kit import GROUP, TOPIC, GroupWorld

COMMITS: dict[str, Any] = {"group": GROUP, "auto_commit": True, "max_poll_records": 10}


@pytest.fixture
def world() -> Iterator[GroupWorld]:
    """Provide a cluster with one partition that holds a hundred records."""
    with GroupWorld(partitions=1) as world:
        world.produce(0, 100)
        yield world


def committed(world: GroupWorld) -> int:
    async def ask() -> int:
        async with world.log("asks") as log:
            offsets = (await log.describe_group(GROUP)).offsets
            return sum(each.committed or 0 for each in offsets)

    return world.run(ask(), node="asks")


def consume(world: GroupWorld, work: Any, node: str = "one") -> Any:
    async def run() -> Any:
        async with world.log(node) as log, log.consumer(TOPIC, **COMMITS) as consumer:
            return await work(consumer)

    return world.run(run(), node=node)


@pytest.mark.slow
def test_processed_records_are_committed_periodically(world: GroupWorld) -> None:
    async def work(consumer: aio.Consumer) -> list[int | None]:
        found = []
        for _ in range(4):
            await consumer.poll(10)
            await asyncio.sleep(3)  # This stands for processing the records.
            found.append(await consumer.committed((TOPIC, 0)))
        return found

    first, second, third, fourth = consume(world, work)
    assert (first, second) == (None, None)
    assert third == 20, "the records of the latest poll should not be committed yet"
    assert fourth == 20, "no commit should happen before the interval has passed again"
    assert committed(world) == 40, "closing should commit the remaining records"


@pytest.mark.slow
def test_an_iteration_commits_what_it_has_returned(world: GroupWorld) -> None:
    async def work(consumer: aio.Consumer) -> None:
        async for record in consumer.records():
            if record.offset == 41:
                break

    consume(world, work)
    assert committed(world) == 42


@pytest.mark.slow
def test_unprocessed_records_are_redelivered_after_an_exception(world: GroupWorld) -> None:
    async def work(consumer: aio.Consumer) -> None:
        await consumer.poll(10)
        raise ZeroDivisionError

    with pytest.raises(ZeroDivisionError):
        consume(world, work)

    async def again(consumer: aio.Consumer) -> int:
        return (await consumer.poll(10))[0].offset

    assert consume(world, again, "two") == 0


@pytest.mark.slow
def test_new_owner_of_a_partition_resumes_after_the_processed_records(world: GroupWorld) -> None:
    async def slow(consumer: aio.Consumer) -> list[int]:
        seen: list[int] = []
        while records := await consumer.poll(20):
            seen += [record.offset for record in records]
            await asyncio.sleep(0.5)
        return seen

    async def both() -> tuple[int, list[int]]:
        one, two = world.log("one"), world.log("one")
        async with one, two:
            first = one.consumer(TOPIC, **COMMITS)
            begun = (await first.poll(10))[0].offset
            second = two.consumer(TOPIC, **COMMITS)
            rest = asyncio.create_task(slow(second))
            await asyncio.sleep(1)
            await first.close()
            found = await rest
            await second.close()
            return begun, found

    begun, found = world.run(both(), node="one")
    assert (begun, found) == (0, list(range(10, 100)))


@pytest.mark.slow
def test_rebalance_between_active_members_causes_no_duplicates() -> None:
    with GroupWorld(partitions=4) as world:
        world.produce(0, 400)
        seen: list[bytes | None] = []

        async def read(number: int) -> None:
            async with world.log("one") as log, log.consumer(TOPIC, **COMMITS) as consumer:
                await asyncio.sleep(number)
                while records := await consumer.poll(10):
                    await asyncio.sleep(0.2)
                    seen.extend(record.value for record in records)

        async def both() -> None:
            await asyncio.gather(read(0), read(2))

        world.run(both(), node="one")
        assert len(seen) == len(set(seen)) == 400


@pytest.mark.slow
def test_cancelled_polls_are_not_committed(world: GroupWorld) -> None:
    """The polls are cancelled at arbitrary points, as Ctrl-C would do."""

    async def work(consumer: aio.Consumer) -> int:
        seen = -1
        for turns in range(60):
            poll = asyncio.ensure_future(consumer.poll(5, 1))
            for _ in range(turns % 12):
                await asyncio.sleep(0)
            poll.cancel()
            (result,) = await asyncio.gather(poll, return_exceptions=True)
            if isinstance(result, list) and result:
                assert result[0].offset == seen + 1
                seen += 1
            await asyncio.sleep(1)
            assert (await consumer.committed((TOPIC, 0)) or 0) <= seen + 1
        return seen

    seen = consume(world, work)
    assert seen > 0
    assert committed(world) == seen + 1


@pytest.mark.slow
def test_a_refused_commit_does_not_end_the_program(
    world: GroupWorld, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def work(consumer: aio.Consumer) -> int:
        member, seen = consumer._core.in_group.member, 0

        async def refuse(*_: Any, **__: Any) -> None:
            member.check(consumer._core.assignment.views())
            raise ConfigError("no")

        with monkeypatch.context() as patch:
            patch.setattr(member, "commit", refuse)
            for _ in range(4):
                seen += len(await consumer.poll(10))
                await asyncio.sleep(5)
        return seen

    assert consume(world, work) == 40
    assert "positions were not committed: no" in caplog.text
    assert committed(world) == 40


@pytest.mark.parametrize(
    "settings",
    [
        {"auto_commit": True},
        {"auto_commit": True, "semantics": "at-most-once", "group": "g"},
        {"auto_commit": True, "semantics": "exactly-once", "group": "g"},
    ],
)
def test_contradictory_settings_are_rejected(settings: dict[str, Any]) -> None:
    with pytest.raises(ConfigError, match="auto_commit"):
        ConsumerConfig(**settings)


def committed_before_processing(world: GroupWorld, settings: dict[str, Any]) -> tuple[int, int]:
    """Return the group's committed offset while ten records are being processed, and after the close."""

    async def run() -> int:
        async with world.log("one") as log, log.consumer(TOPIC, group=GROUP, **settings) as consumer:
            assert len(await consumer.poll(10, max_records=10)) == 10
            await asyncio.sleep(6)  # longer than the interval between automatic commits
            return await consumer.committed((TOPIC, 0)) or 0

    return world.run(run(), node="one"), committed(world)


@pytest.mark.slow
@pytest.mark.parametrize("value", [True, "true"])
def test_kafkas_dotted_name_commits_after_processing(world: GroupWorld, value: object) -> None:
    assert committed_before_processing(world, {"enable.auto.commit": value}) == (0, 10)


@pytest.mark.parametrize("value", [True, False])
def test_the_name_with_underscores_is_rejected_because_it_could_mean_either(value: bool) -> None:
    with pytest.raises(ConfigError, match=r"auto_commit=True to .* or semantics='at-most-once'"):
        ConsumerConfig(group="g", enable_auto_commit=value)


def test_at_most_once_commits_before_processing(world: GroupWorld) -> None:
    assert committed_before_processing(world, {"semantics": "at-most-once"}) == (10, 10)


def test_process_accepts_kafkas_dotted_name_only_to_turn_it_off() -> None:
    for value in (False, "false"):
        assert describe_work("in", "out", "g", print, None, {"consumer": {"enable.auto.commit": value}})
    with pytest.raises(ConfigError, match="commits the offsets itself"):
        describe_work("in", "out", "g", print, None, {"consumer": {"enable.auto.commit": True}})


async def iterate(consumer: aio.Consumer) -> None:
    async for _ in consumer:
        pass


async def iterate_with_idle_timeout(consumer: aio.Consumer) -> None:
    async for _ in consumer.records(idle_timeout=600):
        pass


async def poll_for_long(consumer: aio.Consumer) -> None:
    while await consumer.poll(600):
        pass


async def poll_tables_for_long(consumer: aio.Consumer) -> None:
    while await consumer.poll_arrow(600):
        pass


@pytest.mark.slow
@pytest.mark.parametrize("read", [iterate, iterate_with_idle_timeout, poll_for_long, poll_tables_for_long])
def test_a_waiting_consumer_commits(world: GroupWorld, read: Any) -> None:
    async def work(consumer: aio.Consumer) -> int | None:
        reading = asyncio.create_task(read(consumer))
        await asyncio.sleep(12)
        assert not reading.done(), "a commit must not end the wait"
        async with world.log("one") as log:
            (offset,) = (await log.describe_group(GROUP)).offsets
        reading.cancel()
        await asyncio.wait([reading])
        return offset.committed

    assert consume(world, work) == 100


@pytest.mark.slow
def test_the_record_that_ends_a_wait_is_not_committed_while_it_is_processed(world: GroupWorld) -> None:
    async def work(consumer: aio.Consumer) -> int | None:
        async def send_later() -> None:
            await asyncio.sleep(12)
            async with world.log("one") as log, log.producer() as producer:
                await producer.send(TOPIC, b"slow")

        sending = asyncio.create_task(send_later())
        async for record in consumer:
            if record.value == b"slow":
                break
        await sending
        await asyncio.sleep(12)
        return await consumer.committed((TOPIC, 0))

    assert consume(world, work) == 100


@pytest.mark.quick_cases("poll")
@pytest.mark.parametrize("way", ["iterator", "poll"])
def test_a_waiting_blocking_consumer_commits(monkeypatch: pytest.MonkeyPatch, way: str) -> None:
    monkeypatch.setattr("raftlog.client.consumer.core.AUTO_COMMIT_S", 0.3)
    with LocalCluster() as cluster, cluster.log as log, ThreadPoolExecutor(1) as threads:
        log.create_topic(TOPIC)
        with log.producer() as producer:
            producer.send_batch(TOPIC, [b"1", b"2"])
        with log.consumer(TOPIC, **COMMITS) as consumer:
            consumer.assignment()

            def read() -> None:
                with suppress(Closed):
                    for _ in consumer if way == "iterator" else iter(lambda: consumer.poll(3600), []):
                        pass

            reading = threads.submit(read)
            until("the commit", lambda: [each.committed for each in log.describe_group(GROUP).offsets] == [2])
            assert not reading.done()
        reading.result()
