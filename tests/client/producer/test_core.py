"""Tests for a producer with healthy brokers: batching, partitioning, invalid records, the buffer and
``acks=0``.
"""

import asyncio
import weakref
from collections.abc import Callable
from typing import Any
from unittest.mock import Mock

import pyarrow as pa
import pytest

from raftlog.client.producer.accumulator import ARRIVALS_MAX, Accumulator
from raftlog.errors import (
    BufferFull,
    Closed,
    ConfigError,
    CorruptBatch,
    DeliveryFailed,
    InvalidRecord,
    InvalidTopic,
    OutOfOrderSequence,
    RaftlogError,
    RecordTooLarge,
    RequestTimeout,
    SerializationError,
    UnknownPartition,
    UnknownTopic,
)
from raftlog.net.rpc_metadata import InitProducerRequest
from raftlog.net.rpc_records import ProduceRequest
from tests.client.fake_cluster import TOPIC, SimWorld, ignore, numbered, refuse, send_singly

# -- batching, partitioning and delivery ---------------------------------------------------------------------


def test_acknowledged_records_are_at_the_reported_offsets(world: SimWorld) -> None:
    partitions = world.cluster.create(TOPIC, 4)

    async def work() -> list[Any]:
        async with world.log() as log, log.producer() as producer:
            deliveries = [
                await producer.send(
                    TOPIC, b"v%d" % n, key=b"k%d" % (n % 7), headers=[("n", b"%d" % n)], timestamp_ms=n
                )
                for n in range(200)
            ]
            return [await delivery for delivery in deliveries]

    placed = world.run(work())
    for number, meta in enumerate(placed):
        record = next(r for r in partitions[meta.partition].records() if r.offset == meta.offset)
        assert record.value == b"v%d" % number
        assert record.headers == (("n", b"%d" % number),)
        assert (meta.topic, meta.timestamp_ms) == (TOPIC, number) == (record.topic, record.timestamp_ms)
    assert len({meta.partition for meta in placed}) > 1
    by_key = {n % 7: {m.partition for k, m in enumerate(placed) if k % 7 == n % 7} for n in range(7)}
    assert all(len(used) == 1 for used in by_key.values()), (
        "records with the same key should go to the same partition"
    )


def test_lingering_records_are_batched_and_an_awaited_record_is_sent_immediately(
    world: SimWorld,
) -> None:
    world.cluster.create(TOPIC)

    async def work() -> tuple[float, float]:
        async with world.log() as log, log.producer(linger_ms=1000) as producer:
            await (await producer.send(TOPIC, b"warm up"))
            before = world.cluster.count(ProduceRequest)
            deliveries = [await producer.send(TOPIC, value) for value in numbered(50)]
            assert not deliveries[0].done()
            started = world.loop.time()
            await deliveries[-1]
            waited = world.loop.time() - started
            assert world.cluster.count(ProduceRequest) == before + 1, (
                "all fifty records should be sent in one request"
            )
            await producer.send(TOPIC, b"nobody waits for this one")
            started = world.loop.time()
            count = world.cluster.count(ProduceRequest)
            while world.cluster.count(ProduceRequest) == count:
                await producer.flush() if world.loop.time() - started > 2 else await asyncio.sleep(0.01)
            return waited, world.loop.time() - started

    waited, lingered = world.run(work())
    assert waited < 0.1
    assert 0.9 < lingered < 1.1


def test_by_default_a_record_after_a_pause_is_sent_at_once_and_later_ones_in_rounds(world: SimWorld) -> None:
    world.cluster.create(TOPIC)

    async def work() -> None:
        async with world.log() as log, log.producer() as producer:
            await (await producer.send(TOPIC, b"warm up"))
            for _ in range(2):
                await asyncio.sleep(1)
                before = world.cluster.count(ProduceRequest)
                await producer.send(TOPIC, b"first")
                await asyncio.sleep(0.004)
                assert world.cluster.count(ProduceRequest) == before + 1

                for value in numbered(200):
                    await producer.send(TOPIC, value)
                    await asyncio.sleep(0.001)
                assert world.cluster.count(ProduceRequest) == before + 9

                await producer.send(TOPIC, b"awaited")
                began = world.loop.time()
                await (await producer.send(TOPIC, b"awaited"))
                assert world.loop.time() - began < 0.01

    world.run(work())


