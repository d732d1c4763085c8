"""``send_offsets`` raises StaleMember while a partition has left with records that no commit covers."""

import asyncio
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, suppress

import pytest

from raftlog.errors import ConfigError, StaleMember, TransactionAborted
from raftlog.testing import LocalCluster
from tests.client.transaction_kit import OTHER, PARTITIONS, TOPIC, TransactionWorld

GROUP = "copiers"
ALL = [b"%d/%d" % (partition, number) for partition in range(PARTITIONS) for number in range(2)]


class Aborted(Exception):
    pass


@pytest.fixture
def world() -> Iterator[TransactionWorld]:
    async def feed():
        # Transactions leave a marker behind each record, so positions and offsets of records differ.
        async with world.log() as log, log.producer(transactional_id="feeder") as producer:
            for value in ALL:
                async with producer.transaction() as txn:
                    await txn.send(TOPIC, value, partition=int(value[:1]))

    with TransactionWorld(brokers=1) as world:
        world.run(feed())
        yield world


class Copier:
    def __init__(self, log, consumer, producer):
        self.log = log
        self.consumer = consumer
        self.producer = producer

    async def read_all(self):
        """Return the records up to the end of the consumer's partitions."""
        records = []
        while polled := await self.consumer.poll(0.5):
            records += polled
        return records

    async def write(self, records, *, aborts=False):
        with suppress(Aborted):
            async with self.producer.transaction() as txn:
                await txn.send_batch(OTHER, [record.value for record in records])
                await txn.send_offsets(self.consumer)
                if aborts:
                    raise Aborted

    @asynccontextmanager
    async def with_visitor(self) -> AsyncIterator[None]:
        """Let another member, which reads nothing, hold some partitions during the block."""
        async with self.log.consumer(TOPIC, group=GROUP):
            await asyncio.sleep(0.5)
            yield

    async def lose_a_partition(self):
        async with self.with_visitor():
            assert await self.consumer.poll(0.5) == []
            self.kept = await self.consumer.assignment()
            assert 0 < len(self.kept) < PARTITIONS

    async def expect_error(self, records=()):
        with pytest.raises(StaleMember, match=r"consumer\.seek_to_committed\(\)"):
            await self.write(records)


def run(world, program, **settings):
    """Run the program, let the manual's loop finish the job, and return the sorted results."""

    async def copy(program, settings):
        async with (
            world.log() as log,
            log.consumer(TOPIC, group=GROUP, **settings) as consumer,
            log.producer(transactional_id="copier") as producer,
        ):
            await program(Copier(log, consumer, producer))

    async def finish(copier):
        await copier.write(await copier.read_all())

    world.run(copy(program, settings))
    world.run(copy(finish, {}))
    return sorted(world.read(OTHER))


async def seek_all(copier, records):
    await copier.consumer.seek_to_committed()


async def seek_by_name(copier, records):
    await copier.consumer.seek_to_committed(await copier.consumer.assignment())


async def seek_to_beginning(copier, records):
    await copier.consumer.seek_to_beginning()


async def seek_to_first_records(copier, records):
    for place in copier.kept:
        first = min(record.offset for record in records if record.partition == place.partition)
        await copier.consumer.seek(place, first)


@pytest.mark.parametrize("rewind", [seek_all, seek_by_name, seek_to_beginning, seek_to_first_records])
def test_the_error_stays_until_the_program_rewinds(world, rewind):
    async def program(copier):
        records = await copier.read_all()
        await copier.lose_a_partition()
        for _ in range(2):
            await copier.expect_error(records)

        await rewind(copier, records)
        await copier.write(await copier.read_all())

    assert run(world, program) == ALL


def test_a_partition_that_has_come_back_still_counts(world):
    async def program(copier):
        records = await copier.read_all()
        await copier.lose_a_partition()
        records += await copier.read_all()
        assert len(await copier.consumer.assignment()) == PARTITIONS
        await copier.expect_error(records)

    assert run(world, program) == ALL


def test_seeks_that_prove_nothing_do_not_end_the_error(world):
    async def program(copier):
        records = await copier.read_all()
        await copier.lose_a_partition()
        await seek_to_first_records(copier, records)  # This may only be a retry of those partitions.
        await copier.expect_error(records)

        await copier.read_all()
        await copier.consumer.seek_to_committed(copier.kept[0])
        await copier.consumer.seek_to_end()
        await copier.expect_error(records)

    assert run(world, program) == ALL


