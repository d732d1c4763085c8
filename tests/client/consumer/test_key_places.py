"""A table never answers for a key that it has seen in two partitions."""

import pytest

from raftlog.client.consumer import key_places
from raftlog.client.consumer.table_follower import TableFollower
from raftlog.errors import AmbiguousKey
from raftlog.record.partitioner import murmur2
from tests.client.idle_world import IdleWorld

HOME = (murmur2(b"tea") & 0x7FFFFFFF) % 3
ELSEWHERE = (HOME + 1) % 3
KEYS = [b"key %d" % number for number in range(30)]


@pytest.fixture
def world():
    with IdleWorld() as world:
        world.run(world.log.create_topic("t", 3))
        yield world


def write(world, keys, value, topic="t", partition=None, **settings):
    async def write():
        async with world.log.producer(**settings) as producer:
            await producer.send_batch(topic, [value] * len(keys), keys, partition)

    world.run(write())


def open_table(world, topic="t"):
    table = world.call(lambda: world.log_of("app").table(topic))
    world.run(table.catch_up(), "app")
    return table


@pytest.mark.parametrize("is_loaded_between", [False, True])
@pytest.mark.parametrize(
    "records",
    [
        [(b"1", HOME), (b"2", ELSEWHERE)],
        [(None, HOME), (b"2", ELSEWHERE)],
        [(b"1", ELSEWHERE), (None, HOME)],
    ],
    ids=["two values", "tombstone first", "tombstone last"],
)
def test_a_key_in_two_partitions_is_an_error_and_other_keys_are_not(world, records, is_loaded_between):
    write(world, KEYS, b"fine")
    (first, first_partition), (second, second_partition) = records
    write(world, [b"tea"], first, partition=first_partition)
    table = open_table(world) if is_loaded_between else None
    write(world, [b"tea"], second, partition=second_partition)
    if table is None:
        table = open_table(world)
    world.run(table.catch_up(), "app")

    for view in (table, table.snapshot()):
        for ask in (view.__getitem__, view.get, view.__contains__):
            with pytest.raises(AmbiguousKey, match="key b'tea' has records in several partitions of 't'"):
                ask("tea")
        for ask_all in (view.__len__, view.__iter__, view.items, view.values):
            with pytest.raises(AmbiguousKey):
                ask_all()
        assert (view[KEYS[0]], "coffee" in view, "31" in repr(view)) == (b"fine", False, True)


def test_a_topic_that_has_gained_partitions_gives_no_old_value_and_a_copy_works(world):
    write(world, KEYS, b"old")
    table = open_table(world)
    world.run(world.log.add_partitions("t", 2, allow_key_reorder=True))
    write(world, KEYS, b"new")
    world.run(table.catch_up(), "app")

    def outcome(key):
        try:
            return table[key]
        except AmbiguousKey:
            return "ambiguous"

    assert set(map(outcome, KEYS)) == {b"new", "ambiguous"}
    world.run(world.log.create_topic("copy", 5))
    write(world, KEYS, b"new", topic="copy")
    assert dict(open_table(world, "copy").items()) == dict.fromkeys(KEYS, b"new")


@pytest.mark.parametrize(
    ("settings", "remembers"),
    [({}, False), ({"partitioner": "consistent_random"}, False), ({"partition": 1}, True)],
    ids=["murmur2", "crc32", "chosen by hand"],
)
def test_only_keys_that_no_partitioner_has_placed_take_memory(world, settings, remembers):
    write(world, KEYS, b"1", **settings)
    write(world, KEYS[1:], None, **settings)
    table = open_table(world)
    assert (dict(table.items()), table._follower._remembers_places) == ({KEYS[0]: b"1"}, remembers)


def test_a_table_reloads_to_forget_deleted_keys(world, monkeypatch):
    loads = []
    publish = TableFollower._publish
    monkeypatch.setattr(TableFollower, "_publish", lambda *arguments: loads.append(publish(*arguments)))
    monkeypatch.setattr(key_places, "RELOAD_KEYS_MIN", 10)
    write(world, KEYS, b"1", partition=1)
    table = open_table(world)
    for round_number in range(8):
        write(world, [b"%d/%s" % (round_number, key) for key in KEYS], None, partition=1)
        world.run(table.catch_up(), "app")
    assert (len(loads), len(table)) == (3, len(KEYS))
