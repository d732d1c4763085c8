"""Records that ``where`` drops, and that have no time, do not count as activity."""

import asyncio
import json

import pytest

from raftlog import EventTime, agg, regroup, windows
from tests.processing.stateful_stage.state_kit import StateWorld

pytestmark = pytest.mark.slow

NAMES = regroup("in", where=lambda record: record.value != b"{}"), "out", "g"
WINDOW, TIME = windows.tumbling("2s", agg.count()), EventTime("1s", "at", idle="5s")


async def ping(world, partition, gap_s):
    async with world.log("pinger") as log, log.producer() as producer:
        while True:
            await producer.send("in", b"{}", b"k", partition=partition)
            await asyncio.sleep(gap_s)


def click(world, partition, at):
    world.write([(b"k", json.dumps({"at": at}).encode(), at)], partition=partition)


@pytest.mark.parametrize("gap_s", [3.0, 0.05])
@pytest.mark.parametrize("pinged", [0, 1], ids=["beside records", "alone"])
def test_windows_close_while_pings_arrive(pinged, gap_s):
    with StateWorld(partitions=2) as world:
        world.loop.lift_limits()
        world.start(WINDOW, names=NAMES, event_time=TIME)
        world.loop.run_as("pinger", ping(world, pinged, gap_s))
        for number in range(1, 3):
            click(world, 0, world.loop.wall_ms())
            world.loop.run_for(14)
            assert [count for *_, count in world.windows()] == [1] * number


def test_records_among_pings_keep_their_partition_active():
    """The records are far older than the clock, so they would be late if silence advanced the watermark."""
    with StateWorld(partitions=2) as world:
        world.loop.lift_limits()
        world.start(WINDOW, names=NAMES, event_time=TIME)
        world.loop.run_as("pinger", ping(world, 0, 0.1))
        began = world.loop.wall_ms() // 2000 * 2000 - 600_000
        for _ in range(6):
            click(world, 0, began)
            world.loop.run_for(3)
        assert world.windows() == []
        world.loop.run_for(12)
        assert [count for *_, count in world.windows()] == [6]
