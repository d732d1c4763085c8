"""Produce requests: duplicates, fencing, several batches in flight, and errors after a loss of leadership."""

from collections.abc import Iterator
from itertools import pairwise

import pytest

from raftlog.config import BrokerConfig
from raftlog.errors import (
    Busy,
    DuplicateSequence,
    LeadershipLost,
    NotLeader,
    OutOfOrderSequence,
    ProducerFenced,
    RaftlogError,
    RecordTooLarge,
    UnknownProducer,
    UnknownReplica,
)
from raftlog.net.rpc_records import (
    ListOffsetsRequest,
    OffsetQuery,
    ProducePartition,
    ProduceRequest,
    ProduceResponse,
)
from raftlog.raft.types import AppendRequest
from raftlog.record.batch import Compression
from raftlog.record.codec import decode_batch, encode_batch
from raftlog.record.frame import FRAME_HEADER_BYTES, FrameKind, iter_frames
from simulator.environment.sim_cluster import broker_name
from tests.broker.broker_kit import TOPIC, World, batch, outcome


@pytest.fixture
def world() -> Iterator[World]:
    """Return three brokers with a topic of one partition, which is replicated on all of them."""
    with World() as made:
        yield made


def numbered(sequence: int, *values: bytes, producer: int = 7, epoch: int = 1) -> bytes:
    """Return a batch of an idempotent producer."""
    return batch(*(values or (b"%d" % sequence,)), producer=producer, epoch=epoch, sequence=sequence)


@pytest.mark.slow
def test_a_batch_is_answered_with_its_offset_once_it_is_committed(world: World) -> None:
    leader = world.leader()
    connection = world.dial(leader)
    assert world.written(connection, batch(b"a", b"b")) == 0
    assert world.written(connection, batch(b"c")) == 2
    assert world.replica(leader).committed_offset == 3
    assert world.fetched(connection) == [b"a", b"b", b"c"]


@pytest.mark.slow
def test_a_follower_returns_a_leader_hint_and_writes_nothing(world: World) -> None:
    leader = world.leader()
    with pytest.raises(NotLeader) as caught:
        world.written(world.dial((leader + 1) % 3), batch(b"a"))
    assert caught.value.leader == leader
    assert not caught.value.indeterminate
    assert world.replica(leader).log.end_offset == 0
    assert world.written(world.dial(leader), batch(b"a")) == 0


@pytest.mark.slow
@pytest.mark.parametrize(
    ("bad", "error"),
    [
        (numbered(9), OutOfOrderSequence),
        (numbered(6, b"x", b"y"), OutOfOrderSequence),
        (numbered(0), DuplicateSequence),
        (numbered(7, epoch=0), ProducerFenced),
        (numbered(1, epoch=2), OutOfOrderSequence),
        (numbered(1, producer=8), UnknownProducer),
    ],
    ids=["gap", "half written", "too old", "fenced", "new epoch not at 0", "unknown"],
)
def test_out_of_order_duplicate_and_fenced_batches_are_detected(
    world: World, bad: bytes, error: type[RaftlogError]
) -> None:
    """Each case raises its own error type and leaves the log unchanged. The producer's next batch is
    accepted.
    """
    leader = world.leader()
    connection = world.dial(leader)
    for sequence in range(7):
        assert world.written(connection, numbered(sequence)) == sequence
    before = world.replica(leader).node.last_index
    with pytest.raises(error) as caught:
        world.written(connection, bad)
    assert type(caught.value) is error
    assert not caught.value.indeterminate
    assert world.replica(leader).node.last_index == before
    assert world.replica(leader).log.end_offset == 7
    assert world.written(connection, numbered(7)) == 7


@pytest.mark.slow
def test_each_of_the_last_five_batches_sent_again_is_answered_with_its_first_offset(world: World) -> None:
    """The next leader recognizes the duplicates too."""
    leader = world.leader()
    connection = world.dial(leader)
    for sequence in range(7):
        world.written(connection, numbered(sequence))
    for sequence in range(2, 7):
        assert world.written(connection, numbered(sequence)) == sequence
    assert world.replica(leader).log.end_offset == 7
    world.cluster.cut_power(leader)
    following = world.leader(but=leader)
    connection = world.dial(following)
    for sequence in range(2, 7):
        assert world.written(connection, numbered(sequence)) == sequence
    assert world.written(connection, numbered(7)) == 7
    assert world.fetched(connection) == [b"%d" % sequence for sequence in range(8)]


