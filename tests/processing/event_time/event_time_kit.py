"""Times and a simulated cluster for the tests of watermarks and idle inputs."""

import pytest

from raftlog import EventTime, agg, windows
from tests.processing.stateful_stage.state_kit import StateWorld

DAY = 86_400_000


def at(*times, key=b"k"):
    return [(key, b"", each) for each in times]


IDLE = EventTime("1s", idle="5s")
NAMED = windows.tumbling("1s", agg.count())


@pytest.fixture
def world():
    with StateWorld(partitions=2) as world:
        yield world


def counted(world):
    assert world.records("g.late") == []
    return sum(each[3] for each in world.windows())


def stop_broker(world, seconds):
    world.cluster.kill_broker(0)
    world.loop.run_for(seconds)
    world.cluster.start_broker(0)
