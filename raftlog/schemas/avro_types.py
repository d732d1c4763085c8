"""Maps Avro types to Arrow column types."""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from decimal import Decimal
from functools import partial
from typing import Any, Final, TypeAlias
from uuid import UUID

from raftlog.errors import ConfigError
from raftlog.record.arrow import pa

Avro: TypeAlias = Any
"""An Avro schema in which all references to named types are expanded."""

_PLAIN: Final = {
    "null": pa.null(),
    "boolean": pa.bool_(),
    "int": pa.int32(),
    "long": pa.int64(),
    "float": pa.float32(),
    "double": pa.float64(),
    "bytes": pa.binary(),
    "string": pa.string(),
    "enum": pa.string(),
    "fixed": pa.binary(),
}
_LOGICAL: Final = {
    ("int", "date"): pa.date32(),
    ("int", "time-millis"): pa.time32("ms"),
    ("long", "time-micros"): pa.time64("us"),
    ("long", "timestamp-millis"): pa.timestamp("ms", "UTC"),
    ("long", "timestamp-micros"): pa.timestamp("us", "UTC"),
    ("long", "local-timestamp-millis"): pa.timestamp("ms"),
    ("long", "local-timestamp-micros"): pa.timestamp("us"),
}
_DEPTH_MAX: Final = 50
_FIXED_FAST_MAX: Final = 1024
"""The maximum size in bytes of an Avro ``fixed`` type that is decoded with polars. In polars, even a null
occupies the type's full size.
"""
_DIGITS_MAX: Final = 38
"""The maximum precision of a 16-byte decimal (decimal128)."""


@dataclass(frozen=True)
class Column:
    """Describes the Arrow column for an Avro type, and how to convert its values."""

    type: pa.DataType
    nullable: bool = False
    is_fast: bool = True
    """True if polars can decode this type."""
    has_vectorized_writer: bool = True
    """True if the vectorized encoder in :mod:`~raftlog.schemas.avro_writing` can write this type."""
    plain: Callable[[Any], Any] | None = None
    """Converts a value from fastavro to one that pyarrow accepts. It is None if no conversion is needed."""
    avro: Callable[[Any], Any] | None = None
    """Converts a value from pyarrow to one that fastavro accepts. It is None if no conversion is needed."""


def column_of(schema: Avro, depth: int = 0) -> Column:
    """Return the column description for an Avro type.

    Raises:
        ConfigError: The type is recursive.
    """
    if depth > _DEPTH_MAX:
        raise ConfigError(
            "cannot use the Avro schema: the schema contains itself, and recursive types cannot be "
            "represented as columns"
        )
    if isinstance(schema, list):
        return _union(schema, depth)
    if not isinstance(schema, Mapping):
        return _primitive(schema)

    # The schema is a JSON object, which defines a complex type or annotates a primitive one.
    kind = schema["type"]
    if kind in ("record", "error"):
        return _record(schema, depth)
    if kind == "array":
        return _array(schema, depth)
    if kind == "map":
        return _map(schema, depth)
    return _annotated_column(schema, depth)


def _annotated_column(schema: Mapping[str, Any], depth: int) -> Column:
    """Return the column for a JSON object that defines no record, array or map."""
    kind = schema["type"]
    logical = str(schema.get("logicalType", ""))
    # polars does not decode a large ``fixed``, because even a null occupies the full size there.
    has_fast_size = kind != "fixed" or 0 < schema["size"] <= _FIXED_FAST_MAX
    if logical == "decimal" and kind in ("bytes", "fixed"):
        return _decimal_column(schema, has_fast_size=has_fast_size)
    if logical == "uuid" and kind == "string":
        return Column(pa.string(), plain=str, avro=UUID)
    if isinstance(kind, str) and kind in _PLAIN:
        return Column(
            _LOGICAL.get((kind, logical), _PLAIN[kind]),
            is_fast=has_fast_size and logical in ("", *_KNOWN_LOGICAL_TYPES),
            plain=_bytes if kind in ("bytes", "fixed") else None,
        )
    # The object only wraps another type, as in {"type": {"type": "array", ...}}.
    return column_of(kind, depth + 1)


_KNOWN_LOGICAL_TYPES: Final = {logical for _, logical in _LOGICAL}


