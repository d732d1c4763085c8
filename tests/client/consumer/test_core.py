"""Tests for the consumer: offsets, seeking, resets, faults and record order."""

import asyncio
from datetime import UTC, datetime
from typing import Any

import pytest

from raftlog import aio
from raftlog.errors import (
    Busy,
    Closed,
    ConcurrentUse,
    ConfigError,
    CorruptBatch,
    CorruptFrame,
    DeserializationError,
    LogTruncated,
    NotLeader,
    OffsetOutOfRange,
    RaftlogError,
    RequestTimeout,
    UnknownPartition,
    UnknownTopic,
)
from raftlog.net.rpc_records import FetchRequest, ListOffsetsRequest
from raftlog.record.codec import encode_batch
from raftlog.record.types import Record, TopicPartition
from tests.client.consumer_kit import TOPIC, consume, fill, numbered, poll_all, values
from tests.client.fake_cluster import SimWorld


def test_all_records_are_read_in_order_within_each_partition(world: SimWorld) -> None:
    partitions = world.cluster.create(TOPIC, 5)
    for index, partition in enumerate(partitions):
        fill(partition, index * 1000, index * 1000 + 500)

    async def work(consumer: aio.Consumer) -> None:
        assert await consumer.assignment() == [TopicPartition(TOPIC, index) for index in range(5)]
        records = await poll_all(consumer, 2500)
        for index in range(5):
            mine = [record for record in records if record.partition == index]
            assert values(mine) == numbered(index * 1000, index * 1000 + 500)
            assert [record.offset for record in mine] == list(range(500))
            assert await consumer.position((TOPIC, index)) == 500
        assert await consumer.poll(timeout=0.5) == []

    consume(world, work)


def test_poll_returns_as_soon_as_a_record_is_there_and_nothing_only_after_the_timeout(
    world: SimWorld,
) -> None:
    (partition,) = world.cluster.create(TOPIC)

    async def work(consumer: aio.Consumer) -> None:
        began = world.loop.time()
        assert await consumer.poll(timeout=3) == []
        assert 3 <= world.loop.time() - began < 3.01
        world.loop.call_later(2, fill, partition, 0, 3)
        began = world.loop.time()
        assert values(await consumer.poll(timeout=60)) == numbered(0, 3)
        assert 2 <= world.loop.time() - began < 2.1
        assert await consumer.poll(timeout=0) == []

    consume(world, work)


def test_max_records_bounds_a_poll_and_nothing_is_skipped(world: SimWorld) -> None:
    (partition,) = world.cluster.create(TOPIC)
    fill(partition, 0, 95)

    async def work(consumer: aio.Consumer) -> None:
        found: list[Record] = []
        while len(found) < 95:
            polled = await consumer.poll(timeout=10, max_records=7)
            assert len(polled) <= 7
            found += polled
            assert await consumer.position((TOPIC, 0)) == len(found), (
                "the position should not include prefetched records"
            )
        assert values(found) == numbered(0, 95)

    consume(world, work)


def test_seek_to_the_middle_of_a_batch(world: SimWorld) -> None:
    (partition,) = world.cluster.create(TOPIC)
    fill(partition, 0, 100)

    async def work(consumer: aio.Consumer) -> None:
        await consumer.poll(timeout=1, max_records=3)
        for offset in (57, 0, 99, 10, 9):
            await consumer.seek((TOPIC, 0), offset)
            assert await consumer.position((TOPIC, 0)) == offset
            assert values(await consumer.poll(timeout=10, max_records=1)) == numbered(offset, offset + 1)
        await consumer.seek_to_beginning()
        assert (await consumer.poll(timeout=10, max_records=1))[0].offset == 0
        await consumer.seek_to_end((TOPIC, 0))
        assert await consumer.position((TOPIC, 0)) == 100
        assert await consumer.poll(timeout=1) == []
        fill(partition, 100, 101)
        assert values(await consumer.poll(timeout=10)) == numbered(100, 101)

    consume(world, work)


