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

_PRIMITIVE_TYPES: Final = {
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
    polars_can_decode: bool = True
    """True if polars can decode this type."""
    has_vectorized_writer: bool = True
    """True if the vectorized encoder in :mod:`~raftlog.schemas.avro_writing` can write this type."""
    to_arrow: Callable[[Any], Any] | None = None
    """Converts a value from fastavro to one that pyarrow accepts. It is None if no conversion is needed."""
    to_avro: Callable[[Any], Any] | None = None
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
        return _union_column(schema, depth)
    if not isinstance(schema, Mapping):
        return _primitive_column(schema)

    # The schema is a JSON object, which defines a complex type or annotates a primitive one.
    kind = schema["type"]
    if kind in ("record", "error"):
        return _record_column(schema, depth)
    if kind == "array":
        return _array_column(schema, depth)
    if kind == "map":
        return _map_column(schema, depth)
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
        return Column(pa.string(), to_arrow=str, to_avro=UUID)
    if isinstance(kind, str) and kind in _PRIMITIVE_TYPES:
        return Column(
            _LOGICAL.get((kind, logical), _PRIMITIVE_TYPES[kind]),
            polars_can_decode=has_fast_size and logical in ("", *_KNOWN_LOGICAL_TYPES),
            to_arrow=_default_to_bytes if kind in ("bytes", "fixed") else None,
        )
    # The object only wraps another type, as in {"type": {"type": "array", ...}}.
    return column_of(kind, depth + 1)


_KNOWN_LOGICAL_TYPES: Final = {logical for _, logical in _LOGICAL}


def _primitive_column(name: str) -> Column:
    """Return the column description for a type that the schema gives only by its name."""
    if name not in _PRIMITIVE_TYPES:  # A name that remains after expansion is a recursive reference.
        raise ConfigError(
            f"the Avro type {name} contains itself, and recursive types cannot be represented as columns"
        )
    return Column(
        _PRIMITIVE_TYPES[name],
        nullable=name == "null",
        polars_can_decode=name != "null",
        has_vectorized_writer=name != "null",
        to_arrow=_default_to_bytes if name == "bytes" else None,
    )


def _decimal_column(schema: Mapping[str, Any], *, has_fast_size: bool) -> Column:
    """Return the column description for a decimal. One that needs 256 bits is converted value by value."""
    digits = schema["precision"]
    places = schema.get("scale", 0)
    to_decimal = partial(_default_to_decimal, places)
    if digits > _DIGITS_MAX:
        return Column(
            pa.decimal256(digits, places),
            polars_can_decode=False,
            has_vectorized_writer=False,
            to_arrow=to_decimal,
        )
    return Column(pa.decimal128(digits, places), polars_can_decode=has_fast_size, to_arrow=to_decimal)


def _array_column(schema: Mapping[str, Any], depth: int) -> Column:
    item = column_of(schema["items"], depth + 1)
    return Column(
        pa.list_(item.type),
        nullable=False,
        polars_can_decode=item.polars_can_decode,
        has_vectorized_writer=item.has_vectorized_writer,
        to_arrow=_list_converter(item.to_arrow),
        to_avro=_list_converter(item.to_avro),
    )


def _map_column(schema: Mapping[str, Any], depth: int) -> Column:
    item = column_of(schema["values"], depth + 1)
    plain = item.to_arrow or _identity
    avro = item.to_avro or _identity
    return Column(
        pa.map_(pa.string(), item.type),
        polars_can_decode=False,
        has_vectorized_writer=item.has_vectorized_writer,
        to_arrow=lambda given: [(name, None if one is None else plain(one)) for name, one in given.items()],
        to_avro=lambda pairs: {name: None if one is None else avro(one) for name, one in pairs},
    )


def _union_column(schema: list[Avro], depth: int) -> Column:
    """Return the column description for an Avro union. Only a single type, with or without null, can be
    decoded and encoded in bulk.
    """
    branches = [branch for branch in schema if branch != "null"]
    if len(branches) == 1:
        column = column_of(branches[0], depth + 1)
        return replace(column, nullable="null" in schema)
    if branches and all(branch in ("int", "long", "float", "double") for branch in branches):
        widest = pa.float64() if {"float", "double"} & {*branches} else pa.int64()
        return Column(widest, nullable="null" in schema, polars_can_decode=False, has_vectorized_writer=False)

    # No column type holds all branches, so the values become JSON text.
    return Column(
        pa.string(),
        nullable="null" in schema,
        polars_can_decode=False,
        has_vectorized_writer=False,
        to_arrow=_to_json,
        to_avro=json.loads,
    )


def _record_column(schema: Mapping[str, Any], depth: int) -> Column:
    columns = {field["name"]: column_of(field["type"], depth + 1) for field in schema["fields"]}
    kind = pa.struct([pa.field(name, column.type) for name, column in columns.items()])
    return Column(
        kind,
        polars_can_decode=bool(columns) and all(column.polars_can_decode for column in columns.values()),
        has_vectorized_writer=bool(columns)
        and all(column.has_vectorized_writer for column in columns.values()),
        to_arrow=_record_converter({name: column.to_arrow for name, column in columns.items()}),
        to_avro=_record_converter({name: column.to_avro for name, column in columns.items()}),
    )


def _record_converter(changes: Mapping[str, Callable[[Any], Any] | None]) -> Callable[[Any], Any] | None:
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


def _default_to_bytes(value: Any) -> Any:
    """Convert the default value of a bytes field to bytes. Avro schemas write it as a string with one
    character per byte. Other values are returned unchanged.
    """
    return value.encode("latin-1") if isinstance(value, str) else value


def _default_to_decimal(places: int, value: Any) -> Any:
    """Convert a decimal's default, which is given as its encoded bytes, to a Decimal. Other values pass
    through.
    """
    if not isinstance(value, bytes | str):
        return value
    return Decimal(f"{int.from_bytes(_default_to_bytes(value), 'big', signed=True)}e-{places}")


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
        if given is not None and column.to_arrow is not None:
            given = column.to_arrow(given)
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


def rewrite_for_polars(schema: Avro, name_counter: list[int] | None = None) -> Avro:
    """Rewrite a schema so that polars can read it.

    Every named type gets a unique name, because a type that is expanded twice would define its name twice.
    Enums become ints, which have the same encoding, because polars fails on enums.
    """
    # The counter of named types is a list, so that all recursive calls share it.
    name_counter = [0] if name_counter is None else name_counter
    if isinstance(schema, list):
        return [rewrite_for_polars(branch, name_counter) for branch in schema]
    if not isinstance(schema, Mapping):
        return schema
    if schema["type"] == "enum":
        return "int"
    return _rewrite_definition(schema, name_counter)


def _rewrite_definition(schema: Mapping[str, Any], name_counter: list[int]) -> Avro:
    """Rewrite a JSON object that defines a type other than an enum, as part of ``rewrite_for_polars``.

    A type that is used twice has been expanded twice, and would define its name twice. Each definition
    therefore gets a unique name, numbered by ``name_counter[0]``. Attributes that do not affect the encoding,
    such as aliases and defaults, are dropped.
    """
    rewritten = {
        name: value
        for name, value in schema.items()
        if name not in ("namespace", "aliases", "doc", "default")
    }
    if "name" in schema:
        name_counter[0] += 1
        rewritten["name"] = f"r{name_counter[0]}"
    for inner in ("items", "values"):
        if inner in schema:
            rewritten[inner] = rewrite_for_polars(schema[inner], name_counter)
    if "fields" in schema:
        rewritten["fields"] = [
            {"name": field["name"], "type": rewrite_for_polars(field["type"], name_counter)}
            for field in schema["fields"]
        ]
    if isinstance(schema["type"], Mapping | list):
        rewritten["type"] = rewrite_for_polars(schema["type"], name_counter)
    return rewritten
