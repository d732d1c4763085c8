"""Tests share groups (KIP-932) one request at a time, against the responses that Apache Kafka 4.2 gives."""

import itertools
from collections import Counter
from collections.abc import Iterator
from typing import Any
from uuid import UUID

import pytest

from raftlog.broker.queues.deliveries import Deliveries
from raftlog.config import BrokerConfig
from raftlog.errors import ConfigError, DamagedData
from raftlog.kafka import share_fetch
from raftlog.kafka.group_settings import check_setting
from simulator.environment.sim_cluster import broker_name
from tests.broker.broker_kit import World, batch
from tests.broker.queues.queue_kit import Worker, describe, put
from tests.kafka.share_kit import ACCEPT, GAP, REJECT, RELEASE, RENEW, Member, read, set_group
from tests.queues.queue_world import QueueWorld


@pytest.fixture
def world() -> Iterator[World]:
    with World(3, config=BrokerConfig(kafka_port=9092)) as world:
        set_group(world, share_auto_offset_reset="earliest")
        yield world


@pytest.mark.slow
def test_members_get_whole_batches_unless_they_limit_the_records(world: World) -> None:
    put(world, world.leader(), 24, size=4)
    ann, bob = Member(world), Member(world)
    assert ann.fetch(records=2).acquired == [(0, 3, 1)]
    assert bob.fetch(records=3, share_acquire_mode=1).acquired == [(4, 6, 1)]
    assert ann.fetch(records=5).acquired == [(7, 11, 1)]
    assert ann.fetch(records=0).acquired == []


def test_a_request_waits_for_records_of_its_partitions(world: World) -> None:
    ann = Member(world)
    began = world.loop.time()
    assert ann.fetch(wait_ms=800).acquired == []
    assert 0.8 <= world.loop.time() - began < 0.9
    asked = ann.begin_fetch(wait_ms=5_000)
    put(world, world.leader(), 1)
    assert ann.answer(asked, 1.0).responses
    assert ann.fetch(min_bytes=100, wait_ms=700).acquired == []
    asked = ann.begin_fetch(min_bytes=100, wait_ms=5_000)
    put(world, world.leader(), 1)
    world.loop.run_for(0.5)
    assert not asked.done(), "the fetch should keep waiting, because one record is less than min_bytes"
    put(world, world.leader(), 1)
    assert ann.answer(asked, 1.0).responses[0].partitions[0].acquired_records[0].last_offset == 2


def test_response_does_not_exceed_the_requested_bytes(world: World) -> None:
    connection = world.dial(world.leader())
    for _ in range(3):
        world.written(connection, batch(b"x" * 1_000))
    ann = Member(world)
    assert ann.fetch(max_bytes=100).acquired == [(0, 0, 1)], "only the first batch may exceed max_bytes"
    assert ann.fetch(max_bytes=2_000).acquired == [(1, 1, 1)]


def test_acknowledgements_are_applied_atomically(world: World) -> None:
    put(world, world.leader(), 12, size=4)
    ann = Member(world)
    assert ann.fetch().acquired == [(0, 11, 1)]
    assert ann.acknowledge({(0, 1): [ACCEPT]}) == "none"
    assert ann.acknowledge({(0, 1): [ACCEPT]}) == "none", (
        "acknowledging offsets below the group's start again should succeed"
    )
    assert ann.acknowledge({(2, 4): [ACCEPT, RELEASE, REJECT]}) == "none"
    assert ann.acknowledge({(4, 5): [ACCEPT]}) == "invalid_record_state"
    for wrong in (
        {(5, 5): [ACCEPT], (3, 3): [ACCEPT]},
        {(6, 5): [ACCEPT]},
        {(5, 7): [ACCEPT, ACCEPT]},
        {(5, 5): [9]},
        {(5, 5): []},
        {(5, 5): [RENEW]},
        {(5, 100): [ACCEPT]},
        {(50, 2**61): [RELEASE]},
    ):
        assert ann.acknowledge(wrong) == "invalid_request", wrong
    assert ann.acknowledge({(5, 5): [RENEW]}, renew=True) == "none"
    assert ann.fetch({(5, 6): [GAP]}) == ([(3, 3, 2)], "none", "none"), (
        "a released record should be redelivered at once"
    )
    assert ann.fetch({(5, 6): [ACCEPT]}, wait_ms=0) == ([], "none", "invalid_record_state")
    bob = Member(world)
    assert bob.fetch(wait_ms=0).acquired == []
    assert bob.acknowledge({(7, 7): [ACCEPT]}) == "invalid_record_state", (
        "bob should not be able to acknowledge a record that ann has acquired"
    )
    assert ann.acknowledge({(3, 3): [ACCEPT], (7, 11): [ACCEPT]}, epoch=-1) == "none"
    assert describe(world, world.leader())[0].start == 12


