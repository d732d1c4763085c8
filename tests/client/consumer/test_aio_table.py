"""Tests in virtual time that ``log.table`` shows the newest values, whatever happens to the topic."""

import asyncio
import logging
from collections.abc import Awaitable, Callable
from typing import Any

import pytest

import raftlog
from raftlog import aio
from raftlog.client.consumer import table_follower
from raftlog.client.consumer.assignment import Assignment
from raftlog.config import ConsumerConfig
from raftlog.errors import (
    Closed,
    ConfigError,
    DeserializationError,
    LogTruncated,
    OffsetOutOfRange,
    RequestTimeout,
    UnknownTopic,
)
from raftlog.record.types import RecordMetadata
from simulator.environment.sim_cluster import broker_name
from tests.broker.host_kit import TOPIC as COMPACTED
from tests.broker.host_kit import Host
from tests.client.fake_cluster import SimWorld
from tests.client.transaction_kit import OTHER, PARTITIONS, TOPIC, TXN, TransactionWorld

Work = Callable[[aio.Log, aio.Producer, aio.Table], Awaitable[Any]]


def with_table(world: TransactionWorld | SimWorld, work: Work, **options: Any) -> Any:
    """Run ``work`` with a table of the topic, and a producer."""

    async def run() -> Any:
        async with (
            world.log() as log,
            log.producer(linger_ms=0) as producer,
            log.table(TOPIC, **options) as table,
        ):
            return await work(log, producer, table)

    return world.run(run())


@pytest.mark.slow
def test_table_shows_the_newest_value_of_each_key() -> None:
    async def work(_: aio.Log, producer: aio.Producer, table: aio.Table) -> None:
        assert dict(table) == {}
        for number in range(100):
            sent = await producer.send(TOPIC, b"%d" % number, key=b"%d" % (number % 10))
            await table.catch_up(await sent)
            assert table[b"%d" % (number % 10)] == b"%d" % number
        assert dict(table) == {b"%d" % each: b"%d" % (90 + each) for each in range(10)}
        before = table.snapshot()
        await (await producer.send(TOPIC, None, key=b"3"))
        await table.catch_up()
        assert (b"3" in table, table.get(b"3"), len(table)) == (False, None, 9)
        assert (before[b"3"], len(before)) == (b"93", 10), "a snapshot should not change with the table"
        assert set((await table.lag()).values()) == {0}

    with TransactionWorld() as world:
        with_table(world, work)
        with_table(world, lambda log, producer, table: asyncio.sleep(0, len(table)))


@pytest.mark.slow
def test_aborted_records_are_never_seen() -> None:
    async def work(log: aio.Log, producer: aio.Producer, table: aio.Table) -> None:
        async with log.producer(transactional_id=TXN) as writer:
            txn = await writer.transaction().begin()
            await (await txn.send(TOPIC, b"bad", key=b"k", partition=0))
            await (await producer.send(TOPIC, b"later", key=b"l", partition=0))
            with pytest.raises(RequestTimeout, match="has not caught up"):
                await table.catch_up(RecordMetadata(TOPIC, 0, 1, 0), timeout=5)
            assert dict(table) == {}
            await txn.abort()
            await table.catch_up(RecordMetadata(TOPIC, 0, 1, 0))
            assert dict(table) == {b"l": b"later"}

    with TransactionWorld() as world:
        with_table(world, work)


@pytest.mark.slow
def test_table_includes_added_partitions() -> None:
    async def work(log: aio.Log, producer: aio.Producer, table: aio.Table) -> None:
        await (await producer.send(TOPIC, b"old", key=b"k", partition=0))
        await log.add_partitions(TOPIC, 2, allow_key_reorder=True)
        async with log.producer() as newer:
            for partition in (3, 4):
                sent = await newer.send(TOPIC, b"new", key=b"%d" % partition, partition=partition)
                await table.catch_up(await sent)
            assert len(table) == 3
            await log.add_partitions(TOPIC, 1, allow_key_reorder=True)
            await (await newer.send(TOPIC, b"new", key=b"5", partition=5))
            await asyncio.sleep(10)
            assert len(table) == 4, "the table should find the new partition without a call to catch_up"

    with TransactionWorld() as world:
        with_table(world, work)


