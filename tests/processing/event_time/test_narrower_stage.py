"""Windows keep closing when the stage before them returns to fewer partitions."""

import msgspec
import pytest

from raftlog import EventTime, agg, regroup, windows
from raftlog.processing.event_time.forwarding import Forwarder
from tests.processing.stateful_stage.state_kit import StateWorld

pytestmark = pytest.mark.slow

WINDOW, TIME = windows.tumbling("1s", agg.count()), EventTime(0)
NARROW = regroup("in", name="last")
WIDE = regroup(regroup("in", name="spread", partitions=4), name="last")


def feed(world, second):
    for partition in range(2):
        world.write([(b"k", b"{}", second * 1000)], partition=partition)


def run(world, source, second):
    """Process a record of this second in each partition, and return the seconds whose windows have closed."""
    feed(world, second)
    world.process(WINDOW, names=(source, "out", "g"), event_time=TIME)
    return closed(world)


def closed(world):
    assert all(count == 2 for *_, count in world.windows())
    return [start // 1000 for _, start, *_ in world.windows()]


def test_windows_close_after_a_wide_stage_is_removed():
    with StateWorld(partitions=2) as world:
        for second, source in enumerate([NARROW, WIDE, NARROW, NARROW, WIDE, NARROW]):
            assert run(world, source, second) == list(range(second))


def test_windows_close_after_a_failed_deploy_with_a_wide_stage_is_taken_back():
    def broken(_record):
        raise ValueError("a mistake")

    with StateWorld(partitions=2) as world:
        run(world, NARROW, 0)
        feed(world, 1)
        failing = regroup(regroup("in", name="spread", partitions=4), broken, name="last")
        world.start(WINDOW, names=(failing, "out", "g"), event_time=TIME, transaction_timeout_ms=3000)
        world.loop.run_for(5)
        world.loop.kill("worker")
        world.loop.run_for(60)
        assert run(world, NARROW, 2) == [0, 1]


def test_a_pipeline_that_release_1_5_has_left_waiting_recovers(monkeypatch):
    message = Forwarder.message
    monkeypatch.setattr(
        Forwarder, "message", lambda *args: msgspec.structs.replace(message(*args), topic_id=None)
    )
    with StateWorld(partitions=2) as world:
        for second, source in enumerate([NARROW, WIDE, NARROW]):
            run(world, source, second)
        assert run(world, NARROW, 3) == [0]
        monkeypatch.undo()
        world.process(WINDOW, names=(NARROW, "out", "g"), event_time=TIME)
        assert closed(world) == [0, 1, 2]


def test_windows_close_after_the_source_of_an_earlier_pipeline_is_recreated_with_fewer_partitions():
    with StateWorld(partitions=1) as world:
        for second, partitions in enumerate([4, 2, 2]):
            if second < 2:
                world.ask(lambda log, count=partitions: log.create_topic("first", count))
            for partition in range(partitions):
                world.write([(b"k", b"{}", second * 1000)], "first", partition)
            names = "first", "in", f"earlier-{partitions}"
            world.process(lambda record: record.value, names=names, event_time=EventTime(0, forward=True))
            world.process(WINDOW, event_time=EventTime("upstream"))
            if second == 0:
                world.ask(lambda log: log.delete_topic("first"))
        assert [(start, count) for _, start, _, count in world.windows()] == [(0, 4), (1000, 2)]
