"""When a disk is full, writes fail with a typed error and reads still work. Writes resume when space is
freed.
"""

import asyncio
from collections.abc import Iterator
from typing import Any

import pytest

from raftlog.client.cluster.cluster_client import ClusterClient
from raftlog.client.producer.core import ProducerCore
from raftlog.client.producer.delivery import Delivery
from raftlog.config import ProducerConfig
from raftlog.errors import DeliveryTimeout, NotLeader, RaftlogError, StorageFailed, StorageFull
from raftlog.net.rpc_metadata import DeleteTopicRequest
from raftlog.net.rpc_records import ProduceResponse
from raftlog.net.rpc_status import BrokerStatusRequest
from raftlog.raft.election import start_election
from raftlog.storage.journal.journal import Journal
from tests.broker.broker_kit import TOPIC, World, batch, create_request, outcome

BIG = b"b" * 3_000
SIZES = pytest.mark.parametrize(
    "size", [3_000, 20_000], ids=["through the journal", "straight to the segment"]
)


@pytest.fixture
def world() -> Iterator[World]:
    with World() as made:
        yield made


def fill(world: World, *brokers: int, room: int = 0) -> None:
    """Limit these brokers' disks to their current usage plus ``room`` bytes."""
    for broker in brokers:
        disk = world.cluster.disks[broker]
        disk.capacity = disk.used_bytes + room


def make_room(world: World) -> None:
    for disk in world.cluster.disks.values():
        disk.capacity = None


def write_until_full(world: World, connection: Any, leader: int, size: int = len(BIG)) -> list[Any]:
    """Send batches until the broker's disk is full, and return their tasks."""
    tasks: list[Any] = []
    while world.broker(leader).store.fault is None:
        tasks.append(world.produce(connection, batch(b"%d" % len(tasks) + b"b" * size)))
        world.loop.run_for(0.02)
        assert len(tasks) < 2_000
    return tasks


def test_disk_full(world: World) -> None:
    """All disks fill up at once. Writes are rejected quickly, reads keep working, and no acknowledged record
    is lost.
    """
    leader = world.leader()
    writer, reader = world.dial(leader), world.dial(leader)
    assert world.written(writer, batch(b"before")) == 0
    fill(world, 0, 1, 2)
    tasks = write_until_full(world, writer, leader)
    before = world.loop.time()
    with pytest.raises(StorageFull) as caught:
        world.written(writer, batch(b"no room"))
    assert caught.value.retriable
    assert not caught.value.indeterminate
    assert world.loop.time() - before < 0.1
    with pytest.raises(StorageFull):
        world.call(world.dial(world.metadata_leader()), create_request("new"))
    committed = world.replica(leader).committed_offset
    assert world.fetched(reader)[0] == b"before"
    assert world.fetched(reader, committed - 1) == [b"%d" % (committed - 2) + BIG]
    assert world.call(reader, BrokerStatusRequest([TOPIC]))[0].replicas[0].committed_offset == committed
    make_room(world)
    world.until(lambda: all(task.done() for task in tasks))
    world.until(lambda: all(broker.store.fault is None for broker in world.cluster.brokers.values()))
    world.until(lambda: not any(broker.full_peers for broker in world.cluster.brokers.values()))
    leader = world.leader()
    connection = world.dial(leader)
    assert world.written(connection, batch(b"after")) >= committed
    values: list[bytes] = []
    while len(values) < world.replica(leader).committed_offset:
        values += world.fetched(connection, len(values))
    for number, task in enumerate(tasks):
        found = outcome(task)
        if isinstance(found, ProduceResponse):
            assert values[found.batches[0].base_offset] == b"%d" % number + BIG
        elif isinstance(found, StorageFull):
            assert b"%d" % number + BIG not in values, "a rejected batch should not be in the log"
    assert (values[0], values[-1]) == (b"before", b"after")
    assert world.call(world.dial(world.metadata_leader()), create_request("new"))[0].created


