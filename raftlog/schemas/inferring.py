"""Infers columns for JSON values that have no schema.

Each column gets the narrowest type that holds all values or, if the rows go to an existing table, the table's
type.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from dataclasses import replace
from typing import Final, TypeAlias

import pyarrow.compute as pc

from raftlog.errors import ConfigError
from raftlog.record.arrow import pa
from raftlog.schemas.fields import Field, field_of, is_list, list_of, map_of, struct_of
from raftlog.schemas.json_rows import EXACT_MAX
from raftlog.schemas.json_schema import JsonSchema
from raftlog.schemas.shapes import INT32_MAX, Objects, Shape

Widens: TypeAlias = Callable[[pa.DataType, pa.DataType], bool]
"""A function that returns whether a table can change a column from the first type to the second."""

_IDENTIFIER: Final = re.compile(r"(?i:(^|[\W_])ids?)$|[a-z0-9]I[dD]s?$")


def never(present: pa.DataType, wider: pa.DataType) -> bool:
    """Return False. This is the ``Widens`` function for tables whose column types cannot change."""
    return False


def infer_schema(values: Iterable[bytes]) -> JsonSchema:
    """Infer a schema from JSON values.

    Raises:
        ConfigError: There are values, but none of them is an object.
    """
    seen = Objects()
    seen.learn(values)
    check_objects(seen)
    return schema_for(seen)


def check_objects(seen: Objects, argument: str = "schema") -> None:
    """Raise ConfigError if values were seen but none of them was a JSON object."""
    if not seen.has_any and seen.refusal is not None:
        raise ConfigError(
            f"cannot infer columns for {argument}='json': no record contains a JSON object ({seen.refusal})"
        )


def schema_for(
    seen: Objects,
    present: Mapping[str, pa.DataType] | None = None,
    widens: Widens = never,
    before: pa.StructType | None = None,
) -> JsonSchema:
    """Return a schema for the JSON values that ``seen`` summarizes.

    Strings remain strings even if they look like timestamps, and objects with very many keys become maps. A
    value with unknown fields does not match the schema, so that no field is dropped silently.

    Args:
        present: The types that the target table has for the fields. They take precedence over the inferred
            types.
        widens: Tells which of the table's types can be widened.
        before: The columns of earlier batches. Their types can only be widened, so that one stray string does
            not turn a running program's numeric column into strings.
    """
    present, earlier = present or {}, {each.name: each.type for each in before or ()}
    fields = {
        name: _field(each, present[name], widens)
        if name in present
        else _field(each, earlier.get(name), _always_widens)
        for name, each in seen.fields.items()
    }
    return JsonSchema(_closed_struct_field(fields), more_fields=False)


def disambiguating_type(shape: Shape, present: pa.DataType) -> pa.DataType | None:
    """Use the table's type, ``present``, to choose a type for a field whose JSON values have mixed types.

    For a nested type, the result contains only the nested fields whose values are mixed. Return None if the
    table's type does not resolve any ambiguity.
    """
    kinds = pa.types
    if kinds.is_struct(present) and shape.kinds == {dict} and shape.any_name is None:
        parts = {
            each.name: disambiguating_type(shape.names.get(each.name, Shape()), each.type) for each in present
        }
        known = {name: each for name, each in parts.items() if each is not None}
        return pa.struct(known) if known else None
    if is_list(present) and shape.kinds == {list}:
        item = disambiguating_type(shape.items or Shape(), present.value_type)
        return None if item is None else pa.list_(item)
    if kinds.is_floating(present) and shape.largest > EXACT_MAX:
        return present
    checks = {
        int: (kinds.is_integer, kinds.is_floating, kinds.is_decimal),
        float: (kinds.is_floating, kinds.is_decimal),
        bool: (kinds.is_boolean,),
        dict: (kinds.is_struct, kinds.is_map),
        list: (is_list,),
    }
    has_some = any(check(present) for kind in shape.kinds for check in checks.get(kind, ()))
    return present if has_some and _narrowest_field(shape).takes_any else None


def widen_new_integers(
    name: str, given: pa.DataType, shape: Shape, present: pa.DataType | None
) -> pa.DataType:
    """Return the type with which a field is written to a table. Integer fields that are new to the table
    become doubles.

    JSON has only one kind of number, so 10 may be followed by 10.5. Neither Iceberg nor Delta can promote a
    long to a double, so the column is a double from the start. Identifiers remain integers, as do values that
    a double cannot hold exactly.

    Args:
        name: The field's name.
        given: The field's type in the rows.
        shape: The summary of the field's values.
        present: The field's type in the table, if the table has it.
    """
    kinds = pa.types
    if present is not None and kinds.is_null(present):
        present = None
    if given == pa.int64() and present is None:
        is_number = int in shape.kinds and shape.largest <= EXACT_MAX and not _IDENTIFIER.search(name)
        return pa.float64() if is_number else given
    if kinds.is_struct(given) and (present is None or kinds.is_struct(present)):
        parts = {each.name: each.type for each in present or ()}
        return pa.struct(
            each.with_type(
                widen_new_integers(
                    each.name, each.type, shape.names.get(each.name, Shape()), parts.get(each.name)
                )
            )
            for each in given
        )
    if kinds.is_map(given) and (present is None or kinds.is_map(present)):
        inner = None if present is None else present.item_type
        item = widen_new_integers(name, given.item_type, shape.of_all_names(), inner)
        return given if item == given.item_type else pa.map_(given.key_type, item)
    if is_list(given) and (present is None or is_list(present)):
        inner = None if present is None else present.value_type
        item = widen_new_integers(name, given.value_type, shape.items or Shape(), inner)
        return given if item == given.value_type else pa.list_(item)
    return given


def _always_widens(present: pa.DataType, wider: pa.DataType) -> bool:
    return True


def _closed_struct_field(fields: Mapping[str, Field]) -> Field:
    return replace(
        struct_of([replace(each, name=name, key=name) for name, each in fields.items()]), is_closed=True
    )


def _struct(shapes: Mapping[str, Shape], present: Mapping[str, pa.DataType], widens: Widens) -> Field:
    return _closed_struct_field(
        {name: _field(each, present.get(name), widens) for name, each in shapes.items()}
    )


def _field(shape: Shape, present: pa.DataType | None, widens: Widens) -> Field:
    kinds = pa.types
    if present is None or kinds.is_null(present):
        return _narrowest_field(shape)
    if kinds.is_struct(present):
        if shape.any_name is not None and widens(
            present, (wider := _map(_narrowest_field(shape.any_name))).type
        ):
            return wider
        parts = {each.name: each.type for each in present}
        return _struct(dict.fromkeys(parts, shape.any_name or Shape()) | shape.names, parts, widens)
    if is_list(present):
        return _list(_field(shape.items or Shape(), present.value_type, widens))
    if kinds.is_map(present) and _is_text(present.key_type):
        return _map(_field(shape.of_all_names(), present.item_type, widens))
    if _is_text(present):
        return _field_for_type(pa.string()) if shape.kinds <= {str} else _any_value_field()
    if kinds.is_integer(present) or kinds.is_floating(present):
        return _field_for_type(_number(shape, present, widens))
    # If JSON cannot represent the table's type, the table writer reports the mismatch later.
    with suppress(ConfigError):
        return _field_for_type(present)
    return _narrowest_field(shape)


def _number(shape: Shape, present: pa.DataType, widens: Widens) -> pa.DataType:
    """Return the type for numbers that go to an existing numeric column, widened if necessary and allowed."""
    wider = []
    if pa.types.is_floating(present):
        wider.append(pa.float64())
    else:
        if float in shape.kinds and shape.largest <= EXACT_MAX:
            wider.append(pa.float64())
        if shape.largest > INT32_MAX or present.bit_width < pa.int32().bit_width:
            wider.append(pa.int64())
    return next((each for each in wider if each == present or widens(present, each)), present)


def _narrowest_field(shape: Shape) -> Field:
    kinds = shape.kinds
    if not kinds:
        return Field(type=pa.null(), parsed=pa.string())
    if kinds == {dict}:
        if shape.any_name is None:
            return _struct(shape.names, {}, never)
        item = _narrowest_field(shape.any_name)
        return _any_value_field() if item.takes_any else _map(item)
    if kinds == {list}:
        item = _narrowest_field(shape.items or Shape())
        return _any_value_field() if item.takes_any else _list(item)
    for kind, column in ((bool, pa.bool_()), (int, pa.int64()), (str, pa.string())):
        if kinds == {kind}:
            return _field_for_type(column)
    return (
        _field_for_type(pa.float64())
        if kinds <= {int, float} and shape.largest <= EXACT_MAX
        else _any_value_field()
    )


def _field_for_type(kind: pa.DataType) -> Field:
    field = field_of(pa.field("", kind))
    if kind == pa.float32():
        return replace(field, is_exact=True)
    return (
        replace(field, is_exact=True, checks=(_is_in_exact_double_range,)) if kind == pa.float64() else field
    )


def _is_in_exact_double_range(numbers: pa.Array) -> pa.BooleanArray:
    return pc.less(pc.abs(numbers), float(EXACT_MAX))


def _any_value_field() -> Field:
    return Field(type=pa.string(), parsed=None, takes_any=True)


def _list(item: Field) -> Field:
    return list_of(replace(item, name="item", key="item"))


def _map(item: Field) -> Field:
    return map_of(_field_for_type(pa.string()), replace(item, name="value", key="value"))


def _is_text(kind: pa.DataType) -> bool:
    return bool(pa.types.is_string(kind) or pa.types.is_large_string(kind))
