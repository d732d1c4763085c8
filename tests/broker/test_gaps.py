"""After all disks are lost, a restored partition continues after a gap in its offsets. Consumers, queues and
record counts must handle that gap.
"""

from typing import Any

import pytest

from raftlog.record.gap import GAP_OFFSETS, offsets_between
from tests.broker.archiving.archive_kit import FIRST, LOST, NEW, SAVED, Restorable, lose, send, wait_for_cut


async def read(log: Any, topic: str, offset: int | None = None) -> list[int]:
    """Read from ``offset`` to the end, and return the records' numbers."""
    async with log.consumer(assign=[(topic, 0)]) as consumer:
        if offset is not None:
            await consumer.seek((topic, 0), offset)
        return [int(record.value) async for record in consumer.records(until="end")]


@pytest.fixture
def after_loss() -> Restorable:
    """Return a cluster that was restored from an archive with 10 records. The 20 later records are lost."""
    first = Restorable(1, 1)

    async def write() -> None:
        log = first.log()
        await log.create_topic("orders")
        assert await send(log, "orders", 0, SAVED) == list(range(SAVED))
        async with log.consumer("orders", group="billing") as consumer:
            while await consumer.poll(1.0):
                pass
            await consumer.commit()
        await log.close()

    async def write_more() -> None:
        log = first.log()
        await send(log, "orders", SAVED, LOST)
        await log.close()

    first.run(write())
    wait_for_cut(first)
    first.run(write_more())
    lose(first)
    return Restorable(2, 2, first.cluster.store)


@pytest.mark.slow
def test_resuming_from_the_offset_of_a_lost_record_skips_no_new_records(after_loss: Restorable) -> None:
    async def check() -> None:
        log = after_loss.log()
        assert await read(log, "orders", SAVED + LOST) == []
        assert await send(log, "orders", 100, NEW) == list(range(FIRST, FIRST + NEW))
        new = list(range(100, 100 + NEW))
        assert await read(log, "orders", SAVED + LOST) == new
        assert await read(log, "orders") == [*range(SAVED), *new]
        await log.close()

    after_loss.run(check())
    after_loss.cluster.close()


def test_a_gap_is_excluded_from_record_counts(after_loss: Restorable) -> None:
    async def check() -> None:
        log = after_loss.log()
        assert len(await read(log, "orders")) == SAVED  # The count is unknown until there is a leader.
        (partition,) = (await log.describe_topic("orders")).partitions
        assert (partition.records, partition.committed) == (SAVED, FIRST)
        assert (await log.describe_group("billing")).lag == 0
        await send(log, "orders", 100, NEW)
        assert (await log.describe_topic("orders")).partitions[0].records == SAVED + NEW
        assert (await log.describe_group("billing")).lag == NEW
        async with log.consumer("orders", group="billing") as consumer:
            assert sum((await consumer.lag()).values()) == NEW
        await log.close()

    after_loss.run(check())
    after_loss.cluster.close()


@pytest.mark.slow
def test_a_queue_skips_a_gap(after_loss: Restorable) -> None:
    async def check() -> None:
        log = after_loss.log()
        async with log.queue("orders") as queue:
            await queue.size()  # This creates the queue.
            await log.reset_queue("orders", "earliest")
            await send(log, "orders", 100, 5)
            assert (await log.describe_queue("orders")).waiting == SAVED + 5
            done = []
            while len(done) < SAVED + 5:
                for task in await queue.take(100, timeout=10.0):
                    done.append(int(task.value))
                    task.done()
            await queue.flush()
        assert sorted(done) == [*range(SAVED), *range(100, 105)]
        assert (await log.describe_queue("orders")).size == 0
        await log.close()

    after_loss.run(check())
    after_loss.cluster.close()


@pytest.mark.quick_cases("compacted")
@pytest.mark.parametrize(
    "topic", [{"cleanup_policy": "compact"}, {"local_retention_bytes": 0}], ids=["compacted", "archived"]
)
def test_volumes_may_have_a_gap(topic: dict[str, Any]) -> None:
    first = Restorable(1, 1)

    async def write(log: Any, start: int, count: int) -> None:
        async with log.producer(compression="none") as producer:
            for number in range(start, start + count):
                value = b"%d" % number + b" " * 4000
                await producer.send("large", value, key=b"%d" % (number % SAVED))
        await log.close()

    async def create() -> None:
        log = first.log()
        await log.create_topic("large", config={"segment_bytes": 64 << 10, **topic})
        await write(log, 0, SAVED)

    first.run(create())
    wait_for_cut(first)
    lose(first)
    second = Restorable(2, 1, first.cluster.store)
    second.run(write(second.log(), SAVED, 10 * SAVED))
    (log,) = (each.log for each in second.cluster.brokers[0].replicas if each.log.spec.topic == "large")
    second.cluster.loop.run_until(lambda: log.start_offset > FIRST, 2000.0)

    async def check() -> None:
        log = second.log()
        there = await read(log, "large")
        (partition,) = (await log.describe_topic("large")).partitions
        assert partition.records == len(there)
        assert there[-SAVED:] == list(range(10 * SAVED, 11 * SAVED))
        assert await read(log, "large", SAVED) == [number for number in there if number >= SAVED]
        if "local_retention_bytes" in topic:
            assert there == list(range(11 * SAVED))
        await log.close()

    second.run(check())
    second.cluster.close()


@pytest.mark.slow
def test_each_loss_leaves_a_gap_of_its_own(after_loss: Restorable) -> None:
    """The second cluster is lost before it has archived any record. The third cluster cannot know which
    offsets the second assigned, so it must skip another range.
    """

    async def write() -> None:
        log = after_loss.log()
        assert await send(log, "orders", 100, 1) == [FIRST]
        await log.close()

    after_loss.run(write())
    lose(after_loss)
    third = Restorable(3, 1, after_loss.cluster.store)

    async def check() -> None:
        log = third.log()
        assert await send(log, "orders", 200, 1) == [FIRST + GAP_OFFSETS]
        assert await read(log, "orders", FIRST + 1) == [200]
        assert (await log.describe_topic("orders")).partitions[0].records == SAVED + 1
        await log.close()

    third.run(check())
    third.cluster.close()


def test_record_counts_exclude_offset_gaps() -> None:
    assert offsets_between(7, 7) == offsets_between(9, 7) == 0
    assert offsets_between(7, 9 + 3 * GAP_OFFSETS) == 2


def test_a_recreated_partition_does_not_reuse_offsets_of_the_lost_one(
    after_loss: Restorable,
) -> None:
    async def check() -> None:
        log = after_loss.log()
        await log.create_topic("new")
        for topic, first in (("orders", GAP_OFFSETS), ("new", 0)):
            await log.add_partitions(topic, 1, allow_key_reorder=True)
            assert await send(log, topic, 0, 2, partition=1) == [first, first + 1]
        await log.close()

    after_loss.run(check())
    after_loss.cluster.close()
