"""No crowd of clients, groups or partitions makes one turn of a broker's event loop long.

Each test counts the lines of the longest turn, at a usual size and at ten times that, and compares them with
a limit in milliseconds. Most also require that the whole work was several times that of the longest turn, or
they would pass without having caused any.
"""

import asyncio
import datetime
import uuid

import pytest

from raftlog import aio
from raftlog.broker.coordinators import assignors
from raftlog.broker.metrics.broker_metrics import BrokerSampler
from raftlog.broker.partitions.record_replica import ignore_result
from raftlog.client.admin.groups import GroupAdmin
from raftlog.client.admin.health.fetching import _describe_groups, survey_readers
from raftlog.client.admin.topics import Admin
from raftlog.net.rpc_groups import LEAVE_EPOCH
from raftlog.record.codec import encode_batch
from raftlog.state.groups import NewOffset, PutOffsets, keys_of
from raftlog.telemetry import catalogue as c
from raftlog.telemetry.counters import Latency
from simulator.environment.sim_cluster import broker_name
from tests.broker.broker_kit import RAW, TOPIC
from tests.broker.coordinators.coordination_kit import GROUP
from tests.broker.requests.reader_kit import PROTOCOLS, ReaderWorld, Row
from tests.growth.longest_turn import arriving_together, counted_turns
from tests.kafka.kafka_kit import SimClient, join_values

BROKER = broker_name(0)
SLOW = pytest.mark.slow


def crowded_world(**options):
    """Start one broker, without the simulator's invariant checks, which scan it after every callback."""
    world = ReaderWorld(**options)
    world.loop.on_step = None
    return world


def finish(world, tasks):
    """Wait for all tasks, and return their results."""
    for task in tasks:
        world.until(task.done, 120.0)
    return [task.result() for task in tasks]


# -- readers that catch up -----------------------------------------------------------------------------------


def catch_up(world, protocol, count, offsets):
    """Let readers fetch from these offsets at the same time. Return the broker's turns and the responses."""
    readers = [world.reader(protocol) for _ in range(count)]
    with counted_turns(world.loop, BROKER) as turns:
        with arriving_together(world.loop, BROKER):
            fetches = [reader.fetch(*offsets, wait_ms=30_000) for reader in readers]
        responses = finish(world, fetches)
    return turns, responses


@pytest.mark.parametrize("protocol", PROTOCOLS)
@pytest.mark.parametrize(
    ("place", "readers", "batches"),
    [
        ("memory", 20, 1500),
        pytest.param("memory", 200, 1500, marks=SLOW),
        pytest.param("memory", 20, 15_000, marks=SLOW),
        pytest.param("page cache", 20, 3000, marks=SLOW),
        pytest.param("page cache", 200, 3000, marks=SLOW),
        pytest.param("disk", 20, 3000, marks=SLOW),
        pytest.param("disk", 200, 3000, marks=SLOW),
    ],
)
def test_readers_catch_up_on_batches_of_one_record(place, readers, batches, protocol):
    with crowded_world(cache_bytes=64 << 20 if place == "memory" else 0) as world:
        values = world.fill(batches)
        if place != "memory":
            world.flush_all()
            world.cluster.disks[0].cached = place == "page cache"

        turns, responses = catch_up(world, protocol, readers, [0])
        for (row,) in responses:
            assert row == Row(values[: len(row.values)])
            assert len(row.values) >= min(batches, 8000)
        assert turns.longest_ms < 10
        assert turns.total > 8 * turns.longest


@SLOW
@pytest.mark.parametrize("readers", [20, 200])
def test_kafka_readers_catch_up_on_a_compacted_topic(readers):
    config = {"cleanup_policy": "compact", "segment_bytes": 256 << 10, "min_cleanable_dirty_ratio": 0.01}
    with crowded_world(topic_config=config) as world:
        world.fill(3000, keys=lambda value: encode_batch([value], [value], 1000))
        world.until(lambda: world.replica(0).log.start_offset > 0, 300.0)

        turns, responses = catch_up(world, "kafka", readers, [0])
        assert all(len(row.values) > 2000 for (row,) in responses)
        assert turns.longest_ms < 10
        assert turns.total > 8 * turns.longest


@SLOW
@pytest.mark.parametrize("protocol", PROTOCOLS)
@pytest.mark.parametrize("readers", [6, 60])
def test_readers_catch_up_on_many_short_partitions(readers, protocol):
    with crowded_world(partitions=100) as world:
        values = [world.fill(30, partition) for partition in range(100)]
        turns, responses = catch_up(world, protocol, readers, [0] * 100)
        assert responses == [[Row(each) for each in values]] * readers
        assert turns.longest_ms < 25
        assert turns.total > 4 * turns.longest