@pytest.mark.slow
def test_a_topic_that_is_created_again_has_none_of_the_old_rows() -> None:
    async def work(log: aio.Log, producer: aio.Producer, table: aio.Table) -> None:
        await table.catch_up(await (await producer.send(TOPIC, b"v", key=b"old")))
        await log.delete_topic(TOPIC)
        await log.create_topic(TOPIC, partitions=1)
        async with log.producer() as newer:
            await (await newer.send(TOPIC, b"v", key=b"new"))
        await asyncio.sleep(20)
        await table.catch_up()
        assert dict(table) == {b"new": b"v"}
        await log.delete_topic(TOPIC)
        await asyncio.sleep(20)
        with pytest.raises(UnknownTopic):
            table.get(b"new")

    with TransactionWorld() as world:
        with_table(world, work)


@pytest.mark.slow
@pytest.mark.parametrize("first", ["catch_up", "lag"])
def test_table_catches_up_with_a_recreated_topic(first: str) -> None:
    """The table learns of the topic's deletion while it is looking up the end offsets."""

    async def replace() -> None:
        async with world.log("other") as log, log.producer() as producer:
            await log.delete_topic(TOPIC)
            await log.create_topic(TOPIC, partitions=PARTITIONS)
            await producer.send(TOPIC, b"new", key=b"k")

    async def work(log: aio.Log, producer: aio.Producer, table: aio.Table) -> None:
        await table.catch_up(await (await producer.send(TOPIC, b"old", key=b"k")))
        for broker_id in world.cluster.brokers:
            world.cluster.network.clog(broker_name(broker_id), "app", 2.0)
        await world.loop.run_as("other", replace())
        if first == "lag":
            assert len(await table.lag()) == PARTITIONS
        await table.catch_up()
        assert dict(table) == {b"k": b"new"}

    with TransactionWorld() as world:
        with_table(world, work)


@pytest.mark.parametrize("error", [OffsetOutOfRange("gone"), LogTruncated("gone", offset=1)])
def test_table_is_reloaded_if_it_may_have_missed_changes(
    world: SimWorld, error: Exception, caplog: pytest.LogCaptureFixture
) -> None:
    (partition,) = world.cluster.create(TOPIC)

    async def work(_: aio.Log, producer: aio.Producer, table: aio.Table) -> None:
        for key in (b"a", b"b"):
            await table.catch_up(await (await producer.send(TOPIC, b"v", key=key)))
        partition.compact([0])
        world.cluster.fetch_errors.append(error)  # type: ignore[arg-type]
        await (await producer.send(TOPIC, b"v", key=b"c"))
        await table.catch_up()
        assert dict(table) == {b"b": b"v", b"c": b"v"}

    with caplog.at_level(logging.WARNING):
        with_table(world, work)
    assert "reloading table" in caplog.text
    assert "seek" not in caplog.text


def test_keys_and_values_are_deserialised_on_access(world: SimWorld) -> None:
    world.cluster.create(TOPIC)

    async def work(log: aio.Log, producer: aio.Producer, table: aio.Table) -> None:
        await (await producer.send(TOPIC, b"[1]", key=b"good"))
        await table.catch_up(await (await producer.send(TOPIC, b"{", key="schlecht \u00e4".encode())))
        assert (table["good"], list(table), len(table)) == ([1], ["good", "schlecht \u00e4"], 2)
        table["good"].append(2)
        assert table["good"] == [1]
        assert next(iter(table.items())) == ("good", [1])
        assert next(iter(table.values())) == [1]
        with pytest.raises(
            DeserializationError, match=r"the value of key.*\(open the table with a [^()]*\)$"
        ):
            table["schlecht \u00e4"]
        with pytest.raises(KeyError, match="missing"):
            table["missing"]
        async with log.table(TOPIC) as plain:
            assert plain[b"good"] == plain["good"] == b"[1]"
            assert plain.memory_usage() > 100
            with pytest.raises(ConfigError, match=r"must be bytes, .* got float .*key_serde"):
                plain.get(0.5)

    with_table(world, work, key_serde=raftlog.serde.string, value_deserializer=raftlog.serde.json)


