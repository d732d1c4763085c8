"""Helpers that test_protobuf.py shares with other tests."""

from __future__ import annotations

from datetime import datetime
from typing import Any

from google.protobuf import timestamp_pb2
from google.protobuf.descriptor_pb2 import FieldDescriptorProto, FileDescriptorProto
from google.protobuf.descriptor_pool import DescriptorPool
from google.protobuf.message_factory import GetMessageClass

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