@pytest.mark.slow
def test_disk_full_for_longer_than_the_delivery_timeout(world: World) -> None:
    """The producer gets an error at its delivery timeout, and can continue once there is space."""
    leader = world.leader()
    told: list[RaftlogError] = []
    written: list[int] = []

    async def main() -> None:
        loop = asyncio.get_running_loop()
        client = ClusterClient(world.cluster.runtime("app", "app"), world.cluster.bootstrap, "app")
        config = ProducerConfig(delivery_timeout_ms=4_000, linger_ms=0)
        producer = ProducerCore(client, config, loop, loop.call_soon)
        await producer.load_topic(TOPIC, 10.0)

        async def send(value: bytes) -> int:
            delivery = producer.send(producer.accumulator.gate, TOPIC, value, None, (), None, None)
            assert isinstance(delivery, Delivery)
            return (await delivery).offset

        written.append(await send(b"before"))
        fill(world, 0, 1, 2)
        while world.broker(leader).store.fault is None:
            producer.send(producer.accumulator.gate, TOPIC, BIG, None, (), None, None)
            await asyncio.sleep(0.02)
        start = loop.time()
        try:
            await send(b"no room")
        except RaftlogError as error:
            told.append(error)
        assert 3.9 <= loop.time() - start <= 4.5
        make_room(world)
        written.append(await send(b"room"))
        producer.sender.stop()
        await client.close()

    world.cluster.run(main(), node="app")
    assert [type(error) for error in told] == [DeliveryTimeout]
    reader = world.dial(world.leader())
    assert world.fetched(reader, written[0], bytes_max=1) == [b"before"]
    assert world.fetched(reader, written[1]) == [b"room"]


@pytest.mark.slow
@pytest.mark.parametrize("which", ["leader", "follower"])
def test_one_full_disk_of_three_does_not_block_the_other_brokers(world: World, which: str) -> None:
    leader = world.leader()
    victim = leader if which == "leader" else (leader + 1) % 3
    fill(world, victim)
    written = 0
    while world.broker(victim).store.fault is None:
        now = world.leader()
        task = world.produce(world.dial(now), batch(BIG))
        world.until(task.done)
        written += isinstance(outcome(task), ProduceResponse)
        assert written < 2_000
    healthy = [broker for broker in range(3) if broker != victim]
    assert all(world.broker(broker).store.fault is None for broker in healthy)
    if which == "follower":
        for _ in range(20):
            assert world.written(world.dial(leader), batch(b"goes on")) >= written
    make_room(world)
    world.until(lambda: world.broker(victim).store.fault is None)
    end = world.written(world.dial(world.leader()), batch(b"together again"))
    world.until(lambda: all(world.committed(broker) == end + 1 for broker in range(3)))


def leaders(world: World, topic: str) -> set[int]:
    """Return the brokers that lead any partition of the topic."""
    return {
        broker_id
        for broker_id, broker in world.cluster.brokers.items()
        for replica in broker.replicas
        if replica.log.spec.topic == topic and replica.staged is not None
    }


@pytest.mark.slow
def test_a_leader_with_a_full_disk_transfers_leadership_to_a_broker_with_free_space() -> None:
    """Idle partitions are transferred too. The preferred leader gets them back once it has space."""
    with World(partitions=6) as world:
        world.create("quiet", 6)
        world.until(lambda: leaders(world, TOPIC) == leaders(world, "quiet") == {0, 1, 2})
        world.loop.run_for(10.0)
        victim = world.leader()
        fill(world, victim)
        connection = world.dial(victim)
        write_until_full(world, connection, victim)
        others = {0, 1, 2} - {victim}
        world.until(lambda: leaders(world, TOPIC) == leaders(world, "quiet") == others, 3.0)
        for _ in range(20):
            world.loop.run_for(1.0)
            assert leaders(world, TOPIC) == leaders(world, "quiet") == others
            for partition in range(6):
                world.written(world.dial(world.leader(partition)), batch(b"goes on"), partition)
        make_room(world)
        world.until(lambda: leaders(world, TOPIC) == leaders(world, "quiet") == {0, 1, 2})


@pytest.mark.slow
def test_leaders_stay_if_no_majority_has_free_space(world: World) -> None:
    """An election needs votes to be written, so stepping down could leave no leader to read from."""
    leader = world.leader()
    other = (leader + 1) % 3
    fill(world, leader, other)
    connection, term = world.dial(leader), world.replica(leader).node.term
    write_until_full(world, connection, leader)
    world.until(lambda: world.broker(other).store.fault is not None, 0.5)
    for _ in range(30):
        world.loop.run_for(1.0)
        assert (world.leader(), world.replica(leader).node.term) == (leader, term)
        assert world.fetched(connection)[0] == b"0" + BIG


