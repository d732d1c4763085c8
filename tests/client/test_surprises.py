"""Tests edge cases of the client API.

The cases are negative and huge timestamps, arguments of the wrong type, recreated topics, a timeout during an
iteration, and transaction markers, which must not count as lag.
"""

import asyncio
from collections.abc import Callable
from datetime import UTC, datetime
from typing import Any

import pytest

from raftlog import aio
from raftlog.client.consumer.offsets import OffsetFinder
from raftlog.data.spans import resolve
from raftlog.errors import ConfigError, InvalidTopic, UnknownTopic
from raftlog.record.codec import encode_batch
from tests.client.consumer_kit import TOPIC, consume, fill, numbered, poll_all, values
from tests.client.fake_cluster import SimWorld
from tests.client.transaction_kit import OTHER, TransactionWorld

BEFORE_1970 = [
    -1,
    -2,
    -3,
    datetime(1969, 12, 31, 23, 59, 59, 999000, tzinfo=UTC),
    datetime(1, 1, 1, tzinfo=UTC),
]


@pytest.mark.parametrize("when", BEFORE_1970)
def test_a_time_before_1970_is_before_all_records(world: SimWorld, when: int | datetime) -> None:
    (partition,) = world.cluster.create(TOPIC)
    fill(partition, 0, 10)

    async def work(consumer: aio.Consumer) -> None:
        await consumer.seek_to_time(when)
        assert await consumer.position((TOPIC, 0)) == 0
        if isinstance(when, datetime):
            cluster = consumer._core._cluster
            view = await cluster.partition(TOPIC, 0, timeout=5)
            (span,) = await resolve(OffsetFinder(cluster), [view], "earliest", when, {})
            assert (span.start, span.end) == (0, 0)

    consume(world, work)


def test_times_before_1970_and_far_ones_are_found(world: SimWorld) -> None:
    """Other clients write such timestamps, and a seek to a time must return all records from that time on."""
    (partition,) = world.cluster.create(TOPIC)
    times = [-90_000, -60_000, 5_000, 1_700_000_000_000_000]
    for at in times:
        partition.append(memoryview(encode_batch([b""], None, at)), 0)

    async def work(consumer: aio.Consumer) -> None:
        for offset, at in enumerate(times):
            await consumer.seek_to_time(at)
            assert await consumer.position((TOPIC, 0)) == offset

    consume(world, work)


def test_huge_timestamp_seeks_to_the_end(world: SimWorld) -> None:
    (partition,) = world.cluster.create(TOPIC)
    fill(partition, 0, 10)

    async def work(consumer: aio.Consumer) -> None:
        await consumer.seek_to_time(10**30)
        assert await consumer.position((TOPIC, 0)) == 10

    consume(world, work)


@pytest.mark.quick_cases("-3")
@pytest.mark.parametrize("to", BEFORE_1970)
def test_a_group_is_reset_to_a_time_before_1970(to: int | datetime) -> None:
    with TransactionWorld() as world:

        async def work() -> None:
            async with world.log() as log, log.producer() as producer:
                await (await producer.send(TOPIC, b"v", partition=0))
                assert (await log.reset_offsets("g", TOPIC, to, create=True))[TOPIC, 0] == 0

        world.run(work())