def test_records_without_a_key_are_left_out(world: SimWorld, caplog: pytest.LogCaptureFixture) -> None:
    world.cluster.create(TOPIC)

    async def work(_: aio.Log, producer: aio.Producer, table: aio.Table) -> None:
        for key in (None, b"k", None):
            await table.catch_up(await (await producer.send(TOPIC, b"v", key=key)))
        assert dict(table) == {b"k": b"v"}

    with caplog.at_level(logging.WARNING):
        with_table(world, work)
    assert caplog.text.count("without a key") == 1


def test_invalid_lookups_and_catch_up_targets_raise(world: SimWorld) -> None:
    world.cluster.create(TOPIC)

    async def work(log: aio.Log, _: aio.Producer, table: aio.Table) -> None:
        with pytest.raises(ConfigError, match="is in topic 'payments'"):
            await table.catch_up(RecordMetadata(OTHER, 0, 5, 0))
        with pytest.raises(ConfigError, match="acks=0"):
            await table.catch_up(RecordMetadata(TOPIC, 0, -1, 0))
        with pytest.raises(ConfigError, match="key_serde"):
            log.table(TOPIC, key_serde=str)  # type: ignore[arg-type]
        other = log.table(TOPIC)
        with pytest.raises(Closed, match="async with"):
            len(other)
        await table.close()
        await table.close()
        with pytest.raises(Closed, match="is closed"):
            len(table)
        with pytest.raises(UnknownTopic):
            async with log.table("missing"):
                pass

    with_table(world, work)


@pytest.mark.slow
def test_a_key_that_is_compacted_while_the_table_loads_is_in_it(monkeypatch: pytest.MonkeyPatch) -> None:
    """Regression test: compaction replaced the key's record with one beyond the end offset that the table had
    looked up, so the table loaded neither record.
    """
    host = Host(topic={"cleanup_policy": "compact", "min_cleanable_dirty_ratio": 0.0})
    monkeypatch.setattr(table_follower, "_CONFIG", ConsumerConfig(prefetch_bytes=64 << 10))
    end_offsets = Assignment.end_offsets

    async def work() -> None:
        async with aio.Log(host.cluster.bootstrap, lambda _: host.client("user")) as log:
            producer = log.producer(linger_ms=0, compression="none")

            async def write(*keys: object) -> int:
                for key in keys:
                    written = await (await producer.send(COMPACTED, bytes(30_000), key=str(key).encode()))
                return written.offset

            async def be_overtaken(assignment: Assignment) -> Any:
                monkeypatch.setattr(Assignment, "end_offsets", end_offsets)
                ends = await end_offsets(assignment)
                newer = await write(*range(100, 200), "hot")
                await write(*range(200, 240))
                await asyncio.sleep(60.0)
                assert host.leader.log.segments[0].base_offset > newer, (
                    "the key's newer record should be in a compacted segment by now"
                )
                return ends

            await write(*range(100), "hot")
            monkeypatch.setattr(Assignment, "end_offsets", be_overtaken)
            monkeypatch.setattr(table_follower, "LOOKUP_TIMEOUT_S", 100.0)
            async with producer, log.table(COMPACTED) as table:
                assert b"hot" in table

    host.cluster.run(work(), node="user", seconds=200.0)
    host.close()