@pytest.mark.slow
def test_duplicates_are_detected_after_a_restart_from_a_snapshot() -> None:
    with World(topic_config={"segment_bytes": 64 << 10}) as world:
        connection = world.dial(world.leader())
        for sequence in range(7):
            world.written(connection, numbered(sequence, b"%d" % sequence * 10_000))
        brokers = list(world.cluster.brokers)
        world.until(lambda: all(world.committed(each) == 7 for each in brokers))
        world.flush_all()
        for broker_id in brokers:
            assert max(world.replica(broker_id).log.snapshots) > 1, (
                "the producer's state should be in a snapshot"
            )
            world.cluster.kill_broker(broker_id)
        world.restart_all()
        connection = world.dial(world.leader())
        for sequence in range(2, 7):
            assert world.written(connection, numbered(sequence, b"%d" % sequence * 10_000)) == sequence
        assert world.written(connection, numbered(7)) == 7


@pytest.mark.slow
def test_duplicates_are_detected_after_uncommitted_batches_are_truncated(world: World) -> None:
    """Two uncommitted batches are removed from the old leader's log, and from its state of the producer."""
    old = world.leader()
    connection = world.dial(old)
    for sequence in range(7):
        world.written(connection, numbered(sequence))
    world.isolate(old)
    in_vain = [world.produce(connection, numbered(sequence, b"in vain")) for sequence in (7, 8)]
    world.until(lambda: world.replica(old).log.end_offset == 9)
    world.written(world.dial(world.leader(but=old)), numbered(7))
    world.cluster.network.heal()
    world.until(lambda: world.committed(old) == 8)
    assert all(isinstance(outcome(task), LeadershipLost) for task in in_vain)
    world.hand_over(old)
    connection = world.dial(old)
    for sequence in range(3, 8):
        assert world.written(connection, numbered(sequence)) == sequence
    assert world.written(connection, numbered(8)) == 8


@pytest.mark.slow
def test_a_duplicate_of_a_batch_in_flight_waits_for_the_original(world: World) -> None:
    leader = world.leader()
    first, second = world.dial(leader), world.dial(leader)
    world.isolate(leader)
    original = world.produce(first, numbered(0, b"once"))
    world.until(lambda: world.replica(leader).log.end_offset == 1)
    again = world.produce(second, numbered(0, b"once"))
    follows = world.produce(second, numbered(1, b"twice"))
    world.until(lambda: world.replica(leader).log.end_offset == 2)
    assert not original.done()
    assert not again.done(), "the duplicate should get no response while the original is uncommitted"
    world.cluster.network.heal()
    world.until(lambda: original.done() and again.done() and follows.done())
    found = [outcome(task) for task in (original, again, follows)]
    assert all(isinstance(each, ProduceResponse) for each in found), found
    assert [each.batches[0].base_offset for each in found if isinstance(each, ProduceResponse)] == [0, 0, 1]
    assert world.fetched(world.dial(world.leader())) == [b"once", b"twice"]


@pytest.mark.slow
def test_a_leader_that_steps_down_reports_in_flight_batches_as_indeterminate(world: World) -> None:
    """Both the original and its waiting duplicate are indeterminate. A batch that arrives later is definitely
    not written.
    """
    leader = world.leader()
    first, second = world.dial(leader), world.dial(leader)
    world.isolate(leader)
    original = world.produce(first, numbered(0, b"doubtful"))
    world.until(lambda: world.replica(leader).log.end_offset == 1)
    again = world.produce(second, numbered(0, b"doubtful"))
    world.until(lambda: original.done() and again.done())
    for task in (original, again):
        found = outcome(task)
        assert isinstance(found, LeadershipLost)
        assert found.indeterminate
        assert found.retriable
    with pytest.raises(NotLeader) as caught:
        world.written(first, numbered(1, b"refused"))
    assert not caught.value.indeterminate
    following = world.leader(but=leader)
    assert world.written(world.dial(following), numbered(0, b"doubtful")) == 0
    world.cluster.network.heal()
    world.until(lambda: world.replica(leader).committed_offset == 1)
    assert world.fetched(world.dial(following)) == [b"doubtful"]


