"""Malformed or hostile values from one writer affect only their own rows, never those of other writers."""

import json
import re
import struct
from decimal import Decimal
from functools import cache

import fastavro
import pyarrow as pa
import pytest
from confluent_kafka.schema_registry import Schema
from hypothesis import example, given, settings
from hypothesis import strategies as st

from raftlog.errors import ConfigError
from raftlog.record.layout import varint
from raftlog.schemas.avro_limits import EMPTY_MAX
from raftlog.schemas.inferring import infer_schema
from raftlog.schemas.partial_rows import Loss
from raftlog.schemas.registry_client import MISS_S, MISSES_MAX
from raftlog.schemas.schema_arguments import schema_of
from raftlog.schemas.shapes import FIELDS_MAX
from tests.random_inputs import damaged, damages, inputs
from tests.schemas.schema_kit import ORDER, VALUE, Fixture, Order, decode, order, record, written

NOTHING = {"type": "record", "name": "Nothing", "fields": [{"name": "a", "type": "null"}]}
NO_BYTES = {"type": "fixed", "name": "Nil", "size": 0}
PAYMENT = record(user="string", amount="long")


@pytest.fixture
def subject(request):
    return Fixture(re.sub(r"\W", "-", request.node.name))


def named(number, body=b""):
    return struct.pack(">bI", 0, number) + body


# -- Avro ----------------------------------------------------------------------------------------------------


def test_values_cannot_forge_the_separators_between_them(subject) -> None:
    number = subject.register(PAYMENT)

    def payment(user, amount):
        return written(number, PAYMENT, {"user": user, "amount": amount})[5:]

    anns = payment("ann", 5)
    first = payment("eve", 1) + struct.pack("<q", 0) + payment("ann", 999) + struct.pack("<q", 1)
    # The first value ends with a forged string length. If the values were decoded as one buffer, that string
    # would include all of Ann's value.
    bodies = first + varint(8 + len(anns) + 8), anns, varint(7)
    columns, reasons = decode(subject.of_topic(), *(named(number, each) for each in bodies))
    assert (columns.to_pylist(), [*reasons]) == ([None, {"user": "ann", "amount": 5}, None], [0, 2])


