"""Tests Avro values written with an older schema, and keys and JSON Schema from a registry."""

import json
import pickle
from datetime import UTC, datetime
from decimal import Decimal
from io import BytesIO
from uuid import uuid4

import fastavro
import pyarrow as pa
import pytest
from confluent_kafka.schema_registry import Schema, SchemaReference

from raftlog.errors import ConfigError, InvalidRecord
from raftlog.schemas import Registry
from raftlog.schemas.keys import Keys
from raftlog.schemas.schema_arguments import schema_of

MAP = {"type": "map", "values": "long"}
"""A record with a field of this type cannot be decoded in bulk, so this forces the slow path."""


@pytest.fixture
def registry():
    return Registry(f"mock://{uuid4()}")


def register(registry, schema, kind="AVRO", subject="t-value", references=()):
    """Register a schema, and return the prefix of values that use it: a zero byte and the schema id."""
    number = registry._connection()._client.register_schema(
        subject, Schema(json.dumps(schema), kind, list(references))
    )
    return b"\0" + number.to_bytes(4, "big")


def avro(registry, schema, value, subject="others"):
    data = BytesIO()
    fastavro.schemaless_writer(data, fastavro.parse_schema(schema), value)
    return register(registry, schema, subject=subject) + data.getvalue()


def record(name, *fields, **more):
    return {"type": "record", "name": name, "fields": [{"name": "id", "type": "long"}, *fields]} | more


def read(registry, written, value, latest):
    given = avro(registry, written, value)
    register(registry, latest)
    columns, reasons = schema_of(registry, "t").decode(pa.array([given]))
    return reasons.get(0) or columns[0].as_py()


def test_record_with_a_different_name_is_rejected(registry) -> None:
    assert "describes records named Cancelled, not Created" in read(
        registry, record("Cancelled"), {"id": 1}, record("Created")
    )


@pytest.mark.quick_cases("namespace")
@pytest.mark.parametrize(
    "latest", [record("b.Order"), record("Purchase", aliases=["Order"])], ids=["namespace", "alias"]
)
def test_name_matching_ignores_namespaces_and_honours_aliases(registry, latest) -> None:
    assert read(registry, record("a.Order"), {"id": 1}, latest) == {"id": 1}


def test_names_of_nested_records_must_match(registry) -> None:
    written, latest = (
        record("Order", {"name": "by", "type": ["null", record(name)]}) for name in ("Cat", "Dog")
    )
    assert "not valid Avro for schema" in read(registry, written, {"id": 1, "by": {"id": 2}}, latest)


@pytest.mark.quick_cases("False")
@pytest.mark.parametrize("slow", [False, True])
def test_missing_fields_get_their_defaults(registry, slow) -> None:
    money = {"type": "bytes", "logicalType": "decimal", "precision": 9, "scale": 2}
    old = [{"name": "m", "type": MAP}] if slow else []
    new = [
        {"name": "fee", "type": money, "default": "\u00ff\u0085"},
        {"name": "mark", "type": "bytes", "default": "\u00ff"},
        {"name": "at", "type": {"type": "long", "logicalType": "timestamp-millis"}, "default": 1000},
        {"name": "tags", "type": {"type": "array", "items": "string"}, "default": []},
    ]
    row = read(registry, record("Order", *old), {"id": 1, "m": {}}, record("Order", *old, *new))
    at = datetime(1970, 1, 1, 0, 0, 1, tzinfo=UTC)
    assert [row[name] for name in ("fee", "mark", "at", "tags")] == [Decimal("-1.23"), b"\xff", at, []]
    assert schema_of(registry, "t").defaults["fee"].as_py() == Decimal("-1.23"), (
        "the default should also be available for writing rows"
    )


def test_removed_enum_symbol_becomes_the_default(registry) -> None:
    def order(**kind):
        return record("Order", {"name": "kind", "type": {"type": "enum", "name": "Kind"} | kind})

    latest = order(symbols=["A", "OTHER"], default="OTHER")
    assert read(registry, order(symbols=["A", "B"]), {"id": 1, "kind": "B"}, latest)["kind"] == "OTHER"


