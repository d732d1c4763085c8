"""Describes the fields of a JSON schema: their JSON names, their columns, and the constraints on their
values.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from typing import Any, Final, TypeAlias

import pyarrow.compute as pc

from raftlog.errors import ConfigError
from raftlog.record.arrow import Booleans, np, pa
from raftlog.record.arrow_rows import is_bytes_or_text

Check: TypeAlias = Callable[[pa.Array], pa.BooleanArray]
"""A vectorized check that returns whether each item is valid. A null result counts as valid."""


@dataclass(frozen=True, kw_only=True, eq=False)
class Field:
    """Describes one field of a schema, or the items of a list."""

    type: pa.DataType
    parsed: pa.DataType | None
    """The Arrow type that pyarrow's JSON parser produces for this field. The value is None if that parser
    cannot handle the field, so that records must be decoded one by one.
    """
    name: str = ""
    """The name of the column or struct field."""
    key: str = ""
    """The field's name in JSON."""
    nullable: bool = True
    default: pa.Scalar | None = None
    """The value to use if the JSON lacks the field. It is None if the default is null or not known in
    advance.
    """
    may_default: bool = False
    """True if the field may have a default, so that its absence is not necessarily an error."""
    children: tuple[Field, ...] = ()
    """The nested fields: those of a struct, the item of a list, or the key and value of a map."""
    checks: tuple[Check, ...] = ()
    is_json: bool = False
    """True if the column holds each value as JSON text, because the values can have different types."""
    takes_any: bool = False
    """True if the column holds strings unchanged, and all other values as JSON text."""
    is_mixed: bool = False
    """True if inference has made the column text only because no other type holds all of its values."""
    is_exact: bool = False
    """True if numbers that would lose digits are rejected. A double column then rejects integers that it
    cannot hold exactly. A 32-bit float column rejects every number that it cannot hold exactly. Any numeric
    column rejects a string that only looks like a number, such as the postcode "01067".
    """
    is_sibling: bool = False
    """True if this column takes only the values that do not fit the earlier columns with the same ``key``."""
    is_inferred: bool = False
    """True if the user gave no schema. ``[]`` and ``{}`` are then null if they do not fit the column, and an
    unpaired surrogate in a string is kept as its JSON escape.
    """
    is_uuid: bool = False
    """True if the JSON has a UUID as a string, and the column holds its 16 bytes."""
    is_closed: bool = False
    """True if an object with unknown fields is invalid."""
    omits_null: bool = False
    """True if the field is left out of the JSON output when it is null."""
    keeps_null: bool = False
    """True if a column of JSON text has an explicit null as the text ``null``, unlike an absent field."""
    plain: Callable[[Any], Any] | None = None
    """Converts a pydantic model's attribute to a value that pyarrow accepts. It is None if no conversion is
    needed.
    """


JSON_TEXT_FIELD: Final = Field(type=pa.string(), parsed=None, is_json=True)
"""An unnamed field whose values may have any type."""


def struct_of(children: Sequence[Field]) -> Field:
    """Return an unnamed struct field with these children.

    Raises:
        ConfigError: Two children have the same name.
    """
    # A sibling shares its JSON key with another field, so only the other fields must have distinct keys.
    own = [child for child in children if not child.is_sibling]
    _check_unique([child.name for child in children])
    _check_unique([child.key for child in own])

    parsed = None
    if own and all(child.parsed is not None for child in own):
        parsed = pa.struct([pa.field(child.key, child.parsed) for child in own])
    kind = pa.struct([pa.field(child.name, child.type) for child in children])
    return Field(type=kind, parsed=parsed, children=tuple(children))


def _check_unique(names: list[str]) -> None:
    if len(set(names)) < len(names):
        twice = next(name for name in names if names.count(name) > 1)
        raise ConfigError(f"the schema has two fields named {twice!r}, but field names must be unique")


def list_of(item: Field, kind: pa.DataType | None = None) -> Field:
    """Return an unnamed list field whose items are described by ``item``."""
    parsed = None if item.parsed is None else pa.list_(pa.field("item", item.parsed))
    return Field(type=kind or pa.list_(item.type), parsed=parsed, children=(item,))


def map_of(key: Field, item: Field) -> Field:
    """Return an unnamed map field, which represents a JSON object with arbitrary keys."""
    return Field(type=pa.map_(key.type, item.type), parsed=None, children=(key, item))


def field_of(given: pa.Field) -> Field:
    """Convert a field of an Arrow schema to a :class:`Field`.

    Raises:
        ConfigError: JSON cannot represent the field's type.
    """
    return replace(
        _field_of(given.name, given.type), name=given.name, key=given.name, nullable=given.nullable
    )


