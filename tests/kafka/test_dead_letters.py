"""Tests for the dead letters of share groups (KIP-1191)."""

from collections.abc import Iterator

import pytest

from raftlog.config import BrokerConfig
from raftlog.errors import NotLeader
from raftlog.kafka import dead_letters
from raftlog.kafka.dead_letters import ACCEPTS_DEAD_LETTERS, DELIVERY_LIMIT_EXCEEDED, REJECTED, RETRY_MS
from raftlog.record.codec import BatchBuilder
from raftlog.record.types import Record
from simulator.environment.sim_cluster import broker_name
from tests.broker.broker_kit import TOPIC, World, batch
from tests.broker.queues.queue_kit import describe, put
from tests.kafka.kafka_kit import LETTERS, letters
from tests.kafka.share_kit import ACCEPT, GROUP, REJECT, RELEASE, Member, set_group


@pytest.fixture
def world() -> Iterator[World]:
    with World(3, config=BrokerConfig(kafka_port=9092)) as world:
        world.create(LETTERS, partitions=3, config={ACCEPTS_DEAD_LETTERS: "true"})
        set_group(world, share_auto_offset_reset="earliest", errors_deadletterqueue_topic_name=LETTERS)
        yield world


def about(offset: int, count: int, why: str) -> dict[str, bytes]:
    """Return the headers that a dead letter is expected to have."""
    said = {"topic": TOPIC, "partition": 0, "group": GROUP, "offset": offset, "delivery.count": count}
    return {f"__dlq.errors.{name}": str(value).encode() for name, value in {**said, "message": why}.items()}


@pytest.mark.slow
def test_rejected_records_are_dead_lettered_before_the_response(world: World) -> None:
    put(world, world.leader(), 4, size=4)
    ann = Member(world)
    assert ann.fetch().acquired == [(0, 3, 1)]
    assert ann.acknowledge({(0, 3): [ACCEPT, REJECT, RELEASE, REJECT]}) == "none"
    found = letters(world)
    assert [dict(each.headers) for each in found] == [about(1, 1, REJECTED), about(3, 1, REJECTED)]
    assert {(each.key, each.value) for each in found} == {(None, None)}
    bob = Member(world)
    assert bob.fetch().acquired == [(2, 2, 2)]
    assert ann.acknowledge({(2, 2): [REJECT]}) == "invalid_record_state", (
        "ann should not be able to reject a record that bob has acquired"
    )
    assert len(letters(world)) == 2


def test_invalid_acknowledgement_writes_no_dead_letters(world: World) -> None:
    put(world, world.leader(), 2)
    ann, bob = Member(world), Member(world)
    assert ann.fetch(records=1).acquired == [(0, 0, 1)]
    assert bob.fetch(records=1).acquired == [(1, 1, 1)]
    assert ann.acknowledge({(0, 1): [REJECT, ACCEPT]}) == "invalid_record_state"
    assert ann.acknowledge({(0, 0): [ACCEPT]}) == "none", (
        "the invalid request should not have rejected record 0"
    )
    assert not letters(world)


@pytest.mark.slow
def test_dead_letters_go_to_the_leader_of_their_partition(world: World) -> None:
    put(world, world.leader(), 4)
    ann, leaders = Member(world), set[bool]()
    for number in range(4):
        topic = f"dlq.{number}"
        world.create(topic, config={ACCEPTS_DEAD_LETTERS: "true"})
        set_group(world, errors_deadletterqueue_topic_name=topic)
        assert ann.fetch(records=1).acquired == [(number, number, 1)]
        assert ann.acknowledge({(number, number): [REJECT]}) == "none"
        assert len(letters(world, topic)) == 1
        broker = world.broker(world.leader())
        found = broker.leaders.find(broker.image.topics[topic].topic_id, 0)
        leaders.add(found is not None and found[1] == broker.broker_id)
    assert leaders == {True, False}


@pytest.mark.quick_cases("False")
@pytest.mark.parametrize("is_killed", [False, True])
def test_record_is_dead_lettered_after_its_last_delivery_attempt(world: World, is_killed: bool) -> None:
    set_group(world, errors_deadletterqueue_copy_record_enable="true")
    builder = BatchBuilder(1_000)
    builder.append(1_000, b"key", b"value", [("mine", b"1")])
    world.written(world.dial(world.leader()), builder.build())
    for delivery in range(1, 6):
        ann = Member(world)
        assert ann.fetch(wait_ms=2_000).acquired == [(0, 0, delivery)]
        if is_killed:
            ann.kill()
            world.loop.run_for(0.1)
        else:
            assert ann.acknowledge({(0, 0): [RELEASE]}) == "none"
    assert Member(world).fetch(wait_ms=1_000).acquired == []
    (letter,) = letters(world)
    assert (letter.key, letter.value) == (b"key", b"value")
    assert dict(letter.headers) == {"mine": b"1", **about(0, 5, DELIVERY_LIMIT_EXCEEDED)}
    assert describe(world, world.leader())[0].start == 1


