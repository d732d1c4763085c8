"""Tests that results stay right if user code changes what it receives, or reuses what it has returned."""

import json

import pytest

from raftlog import EventTime, Output, State, joins, serde, windows
from raftlog.testing import ProcessDriver
from tests.processing.stateful_stage.state_kit import StateWorld

VALUES = [b"0", b"1", b"2"]
BUFFER, HEADERS, OBJECT = bytearray(1), [], {}


def filled(value):
    BUFFER[:] = value
    return BUFFER


def refilled(raw):
    OBJECT["n"] = int(raw)
    return OBJECT


def with_headers(record):
    HEADERS[:] = [("n", filled(record.value))]
    return Output(b"", headers=HEADERS)


class Reusing:
    """An iterable that is not an iterator."""

    def __iter__(self):
        return map(filled, VALUES)


CASES = {
    "value": (lambda record: Output(filled(record.value)), {}),
    "view": (lambda record: Output(memoryview(filled(record.value))), {}),
    "key": (lambda record: Output(b"", filled(record.value)), {}),
    "headers": (with_headers, {}),
    "serializer": (lambda record: record.value, {"value_serializer": filled}),
    "key with serializer": (lambda record: Output(b"", filled(record.value)), {"value_serializer": bytes}),
    "state": (lambda record, state: Output(filled(record.value)), {"state": State()}),
    "iterable": (lambda record: None if record.offset else Reusing(), {}),
    "batch generator": (lambda records: (filled(each.value) for each in records), {"batch_size": 3}),
    "deserializer of a batch": (
        lambda records: [b"%d" % each.value["n"] for each in records],
        {"batch_size": 3, "value_deserializer": refilled},
    ),
}


@pytest.fixture
def world():
    with StateWorld() as world:
        world.write((b"k", each, 0) for each in VALUES)
        yield world


@pytest.mark.slow
@pytest.mark.parametrize("name", CASES)
def test_a_reused_object_does_not_change_earlier_outputs(world, name):
    function, settings = CASES[name]
    world.process(function, **settings)
    found = [each.value or (each.headers[0][1] if each.headers else each.key) for each in world.records()]
    assert found == VALUES


def test_a_reused_buffer_does_not_change_the_results_of_earlier_tasks(world):
    ids = []

    def function(tasks):
        for task in tasks:
            ids.append(task.id)
            task.result = filled(task.value)
            yield None

    world.process(function, order="none", batch_size=3)
    tasks = [world.ask(lambda log, id=id: log.describe_task("in", id, group="g")) for id in ids]
    assert [each.result for each in tasks] == VALUES


def test_the_sides_of_a_join_do_not_share_a_reused_object():
    join = joins.interval(lambda a, b: b"%d %d" % (a.value["n"], b.value["n"]), before="1s", after="1s")
    driver = ProcessDriver(join, ["a", "b"], event_time=EventTime("1s"), value_deserializer=refilled)
    driver.send(b"1", b"k", topic="a", timestamp_ms=0)
    assert [each.value for each in driver.send(b"2", b"k", topic="b", timestamp_ms=0)] == [b"1 2"]


def add_into_the_value(total, record):
    record.value["n"] += total["n"]
    return record.value


def add_what_is_popped(total, record):
    return {"n": total["n"] + record.value.pop("n")}


def add_into_one_object(total, record):
    OBJECT["n"] = total["n"] + record.value["n"]
    return OBJECT


def sums(add, *, is_wrapped=False, **options):
    """Return all results of hopping windows that sum up the numbers 1 to 8."""
    function = window = windows.hopping("3s", "1s", add, {"n": 0}, **options)
    settings = {"event_time": EventTime(0), "value_deserializer": json.loads}
    if is_wrapped:
        function, settings["state"] = (lambda record, state: window(record, state)), window.state
    driver = ProcessDriver(function, **settings)
    sent = [driver.send(b'{"n": %d}' % n, b"k", timestamp_ms=5000 + 500 * n) for n in range(1, 9)]
    return [(each.key, json.loads(each.value)) for some in (*sent, driver.drain()) for each in some]


@pytest.mark.parametrize(
    "options",
    [{}, {"early": True}, {"is_wrapped": True}, {"serde": serde.Serde(serde.json.serialize, json.loads)}],
    ids=["plain", "early", "wrapped", "serde"],
)
@pytest.mark.parametrize("add", [add_into_the_value, add_what_is_popped, add_into_one_object])
def test_the_hopping_windows_of_a_record_share_nothing(add, options):
    assert sums(add, **options) == sums(
        lambda total, record: {"n": total["n"] + record.value["n"]}, **options
    )


def test_the_serde_and_the_key_of_a_window_may_reuse_a_buffer():
    def add(total, record):
        return {"n": total["n"] + record.value["n"]}

    def key_of(_key, start, _end):
        return b"%d" % start

    reusing = serde.Serde(lambda value: filled(serde.json.serialize(value)), json.loads)
    expected = sums(add, early=True, key=key_of)
    assert sums(add, early=True, serde=reusing, key=lambda *window: filled(key_of(*window))) == expected