def test_a_seek_while_a_fetch_is_waiting_does_not_wait_for_it(world: SimWorld) -> None:
    (partition,) = world.cluster.create(TOPIC)
    fill(partition, 0, 10)

    async def work(consumer: aio.Consumer) -> None:
        await poll_all(consumer, 10)
        await asyncio.sleep(1)
        began = world.loop.time()
        await consumer.seek((TOPIC, 0), 4)
        assert (await consumer.poll(timeout=60))[0].offset == 4
        assert world.loop.time() - began < 0.1, "the seek should not wait for the ten-second long poll"

    consume(world, work, fetch_wait_ms=10_000)


def test_fetch_response_from_before_a_seek_is_dropped(world: SimWorld) -> None:
    (partition,) = world.cluster.create(TOPIC)
    fill(partition, 0, 10)

    async def work(consumer: aio.Consumer) -> None:
        await poll_all(consumer, 10)
        await asyncio.sleep(1)
        fill(partition, 10, 20)  # the response to the long poll at offset 10 is in flight
        await consumer.seek((TOPIC, 0), 3)
        assert values(await poll_all(consumer, 17)) == numbered(3, 20)

    consume(world, work, fetch_wait_ms=10_000)


@pytest.mark.parametrize(
    ("when", "offset"),
    [(0, 0), (1, 10), (1000, 10), (1001, 20), (2999, 30), (9000, 90), (9001, 100), (10**12, 100)],
)
def test_seek_to_time(world: SimWorld, when: int, offset: int) -> None:
    (partition,) = world.cluster.create(TOPIC)
    fill(partition, 0, 100)  # batches of ten records, with the timestamps 0, 1000, 2000 …

    async def work(consumer: aio.Consumer) -> None:
        await consumer.seek_to_time(when)
        assert await consumer.position((TOPIC, 0)) == offset
        await consumer.seek_to_beginning()
        await consumer.seek_to_time(datetime.fromtimestamp(when / 1000, UTC), (TOPIC, 0))
        assert await consumer.position((TOPIC, 0)) == offset

    consume(world, work)


def test_seek_to_time_takes_one_request_to_each_leader(world: SimWorld) -> None:
    for partition in world.cluster.create(TOPIC, 40):
        fill(partition, 0, 10)

    async def work(consumer: aio.Consumer) -> None:
        await poll_all(consumer, 400)
        before = world.cluster.count(ListOffsetsRequest)
        await consumer.seek_to_time(10**9)
        assert world.cluster.count(ListOffsetsRequest) - before <= len(world.cluster.brokers)
        assert await consumer.position((TOPIC, 39)) == 10

    consume(world, work)


def test_seek_to_time_looks_inside_the_batch(world: SimWorld) -> None:
    (partition,) = world.cluster.create(TOPIC)

    async def work() -> None:
        async with world.log() as log:
            async with log.producer(linger_ms=50) as producer:
                for number, stamp in enumerate([5, 3, 20, 10, 30]):
                    await producer.send(TOPIC, b"%d" % number, timestamp_ms=stamp)
            async with log.consumer(TOPIC) as consumer:
                for when, offset in [(0, 0), (4, 0), (6, 2), (21, 4), (31, 5)]:
                    await consumer.seek_to_time(when)
                    assert await consumer.position((TOPIC, 0)) == offset
                with pytest.raises(ConfigError, match="timezone"):
                    await consumer.seek_to_time(datetime(2020, 1, 1))

    world.run(work())
    assert len(partition.frames) == 1


# -- where to begin ------------------------------------------------------------------------------------------


@pytest.mark.parametrize(("reset", "first"), [("earliest", b"0020"), ("latest", b"0050")])
def test_auto_offset_reset_applies_when_there_is_no_position(
    world: SimWorld, reset: str, first: bytes
) -> None:
    (partition,) = world.cluster.create(TOPIC)
    fill(partition, 0, 50)
    partition.state.log_start = 20

    async def work(consumer: aio.Consumer) -> None:
        await consumer.position((TOPIC, 0))
        fill(partition, 50, 60)
        assert (await consumer.poll(timeout=10))[0].value == first

    consume(world, work, auto_offset_reset=reset)