@pytest.mark.slow
def test_a_batch_for_a_partition_without_a_local_replica_is_rejected(world: World) -> None:
    connection = world.dial(world.leader())
    for topic_id, partition in ((b"?" * 16, 0), (world.topic_id, 1), (world.topic_id, -1)):
        with pytest.raises(UnknownReplica):
            world.call(connection, ProduceRequest([ProducePartition(topic_id, partition)]), (batch(b"a"),))
    assert world.written(connection, batch(b"a")) == 0


def test_a_batch_above_the_topics_limit_is_refused() -> None:
    with World(topic_config={"max_message_bytes": 2_000}) as world:
        leader = world.leader()
        connection = world.dial(leader)
        with pytest.raises(RecordTooLarge) as caught:
            world.written(connection, batch(b"x" * 2_000))
        assert caught.value.limit == 2_000
        assert world.replica(leader).log.end_offset == 0
        assert world.written(connection, batch(b"x" * 1_900)) == 0


@pytest.mark.slow
def test_an_entry_of_a_later_leader_does_not_acknowledge_the_batch_it_replaced(world: World) -> None:
    """The new leader commits a different entry at the index of the old leader's pending batch. When the old
    leader learns that this index is committed, it must not acknowledge the batch.
    """
    old = world.leader()
    connection = world.dial(old)
    world.isolate(old)
    doubtful = world.produce(connection, numbered(0, b"lost"))
    world.until(lambda: world.replica(old).log.end_offset == 1)
    for other in {0, 1, 2} - {old}:
        world.cluster.network.break_connections(broker_name(old), broker_name(other))
    world.leader(but=old)
    assert world.replica(old).staged is not None, (
        "the old leader should not have noticed yet that it was deposed"
    )
    world.cluster.network.heal()
    world.until(doubtful.done)
    assert isinstance(outcome(doubtful), LeadershipLost)
    assert world.fetched(world.dial(world.leader(but=old))) == []


def test_a_leader_may_learn_of_its_successor_and_receive_its_entries_at_once(world: World) -> None:
    """A single AppendRequest both deposes the old leader and carries new entries, so the replica appends them
    before it has cleared its leader state.
    """
    old = world.leader()
    connection = world.dial(old)
    world.written(connection, batch(b"both have this"))
    world.isolate(old)
    in_doubt = world.produce(connection, batch(b"only the old leader has this"))
    replica = world.replica(old)
    world.until(lambda: replica.log.end_offset == 2)
    for other in {0, 1, 2} - {old}:
        world.cluster.network.break_connections(broker_name(old), broker_name(other))
    new = world.leader(but=old)
    for value in (b"in its place", b"and after"):
        world.written(world.dial(new), batch(value))
    successor = world.replica(new)
    prev = successor.node.entries_in_memory(2, 3)
    entries = successor.node.entries_in_memory(3, successor.node.last_index + 1)
    assert prev is not None
    assert entries is not None
    assert replica.staged is not None, "the old leader should not have noticed yet that it was deposed"
    request = AppendRequest(
        replica.replica_id,
        successor.replica_id,
        successor.node.term,
        2,
        prev[0].term,
        prev[0].crc,
        successor.node.commit,
        tuple(entries),
    )

    async def hear() -> None:
        replica.step(request, replica.host.now_ms())

    world.cluster.run(hear(), node=broker_name(old))
    world.until(lambda: replica.node.applied == successor.node.commit)
    assert replica.staged is None
    world.until(in_doubt.done)
    assert isinstance(outcome(in_doubt), LeadershipLost)
    world.cluster.network.heal()
    assert world.fetched(world.dial(world.leader())) == [b"both have this", b"in its place", b"and after"]