def test_lock_renewals_return_no_records(world: World) -> None:
    put(world, world.leader(), 2)
    ann = Member(world)
    assert ann.fetch(records=1).acquired == [(0, 0, 1)]
    none = {"min_bytes": 0, "max_bytes": 0, "records": 0, "wait_ms": 0}
    assert ann.fetch({(0, 0): [RENEW]}, is_renew_ack=True, epoch=1).code == "invalid_request"
    assert ann.fetch({(0, 0): [RENEW]}, is_renew_ack=True, epoch=1, **none) == ([], "none", "none")


def test_share_session_epochs_are_validated(world: World) -> None:
    put(world, world.leader(), 1)
    ann = Member(world)
    assert ann.fetch(epoch=1).code == ann.fetch(epoch=-1).code == "share_session_not_found"
    assert ann.fetch({(0, 0): [ACCEPT]}, epoch=0).code == "invalid_request"
    assert ann.fetch(epoch=0).acquired == [(0, 0, 1)]
    assert ann.fetch(epoch=5).code == "invalid_share_session_epoch"
    assert ann.acknowledge({}, epoch=0) == "invalid_share_session_epoch"
    assert ann.fetch(epoch=0, wait_ms=0) == ([], "none", "none"), (
        "the member should be able to start a new session"
    )
    assert ann.acknowledge({(0, 0): [ACCEPT]}, epoch=1) == "none", (
        "the member should keep its acquired record in the new session"
    )
    assert ann.acknowledge({}, epoch=-1) == "none"
    assert ann.acknowledge({}, epoch=-1) == "share_session_not_found"
    assert Member(world, member_id="x" * 37).fetch().code == "invalid_request"


def test_a_request_of_a_replaced_session_gets_no_records(world: World) -> None:
    """A client that has reconnected never reads the response on its old connection."""
    ann = Member(world)
    before = ann.begin_fetch(wait_ms=10_000)
    world.loop.run_for(0.1)
    again = Member(world, member_id=ann.member_id)
    asked = again.begin_fetch(wait_ms=5_000)
    world.loop.run_for(0.1)
    put(world, world.leader(), 1)
    assert read(again.answer(asked)).acquired == [(0, 0, 1)]
    assert again.acknowledge({(0, 0): [ACCEPT]}, epoch=-1) == "none"
    assert read(ann.answer(before)).acquired == []
    assert not describe(world, world.leader())[0].workers, (
        "no worker should remain after the session is closed"
    )