def _primitive(name: str) -> Column:
    """Return the column description for a type that the schema gives only by its name."""
    if name not in _PLAIN:  # A name that remains after expansion is a recursive reference.
        raise ConfigError(
            f"the Avro type {name} contains itself, and recursive types cannot be represented as columns"
        )
    return Column(
        _PLAIN[name],
        nullable=name == "null",
        is_fast=name != "null",
        has_vectorized_writer=name != "null",
        plain=_bytes if name == "bytes" else None,
    )


def _decimal_column(schema: Mapping[str, Any], *, has_fast_size: bool) -> Column:
    """Return the column description for a decimal. One that needs 256 bits is converted value by value."""
    digits = schema["precision"]
    places = schema.get("scale", 0)
    to_decimal = partial(_decimal, places)
    if digits > _DIGITS_MAX:
        return Column(
            pa.decimal256(digits, places), is_fast=False, has_vectorized_writer=False, plain=to_decimal
        )
    return Column(pa.decimal128(digits, places), is_fast=has_fast_size, plain=to_decimal)


def _array(schema: Mapping[str, Any], depth: int) -> Column:
    item = column_of(schema["items"], depth + 1)
    return Column(
        pa.list_(item.type),
        nullable=False,
        is_fast=item.is_fast,
        has_vectorized_writer=item.has_vectorized_writer,
        plain=_list_converter(item.plain),
        avro=_list_converter(item.avro),
    )


def _map(schema: Mapping[str, Any], depth: int) -> Column:
    item = column_of(schema["values"], depth + 1)
    plain = item.plain or _identity
    avro = item.avro or _identity
    return Column(
        pa.map_(pa.string(), item.type),
        is_fast=False,
        has_vectorized_writer=item.has_vectorized_writer,
        plain=lambda given: [(name, None if one is None else plain(one)) for name, one in given.items()],
        avro=lambda pairs: {name: None if one is None else avro(one) for name, one in pairs},
    )


def _union(schema: list[Avro], depth: int) -> Column:
    """Return the column description for an Avro union. Only a single type, with or without null, can be
    decoded and encoded in bulk.
    """
    branches = [branch for branch in schema if branch != "null"]
    if len(branches) == 1:
        column = column_of(branches[0], depth + 1)
        return replace(column, nullable="null" in schema)
    if branches and all(branch in ("int", "long", "float", "double") for branch in branches):
        widest = pa.float64() if {"float", "double"} & {*branches} else pa.int64()
        return Column(widest, nullable="null" in schema, is_fast=False, has_vectorized_writer=False)

    # No column type holds all branches, so the values become JSON text.
    return Column(
        pa.string(),
        nullable="null" in schema,
        is_fast=False,
        has_vectorized_writer=False,
        plain=_to_json,
        avro=json.loads,
    )


def _record(schema: Mapping[str, Any], depth: int) -> Column:
    columns = {field["name"]: column_of(field["type"], depth + 1) for field in schema["fields"]}
    kind = pa.struct([pa.field(name, column.type) for name, column in columns.items()])
    return Column(
        kind,
        is_fast=bool(columns) and all(column.is_fast for column in columns.values()),
        has_vectorized_writer=bool(columns)
        and all(column.has_vectorized_writer for column in columns.values()),
        plain=_fields({name: column.plain for name, column in columns.items()}),
        avro=_fields({name: column.avro for name, column in columns.items()}),
    )


def _fields(changes: Mapping[str, Callable[[Any], Any] | None]) -> Callable[[Any], Any] | None:
    changed = [(name, change) for name, change in changes.items() if change is not None]
    if not changed:
        return None

    def convert(given: dict[str, Any]) -> dict[str, Any]:
        converted = dict(given)
        for name, change in changed:
            value = converted[name]
            converted[name] = None if value is None else change(value)
        return converted

    return convert


def _list_converter(change: Callable[[Any], Any] | None) -> Callable[[Any], Any] | None:
    if change is None:
        return None
    return lambda values: [None if value is None else change(value) for value in values]


def _bytes(value: Any) -> Any:
    """Convert the default value of a bytes field to bytes. Avro schemas write it as a string with one
    character per byte. Other values are returned unchanged.
    """
    return value.encode("latin-1") if isinstance(value, str) else value


def _decimal(places: int, value: Any) -> Any:
    """Convert a decimal's default, which is given as its encoded bytes, to a Decimal. Other values pass
    through.
    """
    if not isinstance(value, bytes | str):
        return value
    return Decimal(f"{int.from_bytes(_bytes(value), 'big', signed=True)}e-{places}")


