"""Tests that adding partitions is rejected if it would corrupt results, as in a compacted topic.

The tests also cover the workarounds that the manual suggests, such as copying the topic.
"""

import pytest

import raftlog
from raftlog import EventTime, State
from raftlog.errors import ConfigError
from tests.processing.stateful_stage.state_kit import COUNT, ON_TIME, StateWorld, count

COMPACT = {"cleanup_policy": "compact"}
KEYS = [b"k%d" % number for number in range(20)]


def copy(record):
    return raftlog.Output(record.value, record.key, headers=record.headers, timestamp_ms=record.timestamp_ms)


@pytest.fixture
def world():
    with StateWorld(2) as world:
        yield world


def grow(world, topic, **options):
    return world.ask(lambda log: log.add_partitions(topic, 1, allow_key_reorder=True, **options))


@pytest.mark.slow
def test_a_compacted_topic_grows_only_while_it_is_empty_or_by_force(world):
    world.ask(lambda log: log.create_topic("users", 1, config={"cleanup_policy": "compact,delete"}))
    assert grow(world, "users") == 2
    world.write([(b"k", b"v", 0)], "users")
    with pytest.raises(ConfigError, match=r"is compacted.*force=True"):
        grow(world, "users")
    assert grow(world, "users", force=True) == 3


@pytest.mark.slow
def test_a_copy_of_a_compacted_topic_has_no_old_values(world):
    for name, partitions in ("users", 3), ("users-6", 6):
        world.ask(lambda log, name=name, n=partitions: log.create_topic(name, n, config=COMPACT))
    world.write([(key, b"old", 0) for key in KEYS], "users")
    world.process(copy, names=("users", "users-6", "copy"))
    world.write([(key, None, 0) for key in KEYS[:5]], "users")
    world.process(copy, names=("users", "users-6", "copy"))
    world.write([(key, None if key in KEYS[:10] else b"new", 0) for key in KEYS[5:]], "users-6")
    assert {each.key: each.value for each in world.records("users-6")} == {
        key: None if key in KEYS[:10] else b"new" for key in KEYS
    }
    assert len({(each.key, each.partition) for each in world.records("users-6")}) == len(KEYS)


def test_the_source_of_a_pipeline_with_state_does_not_grow(world):
    world.add("aab")
    world.count()
    # Delete the group, as if its offsets had expired. The pipeline's state topic remains, so
    # adding partitions to the source must still be rejected.
    world.ask(lambda log: log.delete_group("g"))
    with pytest.raises(ConfigError, match=r"pipeline with state.*'g\.state'"):
        grow(world, "in")
    assert grow(world, "out") == 3
    world.ask(lambda log: log.delete_topic("g.state"))
    assert grow(world, "in") == 3


def test_event_time_without_state_and_similar_names_do_not_count(world):
    world.add("ab")
    world.process(copy, event_time=ON_TIME)
    world.ask(lambda log: log.create_topic("machine.state", config=COMPACT))
    world.write([(b"p", b"on", 0)], "machine.state")
    world.ask(lambda log: log.create_topic("in.results"))
    world.write([(b"k", b"v", 0)], "in.results")
    assert (grow(world, "in"), grow(world, "in.results")) == (3, 2)
    world.add("cd")
    assert world.process(copy, event_time=ON_TIME).records_in == 2


@pytest.mark.slow
def test_a_new_group_on_a_copy_rebuilds_the_state(world):
    world.ask(lambda log: log.create_topic("in-5", 5))
    world.add("aabc")
    world.process(copy, names=("in", "in-5", "copy"))
    world.write([(b"a", b"", 0)], "in-5")
    world.process(count, names=("in-5", "out", "g2"), state=State())
    assert sorted(world.values()) == ["a1", "a2", "a3", "b1", "c1"]


@pytest.mark.slow
def test_a_copy_with_event_time_makes_no_record_late(world):
    world.ask(lambda log: log.create_topic("in-3", 3))
    for second in range(3):
        world.add("abcdef", second * 1000)
    world.process(copy, "drain", ("in", "in-3", "copy"), event_time=EventTime(0, forward=True))
    stats = world.process(COUNT, "drain", ("in-3", "out", "g2"), event_time=EventTime("upstream"))
    assert (stats.late, len(world.windows())) == (0, 18)


def test_a_results_topic_grows_only_if_no_result_moves(world):
    async def work(log):
        async with log.queue("in") as queue:
            task_id = await queue.put(b"a")
            (task,) = await queue.take(timeout=5)
            task.done(b"A")
            assert await queue.result(task_id, timeout=5) == b"A"
            return task_id

    async def result(log):
        async with log.queue("in") as queue:
            return await queue.result(task_id, timeout=5)

    task_id = world.ask(work)
    assert (grow(world, "in.results"), grow(world, "in"), grow(world, "in")) == (3, 3, 4)
    assert world.ask(result) == b"A"
    with pytest.raises(ConfigError, match="results of the queue 'in'"):
        grow(world, "in.results")
    world.ask(lambda log: log.delete_records("in.results", "latest"))
    assert grow(world, "in.results") == 4


def test_the_source_of_a_table_with_upserts_grows_only_by_force(world):
    tables = "tables:5f1c09aa77b2=0-0"
    world.ask(lambda log: log.commit_offsets("appends", {("out", 0): (0, tables)}))
    world.ask(lambda log: log.commit_offsets("loader", {("in", 0): (0, tables + ";upserts")}))
    assert grow(world, "out") == 3
    with pytest.raises(ConfigError, match=r"group 'loader' upserts its records into a table.*--force"):
        grow(world, "in")
    assert grow(world, "in", force=True) == 3