@pytest.mark.parametrize("linger_ms", [None, 1000])
def test_a_ref_sends_its_record_at_once_unless_linger_is_set(world: SimWorld, monkeypatch, linger_ms) -> None:
    world.cluster.create(TOPIC)
    refs = Mock(ref=lambda when_done, *_, **__: when_done(lambda: None))
    monkeypatch.setattr("raftlog.client.producer.delivery.ref_factory", refs)

    async def work() -> None:
        async with world.log() as log, log.producer(linger_ms=linger_ms) as producer:
            await (await producer.send(TOPIC, b"warm up"))
            delivery = await producer.send(TOPIC, b"in the next round")
            delivery.ref  # noqa: B018
            await asyncio.sleep(0.01)
            assert delivery.done() is (linger_ms is None)

    world.run(work())


@pytest.mark.parametrize("place", [{}, {"key": b"a"}, {"key": b"b"}, {"partition": 2}], ids=str)
def test_the_lane_of_a_ref_is_the_partition_that_gets_the_record(
    world: SimWorld, place: dict[str, Any]
) -> None:
    world.cluster.create(TOPIC, 4)

    async def work() -> None:
        async with world.log() as log, log.producer(batch_bytes=1024) as producer:
            await (await producer.send(TOPIC, b"warm up"))
            sent = [(each := await producer.send(TOPIC, bytes(400), **place), each._lane()) for _ in range(9)]
            for delivery, lane in sent:
                assert (await delivery).partition == lane.view.index
                assert delivery._lane() is lane

    world.run(work())


def test_a_full_batch_is_sent_without_lingering(world: SimWorld) -> None:
    (partition,) = world.cluster.create(TOPIC)

    async def work() -> None:
        async with world.log() as log, log.producer(linger_ms=60_000, batch_bytes=2048) as producer:
            for _ in range(30):
                await producer.send(TOPIC, b"x" * 200, partition=0)
            await asyncio.sleep(1)
            assert 18 <= len(partition.values()) < 30, (
                "all batches should be sent except the last, which is not full"
            )

    world.run(work())
    assert len(partition.values()) == 30


def test_keyless_records_rotate_through_partitions_batch_by_batch(world: SimWorld) -> None:
    partitions = world.cluster.create(TOPIC, 3)

    async def work() -> None:
        async with world.log() as log, log.producer(batch_bytes=2048, compression="none") as producer:
            for _ in range(400):
                await producer.send(TOPIC, b"x" * 100)

    world.run(work())
    counts = [len(partition.values()) for partition in partitions]
    assert sum(counts) == 400
    assert min(counts) > 60
    assert sum(len(partition.frames) for partition in partitions) < 40, "the batches should be full"


@pytest.mark.parametrize("with_keys", [False, True])
def test_send_batch_reports_the_position_of_each_value(world: SimWorld, with_keys: bool) -> None:
    partitions = world.cluster.create(TOPIC, 3)
    values = numbered(2000)
    keys = [b"k%d" % (n % 50) for n in range(2000)] if with_keys else None

    async def work() -> Any:
        async with world.log() as log, log.producer(batch_bytes=4096) as producer:
            return await (await producer.send_batch(TOPIC, values, keys, timestamp_ms=5))

    ranges = world.run(work())
    assert sum(each.count for each in ranges) == 2000
    found: list[bytes] = []
    for each in ranges:
        records = partitions[each.partition].records()
        chosen = [r for r in records if each.base_offset <= r.offset < each.base_offset + each.count]
        assert len(chosen) == each.count
        assert {record.timestamp_ms for record in chosen} == {5}
        found += [record.value for record in chosen]
    assert sorted(found) == values
    if not with_keys:
        assert found == values, "the offset ranges should be in the order of the values"
    else:
        homes: dict[bytes | None, set[int]] = {}
        for partition in partitions:
            for record in partition.records():
                homes.setdefault(record.key, set()).add(record.partition)
        assert len(homes) == 50
        assert all(len(home) == 1 for home in homes.values())


