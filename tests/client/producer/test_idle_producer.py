"""A producer whose partition has forgotten it still delivers its next record, also during a broker fault."""

import pytest

from raftlog.api.extension import cluster_of
from raftlog.client.producer.producer_identity import IDLE_S
from tests.client.fake_cluster import TOPIC, SimWorld, lose_answer, lose_request, numbered


def run(world, work):
    """Run a coroutine without a limit on virtual time."""
    return world.loop.run_until_complete(world.loop.run_as("client", work))


async def send(producer, value, topic=TOPIC):
    await (await producer.send(topic, value))


@pytest.mark.parametrize("fault", [lose_request, lose_answer])
@pytest.mark.parametrize("is_same_producer", [True, False], ids=["same producer", "reused id"])
def test_first_record_after_a_long_pause_survives_a_broken_connection(
    world: SimWorld, fault, is_same_producer
) -> None:
    (partition,) = world.cluster.create(TOPIC)

    async def work() -> None:
        async with world.log() as log:
            producer = log.producer()
            await send(producer, b"0000")
            if not is_same_producer:
                await producer.close()
                producer = log.producer()
            world.loop.leap(2 * 86_400)
            partition.state.producers.clear()
            world.cluster.faults.append(fault)
            await send(producer, b"0001")
            await send(producer, b"0002")

    run(world, work())
    assert not world.cluster.faults, "the fault should have been injected"
    assert partition.values() == numbered(3)


def test_only_an_idle_producer_changes_its_epoch(world: SimWorld) -> None:
    (partition,) = world.cluster.create(TOPIC)

    async def work() -> list[int]:
        epochs = []
        async with world.log() as log, log.producer() as producer:
            for value, pause in zip(numbered(5), [0, 0.9, 0.9, 1.1, 0.9], strict=True):
                world.loop.leap(pause * IDLE_S)
                await send(producer, value)
                epochs += [each.epoch for each in partition.state.producers.values()]
        return epochs

    assert run(world, work()) == [0, 0, 0, 1, 1]
    assert partition.values() == numbered(5)


def test_a_reused_id_forgets_the_partitions_of_earlier_hours(world: SimWorld) -> None:
    topics = [f"scratch-{number}" for number in range(4)]
    for topic in topics:
        world.cluster.create(topic)

    async def work() -> int:
        async with world.log() as log:
            for topic in topics:
                world.loop.leap(2 * IDLE_S)
                async with log.producer() as producer:
                    await send(producer, b"value", topic)
            return len(cluster_of(log).identities.take().sequences)

    assert run(world, work()) == 1