@pytest.mark.slow
def test_idle_members_cost_little(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    looked, look = Counter[str](), share_fetch._Acquisition._scan

    async def counted(self: share_fetch._Acquisition, *, must_respond: bool) -> Any:
        looked[self._share.member_id] += 1
        return await look(self, must_respond=must_respond)

    monkeypatch.setattr(share_fetch._Acquisition, "_scan", counted)
    members = [Member(world) for _ in range(10)]
    asked = [each.begin_fetch(wait_ms=10_000) for each in members]
    world.loop.run_for(0.5)
    looked.clear()
    put(world, world.leader(), 1)
    world.until(lambda: any(each.done() for each in asked), 1.0)
    world.loop.run_for(0.5)
    assert looked.total() == 1, "only one of the waiting members should scan the partition"
    put(world, world.leader(), 9)
    world.until(lambda: all(each.done() for each in asked), 1.0)


def test_unreadable_record_causes_no_busy_loop(monkeypatch: pytest.MonkeyPatch) -> None:
    with World(1, partitions=2, config=BrokerConfig(kafka_port=9092)) as world:
        set_group(world, share_auto_offset_reset="earliest")
        put(world, world.leader(), 1)
        tried = itertools.count(1)

        async def fail(*_: object, **__: object) -> None:
            assert next(tried) < 20, "the broker keeps retrying the read without backoff"
            raise DamagedData("the disk is broken")

        monkeypatch.setattr(Deliveries, "_read_tasks", fail)
        partitions = [{"partition_index": each, "acknowledgement_batches": []} for each in (0, 1)]
        topics = [{"topic_id": UUID(bytes=world.topic_id), "partitions": partitions}]
        assert Member(world).fetch(topics=topics, wait_ms=1_000).code == "replica_not_available"


def test_record_is_delivered_at_most_five_times(world: World) -> None:
    put(world, world.leader(), 2, size=2)
    ann = Member(world)
    for delivery in range(1, 5):
        assert ann.fetch(wait_ms=50).acquired == [(0, 1, delivery)]
        assert ann.acknowledge({(0, 1): [RELEASE]}) == "none"
    assert ann.fetch(wait_ms=50).acquired == [(0, 0, 5)], (
        "on its last delivery attempt, a record should be delivered alone"
    )
    assert ann.fetch({(0, 0): [RELEASE]}, wait_ms=50).acquired == [(1, 1, 5)]
    assert ann.fetch({(1, 1): [RELEASE]}, wait_ms=50).acquired == []
    assert describe(world, world.leader())[0].start == 2


@pytest.mark.slow
def test_records_of_a_killed_member_go_to_others_at_once(world: World) -> None:
    put(world, world.leader(), 3, size=3)
    ann, bob, cid = Member(world), Member(world), Member(world)
    assert ann.fetch().acquired == [(0, 2, 1)]
    asked = bob.begin_fetch(wait_ms=10_000)
    world.loop.run_for(0.2)
    ann.kill()
    acquired = bob.answer(asked, 1.0).responses[0].partitions[0].acquired_records
    assert [(each.first_offset, each.last_offset, each.delivery_count) for each in acquired] == [(0, 2, 2)]
    assert cid.fetch(wait_ms=10_000).acquired == [], "the records should have gone to bob only"


@pytest.mark.slow
def test_lock_duration_follows_the_group_setting(world: World) -> None:
    set_group(world, share_record_lock_duration_ms="15000")
    put(world, world.leader(), 2)
    ann, bob = Member(world), Member(world)
    assert ann.fetch().acquired == [(0, 1, 1)]
    world.loop.run_for(10)
    assert ann.acknowledge({(0, 0): [RENEW]}, renew=True) == "none"
    world.loop.run_for(6)
    assert bob.fetch(wait_ms=0).acquired == [(1, 1, 2)]
    assert ann.acknowledge({(1, 1): [ACCEPT]}) == "invalid_record_state"
    assert bob.acknowledge({(1, 1): [ACCEPT]}) == "none"
    world.loop.run_for(10)
    assert bob.fetch(wait_ms=0).acquired == [(0, 0, 2)]


@pytest.mark.slow
def test_start_offset_follows_the_group_setting(world: World) -> None:
    put(world, world.leader(), 2)
    set_group(world, share_auto_offset_reset="latest")
    ann = Member(world)
    assert ann.fetch(wait_ms=100).acquired == []
    put(world, world.leader(), 1)
    assert ann.fetch().acquired == [(2, 2, 1)]
    row, _ = describe(world, world.leader())
    assert (row.start, row.keeps) == (2, False), "a share group should not hold back retention"


@pytest.mark.slow
def test_native_workers_and_members_share_a_queue(world: World) -> None:
    put(world, world.leader(), 6)
    ann, native = Member(world), Worker(world, world.leader(), "native")
    assert native.take(2).taken == [0, 1]
    assert ann.fetch(records=2).acquired == [(2, 3, 1)]
    assert native.take(10).taken == [4, 5]
    assert native.settle(0, 1, 4, returned=[(5, 1, 0)]) == []
    assert ann.fetch({(2, 3): [ACCEPT, RELEASE]}).acquired == [(3, 3, 2)]
    assert native.settle(3) == [3], (
        "the native worker should not be able to settle a record that ann has acquired"
    )
    assert ann.fetch({(3, 3): [ACCEPT]}).acquired == [(5, 5, 2)]
    assert ann.acknowledge({(5, 5): [RELEASE]}) == "none"
    again = native.take(10)
    assert (again.taken, again.failed) == ([5], {5: 2})
    assert native.settle(5) == []
    assert describe(world, world.leader())[0].start == 6


def join(world: World, count: int) -> list[Member]:
    """Return ``count`` members that have each opened a share session with the leader."""
    members = [Member(world) for _ in range(count)]
    for member in members:
        assert member.fetch(wait_ms=0).acquired == []
    return members


@pytest.mark.slow
def test_member_holds_at_most_its_fair_share_however_often_it_fetches(world: World) -> None:
    ann, bob = join(world, 2)
    native = Worker(world, world.leader(), "native")
    assert native.take(wait_ms=0).taken == []
    put(world, world.leader(), 30, size=30)
    assert ann.fetch().acquired == [(0, 9, 1)]
    assert ann.fetch(wait_ms=50).acquired == []
    assert bob.fetch(records=1).acquired == [(10, 19, 1)], (
        "bob should get only his fair share of 10 records, although the batch has more"
    )
    assert native.take(2).taken == [20, 21]
    assert ann.fetch({(0, 9): [ACCEPT]}).acquired == [(22, 28, 1)], (
        "the fair share should be computed from the 20 remaining records"
    )


@pytest.mark.slow
def test_batches_are_not_split_while_there_are_enough_for_all_members(world: World) -> None:
    ann, bob = join(world, 2)
    put(world, world.leader(), 400, size=40)
    assert ann.fetch(records=50).acquired == [(0, 79, 1)]
    assert bob.fetch(records=1).acquired == [(80, 119, 1)]


def test_delayed_tasks_count_towards_a_fair_share_only_when_due() -> None:
    with QueueWorld(1, config=BrokerConfig(kafka_port=9092)) as world:
        ann, bob = join(world, 2)
        put(world, 0, 4, size=4)
        world.put(*[b"later"] * 4, delay=10.0)
        assert ann.fetch().acquired == [(0, 1, 1)]
        assert bob.fetch().acquired == [(2, 3, 1)]
        assert ann.fetch({(0, 1): [ACCEPT]}, wait_ms=5_000).acquired == []
        assert ann.fetch(wait_ms=10_000).acquired[0][0] == 4


@pytest.mark.slow
def test_fair_share_is_computed_across_all_partitions() -> None:
    with World(1, partitions=4, config=BrokerConfig(kafka_port=9092)) as world:
        partitions = [{"partition_index": each, "acknowledgement_batches": []} for each in range(4)]
        topics = [{"topic_id": UUID(bytes=world.topic_id), "partitions": partitions}]
        members = [Member(world) for _ in range(2)]

        def count(member: Member) -> int:
            answer = member.answer(member.begin_fetch(topics=topics, wait_ms=100))
            return sum(len(row.acquired_records) for topic in answer.responses for row in topic.partitions)

        assert [count(each) for each in members] == [0, 0]
        for partition in range(4):
            world.written(world.dial(0), batch(b"task"), partition)
        assert [count(each) for each in members] == [2, 2]


@pytest.mark.slow
def test_members_share_the_groups_lock_limit(world: World) -> None:
    set_group(world, share_partition_max_record_locks="100")
    ann, bob = join(world, 2)
    put(world, world.leader(), 1_000, size=1_000)
    assert ann.fetch().acquired == [(0, 49, 1)]
    assert bob.fetch().acquired == [(50, 99, 1)]
    cid = Member(world)
    assert cid.fetch(wait_ms=50).acquired == []
    assert ann.acknowledge({(0, 49): [ACCEPT]}) == "none"
    assert cid.fetch().acquired == [(100, 133, 1)]


@pytest.mark.slow
def test_delivery_limit_follows_the_group_setting(world: World) -> None:
    put(world, world.leader(), 1)
    ann = Member(world)
    for delivery in range(1, 8):
        if delivery in (2, 7):
            set_group(world, share_delivery_count_limit="10" if delivery == 2 else "7")
        assert ann.fetch(wait_ms=50).acquired == [(0, 0, delivery)]
        assert ann.acknowledge({(0, 0): [RELEASE]}) == "none"
    assert ann.fetch(wait_ms=50).acquired == []
    assert describe(world, world.leader())[0].start == 1


def test_a_group_may_forbid_renewals(world: World) -> None:
    set_group(world, share_renew_acknowledge_enable="false")
    put(world, world.leader(), 2)
    ann = Member(world)
    assert ann.fetch().acquired == [(0, 1, 1)]
    assert ann.acknowledge({(0, 1): [ACCEPT, RENEW]}, renew=True) == "invalid_record_state"
    assert describe(world, world.leader())[0].start == 0, (
        "no acknowledgement of the rejected request should take effect"
    )
    assert ann.acknowledge({(0, 1): [ACCEPT]}) == "none"


@pytest.mark.parametrize(
    ("name", "allowed", "refused"),
    [
        ("share.delivery.count.limit", ["2", "10"], ["1", "11", "many"]),
        ("share.partition.max.record.locks", ["100", "4000"], ["99", "4001"]),
        ("share.renew.acknowledge.enable", ["false"], ["no"]),
    ],
)
def test_group_settings_accept_the_values_of_kafka_4_3(
    name: str, allowed: list[str], refused: list[str]
) -> None:
    for value in allowed:
        check_setting(name, value)
    for value in refused:
        with pytest.raises(ConfigError, match=name):
            check_setting(name, value)


def test_new_leader_redelivers_the_records(world: World) -> None:
    put(world, world.leader(), 2)
    old = world.leader()
    ann = Member(world)
    assert ann.fetch().acquired == [(0, 1, 1)]
    assert ann.acknowledge({(0, 0): [ACCEPT]}) == "none"
    other = next(each for each in world.cluster.brokers if each != old)
    assert Member(world, other).fetch().code == "not_leader_or_follower"
    world.loop.kill(broker_name(old))
    assert Member(world, world.leader(but=old)).fetch(wait_ms=10_000).acquired == [(1, 1, 1)]