@SLOW
@pytest.mark.parametrize("readers", [6, 60])
def test_one_record_wakes_kafka_readers_at_the_end_of_many_partitions(readers):
    with crowded_world(partitions=500) as world:
        fetches = [world.reader("kafka").fetch(*[0] * 500, wait_ms=30_000) for _ in range(readers)]
        world.pass_time(1.0)
        with counted_turns(world.loop, BROKER) as turns:
            values = world.fill(1)
            assert all(rows[0] == Row(values) for rows in finish(world, fetches))
        assert turns.longest_ms < 25


# -- members that join and leave -----------------------------------------------------------------------------

MEMBERS = [(100, 10), pytest.param(1000, 100, marks=SLOW)]
"""The number of members, and the limit for a turn in milliseconds."""
ASSIGNMENTS_MAX = 6
"""The simulated network delivers some requests in pieces, so a crowd arrives in a few turns."""


@pytest.fixture
def assignments(monkeypatch):
    """Return a list that gets the number of members whenever a group is assigned."""
    calls = []
    for name, assignor in dict(assignors.ASSIGNORS).items():

        def counted(members, *rest, assignor=assignor):
            calls.append(len(members))
            return assignor(members, *rest)

        monkeypatch.setitem(assignors.ASSIGNORS, name, counted)
    return calls


def beat_together(world, connections, requests):
    """Let the coordinator receive heartbeats in one turn, and return the responses."""
    with arriving_together(world.loop, BROKER):
        tasks = [world.ask(connections[request.member_id], request) for request in requests]
    return [response for response, _ in finish(world, tasks)]


@pytest.mark.parametrize("assignor", ["uniform", "sticky"])
@pytest.mark.parametrize(("members", "limit_ms"), MEMBERS)
def test_members_join_and_leave_together(members, limit_ms, assignor, assignments):
    with crowded_world(partitions=members) as world:
        names = [f"member {number}" for number in range(members)]
        connections = {name: world.dial(0) for name in names}
        first = world.heartbeat(names[0], assignor=assignor)
        replica = world.group_replica(0)

        with counted_turns(world.loop, BROKER) as turns:
            joins = [world.heartbeat_request(name, assignor=assignor, roll_call=1) for name in names[1:]]
            answers = [first, *beat_together(world, connections, joins)]
            assert len(assignments) <= ASSIGNMENTS_MAX

            # The first member is told to give up partitions, and then the others take them.
            for _ in range(3):
                beats = [
                    world.heartbeat_request(name, answer.member_epoch, answer.revision)
                    for name, answer in zip(names, answers, strict=True)
                ]
                answers = beat_together(world, connections, beats)
            group = replica.machine.groups[GROUP]
            assert all(len(list(keys_of(member.assigned))) == 1 for member in group.members.values())

            beat_together(
                world, connections, [world.heartbeat_request(name, LEAVE_EPOCH) for name in names[1:]]
            )
        assert len(assignments) <= 2 * ASSIGNMENTS_MAX
        assert list(replica.machine.groups[GROUP].members) == names[:1]
        assert turns.longest_ms < limit_ms


def call_together(world, clients, name, version, values):
    """Let the broker receive a Kafka request of each client in one turn, and return the responses."""
    with arriving_together(world.loop, BROKER):
        calls = zip(clients, values, strict=True)
        tasks = [world.loop.run_as(RAW, client.call(name, version, **each)) for client, each in calls]
    return finish(world, tasks)


def kafka_clients(world, count):
    clients = [SimClient(world.cluster, RAW) for _ in range(count)]
    finish(world, [world.loop.run_as(RAW, client.connect(0)) for client in clients])
    return clients


@pytest.mark.parametrize(("members", "limit_ms"), MEMBERS)
def test_static_members_of_kafka_join_together(members, limit_ms, assignments):
    with crowded_world(partitions=members) as world:
        world.leader_at(world.group_place)
        clients = kafka_clients(world, members)
        joins = [
            {
                "group_id": GROUP,
                "member_id": str(uuid.UUID(int=number)),
                "member_epoch": 0,
                "instance_id": f"instance {number}",
                "rebalance_timeout": datetime.timedelta(seconds=60),
                "subscribed_topic_names": [TOPIC],
                "topic_partitions": [],
            }
            for number in range(members)
        ]
        with counted_turns(world.loop, BROKER) as turns:
            responses = call_together(world, clients, "consumer_group_heartbeat", 1, joins)

        assert len(assignments) <= ASSIGNMENTS_MAX
        assert not any(each.error_code for each in responses)
        assert len(world.group_replica(0).machine.static[GROUP]) == members
        assert turns.longest_ms < limit_ms


