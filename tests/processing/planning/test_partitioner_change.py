"""State behind a ``regroup`` rejects another partitioner, which would send its keys to other partitions."""

import json

import pytest

from raftlog import State, regroup
from raftlog.errors import StateMismatch
from raftlog.processing.planning.reshaping import preview_pipeline
from raftlog.processing.planning.stages import plan_stages
from tests.processing.growth.growth_kit import INTERNAL, KEYS, GrowthWorld, collect

pytestmark = pytest.mark.slow

CRC32 = {"partitioner": "consistent_random"}


@pytest.fixture
def world():
    with GrowthWorld() as world:
        world.feed()
        yield world


@pytest.mark.parametrize("partitions", [None, 4])
def test_the_change_is_rejected_before_anything_is_written(world, partitions):
    world.collect(None)
    world.feed()
    stages = plan_stages(regroup("in"), "out", "g", collect, None, world.settings(producer=CRC32))
    with pytest.raises(StateMismatch, match="placed by the partitioner 'murmur2_random'"):
        world.ask(lambda log: preview_pipeline(log._connected(), stages))
    with pytest.raises(StateMismatch, match=r"pass producer={'partitioner': 'murmur2_random'}"):
        world.collect(partitions, producer=CRC32)
    assert (world.records(INTERNAL), world.sizes()) == ([], [2, 2])
    world.collect(partitions, producer={"partitioner": "murmur2_random"})
    world.check()


@pytest.mark.parametrize(("to", "state"), [("earliest", [0, 1]), ("current", [1])])
def test_a_rewind_allows_the_change(world, to, state):
    world.collect(4)
    world.rewind(to)
    world.feed()
    world.collect(4, producer=CRC32)
    assert world.state() == dict.fromkeys(KEYS, state)


def test_state_that_names_no_partitioner_adopts_the_current_one(world):
    world.collect(None, producer=CRC32)
    for partition, value in {r.partition: r.value for r in world.records("g.state") if r.key == b"p"}.items():
        progress = {name: each for name, each in json.loads(value).items() if name != "partitioner"}
        world.write([(b"p", json.dumps(progress).encode(), 0)], "g.state", partition)
    world.collect(None, producer=CRC32)
    with pytest.raises(StateMismatch, match="placed by the partitioner 'consistent_random'"):
        world.collect(None)


def test_the_change_is_allowed_without_state_or_without_regroup(world):
    world.collect(None)
    world.feed()
    stats = world.process(lambda record: record.value, names=(regroup("in"), "out", "g"), producer=CRC32)
    assert stats.records_in == len(KEYS)
    for producer in ({}, CRC32):
        world.feed()
        world.process(collect, names=("in", "out", "plain"), state=State(), producer=producer)
    assert world.values().count("3") == len(KEYS)
