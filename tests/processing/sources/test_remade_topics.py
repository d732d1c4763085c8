"""Tests for ``log.process`` while its topics are deleted and recreated."""

import asyncio
from contextlib import suppress

import pytest

from raftlog import aio
from raftlog.errors import RequestTimeout, UnknownTopic
from raftlog.record.types import Record
from tests.client.transaction_kit import OTHER, TOPIC, TransactionWorld

pytestmark = pytest.mark.parametrize("order", ["partition", "none"])


async def write(log: aio.Log, *values: bytes) -> None:
    async with log.producer() as producer:
        for value in values:
            await producer.send(OTHER, value)


async def until_processed(processing: aio.Processing, count: int) -> None:
    async with asyncio.timeout(60.0):
        while processing.stats.records_in < count:
            with suppress(RequestTimeout):
                await processing.wait(0.1)


@pytest.mark.slow
@pytest.mark.parametrize("semantics", ["exactly-once", "at-least-once"])
def test_each_record_of_a_recreated_source_is_processed(order: str, semantics: str) -> None:
    """The source is replaced while the function works on records with the same offsets."""
    with TransactionWorld() as world:

        async def replace() -> None:
            async with world.log("other") as log:
                await log.delete_topic(OTHER)
                await log.create_topic(OTHER)
                await write(log, b"new 0", b"new 1", b"new 2")

        async def copy(record: Record) -> bytes | None:
            if record.value == b"old":
                await world.loop.run_as("other", replace())
                await asyncio.sleep(15.0)
            return record.value

        async def work() -> None:
            async with world.log() as log:
                await write(log, b"old")
                processing = log.process(OTHER, TOPIC, group="g", fn=copy, order=order, semantics=semantics)
                await asyncio.sleep(40.0)
                await processing.stop()

        world.run(work())
        assert sorted(set(world.read()) - {b"old"}) == [b"new 0", b"new 1", b"new 2"]


@pytest.mark.slow
def test_a_deleted_topic_of_dead_letters_is_created_again(order: str) -> None:
    with TransactionWorld() as world:

        def refuse(record: Record) -> None:
            raise ValueError("no")

        async def work() -> None:
            async with world.log() as log:
                processing = log.process(OTHER, TOPIC, group="g", fn=refuse, order=order, retries=0)
                await write(log, b"first")
                await until_processed(processing, 1)
                await log.delete_topic(f"{OTHER}.dead")
                await write(log, b"second")
                await until_processed(processing, 2)
                await processing.stop()

        world.run(work())
        assert world.read(f"{OTHER}.dead") == [b"second"]


@pytest.mark.slow_cases("none")
def test_records_wait_for_a_deleted_sink(order: str) -> None:
    """The records themselves are valid, so they must not be dead-lettered."""
    with TransactionWorld() as world:

        async def work() -> None:
            async with world.log() as log:
                settings = {"group": "g", "fn": lambda record: record.value, "order": order}
                processing = log.process(OTHER, TOPIC, **settings)
                await write(log, b"first")
                await until_processed(processing, 1)
                await log.delete_topic(TOPIC)
                await write(log, b"second")
                with pytest.raises(UnknownTopic, match=TOPIC):
                    await until_processed(processing, 2)
                await log.create_topic(TOPIC)
                await log.process(OTHER, TOPIC, until="end", **settings).wait()

        world.run(work())
        assert world.read() == [b"second"]
