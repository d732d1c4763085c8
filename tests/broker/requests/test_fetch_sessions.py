"""In a fetch session, the broker remembers a consumer's partitions and responds only with those that have
changed.
"""

import asyncio
from collections.abc import Iterator, Sequence
from typing import Any

import pytest

from raftlog.broker.partitions.partition_replica import PartitionReplica
from raftlog.broker.requests import fetch_sessions
from raftlog.broker.requests.fetch import PartitionBudget
from raftlog.net.connection import RpcConnection
from raftlog.net.rpc_cluster import OFFSET_END, DeleteRecordsRequest
from raftlog.net.rpc_metadata import DeleteTopicRequest
from raftlog.net.rpc_records import (
    READ_COMMITTED,
    READ_UNCOMMITTED,
    FetchPartition,
    FetchRequest,
    FetchResponse,
)
from raftlog.state.partition import SetLogStart
from raftlog.util.wire_errors import from_wire
from tests.broker.broker_kit import World, batch, values_of

PARTITIONS = 4


@pytest.fixture
def world() -> Iterator[World]:
    with World(brokers=1, partitions=PARTITIONS) as made:
        yield made


class Reader:
    """A consumer with one fetch session."""

    def __init__(self, world: World, broker: int = 0, session: int = 1) -> None:
        self.world = world
        self.connection: RpcConnection = world.dial(broker)
        self.session = session
        self.next = 0

    def ask(
        self,
        *places: tuple[int, int],
        wait_ms: int = 20_000,
        forget: Sequence[int] | None = (),
        bytes_max: int = 1 << 20,
    ) -> asyncio.Future[tuple[FetchResponse, memoryview]]:
        """Send a fetch request for the given (partition, offset) pairs, without waiting for the response."""
        rows = [FetchPartition(self.world.topic_id, *place) for place in places]
        first, self.next = self.next, self.next + len(rows)
        forgotten = None if forget is None else list(forget)
        request = FetchRequest(wait_ms, bytes_max, rows, READ_COMMITTED, self.session, first, forgotten)
        return self.world.ask(self.connection, request)


def waiting(world: World) -> list[int]:
    """Return the number of waiting consumers of each partition."""
    return [world.replica(0, partition).readers_waiting for partition in range(PARTITIONS)]


def remembered(world: World) -> int:
    """Return the number of partitions that count towards the broker's limit for all fetch sessions."""
    handler: Any = world.broker(0).server.handler
    budget: PartitionBudget = handler._fetches._budget
    return budget.taken


def test_idle_partitions_are_requested_once_and_omitted_from_responses(world: World) -> None:
    reader, writer = Reader(world), world.dial(0)
    response, payload = world.answer(reader.ask((0, 0), (1, 0), (2, 0), (3, 0), wait_ms=100))
    assert (response.partitions, response.numbers, len(payload)) == ([], [], 0)
    assert waiting(world) == [1] * PARTITIONS, "the partitions should stay registered between polls"
    world.written(writer, batch(b"between"), 2)
    response, payload = world.answer(reader.ask())
    assert response.numbers == [2]
    assert values_of(payload) == [b"between"]
    assert waiting(world) == [1, 1, 0, 1], "a partition that was in a response should no longer be registered"
    poll = reader.ask()
    world.written(writer, batch(b"not asked for"), 2)
    world.written(writer, batch(b"news"), 1)
    response, payload = world.answer(poll)
    assert response.numbers == [1]
    assert values_of(payload) == [b"news"]
    response, payload = world.answer(reader.ask((2, 1), (1, 1), wait_ms=100))
    assert response.numbers == [4]
    assert values_of(payload) == [b"not asked for"]


