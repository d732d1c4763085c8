"""Helpers that test_punctual.py shares with other tests."""

import pytest

from raftlog import EventTime, agg, windows
from tests.processing.stateful_stage.state_kit import StateWorld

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
