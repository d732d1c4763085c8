"""Tests that a bounded read ends by itself only when it is complete, or else raises an error."""

import asyncio
from functools import partial

import pytest
from msgspec.structs import replace

import raftlog
from raftlog.broker.coordinators.group_replica import GroupReplica
from raftlog.broker.coordinators.heartbeat_steps import LEAVE_STATIC_EPOCH, OwnedPartitions
from raftlog.errors import IncompleteRead, RaftlogError, UnknownTopic
from raftlog.net.rpc_groups import JOIN_EPOCH, GroupHeartbeatRequest
from simulator.environment.sim_cluster import broker_name
from tests.client.idle_world import IdleWorld

SESSION_S = 8
AT_ONCE_S = 0.15
ALL = [0, 1, 2, 3]
each_kind = pytest.mark.parametrize(
    "kind", ["consumer", *(pytest.param(each, marks=pytest.mark.slow) for each in ("processor", "stateful"))]
)


class World(IdleWorld):
    """Has the topic "t" with four partitions, which the group "g" reads."""

    def __init__(self, caplog):
        super().__init__()
        self._caplog = caplog
        self.run(self.log.create_topic("t", len(ALL)))

    @property
    def warnings(self):
        return [each for each in self._caplog.messages if each.startswith("the read")]

    def fill(self):
        for partition in ALL:
            self.send("t", b"", partition=partition)

    def member(self, node, kind="consumer"):
        """Start a member that reads for ever."""
        self.loop.run_as(node, self._read(node, kind, None, None))
        self.wait(1)

    def read(self, kind="consumer", idle_timeout=None):
        """Return the partition of each record of a bounded read, and the read's duration."""
        began = self.loop.time()
        return self.run(self._read("reader", kind, "end", idle_timeout), "reader"), self.loop.time() - began

    async def _read(self, node, kind, until, idle_timeout):
        log, seen, settings = self.log_of(node), [], {"session_timeout_ms": SESSION_S * 1000}
        if kind == "consumer":
            async with log.consumer("t", group="g", auto_commit=True, **settings) as consumer:
                return sorted([each.partition async for each in consumer.records(until, idle_timeout)])
        state = raftlog.State() if kind == "stateful" else None

        def note(record, *_state):
            seen.append(record.partition)

        await log.process("t", None, "g", note, until=until, state=state, consumer=settings).wait()
        return sorted(seen)

    def open_reader(self, **settings):
        """Return a member that has joined, and that holds its share."""

        async def join():
            consumer = self.log_of("reader").consumer("t", **{"group": "g", "auto_commit": True, **settings})
            await consumer.poll(1)
            return consumer

        return self.run(join(), "reader")

    def read_with(self, consumer, idle_timeout=None):
        async def read():
            return sorted([each.partition async for each in consumer.records("end", idle_timeout)])

        began = self.loop.time()
        return self.run(read(), "reader"), self.loop.time() - began


@pytest.fixture
def world(caplog):
    with World(caplog) as made:
        yield made


@each_kind
def test_a_read_with_a_share_of_its_own_waits_for_a_dead_owner(world, kind):
    world.member("frozen", kind)
    world.member("killed", kind)
    world.loop.pause("frozen")
    world.loop.kill("killed")
    for partition in ALL:
        world.send("t", b"", key=b"key", partition=partition)
    world.wait(1.5)
    assert world.read(kind)[0] == ALL
    (warning,) = world.warnings
    assert "waits, because the owner of t[" in warning
    assert "(client 'frozen'" in warning


def test_a_heartbeat_that_was_waiting_is_no_sign_of_life(world):
    world.run(world.log.delete_topic("t"))
    world.topics("t")
    world.member("frozen")
    world.loop.pause("frozen")
    world.send("t", b"")
    assert world.read()[0] == [0]


def test_each_read_of_a_consumer_needs_new_heartbeats(world):
    world.member("other")
    consumer = world.open_reader()
    partitions, seconds = world.read_with(consumer)
    assert (partitions, world.warnings) == ([], [])
    assert seconds < AT_ONCE_S
    world.loop.pause("other")
    world.fill()
    assert world.read_with(consumer)[0] == ALL


def test_a_read_does_not_wait_for_a_busy_member_that_keeps_its_old_epoch(world):
    async def stay_busy():
        async with world.log_of("busy").consumer("t", group="g") as consumer:
            await consumer.poll(3)
            await asyncio.sleep(200)

    world.loop.run_as("busy", stay_busy())
    world.wait(0.5)
    consumer = world.open_reader()
    world.wait(3)
    world.member("third")  # The busy member must give up a partition for this one, and does not.
    assert world.read_with(consumer)[1] < 1
    assert world.warnings == []


def test_a_dead_owner_of_other_topics_is_not_awaited(world):
    async def follow():
        async for _ in world.log_of("other").consumer("u", group="g"):
            pass

    world.topics("u")
    world.loop.run_as("other", follow())
    world.wait(1)
    world.loop.pause("other")
    world.fill()
    partitions, seconds = world.read()
    assert partitions == ALL
    assert seconds < AT_ONCE_S