@pytest.mark.parametrize(("members", "limit_ms"), MEMBERS)
def test_classic_members_join_and_leave_together(members, limit_ms):
    with crowded_world() as world:
        world.leader_at(world.group_place)
        clients = kafka_clients(world, members)
        with counted_turns(world.loop, BROKER) as turns:
            issued = call_together(world, clients, "join_group", 9, [join_values(GROUP)] * members)
            ids = [response.member_id for response in issued]
            joined = call_together(
                world, clients, "join_group", 9, [join_values(GROUP, each) for each in ids]
            )
            assert {(response.error_code, response.generation_id) for response in joined} == {(0, 1)}

            leaves = [{"group_id": GROUP, "members": [{"member_id": each}]} for each in ids]
            call_together(world, clients, "leave_group", 5, leaves)
        assert not world.group_replica(0).machine.members(GROUP)
        assert turns.longest_ms < limit_ms


# -- metrics and descriptions --------------------------------------------------------------------------------


def commit_for_groups(world, groups, partitions):
    """Write a record to each partition, and let each group have read it in every second partition."""
    for partition in range(partitions):
        world.fill(1, partition)
    offsets = tuple(NewOffset(world.topic_id, partition, partition % 2) for partition in range(partitions))
    replica = world.group_replica(world.leader_at(world.group_place))

    async def commit():
        for number in range(groups):
            replica.log_command(replica.staged, PutOffsets(f"group {number}", offsets), ignore_result)
            if number % 50 == 49:
                await asyncio.sleep(0.1)
        await asyncio.sleep(0.1)

    world.cluster.run(commit(), node=BROKER, seconds=600.0)


def as_client(world, call):
    async def run():
        async with aio.Log(world.cluster.bootstrap, lambda _: world.cluster.client("client")) as log:
            return await call(log)

    return world.cluster.run(run(), node="client", seconds=600.0)


async def survey_groups(client):
    """Send the requests about groups that ``health`` sends."""
    try:
        cluster, _ = await Admin(client).survey(10.0)
        groups = await _describe_groups(GroupAdmin(client), 10.0)
        return (await survey_readers(client, cluster, groups, 10.0)).groups
    finally:
        await client.close()


GROUPS = [(200, 20), pytest.param(500, 100, marks=SLOW), pytest.param(5000, 100, marks=SLOW)]


@pytest.mark.parametrize(("groups", "partitions"), GROUPS)
def test_the_metrics_of_many_groups(groups, partitions):
    with crowded_world(partitions=partitions) as world:
        commit_for_groups(world, groups, partitions)
        sampler = BrokerSampler(world.broker(0), Latency(), world.broker(0).config.metrics_series_max)

        async def sample():
            await sampler.refresh()
            return sampler.sample(0.0)

        with counted_turns(world.loop, BROKER) as turns:
            samples = world.cluster.run(sample(), node=BROKER)
        assert (
            sum(each.values[0] for each in samples if each.metric is c.GROUP_LAG) == groups * partitions // 2
        )
        assert any(each.metric is c.OLDEST_UNREAD for each in samples)
        assert turns.longest_ms < 10
        assert turns.total > 4 * turns.longest


@pytest.mark.parametrize(
    ("groups", "partitions"),
    [(100, 20), pytest.param(500, 100, marks=SLOW), pytest.param(5000, 10, marks=SLOW)],
)
def test_the_health_of_many_groups(groups, partitions):
    with crowded_world(partitions=partitions) as world:
        commit_for_groups(world, groups, partitions)
        with counted_turns(world.loop, BROKER) as turns:
            described = world.cluster.run(survey_groups(world.cluster.client("client")), node="client")
        assert len(described) == groups
        assert all(group.lag == partitions // 2 for group in described)
        assert turns.longest_ms < 25
        assert turns.total > 4 * turns.longest


@SLOW
@pytest.mark.parametrize("partitions", [1000, 10_000])
def test_the_description_of_a_topic_with_many_partitions(partitions):
    with crowded_world() as world:
        as_client(world, lambda log: log.create_topic("wide", partitions, timeout=500))
        world.pass_time(5.0)
        with counted_turns(world.loop, BROKER) as turns:
            described = as_client(world, lambda log: log.describe_topic("wide"))
        assert [each.leader for each in described.partitions] == [0] * partitions
        assert turns.longest_ms < 25
        assert turns.total > 2 * turns.longest
