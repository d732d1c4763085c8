"""A processor's offsets are kept as long as its topic exists. Other groups' offsets expire as in Kafka."""

import pytest

from raftlog.broker.coordinators import group_offsets
from raftlog.config import BrokerConfig
from raftlog.state.groups import GroupsState
from raftlog.state.metadata import MetadataState
from tests.client.group_kit import GROUP, TOPIC, GroupWorld

LONG_IDLE_S = 200.0


async def copy(record):
    return record.value


class World(GroupWorld):
    def __init__(self, **options):
        config = BrokerConfig(offsets_retention_ms=20_000, internal_partitions=1)
        super().__init__(1, brokers=1, config=config, **options)
        self.run(self.admin.create_topic("out"))
        self.produce(0, 3)

    def start(self, source=TOPIC, **settings):
        async def start():
            return self.log("driver").process(source, "out", GROUP, copy, **settings)

        return self.run(start(), "driver")

    def process_all(self, **settings):
        return self.run(self.start(until="end", **settings).wait(), "driver").records_in

    def groups_after_idling(self):
        self.loop.run_for(LONG_IDLE_S)
        return self.run(self.admin.groups())

    @property
    def machine(self):
        return self.replicas()[0].machine


@pytest.fixture
def world():
    with World() as world:
        yield world


@pytest.mark.slow
@pytest.mark.parametrize(
    "settings", [{}, {"semantics": "at-least-once"}, {"semantics": "at-most-once"}, {"order": "key"}]
)
def test_an_idle_processor_repeats_nothing(world, settings):
    assert world.process_all(**settings) == 3
    world.run(world.admin.commit_offsets("plain", {(TOPIC, 0): 1}))
    world.cluster.kill_broker(0)
    world.cluster.start_all()
    assert "plain" not in world.groups_after_idling()
    assert world.process_all(**settings) == 0


@pytest.mark.slow
def test_a_run_without_records_protects_an_older_group(world):
    world.run(world.admin.commit_offsets(GROUP, {(TOPIC, 0): 3}))
    assert world.process_all() == 0
    assert world.groups_after_idling() == [GROUP]


@pytest.mark.slow
def test_a_reset_keeps_the_protection_and_a_deletion_ends_it(world):
    world.process_all()
    world.run(world.admin.reset_offsets(GROUP, TOPIC, {(TOPIC, 0): 2}))
    assert world.groups_after_idling() == [GROUP]
    world.run(world.admin.delete_group(GROUP))
    world.run(world.admin.commit_offsets(GROUP, {(TOPIC, 0): 1}))
    assert world.groups_after_idling() == []


@pytest.mark.slow
def test_offsets_stay_in_a_topic_to_which_no_member_subscribes(world):
    world.process_all()
    world.run(world.admin.create_topic("other"))
    running = world.start("other")
    world.loop.run_for(LONG_IDLE_S)
    world.run(running.stop(), "driver")
    assert world.process_all() == 0


def test_the_group_is_deleted_with_its_topic(world):
    world.process_all()
    assert GroupsState.restore(world.machine.snapshot()).kept == world.machine.copy().kept != {}
    assert group_offsets.expire(world.machine, 2**62, 0, MetadataState()) == (), (
        "stale metadata that lacks the topic should not expire the offsets"
    )
    world.run(world.admin.delete_topic(TOPIC))
    assert world.groups_after_idling() == []
    assert not world.machine.kept