def test_with_no_reset_a_consumer_has_to_seek(world: SimWorld) -> None:
    (partition,) = world.cluster.create(TOPIC)
    fill(partition, 0, 50)
    partition.state.log_start = 20

    async def work(consumer: aio.Consumer) -> None:
        with pytest.raises(OffsetOutOfRange, match="seek first"):
            await consumer.poll(timeout=10)
        with pytest.raises(OffsetOutOfRange):
            await consumer.position((TOPIC, 0))
        await consumer.seek((TOPIC, 0), 30)
        assert (await consumer.poll(timeout=10))[0].offset == 30
        await consumer.seek((TOPIC, 0), 3)
        for _ in range(2):
            with pytest.raises(OffsetOutOfRange) as caught:
                await consumer.poll(timeout=10)
            assert (caught.value.start, caught.value.end) == (20, 50)
            assert await consumer.position((TOPIC, 0)) == 3
        await consumer.seek((TOPIC, 0), 20)
        assert (await consumer.poll(timeout=10))[0].offset == 20

    consume(world, work, auto_offset_reset="none")


@pytest.mark.parametrize("away", [3, 77])
def test_out_of_range_offset_follows_auto_offset_reset(
    world: SimWorld, away: int, caplog: pytest.LogCaptureFixture
) -> None:
    (partition,) = world.cluster.create(TOPIC)
    fill(partition, 0, 50)
    partition.state.log_start = 20

    async def work(consumer: aio.Consumer) -> None:
        await consumer.seek((TOPIC, 0), away)
        assert (await consumer.poll(timeout=10))[0].offset == 20

    consume(world, work, auto_offset_reset="earliest")
    assert "continuing at the earliest record" in caplog.text


def test_seek_to_zero_starts_at_the_first_retained_record(world: SimWorld) -> None:
    """A group relies on a seek to 0 to read added partitions from the start, whatever ``auto_offset_reset``
    is.
    """
    (partition,) = world.cluster.create(TOPIC)
    fill(partition, 0, 50)
    partition.state.log_start = 20

    async def work(consumer: aio.Consumer) -> None:
        await consumer.seek((TOPIC, 0), 0)
        assert (await consumer.poll(timeout=10))[0].offset == 20

    consume(world, work, auto_offset_reset="latest")


def test_fetched_records_are_returned_before_a_reset_caused_by_retention(world: SimWorld) -> None:
    (partition,) = world.cluster.create(TOPIC)
    fill(partition, 0, 10)

    async def work(consumer: aio.Consumer) -> None:
        assert values(await consumer.poll(timeout=10, max_records=4)) == numbered(0, 4)
        fill(partition, 10, 50)
        partition.state.log_start = 40
        partition.frames = partition.frames[4:]
        await consumer.pause()
        await asyncio.sleep(2)
        await consumer.resume()
        got = values(await poll_all(consumer, 16))
        assert got[:6] == numbered(4, 10)
        assert got[-10:] == numbered(40, 50)

    consume(world, work, auto_offset_reset="earliest")


# -- pause, assign, until ------------------------------------------------------------------------------------


def test_paused_partition_returns_nothing_and_keeps_its_position(world: SimWorld) -> None:
    first, second = world.cluster.create(TOPIC, 2)
    fill(first, 0, 30)
    fill(second, 1000, 1030)

    async def work(consumer: aio.Consumer) -> None:
        seen = await consumer.poll(timeout=10, max_records=1)
        await consumer.pause((TOPIC, 0))
        got: list[Record] = []
        while polled := await consumer.poll(timeout=1, max_records=4):
            got += polled
        assert {record.partition for record in got} == {1}
        await consumer.resume((TOPIC, 0))
        got += await poll_all(consumer, 60 - len(seen) - len(got))
        assert values([r for r in [*seen, *got] if r.partition == 0]) == numbered(0, 30)
        await consumer.pause()
        await consumer.seek_to_end()
        assert await consumer.position((TOPIC, 0)) == 30, "seeking should also move a paused partition"

    consume(world, work)


