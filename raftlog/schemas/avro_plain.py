"""Defines the *plain* form of Avro values, in which fastavro reads and writes them without changing any.

With a schema as it was registered, fastavro does not say which branch of a union it has read, guesses the
branch when it writes, and rounds or rejects logical types in ways that differ between its releases. It is
therefore given a plain schema, which has the same encoding:

- There are no logical types, so a time is an integer and a decimal is bytes.
- In a union of several types, each branch other than null is a record with one field, whose name has the
  branch's index. The plain value of branch 2 is ``{"b2": value}``.
"""

from collections.abc import Callable, Mapping
from decimal import Decimal
from itertools import count
from typing import Any, Final, TypeAlias

Avro: TypeAlias = Any
"""An Avro schema in which all references to named types are expanded."""
Converter: TypeAlias = Callable[[Any], Any]

NAMED_KINDS: Final = ("record", "enum", "fixed")
TIME_TYPES: Final = {
    ("int", "date"): ("date", 1),
    ("int", "time-millis"): ("time", 10**3),
    ("long", "time-micros"): ("time", 10**6),
    ("long", "timestamp-millis"): ("timestamp", 10**3),
    ("long", "timestamp-micros"): ("timestamp", 10**6),
    ("long", "timestamp-nanos"): ("timestamp", 10**9),
    ("long", "local-timestamp-millis"): ("timestamp", 10**3),
    ("long", "local-timestamp-micros"): ("timestamp", 10**6),
    ("long", "local-timestamp-nanos"): ("timestamp", 10**9),
}
"""For each logical type of times, what it measures, and its units per second (or per day, for a date)."""


class Reference(str):
    """The name of a record within its own definition, which cannot be expanded."""

    target: Mapping[str, Any]


def with_references(schema: Avro, records: dict[str, Any] | None = None) -> Avro:
    """Return a copy of an expanded schema, in which each name of a record is a :class:`Reference`."""
    records = {} if records is None else records
    if isinstance(schema, list):
        return [with_references(branch, records) for branch in schema]
    if not isinstance(schema, Mapping):
        if schema not in records:
            return schema
        reference = Reference(schema)
        reference.target = records[schema]
        return reference

    copy = dict(schema)
    if "fields" in copy:
        records[copy["name"]] = copy
        copy["fields"] = [
            field | {"type": with_references(field["type"], records)} for field in copy["fields"]
        ]
    elif copy["type"] in ("array", "map") or not isinstance(copy["type"], str):
        for inner in copy.keys() & {"type", "items", "values"}:
            copy[inner] = with_references(copy[inner], records)
    return copy


def definition_of(schema: Avro) -> Mapping[str, Any]:
    """Return a type as a JSON object whose "type" is a name, such as "long", "record" or "union"."""
    if isinstance(schema, Reference):
        return definition_of(schema.target)
    if isinstance(schema, list):
        return {"type": "union", "branches": schema}
    if not isinstance(schema, Mapping):
        return {"type": schema}
    if not isinstance(schema["type"], str):  # The object only wraps another type.
        return definition_of(schema["type"])
    return {**schema, "type": "record"} if schema["type"] == "error" else schema


def kind_of(schema: Avro) -> str:
    """Return the name of a type's kind, such as "long", "record" or "union"."""
    return str(definition_of(schema)["type"])


def is_decimal(definition: Mapping[str, Any]) -> bool:
    """Return whether a type is a decimal."""
    return definition.get("logicalType") == "decimal" and definition["type"] in ("bytes", "fixed")


def time_type_of(definition: Mapping[str, Any]) -> tuple[str, int] | None:
    """Return a type's entry in :data:`TIME_TYPES`, or None if it is not a time."""
    return TIME_TYPES.get((definition["type"], str(definition.get("logicalType"))))


def only_branch(branches: list[Avro]) -> Avro | None:
    """Return the only branch of a union other than null, or None if it has several or none."""
    others = [branch for branch in branches if branch != "null"]
    return others[0] if len(others) == 1 else None


def branch_key(index: int) -> str:
    """Return the key under which a plain value has the branch with this index."""
    return f"b{index}"


def plain_schema(schema: Avro) -> Avro:
    """Return the plain schema for a type."""
    return _PlainTypes().of(schema)


