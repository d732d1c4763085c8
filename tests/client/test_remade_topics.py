"""Programs automatically continue with a topic that was deleted and recreated under the same name."""

import asyncio

import pytest

from raftlog import aio
from raftlog.errors import TransactionAborted, UnknownTopic
from simulator.environment.sim_cluster import broker_name
from tests.client.transaction_kit import OTHER, PARTITIONS, TOPIC, TransactionWorld, transact

HOLD_S = 3.0


async def replace(log: aio.Log, partitions: int = PARTITIONS) -> None:
    await log.delete_topic(TOPIC)
    await log.create_topic(TOPIC, partitions=partitions)


async def replace_elsewhere(world: TransactionWorld, partitions: int = PARTITIONS) -> None:
    """Delete and recreate the topic from another process."""

    async def work() -> None:
        async with world.log("other") as log:
            await replace(log, partitions)

    await world.loop.run_as("other", work())


async def write_all(producer: aio.Producer, value: bytes) -> list[int]:
    """Write to each partition, and return the partitions that acknowledged the write."""
    sent = [await producer.send(TOPIC, value, partition=index) for index in range(PARTITIONS)]
    return [(await each).partition for each in sent]


@pytest.mark.quick_cases("all-the program itself")
@pytest.mark.parametrize("who", ["the program itself", "another one"])
@pytest.mark.parametrize("acks", ["all", 0])
def test_a_producer_writes_to_the_new_topic(who: str, acks: object) -> None:
    with TransactionWorld() as world:

        async def work() -> None:
            async with world.log() as log, log.producer(acks=acks) as producer:
                await write_all(producer, b"old")
                await (replace(log) if who == "the program itself" else replace_elsewhere(world))
                if acks == 0:  # the producer may take a moment to notice the deletion
                    await asyncio.sleep(2.0)
                assert await write_all(producer, b"new") == [*range(PARTITIONS)]

        world.run(work())
        assert world.read() == [b"new"] * PARTITIONS


def test_records_buffered_for_a_deleted_topic_go_to_the_recreated_one_in_order() -> None:
    """The leaders are unresponsive when the topic is deleted, so some records are in flight and others are
    queued.
    """
    with TransactionWorld() as world:

        async def work() -> None:
            async with world.log() as log, log.producer(linger_ms=0) as producer:
                await producer.send(TOPIC, b"old", partition=0)
                await producer.flush()
                for broker_id in world.cluster.brokers:
                    world.cluster.network.clog("app", broker_name(broker_id), HOLD_S)
                for number in range(20):
                    await producer.send(TOPIC, b"%d" % number, partition=0)
                    await asyncio.sleep(0.01)
                await replace_elsewhere(world)
                await producer.send(TOPIC, b"20", partition=0)
                await producer.flush()

        world.run(work())
        assert world.read() == [b"%d" % number for number in range(21)]


def test_records_for_another_number_of_partitions_are_refused() -> None:
    with TransactionWorld() as world:

        async def work() -> None:
            async with world.log() as log, log.producer(linger_ms=0) as producer:
                await write_all(producer, b"old")
                await replace_elsewhere(world, PARTITIONS + 1)
                with pytest.raises(UnknownTopic, match="created again with 4 partitions instead of 3"):
                    await (await producer.send(TOPIC, b"a", key=b"a"))
                await (await producer.send(TOPIC, b"b", key=b"a"))

        world.run(work())
        assert world.read() == [b"b"]


@pytest.mark.slow
def test_a_transaction_writes_to_the_new_topic() -> None:
    with TransactionWorld() as world:

        async def work() -> None:
            async with world.log() as log:
                producer = log.producer(transactional_id="t")
                for number in range(4):
                    began = world.loop.time()
                    await transact(producer, number)
                    assert world.loop.time() - began < 2.0
                    await replace_elsewhere(world)
                    # let the coordinator forget the previous transaction's partitions
                    await asyncio.sleep(number)
                await transact(producer, 4)
                await producer.close()

        world.run(work())
        assert world.read() == [b"4"] * PARTITIONS


def test_a_transaction_that_has_written_to_a_deleted_topic_fails() -> None:
    """Otherwise only part of the transaction would be committed."""
    with TransactionWorld() as world:

        async def work() -> None:
            async with world.log() as log:
                producer = log.producer(transactional_id="t", linger_ms=0)
                txn = await producer.transaction().begin()
                await (await txn.send(TOPIC, b"a", partition=0))
                await txn.send(OTHER, b"a")
                await replace_elsewhere(world)
                late = await txn.send(TOPIC, b"b", partition=1)
                with pytest.raises(TransactionAborted, match="was deleted during the transaction"):
                    await late
                await txn.abort()
                await transact(producer, 1)
                await producer.close()

        world.run(work())
        assert world.read() == [b"1"] * PARTITIONS
        assert world.read(OTHER) == []


@pytest.mark.parametrize("who", ["the program itself", "another one"])
@pytest.mark.parametrize("is_once", [False, True])
def test_a_commit_fails_if_a_topic_was_deleted_after_its_last_write(who: str, is_once: bool) -> None:
    with TransactionWorld() as world:

        async def work() -> None:
            async with world.log() as log, log.producer(transactional_id="t") as producer:

                async def transfer(*, is_disturbed: bool) -> None:
                    async with log.once("transfer") if is_once else producer.transaction() as txn:
                        await (await txn.send(TOPIC, b"debit", partition=0))
                        await (await txn.send(OTHER, b"credit"))
                        if is_disturbed:
                            await (replace(log) if who == "the program itself" else replace_elsewhere(world))

                with pytest.raises(TransactionAborted, match="was deleted"):
                    await transfer(is_disturbed=True)
                await transfer(is_disturbed=False)

        world.run(work())
        assert (world.read(), world.read(OTHER)) == ([b"debit"], [b"credit"])


@pytest.mark.slow_cases("g")
@pytest.mark.parametrize("group", [None, "g"])
def test_consumer_abandons_a_leader_that_missed_the_deletion(group: str | None) -> None:
    """The leader is partitioned from the other brokers, but not from the consumer. It would keep responding
    that there are no new records.
    """
    with TransactionWorld() as world:

        async def write(value: bytes) -> None:
            async with world.log("other") as log, log.producer() as producer:
                await write_all(producer, value)

        async def work() -> list[bytes | None]:
            found: list[bytes | None] = []

            async def read(value: bytes) -> None:
                async with asyncio.timeout(60.0):
                    while found.count(value) < PARTITIONS:
                        found.extend(each.value for each in await consumer.poll(1.0))

            async with world.log() as log, log.consumer(TOPIC, group=group) as consumer:
                await world.loop.run_as("other", write(b"old"))
                await read(b"old")
                leader = (await log.describe_topic(TOPIC)).partitions[0].leader
                for broker_id in world.cluster.brokers:
                    if broker_id != leader:
                        world.cluster.network.cut(broker_name(leader), broker_name(broker_id))
                await replace_elsewhere(world)
                await world.loop.run_as("other", write(b"new"))
                await read(b"new")
                world.cluster.network.heal()
            return found

        assert world.run(work()) == [b"old"] * PARTITIONS + [b"new"] * PARTITIONS