def test_assign_reads_these_partitions_and_no_others(world: SimWorld) -> None:
    for partition in world.cluster.create(TOPIC, 3):
        fill(partition, 0, 10)
    for partition in world.cluster.create("other", 2):
        fill(partition, 0, 10)

    async def work(consumer: aio.Consumer) -> None:
        records = await poll_all(consumer, 20)
        assert {(r.topic, r.partition) for r in records} == {(TOPIC, 1), ("other", 0)}
        assert await consumer.lag() == {(TOPIC, 1): 0, ("other", 0): 0}
        with pytest.raises(UnknownPartition):
            await consumer.seek((TOPIC, 0), 0)

    consume(world, work, assign=[(TOPIC, 1), ("other", 0)])


@pytest.mark.parametrize(
    ("topics", "settings", "error"),
    [
        (("nosuch",), {}, UnknownTopic),
        ((), {"assign": [(TOPIC, 9)]}, UnknownPartition),
        ((), {}, ConfigError),
        ((TOPIC,), {"assign": [(TOPIC, 0)]}, ConfigError),
        ((TOPIC,), {"auto_offset_reset": "first"}, ConfigError),
    ],
)
def test_unreadable_topics_and_partitions_raise_immediately(
    world: SimWorld, topics: tuple[str, ...], settings: dict[str, Any], error: type[RaftlogError]
) -> None:
    world.cluster.create(TOPIC)

    async def work() -> None:
        async with world.log() as log:
            with pytest.raises(error):
                async with log.consumer(*topics, **settings):
                    raise AssertionError("opening the consumer should have failed")

    began = world.loop.time()
    world.run(work())
    assert world.loop.time() - began < 2


def test_reading_until_the_end_stops_at_the_end_offset(world: SimWorld) -> None:
    partitions = world.cluster.create(TOPIC, 3)
    for partition in partitions[:2]:
        fill(partition, 0, 25)

    async def work(consumer: aio.Consumer) -> None:
        got: list[Record] = []
        async for record in consumer.records(until="end"):
            if not got:
                for partition in partitions:
                    fill(partition, 25, 95)
            got.append(record)
        assert len(got) == 50
        assert all(record.value < b"0025" for record in got), (
            "records written after the read began should not be returned"
        )
        later = await poll_all(consumer, 210)
        assert all(record.value >= b"0025" for record in later)

    consume(world, work)


def test_iteration_with_an_idle_timeout_ends(world: SimWorld) -> None:
    (partition,) = world.cluster.create(TOPIC)
    fill(partition, 0, 5)

    async def work(consumer: aio.Consumer) -> None:
        world.loop.call_later(1, fill, partition, 5, 7)
        world.loop.call_later(4, fill, partition, 7, 9)
        got = [record async for record in consumer.records(idle_timeout=2)]
        assert values(got) == numbered(0, 7)

    consume(world, work)


def test_leaving_an_iteration_loses_nothing(world: SimWorld) -> None:
    (partition,) = world.cluster.create(TOPIC)
    fill(partition, 0, 30)

    async def work(consumer: aio.Consumer) -> None:
        async for record in consumer:
            if record.offset == 13:
                break
        assert await consumer.position((TOPIC, 0)) == 14
        assert values(await poll_all(consumer, 16)) == numbered(14, 30)

    consume(world, work)


def test_close_ends_an_iteration_and_wakes_a_poll(world: SimWorld) -> None:
    world.cluster.create(TOPIC)

    async def work() -> None:
        async with world.log() as log:
            iterating, polling = log.consumer(TOPIC), log.consumer(TOPIC)

            async def iterate() -> int:
                return len([record async for record in iterating])

            tasks = [asyncio.ensure_future(iterate()), asyncio.ensure_future(polling.poll(timeout=1000))]
            await asyncio.sleep(1)
            with pytest.raises(ConcurrentUse):
                await polling.poll(timeout=0)
            await iterating.close()
            await polling.close()
            assert await tasks[0] == 0
            with pytest.raises(Closed):
                await tasks[1]
            with pytest.raises(Closed):
                await polling.poll()

    world.run(work())