def default_of(field: Mapping[str, Any]) -> pa.Scalar | None:
    """Return a record field's default as an Arrow scalar, or None if it has none or is too complex to convert
    directly.
    """
    if "default" not in field:
        return None
    column = column_of(field["type"])
    given = field["default"]
    if isinstance(given, dict) or (isinstance(given, list) and given):
        return None
    try:
        if given is not None and column.plain is not None:
            given = column.plain(given)
        return pa.scalar(given, column.type)
    except (pa.ArrowException, TypeError, ValueError):
        return None


def names_match(written: Avro, wanted: Avro) -> bool:
    """Return whether the writer's named type matches the reader's name or one of its aliases, ignoring
    namespaces.
    """
    names = (wanted["name"], *wanted.get("aliases", ()))
    return written["name"].rpartition(".")[2] in (name.rpartition(".")[2] for name in names)


def named_types_match(written: Avro, wanted: Avro) -> bool:
    """Return whether two schemas agree on type names, enum symbols and fixed sizes.

    These properties matter for schema resolution, but are not visible in the Arrow types.
    """
    written = _without_null(written)
    wanted = _without_null(wanted)
    written_kind = written["type"] if isinstance(written, Mapping) else written
    wanted_kind = wanted["type"] if isinstance(wanted, Mapping) else wanted
    relevant_kinds = ("record", "error", "enum", "fixed", "array")
    if written_kind not in relevant_kinds and wanted_kind not in relevant_kinds:
        return True
    if written_kind != wanted_kind:
        return False
    if written_kind == "array":
        return named_types_match(written["items"], wanted["items"])
    return _definitions_match(written, wanted)


def _definitions_match(written: Avro, wanted: Avro) -> bool:
    """Compare two records, enums or fixed types. A property that the kind lacks is empty on both sides."""
    written_types = {field["name"]: field["type"] for field in written.get("fields", ())}
    return (
        names_match(written, wanted)
        and written.get("size") == wanted.get("size")
        and {*written.get("symbols", ())} <= {*wanted.get("symbols", ())}
        and all(
            named_types_match(written_types[name], field["type"])
            for field in wanted.get("fields", ())
            for name in (field["name"], *field.get("aliases", ()))
            if name in written_types
        )
    )


def _without_null(schema: Avro) -> Avro:
    others = [branch for branch in schema if branch != "null"] if isinstance(schema, list) else [schema]
    return others[0] if len(others) == 1 else schema


def _identity(value: Any) -> Any:
    return value


def _to_json(value: Any) -> str:
    return json.dumps(value, ensure_ascii=False, default=_text_of)


def _text_of(value: Any) -> str:
    return value.decode("latin-1") if isinstance(value, bytes) else str(value)


def rewrite_for_polars(schema: Avro, count: list[int] | None = None) -> Avro:
    """Rewrite a schema so that polars can read it.

    Every named type gets a unique name, because a type that is expanded twice would define its name twice.
    Enums become ints, which have the same encoding, because polars fails on enums.
    """
    # The counter of named types is a list, so that all recursive calls share it.
    count = [0] if count is None else count
    if isinstance(schema, list):
        return [rewrite_for_polars(branch, count) for branch in schema]
    if not isinstance(schema, Mapping):
        return schema
    if schema["type"] == "enum":
        return "int"
    return _rewrite_definition(schema, count)


def _rewrite_definition(schema: Mapping[str, Any], count: list[int]) -> Avro:
    """Rewrite a JSON object that defines a type other than an enum. ``count`` numbers the named types."""
    rewritten = {
        name: value
        for name, value in schema.items()
        if name not in ("namespace", "aliases", "doc", "default")
    }
    if "name" in schema:
        count[0] += 1
        rewritten["name"] = f"r{count[0]}"
    for inner in ("items", "values"):
        if inner in schema:
            rewritten[inner] = rewrite_for_polars(schema[inner], count)
    if "fields" in schema:
        rewritten["fields"] = [
            {"name": field["name"], "type": rewrite_for_polars(field["type"], count)}
            for field in schema["fields"]
        ]
    if isinstance(schema["type"], Mapping | list):
        rewritten["type"] = rewrite_for_polars(schema["type"], count)
    return rewritten
