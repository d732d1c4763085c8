"""Records that are acknowledged after a topic was deleted or recreated never end up in the deleted topic."""

import asyncio
from typing import Any

import pytest

from raftlog.client.admin.topics import Admin
from raftlog.errors import Busy, RaftlogError, RequestTimeout
from raftlog.net.connection import RpcConnection
from raftlog.net.rpc_records import ProducePartition, ProduceRequest
from simulator.environment.sim_cluster import broker_name
from tests.broker.broker_kit import TOPIC, World, batch

PARTITIONS = 20


def start(world: World, work: str, *args: Any, seconds: float = 60.0) -> asyncio.Task[Any]:
    """Start the Admin method named ``work``, and return its task."""

    async def run() -> Any:
        client = world.cluster.client("admin")
        try:
            return await getattr(Admin(client), work)(*args, timeout=seconds)
        finally:
            await client.close()

    return world.loop.run_as("admin", run())


def finish(world: World, task: asyncio.Task[Any], seconds: float = 200.0) -> Any:
    world.until(task.done, seconds)
    return task.result()


def acknowledged(world: World, connection: RpcConnection, topic_id: bytes, partitions: int = 1) -> list[int]:
    """Produce to each partition under a possibly deleted topic id. Return the partitions that acknowledge."""
    found = []
    asked = [
        world.ask(connection, ProduceRequest([ProducePartition(topic_id, index)]), (batch(b"late"),))
        for index in range(partitions)
    ]
    for index, each in enumerate(asked):
        try:
            world.answer(each)
            found.append(index)
        except RaftlogError:
            pass
    return found


@pytest.mark.slow
@pytest.mark.parametrize("brokers", [1, 3])
def test_no_partition_of_a_deleted_topic_accepts_records(brokers: int) -> None:
    """Removing the replicas from disk takes time, because they are removed one after another."""
    with World(brokers, partitions=PARTITIONS, sync_seconds=(0.05, 0.1)) as world:
        topic_id = world.topic_id
        connections = [world.dial(broker_id) for broker_id in range(brokers)]
        for index in range(PARTITIONS):
            world.leader(index)
        assert any(acknowledged(world, each, topic_id, PARTITIONS) for each in connections)
        finish(world, start(world, "delete_topic", TOPIC))
        assert [acknowledged(world, each, topic_id, PARTITIONS) for each in connections] == [[]] * brokers


def with_lone_replica() -> tuple[World, int]:
    """Create a cluster whose topic has one replica, on a broker that does not lead the metadata group."""
    world = World(3, replication=1)
    holder = (world.metadata_leader() + 1) % 3
    world.move(holder)
    world.until(lambda: not world.assignment.leaving and world.leader() == holder)
    return world, holder


@pytest.mark.quick_cases("created anew")
@pytest.mark.parametrize("again", [False, True], ids=["deleted", "created anew"])
def test_a_deletion_waits_until_all_brokers_have_been_notified(again: bool) -> None:
    world, holder = with_lone_replica()
    with world:
        topic_id, connection = world.topic_id, world.dial(holder)
        world.isolate(holder)
        change = start(world, "delete_topic", TOPIC)
        if again:
            world.until(lambda: TOPIC not in world.broker(world.metadata_leader()).image.topics)
            change = start(world, "create_topic", TOPIC)
        world.loop.run_for(7.0)
        assert acknowledged(world, connection, topic_id) == [0], (
            "the isolated broker should not know of the deletion yet"
        )
        assert not change.done()
        world.cluster.network.heal()
        finish(world, change)
        assert acknowledged(world, connection, topic_id) == []


@pytest.mark.slow
def test_a_deletion_reports_when_a_broker_cannot_be_notified() -> None:
    world, holder = with_lone_replica()
    with world:
        world.isolate(holder)
        with pytest.raises(RequestTimeout, match=f"was deleted, but broker {holder} does not answer"):
            finish(world, start(world, "delete_topic", TOPIC, seconds=10.0))
        world.loop.run_for(90.0)
        finish(world, start(world, "create_topic", TOPIC, seconds=5.0))


@pytest.mark.slow
def test_a_stopped_broker_does_not_block_a_deletion() -> None:
    world, holder = with_lone_replica()
    with world:
        topic_id = world.topic_id
        world.cluster.kill_broker(holder)
        finish(world, start(world, "delete_topic", TOPIC, seconds=5.0))
        finish(world, start(world, "create_topic", TOPIC, seconds=5.0))
        for other in world.cluster.brokers:
            world.cluster.network.cut(broker_name(holder), broker_name(other))
        world.cluster.start_broker(holder)
        connection = world.dial(holder)
        world.until(lambda: world.broker(holder).replicas.partition(topic_id, 0).staged is not None)
        with pytest.raises(Busy, match="does not know yet which topics were deleted"):
            world.call(connection, ProduceRequest([ProducePartition(topic_id, 0)]), (batch(b"late"),))
        world.cluster.network.heal()
        world.until(
            lambda: (
                world.topic_id in {topic for topic, _ in world.broker(holder).replicas.by_partition}
                or not world.broker(holder).replicas.by_partition
            )
        )
        assert acknowledged(world, connection, topic_id) == []


@pytest.mark.slow
def test_an_isolated_minority_does_not_block_a_deletion() -> None:
    with World(3) as world:
        topic_id, leader = world.topic_id, world.leader()
        connection = world.dial(leader)
        world.replace(leader)
        finish(world, start(world, "delete_topic", TOPIC, seconds=5.0))
        assert acknowledged(world, connection, topic_id) == []
