"""A user who may only read a topic and use its own groups cannot harm other users, whatever its requests
contain.
"""

import asyncio
from collections.abc import Iterator

import pytest
from msgspec.structs import replace

from raftlog import aio
from raftlog.broker.queues import deliveries, settler, task_queues
from raftlog.broker.requests import fetch, queue_admin_requests, queue_permissions
from raftlog.client.admin.health.topics import unprotected_queues
from raftlog.config import BrokerConfig, QueueConfig
from raftlog.errors import ConfigError, InvalidTransaction, PermissionDenied, ProducerFenced, UnknownReplica
from raftlog.model.queue_settings import StoredSettings
from raftlog.model.runs import Runs
from raftlog.net import rpc_groups, rpc_metadata, rpc_records
from raftlog.net import rpc_transactions as txn
from raftlog.net.rpc_queues import (
    MOVE,
    OPEN,
    AlterQueueRequest,
    HeldTasks,
    SettledTasks,
    SettleTasksRequest,
    TakeTasksRequest,
)
from raftlog.net.rpc_security import AlterUserRequest
from raftlog.security.acls import Operation, Pattern, Resource
from raftlog.security.users import Verifier
from simulator.environment.sim_cluster import broker_name
from tests.broker.broker_kit import TOPIC, World, batch
from tests.broker.queues.queue_kit import put
from tests.broker.users_kit import acl, dial_as, outcome, set_acls
from tests.client.admin.health_kit import found_by

GROUP = "ann-1"
READER = (
    acl(Operation.READ, Resource.TOPIC, TOPIC),
    replace(acl(Operation.READ, Resource.GROUP, "ann-"), pattern=Pattern.PREFIXED),
)
OWN_IDS = replace(acl(Operation.WRITE, Resource.TRANSACTIONAL_ID, "ann-"), pattern=Pattern.PREFIXED)


class Readers(World):
    """A broker with two connections: ``ann``, who may only read, and ``root``, who may do everything."""

    def __init__(self) -> None:
        super().__init__(1, config=BrokerConfig(internal_partitions=1))
        set_acls(self.cluster, *READER)
        self.ann = dial_as(self)
        self.root = self.dial(0)
        self.call(self.root, rpc_metadata.MetadataRequest(["__groups", "__transactions"]))
        self.until(lambda: all(each.node.serving for each in self.broker(0).replicas))
        topics = self.broker(0).image.topics
        self.groups, self.transactions = topics["__groups"].topic_id, topics["__transactions"].topic_id

    def refusal(self, request):
        """Send a request as Ann, and return the class of the error, or None if it succeeds."""
        _, errors = outcome(self, self.ann, request)
        return type(errors[0]) if errors else None

    def begin(self, name, *, groups=(GROUP,), partitions=(0,)):
        """Open a transaction, and return its (producer id, epoch)."""
        opened, _ = self.call(self.root, txn.InitTransactionsRequest(self.transactions, 0, name, 60_000))
        identity = opened.producer_id, opened.epoch
        places = [(self.topic_id, each) for each in partitions]
        self.call(self.root, txn.EnlistRequest(self.transactions, 0, name, *identity, places, list(groups)))
        return identity

    def open(self, group=GROUP, action=OPEN):
        return AlterQueueRequest(self.topic_id, 0, group, action)

    def take(self, worker="w", room=0, group=GROUP, bytes_max=1, wait_ms=0, **options):
        return TakeTasksRequest(self.topic_id, group, worker, room, bytes_max, wait_ms, **options)

    def queue(self, group=GROUP):
        return self.replica(0).machine.queues.by_group[group]


@pytest.fixture
def world() -> Iterator[Readers]:
    with Readers() as made:
        yield made


# -- producers -----------------------------------------------------------------------------------------------


def tasks_of(world, producer):
    return SettleTasksRequest(world.topic_id, GROUP, "w", [SettledTasks(0, (0, 1))], producer)


def offsets_of(world, producer):
    offsets = [rpc_groups.GroupOffset(world.topic_id, 0, 1)]
    return rpc_groups.StageOffsetsRequest(world.groups, 0, GROUP, "", -1, *producer, offsets)


@pytest.fixture(params=[tasks_of, offsets_of])
def staged(request, world):
    """Provide a function that builds a transactional request for a given producer identity."""
    put(world, 0, 1)
    world.call(world.ann, world.open())
    return lambda producer: request.param(world, producer)


def known_producers(world):
    groups = world.broker(0).replicas.find(world.groups, 0).machine
    return {*world.replica(0).machine.producers, *groups.pending}


