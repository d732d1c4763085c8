"""Helpers that test_avro.py shares with other tests."""

from __future__ import annotations

import json
import struct
from datetime import UTC, date, datetime, time
from decimal import Decimal
from io import BytesIO
from typing import Any

import fastavro
import pyarrow as pa
from confluent_kafka.schema_registry import Schema

from raftlog.schemas import Registry
from raftlog.schemas.avro_schema import AvroSchema
from raftlog.schemas.schema_arguments import schema_of
from raftlog.schemas.value_schema import Decoded

ADDRESS = {"type": "record", "name": "Address", "fields": [{"name": "city", "type": "string"}]}


def record(**fields: Any) -> dict[str, Any]:
    return {
        "type": "record",
        "name": "Order",
        "fields": [{"name": name, "type": one} for name, one in fields.items()],
    }


ORDER = record(
    id="long",
    name=["null", "string"],
    price={"type": "bytes", "logicalType": "decimal", "precision": 12, "scale": 2},
    at={"type": "long", "logicalType": "timestamp-micros"},
    day={"type": "int", "logicalType": "date"},
    hour={"type": "int", "logicalType": "time-millis"},
    kind={"type": "enum", "name": "Kind", "symbols": ["A", "B"]},
    tags={"type": "array", "items": "string"},
    home=ADDRESS,
    work=["null", "Address"],
    key={"type": "fixed", "name": "Key", "size": 2},
    size="float",
)
VALUE = {
    "id": 1,
    "name": "ü",
    "price": Decimal("-1.20"),
    "at": datetime(2026, 1, 1, 10, 0, 0, 5, UTC),
    "day": date(2026, 1, 2),
    "hour": time(1, 2, 3),
    "kind": "B",
    "tags": ["x", ""],
    "home": {"city": "B"},
    "work": None,
    "key": b"ab",
    "size": 0.5,
}


class Fixture:
    """A subject in the mock registry that comes with the schema registry client."""

    def __init__(self, name: str) -> None:
        self.registry = Registry(f"mock://{name}")
        self.client = self.registry.connection()._client

    def register(self, schema: Any, references: Any = (), subject: str = "t-value") -> int:
        return self.client.register_schema(subject, Schema(json.dumps(schema), "AVRO", list(references)))

    def of_topic(self) -> AvroSchema:
        found = schema_of(self.registry, "t")
        assert isinstance(found, AvroSchema)
        return found


def written(number: int, schema: Any, value: Any) -> bytes:
    data = BytesIO()
    fastavro.schemaless_writer(data, fastavro.parse_schema(schema), value)
    return struct.pack(">bI", 0, number) + data.getvalue()


def decode(schema: AvroSchema, *values: bytes, headers: Any = None) -> Decoded:
    found = schema.decode(pa.array(values, pa.binary()), headers)
    found.columns.validate(full=True)
    assert found.columns.type == schema.kind
    return found
