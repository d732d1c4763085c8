"""Tests how keys and values are encoded without a serializer, and ``Record.json``."""

import enum
from dataclasses import dataclass

import msgspec
import numpy as np
import pydantic
import pytest

from raftlog import Output, serde
from raftlog.errors import DeserializationError, InvalidRecord, SerializationError
from raftlog.record.arrow_rows import as_column
from raftlog.record.encoding import encode_group_key, encode_key, encode_value
from raftlog.record.types import Record


class Model(pydantic.BaseModel):
    x: float = pydantic.Field(alias="X")


class Struct(msgspec.Struct):
    x: int


@dataclass
class Data:
    x: int


class Level(enum.IntEnum):
    HIGH = 3


Colour = enum.Enum("Colour", {"RED": "red"}, type=str)


@pytest.mark.parametrize(
    ("value", "data"),
    [
        (bytearray(b"\xff"), b"\xff"),
        ("ü", "ü".encode()),
        ("", b""),
        (Colour.RED, b"red"),
        ({}, b"{}"),
        ([1, "a", np.int64(2)], b'[1,"a",2]'),
        (Data(1), b'{"x":1}'),
        (Struct(1), b'{"x":1}'),
        (Model(X=1), serde.pydantic(Model).serialize(Model(X=1))),
        ({"all": [Model(X=1), None]}, b'{"all":[{"x":1.0},null]}'),
    ],
)
def test_values_are_text_or_json(value, data):
    assert encode_value(value) == data


@pytest.mark.parametrize(
    "value", [7, 0.5, True, ("k", "v"), {"a"}, np.ones(2), Data, Output(b""), Record("t", 0, 0, 0, None, b"")]
)
def test_other_values_are_rejected(value):
    with pytest.raises(InvalidRecord, match=f"got {type(value).__name__} "):
        encode_value(value)


@pytest.mark.parametrize("value", ["\ud800", {"a": object()}, [float("nan")], [Model(X=float("inf"))]])
def test_content_that_cannot_be_encoded_is_rejected(value):
    with pytest.raises(SerializationError):
        encode_value(value)


@pytest.mark.parametrize(
    ("key", "data"),
    [
        (b"\xff", b"\xff"),
        ("ü", "ü".encode()),
        (-7, b"-7"),
        (True, b"true"),
        (np.int32(7), b"7"),
        (np.str_("a"), b"a"),
        (Level.HIGH, b"3"),
        (Colour.RED, b"red"),
    ],
)
def test_a_key_has_the_bytes_that_regroup_gives_it(key, data):
    assert encode_key(key) == encode_group_key(key) == data


@pytest.mark.parametrize("key", [7.0, ("a", "b"), {"a": 1}])
def test_other_keys_are_rejected(key):
    with pytest.raises(InvalidRecord, match=f"got {type(key).__name__} "):
        encode_key(key)


def test_columns_of_numbers_keep_their_raw_bytes_and_other_columns_are_encoded():
    assert as_column(np.array([7], np.int16), "value").to_pylist() == [b"\7\0"]
    assert as_column([7, "a", None], "key").to_pylist() == [b"7", b"a", None]
    assert as_column(np.array(["a", "bc"]), "key").to_pylist() == [b"a", b"bc"]
    assert as_column(np.array([{"a": 1}, None]), "value").to_pylist() == [b'{"a":1}', None]


def test_integer_keys_in_an_array_are_rejected_with_both_remedies():
    keys = np.array([7], np.int16)
    with pytest.raises(InvalidRecord, match=r"keys\.tolist\(\) .* keys\.view\('V2'\)"):
        as_column(keys, "key")
    assert as_column(keys.tolist(), "key").to_pylist() == [b"7"]
    assert as_column(keys.view("V2"), "key").to_pylist() == [b"\7\0"]


def test_json_parses_the_value():
    assert Record("t", 0, 0, 0, None, b'{"a": [1]}').json() == {"a": [1]}
    assert Record("t", 0, 0, 0, None, None).json() is None


@pytest.mark.parametrize(
    "value", [b"", b"{", b'"\xff"', b"[" * 100_000, "7", {}], ids=lambda each: f"{each!r:.9}"
)
def test_the_error_of_json_names_the_record(value):
    with pytest.raises(DeserializationError, match=r"t\[2\] at offset 5 as JSON") as caught:
        Record("t", 2, 5, 0, None, value).json()
    assert (caught.value.topic, caught.value.partition, caught.value.offset) == ("t", 2, 5)
    assert ("use .value" in str(caught.value)) == (not isinstance(value, bytes))