@pytest.mark.quick_cases("tasks_of-ids of its own")
@pytest.mark.parametrize("rights", [(), (OWN_IDS,)], ids=["no ids", "ids of its own"])
def test_user_cannot_claim_the_producer_id_of_another_user(world, staged, rights):
    set_acls(world.cluster, *READER, *rights)
    producer_id, epoch = world.begin("shop")
    for named in ((producer_id, epoch), (producer_id, 30_000), (producer_id + 1, 30_000)):
        (error,) = outcome(world, world.ann, staged(named))[1] or [None]
        assert isinstance(error, PermissionDenied)
        assert "shop" not in str(error)
        assert world.refusal(replace(staged(named), transactional_id="shop")) is PermissionDenied
    assert not known_producers(world)


@pytest.mark.slow
def test_own_transactional_id_authorizes_only_its_open_transaction(world, staged):
    set_acls(world.cluster, *READER, OWN_IDS)
    others, (own, epoch) = world.begin("shop"), world.begin("ann-id")
    for named in (others, (own, 30_000), (own + 1, 0)):
        assert world.refusal(replace(staged(named), transactional_id="ann-id")) is ProducerFenced
    elsewhere = world.begin("ann-elsewhere", groups=("ann-2",), partitions=())
    assert (
        world.refusal(replace(staged(elsewhere), transactional_id="ann-elsewhere")) is InvalidTransaction
    ), "the partition is not enlisted, so no marker would ever end the transaction there"
    assert not known_producers(world)
    assert world.refusal(replace(staged((own, epoch)), transactional_id="ann-id")) is None
    assert known_producers(world) == {own}


def test_a_request_must_name_its_transactional_id(world, staged):
    set_acls(world.cluster, *READER, OWN_IDS)
    assert world.refusal(staged(world.begin("ann-id"))) is PermissionDenied
    assert not known_producers(world)


@pytest.mark.parametrize("may_abort", [False, True])
def test_lost_workers_transaction_is_aborted_only_if_its_user_may_abort_it(world, may_abort):
    set_acls(world.cluster, *READER, *[OWN_IDS] * may_abort)
    world.call(world.ann, world.take("loader"))
    waiting = world.ask(world.root, world.take("honest", wait_ms=5_000))
    world.ann.close()
    assert list(world.answer(waiting)[0].gone) == ["loader"] * may_abort


# -- queues --------------------------------------------------------------------------------------------------