def test_a_seek_in_on_assigned_does_not_end_the_error(world):
    consumers = []

    async def program(copier):
        consumers.append(copier.consumer)
        records = await copier.read_all()
        await copier.lose_a_partition()
        await copier.expect_error(records)
        await copier.consumer.poll(0.5)
        await copier.expect_error(records)

    assert run(world, program, on_assigned=lambda places: consumers[0].seek_to_committed()) == ALL


def test_offsets_in_an_aborted_transaction_do_not_count(world):
    async def program(copier):
        records = await copier.read_all()
        await copier.write(records, aborts=True)
        await copier.lose_a_partition()
        await copier.expect_error(records)

    assert run(world, program) == ALL


def test_offsets_in_the_same_transaction_count(world):
    async def program(copier):
        async with copier.producer.transaction() as txn:
            await txn.send_batch(OTHER, [record.value for record in await copier.read_all()])
            await txn.send_offsets(copier.consumer)
            await copier.lose_a_partition()
            await txn.send_offsets(copier.consumer)
        await copier.write([])

    assert run(world, program) == ALL


@pytest.mark.parametrize("how", ["transaction", "commit", "commit offsets"])
def test_skipped_records_that_were_committed_raise_nothing(world, how):
    async def program(copier):
        records = await copier.read_all()
        if how == "transaction":
            await copier.write([])
        else:
            ends = {(TOPIC, record.partition): record.offset + 1 for record in records}
            await copier.consumer.commit(ends if how == "commit offsets" else None)
        await copier.lose_a_partition()
        await copier.write([])

    assert run(world, program) == []


def test_on_revoked_can_drop_the_records_of_its_partitions(world):
    batch = []
    consumers = []

    async def drop(places):
        batch[:] = [record for record in batch if (TOPIC, record.partition) not in places]
        await consumers[0].seek_to_committed(places)

    async def program(copier):
        consumers.append(copier.consumer)
        batch.extend(await copier.read_all())
        await copier.lose_a_partition()
        await copier.write(batch)

    assert run(world, program, on_revoked=drop) == ALL


def test_a_deleted_topic_has_no_next_owner(world):
    async def program(copier):
        records = await copier.read_all()
        await copier.log.delete_topic(TOPIC)
        await copier.log.create_topic(TOPIC)
        await asyncio.sleep(5)
        await copier.read_all()
        await copier.write(records)

    assert run(world, program) == ALL


def test_discarding_and_polling_after_a_partial_loss_skips_nothing(world):
    async def program(copier):
        await copier.consumer.assignment()
        await copier.consumer.pause((TOPIC, 2))  # The lost partition then has no open records.
        records = await copier.read_all()
        async with copier.with_visitor():
            await asyncio.sleep(3)
            await copier.expect_error(records)
            await copier.expect_error(await copier.read_all())

    assert run(world, program, rebalance_timeout_ms=2000) == ALL


@pytest.mark.parametrize("wait_s", [0, 1], ids=["told by the coordinator", "told by a heartbeat"])
def test_a_member_that_has_lost_everything_needs_no_seek(world, wait_s):
    async def program(copier):
        records = await copier.read_all()
        async with copier.producer.transaction() as txn:  # This opens the connections before the pause.
            await txn.send(OTHER, None)
            await txn.abort()
        world.loop.pause("app")
        with world.loop.node("timer"):
            world.loop.call_later(5, world.loop.resume, "app")
        await asyncio.sleep(0.001 + wait_s * 6)

        with pytest.raises((StaleMember, TransactionAborted)):
            await copier.write(records)
        await copier.write(await copier.read_all())

    assert run(world, program, session_timeout_ms=1000) == ALL


# -- automatic commits ---------------------------------------------------------------------------------------


@pytest.mark.parametrize("has_committed", [False, True])
def test_auto_commit_is_an_error_that_says_where_to_go_back_to(world, has_committed):
    hints = []

    async def copy(**settings):
        async with (
            world.log() as log,
            log.consumer(TOPIC, group=GROUP, **settings) as consumer,
            log.producer(transactional_id="copier") as producer,
        ):
            copier = Copier(log, consumer, producer)
            records = await copier.read_all()
            if has_committed:
                await consumer.poll(6)
            try:
                await copier.write(records)
            except ConfigError as error:  # The consumer is then closed without an exception.
                hints.append(error.hint)

    async def follow(call):
        async with world.log() as log:
            await eval(call, {"log": log})

    world.run(copy(auto_commit=True))
    (hint,) = hints
    assert hint.startswith("remove auto_commit=True")
    assert ("reset_offsets" in hint) == has_committed
    if has_committed:
        world.run(follow(hint.partition("and call ")[2]))
    world.run(copy())
    assert sorted(world.read(OTHER)) == ALL