@pytest.mark.quick_cases("0-through the journal")
@SIZES
@pytest.mark.parametrize("room", [0, 1 << 20])
def test_a_broker_that_starts_on_a_full_disk_can_delete_a_topic_to_free_space(room: int, size: int) -> None:
    """The broker leads and serves reads, but rejects records until a topic is deleted. This works even if
    other programs have filled the disk completely.
    """
    with World(brokers=1) as world:
        assert world.written(world.dial(0), batch(b"kept")) == 0
        fill(world, 0, room=room)
        tasks = write_until_full(world, world.dial(0), 0, size)
        world.until(lambda: all(task.done() for task in tasks))
        assert isinstance(outcome(tasks[0]), ProduceResponse | StorageFull)
        for _ in range(3):
            world.cluster.kill_broker(0)
            world.cluster.start_broker(0)
            connection = world.dial(world.leader())
            assert world.fetched(connection)[0] == b"kept"
        with pytest.raises(StorageFull):
            world.written(connection, batch(b"no room"))
        if not room:
            # Deleting this small topic frees too little, so add some space.
            world.cluster.disks[0].capacity += 300_000
        world.call(connection, DeleteTopicRequest(TOPIC))
        world.until(lambda: world.broker(0).store.fault is None)
        assert world.call(connection, create_request("new"))[0].created


@pytest.mark.slow
@SIZES
def test_retention_makes_room_on_a_full_disk(size: int) -> None:
    """Retention removes old records from a full disk without an operator, and writes then resume."""
    config = {"retention_ms": 60_000, "segment_bytes": 64 << 10}
    with World(brokers=1, topic_config=config) as world:
        connection = world.dial(0)
        fill(world, 0, room=1 << 20)
        write_until_full(world, connection, 0, size)
        world.loop.run_for(30.0)
        with pytest.raises(StorageFull):
            world.written(connection, batch(b"no room"))
        world.until(lambda: world.broker(0).store.fault is None, 60.0)
        assert world.written(connection, batch(b"room")) > 20
        assert world.replica(0).machine.log_start > 0


@pytest.mark.slow
@SIZES
def test_a_topic_can_be_deleted_to_make_room_on_a_full_disk(size: int) -> None:
    with World(brokers=1) as world:
        connection = world.dial(0)
        world.create("other")
        fill(world, 0, room=1 << 20)
        write_until_full(world, connection, 0, size)
        with pytest.raises(StorageFull):
            world.call(connection, create_request("new"))
        disk = world.cluster.disks[0]
        folder = world.replica(0).log.segments[0].path.rpartition("/")[0]
        world.call(connection, DeleteTopicRequest(TOPIC))
        world.until(lambda: world.broker(0).store.fault is None)
        assert not any(path.startswith(folder) for path in disk.paths())
        assert world.call(connection, create_request("new"))[0].created


# -- a disk that fails --------------------------------------------------------------------------------------


@pytest.mark.slow
def test_a_failed_sync_stops_the_broker_and_the_others_continue(world: World) -> None:
    """The broker stops trusting its files, reports the failure to its host, and later restarts from its
    synced data.
    """
    leader = world.leader()
    connection = world.dial(leader)
    assert world.written(connection, batch(b"kept")) == 0
    world.cluster.disks[leader].fail_sync()
    task = world.produce(connection, batch(b"doubtful"))
    world.until(task.done)
    found = outcome(task)
    assert not isinstance(found, ProduceResponse) or found.batches[0].base_offset == 1
    world.until(world.broker(leader).failed.done)
    assert isinstance(world.broker(leader).failed.result(), StorageFailed)
    with pytest.raises(NotLeader, match="out of service"):
        world.written(connection, batch(b"refused"))
    world.cluster.kill_broker(leader)
    following = world.leader(but=leader)
    assert world.written(world.dial(following), batch(b"goes on")) >= 1
    world.cluster.start_broker(leader)
    world.until(lambda: world.committed(leader) == world.committed(following) > 1)


def test_an_election_does_not_wait_for_the_vote_of_a_broker_with_a_full_disk(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Two candidates have voted for themselves, and the third replica cannot write its vote."""
    first, second, full = world.leader(), *(each for each in range(3) if each != world.leader())
    journal, is_full = world.broker(full).store._journal, Journal._is_full
    monkeypatch.setattr(Journal, "_is_full", lambda self, file: self is journal or is_full(self, file))
    world.cluster.disks[full].capacity = 0
    for broker_id in (first, second):
        broker, replica = world.broker(broker_id), world.replica(broker_id)
        node = replica.node._node
        node.advance(broker.now_ms())
        start_election(node)
        broker.mark(replica)
    assert world.replica(first).node.term == world.replica(second).node.term
    world.until(lambda: world.broker(full).store.fault is not None)
    world.until(lambda: any(world.replica(each).staged is not None for each in (first, second)), 15.0)