@pytest.mark.slow
def test_new_leader_writes_the_missing_dead_letters(world: World) -> None:
    put(world, world.leader(), 2)
    ann, old = Member(world), world.leader()
    for delivery in range(1, 6):
        assert ann.fetch(records=1, wait_ms=100).acquired == [(0, 0, delivery)]
        assert ann.acknowledge({(0, 0): [RELEASE]}) == "none"
    world.loop.kill(broker_name(old))
    bob = Member(world, world.leader(but=old))
    assert bob.fetch(wait_ms=10_000).acquired == [(1, 1, 1)]
    assert bob.fetch({(1, 1): [ACCEPT]}, wait_ms=5_000).acquired == []
    assert [dict(each.headers) for each in letters(world)] == [about(0, 5, DELIVERY_LIMIT_EXCEEDED)]
    assert describe(world, world.leader(but=old))[0].start == 2


def test_dead_letters_wait_until_their_topic_exists(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    put(world, world.leader(), 1)
    ann = Member(world)
    for delivery in range(1, 6):
        assert ann.fetch(wait_ms=100).acquired == [(0, 0, delivery)]
        assert ann.acknowledge({(0, 0): [RELEASE]}) == "none"
    topic_id = world.broker(world.leader()).image.topics[LETTERS].topic_id

    def refuse(*_: object) -> None:
        raise NotLeader("it is being elected", leader=None, term=1)

    with monkeypatch.context() as patched:
        for broker in world.cluster.brokers.values():
            patched.setattr(broker.replicas.partition(topic_id, 0), "produce", refuse)
        assert ann.fetch(wait_ms=RETRY_MS - 1_000).acquired == []
        assert not letters(world)
        assert describe(world, world.leader())[0].start == 0
    assert ann.fetch(wait_ms=RETRY_MS).acquired == []
    assert len(letters(world)) == 1
    assert describe(world, world.leader())[0].start == 1


def test_dead_letter_omits_a_value_that_is_too_large_for_the_topic(world: World) -> None:
    world.create("dlq.small", config={ACCEPTS_DEAD_LETTERS: "true", "max_message_bytes": 4_000})
    set_group(
        world,
        errors_deadletterqueue_topic_name="dlq.small",
        errors_deadletterqueue_copy_record_enable="true",
    )
    world.written(world.dial(world.leader()), batch(b"x" * 1_900, b"y" * 4_000, b"z" * 1_900))
    ann = Member(world)
    assert ann.fetch().acquired == [(0, 2, 1)]
    assert ann.acknowledge({(0, 2): [REJECT]}) == "none"
    assert [each.value and len(each.value) for each in letters(world, "dlq.small")] == [1_900, None, 1_900]


@pytest.mark.slow
def test_writing_many_dead_letters_uses_bounded_memory(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(dead_letters, "_READ_BYTES", 1_000)
    set_group(world, errors_deadletterqueue_copy_record_enable="true")
    connection = world.dial(world.leader())
    for number in range(20):
        world.written(connection, batch(b"%d" % number * 500, b"-"))
    ann = Member(world)
    assert ann.fetch().acquired == [(0, 39, 1)]
    most, find = 0, dead_letters._RecordReader.find

    async def counted(self: dead_letters._RecordReader, offset: int) -> Record | None:
        nonlocal most
        found = await find(self, offset)
        most = max(most, len(self._found))
        return found

    monkeypatch.setattr(dead_letters._RecordReader, "find", counted)
    assert ann.acknowledge({(0, 39): [REJECT]}) == "none"
    assert [each.value for each in letters(world)][::2] == [b"%d" % each * 500 for each in range(20)]
    assert most < 10


@pytest.mark.quick_cases("dlq.closed")
@pytest.mark.parametrize("topic", ["dlq.missing", "dlq.closed"])
def test_topic_that_has_not_opted_in_gets_no_dead_letters(
    world: World, topic: str, caplog: pytest.LogCaptureFixture
) -> None:
    world.create("dlq.closed")
    set_group(world, errors_deadletterqueue_topic_name=topic)
    put(world, world.leader(), 1)
    ann = Member(world)
    assert ann.fetch().acquired == [(0, 0, 1)]
    assert ann.acknowledge({(0, 0): [REJECT]}) == "none"
    assert f"topic {topic!r}" in caplog.text
    assert describe(world, world.leader())[0].start == 1
    assert topic == "dlq.missing" or not letters(world, topic)