BAD_TIMEOUT = "timeout must be a number of seconds, got '3'"
WRONG: list[tuple[Any, str]] = [
    (lambda log, consumer: consumer.poll(timeout="1"), "timeout must be a number of seconds, got '1'"),
    (lambda log, consumer: consumer.poll(timeout=True), "timeout must be a number of seconds, got True"),
    (
        lambda log, consumer: consumer.poll(timeout=float("nan")),
        "timeout must be a number of seconds, got nan",
    ),
    (lambda log, consumer: consumer.poll(max_records=-1), "max_records must be a positive integer, got -1"),
    (lambda log, consumer: consumer.poll(max_records="7"), "max_records must be a positive integer, got '7'"),
    (
        lambda log, consumer: consumer.poll_arrow(max_records=0),
        "max_records must be a positive integer, got 0",
    ),
    (lambda log, consumer: consumer.commit(timeout="1"), "timeout must be a number of seconds, got '1'"),
    (
        lambda log, consumer: anext(consumer.records(idle_timeout="1")),
        "idle_timeout must be a number of seconds, got '1'",
    ),
    (lambda log, consumer: consumer.seek((TOPIC, 0), "1"), "got '1'"),
    (lambda log, consumer: consumer.seek_to_time("1"), "got '1'"),
    (
        lambda log, consumer: log.create_topic("new", partitions="3"),
        "partitions must be a positive integer, got '3'",
    ),
    (
        lambda log, consumer: log.create_topic("new", replication_factor="3"),
        "replication_factor must be 'auto' or a positive integer, got '3'",
    ),
    (lambda log, consumer: log.create_topic("new", timeout="3"), BAD_TIMEOUT),
    (lambda log, consumer: log.delete_topic(TOPIC, timeout="3"), BAD_TIMEOUT),
    (lambda log, consumer: log.add_partitions(TOPIC, "3"), "'3'"),
    (lambda log, consumer: log.set_replication(TOPIC, 3, timeout="3"), BAD_TIMEOUT),
    (lambda log, consumer: log.delete_group("g", timeout="3"), BAD_TIMEOUT),
    (lambda log, consumer: log.reset_offsets("g", TOPIC, "earliest", timeout="3"), BAD_TIMEOUT),
    (lambda log, consumer: log.reset_offsets("g", TOPIC, 1.5), "1.5"),
    (lambda log, consumer: log.commit_offsets("g", {(TOPIC, 0): 1}, timeout="3"), BAD_TIMEOUT),
    (lambda log, consumer: log.describe_group(7), "7"),
    (lambda log, consumer: log.drain("1"), "'1'"),
    (
        lambda log, consumer: log.upgrade("1"),
        "level must be a positive integer, or 0 for the newest feature level, got '1'",
    ),
    (lambda log, consumer: log.set_quota({"producer_byte_rate": "10M"}, user="ann"), "'10M'"),
    (lambda log, consumer: log.set_quota({"producer_byte_rate": 1}, client_id=7), "client_id=7"),
    (
        lambda log, consumer: log.set_quota(7, user="ann"),
        "limits must be a mapping of names to limits, got 7",
    ),
    (lambda log, consumer: log.allow("ann", "read", "topic", 7), "7"),
    (lambda log, consumer: log.allow("ann", 7, "topic", TOPIC), "7"),
    (lambda log, consumer: log.allow("ann", "read", "topic", TOPIC, host=7), "7"),
    (lambda log, consumer: log.process(TOPIC, None, "g", 7), "fn must be callable, got 7"),
    (lambda log, consumer: log.process(TOPIC, None, 7, print), "group must be a non-empty string, got 7"),
    (lambda log, consumer: log.remove_acls(7), "describe_security().acls"),
]

TOO_LARGE = 10**20
UNSENDABLE: list[Callable[[Any, Any], Any]] = [
    lambda log, consumer: consumer.seek((TOPIC, 0), TOO_LARGE),
    lambda log, consumer: consumer.commit({(TOPIC, 0): 2**63}),
    lambda log, consumer: log.commit_offsets("g", {(TOPIC, 0): 2**63}),
    lambda log, consumer: log.delete_records(TOPIC, {(TOPIC, 0): TOO_LARGE}),
    lambda log, consumer: log.create_topic("new", TOO_LARGE),
    lambda log, consumer: log.drain([TOO_LARGE]),
    lambda log, consumer: log.upgrade(TOO_LARGE),
    lambda log, consumer: log.describe_transaction(7),
    lambda log, consumer: log.abort_hanging_transaction(TOPIC, 0, "x", 1),
    lambda log, consumer: log.describe_group("\udc80"),
    lambda log, consumer: log.describe_transaction("\udc80"),
    lambda log, consumer: log.set_quota({"producer_byte_rate": 1}, client_id="\udc80"),
]
"""Calls whose arguments cannot be encoded in a request."""


def test_argument_of_the_wrong_type_is_named_in_the_error() -> None:
    with TransactionWorld() as world:

        async def work() -> None:
            async with world.log() as log, log.consumer(TOPIC, group="g") as consumer:
                for call, name in WRONG:
                    with pytest.raises(ConfigError) as caught:
                        await call(log, consumer)
                    assert name in str(caught.value)

        world.run(work())


