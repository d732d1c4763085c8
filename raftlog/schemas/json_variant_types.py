"""Finds values that the column of an alternative would convert to another JSON type.

Decoding is lenient, and reads ``"01067"`` as the integer 1067. That is wrong for a column whose type comes
from an alternative, because the alternative may not apply, and the string is then a valid value.
"""

from __future__ import annotations

from typing import Any, Final

from raftlog.record.arrow import pa
from raftlog.schemas.fields import Field, is_list
from raftlog.schemas.nested import ITEMS, Path, name_of

_DATE_CHARS: Final = len("2024-01-31")


def find_converted(value: Any, field: Field, common: Field | None, path: Path = ()) -> str | None:
    """Return the reason why a column of an alternative cannot hold its part of a value, or None.

    Args:
        field: The value's field, with the properties of all alternatives.
        common: The same field without those properties, or None if it is one of them.
    """
    if value is None or field.is_json or (common is not None and common.type == field.type):
        return None
    if not _has_type(value, field.type):
        return f"{name_of(path)} does not have the type {field.type}, which an alternative declares"

    parts: list[tuple[Any, Field, Field | None, str]] = []
    common_children = () if common is None else common.children
    if pa.types.is_struct(field.type):
        by_key = {child.key: child for child in common_children}
        parts = [(value.get(child.key), child, by_key.get(child.key), child.key) for child in field.children]
    elif field.children:
        common_item = common_children[-1] if common_children else None
        items = value.values() if isinstance(value, dict) else value
        parts = [(item, field.children[-1], common_item, ITEMS) for item in items]

    reasons = (find_converted(part, child, shared, (*path, step)) for part, child, shared, step in parts)
    return next(filter(None, reasons), None)


def _has_type(value: Any, kind: pa.DataType) -> bool:
    if pa.types.is_struct(kind) or pa.types.is_map(kind):
        return isinstance(value, dict)
    if is_list(kind):
        return isinstance(value, list)
    if pa.types.is_boolean(kind):
        return isinstance(value, bool)
    if pa.types.is_integer(kind) or pa.types.is_floating(kind):
        return isinstance(value, int | float) and not isinstance(value, bool)
    if pa.types.is_date(kind):
        return isinstance(value, str) and len(value) == _DATE_CHARS
    if pa.types.is_timestamp(kind):
        return isinstance(value, str) and value[_DATE_CHARS : _DATE_CHARS + 1] in ("T", "t")
    return isinstance(value, str)