def test_a_new_request_completes_the_previous_long_poll(world: World) -> None:
    reader = Reader(world)
    world.written(world.dial(0), batch(b"there"), 1)
    first = reader.ask((0, 0))
    world.loop.run_for(0.5)
    assert not first.done()
    second = reader.ask((1, 0))
    response, payload = world.answer(first)
    assert response.numbers == [1], (
        "the waiting fetch should return the records of the partition that the second request added"
    )
    assert values_of(payload) == [b"there"]
    world.written(world.dial(0), batch(b"later"), 0)
    assert world.answer(second)[0].numbers == [0]


def test_forgotten_partitions_are_omitted_from_responses(world: World) -> None:
    reader = Reader(world)
    world.answer(reader.ask((0, 0), (1, 0), wait_ms=10))
    poll = reader.ask(forget=[0], wait_ms=500)
    world.written(world.dial(0), batch(b"a"), 0)
    assert world.answer(poll)[0].numbers == []
    assert waiting(world)[0] == 0
    world.answer(reader.ask(forget=None, wait_ms=10))
    assert waiting(world) == [0] * PARTITIONS
    assert remembered(world) == 0


def test_a_full_response_leaves_the_remaining_partitions_for_the_next_one(world: World) -> None:
    reader, writer = Reader(world), world.dial(0)
    for partition in range(PARTITIONS):
        world.written(writer, batch(b"x" * 1_000), partition)
    numbers = []
    poll = reader.ask(*((partition, 0) for partition in range(PARTITIONS)), bytes_max=1)
    for _ in range(PARTITIONS):
        response, payload = world.answer(poll)
        assert len(values_of(payload)) == 1
        numbers += response.numbers or []
        poll = reader.ask(bytes_max=1, wait_ms=10)
    assert numbers == [0, 1, 2, 3]


def test_a_session_ends_with_its_connection(world: World) -> None:
    reader, other = Reader(world), Reader(world)
    for each in (reader, other):
        world.answer(each.ask((0, 0), wait_ms=10))
    assert waiting(world)[0] == 2
    poll = reader.ask()
    reader.connection.close()
    world.until(lambda: poll.done() and waiting(world)[0] == 1)
    assert poll.exception() is not None
    other.connection.close()
    world.until(lambda: remembered(world) == 0)


def test_two_consumers_share_a_connection(world: World) -> None:
    one, two = Reader(world), Reader(world, session=2)
    two.connection = one.connection
    polls = [one.ask((0, 0)), two.ask((0, 0), (1, 0))]
    world.written(world.dial(0), batch(b"for one"), 1)
    assert world.answer(polls[1])[0].numbers == [1]
    assert not polls[0].done()
    world.written(world.dial(0), batch(b"for both"), 0)
    assert world.answer(polls[0])[0].numbers == [0]
    assert world.answer(two.ask())[0].numbers == [0]


