"""``prefetch_bytes`` limits what a consumer holds, and a busy partition may use all of it."""

import asyncio

import pytest

from raftlog import aio
from raftlog.client.consumer.fetch_session import FetchSession
from raftlog.client.consumer.prefetch_budget import FETCH_BYTES_MIN
from tests.broker.broker_kit import TOPIC
from tests.broker.requests.reader_kit import ReaderWorld

PREFETCH = 4 << 20
FETCH = 1 << 20


def consume(world, work, **settings):
    async def run():
        log = aio.Log(world.cluster.bootstrap, lambda _: world.cluster.client("client"))
        async with log, log.consumer(TOPIC, prefetch_bytes=PREFETCH, **settings) as consumer:
            return await work(consumer)

    return world.cluster.run(run(), node="client", seconds=3600.0)


def held_bytes(consumer):
    return sum(each.buffer.buffered for each in consumer._core.assignment.partitions.values())


async def read_slowly(consumer, count):
    """Read ``count`` records, and return them with the most bytes that were buffered meanwhile."""
    records = []
    most = 0
    while len(records) < count:
        records += await consumer.poll(10.0, max_records=10)
        await asyncio.sleep(0.1)
        most = max(most, held_bytes(consumer))
    return records, most


@pytest.fixture
def asked(monkeypatch):
    """Return a list that gets the partition and the size of every request."""
    requests = []
    ask = FetchSession.ask

    def noted(session, partition, buffer, bytes_max):
        requests.append((partition.view.index, bytes_max))
        return ask(session, partition, buffer, bytes_max)

    monkeypatch.setattr(FetchSession, "ask", noted)
    return requests


def wide_world(partitions):
    world = ReaderWorld(partitions=partitions)
    world.loop.on_step = None  # The invariant checks scan all partitions after every callback.
    return world


@pytest.mark.parametrize("partitions", [20, pytest.param(200, marks=pytest.mark.slow)])
def test_a_consumer_that_is_behind_holds_about_prefetch_bytes(partitions):
    with wide_world(partitions) as world:
        written = [world.fill(80, partition, size=8000) for partition in range(partitions)]
        records, most = consume(world, lambda consumer: read_slowly(consumer, 80 * partitions))

        assert PREFETCH / 2 < most < 1.25 * PREFETCH + partitions * FETCH_BYTES_MIN
        for partition, values in enumerate(written):
            assert [record.value for record in records if record.partition == partition] == values


def test_a_burst_in_all_idle_partitions_stays_within_the_limit():
    with wide_world(30) as world:
        log = aio.Log(world.cluster.bootstrap, lambda _: world.cluster.client("client"))

        async def idle_consumer():
            consumer = await log.consumer(TOPIC, prefetch_bytes=PREFETCH).__aenter__()
            while await consumer.poll(1.0):
                pass
            return consumer

        # Each partition has had records, which must not leave a large request waiting at the broker.
        for partition in range(30):
            world.fill(1, partition)
        consumer = world.cluster.run(idle_consumer(), node="client")
        world.loop.pause("client")
        for partition in range(30):
            world.fill(8, partition, size=40_000)
        world.loop.resume("client")
        world.pass_time(1.0)

        assert PREFETCH / 2 < held_bytes(consumer) < 1.25 * PREFETCH + 30 * 40_000
        world.cluster.run(consumer.close(), node="client")
        world.cluster.run(log.close(), node="client")


def test_one_busy_partition_among_idle_ones_gets_full_fetches(asked):
    with wide_world(200) as world:
        values = world.fill(100, size=80_000)
        records, most = consume(world, lambda consumer: read_slowly(consumer, 100))

        assert [record.value for record in records] == values
        first, *later = [size for partition, size in asked if partition == 0]
        assert (first, later[:3]) == (FETCH_BYTES_MIN, [FETCH] * 3)
        assert len(later) < 12
        assert most > PREFETCH / 2
        assert {size for partition, size in asked if partition} == {FETCH_BYTES_MIN}


def test_a_batch_that_exceeds_its_share_still_arrives_from_every_partition():
    with wide_world(6) as world:
        for partition in range(6):
            world.fill(2, partition, size=900_000)
        records, most = consume(world, lambda consumer: read_slowly(consumer, 12))
        assert sorted(record.partition for record in records) == sorted([*range(6)] * 2)
        assert most < PREFETCH + 6 * 901_000


def test_paused_partitions_that_fill_the_limit_do_not_slow_another_one_to_the_minimum(asked):
    with wide_world(100) as world:
        for partition in (0, 1):
            world.fill(100, partition, size=80_000)

        async def work(consumer):
            await consumer.poll(10.0, max_records=1)
            await asyncio.sleep(1.0)
            await consumer.pause((TOPIC, 1))
            while await consumer.poll(1.0):
                pass

        consume(world, work)
        assert sum(partition == 0 for partition, _ in asked) < 20


def sizes_of_polls(*, value_bytes, count, as_arrow):
    """Write zeros, which lz4 shrinks several hundred times, and return how many records each poll returns."""

    async def run():
        async with aio.Log(world.cluster.bootstrap, lambda _: world.cluster.client("client")) as log:
            async with log.producer(compression="lz4") as producer:
                for _ in range(count):
                    await producer.send(TOPIC, bytes(value_bytes))

            sizes = []
            async with log.consumer(TOPIC, prefetch_bytes=FETCH) as consumer:
                await consumer.position((TOPIC, 0))
                await asyncio.sleep(5)
                while sum(sizes) < count:
                    sizes.append(len(await (consumer.poll_arrow(5) if as_arrow else consumer.poll(5))))
                    assert sizes[-1] > 0
            return sizes

    with wide_world(1) as world:
        return world.cluster.run(run(), node="client", seconds=3600.0)


@pytest.mark.parametrize("as_arrow", [False, True])
@pytest.mark.parametrize("value_bytes", [2 << 20, 300_000, pytest.param(8000, marks=pytest.mark.slow)])
def test_a_poll_stops_decompressing_at_prefetch_bytes(value_bytes, as_arrow):
    count = (12 << 20) // value_bytes
    sizes = sizes_of_polls(value_bytes=value_bytes, count=count, as_arrow=as_arrow)
    assert sum(sizes) == count
    assert max(sizes) * value_bytes < 4 * FETCH


@pytest.mark.parametrize("as_arrow", [False, True])
def test_one_poll_returns_all_records_that_fit_prefetch_bytes(as_arrow):
    assert sizes_of_polls(value_bytes=2000, count=400, as_arrow=as_arrow) == [400]
