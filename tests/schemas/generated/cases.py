"""What the generators of all formats return, and the extreme values that they share."""

import struct
from collections.abc import Callable
from dataclasses import dataclass
from random import Random
from typing import Any, NamedTuple
from uuid import uuid4

import pyarrow as pa
from confluent_kafka.schema_registry import Schema

from raftlog.schemas import Registry

VALUES_PER_SCHEMA = 8
FIRST_DAY, LAST_DAY = -719_162, 2_932_896
"""0001-01-01 and 9999-12-31, in days since 1970."""
TEXT = object()
"""Stands for a cell of JSON text or serialized bytes, which only the comparison of the copy checks."""


class Value(NamedTuple):
    """One value, as the format's own library has written it."""

    encoded: bytes
    row: dict[str, Any]
    """The expected cells, in the form of :func:`cells_of`."""
    unfit: frozenset[str]
    """The fields that have a value which their columns cannot hold. Only these may be rejected."""


@dataclass(frozen=True)
class Case:
    """A schema, with values for it."""

    schema: Any
    """The argument for ``schema=``."""
    text: str
    values: list[Value]
    parse: Callable[[bytes], Any]
    """Reads a value with the format's own library. The results are equal for equal values."""
    expected_cell: Callable[[Any, pa.DataType], Any] | None = None
    """Computes the expected cells from ``Value.row`` and the columns, for a format that leaves raftlog a
    choice.
    """


def register(text: str, kind: str, registry: Registry | None = None) -> tuple[Registry, bytes]:
    """Register a schema, by default in a new mock registry. Return that, and the prefix for the values."""
    registry = registry or Registry(f"mock://{uuid4()}", subject="generated")
    number = registry._connection()._client.register_schema("generated", Schema(text, kind))
    return registry, b"\0" + number.to_bytes(4, "big")


def draw_integer(random: Random, low: int, high: int) -> int:
    """Draw an integer from ``low`` to ``high``, often one of the two."""
    choices = [low, high, 0, 1, -1, random.randint(-200, 200), random.randint(low, high)]
    return min(max(random.choice(choices), low), high)


def draw_float(random: Random, bits: int) -> float:
    largest, smallest = (3.4028234663852886e38, 1.401298464324817e-45) if bits == 32 else (1.7e308, 5e-324)
    extremes = [0.0, -0.0, float("inf"), float("-inf"), float("nan"), largest, -largest, smallest]
    number = random.choice([random.choice(extremes), 0.1, 2.0, random.uniform(-1e6, 1e6)])
    return struct.unpack("f", struct.pack("f", number))[0] if bits == 32 else number


def draw_text(random: Random) -> str:
    lookalikes = ["7", "null", "A", "2026-01-01", "1.50", "-type"]
    return random.choice(["", "abc", 'a"\\\n\0', "ü€😀", "\U0010ffff" * 17, "x" * 300, *lookalikes])


def draw_bytes(random: Random, size: int | None = None) -> bytes:
    size = random.choice([0, 1, 3, 20]) if size is None else size
    return random.choice([bytes(size), b"\xff" * size, b"A" * size, random.randbytes(size)])


def cells_of(array: pa.Array | pa.ChunkedArray) -> list[Any]:
    """Return the cells of a column in a form that does not depend on the widths and units of its types.

    A time is its microseconds, a date its days, a float its ``repr``, and a map a dict.
    """
    return [_cell(scalar) for scalar in array]


def _cell(scalar: pa.Scalar) -> Any:
    kind = scalar.type
    if not scalar.is_valid:
        return None
    if pa.types.is_struct(kind):
        return {name: _cell(part) for name, part in scalar.items()}
    if pa.types.is_map(kind):
        keys, items = scalar.values.flatten()
        return dict(zip(keys.to_pylist(), cells_of(items), strict=True))
    if pa.types.is_nested(kind):
        return cells_of(scalar.values)
    if pa.types.is_date(kind):
        return scalar.value
    if pa.types.is_temporal(kind):
        return scalar.value * {"ms": 1000, "us": 1}[kind.unit]
    return repr(scalar.as_py()) if pa.types.is_floating(kind) else scalar.as_py()
