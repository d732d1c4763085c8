"""Tests decoding Protobuf values into columns."""

import pickle
from datetime import UTC, datetime
from typing import Any

import pyarrow as pa
import pytest
from confluent_kafka.schema_registry import Schema

from raftlog.errors import ConfigError, InvalidRecord
from raftlog.schemas import Registry
from raftlog.schemas.protobuf_schema import ProtobufSchema
from raftlog.schemas.schema_arguments import schema_of
from tests.schemas.schema_kit import Order, order

ROW = {
    "id": 7,
    "lines": [{"name": "a", "price": 0.5}],
    "at": datetime(2026, 1, 1, 10, tzinfo=UTC),
    "way": "VAN",
    "labels": [("x", 1)],
    "note": "",
    "data": b"\0",
    "gift": None,
}
EMPTY = {
    "id": 0,
    "lines": [],
    "at": None,
    "way": "POST",
    "labels": [],
    "note": None,
    "data": b"",
    "gift": None,
}


def decode(schema: ProtobufSchema, *values: bytes) -> tuple[list[Any], dict[int, str]]:
    found = schema.decode(pa.array(values, pa.binary()))
    found.columns.validate(full=True)
    assert found.columns.type == schema.kind
    return found.columns.to_pylist(), found.reasons


def test_values_with_and_without_an_id() -> None:
    schema = ProtobufSchema(Order.DESCRIPTOR)
    plain = order(7).SerializeToString()
    rows, reasons = decode(schema, plain, b"\0\0\0\0\5\2\2" + plain, b"")
    assert (rows, reasons) == ([ROW, ROW, EMPTY], {})
    assert decode(pickle.loads(pickle.dumps(schema)), plain) == ([ROW], {})


@pytest.mark.slow
def test_bad_value_affects_only_its_own_row() -> None:
    schema = ProtobufSchema(Order.DESCRIPTOR)
    values = [order(number).SerializeToString() for number in range(1000)]
    values[3] = b"{}"
    values[400] = values[400][:-1]
    values[401] = b"\0\0\0\0\5\0" + values[401]
    values[999] = b"\0\0"
    rows, reasons = decode(schema, *values)
    assert sorted(reasons) == [3, 400, 401, 999]
    assert reasons[3].startswith("not a valid Protobuf shop.Order")
    assert reasons[401].startswith("expected message [1] of the schema, got message [0]")
    assert reasons[401].endswith("add new messages only at the end of the file")
    assert [row and row["id"] for row in rows] == [None if n in reasons else n for n in range(1000)]


def test_columns_round_trip() -> None:
    registry = Registry("mock://protobuf", message=Order)
    client = registry._connection()._client
    number = client.register_schema("t-value", Schema("syntax = ...", "PROTOBUF"))
    schema = schema_of(registry, "t")
    columns = pa.array([ROW, EMPTY], schema.kind)
    written = schema.encode(columns)
    assert written.to_pylist()[0][:7] == b"\0" + number.to_bytes(4, "big") + b"\2\2"
    assert schema.decode(written.cast(pa.binary())).columns.equals(columns)
    with pytest.raises(InvalidRecord, match="row 0 does not match the schema: id is null"):
        schema.encode(pa.array([ROW | {"id": None}], schema.kind))
    with pytest.raises(ConfigError, match=r"is PROTOBUF: pass its generated message class"):
        schema_of(Registry("mock://protobuf"), "t")