@pytest.mark.slow
def test_unencodable_arguments_are_rejected_immediately() -> None:
    """Such a request would close the connection, or break all of a consumer's fetches."""
    with TransactionWorld() as world:

        async def work() -> None:
            async with world.log() as log, log.producer(transactional_id="t") as producer:
                async with producer.transaction():  # this creates the internal transactions topic
                    await producer.send(TOPIC, b"v", partition=0)
                async with log.consumer(TOPIC, group="g") as consumer:
                    assert len(await consumer.poll(timeout=20)) == 1
                    for call in UNSENDABLE:
                        with pytest.raises(ConfigError):
                            await call(log, consumer)
                    with pytest.raises(InvalidTopic):
                        await log.open_transactions(7)  # type: ignore[arg-type]

        world.run(work())


# -- deleted and recreated topics ----------------------------------------------------------------------------


@pytest.mark.parametrize(("reset", "comes"), [("earliest", (0, 20)), ("latest", (10, 20))])
def test_recreated_topic_is_read_according_to_auto_offset_reset(
    world: SimWorld, reset: str, comes: tuple[int, int]
) -> None:
    (partition,) = world.cluster.create(TOPIC)
    fill(partition, 0, 50)

    async def work(consumer: aio.Consumer) -> None:
        await consumer.seek((TOPIC, 0), 0)
        await poll_all(consumer, 50)
        world.cluster.delete(TOPIC)
        (again,) = world.cluster.create(TOPIC)
        fill(again, 0, 10)
        assert len(await consumer.poll(timeout=20)) == (10 if reset == "earliest" else 0)
        fill(again, 10, 20)
        got = await poll_all(consumer, 10)
        assert values(got) == numbered(10, 20)
        assert await consumer.position((TOPIC, 0)) == 20

    consume(world, work, auto_offset_reset=reset)


def test_a_deleted_topic_is_found_again_after_it_is_recreated(world: SimWorld) -> None:
    world.cluster.create(TOPIC)

    async def work(consumer: aio.Consumer) -> None:
        assert await consumer.poll(timeout=1) == []
        world.cluster.delete(TOPIC)
        for _ in range(2):
            with pytest.raises(UnknownTopic):
                await consumer.poll(timeout=60)
        fill(world.cluster.create(TOPIC)[0], 0, 10)
        assert values(await poll_all(consumer, 10)) == numbered(0, 10)

    consume(world, work)


# -- iterations ----------------------------------------------------------------------------------------------


def test_a_timeout_around_anext_does_not_end_an_iteration(world: SimWorld) -> None:
    (partition,) = world.cluster.create(TOPIC)
    fill(partition, 0, 3)

    async def work(consumer: aio.Consumer) -> None:
        records, got, late = aiter(consumer), [], 0
        while len(got) < 6:
            try:
                async with asyncio.timeout(0.3):
                    got.append(await anext(records))
            except TimeoutError:
                late += 1
                if late == 2:
                    fill(partition, 3, 6)
        assert (values(got), late >= 2) == (numbered(0, 6), True)
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(anext(records), 0.3)
        fill(partition, 6, 8)
        assert (await asyncio.wait_for(anext(records), 5)).value == b"0006"
        await consumer.pause()
        await records.aclose()  # type: ignore[attr-defined]
        with pytest.raises(StopAsyncIteration):
            await anext(records)

    consume(world, work)


# -- markers -------------------------------------------------------------------------------------------------


@pytest.mark.slow
def test_committing_after_each_transactional_record_leaves_no_lag() -> None:
    with TransactionWorld() as world:

        async def work() -> None:
            async with (
                world.log() as log,
                log.producer(transactional_id="t") as producer,
                log.consumer(OTHER, group="g") as consumer,
            ):
                for _ in range(3):
                    async with producer.transaction() as txn:
                        await txn.send(OTHER, b"v", partition=0)
                    (record,) = await poll_all(consumer, 1)
                    assert record.value == b"v"
                    await consumer.commit()
                # The producer begins its next transaction in advance. Wait for the marker that ends this
                # unused transaction, because it must not count as lag either.
                await asyncio.sleep(5)
                assert set((await consumer.lag()).values()) == {0}
                described = await log.describe_group("g")
                assert {each.lag for each in described.offsets} == {0}

        world.run(work())
