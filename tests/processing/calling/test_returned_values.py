"""Tests which records are written for what a function returns, with and without a serializer."""

import zlib
from dataclasses import dataclass

import numpy as np
import pandas as pd
import pydantic
import pytest

import raftlog
from raftlog import EventTime, Output, State, agg, serde, windows
from raftlog.errors import InvalidRecord, SerializationError
from raftlog.processing.calling.output_check import InvalidReturnValue
from raftlog.testing import ProcessDriver
from tests.processing.stateful_stage.state_kit import StateWorld

JSON = {"value_deserializer": serde.json, "value_serializer": serde.json}


class Order(pydantic.BaseModel):
    n: int


@dataclass
class Parts:
    parts: list[bytes]

    def __iter__(self):
        return iter(self.parts)


@pytest.fixture
def world():
    with StateWorld() as world:
        world.write((b"k", b'{"n":%d}' % n, 1000 + n) for n in range(2))
        yield world


def outputs(function, value=b"", **settings):
    driver = ProcessDriver(lambda record, _state: function(record), state=State(), **settings)
    return [(each.key, each.value) for each in driver.send(value, key="k")]


@pytest.mark.parametrize(
    ("made", "expected"),
    [
        ("text", [(b"k", b"text")]),
        ({"n": 1}, [(b"k", b'{"n":1}')]),
        (Order(n=1), [(b"k", b'{"n":1}')]),
        (["a", {}, None], [(b"k", b"a"), (b"k", b"{}")]),
        (Output([1, 2], 7), [(b"7", b"[1,2]")]),
        ((Output("a", "x"), b"b"), [(b"x", b"a"), (b"k", b"b")]),
        (Parts([b"a", b"b"]), [(b"k", b"a"), (b"k", b"b")]),
        (Parts([]), []),
    ],
)
def test_values_are_encoded(made, expected):
    assert outputs(lambda _: made) == expected


@pytest.mark.parametrize(
    ("made", "words"),
    [
        (("key", b"value"), "str, in a tuple"),
        ([(b"key", {"n": 1})], "dict, in a tuple"),
        ((b"key", [Order(n=1)]), "Order, in a tuple"),
        (pd.DataFrame({"n": [1]}), "DataFrame"),
        (pd.Series({"name": "ann"}), "Series"),
        (np.array(["a"]), "ndarray"),
        ([0.5], "float"),
    ],
)
def test_ambiguous_values_are_rejected(made, words):
    with pytest.raises(InvalidReturnValue, match=words):
        outputs(lambda _: made)


def test_a_generator_may_reuse_its_dict():
    def function(_record):
        value = {}
        for value["n"] in range(2):
            yield value

    assert outputs(function) == [(b"k", b'{"n":0}'), (b"k", b'{"n":1}')]


def test_content_that_json_cannot_represent_fails_the_record():
    with pytest.raises(SerializationError, match="nan"):
        outputs(lambda _: {"n": float("nan")})


def test_a_serializer_gets_the_value_but_not_the_key_and_must_return_bytes():
    assert outputs(lambda _: Output("a", "x"), value_serializer=serde.json) == [(b"x", b'"a"')]
    with pytest.raises(InvalidRecord, match="not str"):
        outputs(lambda _: 7, value_serializer=str)


@pytest.mark.parametrize("value", [b'{"n":1}', b'"text"', b"7", None])
@pytest.mark.parametrize("names", [[], ["value_serializer"], ["value_deserializer"], list(JSON)])
def test_a_returned_record_passes_its_key_and_value_on(names, value):
    assert outputs(lambda record: record, value, **dict.fromkeys(names, serde.json)) == [(b"k", value)]


def test_a_filter_keeps_the_fields_that_its_deserializer_ignores():
    for value, reader in ((b'{"n": 1, "address": "x"}', serde.pydantic(Order)), (b"null", serde.json)):
        assert outputs(lambda record: record, value, value_deserializer=reader) == [(b"k", value)]


def test_a_returned_record_whose_value_was_deserialized_is_serialized():
    def change(record):
        record.value.n += 1
        return record

    assert outputs(change, Order(n=1), value_deserializer=serde.pydantic(Order)) == [(b"k", b'{"n":2}')]
    packed = zlib.compress(b"text")
    zipped = {"value_deserializer": zlib.decompress, "value_serializer": zlib.compress}
    assert outputs(lambda record: record, packed, **zipped) == [(b"k", packed)]
    with pytest.raises(InvalidReturnValue, match="list of Records"):
        outputs(lambda record: [record], b"1", **JSON)


@pytest.mark.parametrize("settings", [{}, JSON, JSON | {"order": "none"}, {"batch_size": 2}])
def test_a_worker_passes_returned_records_on(world, settings):
    world.process(lambda given: given, **settings)
    assert sorted(world.values()) == ['{"n":0}', '{"n":1}']


@pytest.mark.parametrize("settings", [{}, JSON])
def test_a_data_frame_is_not_a_list_of_results(world, settings):
    frame = pd.DataFrame({"a": [1, 2], "b": [3, 4]})
    with pytest.raises(InvalidRecord, match=r"a DataFrame, .*to_dict\('records'\)"):
        world.process(lambda _: frame, batch_size=2, batch_ms=1000, **settings)
    world.process(lambda _: frame.to_dict("records"), batch_size=2, batch_ms=1000, **settings)
    assert world.values() == ['{"a":1,"b":3}', '{"a":2,"b":4}']


@pytest.mark.slow
def test_a_function_of_regroup_must_put_a_string_into_an_output(world):
    def process(function):
        world.process(lambda record: record, names=(raftlog.regroup("in", function), "out", "group"))

    with pytest.raises(InvalidRecord, match="could be a key or a value"):
        process(lambda _: "text")
    process(lambda record: Output("text", record.json()["n"]))
    assert sorted((each.key, each.value) for each in world.records()) == [(b"0", b"text"), (b"1", b"text")]


def test_the_key_function_of_a_window_may_return_an_integer(world):
    window = windows.tumbling("1s", {"n": agg.count()}, key=lambda _key, _start, end: end)
    world.process(window, until="drain", event_time=EventTime(0))
    assert [each.key for each in world.records()] == [b"2000"]


def test_the_state_of_a_driver_is_looked_up_like_a_table():
    def remember(record, state):
        state.value = record.json()

    driver = ProcessDriver(remember, state=State())
    driver.send([1], key=7)
    assert driver.state == {b"7": [1]}
    assert (driver.state[7], driver.state.get("7"), 7 in driver.state, 8 in driver.state) == (
        [1],
        [1],
        True,
        False,
    )
