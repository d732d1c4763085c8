"""Example schemas and values in Avro, Protobuf and JSON."""

import json
import struct
from datetime import UTC, date, datetime, time
from decimal import Decimal
from io import BytesIO
from typing import Any

import fastavro
import pyarrow as pa
from confluent_kafka.schema_registry import Schema
from google.protobuf import text_format, timestamp_pb2
from google.protobuf.descriptor_pb2 import FieldDescriptorProto, FileDescriptorProto
from google.protobuf.descriptor_pool import DescriptorPool
from google.protobuf.message_factory import GetMessageClass
from google.type import date_pb2

from raftlog.schemas import Registry
from raftlog.schemas.avro_schema import AvroSchema
from raftlog.schemas.schema_arguments import schema_of
from raftlog.schemas.value_schema import Decoded

# -- Avro ----------------------------------------------------------------------------------------------------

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
        self.client = self.registry._connection()._client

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


# -- Protobuf ------------------------------------------------------------------------------------------------

Kind = FieldDescriptorProto


def made() -> Any:
    """Build the message class that protoc would generate from::

    message Other { string x = 1; }
    message Order {
      message Line { string name = 1; double price = 2; }
      enum Way { POST = 0; VAN = 1; }
      int64 id = 1; repeated Line lines = 2; google.protobuf.Timestamp at = 3; Way way = 4;
      map<string, int32> labels = 5; optional string note = 6; bytes data = 7; Line gift = 8;
    }
    """
    file = FileDescriptorProto(name="orders.proto", package="shop", syntax="proto3")
    file.dependency.append("google/protobuf/timestamp.proto")
    file.message_type.add(name="Other").field.add(name="x", number=1, type=Kind.TYPE_STRING, label=1)
    order = file.message_type.add(name="Order")
    line = order.nested_type.add(name="Line")
    line.field.add(name="name", number=1, type=Kind.TYPE_STRING, label=1)
    line.field.add(name="price", number=2, type=Kind.TYPE_DOUBLE, label=1)
    entry = order.nested_type.add(name="LabelsEntry")
    entry.options.map_entry = True
    entry.field.add(name="key", number=1, type=Kind.TYPE_STRING, label=1)
    entry.field.add(name="value", number=2, type=Kind.TYPE_INT32, label=1)
    way = order.enum_type.add(name="Way")
    way.value.add(name="POST", number=0)
    way.value.add(name="VAN", number=1)
    order.oneof_decl.add(name="_note")
    fields: list[dict[str, Any]] = [
        {"name": "id", "type": Kind.TYPE_INT64},
        {"name": "lines", "type": Kind.TYPE_MESSAGE, "type_name": ".shop.Order.Line", "label": 3},
        {"name": "at", "type": Kind.TYPE_MESSAGE, "type_name": ".google.protobuf.Timestamp"},
        {"name": "way", "type": Kind.TYPE_ENUM, "type_name": ".shop.Order.Way"},
        {"name": "labels", "type": Kind.TYPE_MESSAGE, "type_name": ".shop.Order.LabelsEntry", "label": 3},
        {"name": "note", "type": Kind.TYPE_STRING, "proto3_optional": True, "oneof_index": 0},
        {"name": "data", "type": Kind.TYPE_BYTES},
        {"name": "gift", "type": Kind.TYPE_MESSAGE, "type_name": ".shop.Order.Line"},
    ]
    for number, field in enumerate(fields, 1):
        order.field.add(**{"number": number, "label": 1} | field)
    pool = DescriptorPool()
    pool.AddSerializedFile(timestamp_pb2.DESCRIPTOR.serialized_pb)
    pool.AddSerializedFile(file.SerializeToString())
    return GetMessageClass(pool.FindMessageTypeByName("shop.Order"))


Order = made()


def order(number: int) -> Any:
    found = Order(id=number, lines=[{"name": "a", "price": 0.5}], way=1, labels={"x": 1}, note="", data=b"\0")
    found.at.FromDatetime(datetime(2026, 1, 1, 10))
    return found


PRICE = {"type": "bytes", "logicalType": "decimal", "precision": 6, "scale": 2}


def message_class(text: str) -> Any:
    pool = DescriptorPool()
    pool.AddSerializedFile(date_pb2.DESCRIPTOR.serialized_pb)
    file = text_format.Parse(
        f'name: "a.proto" dependency: "google/type/date.proto" {text}', FileDescriptorProto()
    )
    return GetMessageClass(pool.AddSerializedFile(file.SerializeToString()).message_types_by_name["Person"])


Person = message_class("""syntax: "proto2" message_type { name: "Person" oneof_decl { name: "contact" }
    field { name: "id" number: 1 type: TYPE_INT64 label: LABEL_REQUIRED }
    field { name: "born" number: 2 type: TYPE_MESSAGE type_name: ".google.type.Date" }
    field { name: "mail" number: 3 type: TYPE_STRING oneof_index: 0 }
    field { name: "phone" number: 4 type: TYPE_STRING oneof_index: 0 }
    field { name: "children" number: 5 type: TYPE_MESSAGE type_name: ".Person" label: LABEL_REPEATED } }""")


def object_of(**types: Any) -> dict[str, Any]:
    return {"type": "object", "properties": {name: {"type": kind} for name, kind in types.items()}}
