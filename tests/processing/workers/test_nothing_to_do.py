"""A run with ``until`` that finds no new records ends without waiting for a timer."""

import pytest

from raftlog import EventTime, State, agg, windows
from raftlog.processing.source_protocol import POLL_S
from tests.client.group_kit import TOPIC
from tests.processing.workers.workers_kit import StatusWorld, copy


def count(record, state):
    state.value = (state.value or 0) + 1


WINDOW = windows.tumbling("1m", agg.count())
RUNS = {
    "partition": (copy, {}),
    "none": (copy, {"order": "none"}),
    "key": (copy, {"order": "key"}),
    "threads": (copy, {"order": "none", "threads": 4}),
    "state": (count, {"state": State()}),
    "window": (WINDOW, {"event_time": EventTime("1s")}),
    "drain": (WINDOW, {"event_time": EventTime("1s"), "until": "drain"}),
}


@pytest.mark.quick_cases("partition", "none")
@pytest.mark.parametrize(("function", "settings"), RUNS.values(), ids=RUNS)
def test_a_repeated_run_ends_at_once(function, settings):
    async def write():
        async with world.admin.producer() as producer:
            await producer.send_batch(TOPIC, [b"v"] * 3, [b"a", b"b", b"c"])

    def run():
        return world.run(world.start(function, **({"until": "end"} | settings)).wait(), "driver").records_in

    with StatusWorld() as world:
        world.run(write())
        assert run() == 3
        world.loop.run_for(1)

        began = world.loop.time()
        assert run() == 0
        # The run's requests take less than 0.1 s on the simulated network.
        assert world.loop.time() - began < POLL_S / 2
