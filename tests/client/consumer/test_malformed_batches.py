"""The consumer reports a batch whose record count is wrong, and can continue after it."""

from typing import Any

import pytest
from crc32c import crc32c

from raftlog import aio
from raftlog.errors import CorruptBatch
from raftlog.record.batch import ATTRIBUTES_AT, BatchHeader, stamped
from raftlog.record.codec import encode_batch
from raftlog.record.frame import FrameKind
from tests.client.consumer_kit import TOPIC, consume, fill, numbered, values
from tests.client.fake_cluster import SimWorld
from tests.client.fake_partition import FakePartition


def announce_fewer(partition: FakePartition, count: int) -> None:
    """Append a batch of ``count`` records whose header declares one record fewer."""
    batch = bytearray(encode_batch([b"%d" % number for number in range(count)], None, 0))
    said, delta = (count - 1).to_bytes(4, "big"), (count - 2).to_bytes(4, "big")
    batch[23:27], batch[57:61] = delta, said
    batch[17:21] = crc32c(memoryview(batch)[ATTRIBUTES_AT:]).to_bytes(4, "big")
    assert BatchHeader.parse(batch).record_count == count - 1
    partition._frame(FrameKind.BATCH, stamped(memoryview(batch), partition.state.next_offset, 1), 0)


@pytest.fixture
def world_with_one(world: SimWorld) -> SimWorld:
    """Provide a partition in which offsets 10 to 15 are in a malformed batch."""
    (partition,) = world.cluster.create(TOPIC)
    fill(partition, 0, 10)
    announce_fewer(partition, 7)
    fill(partition, 10, 20)
    return world


def check(error: CorruptBatch) -> None:
    assert (error.topic, error.partition, error.offset, error.next_offset) == (TOPIC, 0, 10, 16)
    assert f"consumer.seek(('{TOPIC}', 0), 16)" in error.hint
    assert f"log.reset_offsets(group, '{TOPIC}', {{('{TOPIC}', 0): 16}})" in error.hint


@pytest.mark.parametrize("arrow", [False, True])
def test_poll_reports_a_malformed_batch_and_can_continue_after_it(
    world_with_one: SimWorld, arrow: bool
) -> None:
    async def work(consumer: aio.Consumer) -> None:
        async def poll() -> list[Any]:
            if arrow:
                return (await consumer.poll_arrow(timeout=10))["value"].to_pylist()
            return values(await consumer.poll(timeout=10))

        assert await poll() == numbered(0, 10)
        for _ in range(2):
            with pytest.raises(CorruptBatch) as caught:
                await poll()
            check(caught.value)
            assert await consumer.position((TOPIC, 0)) == 10
        await consumer.seek((TOPIC, 0), caught.value.next_offset)
        assert await poll() == numbered(10, 20)

    consume(world_with_one, work)


def test_a_table_does_not_advise_what_only_a_consumer_can_do(world_with_one: SimWorld) -> None:
    async def work() -> None:
        async with world_with_one.log() as log, log.table(TOPIC):
            pass

    with pytest.raises(CorruptBatch, match="a table cannot skip records") as caught:
        world_with_one.run(work())
    assert "seek" not in str(caught.value)


def test_iteration_can_continue_after_a_malformed_batch(world_with_one: SimWorld) -> None:
    async def work(consumer: aio.Consumer) -> None:
        got = []
        records = consumer.records(until="end")
        while True:
            try:
                async for record in records:
                    got.append(record)
            except CorruptBatch as error:
                check(error)
                await consumer.seek((error.topic, error.partition), error.next_offset)
            else:
                break
        assert values(got) == numbered(0, 20)

    consume(world_with_one, work)