@pytest.mark.quick_cases("False-0")
@pytest.mark.parametrize("limit_ms", [0, 500])
@pytest.mark.parametrize("by_key", [False, True])
def test_cost_of_a_workers_task_ranges_is_bounded_by_the_request_size(world, monkeypatch, limit_ms, by_key):
    count = 60_000
    for _ in range(3):
        world.written(world.root, batch(*[b""] * (count // 3)))
    world.call(world.ann, world.open())
    looked_at, offsets = [], Runs.offsets
    monkeypatch.setattr(Runs, "offsets", lambda self: looked_at.append(self.size) or offsets(self))
    for number in range(3):
        own = (number * count // 3, count // 3)
        held = [HeldTasks(0, [(1, own), (2, (0, count))])]
        world.call(world.ann, world.take(f"w{number}", held=held, limit_ms=limit_ms, by_key=by_key))
    assert world.replica(0).queues[GROUP].counts[1] == count
    world.ann.close()
    world.loop.run_for(3)
    assert len(world.queue().returned) == 10_300
    assert sum(looked_at) < count // 2
    answer, _ = world.call(world.root, world.take(room=1, wait_ms=1_000))
    assert list(answer.partitions[0].failed) == [(0, 1)]
    assert world.replica(0).queues[GROUP].counts[1] == 1, (
        "all tasks except the one just taken should have been released"
    )


def test_stored_failure_counts_do_not_grow_with_the_topic(world, monkeypatch):
    for module in (deliveries, settler):
        monkeypatch.setattr(module, "FAILED_MAX", 5)
    put(world, 0, 40, size=40)
    world.call(world.ann, world.open())

    def fail(first, times):
        returned = [(offset, times, 0) for offset in range(first, first + 10)]
        world.call(world.ann, SettleTasksRequest(world.topic_id, GROUP, "w", [SettledTasks(0, (), returned)]))

    fail(0, 1)
    fail(10, 1)
    fail(0, 2)
    world.call(world.ann, world.take(held=[HeldTasks(0, [(1, (20, 20)), (3, (0, 1))])]))
    world.ann.close()
    world.loop.run_for(3)
    assert [world.queue().attempts(each) for each in range(40)] == [3] + [2] * 9 + [0] * 30


def creations(world, group):
    return [world.open(group), world.open(group, MOVE), world.take(room=1, group=group, wait_ms=200)]


@pytest.mark.slow
@pytest.mark.parametrize("operation", [None, Operation.WRITE, Operation.ALTER_CONFIGS])
def test_queue_of_a_read_only_user_does_not_hold_back_retention(world, operation):
    set_acls(world.cluster, *READER, *([acl(operation, Resource.TOPIC, TOPIC)] if operation else []))
    for number in range(3):
        assert world.refusal(creations(world, f"ann-{number}")[number]) is None
        assert world.queue(f"ann-{number}").protects_from_retention == (operation is not None)


def test_queue_keeps_holding_back_retention_when_a_read_only_user_opens_it(world):
    assert not world.call(world.ann, world.open())[0].keeps
    assert world.call(world.root, world.open())[0].keeps
    assert world.call(world.ann, world.open(action=MOVE))[0].keeps
    assert world.queue().protects_from_retention


def test_one_user_cannot_exhaust_the_queues(world, monkeypatch):
    for module in (queue_permissions, queue_admin_requests):
        monkeypatch.setattr(module, "QUEUES_MAX", 20)
    for number in range(18):
        world.call(world.ann, world.open(f"ann-{number}"))
    assert [world.refusal(each) for each in creations(world, "ann-more")] == [ConfigError] * 3
    assert world.refusal(world.open("ann-0")) is None, (
        "the user should still be able to open an existing queue"
    )
    bob = acl(Operation.READ, Resource.GROUP, "bob", principal="User:bob")
    set_acls(world.cluster, *READER, bob)
    world.call(dial_as(world, principal="User:bob"), world.open("bob"))


def test_groups_that_workers_only_name_are_forgotten(world, monkeypatch):
    monkeypatch.setattr(task_queues, "_PRUNE_MARGIN", 5)
    world.call(world.ann, world.take(room=1, wait_ms=200))
    for number in range(50):
        world.call(world.ann, world.take(room=-1, group=f"ann-x{number}"))
    named = [group for _, group, _ in world.broker(0).queues.ended()]
    assert GROUP in named
    assert len(named) < 10


# -- sizes ---------------------------------------------------------------------------------------------------


@pytest.mark.slow
def test_response_has_no_more_tasks_than_fit_into_a_frame(world):
    for _ in range(20):
        world.written(world.root, batch(bytes(1_000_000)))
    _, payload = world.call(world.ann, world.take(room=10_000, bytes_max=2**40, wait_ms=1_000))
    assert 16 << 20 <= len(payload) < 17 << 20


@pytest.mark.parametrize("kind", ["fetch", "tasks"])
def test_broker_stops_reading_for_a_client_that_does_not_read_responses(world, kind):
    for _ in range(4):
        world.written(world.root, batch(b"x"))
    world.call(world.ann, world.open())
    (served,) = (each for each in world.broker(0).server.connections if not each.client.is_trusted)
    request = rpc_records.FetchRequest(1_000, 1 << 20, [rpc_records.FetchPartition(world.topic_id, 0, 0)])
    world.cluster.run(called(served.pause_writing), node=broker_name(0))
    # Resume reading, as if the following requests had arrived before the broker paused.
    served._read_pauses.resume(served._read_pauses.reasons)
    asked = [
        world.ask(world.ann, request if kind == "fetch" else world.take(f"w{number}", 1, wait_ms=9_000))
        for number in range(3)
    ]
    world.loop.run_for(2)
    assert not any(each.done() for each in asked)
    world.cluster.run(called(served.resume_writing), node=broker_name(0))
    assert all(len(world.answer(each)[1]) for each in asked)


async def called(function):
    function()


def test_concurrent_disk_reads_per_connection_are_limited(world, monkeypatch):
    world.written(world.root, batch(b"x"))
    reading, most, read = set(), [0], fetch.read

    async def slowly(*arguments):
        reading.add(token := object())
        most[0] = max(most[0], len(reading))
        await asyncio.sleep(0.1)
        reading.remove(token)
        return await read(*arguments)

    monkeypatch.setattr(fetch, "try_read", lambda *_: None)
    monkeypatch.setattr(fetch, "read", slowly)
    request = rpc_records.FetchRequest(0, 1 << 20, [rpc_records.FetchPartition(world.topic_id, 0, 0)])
    asked = [world.ask(world.ann, request) for _ in range(50)]
    assert all(len(world.answer(each)[1]) for each in asked)
    assert most == [8]
    asked = [world.ask(world.ann, request) for _ in range(50)]
    world.until(lambda: len(reading) == 8)
    world.ann.close()
    world.loop.run_for(0.15)
    assert not reading, "disk reads should stop once the client has disconnected"
    assert all(each.exception() for each in asked)


def test_repeated_items_in_a_request_are_answered_once(world):
    set_acls(world.cluster, *READER, OWN_IDS)
    offsets = [rpc_groups.GroupOffset(world.topic_id, 0, 1)]
    world.call(world.ann, rpc_groups.OffsetCommitRequest(world.groups, 0, GROUP, "", -1, offsets))
    world.begin("ann-id")
    for request, field in (
        (rpc_metadata.MetadataRequest([TOPIC] * 9), "topics"),
        (rpc_groups.DescribeGroupsRequest(world.groups, 0, [GROUP] * 9), "groups"),
        (rpc_groups.OffsetFetchRequest(world.groups, 0, GROUP, [(world.topic_id, 0)] * 9), "offsets"),
        (txn.DescribeTransactionsRequest(world.transactions, 0, ["ann-id"] * 9), "transactions"),
    ):
        assert len(getattr(world.call(world.ann, request)[0], field)) == 1, request


def test_oversized_requests_are_rejected(world):
    set_acls(world.cluster, *READER, OWN_IDS)
    put(world, 0, 1)
    world.call(world.ann, world.open())
    identity, many = world.begin("ann-id"), [f"ann-{number}" for number in range(1_000)]
    member = rpc_groups.GroupHeartbeatRequest(world.groups, 0, GROUP, "m", 0, 0, (TOPIC,), 9_000, 9_000)
    enlist = txn.EnlistRequest(world.transactions, 0, "ann-id", *identity, [], [])
    settle = SettleTasksRequest(world.topic_id, GROUP, "w", [])
    verifier = Verifier(4096, bytes(2_000), bytes(32), bytes(32))
    for number, request in enumerate(
        (
            rpc_metadata.MetadataRequest(["x" * (5 << 20)]),
            rpc_metadata.MetadataRequest([TOPIC] * 100_001),
            world.take(held=[HeldTasks(0, [(1, (1, 1) * 100_001)])]),
            world.take(held=[HeldTasks(0, [])] * 2),
            replace(settle, partitions=[SettledTasks(0, (), [(0, 0, 0)] * 100_001)]),
            replace(settle, partitions=[SettledTasks(0)] * 2),
            replace(member, client_id="x" * 40_000),
            replace(member, topics=("re2:" + "x" * 10_001,)),
            replace(member, topics=tuple(f"re2:{each}" for each in many)),
            replace(enlist, groups=["ann-" + "x" * 1_000]),
            replace(enlist, groups=[f"{each}+" for each in many]),
        )
    ):
        assert issubclass(world.refusal(request) or object, ConfigError), number
    with pytest.raises(ConfigError, match="salt"):
        world.call(world.root, AlterUserRequest("ann", {"SCRAM-SHA-256": verifier}))


def test_no_offsets_are_stored_for_nonexistent_partitions(world):
    world.create("gone")
    gone = world.broker(0).image.topics["gone"].topic_id
    world.call(world.root, rpc_metadata.DeleteTopicRequest("gone"))

    def commit(topic_id, partition):
        offsets = [rpc_groups.GroupOffset(topic_id, partition, 1, metadata="x" * 4_000)]
        return world.refusal(rpc_groups.OffsetCommitRequest(world.groups, 0, GROUP, "", -1, offsets))

    assert [commit(world.topic_id, 1), commit(b"?" * 16, 0), commit(gone, 1)] == [UnknownReplica] * 3
    assert [commit(world.topic_id, 0), commit(gone, 0)] == [None, None]


def test_health_reports_a_queue_that_retention_can_empty(world):
    def reported():
        async def look():
            async with aio.Log(world.cluster.bootstrap, lambda _: world.cluster.client("admin")) as log:
                await log.alter_topic(TOPIC, {"retention_ms": "7d"})
                queues, topic = await log.describe_queues(), await log.describe_topic(TOPIC)
                return [each.what for each in found_by(unprotected_queues, queues=queues, topics=[topic])]

        return world.cluster.run(look(), node="admin")

    world.call(world.ann, world.open())
    assert reported() == [], (
        "a queue without stored settings should not be reported, because it counts as a share group, whose "
        "records may expire"
    )
    world.call(world.ann, replace(world.open(), settings=StoredSettings.of(QueueConfig())))
    assert [f"group {GROUP}" in what for what in reported()] == [True]
    world.call(world.root, world.open())
    assert reported() == []