def test_send_batch_and_send_keep_their_order(world: SimWorld) -> None:
    (partition,) = world.cluster.create(TOPIC)

    async def work() -> None:
        async with world.log() as log, log.producer() as producer:
            for number in range(0, 60, 6):
                for k in range(3):
                    await producer.send(TOPIC, b"%04d" % (number + k))
                await producer.send_batch(TOPIC, [b"%04d" % (number + k) for k in range(3, 6)])

    world.run(work())
    assert partition.values() == numbered(60)


# -- records that send rejects -------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("arguments", "error"),
    [
        ({"value": 7}, InvalidRecord),
        ({"value": b"", "key": 0.5}, InvalidRecord),
        ({"value": b"", "headers": [("a", 1)]}, InvalidRecord),
        ({"value": b"", "headers": [(b"a", b"")]}, InvalidRecord),
        ({"value": b"", "headers": ["ab"]}, InvalidRecord),
        ({"value": b"", "partition": 2}, UnknownPartition),
        ({"value": b"", "partition": -1}, UnknownPartition),
        ({"value": b"x" * 20_000}, RecordTooLarge),
        ({"topic": "no such", "value": b""}, InvalidTopic),
        ({"topic": "nosuch", "value": b""}, UnknownTopic),
        ({"value": b"", "timestamp_ms": 2**70}, InvalidRecord),
    ],
)
def test_rejected_record_is_not_buffered_and_does_not_affect_the_next(
    world: SimWorld, arguments: dict[str, Any], error: type[RaftlogError]
) -> None:
    (partition, _) = world.cluster.create(TOPIC, 2, max_message_bytes=10_000)

    async def work() -> None:
        async with world.log() as log, log.producer() as producer:
            began = world.loop.time()
            with pytest.raises(error):
                await producer.send(**{"topic": TOPIC, **arguments})
            assert world.loop.time() - began < 1, "the record should be rejected immediately"
            assert producer._core.accumulator.used == 0
            await (await producer.send(TOPIC, b"good", partition=0))

    world.run(work())
    assert partition.values() == [b"good"]