def test_partitions_beyond_the_session_limit_are_answered_immediately(
    world: World, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(fetch_sessions, "CONNECTION_MAX", 2)
    reader = Reader(world)
    began = world.loop.time()
    response, _ = world.answer(reader.ask(*((partition, 0) for partition in range(PARTITIONS))))
    assert world.loop.time() - began < 0.1
    assert response.numbers == [2, 3]
    assert [row.error for row in response.partitions] == [None, None]
    assert waiting(world) == [1, 1, 0, 0]
    world.written(world.dial(0), batch(b"a"), 3)
    response, payload = world.answer(reader.ask((3, 0), (2, 0)))
    assert response.numbers == [4, 5]
    assert values_of(payload) == [b"a"], "partitions beyond the limit should still be readable"
    assert caplog.text.count("more partitions than fetch sessions can remember") == 1


@pytest.mark.slow
def test_lost_leadership_is_reported_once() -> None:
    with World(brokers=3) as world:
        leader = world.leader()
        reader = Reader(world, leader)
        world.answer(reader.ask((0, 0), wait_ms=10))
        world.isolate(leader)
        world.until(lambda: not world.replica(leader).node.serving)
        response, _ = world.answer(reader.ask())
        assert response.numbers == [0]
        (row,) = response.partitions
        assert row.error is not None
        assert row.error.name == "NotLeader"
        assert world.answer(reader.ask(wait_ms=10))[0].numbers == []


def test_a_deleted_topic_is_reported(world: World) -> None:
    reader = Reader(world)
    world.answer(reader.ask((0, 0), (1, 0), wait_ms=10))
    world.call(world.dial(0), DeleteTopicRequest("orders"))
    errors = []
    while len(errors) < 2:
        response, _ = world.answer(reader.ask(wait_ms=1_000))
        errors += [row.error for row in response.partitions]
    names = [type(from_wire(error.name, error.message, error.details)).__name__ for error in errors if error]
    assert names == ["UnknownReplica"] * 2


def test_a_request_without_a_session_leaves_nothing_behind(world: World) -> None:
    connection = world.dial(0)
    wanted = [FetchPartition(world.topic_id, partition, 0) for partition in range(PARTITIONS)]
    response, _ = world.call(connection, FetchRequest(10, 1 << 20, wanted))
    assert response.numbers is None
    assert len(response.partitions) == PARTITIONS
    assert waiting(world) == [0] * PARTITIONS
    assert remembered(world) == 0


@pytest.mark.slow
def test_lost_leadership_is_reported_even_if_the_leader_never_served(monkeypatch: pytest.MonkeyPatch) -> None:
    """A consumer can already wait on a newly elected leader that has not begun to serve. If that leader is
    deposed, the consumer must still be notified.
    """
    with World(brokers=3) as world:
        leader = world.leader()
        replica = world.replica(leader)
        replica.staged = None
        monkeypatch.setattr(PartitionReplica, "_begin_serving", lambda self: None)
        reader = Reader(world, leader)
        world.answer(reader.ask((0, 0), wait_ms=10))
        assert replica.readers_waiting == 1
        world.isolate(leader)
        world.until(lambda: not replica.node.serving)
        assert world.answer(reader.ask())[0].numbers == [0]


def test_a_log_start_that_passes_an_open_transaction_is_reported() -> None:
    """Retention removes the records that a ``read_committed`` consumer is waiting for."""
    with World(brokers=1, topic_config={"retention_ms": 1_000}) as world:
        reader, writer = Reader(world), world.dial(0)
        world.written(writer, batch(b"a", b"b", producer=7, sequence=0, transactional=True))
        poll = reader.ask((0, 0))
        world.loop.run_for(3.0)
        assert not poll.done()
        replica = world.replica(0)
        replica._propose_command(replica.check_serving(), SetLogStart(2))
        response, _ = world.answer(poll)
        (row,) = response.partitions
        assert row.error is not None
        assert row.error.name == "OffsetOutOfRange"


def test_deleted_records_are_reported_to_read_committed_consumers(world: World) -> None:
    """Two consumers wait on one partition. Only the ``read_committed`` one is positioned at the deleted
    record, so only it gets an error.
    """
    writer = world.dial(0)
    world.written(writer, batch(b"open", producer=7, sequence=0, transactional=True))

    def poll(isolation: int, offset: int) -> asyncio.Future[tuple[FetchResponse, memoryview]]:
        rows = [FetchPartition(world.topic_id, 0, offset)]
        return world.ask(world.dial(0), FetchRequest(20_000, 1 << 20, rows, isolation))

    of_committed, of_all = poll(READ_COMMITTED, 0), poll(READ_UNCOMMITTED, 1)
    world.until(lambda: waiting(world)[0] == 2)
    # Tell the simulator's invariant checks to allow the deletion.
    world.cluster.invariants.groups[world.topic_id, 0].starts.append(1 << 62)
    world.call(writer, DeleteRecordsRequest(world.topic_id, 0, OFFSET_END))
    world.until(of_committed.done, 1.0)
    error = of_committed.result()[0].partitions[0].error
    assert error is not None
    assert error.name == "OffsetOutOfRange"
    assert not of_all.done()
