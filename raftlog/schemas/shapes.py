"""Summarizes JSON values that have no schema: which fields they have, and which types occur in each field.

Such a summary is called a *shape*. A shape only grows. Apart from the order of its fields, it does not depend
on the order or the batching of the values. Null, ``[]`` and ``{}`` add no type to it.

Most values add nothing new either. msgspec detects that quickly, using a type that accepts exactly what the
shape already covers, so only the remaining values are examined in Python.
"""

import re
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from functools import reduce
from operator import or_
from typing import Annotated, Any, Final, Literal, TypeAlias

import msgspec

from raftlog.schemas.json_rows import EXACT_MAX, Unfit, load

NAMES_MAX: Final = 200
"""An object with more distinct keys than this is treated as a map, whose keys are data such as customer
ids.
"""
FIELDS_MAX: Final = 2_000
"""The maximum number of top-level fields, and of fields to which a struct in a table may grow."""
DEPTH_MAX: Final = 32
"""Objects and lists below this depth are kept as JSON text. deltalake cannot load a much deeper schema."""
INT32_MAX: Final = 2**31 - 1
INT64_MAX: Final = 2**63 - 1
BEYOND_INT64: Final = 2**64
NON_FINITE_TEXTS: Final = ("NaN", "Infinity", "-Infinity")
_SURROGATE: Final = re.compile(r"[\ud800-\udfff]")
_FORBIDDEN_NAME_CHARACTERS: Final = re.compile(r'["\\\x00-\x1f]')
"""Matches the characters that msgspec does not allow in field names."""


class NonFinite:
    """The kind of the strings "NaN", "Infinity" and "-Infinity", which Kafka Connect and others write for
    doubles that JSON cannot represent. They count as numbers, unless the field also has other strings.
    """


class Opaque:
    """The kind of the values that are kept as JSON text: objects and lists below :data:`DEPTH_MAX`, and
    objects with a name that is not valid Unicode.
    """


@dataclass(slots=True)
class Shape:
    """A summary of the JSON values that were seen at one path."""

    kinds: set[type] = field(default_factory=set)
    """The Python types of the values seen. Even though such values occurred, int may be missing if float is
    present, and :class:`NonFinite` may be missing if str is present.
    """
    empties: set[type] = field(default_factory=set)
    """Contains list if ``[]`` was seen, and dict if ``{}`` was seen. A type in ``kinds`` may be missing."""
    largest: int = INT32_MAX
    """The size class of the integers seen: INT32_MAX, EXACT_MAX, INT64_MAX or BEYOND_INT64."""
    names: dict[str, Shape] = field(default_factory=dict)
    any_name: Shape | None = None
    """A single summary of the values under all keys, for objects that are treated as maps. It replaces
    ``names`` once there are more than ``names_max`` distinct keys.
    """
    items: Shape | None = None
    names_max: int = NAMES_MAX

    def add(self, value: Any, depth: int = 1) -> None:
        """Extend the shape to cover a JSON value, which is nested in ``depth`` objects and lists."""
        if value is None:
            return
        if not isinstance(value, dict | list):
            # The strings "NaN" and "Infinity" have a kind of their own, because they may stand for numbers.
            self.kinds.add(NonFinite if value in NON_FINITE_TEXTS else type(value))
            if isinstance(value, int) and abs(value) > self.largest:
                self.largest = max(self.largest, _size_class(value))
        elif depth >= DEPTH_MAX or (isinstance(value, dict) and _has_invalid_name(value)):
            # Such a value cannot become nested columns, and is kept as JSON text.
            self.kinds.add(Opaque)
        elif not value:
            # ``[]`` and ``{}`` are noted separately, because they do not decide the field's type.
            self.empties.add(type(value))
        elif isinstance(value, dict):
            self.kinds.add(dict)
            for name, item in value.items():
                self._child_shape(name).add(item, depth + 1)
        else:
            self.kinds.add(list)
            self.items = self.items or Shape()
            for item in value:
                self.items.add(item, depth + 1)

    def merge(self, other: Shape) -> None:
        """Extend the shape to cover everything that ``other`` covers. The two share no mutable state
        afterwards.
        """
        self.kinds |= other.kinds
        self.empties |= other.empties
        self.largest = max(self.largest, other.largest)
        self.names_max = max(self.names_max, other.names_max)
        if other.any_name is not None:
            self._collapse_to_map().merge(other.any_name)
        for name, child in other.names.items():
            self._child_shape(name).merge(child)
        if other.items is not None:
            self.items = self.items or Shape()
            self.items.merge(other.items)

    def of_all_values(self) -> Shape:
        """Return the combined shape of all values in the objects, regardless of their keys."""
        merged = Shape()
        children = [self.any_name] if self.any_name else self.names.values()
        for child in children:
            merged.merge(child)
        return merged

    def _child_shape(self, name: str) -> Shape:
        if name not in self.names:
            if self.any_name is not None or len(self.names) >= self.names_max:
                return self._collapse_to_map()
            self.names[name] = Shape()
        return self.names[name]

    def _collapse_to_map(self) -> Shape:
        if self.any_name is None:
            self.any_name = self.of_all_values()
            self.names = {}
        return self.any_name


