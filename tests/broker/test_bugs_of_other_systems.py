"""Regression tests for bugs that other systems have had. Each test is named after the bug and cites its
report.

Bug 4, in which replay resurrects truncated entries (etcd-io/etcd#22442), is tested with the journal (WAL):
``tests/storage/test_crash.py::test_truncated_entries_stay_truncated``.
"""

from collections.abc import Iterator
from pathlib import PurePosixPath
from random import Random

import pytest

from raftlog.config import BrokerConfig
from raftlog.errors import (
    Busy,
    DuplicateSequence,
    LeadershipLost,
    NotLeader,
)
from raftlog.net.connection import RpcConnection
from raftlog.record.control import Marker
from raftlog.storage.config import StorageConfig
from simulator.environment.disk import CrashMode
from simulator.environment.sim_cluster import broker_name
from tests.broker.broker_kit import World, batch, outcome, values_of
from tests.broker.coordinators.coordination_kit import CoordinatedWorld, visible

PRODUCER = 7


@pytest.fixture
def world() -> Iterator[World]:
    with World(3, config=BrokerConfig(election_timeout_ms=1000)) as made:
        yield made


def numbered(sequence: int, value: bytes = b"") -> bytes:
    return batch(value or b"%d" % sequence, producer=PRODUCER, sequence=sequence)


def serving(world: World) -> list[int]:
    """Return the brokers that believe that they lead the partition."""
    place = world.topic_id, 0
    found = {each: broker.replicas.by_partition.get(place) for each, broker in world.cluster.brokers.items()}
    return [each for each, replica in found.items() if replica is not None and replica.staged is not None]


@pytest.mark.slow
@pytest.mark.parametrize("kept", [CrashMode.NONE, CrashMode.RANDOM])
def test_1_nothing_is_acknowledged_before_it_is_synced(world: World, kept: CrashMode) -> None:
    """nats-io/nats-server#7564: acknowledged messages were lost when all servers lost power.

    This test repeatedly cuts the power at the moment when the client receives an acknowledgement.
    """
    acknowledged: list[bytes] = []
    for number in range(12):
        connection = world.dial(world.leader())
        for part in range(3):
            value = b"%d-%d" % (number, part)
            task = world.produce(connection, batch(value))
            world.until(task.done)
            assert task.result()[0].batches[0].base_offset == len(acknowledged)
            acknowledged.append(value)
        for broker_id in list(world.cluster.brokers):
            world.cluster.cut_power(broker_id, kept)
        world.restart_all()
        assert world.fetched(world.dial(world.leader())) == acknowledged


def test_2_a_late_sync_does_not_confirm_other_entries_in_a_higher_term(world: World) -> None:
    """rabbitmq/ra#516: the disk finished writing entry 5 of term 1 after entry 5 of term 2 had replaced it,
    and the follower mistook that for a sync of the new entry.

    The simulator's invariant checks compare every acknowledgement with what the disk has synced. Two rules
    prevent the bug: a truncation limits what pending syncs confirm, and nothing is acknowledged in a term
    that is not durable. ``tests/raft/test_durability.py`` tests each of them.
    """
    old = world.leader()
    connection = world.dial(old)
    world.written(connection, batch(b"both have this"))
    world.loop.call_soon(world.cluster.disks[old].stall, 6.0)
    stalls = world.loop.time()
    replica, common = world.replica(old), world.replica(old).node.last_index
    in_doubt = world.produce(connection, batch(b"on its way to a disk that stalls"))
    world.until(lambda: replica.log.end_offset == 2)
    world.isolate(old)
    new = world.leader(but=old)
    assert world.written(world.dial(new), batch(b"in its place")) == 1
    world.cluster.network.heal()
    world.until(lambda: replica.node.last_index_of(term=1) == common < replica.node.last_index)
    assert world.loop.time() - stalls < 6.0, (
        "the first write should still be in flight when its entry is replaced"
    )
    assert replica.node.durable_index < replica.node.last_index
    world.until(lambda: replica.node.durable_index == replica.node.last_index)
    assert isinstance(outcome(in_doubt), LeadershipLost)
    assert world.fetched(world.dial(world.leader())) == [b"both have this", b"in its place"]