@pytest.mark.quick_cases("record")
@pytest.mark.parametrize(
    ("schema", "key"),
    [("string", "ü"), ("long", -7), (record("Key"), {"id": 3})],
    ids=["text", "long", "record"],
)
def test_keys_of_avro(registry, schema, key) -> None:
    given = avro(registry, schema, key, "t-key")
    keys = pickle.loads(pickle.dumps(Keys(schema_of(registry, "t", of_keys=True))))
    names = [[], [], [], [{"key": "__key_schema_id", "value": given[:5]}]]
    column, reasons = keys.decode(pa.array([given, None, b"x", given[5:]]), pa.array(names))
    assert (column.to_pylist(), [*reasons]) == ([key, None, None, key], [2])
    assert keys.encode(column).to_pylist() == [given, None, None, given]


@pytest.mark.parametrize(
    ("kind", "given", "key"),
    [
        (pa.string(), "ü".encode(), "ü"),
        (pa.int32(), b"\xff\xff\xff\xfe", -2),
        (pa.float64(), b"\x3f\xf8" + bytes(6), 1.5),
    ],
)
def test_plain_keys(kind, given, key) -> None:
    keys = Keys(schema_of(kind, "t", of_keys=True))
    column, reasons = keys.decode(pa.array([None, b"\xff", given]), None)
    assert (column.type, column.to_pylist(), [*reasons]) == (kind, [None, None, key], [1])
    assert keys.encode(column).to_pylist() == [None, None, given]
    with pytest.raises(ConfigError, match="must be string, one of int16"):
        schema_of(pa.bool_(), "t", of_keys=True)


ORDER = {
    "type": "object",
    "properties": {
        "note": {"type": "string"},
        "id": {"type": "integer", "minimum": 1},
        "at": {"type": "string", "format": "date-time"},
        "price": {"oneOf": [{"type": "null"}, {"type": "number"}]},
        "kind": {"enum": ["a", "b"]},
        "home": {"$ref": "address.json"},
        "lines": {"type": "array", "items": {"$ref": "#/definitions/line"}},
        "counts": {"type": "object", "additionalProperties": {"type": "integer"}},
        "parent": {"$ref": "#"},
    },
    "required": ["id", "price"],
    "definitions": {"line": {"allOf": [{"properties": {"sku": {"type": "string"}}}, {"required": ["sku"]}]}},
}


def test_json_schema(registry) -> None:
    register(registry, {"properties": {"city": {"type": ["string", "null"]}}}, "JSON", "address")
    before = register(registry, ORDER, "JSON", references=[SchemaReference("address.json", "address", 1)])
    schema = pickle.loads(pickle.dumps(schema_of(registry, "t")))
    assert {each.name: each.type for each in schema.kind} == {
        "note": pa.string(),
        "id": pa.int64(),
        "at": pa.timestamp("us", "UTC"),
        "price": pa.float64(),
        "kind": pa.string(),
        "home": pa.struct({"city": pa.string()}),
        "lines": pa.list_(pa.struct({"sku": pa.string()})),
        "counts": pa.map_(pa.string(), pa.int64()),
        "parent": pa.string(),
    }
    values = [
        {
            "id": 1,
            "price": None,
            "home": {"city": "B"},
            "lines": [{"sku": "x"}],
            "parent": {"id": 2, "price": 1},
        },
        {"note": "n", "id": 2, "price": 1.5, "at": "2026-01-01T00:00:00.000000Z", "counts": {"a": 1}},
        {"id": 0, "price": 1},
        {"price": 1},
    ]
    columns, reasons = schema.decode(pa.array([before + json.dumps(each).encode() for each in values]))
    assert reasons == {3: "id is missing"}
    written = schema.encode(columns[:2]).to_pylist()
    assert [(each[:5], json.loads(each[5:])) for each in written] == [(before, each) for each in values[:2]]
    with pytest.raises(InvalidRecord, match=r"\$\.id: 0 is less than the minimum"):
        schema.encode(columns[2:3])


@pytest.mark.parametrize(
    "schema",
    [{"type": "string"}, {"type": 7}, {"properties": {"a": {"$ref": "missing.json"}}}],
    ids=["text", "wrong", "reference"],
)
def test_json_schemas_without_columns(registry, schema) -> None:
    register(registry, schema, "JSON")
    with pytest.raises(ConfigError, match=r"cannot be used|must describe an object with properties"):
        schema_of(registry, "t")
