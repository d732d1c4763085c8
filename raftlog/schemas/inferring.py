"""Finds the fields of JSON values that have no schema, from a sample."""

from __future__ import annotations

import re
from collections.abc import Iterable
from dataclasses import replace
from typing import Any, Final

from raftlog.errors import ConfigError
from raftlog.record.arrow import pa
from raftlog.schemas.fields import Field, list_of, map_of, struct_of
from raftlog.schemas.json_rows import Unfit, load
from raftlog.schemas.json_schema import JsonSchema

NAMES_MAX: Final = 200
"""An object with more names in a sample has data as its names, such as ids of customers."""
FIELDS_MAX: Final = 2_000
DEPTH_MAX: Final = 50
_HALF: Final = re.compile(r"[\ud800-\udfff]")


class _Seen:
    """What the values at one place were."""

    __slots__ = ("items", "kinds", "names")

    def __init__(self) -> None:
        self.kinds: set[type] = set()
        self.names: dict[str, _Seen] = {}
        self.items: _Seen | None = None

    def add(self, value: Any) -> None:
        if value is None:
            return
        self.kinds.add(type(value))
        if isinstance(value, dict):
            for name, each in value.items():
                self.names.setdefault(name, _Seen()).add(each)
        elif isinstance(value, list):
            self.items = self.items or _Seen()
            for each in value:
                self.items.add(each)

    def field(self) -> Field:
        kinds = self.kinds
        if kinds == {dict}:
            if len(self.names) <= NAMES_MAX:
                return _struct(self)
            item = _merged(self.names.values()).field()
            return _mixed() if item.is_json else map_of(_text(), replace(item, name="value", key="value"))
        if kinds == {list}:
            item = self.items.field() if self.items else _text()
            return _mixed() if item.is_json else list_of(replace(item, name="item", key="item"))
        if kinds == {bool}:
            return Field(type=pa.bool_(), parsed=pa.bool_())
        if kinds == {int}:
            return Field(type=pa.int64(), parsed=pa.int64())
        if kinds and kinds <= {int, float}:
            return Field(type=pa.float64(), parsed=pa.float64())
        return _text() if kinds <= {str} else _mixed()


def infer_schema(values: Iterable[bytes]) -> JsonSchema:
    """The fields that these values have. Text stays text, also if it looks like a time. Objects with very
    many names become maps, and values of different types texts of JSON.

    Later values with other fields do not fit: nothing is left out in silence.

    Raises:
        ConfigError: no value is an object, or they have thousands of fields.
    """
    seen, reason = _Seen(), None
    for value in values:
        try:
            found = load(value)
        except Unfit as error:
            reason = reason or str(error)
            continue
        why = _without_columns(found)
        if why is None:
            seen.add(found)
        reason = reason or why
    if not seen.kinds and reason is not None:
        raise ConfigError(f"schema='json': no value of a sample is an object of JSON ({reason})")
    if len(seen.names) > FIELDS_MAX:
        raise ConfigError(f"schema='json': the values have {len(seen.names)} fields and more: name a schema")
    return JsonSchema(_struct(seen), more_fields=False)


def _without_columns(value: Any) -> str | None:
    """Why there can be no columns for a value. It has no say in those of the others then."""
    if not isinstance(value, dict):
        return "it is no object"
    if len(value) > FIELDS_MAX:
        return f"it has {len(value)} fields: name a schema"
    level: list[Any] = [value]
    for _ in range(DEPTH_MAX):
        if any(_HALF.search(name) for each in level if isinstance(each, dict) for name in each):
            return "a name has half a character"
        inner = (one for each in level for one in (each.values() if isinstance(each, dict) else each))
        level = [each for each in inner if isinstance(each, dict | list)]
        if not level:
            return None
    return "it is nested too deeply"


def _struct(seen: _Seen) -> Field:
    return struct_of([replace(each.field(), name=name, key=name) for name, each in seen.names.items()])


def _text() -> Field:
    return Field(type=pa.string(), parsed=pa.string())


def _mixed() -> Field:
    return Field(type=pa.string(), parsed=None, is_json=True)


def _merged(all_seen: Iterable[_Seen]) -> _Seen:
    """What the values at any of these places were."""
    merged = _Seen()
    for each in all_seen:
        merged.kinds |= each.kinds
        for name, inner in each.names.items():
            merged.names[name] = _merged([merged.names[name], inner]) if name in merged.names else inner
        if each.items is not None:
            merged.items = _merged([merged.items, each.items]) if merged.items else each.items
    return merged