@pytest.mark.slow
def test_a_new_coordinator_begins_the_roll_call_again(world):
    world.member("other")
    consumer = world.open_reader()
    world.loop.pause("other")
    world.fill()
    reading = world.start(read_to_end(consumer), "reader")
    world.wait(1)
    world.cluster.kill_broker(0)
    world.cluster.start_broker(0)
    world.loop.run_until(reading.done, 60)
    assert set(reading.result()) == set(ALL)


async def read_to_end(consumer):
    return [each.partition async for each in consumer.records("end")]


def test_a_static_member_that_is_away_is_awaited_until_its_session_expires(world):
    consumer = world.open_reader()
    (replica,) = (each for each in world.cluster.brokers[0].replicas if isinstance(each, GroupReplica))
    for epoch in (JOIN_EPOCH, LEAVE_STATIC_EPOCH):
        request = GroupHeartbeatRequest(b"", 0, "g", "static", epoch, 0, ("t",), 60_000, 60_000, "kafka")
        arguments = request, "host", None, lambda *_: None, OwnedPartitions(frozenset()), "instance"
        world.call(partial(replica.heartbeat, *arguments), broker_name(0))
        world.wait(0.5)
    world.fill()
    partitions, seconds = world.read_with(consumer)
    assert partitions == ALL
    assert 50 < seconds < 65
    (warning,) = world.warnings
    assert "is a static member that is away" in warning


def test_a_read_does_not_wait_for_a_coordinator_that_ignores_roll_calls(world, monkeypatch):
    heartbeat = GroupReplica.heartbeat
    monkeypatch.setattr(
        GroupReplica,
        "heartbeat",
        lambda self, request, *more: heartbeat(self, replace(request, roll_call=0), *more),
    )
    world.member("other")
    consumer = world.open_reader()
    world.loop.pause("other")
    world.fill()
    partitions, seconds = world.read_with(consumer)
    assert (len(partitions), world.warnings) == (2, [])
    assert seconds < AT_ONCE_S


# -- idle_timeout --------------------------------------------------------------------------------------------


def test_idle_timeout_names_the_partitions_of_a_dead_owner(world):
    world.member("frozen")
    world.loop.pause("frozen")
    world.fill()
    with pytest.raises(IncompleteRead, match="is incomplete after idle_timeout=1") as raised:
        world.read(idle_timeout=1)
    assert "the owner of t[0], t[1], t[2], t[3] (client 'frozen'" in raised.value.message
    assert world.read()[0] == ALL


def test_idle_timeout_names_the_partitions_whose_offsets_a_transaction_holds(world):
    async def die_in_a_transaction():
        log = world.log_of("worker")
        consumer = log.consumer("t", group="g")
        while len(await consumer.poll(1)) == 0:
            pass
        transaction = await log.producer(transactional_id="worker").transaction().begin()
        await transaction.send_offsets(consumer)
        world.loop.abandon((consumer, transaction))

    world.fill()
    world.run(die_in_a_transaction(), "worker")
    world.loop.kill("worker")
    world.wait(2)
    with pytest.raises(IncompleteRead, match=r"it lacks t\[.*an open transaction"):
        world.read(idle_timeout=2)


def test_idle_timeout_ends_a_read_that_lacks_only_a_paused_partition(world):
    consumer = world.open_reader(group=None, auto_commit=False)
    world.run(consumer.pause(("t", 2)), "reader")
    world.fill()
    assert world.read_with(consumer, idle_timeout=1)[0] == [0, 1, 3]


def test_idle_timeout_does_not_fail_a_complete_read(world):
    world.member("other")
    assert world.read(idle_timeout=0.1)[0] == []
    assert world.warnings == []


# -- deleted topics and outages ------------------------------------------------------------------------------


@pytest.mark.parametrize("delay_s", [0, 30])
def test_a_member_that_only_reads_to_the_end_finds_the_recreated_topic(world, delay_s):
    consumer = world.open_reader()
    world.run(world.log.delete_topic("t"))
    with pytest.raises(UnknownTopic):
        world.read_with(consumer)
    world.topics("t")
    world.send("t", b"new")
    world.wait(delay_s)
    assert world.read_with(consumer)[0] == [0]
    assert world.warnings == []


@pytest.mark.parametrize("event", ["deletion", "recreation", "new member"])
def test_a_member_raises_if_it_loses_unfinished_partitions_to_a_deletion(world, event):
    consumer = world.open_reader()
    world.fill()
    records = consumer.records("end")

    async def read_one():
        return await anext(records)

    async def read_rest():
        return [each async for each in records]

    world.run(read_one(), "reader")
    if event == "new member":
        world.member("other")
    else:
        world.run(world.log.delete_topic("t"))
    if event == "recreation":
        world.topics("t")
    world.wait(10)
    if event == "new member":
        assert len(world.run(read_rest(), "reader")) < len(ALL) - 1
    else:
        with pytest.raises(UnknownTopic, match="whose topic was deleted"):
            world.run(read_rest(), "reader")


@pytest.mark.parametrize("group", [None, "g"])
def test_a_read_that_begins_in_a_long_outage_raises_and_can_be_repeated(world, group):
    consumer = world.open_reader(group=group, auto_commit=group is not None)
    world.cluster.kill_broker(0)
    with pytest.raises(RaftlogError) as raised:
        world.read_with(consumer)
    assert raised.value.retriable
    world.cluster.start_broker(0)
    world.fill()
    assert world.read_with(consumer)[0] == ALL