def _size_class(number: int) -> int:
    if abs(number) <= EXACT_MAX:
        return EXACT_MAX
    return INT64_MAX if -INT64_MAX - 1 <= number <= INT64_MAX else BEYOND_INT64


@dataclass(slots=True)
class Objects:
    """A summary of the top-level JSON objects seen so far."""

    fields: dict[str, Shape] = field(default_factory=dict)
    """The shape of each top-level field, for at most :data:`FIELDS_MAX` fields."""
    has_any: bool = False
    """True if at least one value was a usable JSON object."""
    refusal: str | None = None
    """The reason why a value could not be included in the summary, or None if all values were included. Only
    the first such reason is kept.
    """

    @property
    def is_empty(self) -> bool:
        """Whether no value at all has been seen, not even an unusable one."""
        return not self.has_any and self.refusal is None

    def learn(self, values: Iterable[bytes]) -> None:
        """Extend the summary to cover these encoded JSON values."""
        is_known = self._decoder()
        misses = 0
        for value in values:
            try:
                is_known(value)
            except msgspec.DecodeError, UnicodeDecodeError:
                self._add(value)
                misses += 1
                # Rebuild the msgspec decoder only after it has rejected 1, 2, 4, 8, … values, because
                # rebuilding costs more than examining a value in Python.
                if misses.bit_count() == 1:
                    is_known = self._decoder()

    def merge(self, other: Objects) -> None:
        """Extend the summary to cover everything that ``other`` covers. The two share no mutable state
        afterwards.
        """
        self.has_any |= other.has_any
        self.refusal = self.refusal or other.refusal
        for name, shape in other.fields.items():
            if name in self.fields or len(self.fields) < FIELDS_MAX:
                self.fields.setdefault(name, Shape()).merge(shape)

    def _add(self, value: bytes) -> None:
        try:
            record = load(value)
            _check(record)
        except Unfit as error:
            self.refusal = self.refusal or str(error)
            return
        self.has_any = True
        for name, field_value in record.items():
            if name in self.fields or len(self.fields) < FIELDS_MAX:
                self.fields.setdefault(name, Shape()).add(field_value)

    def _decoder(self) -> Callable[[bytes], Any]:
        return msgspec.json.Decoder(_covering_struct(self.fields) if self.has_any else None).decode


Seen: TypeAlias = Mapping[str, Objects]
"""Summaries of the JSON objects seen so far, from which schemas are inferred. The dict has an entry "value"
if the values have no schema, and an entry "key" if the keys have none.
"""


def _check(value: Any) -> None:
    """Raise Unfit if a value cannot be represented as columns. Such a value is excluded from schema
    inference.
    """
    if not isinstance(value, dict):
        raise Unfit("the value is not an object, so it has no fields to infer columns from")
    if len(value) > FIELDS_MAX:
        raise Unfit(f"the object has {len(value)} fields, too many to infer columns: specify a schema")
    if _has_invalid_name(value):
        raise Unfit("a field name contains an unpaired surrogate, so it is not valid Unicode")


def _has_invalid_name(value: dict[str, Any]) -> bool:
    return _SURROGATE.search("".join(value)) is not None


def _covering_type(shape: Shape) -> Any:
    """Return a msgspec type that accepts only JSON values that would add no new field or type to the summary
    ``shape``.
    """
    accepted = _covering_scalar_types(shape)

    if list in shape.kinds and shape.items is not None:
        accepted.append(list[_covering_type(shape.items)])  # type: ignore[misc]
    elif list in shape.empties:
        accepted.append(Annotated[list[None], msgspec.Meta(max_length=0)])
    # Objects with very many keys are treated as maps, and have one summary for all their values.
    if shape.any_name is not None:
        accepted.append(dict[str, _covering_type(shape.any_name)])  # type: ignore[misc]
    elif dict in shape.kinds:
        accepted.append(_covering_struct(shape.names))
    elif dict in shape.empties:
        accepted.append(_covering_struct({}))
    return reduce(or_, accepted, type(None))


def _covering_scalar_types(shape: Shape) -> list[Any]:
    accepted: list[Any] = [kind for kind in (bool, float, str) if kind in shape.kinds]
    if NonFinite in shape.kinds and str not in shape.kinds:
        accepted.append(Literal[NON_FINITE_TEXTS])
    # Bound the integers explicitly, because float alone would accept integers of any size.
    if shape.kinds & {int, float}:
        largest = min(shape.largest, INT64_MAX)  # msgspec does not support larger bounds.
        accepted.append(Annotated[int, msgspec.Meta(ge=-largest, le=largest)])
    return accepted


def _covering_struct(fields: dict[str, Shape]) -> Any:
    # A JSON key need not be a valid identifier, so the struct's fields get numbered names and are renamed.
    names = {
        f"f{number}": name
        for number, name in enumerate(fields)
        if not _FORBIDDEN_NAME_CHARACTERS.search(name)
    }
    described = [(attribute, _covering_type(fields[name]), None) for attribute, name in names.items()]
    return msgspec.defstruct("Known", described, rename=names, forbid_unknown_fields=True, gc=False)
