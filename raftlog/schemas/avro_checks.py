"""Finds the values that an Avro type allows but its column cannot hold, and the reverse."""

from collections.abc import Iterator, Mapping
from decimal import Decimal
from functools import partial
from typing import Any, Final

import pyarrow.compute as pc

from raftlog.record.arrow import pa
from raftlog.schemas.avro_plain import Avro, definition_of, kind_of, only_branch, too_many_digits
from raftlog.schemas.nested import ITEMS, Check, Conversion, Path, parts_of_type

_UNITS_PER_DAY: Final = {"ms": 86_400 * 10**3, "us": 86_400 * 10**6}

Faults = Iterator[tuple[pa.BooleanArray, str]]


def range_checks(kind: pa.DataType) -> dict[Path, Check]:
    """Return the checks for decimals and times of day. Neither polars nor pyarrow checks their range, and a
    table would store another value.
    """
    checks: dict[Path, Check] = {}
    for path, part in parts_of_type(kind):
        if pa.types.is_decimal(part):
            checks[path] = _check_digits
        elif pa.types.is_time(part):
            checks[path] = _check_time_of_day
    return checks


def _check_digits(numbers: pa.Array) -> Faults:
    kind = numbers.type
    largest, smallest = (
        pa.scalar(Decimal((sign, (9,) * kind.precision, -kind.scale)), kind) for sign in (0, 1)
    )
    yield pc.or_(pc.greater(numbers, largest), pc.less(numbers, smallest)), too_many_digits(kind.precision)


def _check_time_of_day(times: pa.Array) -> Faults:
    numbers = _as_integers(times)
    is_outside = pc.or_(pc.less(numbers, 0), pc.greater_equal(numbers, _UNITS_PER_DAY[times.type.unit]))
    yield is_outside, "is not a valid time of day"


def times_as_integers(kind: pa.DataType) -> dict[Path, Conversion]:
    """Return the conversions of all dates and times to integers, which unlike Python's times have no limit of
    years.
    """
    return {path: _as_integers for path, part in parts_of_type(kind) if pa.types.is_temporal(part)}


def _as_integers(times: pa.Array) -> pa.Array:
    return times.view(pa.int32() if times.type.bit_width == 32 else pa.int64())


def write_checks(schema: Avro, path: Path = ()) -> dict[Path, Check]:
    """Return the checks for nulls, symbols and sizes. fastavro would write a null boolean as false, and does
    not say which field is wrong.
    """
    definition = definition_of(schema)
    kind = definition["type"]
    if kind == "union":
        branch = only_branch(definition["branches"])
        return {} if branch is None else write_checks(branch, path)
    if kind == "enum":
        return {path: partial(_check_symbols, definition)}
    if kind == "fixed" and definition.get("logicalType") != "decimal":
        return {path: partial(_check_size, definition["size"])}

    checks: dict[Path, Check] = {}
    if kind == "record":
        required = [field["name"] for field in definition["fields"] if not _allows_null(field["type"])]
        checks[path] = partial(_check_fields, required)
        for field in definition["fields"]:
            checks |= write_checks(field["type"], (*path, field["name"]))
    elif kind in ("array", "map"):
        inner = definition["items" if kind == "array" else "values"]
        items = (*path, ITEMS)
        checks = write_checks(inner, items)
        if not _allows_null(inner):
            checks[items] = partial(_check_items, checks.get(items))
    return checks


def _allows_null(schema: Avro) -> bool:
    return any(kind_of(branch) == "null" for branch in definition_of(schema).get("branches", [schema]))


def _check_symbols(definition: Mapping[str, Any], symbols: pa.Array) -> Faults:
    is_known = pc.is_in(symbols, pa.array(definition["symbols"], pa.string()))
    yield pc.and_not(symbols.is_valid(), is_known), f"is not a symbol of the enum {definition['name']}"


def _check_size(size: int, values: pa.Array) -> Faults:
    yield pc.not_equal(pc.binary_length(values), size), f"must have {size} bytes"


def _check_fields(required: list[str], records: pa.StructArray) -> Faults:
    for name in required:
        part = pc.struct_field(records, [name])
        if part.null_count > records.null_count:
            yield pc.and_(records.is_valid(), part.is_null()), f"has null in the required field {name}"


def _check_items(other_check: Check | None, items: pa.Array) -> Faults:
    yield items.is_null(), "is null, which its type does not allow"
    if other_check is not None:
        yield from other_check(items)