def written(world: World, value: bytes) -> int:
    """Write a record to the current leader, retrying during leader changes. Return its offset."""
    while True:
        try:
            return world.written(world.dial(world.leader()), batch(value))
        except Busy, NotLeader:
            world.loop.run_for(0.1)


def value_at(world: World, connection: RpcConnection, offset: int) -> bytes:
    """Read a record, retrying while it is being repaired."""
    while True:
        response, payload = world.call(connection, world.fetch_request(offset))
        error = response.partitions[0].error
        if error is None:
            return values_of(payload)[0]
        assert error.name == "Busy", error
        world.loop.run_for(0.1)


@pytest.mark.slow
@pytest.mark.parametrize("what", [".seg", ".snap"])
def test_3_damage_on_a_minority_loses_nothing(what: str) -> None:
    """nats-io/nats-server#7549 and #7556: one damaged file on one of three servers caused acknowledged
    messages, or the whole stream, to be deleted on all of them.

    This test makes the damaged replica the leader, and checks that it has the correct state.
    """
    with World(3, topic_config={"segment_bytes": 64 << 10}) as world:
        connection = world.dial(world.leader())
        acknowledged = [b"%d" % number * 10_000 for number in range(30)]
        for number, value in enumerate(acknowledged):
            world.written(connection, numbered(number, value))
        brokers = world.cluster.brokers
        world.until(lambda: all(world.committed(broker_id) == 30 for broker_id in brokers))
        world.flush_all()
        victim = world.leader()
        replica_id = world.replica(victim).replica_id
        for broker_id in list(brokers):
            world.cluster.kill_broker(broker_id)
        disk = world.cluster.disks[victim]
        paths = [path for path in disk.paths() if f"/{replica_id}/" in path and path.endswith(what)]
        assert paths, disk.paths()
        for path in paths:
            # Damage a record's value in a segment, or the producer's recent batches in a snapshot.
            disk.flip(path, len(disk.content(path)) * 3 // 4)
        world.restart_all()
        world.until(lambda: all(world.committed(broker_id) == 30 for broker_id in brokers))
        world.hand_over(victim)
        connection = world.dial(victim)
        assert [value_at(world, connection, offset) for offset in range(30)] == acknowledged
        world.until(
            lambda: all(world.replica(each).machine == world.replica(victim).machine for each in brokers)
        )
        assert world.written(connection, batch(b"next")) == 30


def test_3_a_damaged_snapshot_of_the_metadata_deletes_no_topic() -> None:
    """nats-io/nats-server#7556: a server with a damaged metadata snapshot became the leader. It knew no
    streams, and made all servers delete theirs.
    """
    storage = StorageConfig(snapshot_bytes=1)  # Take a snapshot after each entry.
    with World(3, storage=storage) as world:
        brokers = world.cluster.brokers
        for number in range(10):
            written(world, b"%d" % number)
        held = {broker_id: world.replica(broker_id).replica_id for broker_id in brokers}
        world.flush_all()
        victim = (world.metadata_leader() + 1) % 3
        replica_id = world.broker(victim).metadata.replica.replica_id
        for broker_id in list(brokers):
            world.cluster.kill_broker(broker_id)
        disk = world.cluster.disks[victim]
        paths = [path for path in disk.paths() if f"/{replica_id}/" in path and path.endswith(".snap")]
        assert paths, disk.paths()
        for path in paths:
            disk.flip(path, len(disk.content(path)) // 2)
        world.restart_all()
        leader = world.broker(world.metadata_leader())
        if leader.broker_id != victim:
            leader.metadata.replica.node.transfer_leadership(replica_id, leader.now_ms())
            leader.mark(leader.metadata.replica)
            world.until(lambda: world.broker(victim).metadata.replica.staged is not None)
        world.create("another")
        world.loop.run_for(10.0)
        assert {broker_id: world.replica(broker_id).replica_id for broker_id in brokers} == held
        assert world.fetched(world.dial(world.leader())) == [b"%d" % number for number in range(10)]


def written_at_last(world: World, encoded: bytes) -> int:
    """Write a batch to the current leader, retrying while a move transfers the leadership."""
    while True:
        try:
            return world.written(world.dial(world.leader()), encoded)
        except Busy, NotLeader:
            world.loop.run_for(0.02)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(6))
def test_5_membership_changes_during_a_network_partition(seed: int) -> None:
    """nats-io/nats-server#7545: acknowledged messages were lost when the membership changed during a network
    partition.

    This test moves replicas between brokers while the network is repeatedly partitioned and healed.
    """
    with World(5, replication=3, seed=seed, config=BrokerConfig(election_timeout_ms=500)) as world:
        random = Random(seed)
        acknowledged: dict[int, bytes] = {}
        for number in range(8):
            value = b"%d" % number
            acknowledged[written_at_last(world, batch(value))] = value
            wanted = random.sample(sorted(world.cluster.brokers), 3)
            world.move(*wanted)
            world.loop.run_for(random.uniform(0.0, 0.3))
            sides = random.sample(sorted(world.cluster.brokers), 5)
            left, right = sides[:2], sides[2:]
            world.cluster.network.partition(
                [broker_name(each) for each in left], [broker_name(each) for each in right]
            )
            value = b"%d cut" % number
            tasks = [world.produce(world.dial(each), batch(value)) for each in serving(world)]
            world.loop.run_for(random.uniform(0.0, 3.0))
            for task in tasks:
                if task.done() and task.exception() is None:
                    offset = task.result()[0].batches[0].base_offset
                    assert acknowledged.setdefault(offset, value) == value
            world.cluster.network.heal()
            for task in tasks:
                world.until(task.done)
                if task.exception() is None:
                    offset = task.result()[0].batches[0].base_offset
                    assert acknowledged.setdefault(offset, value) == value
        world.until(lambda: not world.assignment.leaving, 60.0)
        connection = world.dial(world.leader())
        found = dict(enumerate(world.fetched(connection)))
        assert acknowledged.items() <= found.items()


@pytest.mark.slow
def test_7_the_last_stable_offset_is_never_ahead_of_applied_state() -> None:
    """redpanda-data/redpanda#10671: readers got a last stable offset beyond the replica's applied state, and
    saw the records of an aborted transaction.

    In this test, only the leader has the abort marker in its log.
    """
    with CoordinatedWorld() as world:
        world.written(world.connection(world.leader()), batch(b"before"))
        me = world.init()
        world.enlist(me)
        world.write(me, b"aborted")
        leader = world.leader()
        connection, replica = world.connection(leader), world.replica(leader)
        world.isolate(leader)

        async def mark() -> None:
            replica.write_marker(Marker(me.producer_id, me.epoch, 5, commit=False), lambda *_: None)

        world.cluster.run(mark(), node=broker_name(leader))
        assert replica.staged is not None
        assert replica.staged.last_stable_offset > replica.machine.last_stable_offset
        response, payload = world.call(connection, world.committed_fetch())
        assert visible(payload, response.partitions[0].aborted)[0] == [b"before"]


@pytest.mark.slow
def test_9_deduplication_does_not_advance_before_the_batch_is_persisted(world: World) -> None:
    """apache/pulsar#5218: a sequence number was recorded although its write had failed, so the retry was
    acknowledged and dropped as a duplicate.

    This test covers both a rejected append and an append that the next leader truncates.
    """
    with World(3, config=BrokerConfig(uncommitted_bytes_max=1 << 20)) as small:
        leader = small.leader()
        connection = small.dial(leader)
        small.isolate(leader)
        tasks = [small.produce(connection, numbered(n, b"%d" % n * 400_000)) for n in range(3)]
        small.until(lambda: any(task.done() for task in tasks))
        refused = next(number for number, task in enumerate(tasks) if task.done())
        assert isinstance(outcome(tasks[refused]), Busy)
        small.cluster.network.heal()
        small.until(lambda: all(task.done() for task in tasks))
        connection = small.dial(small.leader())
        for number in range(refused, 3):
            assert small.written(connection, numbered(number, b"%d" % number * 400_000)) == number
        found = [value[:1] for offset in range(3) for value in small.fetched(connection, offset)[:1]]
        assert found == [b"0", b"1", b"2"]

    old = world.leader()
    world.isolate(old)
    undone = world.produce(world.dial(old), numbered(0))
    world.until(undone.done)
    assert isinstance(outcome(undone), LeadershipLost)
    new = world.leader(but=old)
    world.written(world.dial(new), batch(b"of another"))
    world.cluster.network.heal()
    world.until(lambda: world.committed(old) == 1)
    # Make the old leader lead again. It must have forgotten the sequence together with the truncated entry.
    world.hand_over(old)
    connection = world.dial(old)
    assert world.written(connection, numbered(0)) == 1
    assert world.fetched(connection) == [b"of another", b"0"]


@pytest.mark.slow
def test_10_state_changed_before_an_append_does_not_corrupt_a_snapshot() -> None:
    """apache/kafka PR 4755: a producer's sequence was added to the state before its append, which then
    failed. A snapshot that was taken in between kept the sequence for ever.

    In this test, segments end while later batches are in flight. The leader's snapshots must equal those of
    its followers.
    """
    with World(3, topic_config={"segment_bytes": 64 << 10}) as world:
        connection = world.dial(world.leader())
        tasks = [world.produce(connection, numbered(n, b"x" * 10_000)) for n in range(30)]
        world.until(lambda: all(task.done() for task in tasks))
        world.until(lambda: all(world.committed(each) == 30 for each in world.cluster.brokers))
        world.loop.run_for(2.0)  # Wait for the snapshots to be written.
        kept = []
        for broker_id, disk in world.cluster.disks.items():
            own = f"/{world.replica(broker_id).replica_id}/"
            paths = [path for path in disk.paths() if own in path and path.endswith(".snap")]
            kept.append({PurePosixPath(path).name: disk.content(path) for path in paths})
        assert len(kept[0]) >= 2
        assert kept[0] == kept[1] == kept[2]


@pytest.mark.slow
def test_19_moving_a_partition_causes_no_duplicates() -> None:
    """AutoMQ/automq#437: the producers' state did not move with a partition, so resent batches were appended
    again.

    In this test, retention has dropped the producer's batches, so the new replicas know of them only from a
    snapshot.
    """
    settings = {"segment_bytes": 64 << 10, "retention_bytes": 0}
    with World(6, replication=3, topic_config=settings) as world:
        old = world.leader()
        connection = world.dial(old)
        for sequence in range(7):
            assert world.written(connection, numbered(sequence)) == sequence
        for offset in range(7, 15):
            assert world.written(connection, batch(b"x" * 10_000)) == offset
        world.flush_all()
        before = {broker_id for _, broker_id in world.assignment.members}
        world.until(lambda: all(world.replica(each).log.start_offset >= 7 for each in before))
        world.move(*(set(world.cluster.brokers) - before))
        in_flight = world.produce(connection, numbered(7))
        world.until(lambda: not world.assignment.leaving)
        assert not before & {broker_id for _, broker_id in world.assignment.replicas}
        world.until(in_flight.done)
        new = world.leader()
        assert new not in before
        connection = world.dial(new)
        for sequence, offset in (3, 3), (4, 4), (5, 5), (6, 6), (7, 15), (7, 15):
            assert world.written(connection, numbered(sequence)) == offset
        with pytest.raises(DuplicateSequence):
            world.written(connection, numbered(1))
        assert world.written(connection, numbered(8)) == 16
        assert world.fetched(connection, 15) == [b"7", b"8"]


@pytest.mark.slow
def test_20_heartbeats_reset_election_timers() -> None:
    """redpanda-data/redpanda#30817: optimized heartbeats no longer reset the followers' election timers,
    which caused needless elections.

    raftlog's quiesced groups send no heartbeats at all. This test checks that no term changes for minutes,
    and that a silent leader is still replaced in time.
    """
    with World(3, partitions=20, config=BrokerConfig(election_timeout_ms=1000)) as world:
        world.until(lambda: all(world.leader(number) >= 0 for number in range(20)))
        world.until(lambda: all(each.node.quiet for each in world.broker(0).replicas))
        before = {each.name: each.node.term for each in world.broker(0).replicas}
        elections = world.cluster.invariants.counts["elections"]
        world.loop.run_for(300.0)
        assert {each.name: each.node.term for each in world.broker(0).replicas} == before
        assert world.cluster.invariants.counts["elections"] == elections
        gone = world.leader(0)
        world.cluster.cut_power(gone)
        since = world.loop.time()
        world.leader(0, but=gone)
        assert world.loop.time() - since < 2.5
