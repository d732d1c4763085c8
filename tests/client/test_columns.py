"""Consuming and producing Arrow columns gives the same records as handling them one by one."""

from typing import Any

import numpy as np
import pyarrow as pa
import pytest
from crc32c import crc32c

from raftlog import aio
from raftlog.errors import ConfigError, CorruptBatch, CorruptFrame, InvalidRecord, RecordTooLarge, StaleMember
from raftlog.record.batch import Compression
from raftlog.record.codec import BatchBuilder, encode_batch
from raftlog.record.columns import columns_of
from raftlog.record.types import TopicPartition
from raftlog.testing import LocalCluster
from tests.client.fake_cluster import SimWorld
from tests.client.fake_partition import FakePartition
from tests.client.group_kit import GROUP, GroupWorld
from tests.client.group_kit import TOPIC as GROUP_TOPIC

TOPIC = "orders"


@pytest.fixture(autouse=True)
def hundred_records_are_a_large_batch(monkeypatch: pytest.MonkeyPatch) -> None:
    """Without this, the batches of these tests would never be decoded straight into columns."""
    monkeypatch.setattr("raftlog.record.columns._COLUMNAR_RECORDS_MIN", 64)


def fill(partition: FakePartition, start: int, end: int, per_batch: int = 100) -> None:
    for first in range(start, end, per_batch):
        values = [b"%04d" % number for number in range(first, min(first + per_batch, end))]
        partition.append(memoryview(encode_batch(values, None, first)), 0)


def numbered(start: int, end: int) -> list[bytes]:
    return [b"%04d" % number for number in range(start, end)]


def run(world: SimWorld, work: Any, *topics: str, **settings: Any) -> None:
    async def inside() -> None:
        async with world.log() as log, log.consumer(*(topics or (TOPIC,)), **settings) as consumer:
            await work(consumer)

    world.run(inside())


async def rows(consumer: aio.Consumer, count: int, **arguments: Any) -> list[dict[str, Any]]:
    """Poll columns until there are ``count`` rows."""
    found: list[dict[str, Any]] = []
    while len(found) < count:
        table = await consumer.poll_arrow(timeout=60, **arguments)
        assert table.num_rows, f"only {len(found)} of {count} records arrived"
        table.validate(full=True)
        found += table.to_pylist()
    return found


@pytest.mark.slow_cases(1)
@pytest.mark.parametrize("per_batch", [1, 10, 63, 64, 500])
def test_all_rows_are_read_in_order_within_each_partition(world: SimWorld, per_batch: int) -> None:
    partitions = world.cluster.create(TOPIC, 3)
    for index, partition in enumerate(partitions):
        fill(partition, index * 1000, index * 1000 + 500, per_batch)

    async def work(consumer: aio.Consumer) -> None:
        found = await rows(consumer, 1500)
        for index in range(3):
            mine = [row for row in found if row["partition"] == index]
            assert [row["value"] for row in mine] == numbered(index * 1000, index * 1000 + 500)
            assert [row["offset"] for row in mine] == list(range(500))
            assert await consumer.position((TOPIC, index)) == 500
        assert {row["topic"] for row in found} == {TOPIC}
        empty = await consumer.poll_arrow(timeout=0.5)
        assert (empty.num_rows, empty.schema.names[:2]) == (0, ["key", "value"])

    run(world, work)


def test_small_batches_between_large_ones_keep_their_place(world: SimWorld) -> None:
    (partition,) = world.cluster.create(TOPIC)
    for start, end in ((0, 600), (600, 610), (610, 620), (620, 1220), (1220, 1221)):
        fill(partition, start, end, per_batch=600)

    async def work(consumer: aio.Consumer) -> None:
        table = await consumer.poll_arrow(timeout=60)
        assert table.column("value").to_pylist() == numbered(0, 1221)
        assert table.column("value").num_chunks == 1

    run(world, work)


def test_batches_of_every_size_and_kind_give_the_same_rows_as_poll(world: SimWorld) -> None:
    (partition,) = world.cluster.create(TOPIC)
    for number, count in enumerate([40, 3, 70, 1100, 5, 20, 20, 30, 90, 90, 2, 64]):
        builder = BatchBuilder(1 << 20)
        for at in range(count):
            headers = [("h", b"1")] if (number, at) == (7, 9) else []
            builder.append(1000 * number - at % 7 + 7, b"k" * (at % 3) or None, b"v" * at, headers)
        partition.append(memoryview(b"".join(builder.finish(Compression.LZ4).seal())), 0)

    async def work(consumer: aio.Consumer) -> None:
        records = await consumer.poll(timeout=60, max_records=2000)
        assert len(records) == 1534
        for start in (0, 41, 1218, 1288):
            await consumer.seek((TOPIC, 0), start)
            assert await rows(consumer, 1534 - start) == columns_of(records[start:]).to_pylist()

    run(world, work)


