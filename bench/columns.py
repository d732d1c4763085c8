"""Measures how many rows per second one core can decode into typed columns and encode, without a cluster.

The values are orders with a timestamp, a decimal, a list and a nested object, and take 170 bytes as JSON. The
"one by one" baseline creates a Python object for each value, like a pipeline that decodes values in its own
function.

    python bench/columns.py [--rows N] [--rounds N] [--json PATH]
"""

import json
import sys
import time
from collections.abc import Callable
from datetime import UTC, datetime
from decimal import Decimal
from io import BytesIO
from typing import Any

import fastavro
import pyarrow as pa
from _report import arguments, console, show, spread, write
from confluent_kafka.schema_registry import Schema
from google.protobuf.descriptor_pb2 import FieldDescriptorProto, FileDescriptorProto
from google.protobuf.descriptor_pool import DescriptorPool
from google.protobuf.message_factory import GetMessageClass
from pydantic import BaseModel, Field, field_validator

from raftlog.schemas import Registry
from raftlog.schemas.inferring import infer_schema
from raftlog.schemas.schema_arguments import schema_of

CITY = {"type": "record", "name": "Address", "fields": [{"name": "city", "type": "string"}]}
AVRO = {
    "type": "record",
    "name": "Order",
    "fields": [
        {"name": "id", "type": "long"},
        {"name": "customer", "type": "string"},
        {"name": "amount", "type": {"type": "bytes", "logicalType": "decimal", "precision": 12, "scale": 2}},
        {"name": "at", "type": {"type": "long", "logicalType": "timestamp-micros"}},
        {"name": "paid", "type": "boolean"},
        {"name": "items", "type": {"type": "array", "items": "long"}},
        {"name": "address", "type": ["null", CITY]},
    ],
}


class Address(BaseModel):
    """Where an order goes."""

    city: str


class Order(BaseModel):
    """An order."""

    id: int
    customer: str
    amount: Decimal = Field(max_digits=12, decimal_places=2)
    at: datetime
    paid: bool
    items: list[int]
    address: Address | None = None


class CheckedOrder(Order):
    """An order of which a function looks at one field, so that pydantic has to look at each value."""

    @field_validator("customer")
    @classmethod
    def is_named(cls, value: str) -> str:
        """Refuse none."""
        assert value
        return value


class Reading(BaseModel):
    """What a sensor says."""

    sensor: int
    value: float


