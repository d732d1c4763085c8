"""Finds the cells that a function has returned unchanged, so that they are written as they arrived.

A column cannot hold every JSON value exactly. An integer among fractions becomes a float, a map becomes a
list of pairs, and an object gets the keys of the other records as nulls.
"""

from __future__ import annotations  # Some types here cannot be evaluated at run time.

import json
from contextlib import suppress
from dataclasses import replace
from typing import Any, Final, TypeAlias

import msgspec
import pyarrow.compute as pc

from raftlog.data.cells import raw_texts
from raftlog.errors import ConfigError, InvalidRecord
from raftlog.record.arrow import pa
from raftlog.schemas.fields import Field, field_of
from raftlog.schemas.json_rows import load
from raftlog.util import json_values

NULL: Final = msgspec.Raw(b"null")
_split: Final = msgspec.json.Decoder(dict[str, msgspec.Raw]).decode
_split_list: Final = msgspec.json.Decoder(list[msgspec.Raw]).decode
_Padding: TypeAlias = "dict[str, _Padding | None]"
"""Maps each key that a record lacks to None, and each of its other keys to the padding of their values."""


def fields_of(value: bytes | None) -> dict[str, msgspec.Raw]:
    """Return the JSON text of each field of a record's value, which the schema has accepted."""
    try:
        return {} if value is None else _split(value)
    except msgspec.DecodeError, UnicodeError:  # The value has a byte-order mark, a bare NaN or a surrogate.
        fields = load(value or b"")
    quoted = json.loads(json.dumps(fields), parse_constant=str)  # Columns write NaN as a string.
    return {name: msgspec.Raw(json.dumps(field).encode()) for name, field in quoted.items()}


def is_exact(column: pa.ChunkedArray, field: Field | None) -> bool:
    """Return whether an input column certainly keeps its values in every format. Most columns do."""
    kind = column.type
    kinds = pa.types
    if column.null_count or (field is not None and (field.is_json or field.takes_any)):
        return False
    if kinds.is_floating(kind):
        # A whole number may have been 3 or 3.0 in its record. NaN is not greater than anything.
        numbers = column.cast(pa.float64())
        return bool(pc.all(pc.greater(numbers, pc.floor(numbers))).as_py())
    if kinds.is_string(kind):  # An inferred column holds an unpaired surrogate as its escape.
        return not pc.any(pc.match_substring(column, "\\ud")).as_py()
    return bool(kinds.is_integer(kind) or kinds.is_boolean(kind))


def needs_source(field: Field) -> bool:
    """Return whether only the record's value says what a field held, because the column does not.

    That is so for an inferred field, and for bytes that a model's validator may have decoded from Base64.
    """
    return field.is_inferred or (field.parsed is None and _has_bytes(field))


def _has_bytes(field: Field) -> bool:
    return field.type == pa.binary() or any(map(_has_bytes, field.children))


def has_floats(field: Field) -> bool:
    """Return whether a field is a float, or contains one."""
    return pa.types.is_floating(field.type) or any(map(has_floats, field.children))


def declared_texts(column: pa.ChunkedArray, field: Field | None) -> list[msgspec.Raw]:
    """Return each cell of an input column as JSON. ``field`` is None for Avro and Protobuf, whose cells may
    have no such form. The result is then empty.
    """
    if field is not None:
        return raw_texts(column.combine_chunks(), _by_name(field))
    with suppress(ConfigError, InvalidRecord):
        return raw_texts(column.combine_chunks(), field_of(pa.field("", column.type)))
    return []


def _by_name(field: Field) -> Field:
    """Make a field write its parts as the function sees them: under their names, and even if null."""
    return replace(field, key=field.name, omits_null=False, children=tuple(map(_by_name, field.children)))


def has_struct(field: Field) -> bool:
    """Return whether a field is a struct, or contains one."""
    return pa.types.is_struct(field.type) or any(map(has_struct, field.children))


def without_padding(text: msgspec.Raw, original: msgspec.Raw, field: Field) -> msgspec.Raw:
    """Remove from a changed cell the nulls that its column has added for the keys of other records."""
    if not (field.is_inferred and has_struct(field) and b"null" in bytes(text)):
        return text
    return _stripped(text, _padding_of(field, [json.loads(bytes(original))]))


def _padding_of(field: Field, values: list[Any]) -> _Padding:
    """Find the keys of a field's column that none of these values has."""
    if pa.types.is_list(field.type):  # The function may reorder the items, so they count as one object.
        items = [item for value in values if isinstance(value, list) for item in value]
        return _padding_of(field.children[0], items)

    objects = [value for value in values if isinstance(value, dict)]
    padding: _Padding = {}
    if not (objects and pa.types.is_struct(field.type)):
        return padding
    for child in field.children:
        child_values = [value[child.key] for value in objects if child.key in value]
        padding[child.name] = _padding_of(child, child_values) if child_values else None
    return padding


def _stripped(text: msgspec.Raw, padding: _Padding | None) -> msgspec.Raw:
    if not padding or (first := bytes(text)[:1]) not in (b"[", b"{"):
        return text
    if first == b"[":
        return msgspec.Raw(msgspec.json.encode([_stripped(item, padding) for item in _split_list(text)]))
    kept = {
        name: _stripped(value, padding.get(name))
        for name, value in _split(text).items()
        if value != NULL or padding.get(name, {}) is not None
    }
    return msgspec.Raw(msgspec.json.encode(kept))


def is_same_cell(one: Any, other: Any) -> bool:
    """Compare two cells, which may contain arrays, NaN and pandas' NA."""
    try:
        one_packed = msgspec.msgpack.encode(one, enc_hook=json_values.to_plain)
        other_packed = msgspec.msgpack.encode(other, enc_hook=json_values.to_plain)
    except TypeError, ValueError, OverflowError, RecursionError:  # No input cell is like that.
        return False
    return one_packed == other_packed


def is_same_json(one: msgspec.Raw, other: msgspec.Raw) -> bool:
    """Return whether two JSON texts have the same value."""
    return bool(one == other or json.loads(bytes(one)) == json.loads(bytes(other)))