def test_wrong_counts_of_joined_batches_do_not_cancel_out(world: SimWorld) -> None:
    (partition,) = world.cluster.create(TOPIC)
    fill(partition, 0, 100)
    for count in (99, 101):
        batch = bytearray(encode_batch(numbered(0, 100), None, 0))
        batch[23:27], batch[57:61] = (count - 1).to_bytes(4), count.to_bytes(4)
        batch[17:21] = crc32c(batch[21:]).to_bytes(4)
        partition.append(memoryview(batch), 0)

    async def work(consumer: aio.Consumer) -> None:
        assert [row["value"] for row in await rows(consumer, 100)] == numbered(0, 100)
        with pytest.raises(CorruptBatch, match="99 records from offset 100"):
            await consumer.poll_arrow(timeout=60)

    run(world, work)


def test_full_batches_are_joined_too(world: SimWorld) -> None:
    (partition,) = world.cluster.create(TOPIC)
    fill(partition, 0, 2400, 1200)

    async def work(consumer: aio.Consumer) -> None:
        column = (await consumer.poll_arrow(timeout=60)).column("value")
        assert (column.to_pylist(), column.num_chunks) == (numbered(0, 2400), 1)

    run(world, work)


def test_joined_batches_are_limited_by_their_uncompressed_size(
    world: SimWorld, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raftlog.record.columns._JOINED_BYTES_MAX", 2000)
    (partition,) = world.cluster.create(TOPIC)
    fill(partition, 0, 600)

    async def work(consumer: aio.Consumer) -> None:
        column = (await consumer.poll_arrow(timeout=60)).column("value")
        assert column.to_pylist() == numbered(0, 600)
        assert list(map(len, column.chunks)) == [200, 200, 200]

    run(world, work)


@pytest.mark.slow
@pytest.mark.parametrize("per_batch", [7, 100])
def test_alternating_records_and_columns_skips_and_repeats_nothing(world: SimWorld, per_batch: int) -> None:
    (partition,) = world.cluster.create(TOPIC)
    fill(partition, 0, 1000, per_batch)

    async def work(consumer: aio.Consumer) -> None:
        found: list[bytes] = []
        step = 0
        while len(found) < 1000:
            step += 1
            most = step % 9 + 1
            if step % 3 == 0:
                taken = [record.value for record in await consumer.poll(timeout=60, max_records=most)]
            elif step % 3 == 1:
                table = await consumer.poll_arrow(timeout=60, max_records=most)
                taken = table.column("value").to_pylist()
            else:
                async for record in consumer:
                    taken = [record.value]
                    break
            assert 0 < len(taken) <= most
            found += taken
            assert await consumer.position((TOPIC, 0)) == len(found)
        assert found == numbered(0, 1000)

    run(world, work)


def test_seeking_into_a_batch_begins_there(world: SimWorld) -> None:
    (partition,) = world.cluster.create(TOPIC)
    fill(partition, 0, 300)

    async def work(consumer: aio.Consumer) -> None:
        await consumer.seek((TOPIC, 0), 150)
        first = await rows(consumer, 1, max_records=1)
        assert (first[0]["value"], first[0]["offset"]) == (b"0150", 150)
        polled = await consumer.poll(timeout=60, max_records=2)
        assert [(record.value, record.offset) for record in polled] == [(b"0151", 151), (b"0152", 152)]
        assert [row["value"] for row in await rows(consumer, 147)] == numbered(153, 300)

    run(world, work)


def test_corruption_is_raised_after_all_preceding_rows(world: SimWorld) -> None:
    (partition,) = world.cluster.create(TOPIC)
    fill(partition, 0, 200)

    async def work(consumer: aio.Consumer) -> None:
        damaged = bytearray(partition.frames[1])
        damaged[-1] ^= 1
        partition.frames[1] = bytes(damaged)
        assert [row["value"] for row in await rows(consumer, 100)] == numbered(0, 100)
        with pytest.raises(CorruptFrame):
            await consumer.poll_arrow(timeout=60)
        assert await consumer.position((TOPIC, 0)) == 100

    run(world, work)


def test_columns_do_not_go_through_a_deserializer(world: SimWorld) -> None:
    world.cluster.create(TOPIC)

    async def work(consumer: aio.Consumer) -> None:
        with pytest.raises(ConfigError, match="value_deserializer"):
            await consumer.poll_arrow(timeout=0)

    run(world, work, value_deserializer=bytes.decode)


@pytest.mark.slow
def test_at_most_once_rows_are_committed_before_they_are_seen(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    with GroupWorld(1) as world:

        async def work() -> None:
            log = world.admin
            async with log.producer() as producer:
                await (await producer.send_batch(GROUP_TOPIC, numbered(0, 200), partition=0))
            place = TopicPartition(GROUP_TOPIC, 0)
            async with log.consumer(GROUP_TOPIC, group=GROUP, semantics="at-most-once") as consumer:
                assert (await consumer.poll_arrow(timeout=60, max_records=150)).num_rows == 150
                assert await consumer.committed(place) == 150

                async def refused(*_: Any, **__: Any) -> None:
                    raise StaleMember("it went to another member")

                with monkeypatch.context() as patch:
                    patch.setattr(consumer._core.in_group.member, "commit", refused)
                    with pytest.raises(StaleMember):
                        await consumer.poll_arrow(timeout=60)
                assert await consumer.position(place) == 150
                assert [row["offset"] for row in await rows(consumer, 50)] == [*range(150, 200)]

        world.run(work())


# -- producing columns ---------------------------------------------------------------------------------------


def produce(world: SimWorld, work: Any, **settings: Any) -> None:
    async def inside() -> None:
        async with world.log() as log, log.producer(**settings) as producer:
            await work(producer)

    world.run(inside())


def test_columns_are_partitioned_like_lists(world: SimWorld) -> None:
    partitions = world.cluster.create(TOPIC, 4)
    keys = [b"%d" % (number % 7) if number % 5 else None for number in range(200)]
    values = [b"%d" % number if number % 9 else None for number in range(200)]

    async def work(producer: aio.Producer) -> None:
        ranges = await (await producer.send_batch(TOPIC, values, keys, timestamp_ms=5))
        columns = pa.array(values, pa.binary()), pa.chunked_array([keys[:50], keys[50:]], pa.binary())
        again = await (await producer.send_batch(TOPIC, *columns, timestamp_ms=5))
        assert {each.partition: each.count for each in again} == {
            each.partition: each.count for each in ranges
        }

    produce(world, work)
    for partition in partitions:
        found = [(record.key, record.value) for record in partition.records()]
        assert found[: len(found) // 2] == found[len(found) // 2 :]
    assert sum(len(partition.records()) for partition in partitions) == 400


def test_arrays_are_sent_row_by_row_in_batches_of_a_megabyte(world: SimWorld) -> None:
    (partition,) = world.cluster.create(TOPIC)
    rows = np.arange(300_000, dtype=np.float32).reshape(3_000, 100)

    async def work(producer: aio.Producer) -> None:
        ranges = await (await producer.send_batch(TOPIC, rows, partition=0))
        assert [each.count for each in ranges] == [2_557, 443]

    produce(world, work)
    assert [record.value for record in partition.records()] == [row.tobytes() for row in rows]


@pytest.mark.parametrize("as_column", [list, pa.array])
def test_explicit_batch_size_is_respected(world: SimWorld, as_column: Any) -> None:
    (partition,) = world.cluster.create(TOPIC)

    async def work(producer: aio.Producer) -> None:
        ranges = await (await producer.send_batch(TOPIC, as_column([b"v" * 1_000] * 40)))
        assert len(ranges) == 3

    produce(world, work, batch_bytes=16_384)
    assert len(partition.records()) == 40


def test_invalid_columns_are_rejected_before_anything_is_sent(world: SimWorld) -> None:
    (partition,) = world.cluster.create(TOPIC, max_message_bytes=100_000)

    async def work(producer: aio.Producer) -> None:
        for values, keys, kind in (
            (pa.array([b"a", b"x" * 100_000]), None, RecordTooLarge),
            (np.zeros((2, 100_000), np.uint8), None, RecordTooLarge),
            (pa.array([b"a"]), pa.array([b"k" * 100_000]), RecordTooLarge),
            (pa.array([1]), None, InvalidRecord),
            (np.array([0.5], dtype=object), None, InvalidRecord),
            (pa.array([b"a"]), [b"k", b"k"], InvalidRecord),
        ):
            with pytest.raises(kind):
                await producer.send_batch(TOPIC, values, keys)
        assert await (await producer.send_batch(TOPIC, pa.array([], pa.binary()))) == []

    produce(world, work)

    async def with_serializer(producer: aio.Producer) -> None:
        with pytest.raises(InvalidRecord, match="serializer"):
            await producer.send_batch(TOPIC, pa.array([b"a"]))

    produce(world, with_serializer, value_serializer=str.encode)
    assert partition.records() == []


def test_what_map_batches_hands_over_can_be_sent():
    values = pa.array([b"tea\0", None, b""]).to_numpy(zero_copy_only=False)
    keys = pa.array(["ann", "bob", "zoë"]).to_numpy(zero_copy_only=False)
    at, partition = np.int64(1_700_000_000_000), np.int32(0)
    with LocalCluster() as cluster, cluster.log.producer() as producer:
        cluster.log.create_topic("groceries")
        producer.send_batch("groceries", values, keys, partition, at)
        producer.send_batch("groceries", [b"jam"], None, partition, at)
        sent = producer.send("groceries", values[0], partition=partition, timestamp_ms=at).result()
        assert (type(sent.partition), type(sent.timestamp_ms)) == (int, int)
        for wrong in (True, np.True_, np.float64(at), np.uint64(2**63)):
            with pytest.raises(InvalidRecord, match="64-bit integer"):
                producer.send("groceries", b"", timestamp_ms=wrong)
        with cluster.log.consumer("groceries") as consumer:
            records = list(consumer.records(until="end"))
    assert [each.value for each in records] == [b"tea\0", None, b"", b"jam", b"tea\0"]
    assert [each.key for each in records] == [b"ann", b"bob", "zoë".encode(), None, None]
    assert {each.timestamp_ms for each in records} == {at}