@pytest.mark.slow
def test_too_many_bytes_in_flight_raise_busy_until_they_are_committed() -> None:
    with World(config=BrokerConfig(uncommitted_bytes_max=1 << 20)) as world:
        leader = world.leader()
        connection = world.dial(leader)
        world.isolate(leader)
        size = 300_000
        tasks = [world.produce(connection, batch(b"%d" % n * size)) for n in range(5)]
        world.until(lambda: sum(task.done() for task in tasks) == 2)
        assert [type(outcome(task)) for task in tasks if task.done()] == [Busy, Busy]
        assert world.replica(leader).log.end_offset == 3
        world.cluster.network.heal()
        world.until(lambda: all(task.done() for task in tasks))
        assert world.written(world.dial(world.leader()), batch(b"room again")) == 3


@pytest.mark.slow
def test_a_batch_without_acks_is_written_or_dropped_without_a_response(world: World) -> None:
    leader = world.leader()
    connection = world.dial(leader)
    request = ProduceRequest([ProducePartition(world.topic_id, 0)], acks=0)
    world.tell(connection, request, (batch(b"kept"),))
    world.tell(connection, request, (b"rubbish",))
    world.tell(connection, ProduceRequest([ProducePartition(b"?" * 16, 0)], acks=0), (batch(b"lost"),))
    world.until(lambda: world.replica(leader).committed_offset == 1)
    assert world.written(connection, batch(b"after")) == 1
    assert world.fetched(connection) == [b"kept", b"after"]


def test_a_killed_leader_breaks_the_connection_and_the_outcome_is_indeterminate(world: World) -> None:
    leader = world.leader()
    connection = world.dial(leader)
    world.isolate(leader)
    task = world.produce(connection, numbered(0))
    world.until(lambda: world.replica(leader).log.end_offset == 1)
    world.cluster.kill_broker(leader)
    world.until(task.done)
    found = outcome(task)
    assert isinstance(found, RaftlogError)
    assert found.indeterminate
    assert not world.loop.is_alive(broker_name(leader))


@pytest.mark.slow
def test_log_time_does_not_stop_when_the_clock_is_set_back(world: World) -> None:
    """Timeouts are measured in log time, the clock that the leader stores in entries. When that clock
    stopped, a transaction stayed open for an hour (simulator seed 600376).
    """
    leader = world.leader()
    connection = world.dial(leader)
    world.written(connection, batch(b"an hour ahead"))
    replica, loop = world.replica(leader), world.loop
    loop.adjust_clock(broker_name(leader), jump_ms=-4_000)
    times = []
    for _ in range(6):
        times.append(replica.leader_time_ms())
        loop.run_for(1.0)
    assert times[0] >= replica.node.last_leader_time_ms
    assert [later - earlier for earlier, later in pairwise(times)] == [1000] * 5
    assert replica.wall_time_ms(times[0]) == replica.host.wall_ms() - 6_000, (
        "log time should be converted with the current wall clock"
    )


@pytest.mark.parametrize("compression", [Compression.NONE, Compression.LZ4])
def test_records_get_their_append_time_if_the_topic_is_configured_so(compression: Compression) -> None:
    with World(topic_config={"message.timestamp.type": "LogAppendTime"}) as world:
        connection = world.dial(world.leader())
        times = []
        for sequence in (0, 2, 0):
            fields = {"producer_id": 5, "producer_epoch": 0, "base_sequence": sequence}
            encoded = encode_batch([b"a" * 99, b"b" * 99], None, 1_000, compression=compression, **fields)
            response, _ = world.answer(world.produce(connection, encoded))
            times.append(response.batches[0].timestamp_ms)
            later = world.loop.time() + 0.1
            world.until(lambda later=later: world.loop.time() >= later)  # type: ignore[misc]
        assert times[0] == times[2] < times[1], "the duplicate should get the timestamp of the original batch"
        _, payload = world.call(connection, world.fetch_request())
        batches = [
            payload[at + FRAME_HEADER_BYTES : at + frame.length]
            for frame, at in iter_frames(payload)
            if frame.kind == FrameKind.BATCH
        ]
        assert [each.timestamp_ms for found in batches for each in decode_batch(found, TOPIC, 0)] == [
            *([times[0]] * 2),
            *([times[1]] * 2),
        ]
        queries = [OffsetQuery(world.topic_id, 0, at) for at in (times[0], times[0] + 1, times[1] + 1)]
        response, _ = world.call(connection, ListOffsetsRequest(queries))
        assert [answer.offset for answer in response.answers] == [0, 2, 4]
