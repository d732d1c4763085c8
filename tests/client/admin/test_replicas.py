"""Tests that make a follower lag for each possible reason, and check that its description gives the
reason.
"""

import asyncio

import pytest
from rich.console import Console

from raftlog.cli.status import replicas_table
from raftlog.client.admin.health import CONTROLLER_SILENT_MAX_S, judge
from raftlog.client.admin.readiness import why_not_ready
from raftlog.client.admin.topics import Admin
from raftlog.client.cluster.cluster_client import ClusterClient
from raftlog.net.rpc_cluster import ReportRequest
from simulator.environment.sim_cluster import broker_name
from tests.broker.broker_kit import TOPIC, World, batch


def survey(world):
    async def look():
        client = ClusterClient(world.cluster.runtime("admin", "admin"), world.cluster.bootstrap, "admin")
        try:
            return await Admin(client).survey(10)
        finally:
            await client.close()

    return world.cluster.run(look(), node="admin")


def replica_on(world, broker):
    (topic,) = survey(world)[1]
    return next(each for each in topic.partitions[0].replica_states if each.broker == broker)


def wait(world, seconds):
    world.cluster.run(asyncio.sleep(seconds), node="admin")


def write(world, count, size=1):
    connection = world.dial(world.leader())
    for _ in range(count):
        world.written(connection, batch(b"x" * size, b"y"))


@pytest.fixture
def world():
    with World(topic_config={"segment_bytes": 64 << 10, "retention_bytes": 128 << 10}) as made:
        write(made, 1)
        wait(made, 1)
        yield made


def follower_of(world):
    """Return a broker that leads no partition."""
    return min(world.cluster.brokers.keys() - {world.leader(), world.metadata_leader()})


@pytest.mark.slow
def test_a_healthy_partition_has_a_leader_and_followers_in_sync(world):
    cluster, topics = survey(world)
    states = topics[0].partitions[0].replica_states
    assert sorted((each.state, each.lag, each.reason) for each in states) == [
        ("in sync", 0, ""),
        ("in sync", 0, ""),
        ("leader", 0, ""),
    ]
    assert replicas_table(topics, cluster) is None


@pytest.mark.slow
def test_broken_link_is_distinguished_from_a_dead_broker(world):
    follower, leader = follower_of(world), world.leader()
    world.isolate(follower)
    write(world, 5)
    wait(world, 20)
    found = replica_on(world, follower)
    assert (found.state, found.lag, found.lag_entries) == ("unreachable", 10, 5)
    assert f"is running, but the leader, broker {leader}, cannot reach it" in found.reason

    world.cluster.kill_broker(follower)
    found = replica_on(world, follower)
    assert (found.lag, found.lag_entries, found.reason) == (None, 5, f"broker {follower} does not answer")
    cluster, topics = survey(world)
    out = Console(width=200, record=True)
    out.print(replicas_table(topics, cluster))
    assert f"{TOPIC}[0] {follower} unreachable 5 entries broker {follower} does not answer" in " ".join(
        out.export_text().split()
    )


@pytest.mark.slow
def test_stalled_disk_is_reported(world):
    follower = follower_of(world)
    world.loop.call_soon(world.cluster.disks[follower].stall, 30)
    write(world, 3)
    wait(world, 5)
    found = replica_on(world, follower)
    assert (found.state, found.lag_entries) == ("stalled", 3)
    assert f"a write to the disk of broker {follower} has been waiting" in found.reason
    wait(world, 40)
    assert replica_on(world, follower).state == "in sync"


@pytest.mark.slow
def test_full_disk_is_reported(world):
    follower = follower_of(world)
    disk = world.cluster.disks[follower]
    disk.capacity = disk.used_bytes
    write(world, 40, 100_000)
    wait(world, 5)
    found = replica_on(world, follower)
    assert (found.state, found.reason) == ("stalled", f"the disk of broker {follower} is full")
    assert found.lag > 0


def test_a_follower_that_waits_for_its_snapshot_says_so(world):
    follower, leader = follower_of(world), world.leader()
    world.cluster.kill_broker(follower)
    write(world, 8, 60_000)
    world.flush_all()
    world.until(lambda: world.replica(leader).log.start_offset > 2, 120)
    world.broker(leader).snapshot_slots.free = 0
    world.restart_all()
    wait(world, 3)
    found = replica_on(world, follower)
    assert (found.state, found.lag) == ("catching up", 16)
    assert "queued behind other snapshots" in found.reason


def test_health_notices_a_controller_that_has_stopped_polling(world):
    assert survey(world)[0].controller_silent_s is None
    connection = world.dial(0, "controller")
    world.call(connection, ReportRequest())
    assert judge(*survey(world)).state == "well"
    wait(world, CONTROLLER_SILENT_MAX_S + 2)
    found = judge(*survey(world))
    assert [each.kind for each in found.problems] == ["controller"]
    assert "`raftlog start --cluster sim` starts the actor" in found.summary
    world.call(world.dial(1, "controller"), ReportRequest())
    assert judge(*survey(world)).state == "well"


def not_ready(world):
    """Return the brokers whose machines would fail a readiness probe. "new" is a machine without a broker."""
    seen = survey(world)
    names = {**{each: broker_name(each) for each in range(3)}, "new": "elsewhere"}
    return {each for each, name in names.items() if why_not_ready(*seen, lambda at, name=name: name in at)}


def test_readiness_fails_only_on_affected_machines(world):
    follower = follower_of(world)
    assert not_ready(world) == set()
    world.isolate(follower)
    write(world, 1)
    wait(world, 3)
    assert not_ready(world) == {follower}
    world.cluster.network.heal()
    world.cluster.kill_broker(follower)
    assert not_ready(world) == {follower, "new"}
    world.restart_all()
    wait(world, 10)
    assert not_ready(world) == set()
