"""What JSON values without a schema have been so far: their fields, and the kinds of values in each.

A shape only grows, and it is the same in whatever order and in whatever portions the values come, except for
the order of the fields. Null and ``[]`` add nothing.

Most values add nothing either. msgspec tells that quickly, with a type that takes just what the shape has
already, and only the others are looked at.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from functools import reduce
from operator import or_
from typing import Annotated, Any, Final

import msgspec

from raftlog.schemas.json_rows import EXACT_MAX, Unfit, load

NAMES_MAX: Final = 200
"""An object with more names has data as its names, such as ids of customers."""
FIELDS_MAX: Final = 2_000
DEPTH_MAX: Final = 50
INT32_MAX: Final = 2**31 - 1
INT64_MAX: Final = 2**63 - 1
_HALF: Final = re.compile(r"[\ud800-\udfff]")
_ESCAPED: Final = re.compile(r'["\\\x00-\x1f]')
"""msgspec has no fields with these in their names."""


@dataclass(slots=True)
class Shape:
    """What the values at one place were."""

    kinds: set[type] = field(default_factory=set)
    """Beside float, int may be missing."""
    largest: int = INT32_MAX
    """Of integers, without their sign: at most INT32_MAX, EXACT_MAX, or else INT64_MAX."""
    names: dict[str, Shape] = field(default_factory=dict)
    any_name: Shape | None = None
    """In the place of ``names``, if these were too many."""
    items: Shape | None = None

    def add(self, value: Any) -> None:
        """Take note of a value."""
        if value is None:
            return
        self.kinds.add(type(value))
        if isinstance(value, dict):
            for name, each in value.items():
                self._inside(name).add(each)
        elif isinstance(value, list):
            self.items = self.items or Shape()
            for each in value:
                self.items.add(each)
        elif isinstance(value, int) and abs(value) > self.largest:
            self.largest = EXACT_MAX if abs(value) <= EXACT_MAX else INT64_MAX

    def merge(self, other: Shape) -> None:
        """Take note of all that another one has. They share nothing afterwards."""
        self.kinds |= other.kinds
        self.largest = max(self.largest, other.largest)
        if other.any_name is not None:
            self._forget_names().merge(other.any_name)
        for name, each in other.names.items():
            self._inside(name).merge(each)
        if other.items is not None:
            self.items = self.items or Shape()
            self.items.merge(other.items)

    def of_all_names(self) -> Shape:
        """What the values in objects were, whatever their names."""
        merged = Shape()
        for each in [self.any_name] if self.any_name else self.names.values():
            merged.merge(each)
        return merged

    def _inside(self, name: str) -> Shape:
        if name not in self.names:
            if self.any_name is not None or len(self.names) == NAMES_MAX:
                return self._forget_names()
            self.names[name] = Shape()
        return self.names[name]

    def _forget_names(self) -> Shape:
        if self.any_name is None:
            self.any_name, self.names = self.of_all_names(), {}
        return self.any_name


@dataclass(slots=True)
class Objects:
    """What whole values were."""

    fields: dict[str, Shape] = field(default_factory=dict)
    """At most :data:`FIELDS_MAX`."""
    has_any: bool = False
    """Some value was an object."""
    refusal: str | None = None
    """Why the first value that has no say in the fields has none."""

    def learn(self, values: Iterable[bytes]) -> None:
        """Take note of these values."""
        is_known, misses = self._decoder(), 0
        for value in values:
            try:
                is_known(value)
            except (msgspec.DecodeError, UnicodeDecodeError):
                self._add(value)
                misses += 1
                if misses.bit_count() == 1:  # a decoder costs more than a value
                    is_known = self._decoder()

    def merge(self, other: Objects) -> None:
        """Take note of all that others were. They share nothing afterwards."""
        self.has_any |= other.has_any
        self.refusal = self.refusal or other.refusal
        for name, each in other.fields.items():
            if name in self.fields or len(self.fields) < FIELDS_MAX:
                self.fields.setdefault(name, Shape()).merge(each)

    def _add(self, value: bytes) -> None:
        try:
            found = load(value)
            _check(found)
        except Unfit as error:
            self.refusal = self.refusal or str(error)
            return
        self.has_any = True
        for name, each in found.items():
            if name in self.fields or len(self.fields) < FIELDS_MAX:
                self.fields.setdefault(name, Shape()).add(each)

    def _decoder(self) -> Callable[[bytes], Any]:
        return msgspec.json.Decoder(_struct(self.fields) if self.has_any else None).decode


def _check(value: Any) -> None:
    """Raise Unfit if there can be no columns for a value. It has no say in those of the others then."""
    if not isinstance(value, dict):
        raise Unfit("it is no object")
    if len(value) > FIELDS_MAX:
        raise Unfit(f"it has {len(value)} fields: name a schema")
    level: list[Any] = [value]
    for _ in range(DEPTH_MAX):
        if any(_HALF.search(name) for each in level if isinstance(each, dict) for name in each):
            raise Unfit("a name has half a character")
        inner = (one for each in level for one in (each.values() if isinstance(each, dict) else each))
        level = [each for each in inner if isinstance(each, dict | list)]
        if not level:
            return
    raise Unfit("it is nested too deeply")


def _known(shape: Shape) -> Any:
    """A type of msgspec for values that add nothing to a shape."""
    kinds: list[Any] = [each for each in (bool, float, str) if each in shape.kinds]
    if shape.kinds & {int, float}:  # float alone would take integers of any size
        kinds.append(Annotated[int, msgspec.Meta(ge=-shape.largest, le=shape.largest)])
    if shape.items is not None:
        kinds.append(list[_known(shape.items)])  # type: ignore[misc]
    if shape.any_name is not None:
        kinds.append(dict[str, _known(shape.any_name)])  # type: ignore[misc]
    elif dict in shape.kinds:
        kinds.append(_struct(shape.names))
    return reduce(or_, kinds, type(None))


def _struct(fields: dict[str, Shape]) -> Any:
    names = {f"f{number}": name for number, name in enumerate(fields) if not _ESCAPED.search(name)}
    described = [(short, _known(fields[name]), None) for short, name in names.items()]
    return msgspec.defstruct("Known", described, rename=names, forbid_unknown_fields=True, gc=False)
