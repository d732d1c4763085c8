"""Tests that the health check reports a hanging transaction, and one that holds back committed records."""

import pytest

from raftlog.api.extension import cluster_of
from raftlog.client.admin.groups import GroupAdmin
from raftlog.client.admin.health import judge
from raftlog.client.admin.health.topics import HELD_BACK_MAX_S
from raftlog.client.admin.readiness import why_not_ready
from raftlog.config import ProducerConfig
from raftlog.errors import IncompleteRead
from tests.client.idle_world import HOUR, IdleWorld


@pytest.fixture
def world():
    with IdleWorld() as made:
        made.topics("out", "other")
        yield made


def problems(world):
    described = world.run(world.log.describe_cluster()), [world.run(world.log.describe_topic("out"))]
    assert why_not_ready(*described) == ""
    return judge(*described).problems


async def open_transaction(log, topic, **settings):
    """Return a transaction that has written to the topic, and has enlisted "out" like the one before it."""
    producer = await log.producer(transactional_id="writer", **settings).__aenter__()
    async with producer.transaction() as txn:
        await txn.send("out", b"first")
    txn = await producer.transaction().begin()
    await (await txn.send(topic, b"open"))
    return txn


def test_a_hanging_transaction_is_reported_until_it_is_aborted(world):
    txn = world.run(open_transaction(world.log_of("app"), "other", delivery_timeout_ms=2**31 - 1), "app")
    network = world.cluster.network
    network.partition(["app"], [each for each in world.loop.running() if each != "app"])
    world.run(txn.send("out", b"late"), "app")
    world.wait(1)
    world.pass_days(3)
    network.heal("app")
    world.wait(30)
    world.send("out", b"plain")
    world.cluster.stop_broker(0)
    world.cluster.start_broker(0)
    world.loop.leap(HOUR)
    with pytest.raises(IncompleteRead, match=r"outlasted its timeout.*raftlog transactions list --topic out"):
        world.values("out")

    (problem,) = problems(world)
    assert problem.kind == "transaction"
    assert "raftlog transactions list --topic out" in problem.do
    (hanging,) = world.run(world.log.open_transactions("out"))
    world.run(world.log.abort_hanging_transaction("out", 0, hanging.producer_id, hanging.epoch))
    assert problems(world) == []
    assert world.values("out") == [b"first", b"plain"]


def test_neither_the_longest_timeout_nor_a_stopped_cluster_makes_a_transaction_overdue(world):
    _kept_open = world.run(
        open_transaction(world.log_of("app"), "out", transaction_timeout_ms=900_000), "app"
    )
    world.loop.leap(14 * 60)
    assert problems(world) == []
    world.cluster.stop_broker(0)
    world.loop.leap(5 * HOUR)
    world.cluster.start_broker(0)
    assert len(world.run(world.log.open_transactions("out"))) == 1
    assert problems(world) == []


def test_a_transaction_is_reported_once_it_has_held_back_committed_records_for_a_minute(world):
    _kept_open = world.run(
        open_transaction(world.log_of("app"), "out", transaction_timeout_ms=900_000), "app"
    )
    assert ProducerConfig().transaction_timeout_ms == HELD_BACK_MAX_S * 1000
    world.run(world.log.reset_offsets("readers", "out", "latest", create=True))
    world.loop.leap(300)
    world.wait(1)
    assert problems(world) == [], "nothing committed lies behind the transaction"
    assert world.run(world.log.describe_group("readers")).held_back == 0

    world.send("out", b"1", b"2", b"3")
    world.loop.leap(55)
    world.wait(1)
    assert problems(world) == []
    group = world.run(world.log.describe_group("readers"))
    assert (group.lag, group.held_back) == (0, 4)
    topic = world.run(world.log.describe_topic("out"))
    assert topic.partitions[0].held_back == 4
    assert world.run(listed_groups(world, topic))[0].held_back == 4

    world.loop.leap(10)
    (problem,) = problems(world)
    assert problem.kind == "transaction"
    assert "consumers cannot read 4 offsets" in problem.what
    assert "raftlog transactions list --topic out" in problem.do
    (found,) = world.run(world.log.open_transactions("out"))
    world.run(world.log.abort_transaction(found.transactional_id))
    assert world.values("out") == [b"first", b"1", b"2", b"3"]
    assert problems(world) == []


async def listed_groups(world, topic):
    """Describe the groups as the console and the health check do."""
    return await GroupAdmin(cluster_of(world.log)).describe_all([topic])
