"""Measures the decoding of JSON to columns if 1 % of the values have a wrong type, in processor time."""

import json
import sys
import time

import pyarrow as pa
from pydantic import BaseModel

from raftlog.schemas.schema_arguments import schema_of


class Order(BaseModel):
    """The schema."""

    id: int
    text: str


def seconds(count: int, bad: range) -> float:
    """Return the shortest of three times for ``count`` values, of which those in ``bad`` do not fit."""
    values = [b'{"id":"?"}' if n in bad else b'{"id":%d,"text":"%0150d"}' % (n, n) for n in range(count)]
    column = pa.array(values, pa.binary())
    schema = schema_of(Order, "orders")

    times = []
    for _ in range(3):
        began = time.process_time()
        rows, reasons = schema.decode(column)
        times.append(time.process_time() - began)

    ids = [number for at, number in enumerate(rows.field("id").to_pylist()) if at not in bad]
    if sorted(reasons) != list(bad) or ids != [n for n in range(count) if n not in bad]:
        raise ValueError("expected a reason for each bad value, and the id of each other one")
    return min(times)


if __name__ == "__main__":
    figures = {}
    for size in (7500, 30_000):
        count = round(size * float(sys.argv[1]))
        ratio = seconds(count, range(50, count, 100)) / seconds(count, range(0))
        figures[f"typed JSON with 1 % bad values against clean JSON, {count:,} values"] = ratio
    print(json.dumps(figures))
