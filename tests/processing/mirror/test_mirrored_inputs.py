"""Windows and joins on a mirrored topic give the same results whether or not the mirror or Kafka was down."""

from unittest.mock import patch

import pytest

from raftlog import EventTime, agg, joins, regroup, windows
from raftlog.client.consumer.group_membership import Membership
from raftlog.processing.event_time import mirrored_inputs
from tests.processing.event_time.event_time_kit import IDLE, NAMED, counted
from tests.processing.mirror.mirror_kit import GROUP


def produce_for(world, seconds):
    for _ in range(seconds):
        world.produce(1)
        world.loop.run_for(1)


@pytest.mark.quick_cases("plain-kafka")
@pytest.mark.parametrize("outage", ["mirror", "kafka", "transaction", "mirror and reader"])
@pytest.mark.parametrize("source", ["in", regroup("in")], ids=["plain", "regrouped"])
def test_no_record_is_late_after_an_outage(world, source, outage):
    # The reader starts first, so it has to notice that the topic has gained a mirror.
    world.start(NAMED, names=(source, "out", "g"), event_time=IDLE)
    world.loop.run_for(1)
    world.start_mirror()
    produce_for(world, 3)
    if outage == "kafka":
        began, world.kafka.is_down = world.loop.wall_ms(), True
        world.loop.run_for(20)
        world.kafka.is_down = False
        for _ in range(2):  # two producers deliver their buffers in turn
            for at in range(began, began + 20_000, 2000):
                world.produce(1, at=at)
            world.loop.run_for(3)
    elif outage == "transaction":
        world.kafka.partitions[0].open_from = 3
        produce_for(world, 20)
        world.kafka.partitions[0].open_from = None
    else:
        world.loop.kill("mirror")
        if "reader" in outage:
            world.loop.kill("worker")
            world.start(NAMED, names=(source, "out", "g"), event_time=IDLE)
        produce_for(world, 20)
        world.start_mirror()
    world.loop.run_for(15)
    assert counted(world) == 2 * 23


@pytest.mark.slow
@pytest.mark.parametrize("lateness", ["0s", "20s"])
def test_a_quiet_mirror_backs_off_without_restarting_the_idle_time(world, lateness):
    world.start_mirror()
    world.produce(1)
    world.start(NAMED, event_time=EventTime(lateness, idle="2m"))
    world.loop.run_for(60)
    ends = [each.end for each in world.group().offsets]
    with patch.object(Membership, "commit", autospec=True, side_effect=Membership.commit) as commit:
        world.loop.run_for(50)
    assert 10 <= commit.call_count <= 13
    assert [each.end for each in world.group().offsets] == ends
    assert counted(world) == 0
    world.loop.run_for(25)
    assert counted(world) == 2


@pytest.mark.slow
def test_a_short_outage_of_a_quiet_kafka_restarts_the_idle_time(world):
    world.start_mirror()
    world.produce(1)
    world.start(NAMED, event_time=EventTime("1s", idle="20s"))
    world.loop.run_for(60)
    for phase_s in range(5):  # each outage has another phase, so that some fall between two notes
        buffered_ms, world.kafka.is_down = world.loop.wall_ms(), True
        world.loop.run_for(2.5)
        world.kafka.is_down = False
        world.loop.run_for(10)
        world.produce(1, at=buffered_ms)
        world.produce(1)
        world.loop.run_for(61 + phase_s)
    assert counted(world) == 22


@pytest.mark.slow
def test_long_transactions_in_kafka_do_not_look_like_outages(world):
    world.start_mirror()
    world.start(windows.tumbling("1s", agg.count()), event_time=EventTime("1s", idle="1m"))
    for _ in range(3):
        for partition in world.kafka.partitions:
            partition.open_from = partition.end
        produce_for(world, 20)
    assert counted(world) >= 2 * 37


@pytest.mark.slow
def test_deleting_the_group_makes_the_topic_ordinary_and_ends_the_requests_for_notes(world):
    world.produce(1)
    world.copy()
    world.start(NAMED, event_time=IDLE)
    world.loop.run_for(30)
    assert counted(world) == 0
    world.ask(lambda log: log.delete_group(GROUP))
    with patch.object(mirrored_inputs, "fetch_notes", side_effect=mirrored_inputs.fetch_notes) as fetch:
        world.loop.run_for(30)
    assert (counted(world), fetch.call_count) == (2, 1)


@pytest.mark.slow
@pytest.mark.parametrize("until", [None, "drain"])
@pytest.mark.parametrize("wrap", [str, regroup], ids=["plain", "regrouped"])
def test_a_join_does_not_start_on_a_half_copied_table(world, wrap, until):
    now_ms, table = world.loop.wall_ms(), world.kafka.partitions[0]
    table.append(b"new", now_ms, b"a")
    table.append(b"old", now_ms - 60_000, b"k")
    table.open_from = 1
    world.ask(lambda log: log.create_topic("left", 2))
    world.write([(b"k", b"", now_ms - 30_000), (b"k", b"", now_ms - 10_000)], "left", 0)
    world.start_mirror()
    join = joins.as_of(lambda _, row: row.value)
    world.start(join, names=([wrap("left"), wrap("in")], "out", "g"), event_time=IDLE, until=until)
    world.loop.run_for(20)
    table.open_from = None
    world.loop.run_for(20)
    assert world.values() == ["old", "old"]
    assert world.records("g.late") == []


@pytest.mark.slow
def test_outputs_do_not_inherit_the_header(world):
    world.produce(1)
    world.copy()
    world.process(lambda record: record.value, inherit_metadata=True)
    assert [each.headers for each in world.records("in")] == [(("raftlog.mirror", b"id0:0"),)] * 2
    assert [each.headers for each in world.records()] == [(), ()]