# -- bad records ---------------------------------------------------------------------------------------------


def test_consumer_can_seek_past_a_record_that_fails_to_deserialise(world: SimWorld) -> None:
    (partition,) = world.cluster.create(TOPIC)
    partition.append(memoryview(encode_batch([b"1", b"2", b"x", None, b"5"], None, 0)), 0)

    async def work(consumer: aio.Consumer) -> None:
        assert values(await consumer.poll(timeout=10)) == [1, 2], (
            "the records before the invalid one should be returned first"
        )
        for _ in range(2):
            with pytest.raises(DeserializationError) as caught:
                await consumer.poll(timeout=10)
            assert (caught.value.topic, caught.value.partition, caught.value.offset) == (TOPIC, 0, 2)
            assert await consumer.position((TOPIC, 0)) == 2
        with pytest.raises(DeserializationError):
            await anext(consumer.records())
        await consumer.seek((TOPIC, 0), 3)
        assert values(await consumer.poll(timeout=10)) == [None, 5], (
            "a null value should bypass the deserializer"
        )

    consume(world, work, value_deserializer=int)


@pytest.mark.slow_cases(45)
@pytest.mark.parametrize("where", [5, 20, 45, 120])
def test_corruption_is_raised_after_the_preceding_records_and_on_every_retry(
    world: SimWorld, where: int
) -> None:
    (partition,) = world.cluster.create(TOPIC)
    fill(partition, 0, 30)
    good = partition.frames[1]
    partition.frames[1] = good[:where] + bytes([good[where] ^ 0x40]) + good[where + 1 :]
    if where == 5:  # corrupt only the CRC: an invalid length would break the fake broker itself
        assert partition.frames[1][:4] == good[:4]

    async def work(consumer: aio.Consumer) -> None:
        assert values(await consumer.poll(timeout=10)) == numbered(0, 10)
        for _ in range(2):
            with pytest.raises((CorruptFrame, CorruptBatch)):
                await consumer.poll(timeout=10)
        partition.frames[1] = good
        assert values(await poll_all(consumer, 20)) == numbered(10, 30)

    consume(world, work, auto_offset_reset="earliest")


def test_log_truncation_is_reported(world: SimWorld) -> None:
    (partition,) = world.cluster.create(TOPIC)
    fill(partition, 0, 10)

    async def work(consumer: aio.Consumer) -> None:
        await consumer.seek((TOPIC, 0), 0)
        await poll_all(consumer, 10)
        world.cluster.fetch_errors.append(LogTruncated("the log was cut at 7", offset=7))
        await asyncio.sleep(1)
        with pytest.raises(LogTruncated):
            await consumer.poll(timeout=10)

    consume(world, work, auto_offset_reset="none")


# -- faults --------------------------------------------------------------------------------------------------


@pytest.mark.slow
def test_consumer_survives_leader_changes_lost_connections_and_errors(world: SimWorld) -> None:
    partitions = world.cluster.create(TOPIC, 2)

    def disturb(step: int) -> None:
        for partition in partitions:
            fill(partition, step * 10, step * 10 + 10)
        match step % 5:
            case 0:
                world.cluster.move(partitions[0], step % 3)
            case 1:
                world.cluster.brokers[step % 3].drop_connections()
            case 2:
                world.cluster.fetch_errors.extend([Busy("later"), NotLeader("not me", leader=None, term=0)])
            case 3:
                partitions[1].append_noop()
            case 4:
                world.cluster.move(partitions[1], None)
                world.loop.call_later(0.2, world.cluster.move, partitions[1], (step + 1) % 3)

    for step in range(40):
        world.loop.call_later(1 + step * 0.3, disturb, step)

    async def work(consumer: aio.Consumer) -> None:
        records = await poll_all(consumer, 800)
        for index in range(2):
            mine = [record for record in records if record.partition == index]
            assert values(mine) == numbered(0, 400)
            assert [record.offset for record in mine] == list(range(400))

    consume(world, work)