class _PlainTypes:
    """Gives each named type a new name, because one that was expanded twice would define its name twice."""

    def __init__(self) -> None:
        self._names = (f"n{number}" for number in count())
        self._new_names: dict[str, str] = {}

    def of(self, schema: Avro) -> Avro:
        if isinstance(schema, Reference):
            return self._new_names[schema]

        definition = definition_of(schema)
        kind = definition["type"]
        if kind == "union":
            return self._union(definition["branches"])
        if kind == "record":
            name = self._new_names[definition["name"]] = next(self._names)
            return self._record(name, {field["name"]: field["type"] for field in definition["fields"]})
        if kind in ("array", "map"):
            inner = "items" if kind == "array" else "values"
            return {"type": kind, inner: self.of(definition[inner])}
        if kind in ("enum", "fixed"):
            attribute = "symbols" if kind == "enum" else "size"
            return {"type": kind, "name": next(self._names), attribute: definition[attribute]}
        return kind

    def _union(self, branches: list[Avro]) -> Avro:
        if only_branch(branches) is not None:
            return [self.of(branch) for branch in branches]
        return [
            "null"
            if kind_of(branch) == "null"
            else self._record(next(self._names), {branch_key(index): branch})
            for index, branch in enumerate(branches)
        ]

    def _record(self, name: str, types: Mapping[str, Avro]) -> Avro:
        fields = [{"name": field, "type": self.of(kind)} for field, kind in types.items()]
        return {"type": "record", "name": name, "fields": fields}


def plain_default(schema: Avro, default: Any) -> Any:
    """Convert a field's default, which the schema has as JSON, to a plain value.

    Raises:
        ValueError: The default is not of this type.
    """
    definition = definition_of(schema)
    kind = definition["type"]
    if kind == "union":
        return _plain_default_of_union(definition["branches"], default)
    if kind in ("float", "double") and not isinstance(default, bool | list | dict | None):
        return float(default)
    is_valid = type(default) is _JSON_TYPES.get(kind)
    if not is_valid:
        raise ValueError(f"the default {default!r:.100} is not a valid {kind}")

    if kind == "record":
        return {
            field["name"]: plain_default(field["type"], default.get(field["name"], field.get("default")))
            for field in definition["fields"]
        }
    if kind == "array":
        return [plain_default(definition["items"], item) for item in default]
    if kind == "map":
        return {key: plain_default(definition["values"], item) for key, item in default.items()}
    # JSON has bytes as a string with one character per byte.
    return default.encode("latin-1") if kind in ("bytes", "fixed") else default


_JSON_TYPES: Final[Mapping[str, type]] = {
    "null": type(None),
    "boolean": bool,
    "array": list,
    **dict.fromkeys(("int", "long"), int),
    **dict.fromkeys(("record", "map"), dict),
    **dict.fromkeys(("string", "enum", "bytes", "fixed"), str),
}


def _plain_default_of_union(branches: list[Avro], default: Any) -> Any:
    """Return the default as a value of the first branch that it fits, as Avro 1.12 specifies."""
    for index, branch in enumerate(branches):
        try:
            value = plain_default(branch, default)
        except ValueError:
            continue
        return value if value is None or only_branch(branches) is not None else {branch_key(index): value}
    raise ValueError(f"the default {default!r:.100} fits no branch of its union")


def decimal_of(definition: Mapping[str, Any], encoded: bytes) -> Decimal:
    """Convert the bytes of a decimal. Raise ValueError if it has more digits than its type allows."""
    unscaled = int.from_bytes(encoded, "big", signed=True)
    if abs(unscaled) >= 10 ** definition["precision"]:
        raise ValueError(too_many_digits(definition["precision"]))
    return Decimal(f"{unscaled}e-{definition.get('scale', 0)}")


def bytes_of_decimal(definition: Mapping[str, Any], number: Decimal) -> bytes:
    """Encode a decimal. Raise ValueError if its type cannot hold it unchanged."""
    precision = definition["precision"]
    scale = definition.get("scale", 0)
    # Check the exponent first, because a short text such as 1e999999999 would take minutes to expand.
    if not number.is_finite() or (number and not -scale <= number.adjusted() < precision - scale):
        raise ValueError(f"does not fit into a decimal with the precision {precision} and the scale {scale}")

    numerator, denominator = number.as_integer_ratio()
    unscaled, remainder = divmod(numerator * 10**scale, denominator)
    if remainder:
        raise ValueError(f"has more than {scale} decimal places")
    # Bytes are as few as two's complement needs, as in Java and in the vectorized encoder.
    fewest = (~unscaled if unscaled < 0 else unscaled).bit_length() // 8 + 1
    size = definition["size"] if definition["type"] == "fixed" else fewest
    return int(unscaled).to_bytes(size, "big", signed=True)


def too_many_digits(precision: int) -> str:
    """Return the reason for a decimal that exceeds its type."""
    return f"has more than the {precision} digits that its decimal type allows"
