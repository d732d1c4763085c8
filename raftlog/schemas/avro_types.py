"""Maps Avro types to Arrow column types."""

import json
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, Final

from raftlog.errors import ConfigError
from raftlog.record.arrow import np, pa
from raftlog.schemas.avro_plain import (
    Avro,
    branch_key,
    bytes_of_decimal,
    decimal_of,
    kind_of,
    only_branch,
    plain_default,
)
from raftlog.schemas.avro_resolution import names_match
from raftlog.schemas.avro_unions import Codec, codec_of, normal_uuid
from raftlog.schemas.nested import ITEMS, Path, name_of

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
_WIDE_DIGITS_MAX: Final = 76
_DECIMAL_BYTES: Final = 16
_INTEGER_LIMITS: Final = {"int": 2**31, "long": 2**63}


class Unconvertible(ValueError):
    """A value does not fit its column or its Avro type.

    Args:
        reason: The rest of a sentence that begins with the name of the field.
        path: The place of the value within the type whose conversion has failed.
    """

    def __init__(self, reason: str, path: Path = ()) -> None:
        super().__init__(f"{name_of(path)} {reason}")
        self.reason = reason
        self.path = path


def _within(step: str, error: ValueError) -> Unconvertible:
    """Return the error of a field or an item as an error of the value that contains it."""
    if isinstance(error, Unconvertible):
        return Unconvertible(error.reason, (step, *error.path))
    return Unconvertible(str(error), (step,))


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
    """Converts a plain value (see :mod:`~raftlog.schemas.avro_plain`) to one that pyarrow accepts, or raises
    ValueError. It is None if no conversion is needed.
    """
    to_avro: Callable[[Any], Any] | None = None
    """Does the reverse, for a column whose times have been replaced with their integers."""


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
        return Column(pa.string(), to_arrow=normal_uuid, to_avro=normal_uuid)
    if isinstance(kind, str) and kind in _PRIMITIVE_TYPES:
        is_known = (kind, logical) in _LOGICAL or (not logical and kind != "null")
        return Column(
            _LOGICAL.get((kind, logical), _PRIMITIVE_TYPES[kind]),
            nullable=kind == "null",
            polars_can_decode=has_fast_size and is_known,
            has_vectorized_writer=kind != "null",
        )
    # The object only wraps another type, as in {"type": {"type": "array", ...}}.
    return column_of(kind, depth + 1)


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
    )


def _decimal_column(schema: Mapping[str, Any], *, has_fast_size: bool) -> Column:
    """Return the column description for a decimal. One that needs 256 bits is converted value by value."""
    digits = schema["precision"]
    places = schema.get("scale", 0)
    if digits > _WIDE_DIGITS_MAX:
        raise ConfigError(
            f"cannot use the Avro schema: a decimal column has at most {_WIDE_DIGITS_MAX} digits, but a type "
            f"has the precision {digits}"
        )
    is_narrow = digits <= _DIGITS_MAX
    return Column(
        pa.decimal128(digits, places) if is_narrow else pa.decimal256(digits, places),
        polars_can_decode=is_narrow and has_fast_size,
        has_vectorized_writer=is_narrow and schema.get("size", 0) <= _DECIMAL_BYTES,
        to_arrow=partial(decimal_of, schema),
        to_avro=partial(bytes_of_decimal, schema),
    )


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
    return Column(
        pa.map_(pa.string(), item.type),
        polars_can_decode=False,
        has_vectorized_writer=item.has_vectorized_writer,
        to_arrow=partial(_map_to_pairs, _list_converter(item.to_arrow)),
        to_avro=partial(_pairs_to_map, _list_converter(item.to_avro)),
    )


def _map_to_pairs(convert: Callable[[Any], Any] | None, items: dict[str, Any]) -> list[tuple[str, Any]]:
    return list(items.items() if convert is None else zip(items, convert(items.values()), strict=True))