@pytest.mark.quick_cases("null")
@pytest.mark.parametrize("item", ["null", NOTHING, NO_BYTES])
def test_lists_of_zero_byte_items_are_limited(subject, item) -> None:
    number = subject.register(record(lists={"type": "array", "items": {"type": "array", "items": item}}))
    if item is NO_BYTES and fastavro.__version_info__ >= (1, 16):
        with pytest.raises(ConfigError, match="fastavro rejects it: fixed size must be a positive"):
            subject.of_topic()
        return
    few, many = varint(3) + b"\0", varint(EMPTY_MAX // 2) + b"\0"
    bodies = [
        varint(1) + few + b"\0",
        varint(1) + varint(100 * EMPTY_MAX) + b"\0\0",
        varint(1) + varint(-100 * EMPTY_MAX) + b"\0\0\0",
        varint(9) + 9 * many + b"\0",
    ]
    columns, reasons = decode(subject.of_topic(), *(named(number, each) for each in bodies))
    assert len(columns[0].as_py()["lists"][0]) == 3
    assert [*reasons] == [1, 2, 3]
    assert all("items that take no bytes" in each for each in reasons.values())


def test_oversized_decimal_is_rejected_without_computing_it(subject) -> None:
    schema = record(note="string", price={"type": "bytes", "logicalType": "decimal", "precision": 50})
    number = subject.register(schema)
    right = written(number, schema, {"note": "x" * 5000, "price": Decimal(7)})
    columns, reasons = decode(subject.of_topic(), right, named(number, b"\0" + varint(9000) + 9000 * b"\1"))
    assert columns[0].as_py()["price"] == 7
    too_long = "a decimal of 9,000 bytes is too long: the limit is 1,024 bytes"
    assert reasons == {1: f"not valid Avro for schema {number}: {too_long}"}


def test_a_value_may_name_any_schema_of_the_registry(subject) -> None:
    doubling = {"type": "record", "name": "R0", "fields": [{"name": "a", "type": "int"}]}
    for depth in range(1, 40):
        fields = [{"name": "a", "type": doubling}, {"name": "b", "type": f"R{depth - 1}"}]
        doubling = {"type": "record", "name": f"R{depth}", "fields": fields}
    others = {
        "is PROTOBUF, not Avro": Schema('syntax = "proto3";', "PROTOBUF"),
        "cannot be used": Schema("{", "AVRO"),
        "contains itself": Schema(json.dumps(record(next=["null", "Order"])), "AVRO"),
        "more than 100,000 fields": Schema(json.dumps(doubling), "AVRO"),
        "not valid Avro for schema": Schema('"string"', "AVRO"),
    }
    values = [named(subject.client.register_schema("other", each), b"\0") for each in others.values()]
    right = written(subject.register(PAYMENT), PAYMENT, {"user": "ann", "amount": 5})
    columns, reasons = decode(subject.of_topic(), *values, right)
    assert columns.to_pylist() == [*len(others) * [None], {"user": "ann", "amount": 5}]
    for row, reason in enumerate(others):
        assert reason in reasons[row]


def test_unknown_ids_cost_few_requests_and_hide_no_version(subject, monkeypatch) -> None:
    old = record(user="string", amount="int")
    first, latest = subject.register(old), subject.register(PAYMENT)
    foreign = subject.register(PAYMENT | {"doc": "another"}, subject="other")
    schema, connection, now = subject.of_topic(), subject.registry._connection(), [0.0]
    asked, get_schema = [], subject.client.get_schema
    monkeypatch.setattr(connection, "_clock", lambda: now[0])
    monkeypatch.setattr(
        subject.client, "get_schema", lambda key, scope: asked.append(key) or get_schema(key, scope)
    )
    value = {"user": "ann", "amount": 5}
    unknown = [named(foreign + each) for each in range(1, 501)]

    columns, reasons = decode(schema, *unknown, written(first, old, value), written(latest, PAYMENT, value))
    assert (columns.to_pylist()[500:], len(reasons)) == ([value, value], 500)
    assert "has no schema" in reasons[0]
    assert "is not a version of subject 't-value'" in reasons[499]
    newer = subject.register(PAYMENT | {"doc": "newer"})
    assert newer in asked, "the test needs a schema id whose lookup has already failed once"
    others = [named(each) for each in range(1000, 1500)]
    columns, reasons = decode(schema, *others, written(newer, PAYMENT, value))
    assert (columns[500].as_py(), len(asked)) == (value, MISSES_MAX)

    now[0] += MISS_S
    assert decode(schema, written(foreign, PAYMENT, value)).reasons == {}


# -- arbitrary bytes -----------------------------------------------------------------------------------------

SLOW = record(
    labels={"type": "map", "values": ["null", "long"]},
    either=["null", "string", "double"],
    nothing={"type": "array", "items": NOTHING},
    price={"type": "bytes", "logicalType": "decimal", "precision": 50},
)
COLUMNS = pa.schema(
    {
        "id": pa.int32(),
        "at": pa.timestamp("us", "UTC"),
        "price": pa.decimal128(9, 2),
        "tags": pa.list_(pa.struct({"name": pa.string(), "size": pa.float32()})),
    }
)
TEXT = b'{"id":%d,"at":"2026-01-01T10:00:00Z","price":1.25,"tags":[{"name":"\\u00fc","size":1e3},null]}'


@cache
def kind_of(name):
    """Return a schema of the named format, and two valid values for it."""
    if name == "json":
        return schema_of(COLUMNS, "t"), [TEXT % 1, named(1, TEXT % 2)]
    if name == "protobuf":
        return schema_of(Order, "t"), [
            order(1).SerializeToString(),
            named(1, b"\2\2" + order(2).SerializeToString()),
        ]
    subject = Fixture(f"strangers-{name}")
    if name == "avro":
        number = subject.register(ORDER)
        return subject.of_topic(), [written(number, ORDER, VALUE | {"id": each}) for each in (1, 2)]
    number = subject.register(SLOW)
    value = {"labels": {"a": 1, "b": None}, "nothing": [{"a": None}], "price": Decimal(7)}
    return subject.of_topic(), [written(number, SLOW, value | {"either": each}) for each in ("x", 0.5)]


@pytest.mark.slow
@pytest.mark.parser
@pytest.mark.parametrize("name", ["json", "protobuf", "avro", "avro one by one"])
@settings(max_examples=inputs(40))
@given(before=damages, after=damages, twice=st.booleans())
@example(before=[], after=[(66, 0, b"\x80")], twice=False)  # In Avro, this is an invalid time of day.
def test_damaged_values_affect_only_their_own_rows(name, before, after, twice) -> None:
    schema, (one, two) = kind_of(name)
    first = damaged(one, before) + (one if twice else b"")
    columns, reasons = decode(schema, first, one, damaged(two, after), two)
    assert columns.take([1, 3]).equals(decode(schema, one, two).columns)
    # A row with a Loss keeps its other fields.
    invalid = {row for row, reason in reasons.items() if not isinstance(reason, Loss)}
    assert invalid == {row for row, is_null in enumerate(columns.is_null().to_pylist()) if is_null}
    assert set(reasons) <= {0, 2}


@pytest.mark.slow
@pytest.mark.parser
@settings(max_examples=inputs(30))
@given(name=st.none() | st.binary(max_size=20), changes=damages)
def test_any_header_is_parsed_to_a_schema_or_to_none(name, changes) -> None:
    schema, (one, two) = kind_of("avro")
    pairs = [[{"key": "__value_schema_id", "value": each}] for each in (name, damaged(one[:5], changes))]
    headers = pa.array([*pairs, []], pa.list_(pa.struct({"key": pa.string(), "value": pa.binary()})))
    columns, _ = decode(schema, one[5:], one[5:], two, headers=headers)
    assert columns[2].as_py() == VALUE | {"id": 2}


def test_overflowing_protobuf_length_affects_only_its_own_row() -> None:
    schema, (one, _) = kind_of("protobuf")
    columns, reasons = decode(schema, b"\x12\xfe" + 8 * b"\xff" + b"\x01", one)
    assert ([*reasons], columns[1].as_py()["id"]) == ([0], 1)


ODD = [b'"\\ud800"', b'{"\\ud800":1}', b'{"\\u0000":{}}', b"1e999", b"[[],{}]", 600 * b"[" + 600 * b"]"]
WIDE = json.dumps({f"name {each}": 1 for each in range(FIELDS_MAX + 1)}).encode()


@pytest.mark.slow
@pytest.mark.parser
@settings(max_examples=inputs(30))
@given(changes=damages, odd=st.sampled_from([WIDE, *(b'{"more":%s}' % each for each in ODD)]))
def test_bad_values_in_a_sample_do_not_prevent_inference(changes, odd) -> None:
    values = [TEXT % 1, damaged(TEXT % 2, changes), odd]
    assert 0 not in decode(infer_schema(values), *values).reasons
