"""Chooses the columns for JSON values that have no schema: the narrowest that hold all values, or those of
the table for which they are.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from dataclasses import replace
from typing import TypeAlias

import pyarrow.compute as pc

from raftlog.errors import ConfigError
from raftlog.record.arrow import pa
from raftlog.schemas.fields import Field, field_of, is_list, list_of, map_of, struct_of
from raftlog.schemas.json_rows import EXACT_MAX
from raftlog.schemas.json_schema import JsonSchema
from raftlog.schemas.shapes import INT32_MAX, Objects, Shape

Widens: TypeAlias = Callable[[pa.DataType, pa.DataType], bool]
"""Whether a table can change a column from one type to the other."""


def never(present: pa.DataType, wider: pa.DataType) -> bool:
    """For a table whose columns keep their types."""
    return False


def infer_schema(values: Iterable[bytes]) -> JsonSchema:
    """The fields that these values have.

    Raises:
        ConfigError: there are values, and none is an object.
    """
    seen = Objects()
    seen.learn(values)
    check_objects(seen)
    return schema_for(seen)


def check_objects(seen: Objects, argument: str = "schema") -> None:
    """Raise ConfigError if there were values, and none was an object."""
    if not seen.has_any and seen.refusal is not None:
        raise ConfigError(f"{argument}='json': no record has an object of JSON ({seen.refusal})")


def schema_for(
    seen: Objects,
    present: Mapping[str, pa.DataType] | None = None,
    widens: Widens = never,
    before: pa.StructType | None = None,
) -> JsonSchema:
    """The columns for such values. Text stays text, also if it looks like a time, and objects with very many
    names become maps. A value with other fields does not fit: nothing is left out in silence.

    Args:
        present: the types that a table has for fields. They count, whatever the values are.
        widens: which of these can be changed.
        before: the columns of earlier batches. They only widen, so one stray text does not take a column of
            numbers away from a running program.
    """
    present, earlier = present or {}, {each.name: each.type for each in before or ()}
    fields = {
        name: _field(each, present[name], widens)
        if name in present
        else _field(each, earlier.get(name), _always)
        for name, each in seen.fields.items()
    }
    return JsonSchema(_closed(fields), more_fields=False)


def settles(shape: Shape, present: pa.DataType) -> bool:
    """Whether values have different types, one of which is that of a table's column: the others are stray."""
    kinds = pa.types
    checks = {
        int: kinds.is_integer,
        float: kinds.is_floating,
        bool: kinds.is_boolean,
        dict: kinds.is_struct,
        list: is_list,
    }
    found = shape.kinds | ({float} if int in shape.kinds else set())
    return _narrowest(shape).takes_any and any(
        check(present) for kind, check in checks.items() if kind in found
    )


def _always(present: pa.DataType, wider: pa.DataType) -> bool:
    return True


def _closed(fields: Mapping[str, Field]) -> Field:
    return replace(
        struct_of([replace(each, name=name, key=name) for name, each in fields.items()]), is_closed=True
    )


def _struct(shapes: Mapping[str, Shape], present: Mapping[str, pa.DataType], widens: Widens) -> Field:
    return _closed({name: _field(each, present.get(name), widens) for name, each in shapes.items()})


def _field(shape: Shape, present: pa.DataType | None, widens: Widens) -> Field:
    kinds = pa.types
    if present is None or kinds.is_null(present):
        return _narrowest(shape)
    if kinds.is_struct(present):
        if shape.any_name is not None and widens(present, (wider := _map(_narrowest(shape.any_name))).type):
            return wider
        parts = {each.name: each.type for each in present}
        return _struct(dict.fromkeys(parts, shape.any_name or Shape()) | shape.names, parts, widens)
    if is_list(present):
        return _list(_field(shape.items or Shape(), present.value_type, widens))
    if kinds.is_map(present) and _is_text(present.key_type):
        return _map(_field(shape.of_all_names(), present.item_type, widens))
    if _is_text(present):
        return _plain(pa.string()) if shape.kinds <= {str} else _any()
    if kinds.is_integer(present) or kinds.is_floating(present):
        return _plain(_number(shape, present, widens))
    with suppress(ConfigError):  # JSON has nothing for it: whoever writes the table says so
        return _plain(present)
    return _narrowest(shape)


def _number(shape: Shape, present: pa.DataType, widens: Widens) -> pa.DataType:
    """The type for numbers that go to a column of numbers."""
    wider = []
    if pa.types.is_floating(present):
        wider.append(pa.float64())
    else:
        if float in shape.kinds and shape.largest <= EXACT_MAX:
            wider.append(pa.float64())
        if shape.largest > INT32_MAX or present.bit_width < pa.int32().bit_width:
            wider.append(pa.int64())
    return next((each for each in wider if each == present or widens(present, each)), present)


def _narrowest(shape: Shape) -> Field:
    kinds = shape.kinds
    if not kinds:
        return Field(type=pa.null(), parsed=pa.string())
    if kinds == {dict}:
        if shape.any_name is None:
            return _struct(shape.names, {}, never)
        item = _narrowest(shape.any_name)
        return _any() if item.takes_any else _map(item)
    if kinds == {list}:
        item = _narrowest(shape.items or Shape())
        return _any() if item.takes_any else _list(item)
    for kind, column in ((bool, pa.bool_()), (int, pa.int64()), (str, pa.string())):
        if kinds == {kind}:
            return _plain(column)
    return _plain(pa.float64()) if kinds <= {int, float} and shape.largest <= EXACT_MAX else _any()


def _plain(kind: pa.DataType) -> Field:
    field = field_of(pa.field("", kind))
    return replace(field, is_exact=True, checks=(_is_small,)) if kind == pa.float64() else field


def _is_small(numbers: pa.Array) -> pa.BooleanArray:
    return pc.less(pc.abs(numbers), float(EXACT_MAX))


def _any() -> Field:
    return Field(type=pa.string(), parsed=None, takes_any=True)


def _list(item: Field) -> Field:
    return list_of(replace(item, name="item", key="item"))


def _map(item: Field) -> Field:
    return map_of(_plain(pa.string()), replace(item, name="value", key="value"))


def _is_text(kind: pa.DataType) -> bool:
    return bool(pa.types.is_string(kind) or pa.types.is_large_string(kind))