def test_at_most_once_gets_no_error(world):
    async def program(copier):
        records = await copier.read_all()
        await copier.lose_a_partition()
        await copier.write(records)

    assert run(world, program, semantics="at-most-once") == ALL


# -- reading on after an abort -------------------------------------------------------------------------------


async def abort(copier, *, how):
    with suppress(Aborted, TimeoutError):
        async with asyncio.timeout(1), copier.producer.transaction() as txn:
            await txn.send(OTHER, b"aborted")
            if how == "after send_offsets":
                await txn.send_offsets(copier.consumer)
            if how == "cancelled":
                await asyncio.sleep(2)
            raise Aborted


@pytest.mark.parametrize("how", ["before send_offsets", "after send_offsets", "cancelled"])
@pytest.mark.parametrize("is_anything_left", [False, True])
def test_a_loop_cannot_commit_past_an_aborted_transaction(world, how, is_anything_left):
    async def program(copier):
        assert await (copier.consumer.poll(5, max_records=1) if is_anything_left else copier.read_all())
        await abort(copier, how=how)
        later = await copier.read_all()
        for _ in range(2):
            await copier.expect_error(later)
        with pytest.raises(StaleMember):
            await copier.consumer.commit()

        await copier.consumer.seek_to_committed()
        await copier.write(await copier.read_all())

    assert run(world, program) == ALL


def test_a_blocking_loop_cannot_commit_past_an_aborted_transaction():
    with LocalCluster() as cluster:
        log = cluster.log
        log.create_topic("in", partitions=1)
        consumer = log.consumer("in", group="g", max_poll_records=1)
        producer = log.producer(transactional_id="copier")

        for read in (consumer.poll, lambda _: [next(iter(consumer))]):
            with producer.transaction() as txn:
                txn.send_batch("in", [b"a", b"b"])
            assert len(consumer.poll(30)) == 1
            with suppress(Aborted), producer.transaction():
                raise Aborted
            assert len(read(30)) == 1
            with pytest.raises(StaleMember, match="has read on"), producer.transaction() as txn:
                txn.send_offsets(consumer)

            consumer.seek_to_committed()
            assert [record.value for _ in range(2) for record in consumer.poll(30)] == [b"a", b"b"]
            with producer.transaction() as txn:
                txn.send_offsets(consumer)


def test_a_seek_back_to_the_later_records_does_not_recover_the_aborted_ones(world):
    async def program(copier):
        await copier.consumer.poll(5, max_records=1)
        await abort(copier, how="before send_offsets")
        later = await copier.read_all()
        await copier.expect_error(later)
        for record in reversed(later):
            await copier.consumer.seek((record.topic, record.partition), record.offset)
        await copier.expect_error(await copier.read_all())

    assert run(world, program) == ALL


def test_an_iterator_cannot_read_past_an_aborted_transaction(world):
    async def program(copier):
        async with copier.log.producer() as producer:
            await producer.send_batch(TOPIC, [b"a", b"b"], partition=0)
        records = copier.consumer.records()
        while (await anext(records)).value != b"a":
            pass
        await abort(copier, how="before send_offsets")
        await copier.expect_error([await anext(records)])

    assert run(world, program) == sorted([*ALL, b"a", b"b"])


@pytest.mark.parametrize("recovery", ["retry", "seek_to_committed", "seek back", "commit", "seek forward"])
def test_a_loop_that_handles_an_abort_continues(world, recovery):
    skipped = []

    async def program(copier):
        (record,) = await copier.consumer.poll(5, max_records=1)
        place = record.topic, record.partition
        for _ in range(2):
            await abort(copier, how="after send_offsets")

        if recovery == "retry":
            await copier.write([record])
        elif recovery == "seek_to_committed":
            await copier.consumer.seek_to_committed()
        elif recovery == "seek back":
            await copier.consumer.seek(place, record.offset)
        else:
            skipped.append(record.value)
            await (
                copier.consumer.commit()
                if recovery == "commit"
                else copier.consumer.seek(place, record.offset + 1)
            )
        await copier.write(await copier.read_all())

    assert run(world, program) == [value for value in ALL if value not in skipped]


def test_the_abort_of_another_producer_does_not_concern_a_loop(world):
    async def program(copier):
        records = await copier.consumer.poll(5, max_records=1)
        async with copier.log.producer(transactional_id="unrelated") as producer:
            await abort(Copier(copier.log, None, producer), how="before send_offsets")
        await copier.write(records + await copier.read_all())

    assert run(world, program) == ALL