def _pairs_to_map(convert: Callable[[Any], Any] | None, pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    items = dict(pairs)
    return items if convert is None else dict(zip(items, convert(items.values()), strict=True))


def _union_column(schema: list[Avro], depth: int) -> Column:
    """Return the column description for an Avro union. Only a single type, with or without null, can be
    decoded and encoded in bulk.
    """
    if (branch := only_branch(schema)) is not None:
        return replace(column_of(branch, depth + 1), nullable="null" in schema)

    nullable = any(kind_of(branch) == "null" for branch in schema)
    column = Column(pa.string(), nullable=nullable, polars_can_decode=False, has_vectorized_writer=False)

    branches = [branch for branch in schema if branch != "null"]
    if branches and all(branch in ("int", "long", "float", "double") for branch in branches):
        has_floats = bool({"float", "double"} & {*branches})
        return replace(
            column,
            type=pa.float64() if has_floats else pa.int64(),
            to_arrow=partial(_number_in_union, float if has_floats else int),
            to_avro=partial(_number_as_branch, schema),
        )

    # No column type holds all branches, so the values become JSON text.
    codec = codec_of(schema)
    return replace(column, to_arrow=partial(_to_text, codec), to_avro=partial(_from_text, codec))


def _number_in_union(kind: type, plain: dict[str, Any]) -> Any:
    (number,) = plain.values()
    if isinstance(number, int) and kind(number) != number:
        raise ValueError(f"is {number}, which a column of doubles cannot hold")
    return kind(number)


def _number_as_branch(branches: list[Avro], number: float) -> dict[str, Any]:
    """Return a number as the plain value of a branch that holds it unchanged. Without such a branch, the
    number is rounded to a float.
    """
    if "double" in branches:
        return {branch_key(branches.index("double")): number}
    with np.errstate(over="ignore"):
        is_float = "float" in branches and float(np.float32(number)) == number
    if not is_float and float(number).is_integer():
        for index, branch in enumerate(branches):
            if -_INTEGER_LIMITS.get(branch, 0) <= number < _INTEGER_LIMITS.get(branch, 0):
                return {branch_key(index): int(number)}
    if "float" not in branches:
        raise ValueError(f"is {number}, which fits no branch of its union")
    return {branch_key(branches.index("float")): number}


def _to_text(codec: Codec, plain: Any) -> str:
    try:
        return json.dumps(codec.to_json(plain), ensure_ascii=False)
    except RecursionError:
        raise ValueError("is nested too deeply") from None


def _from_text(codec: Codec, text: str) -> Any:
    try:
        return codec.from_json(json.loads(text))
    except json.JSONDecodeError:
        raise ValueError(f"is a union, so it must contain JSON text, got {text!r:.100}") from None
    except RecursionError:
        raise ValueError("is nested too deeply") from None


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
            try:
                converted[name] = None if value is None else change(value)
            except ValueError as error:
                raise _within(name, error) from None
        return converted

    return convert


def _list_converter(change: Callable[[Any], Any] | None) -> Callable[[Any], Any] | None:
    if change is None:
        return None

    def convert(values: Any) -> list[Any]:
        try:
            return [None if value is None else change(value) for value in values]
        except ValueError as error:
            raise _within(ITEMS, error) from None

    return convert


def default_of(field: Mapping[str, Any]) -> pa.Scalar | None:
    """Return a record field's default as an Arrow scalar, or None if it has no valid one."""
    if "default" not in field:
        return None
    column = column_of(field["type"])
    try:
        given = plain_default(field["type"], field["default"])
        if given is not None and column.to_arrow is not None:
            given = column.to_arrow(given)
        return pa.scalar(given, column.type)
    except pa.ArrowException, OverflowError, TypeError, ValueError:
        return None


def named_types_match(written: Avro, wanted: Avro) -> bool:
    """Return whether two schemas agree on type names, enum symbols, fixed sizes and unions.

    These properties matter for schema resolution, but are not visible in the Arrow types.
    """
    written = _without_null(written)
    wanted = _without_null(wanted)
    # A string is not the JSON text of a union, although the columns of both have the same type.
    if isinstance(wanted, list):
        return False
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


def rewrite_for_polars(schema: Avro, name_counter: list[int] | None = None) -> Avro:
    """Rewrite a schema so that polars can read it.

    Every named type gets a unique name, because a type that is expanded twice would define its name twice.
    Enums become ints, which have the same encoding, because polars fails on enums. Times of day become
    integers, because polars would replace an invalid one with null.
    """
    # The counter of named types is a list, so that all recursive calls share it.
    name_counter = [0] if name_counter is None else name_counter
    if isinstance(schema, list):
        return [rewrite_for_polars(branch, name_counter) for branch in schema]
    if not isinstance(schema, Mapping):
        return schema
    if schema["type"] == "enum":
        return "int"
    if schema.get("logicalType") in ("time-millis", "time-micros") and schema["type"] in ("int", "long"):
        return schema["type"]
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
