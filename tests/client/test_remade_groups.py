"""Tests that commits meant for a deleted group or topic do not affect a new one with the same name."""

import asyncio

import pytest

from raftlog import aio
from raftlog.errors import GroupNotEmpty, StaleMember, TransactionAborted, UnknownTopic, UnstableOffsets
from simulator.environment.sim_cluster import broker_name
from tests.client.transaction_kit import OTHER, TOPIC, TransactionWorld

PLACE = (OTHER, 0)


class OffsetsOfDataset(dict):
    """Imitates the result of ``raftlog.offsets_of``, as far as a Log uses it, without Ray Data."""

    topic_ids: dict[str, bytes]


async def read(consumer: aio.Consumer, count: int) -> list[bytes | None]:
    found: list[bytes | None] = []
    async with asyncio.timeout(60.0):
        while len(found) < count:
            found += [each.value for each in await consumer.poll(1.0, count - len(found))]
    return found


async def commit(how: str, log: aio.Log, consumer: aio.Consumer) -> None:
    if how == "commit":
        await consumer.commit()
        return
    async with log.producer(transactional_id="t") as producer, producer.transaction() as txn:
        await txn.send(TOPIC, b"output")
        await txn.send_offsets(consumer)


async def replace(world: TransactionWorld, count: int) -> None:
    """Recreate the topic from another process, and write to it."""

    async def other() -> None:
        async with world.log("other") as log, log.producer() as producer:
            await log.delete_topic(OTHER)
            await log.create_topic(OTHER)
            for number in range(count):
                await producer.send(OTHER, b"new %d" % number)

    await world.loop.run_as("other", other())


@pytest.mark.quick_cases("commit-0.0")
@pytest.mark.parametrize("after_s", [0.0, pytest.param(1.0, marks=pytest.mark.slow), 15.0])
@pytest.mark.parametrize("how", ["commit", "transaction"])
def test_offsets_of_a_deleted_topic_do_not_apply_to_the_recreated_one(how: str, after_s: float) -> None:
    with TransactionWorld() as world:
        world.run(world.produce(OTHER, 3))

        async def work() -> None:
            async with world.log() as log:
                async with log.consumer(OTHER, group="g") as consumer:
                    await read(consumer, 3)
                    await replace(world, 5)
                    await asyncio.sleep(after_s)
                    try:
                        await commit(how, log, consumer)
                    except StaleMember, TransactionAborted:
                        assert how == "transaction" or after_s
                    assert await read(consumer, 1) == [b"new 0"]
                async with log.consumer(OTHER, group="g") as consumer:
                    assert await read(consumer, 1) == [b"new 0"]

        world.run(work())


@pytest.mark.slow
@pytest.mark.parametrize("how", ["commit", "transaction"])
@pytest.mark.parametrize("successor", ["runs", "has left"])
def test_member_of_a_deleted_group_cannot_commit_to_the_recreated_one(how: str, successor: str) -> None:
    """The member is unreachable for long enough that its group can be deleted."""
    with TransactionWorld() as world:
        world.cluster.invariants.expiry.deleted_groups.add("g")
        world.run(world.produce(OTHER, 5))

        async def delete_and_begin(log: aio.Log) -> None:
            with pytest.raises(GroupNotEmpty):
                await log.delete_group("g")
            await asyncio.sleep(45.0)
            await log.delete_group("g")
            consumer = log.consumer(OTHER, group="g")
            assert await read(consumer, 1) == [b"0"]
            await consumer.commit()
            if successor == "has left":
                await consumer.close()

        async def work() -> None:
            async with world.log() as log, log.consumer(OTHER, group="g") as consumer:
                await read(consumer, 2)
                await consumer.commit()
                await read(consumer, 2)
                for broker_id in world.cluster.brokers:
                    world.cluster.network.cut("app", broker_name(broker_id))
                await world.loop.run_as("other", delete_and_begin(world.log("other")))
                world.cluster.network.heal()
                with pytest.raises((StaleMember, TransactionAborted)):
                    await commit(how, log, consumer)
                assert await consumer.committed(PLACE) == 1

        world.run(work(), seconds=300.0)
        assert world.read() == []


def test_offsets_of_a_dataset_are_not_committed_to_a_recreated_topic() -> None:
    with TransactionWorld() as world:

        async def work() -> None:
            async with world.log() as log:
                topic_id = (await log._cluster.topic(OTHER, timeout=10.0)).topic_id
                offsets = OffsetsOfDataset({PLACE: 3})
                offsets.topic_ids = {OTHER: topic_id}
                await log.commit_offsets("g", offsets)
                await replace(world, 5)
                await asyncio.sleep(15.0)
                with pytest.raises(UnknownTopic, match="created again"):
                    await log.commit_offsets("g", offsets)

        world.run(work())


@pytest.mark.slow
def test_group_with_offsets_in_an_open_transaction_cannot_be_deleted() -> None:
    """Otherwise the transaction's commit would restore the deleted group's offsets."""
    with TransactionWorld() as world:
        world.cluster.invariants.expiry.deleted_groups.add("g")
        world.run(world.produce(OTHER, 3))

        async def work() -> None:
            async with world.log() as log, log.producer(transactional_id="t") as producer:
                async with producer.transaction() as txn:
                    async with log.consumer(OTHER, group="g") as consumer:
                        await read(consumer, 3)
                        await txn.send_offsets(consumer)
                    with pytest.raises(UnstableOffsets):
                        await log.delete_group("g")
                await log.delete_group("g")
                async with log.consumer(OTHER, group="g") as consumer:
                    assert await read(consumer, 1) == [b"0"]

        world.run(work())