def orders(count: int) -> list[dict[str, Any]]:
    """So many orders."""
    return [
        {
            "id": number,
            "customer": f"customer-{number % 1000}",
            "amount": Decimal(f"{number % 10_000}.25"),
            "at": datetime(2026, 1, 1, 10, number // 60 % 60, number % 60, 123456, UTC),
            "paid": number % 2 == 0,
            "items": [1, 2, 3],
            "address": {"city": "Berlin"},
        }
        for number in range(count)
    ]


def in_avro(some: list[dict[str, Any]], registry: Registry) -> list[bytes]:
    """The orders with the id of their schema, which the registry gets."""
    client = registry._connection()._client
    before = b"\0" + client.register_schema("orders-value", Schema(json.dumps(AVRO), "AVRO")).to_bytes(
        4, "big"
    )
    schema, made = fastavro.parse_schema(AVRO), []
    for each in some:
        data = BytesIO()
        fastavro.schemaless_writer(data, schema, each)
        made.append(before + data.getvalue())
    return made


def message() -> Any:
    """A class of orders as protoc makes it, with a double for the amount."""
    kind = FieldDescriptorProto
    file = FileDescriptorProto(name="orders.proto", package="bench", syntax="proto3")
    file.message_type.add(name="Address").field.add(name="city", number=1, type=kind.TYPE_STRING, label=1)
    order = file.message_type.add(name="Order")
    fields = {
        "id": kind.TYPE_INT64,
        "customer": kind.TYPE_STRING,
        "amount": kind.TYPE_DOUBLE,
        "at": kind.TYPE_INT64,
        "paid": kind.TYPE_BOOL,
        "items": kind.TYPE_INT64,
    }
    for number, (name, one) in enumerate(fields.items(), 1):
        order.field.add(name=name, number=number, type=one, label=3 if name == "items" else 1)
    order.field.add(name="address", number=7, type=kind.TYPE_MESSAGE, type_name=".bench.Address", label=1)
    pool = DescriptorPool()
    pool.AddSerializedFile(file.SerializeToString())
    return GetMessageClass(pool.FindMessageTypeByName("bench.Order"))


def rate(work: Callable[[], Any], rows: int, rounds: int) -> dict[str, Any]:
    """Rows a second of processor time, of the rounds after the first."""
    work()
    found = []
    for _ in range(rounds):
        began = time.process_time()
        work()
        found.append(rows / (time.process_time() - began))
    return spread(found)


def decoding(given: Any, values: list[bytes], unfit: int = 0) -> Callable[[], Any]:
    """Decode all values with a schema, and check how many of them do not match it."""
    schema, column = schema_of(given, "orders"), pa.array(values, pa.binary())
    assert schema is not None

    def decode() -> Any:
        columns, reasons = schema.decode(column)
        assert len(reasons) == unfit
        return columns

    return decode


def inferring(values: list[bytes]) -> Callable[[], Any]:
    """Look at all values, and decode them by the fields that they have."""
    column = pa.array(values, pa.binary())
    return lambda: infer_schema(column.to_numpy(zero_copy_only=False)).decode(column)


def encoding(given: Any, values: list[bytes]) -> Callable[[], Any]:
    """Encode the columns of these values."""
    schema, columns = schema_of(given, "orders"), decoding(given, values)()
    assert schema is not None
    return lambda: schema.encode(columns)


def measure(count: int, rounds: int) -> dict[str, Any]:
    """Each way with the same number of rows."""
    some, registry, buffers = orders(count), Registry("mock://orders"), message()
    texts = [json.dumps(each, default=str, separators=(",", ":")).encode() for each in some]
    readings = [b'{"sensor":%d,"value":%d.5}' % (number % 100, number) for number in range(count)]
    wrong = [b'{"id":"?"}' if number % 100 == 50 else each for number, each in enumerate(texts)]
    avro = in_avro(some, registry)
    protobuf = [
        buffers(**each | {"amount": float(each["amount"]), "at": number}).SerializeToString()
        for number, each in enumerate(some)
    ]
    ways: dict[str, Callable[[], Any]] = {
        "JSON": decoding(Order, texts),
        "JSON, readings of 25 bytes": decoding(Reading, readings),
        "JSON, 1 % do not fit": decoding(Order, wrong, len(range(50, count, 100))),
        "JSON, one by one for a function in the model": decoding(CheckedOrder, texts),
        "JSON, without a schema": inferring(texts),
        "JSON, json.loads alone": lambda: [json.loads(value) for value in texts],
        "JSON, written": encoding(Order, texts),
        "Avro": decoding(registry, avro),
        "Avro, written": encoding(registry, avro),
        "Protobuf": decoding(buffers, protobuf),
        "Protobuf, written": encoding(buffers, protobuf),
    }
    result = {}
    for name, work in ways.items():
        console.print(name)
        result[name] = rate(work, count, rounds)
    return result


def main() -> int:
    """Measure and report."""
    parser = arguments(__doc__)
    parser.add_argument("--rows", type=int, default=30_000, help="in a table; read tasks have tables of 4 MB")
    parser.add_argument("--rounds", type=int, default=5)
    options = parser.parse_args()
    found = measure(options.rows, options.rounds)
    show(
        "Typed columns",
        ("what", "rows/s"),
        [[name, f"{each['median']:,.0f}"] for name, each in found.items()],
    )
    write(options.json, {"rows": options.rows, "rates": found})
    return 0


if __name__ == "__main__":
    sys.exit(main())
