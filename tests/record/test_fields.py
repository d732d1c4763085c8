"""Tests for reading fields and times by name."""

import json
import pickle
from datetime import UTC, datetime
from decimal import Decimal
from http import HTTPStatus
from types import NoneType, SimpleNamespace
from uuid import UUID

import pytest

from raftlog import Record
from raftlog.errors import ConfigError, InvalidField
from raftlog.model.time_field import TimeField
from raftlog.record.fields import Field, FieldReader, name_of, path_of

NUMBERS = frozenset({int, float, NoneType})


def reader(name, types=NUMBERS, is_optional=False):
    return pickle.loads(pickle.dumps(FieldReader([Field(path_of(name), types, is_optional)])))


def forms(value):
    """Return a value as JSON, as a dict and as an object with attributes."""
    data = json.dumps(value).encode()
    return data, value, json.loads(data, object_hook=lambda each: SimpleNamespace(**each))


@pytest.mark.parametrize("is_optional", [False, True])
@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("a", {"a": 2**70 + 1, "b": "x"}),
        ("a.a", {"a": {"a": 2**70 + 1}, "a.a": 0}),
        ("`a.b`.c", {"a.b": {"c": 2**70 + 1}}),
        ("`a[0]`.$b", {"a[0]": {"$b": 2**70 + 1}}),
        ("`a``b`", {"a`b": 2**70 + 1}),
        ("größe in m", {"größe in m": 2**70 + 1}),
        ('a."b\\', {"a": {'"b\\': 2**70 + 1}}),
    ],
)
def test_a_name_selects_its_field(name, value, is_optional):
    assert name_of(path_of(name)) == name
    for each in forms(value):
        assert reader(name, is_optional=is_optional).read(each) == [2**70 + 1]


@pytest.mark.parametrize(
    "name", ["", ".", "a.", "a..b", "`a", "a`b`", "``", "$.a", "a[0]", "a.*", None, b"a", len]
)
def test_invalid_names_are_rejected(name):
    with pytest.raises(ConfigError, match="must be the name of a field"):
        path_of(name)


@pytest.mark.parametrize("value", [{}, {"a": None}, {"a": {}}])
def test_only_an_optional_field_may_be_missing(value):
    for each in forms(value):
        assert reader("a.b", is_optional=True).read(each) == [None]
        with pytest.raises(InvalidField, match=r"'a\.b' is missing"):
            reader("a.b").read(each)


@pytest.mark.parametrize(
    ("value", "message"),
    [
        (None, "must be an object with the field 'a', got null"),
        (b"[1]", "got an array"),
        (b'{"a":1}{"a":2}', "must be a JSON object"),
        (b'{"a":"\xff"}', "must be a JSON object"),
        (b'{"a":1,"b":NaN}', "JSON has no NaN"),
        (b'{"a":1e999}', "out of range"),
        (b'{"a":"12"}', "must be an integer, a float or null, got a string"),
        (b'{"a":true}', "got a boolean"),
        (b'{"A":1,"x.y":2}', "the value has 'A', '`x.y`'"),
        ({"a": float("nan")}, "must be a finite number"),
        ({"a": Decimal("0.1")}, "Decimal .convert it"),
    ],
)
def test_errors_say_what_was_found(value, message):
    with pytest.raises(InvalidField, match=message):
        reader("a").read(value)


def test_objects_from_a_deserializer_become_plain_values():
    read = reader("a", frozenset({int, str})).read
    assert repr(read({"a": HTTPStatus.OK})) == "[200]"
    assert read({"a": UUID(int=1)}) == [str(UUID(int=1))]


def time_of(at):
    return TimeField("at")(Record("in", 0, 0, 0, None, {"at": at}))


def test_times_may_be_milliseconds_or_have_a_zone():
    moment = datetime(2023, 11, 14, 22, 13, 20, 123999, UTC)
    for at in (1700000000123, 1700000000123.9, moment, "2023-11-14T23:13:20.123999999+01:00"):
        assert time_of(at) == 1700000000123
    assert time_of(30_000) == 30_000


@pytest.mark.parametrize(
    ("at", "message"),
    [
        (20260301, "a date"),
        (1700000000, "in seconds"),
        (1700000000.5, "in seconds"),
        (1700000000123456, "in microseconds"),
        ("2023-11-14T22:13:20", "no time zone"),
        (datetime(2023, 11, 14), "no time zone"),
        ("2023-11-14T12.5Z", "a fraction of|is neither"),  # Python 3.14 rejects this by itself.
        ("yesterday", "is neither"),
        (None, "got null"),
    ],
)
def test_ambiguous_times_are_rejected(at, message):
    with pytest.raises(InvalidField, match=message):
        time_of(at)


@pytest.mark.parametrize("holder", [({}, {}), Decimal(1), datetime(2020, 1, 1), b"{}", "text"])
def test_a_value_without_fields_does_not_pass_for_a_missing_optional_field(holder):
    with pytest.raises(InvalidField, match="must be an object"):
        reader("a.b", is_optional=True).read({"a": holder})


def test_the_fields_of_an_object_are_listed_if_one_is_missing():
    with pytest.raises(InvalidField, match="has 'amount'"):
        reader("amuont").read(SimpleNamespace(amount=1))


def test_equal_times_in_different_zones_are_the_same_value():
    read = reader("a", frozenset({str})).read
    assert read({"a": datetime.fromisoformat("2020-01-01T01:00+01:00")}) == ["2020-01-01T00:00:00+00:00"]


def test_protobuf_messages():
    optional = pytest.importorskip("google.protobuf.descriptor_pb2").FieldDescriptorProto
    timestamp = pytest.importorskip("google.protobuf.timestamp_pb2").Timestamp
    assert [reader("number").read(each) for each in (optional(), optional(number=0))] == [[None], [0]]
    assert reader("nanos").read(timestamp()) == [0], "this field cannot tell 0 from being unset"
    assert time_of(timestamp(seconds=1700000000, nanos=5_000_000)) == 1700000000005
