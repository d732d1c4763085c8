"""Tests how long groups keep their offsets while nobody reads."""

import pytest

from raftlog.actors.cluster_spec import ClusterSpec
from raftlog.client.admin.health.rules import judge
from raftlog.config import DAY_MS, BrokerConfig
from raftlog.errors import UnknownGroup
from tests.broker.coordinators.coordination_kit import ClassicWorld
from tests.client.idle_world import DAY, IdleWorld


def run_job(world):
    async def job():
        async with world.log.consumer("in", group="job", auto_commit=True) as consumer:
            return [record.value async for record in consumer.records(until="end")]

    return world.run(job())


@pytest.mark.slow
def test_a_group_keeps_its_offsets_for_as_long_as_its_topic_exists():
    with IdleWorld() as world:
        world.topics("in")
        world.send("in", b"1")
        assert run_job(world) == [b"1"]
        world.pass_days(400, step=100 * DAY)
        world.send("in", b"2")
        assert run_job(world) == [b"2"]

        world.run(world.log.delete_topic("in"))
        world.pass_days(96, step=48 * DAY)
        with pytest.raises(UnknownGroup):
            world.committed("job")


@pytest.mark.slow
def test_health_reports_an_abandoned_group_for_a_month():
    def kinds():
        cluster = world.run(world.log.describe_cluster())
        report = judge(cluster, [], [world.run(world.log.describe_group("job"))], lag_max=1)
        return sorted(problem.kind for problem in report.problems if "job" in problem.what)

    with IdleWorld() as world:
        world.topics("in")
        world.send("in", b"1")
        assert run_job(world) == [b"1"]
        world.send("in", b"2", b"3")
        world.pass_days(28, step=14 * DAY)
        assert kinds() == ["lag", "stalled"]
        world.pass_days(4, step=2 * DAY)
        assert kinds() == []

        world.cluster.stop_broker(0)
        world.cluster.start_broker(0)
        world.pass_days(2)
        assert kinds() == []
        assert run_job(world) == [b"2", b"3"]


def test_offsets_that_were_committed_from_outside_the_group_are_kept():
    with IdleWorld() as world:
        world.topics("in")
        world.send("in", b"1", b"2")
        world.run(world.log.commit_offsets("job", {("in", 0): 1}))
        world.pass_days(32, step=8 * DAY)
        assert run_job(world) == [b"2"]


def test_explicit_retention_applies_even_if_it_equals_the_default():
    with IdleWorld(config={"offsets_retention_ms": 7 * DAY_MS}) as world:
        world.topics("in")
        world.send("in", b"1")
        assert run_job(world) == [b"1"]
        world.pass_days(8, step=4 * DAY)
        assert run_job(world) == [b"1"]


def test_explicit_retention_counts_as_a_changed_option_that_lasts():
    default = ClusterSpec("name", None, "/data")
    explicit = ClusterSpec("name", None, "/data", config={"offsets_retention_ms": 7 * DAY_MS})
    assert explicit.all_settings() != default.all_settings()
    assert explicit.lasting_options() == {"offsets_retention_ms": 7 * DAY_MS}
    assert default.lasting_options() == {}
    assert default.differing_settings(explicit, "/data") == {}


@pytest.mark.slow
@pytest.mark.parametrize("is_reset", [False, True])
def test_group_of_kafka_clients_expires_after_a_week(is_reset):
    with ClassicWorld(partitions=2, config=BrokerConfig(internal_partitions=1)) as world:

        def pass_days(days):
            world.cluster.loop._now += days * DAY
            world.pass_time(30.0)

        world.cluster.loop._end = float("inf")
        world.commit_classic(world.form()[0], 17)
        pass_days(1)  # the members' sessions expire
        if is_reset:
            world.commit(17)
        pass_days(6)
        assert world.offsets() == {0: 17}
        pass_days(2)
        assert world.offsets() == {}


@pytest.mark.slow
@pytest.mark.parametrize("is_suspended", [False, True])
def test_consumer_and_producer_continue_after_a_long_pause(is_suspended):
    with IdleWorld() as world:
        world.topics("in")
        seen = []

        async def follow():
            async with world.log_of("app").consumer("in", group="g", auto_commit=True) as consumer:
                async for record in consumer:
                    seen.append(record.value)

        async def send(value):
            await (await producer.send("in", value))

        producer = world.call(world.log_of("app").producer)
        world.start(follow())
        world.run(send(b"1"), "app")
        world.wait(15)
        if is_suspended:
            with world.suspended():
                world.pass_days(40, step=8 * DAY)
        else:
            world.pass_days(120, step=8 * DAY)  # a group with members keeps its offsets for any time
        world.run(send(b"2"), "app")
        world.wait(45)
        assert seen == [b"1", b"2"]
        assert world.committed("g") == [2]


@pytest.mark.slow
@pytest.mark.parametrize("order", ["partition", "key"])
def test_stopped_processor_keeps_its_position_for_any_time(order):
    async def copy(record):
        return record.value

    async def process():
        await world.log.process("in", "out", "g", copy, order=order, until="end").wait()

    with IdleWorld() as world:
        world.topics("in", "out")
        for value in (b"1", b"2"):
            world.send("in", value)
            world.run(process())
            world.pass_days(120, step=40 * DAY)
        assert world.values("out") == [b"1", b"2"]