def test_consumer_abandons_an_unresponsive_leader(world: SimWorld) -> None:
    (partition,) = world.cluster.create(TOPIC)
    fill(partition, 0, 10)

    async def work(consumer: aio.Consumer) -> None:
        await poll_all(consumer, 10)
        world.network.cut("client", "broker-0")
        world.cluster.move(partition, 1)
        fill(partition, 10, 20)
        began = world.loop.time()
        assert values(await poll_all(consumer, 10)) == numbered(10, 20)
        assert world.loop.time() - began < 2, (
            "the consumer should switch leaders long before the request timeout"
        )

    consume(world, work)


def test_non_batch_frames_do_not_make_the_consumer_spin(world: SimWorld) -> None:
    (partition,) = world.cluster.create(TOPIC)
    fill(partition, 0, 10)

    async def work(consumer: aio.Consumer) -> None:
        await poll_all(consumer, 10)
        partition.read = lambda offset, bytes_max: [noop]  # type: ignore[method-assign]
        before = world.cluster.count(FetchRequest)
        await asyncio.sleep(10)
        assert world.cluster.count(FetchRequest) - before < 60

    partition.append_noop()
    noop = partition.frames[-1]
    consume(world, work)


def test_prefetching_stops_at_its_bound(world: SimWorld) -> None:
    partitions = world.cluster.create(TOPIC, 2)
    for partition in partitions:
        for _ in range(100):
            partition.append(memoryview(encode_batch([b"x" * 10_000], None, 0)), 0)

    async def work(consumer: aio.Consumer) -> None:
        await consumer.poll(timeout=10, max_records=1)
        await asyncio.sleep(30)
        buffered = sum(each.buffered for each in consumer._core.assignment.partitions.values())
        assert buffered < 64 * 1024 + 2 * 32 * 1024
        assert len(await poll_all(consumer, 199)) == 199

    settings = {"prefetch_bytes": 64 * 1024, "partition_fetch_bytes": 16 * 1024, "fetch_bytes_max": 32 * 1024}
    consume(world, work, **settings)


def test_lag_counts_from_the_position(world: SimWorld) -> None:
    (partition,) = world.cluster.create(TOPIC)
    fill(partition, 0, 40)

    async def work(consumer: aio.Consumer) -> None:
        assert await consumer.lag() == {(TOPIC, 0): 40}
        await consumer.poll(timeout=10, max_records=15)
        assert await consumer.lag() == {(TOPIC, 0): 25}
        fill(partition, 40, 45)
        assert await consumer.lag() == {(TOPIC, 0): 30}
        partition.state.log_start = 40  # the earlier records were deleted
        assert await consumer.lag() == {(TOPIC, 0): 5}

    consume(world, work)


def test_position_and_lag_time_out_without_a_leader(world: SimWorld) -> None:
    (partition,) = world.cluster.create(TOPIC)

    async def work(consumer: aio.Consumer) -> None:
        await consumer.seek_to_end()
        world.cluster.move(partition, None)
        for ask in (lambda: consumer.position((TOPIC, 0)), consumer.lag):
            began = world.loop.time()
            with pytest.raises(RequestTimeout, match=r"orders\[0\]"):
                await ask()
            assert 29 < world.loop.time() - began < 35

    consume(world, work)


def test_reading_a_deleted_topic_raises_an_error(world: SimWorld) -> None:
    world.cluster.create(TOPIC)

    async def work(consumer: aio.Consumer) -> None:
        assert await consumer.poll(timeout=1) == []
        world.cluster.delete(TOPIC)
        with pytest.raises(UnknownTopic):
            await consumer.poll(timeout=60)

    consume(world, work)