def _field_of(name: str, kind: pa.DataType) -> Field:
    """Return the :class:`Field` for an Arrow type, with those of its nested types. ``name`` is used only in
    error messages.
    """
    kinds = pa.types
    if isinstance(kind, pa.JsonType):
        return JSON_TEXT_FIELD
    if kinds.is_struct(kind):
        return struct_of([field_of(kind.field(number)) for number in range(kind.num_fields)])
    if is_list(kind):
        item = field_of(kind.value_field)
        if kinds.is_large_list(kind):
            return list_of(item, pa.large_list(item.type))
        if kinds.is_fixed_size_list(kind):
            return list_of(item, pa.list_(item.type, kind.list_size))
        return list_of(item)
    if kinds.is_map(kind):
        if not is_bytes_or_text(kind.key_type):
            raise ConfigError(
                f"field {name!r} has type {kind}, but the keys of a JSON object must be strings"
            )
        return map_of(field_of(kind.key_field), field_of(kind.item_field))

    # Replace a dictionary type with the type of its values, because each Arrow table would assign different
    # dictionary indexes.
    if kinds.is_dictionary(kind):
        kind = kind.value_type
    if kinds.is_null(kind):  # The column had no value from which to infer a type.
        kind = pa.string()
    return Field(type=kind, parsed=parsed_type(name, kind))


def parsed_type(name: str, kind: pa.DataType) -> pa.DataType | None:
    """Return the Arrow type that pyarrow's JSON parser should produce for a column of type ``kind``. Return
    None if the parser cannot handle that type.

    Raises:
        ConfigError: JSON cannot represent this type.
    """
    kinds = pa.types
    if kinds.is_floating(kind):
        return pa.float64()
    if kinds.is_integer(kind) or kinds.is_boolean(kind) or kinds.is_decimal(kind) or kinds.is_timestamp(kind):
        return kind
    if is_bytes_or_text(kind) and not kinds.is_fixed_size_binary(kind):
        return pa.string()
    if kinds.is_date(kind) or kinds.is_time(kind):
        return pa.string()
    if kinds.is_duration(kind):
        return None
    raise ConfigError(f"field {name!r} has type {kind}, which JSON cannot represent")


def suspect_rows(array: pa.Array, field: Field) -> Booleans | None:
    """Return a mask of the items that may violate the schema and need an individual check, or None if there
    are none.
    """
    # A null may be a missing required value, or an absent field that should get its default.
    is_null_suspect = field.may_default or not field.nullable
    suspects = _nulls(array) if is_null_suspect and array.null_count else None
    for check in field.checks:
        suspects = _union_of_masks(suspects, _failing_rows(array, check))

    if pa.types.is_struct(array.type):
        suspects = _union_of_masks(suspects, _structs_with_suspect_field(array, field))
    elif is_list(array.type):
        suspects = _union_of_masks(suspects, _lists_with_suspect_item(array, field))
    return suspects if suspects is not None and suspects.any() else None


def _failing_rows(array: pa.Array, check: Check) -> Booleans | None:
    """Return a mask of the items, other than nulls, that fail a check. Return None if all items pass."""
    passes = check(array)
    if not pc.any(pc.invert(passes)).as_py():
        return None
    fails: Booleans = ~passes.fill_null(True).to_numpy(zero_copy_only=False)
    return fails & ~_nulls(array) if array.null_count else fails


def _structs_with_suspect_field(array: pa.StructArray, field: Field) -> Booleans | None:
    """Return a mask of the structs that have a suspect field. The fields of a null struct do not count."""
    suspects = None
    for number, child in enumerate(field.children):
        suspects = _union_of_masks(suspects, suspect_rows(array.field(number), child))
    if suspects is not None and array.null_count:
        return suspects & ~_nulls(array)
    return suspects


def _lists_with_suspect_item(array: pa.Array, field: Field) -> Booleans | None:
    """Return a mask of the lists that have a suspect item, or None if there is no such item."""
    suspect_items = suspect_rows(pc.list_flatten(array), field.children[0])
    if suspect_items is None:
        return None
    suspects = np.zeros(len(array), bool)
    suspects[pc.list_parent_indices(array).to_numpy()[suspect_items]] = True
    return suspects


def is_list(kind: pa.DataType) -> bool:
    """Return whether ``kind`` is any of Arrow's list types."""
    kinds = pa.types
    return bool(kinds.is_list(kind) or kinds.is_large_list(kind) or kinds.is_fixed_size_list(kind))


def _nulls(array: pa.Array) -> Booleans:
    nulls: Booleans = array.is_null().to_numpy(zero_copy_only=False)
    return nulls


def _union_of_masks(one: Booleans | None, other: Booleans | None) -> Booleans | None:
    """Combine two masks, of which either may be None to select no row."""
    if one is None:
        return other
    return one if other is None else one | other
