"""The fields of a schema: how each is named in JSON, which column it becomes, and what its values have to
be."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from typing import Any, TypeAlias

import pyarrow.compute as pc

from raftlog.errors import ConfigError
from raftlog.record.arrow import Booleans, np, pa
from raftlog.record.arrow_rows import is_bytes_or_text

Check: TypeAlias = Callable[[pa.Array], pa.BooleanArray]
"""Says of each item whether it is valid. Null: it is."""


@dataclass(frozen=True, kw_only=True, eq=False)
class Field:
    """A field of a schema, or the items of a list."""

    type: pa.DataType
    parsed: pa.DataType | None
    """The type with which pyarrow reads it from JSON. None: records with it are decoded one by one."""
    name: str = ""
    """Of the column, or of the field of a struct."""
    key: str = ""
    """Its name in JSON."""
    nullable: bool = True
    default: pa.Scalar | None = None
    """What it is where JSON lacks it. None: null, or nothing that is known beforehand."""
    may_default: bool = False
    """It may have a default."""
    children: tuple[Field, ...] = ()
    """The fields of a struct, the items of a list, or the keys and items of a map."""
    checks: tuple[Check, ...] = ()
    is_json: bool = False
    """The column has texts of JSON, because the values have different types."""
    takes_any: bool = False
    """The column has texts as they are, and other values as texts of JSON."""
    is_exact: bool = False
    """An integer of which a double would lose digits does not fit; with 32 bits, no such number does."""
    is_closed: bool = False
    """An object with other fields does not fit."""
    omits_null: bool = False
    """Where it is null, it is not written."""
    plain: Callable[[Any], Any] | None = None
    """Turns an attribute of a model into what pyarrow takes. None: it is that."""


def struct_of(children: Sequence[Field]) -> Field:
    """A struct with these fields, without a name.

    Raises:
        ConfigError: two of them have the same name.
    """
    for names in ([each.name for each in children], [each.key for each in children]):
        if len(set(names)) < len(names):
            twice = next(name for name in names if names.count(name) > 1)
            raise ConfigError(f"the schema has two fields {twice!r}")
    parsed = None
    if children and all(each.parsed is not None for each in children):
        parsed = pa.struct([pa.field(each.key, each.parsed) for each in children])
    kind = pa.struct([pa.field(each.name, each.type) for each in children])
    return Field(type=kind, parsed=parsed, children=tuple(children))


def list_of(item: Field, kind: pa.DataType | None = None) -> Field:
    """A list of such items, without a name."""
    parsed = None if item.parsed is None else pa.list_(pa.field("item", item.parsed))
    return Field(type=kind or pa.list_(item.type), parsed=parsed, children=(item,))


def map_of(key: Field, item: Field) -> Field:
    """An object with any names, without a name itself."""
    return Field(type=pa.map_(key.type, item.type), parsed=None, children=(key, item))


def field_of(given: pa.Field) -> Field:
    """A field of an Arrow schema.

    Raises:
        ConfigError: JSON has nothing for its type.
    """
    return replace(
        _field_of(given.name, given.type), name=given.name, key=given.name, nullable=given.nullable
    )


def _field_of(name: str, kind: pa.DataType) -> Field:
    kinds = pa.types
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
            raise ConfigError(f"field {name!r} is {kind}, and names in JSON are text")
        return map_of(field_of(kind.key_field), field_of(kind.item_field))
    if kinds.is_dictionary(kind):  # the same texts, which each table would number differently
        kind = kind.value_type
    if kinds.is_null(kind):  # there was no value from which to tell the type
        kind = pa.string()
    return Field(type=kind, parsed=parsed_type(name, kind))


def parsed_type(name: str, kind: pa.DataType) -> pa.DataType | None:
    """The type with which pyarrow reads values of a type from JSON, or None if it cannot.

    Raises:
        ConfigError: JSON has nothing for this type.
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
    raise ConfigError(f"field {name!r} is {kind}, and JSON has nothing for that")


def doubtful(array: pa.Array, field: Field) -> Booleans | None:
    """Which items of a column may be against the schema. None: none is."""
    asks = field.may_default or not field.nullable
    found = _nulls(array) if asks and array.null_count else None
    for check in field.checks:
        fits = check(array)
        if pc.any(pc.invert(fits)).as_py():
            wrong = ~fits.fill_null(True).to_numpy(zero_copy_only=False)
            found = _either(found, wrong & ~_nulls(array) if array.null_count else wrong)
    if pa.types.is_struct(array.type):
        present = None if not array.null_count else ~_nulls(array)
        for number, child in enumerate(field.children):
            inner = doubtful(array.field(number), child)
            if inner is not None:
                found = _either(found, inner if present is None else inner & present)
    elif is_list(array.type):
        inner = doubtful(pc.list_flatten(array), field.children[0])
        if inner is not None:
            outer = np.zeros(len(array), bool)
            outer[pc.list_parent_indices(array).to_numpy()[inner]] = True
            found = _either(found, outer)
    return found if found is not None and found.any() else None


def is_list(kind: pa.DataType) -> bool:
    """Whether a type is one of Arrow's lists."""
    kinds = pa.types
    return bool(kinds.is_list(kind) or kinds.is_large_list(kind) or kinds.is_fixed_size_list(kind))


def _nulls(array: pa.Array) -> Booleans:
    nulls: Booleans = array.is_null().to_numpy(zero_copy_only=False)
    return nulls


def _either(one: Booleans | None, other: Booleans) -> Booleans:
    return other if one is None else one | other
