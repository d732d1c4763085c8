"""A client acts on the whole, current topic, even if another client has only just changed that topic."""

import pytest

import raftlog
from raftlog.errors import UnknownPartition
from raftlog.testing import LocalCluster
from tests.client.idle_world import IdleWorld
from tests.client.transaction_kit import TransactionWorld


async def recreate(log):
    await log.delete_topic("prices")
    await log.create_topic("prices", 2)


async def enlarge(log):
    await log.add_partitions("prices", 1, allow_key_reorder=True)


async def read(log):
    async with log.consumer("prices") as consumer:
        return {("prices", each.partition): each.offset + 1 async for each in consumer.records(until="end")}


async def delete_records(log):
    return await log.delete_records("prices", "latest")


async def reset_offsets(log):
    return await log.reset_offsets("shop", "prices", "latest", create=True)


@pytest.mark.slow
@pytest.mark.parametrize("change", [recreate, enlarge])
@pytest.mark.parametrize("operation", [read, delete_records, reset_offsets])
def test_an_operation_covers_the_current_partitions(change, operation):
    async def change_and_write():
        async with world.log("other") as log, log.producer() as producer:
            await change(log)
            for partition in range(2):
                await producer.send("prices", b"new", partition=partition)

    async def run():
        async with world.log() as log:
            await log.create_topic("prices", 1)
            assert await read(log) == {}
            await world.loop.run_as("other", change_and_write())
            for group in world.cluster.invariants.groups.values():
                group.requested_starts.add(1)  # The simulator rejects a deletion that was not announced.
            assert await operation(log) == {("prices", 0): 1, ("prices", 1): 1}

    with TransactionWorld() as world:
        world.run(run())


async def send(log, producer, partition):
    await (await producer.send("prices", b"new", partition=partition))


async def send_batch(log, producer, partition):
    await (await producer.send_batch("prices", [b"new"], partition=partition))


async def send_with_a_new_producer(log, producer, partition):
    await send(log, log.producer(), partition)


async def assign(log, producer, partition):
    async with log.consumer(assign=[("prices", partition)]) as consumer:
        assert await consumer.assignment() == [("prices", partition)]


async def commit_offsets(log, producer, partition):
    await log.commit_offsets("shop", {("prices", partition): 0})


async def process(log, producer, partition):
    def route(record):
        return raftlog.Output(b"new", partition=partition)

    await (await producer.send("requests", b"go"))
    try:
        await log.process("requests", "prices", "router", route, until="end", on_error="raise").wait()
    except raftlog.errors.ProcessingFailed as error:
        raise error.__cause__ from None


@pytest.mark.slow_cases("process")
@pytest.mark.parametrize("use", [send, send_batch, send_with_a_new_producer, assign, commit_offsets, process])
def test_a_partition_can_be_used_as_soon_as_another_client_has_added_it(use):
    with IdleWorld() as world:
        world.topics("prices", "requests")
        log = world.log_of("app")
        producer = world.call(log.producer)
        world.run(send(log, producer, 0), "app")
        world.run(enlarge(world.log))
        world.run(use(log, producer, 1), "app")
        with pytest.raises(UnknownPartition, match="no partition 2: it has 2"):
            world.run(use(log, producer, 2), "app")


def test_a_blocking_producer_and_its_callbacks_send_to_a_new_partition_in_order():
    with (
        LocalCluster() as cluster,
        raftlog.Log(cluster.bootstrap) as admin,
        cluster.log.producer() as producer,
    ):
        admin.create_topic("prices", 1)
        producer.send("prices", b"old").result()
        admin.add_partitions("prices", 1, allow_key_reorder=True)
        assert producer.send("prices", b"new", partition=1).result().partition == 1
        admin.add_partitions("prices", 1, allow_key_reorder=True)

        async def send_as_a_callback_does():
            first = producer.send("prices", b"a", partition=2)
            await cluster.log._connected().cluster.metadata(["prices"], timeout=10)
            later = (
                producer.send_batch("prices", [b"b"], partition=2),
                producer.send("prices", b"", partition=3),
            )
            return first, *later

        first, second, wrong = producer._io.call(send_as_a_callback_does())
        assert (first.result().offset, second.result()[0].base_offset) == (0, 1)
        assert isinstance(wrong.exception(), UnknownPartition)