@pytest.mark.parametrize("letter", ["a", "\xe4", "\u732b", "\U0001f41f"])
@pytest.mark.parametrize("kind", [list, iter])
def test_header_names_count_toward_the_record_size_in_bytes(
    world: SimWorld, letter: str, kind: Callable[[Any], Any]
) -> None:
    (partition,) = world.cluster.create(TOPIC, max_message_bytes=10_000)
    size = len(letter.encode())

    async def work() -> None:
        async with world.log() as log, log.producer(compression="none") as producer:
            await log._connected().topic(TOPIC, timeout=5)
            await (await producer.send(TOPIC, b"", headers=kind([(letter * (9_800 // size), b"")])))
            with pytest.raises(RecordTooLarge):
                await producer.send(TOPIC, b"", headers=kind([(letter * (10_000 // size), b"")]))

    world.run(work())
    assert partition.values() == [b""]


def test_open_producer_picks_up_a_changed_record_size_limit(world: SimWorld) -> None:
    (partition,) = world.cluster.create(TOPIC, max_message_bytes=10_000)

    async def work() -> None:
        async with world.log() as log, log.producer() as producer:
            for size, limit in ((20_000, 30_000), (5000, 4000)):
                await (await producer.send(TOPIC, bytes(100)))
                world.cluster.configs[TOPIC] = {"max_message_bytes": limit}
                await asyncio.sleep(15)
                if size < limit:
                    await (await producer.send(TOPIC, bytes(size)))
                else:
                    with pytest.raises(RecordTooLarge, match="max_message_bytes=4000"):
                        await producer.send(TOPIC, bytes(size))

    world.run(work())
    assert [len(value or b"") for value in partition.values()] == [100, 20_000, 100]


def test_a_compacted_topic_needs_keys(world: SimWorld) -> None:
    (partition,) = world.cluster.create(TOPIC, cleanup_policy="compact")

    async def work() -> None:
        async with world.log() as log, log.producer() as producer:
            with pytest.raises(InvalidRecord, match=r"is compacted.*send a key"):
                await producer.send(TOPIC, b"bad")
            for columns in (list, pa.array):
                await (await producer.send_batch(TOPIC, columns([]), None))
                for keys in (None, columns([b"k", None])):
                    with pytest.raises(InvalidRecord, match="is compacted"):
                        await producer.send_batch(TOPIC, columns([b"bad", b"bad"]), keys)
                await (await producer.send_batch(TOPIC, columns([b"good"]), columns([b""])))
            await (await producer.send(TOPIC, None, key=b"k"))
            world.cluster.configs[TOPIC] = {"cleanup.policy": "delete"}
            await asyncio.sleep(15)
            await (await producer.send(TOPIC, b"good"))

    world.run(work())
    assert partition.values() == [b"good", b"good", None, b"good"]


def test_send_batch_refuses_before_anything_is_sent(world: SimWorld) -> None:
    (partition,) = world.cluster.create(TOPIC, max_message_bytes=10_000)

    async def work() -> None:
        async with world.log() as log, log.producer(batch_bytes=1024) as producer:
            for values, keys, error in [
                ([b"a", 7], None, InvalidRecord),
                ([b"a", b"b"], [b"k"], InvalidRecord),
                ([b"a"] * 500 + [b"x" * 20_000], None, RecordTooLarge),
            ]:
                with pytest.raises(error):
                    await producer.send_batch(TOPIC, values, keys)
            with pytest.raises(UnknownPartition):
                await producer.send_batch(TOPIC, [b"a"], partition=7)
            for keys in (None, []):
                assert await (await producer.send_batch(TOPIC, [], keys)) == []
            await (await producer.send_batch(TOPIC, [bytearray(b"good"), None]))

    world.run(work())
    assert partition.values() == [b"good", None]


def test_serializer_error_affects_only_its_record(world: SimWorld) -> None:
    (partition,) = world.cluster.create(TOPIC)

    def encode(value: int) -> bytes:
        return b"%d" % (10 // value)

    async def work() -> None:
        settings = {"value_serializer": encode, "key_serializer": str.encode}
        async with world.log() as log, log.producer(**settings) as producer:
            with pytest.raises(SerializationError) as caught:
                await producer.send(TOPIC, 0)
            assert isinstance(caught.value.__cause__, ZeroDivisionError)
            await producer.send(TOPIC, 5, key="k")
            await producer.send(TOPIC, None)

    world.run(work())
    assert [(record.key, record.value) for record in partition.records()] == [(b"k", b"2"), (None, None)]


def test_invalid_settings_are_rejected(world: SimWorld) -> None:
    async def work() -> None:
        log = world.log()
        with pytest.raises(ConfigError, match="acks=0 contradicts transactional_id"):
            log.producer(transactional_id="t", acks=0)
        with pytest.raises(ConfigError, match="transactions require a transactional id"):
            log.producer().transaction()
        with pytest.raises(ConfigError, match="did you mean 'linger_ms'"):
            log.producer(lingerms=5)

    world.run(work())


# -- identities ----------------------------------------------------------------------------------------------


@pytest.mark.slow
def test_a_thousand_consecutive_producers_use_one_producer_id(world: SimWorld) -> None:
    partitions = world.cluster.create(TOPIC, 2)

    async def work() -> None:
        async with world.log() as log:
            for number in range(1000):
                async with log.producer(linger_ms=0) as producer:
                    await producer.send(TOPIC, b"%d" % number, partition=number % 2)

    world.run(work())
    assert world.cluster.producer_ids == 1001, (
        "only one id should be allocated (the fake cluster counts from 1000)"
    )
    for index, partition in enumerate(partitions):
        assert partition.values() == [b"%d" % number for number in range(index, 1000, 2)]
        assert len(partition.state.producers) == 1


def test_concurrent_producers_have_separate_identities(world: SimWorld) -> None:
    (partition,) = world.cluster.create(TOPIC)

    async def work() -> None:
        async with world.log() as log:
            for _ in range(3):
                async with log.producer() as one, log.producer() as other:
                    await (await one.send(TOPIC, b"one"))
                    await (await other.send(TOPIC, b"other"))

    world.run(work())
    assert world.cluster.producer_ids == 1002
    assert partition.values() == [b"one", b"other"] * 3


def test_identity_with_an_in_doubt_batch_is_not_reused(world: SimWorld) -> None:
    (partition,) = world.cluster.create(TOPIC)

    async def work() -> None:
        async with world.log() as log:
            async with log.producer() as producer:
                await (await producer.send(TOPIC, b"a"))
                world.cluster.every_fault = ignore
                delivery = await producer.send(TOPIC, b"in doubt")
                with pytest.raises(RaftlogError):
                    await producer.close(timeout=0.5)
                assert delivery.done()
            world.cluster.every_fault = None
            async with log.producer() as producer:
                await (await producer.send(TOPIC, b"b"))

    world.run(work())
    assert world.cluster.producer_ids == 1002
    assert partition.values()[-1] == b"b"


@pytest.mark.parametrize("kept", [0, 1])
def test_lost_records_of_an_earlier_producer_do_not_fail_the_next(world: SimWorld, kept: int) -> None:
    (partition,) = world.cluster.create(TOPIC)

    async def work() -> None:
        async with world.log() as log:
            async with log.producer(linger_ms=0) as producer:
                for value in [*[b"kept"] * kept, b"lost"]:
                    await (await producer.send(TOPIC, value))
            partition.lose_last()
            async with log.producer(linger_ms=0) as producer:
                for value in (b"a", b"b"):
                    await (await producer.send(TOPIC, value))

    world.run(work())
    assert partition.values() == [b"kept"] * kept + [b"a", b"b"]
    assert world.cluster.producer_ids == 1001, "the producer id should be reused with a new epoch"


def test_producer_is_told_when_its_own_record_was_lost(world: SimWorld) -> None:
    (partition,) = world.cluster.create(TOPIC)

    async def work() -> None:
        async with world.log() as log, log.producer(linger_ms=0) as producer:
            for value in (b"kept", b"lost"):
                await (await producer.send(TOPIC, value))
            partition.lose_last()
            with pytest.raises(OutOfOrderSequence):
                await (await producer.send(TOPIC, b"a"))
            await (await producer.send(TOPIC, b"b"))

    world.run(work())
    assert partition.values() == [b"kept", b"b"]


# -- the buffer ----------------------------------------------------------------------------------------------


def test_a_full_buffer_blocks_and_then_raises(world: SimWorld) -> None:
    (partition,) = world.cluster.create(TOPIC)
    world.cluster.every_fault = ignore

    async def work() -> None:
        async with world.log() as log:
            settings = {
                "buffer_bytes": 64 * 1024,
                "max_block_ms": 500,
                "request_timeout_ms": 3000,
                "linger_ms": 0,
            }
            async with log.producer(**settings) as producer:
                sent = 0
                while producer._core.accumulator.used + 1024 <= 64 * 1024:
                    await producer.send(TOPIC, b"x" * 1000)
                    sent += 1
                assert sent == 64
                began = world.loop.time()
                with pytest.raises(BufferFull):
                    await producer.send(TOPIC, b"x" * 1000)
                assert 0.49 < world.loop.time() - began < 0.6
                world.cluster.every_fault = None
                world.loop.call_later(0.3, world.cluster.brokers[0].drop_connections)
                await producer.send(TOPIC, b"there is room again")
            assert producer._core.accumulator.used == 0

    world.run(work())
    assert partition.values()[-1] == b"there is room again"


def test_batches_do_not_linger_while_a_sender_waits_for_buffer_space(world: SimWorld) -> None:
    partitions = world.cluster.create(TOPIC, 8)

    async def work() -> float:
        settings = {"buffer_bytes": 64 * 1024, "linger_ms": 60_000, "max_block_ms": 1000}
        async with world.log() as log, log.producer(**settings) as producer:
            began = world.loop.time()
            for number in range(1000):
                await producer.send(TOPIC, b"x" * 1000, partition=number % 8)
            return world.loop.time() - began

    assert world.run(work()) < 1
    assert [len(partition.values()) for partition in partitions] == [125] * 8
    assert world.cluster.batches() < 250, "batches should still fill up while others are in flight"


def test_flush_reports_unobserved_failures_once(world: SimWorld) -> None:
    world.cluster.create(TOPIC)
    world.cluster.faults.extend([refuse(CorruptBatch("bad luck"))])

    async def work() -> None:
        async with world.log() as log, log.producer(linger_ms=50) as producer:
            deliveries = [await producer.send(TOPIC, value) for value in numbered(10)]
            with pytest.raises(CorruptBatch):
                await deliveries[0]
            assert isinstance(deliveries[1].exception(), CorruptBatch)
            with pytest.raises(DeliveryFailed) as caught:
                await producer.flush()
            assert caught.value.details["count"] == 8
            assert len(caught.value.failures) == 8
            assert "orders[0]" in caught.value.failures[0]
            assert "bad luck" in str(caught.value)
            await producer.flush()
            await producer.send(TOPIC, b"good")

    world.run(work())


def test_observed_failures_are_freed_without_a_flush(world: SimWorld) -> None:
    world.cluster.create(TOPIC)
    world.cluster.every_fault = refuse(CorruptBatch("bad luck"))

    async def work() -> None:
        async with world.log() as log, log.producer(linger_ms=0) as producer:
            batches = []
            for number in range(500):
                delivery = await producer.send(TOPIC, b"v")
                await delivery._until_done()
                batches.append(weakref.ref(delivery._batch))
                if number % 50:
                    assert delivery.exception() is not None
            assert sum(batch() is not None for batch in batches) < 100
            with pytest.raises(DeliveryFailed) as caught:
                await producer.flush()
            assert caught.value.details["count"] == 10, (
                "flush should report only the failures that were not checked"
            )

    world.run(work())


@pytest.mark.parametrize("backlog", [ARRIVALS_MAX - 1, ARRIVALS_MAX, ARRIVALS_MAX + 1, ARRIVALS_MAX * 5 // 2])
def test_flush_behind_a_long_backlog_is_reached_without_another_send(world: SimWorld, backlog: int) -> None:
    async def work() -> None:
        loop = asyncio.get_running_loop()
        accumulator = Accumulator(
            loop, buffer_bytes=1, batch_bytes=1, wake=lambda: loop.call_soon(accumulator.begin_turn)
        )
        for _ in range(backlog):
            accumulator.inbox.put(lambda: None)
        flushed = asyncio.Event()
        accumulator.when_flushed([], flushed.set)
        await asyncio.wait_for(flushed.wait(), 5)
        assert not accumulator.inbox.arrivals

    world.run(work())


def test_flush_completes_or_times_out(world: SimWorld) -> None:
    world.cluster.create(TOPIC)
    world.cluster.faults.extend([ignore])

    async def work() -> None:
        async with world.log() as log, log.producer(request_timeout_ms=2000) as producer:
            await producer.send(TOPIC, b"slow")
            with pytest.raises(RequestTimeout):
                await producer.flush(timeout=0.5)
            await producer.flush()
        with pytest.raises(Closed):
            await producer.send(TOPIC, b"late")

    world.run(work())


def test_close_fails_records_that_are_not_delivered_in_time(world: SimWorld) -> None:
    world.cluster.create(TOPIC)
    world.cluster.every_fault = ignore

    async def work() -> None:
        async with world.log() as log:
            producer = log.producer()
            delivery = await producer.send(TOPIC, b"v")
            with pytest.raises(RequestTimeout):
                await producer.close(timeout=1)
            with pytest.raises(Closed) as caught:
                await delivery
            assert caught.value.indeterminate

    world.run(work())


def test_closing_the_log_flushes_every_producer_though_one_fails(world: SimWorld) -> None:
    (partition,) = world.cluster.create(TOPIC)
    world.cluster.faults.append(refuse(CorruptBatch("bad luck")))

    async def work() -> None:
        log = world.log()
        for value in numbered(3):
            with pytest.warns(ResourceWarning):
                await log.producer(linger_ms=60_000).send(TOPIC, value)
        with pytest.raises(DeliveryFailed, match="bad luck"):
            await log.close()

    world.run(work())
    assert sorted(partition.values()) == numbered(3)[1:]


@pytest.mark.parametrize("kind", [RuntimeError, SystemExit])
def test_callbacks_run_once_and_their_errors_are_isolated(
    world: SimWorld, caplog: pytest.LogCaptureFixture, kind: type[BaseException]
) -> None:
    world.cluster.create(TOPIC)
    heard: list[int] = []

    def raises(_: Any) -> None:
        raise kind("not your business")

    async def work() -> None:
        async with world.log() as log, log.producer() as producer:
            delivery = await producer.send(TOPIC, b"v")
            delivery.add_done_callback(raises)
            delivery.add_done_callback(lambda each: heard.append(each.result().offset))
            await delivery
            delivery.add_done_callback(lambda each: heard.append(each.result().offset))
            batch = await producer.send_batch(TOPIC, numbered(3))
            batch.add_done_callback(lambda each: heard.append(each.result()[0].count))

    world.run(work())
    assert heard == [0, 0, 3]
    assert "not your business" in caplog.text


def test_blocking_on_the_producers_own_event_loop_is_rejected(world: SimWorld) -> None:
    world.cluster.create(TOPIC)

    async def work() -> None:
        async with world.log() as log, log.producer() as producer:
            delivery = await producer.send(TOPIC, b"v")
            with pytest.raises(RuntimeError, match="await it"):
                delivery.result()
            await delivery
            assert delivery.result().offset == 0

    world.run(work())


# -- at most once --------------------------------------------------------------------------------------------


def test_acks_0_never_retries(world: SimWorld) -> None:
    (partition,) = world.cluster.create(TOPIC)

    async def work() -> list[int]:
        async with world.log() as log, log.producer(acks=0, linger_ms=0) as producer:
            deliveries = await send_singly(producer, numbered(10))
            offsets = [(await delivery).offset for delivery in deliveries]
            await asyncio.sleep(0.1)
            return offsets

    assert world.run(work()) == [-1] * 10
    assert partition.values() == numbered(10)
    assert world.cluster.count(InitProducerRequest) == 0
    assert not partition.state.producers


def test_acks_0_finds_the_new_leader_by_refreshing_periodically(world: SimWorld) -> None:
    (partition,) = world.cluster.create(TOPIC)

    async def work() -> None:
        async with world.log() as log, log.producer(semantics="at-most-once", linger_ms=0) as producer:
            await (await producer.send(TOPIC, b"0000"))
            await asyncio.sleep(0.1)
            world.cluster.move(partition, 1)
            await (await producer.send(TOPIC, b"lost"))
            await asyncio.sleep(2)
            await (await producer.send(TOPIC, b"0001"))
            await asyncio.sleep(0.1)

    world.run(work())
    assert partition.values() == numbered(2)


@pytest.mark.parametrize("tenths", range(10, 21))
def test_acks_0_keeps_refreshing_after_a_suspension(world: SimWorld, tenths: int) -> None:
    """The suspensions begin at all points of the refresh cycle."""
    (partition,) = world.cluster.create(TOPIC)

    async def work() -> None:
        async with world.log() as log, log.producer(acks=0, linger_ms=0) as producer:
            await (await producer.send(TOPIC, b"0000"))
            await asyncio.sleep(tenths / 10)
            world.loop.leap(3_600)
            await asyncio.sleep(0.1)
            world.cluster.move(partition, 1)
            await asyncio.sleep(3)
            await (await producer.send(TOPIC, b"0001"))
            await asyncio.sleep(0.1)

    world.run(work(), seconds=4_000)
    assert partition.values() == numbered(2)
