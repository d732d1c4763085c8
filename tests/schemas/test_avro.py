"""Tests Avro values whose schemas come from a schema registry."""

import io
import pickle
import struct
from decimal import Context, Decimal
from typing import Any
from uuid import UUID

import fastavro
import pyarrow as pa
import pytest
from confluent_kafka.schema_registry import SchemaReference
from hypothesis import given, settings
from hypothesis import strategies as st

from raftlog.errors import ConfigError, InvalidRecord
from raftlog.schemas.avro_schema import AvroSchema
from raftlog.schemas.avro_types import column_of
from raftlog.schemas.avro_writing import avro_of
from tests.random_inputs import inputs
from tests.schemas.schema_kit import ADDRESS, ORDER, VALUE, Fixture, decode, record, written


@pytest.fixture
def subject(request: pytest.FixtureRequest) -> Fixture:
    return Fixture(request.node.name)


def refuse_single(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(AvroSchema, "_one_by_one", lambda *_: pytest.fail("not decoded in bulk"))


def test_values_are_decoded_in_bulk(subject: Fixture, monkeypatch: pytest.MonkeyPatch) -> None:
    number = subject.register(ORDER)
    schema = subject.of_topic()
    refuse_single(monkeypatch)
    values = [written(number, ORDER, VALUE | {"id": each}) for each in range(500)]
    columns, reasons = decode(schema, *values)
    assert (columns.to_pylist(), reasons) == ([VALUE | {"id": each} for each in range(500)], {})
    assert schema.required == {each["name"] for each in ORDER["fields"]} - {"name", "work"}
    assert schema.encode(columns).to_pylist() == values
    assert decode(pickle.loads(pickle.dumps(schema)), *values).columns.equals(columns)


LOWEST_OF_A_SIZE = [-(2 ** (8 * size - 1)) for size in range(1, 16)]
"""fastavro writes these decimals with one byte more than they need, which has the same meaning."""

kinds: dict[str, tuple[Any, st.SearchStrategy[Any]]] = {
    "int": ("int", st.integers(-(2**31), 2**31 - 1)),
    "long": (["null", "long"], st.none() | st.integers(-(2**63), 2**63 - 1)),
    "double": ("double", st.floats(allow_nan=False)),
    "float": (["float", "null"], st.none() | st.floats(width=32, allow_nan=False)),
    "bool": (["null", "boolean"], st.none() | st.booleans()),
    "text": ("string", st.text(max_size=200)),
    "bytes": (["bytes"], st.binary(max_size=5)),
    "decimal": (
        {"type": "bytes", "logicalType": "decimal", "precision": 38, "scale": 2},
        st.integers(-(10**38) + 1, 10**38 - 1)
        .filter(lambda number: number not in LOWEST_OF_A_SIZE)
        .map(lambda number: Decimal(number).scaleb(-2, Context(prec=40))),
    ),
    "fixed": (
        {"type": "fixed", "name": "F", "size": 5, "logicalType": "decimal", "precision": 9, "scale": 0},
        st.integers(-(10**9) + 1, 10**9 - 1).map(Decimal),
    ),
    "lists": (
        {"type": "array", "items": ["null", {"type": "array", "items": "string"}]},
        st.lists(st.none() | st.lists(st.text(max_size=2), max_size=2), max_size=3),
    ),
    "map": (
        {"type": "map", "values": "long"},
        st.dictionaries(st.text(max_size=2), st.integers(0, 9), max_size=2),
    ),
    "enum": (
        ["null", {"type": "enum", "name": "E", "symbols": ["A", "B"]}],
        st.sampled_from([None, "A", "B"]),
    ),
    "inner": (["null", ADDRESS], st.none() | st.fixed_dictionaries({"city": st.text(max_size=2)})),
}


@pytest.mark.slow
@settings(max_examples=inputs(60))
@given(st.lists(st.fixed_dictionaries({name: values for name, (_, values) in kinds.items()}), max_size=12))
def test_columns_are_written_as_fastavro_writes_each_row(rows: list[dict[str, Any]]) -> None:
    schema = fastavro.parse_schema(record(**{name: kind for name, (kind, _) in kinds.items()}), expand=True)
    columns = pa.array(rows, column_of(schema).type)
    assert avro_of(columns, schema).to_pylist() == [written(0, schema, row)[5:] for row in rows]


def test_fastavro_reads_the_lowest_decimal_of_each_size() -> None:
    schema = fastavro.parse_schema(record(decimal=kinds["decimal"][0]), expand=True)
    rows = [{"decimal": Decimal(number).scaleb(-2, Context(prec=40))} for number in LOWEST_OF_A_SIZE]
    values = avro_of(pa.array(rows, column_of(schema).type), schema).to_pylist()
    assert [fastavro.schemaless_reader(io.BytesIO(value), schema) for value in values] == rows


def test_bad_value_affects_only_its_own_row(subject: Fixture) -> None:
    schema = record(id="long", name="string")
    number = subject.register(schema)
    values = [written(number, schema, {"id": each, "name": "x" * (each % 5)}) for each in range(1000)]
    values[5] += b"\0"
    values[300] = values[300][:-1]
    values[301] = b"{}"
    values[700] = struct.pack(">bI", 0, 77) + b"\2"
    values[999] = b""
    columns, reasons = decode(subject.of_topic(), *values)
    assert sorted(reasons) == [5, 300, 301, 700, 999]
    assert "1 bytes are left over" in reasons[5]
    assert reasons[301] == reasons[999] == "the value does not begin with a schema id"
    assert "has no schema 77" in reasons[700]
    assert [row and row["id"] for row in columns.to_pylist()] == [
        None if each in reasons else each for each in range(1000)
    ]


def test_earlier_schemas_are_converted(subject: Fixture, monkeypatch: pytest.MonkeyPatch) -> None:
    old, new = record(gone="string", id="int", x=["null", "int"]), record(id="long", x=["null", "long"])
    new["fields"].append({"name": "more", "type": "string", "default": "none"})
    first = subject.register(old)
    second = subject.register(new)
    schema = subject.of_topic()
    refuse_single(monkeypatch)
    values = [
        written(first, old, {"gone": "x", "id": 1, "x": 2}),
        written(second, new, {"id": 2**40, "x": None, "more": "m"}),
        written(first, old, {"gone": "x", "id": 3, "x": None}),
    ]
    assert decode(schema, *values).columns.to_pylist() == [
        {"id": 1, "x": 2, "more": "none"},
        {"id": 2**40, "x": None, "more": "m"},
        {"id": 3, "x": None, "more": "none"},
    ]


def test_types_that_are_read_one_by_one(subject: Fixture) -> None:
    schema = record(
        labels={"type": "map", "values": ["null", "long"]},
        either=["null", "string", "long", ADDRESS],
        number=["int", "double"],
        id={"type": "string", "logicalType": "uuid"},
    )
    number = subject.register(schema)
    found = subject.of_topic()
    some = [
        {"labels": {"a": 1, "b": None}, "either": "x", "number": 1.5, "id": UUID(int=1)},
        {"labels": {}, "either": {"city": "B"}, "number": 2, "id": UUID(int=2)},
        {"labels": {}, "either": None, "number": 2, "id": UUID(int=2)},
    ]
    columns, reasons = decode(found, *(written(number, schema, each) for each in some))
    assert reasons == {}
    assert columns.to_pylist()[:2] == [
        {"labels": [("a", 1), ("b", None)], "either": '"x"', "number": 1.5, "id": str(UUID(int=1))},
        {"labels": [], "either": '{"city": "B"}', "number": 2.0, "id": str(UUID(int=2))},
    ]
    again = decode(found, *found.encode(columns).to_pylist())
    assert (again.columns.equals(columns), again.reasons) == (True, {})


def test_a_schema_may_refer_to_others_and_be_named_in_a_header(subject: Fixture) -> None:
    subject.register(ADDRESS, subject="address")
    whole = record(home="Address", work="Address")
    number = subject.register(whole, [SchemaReference("Address", "address", 1)])
    value = {"home": {"city": "B"}, "work": {"city": "C"}}
    data = written(number, record(home=ADDRESS, work="Address"), value)
    kind = pa.list_(pa.struct({"key": pa.string(), "value": pa.binary()}))
    headers = pa.array(
        [[], [{"key": "x", "value": b""}, {"key": "__value_schema_id", "value": data[:5]}]], kind
    )
    columns, reasons = decode(subject.of_topic(), data, data[5:], headers=headers)
    assert (columns.to_pylist(), reasons) == ([value, value], {})


def test_unsupported_or_missing_schemas_are_rejected(subject: Fixture) -> None:
    with pytest.raises(ConfigError, match="has no subject 't-value'"):
        subject.of_topic()
    subject.register(record(next=["null", "Order"]))
    with pytest.raises(ConfigError, match="contains itself"):
        subject.of_topic()
    subject.register("string")
    with pytest.raises(ConfigError, match="must be a record"):
        subject.of_topic()


def test_a_row_that_does_not_fit_is_not_written(subject: Fixture) -> None:
    subject.register(record(id="long"))
    schema = subject.of_topic()
    with pytest.raises(InvalidRecord, match="row 1 does not match the schema"):
        schema.encode(pa.array([{"id": 1}, {"id": None}], schema.kind))
