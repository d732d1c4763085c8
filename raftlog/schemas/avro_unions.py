"""Converts the values of Avro unions to JSON and back, without losing their branch.

A value without a name belongs to the first branch that accepts it, in the order of :data:`_PREFERENCES`. If
that would be another branch than its own, or if the value is a record that several branches accept, it gets
the name of its branch::

    {"-type": "shop.OrderCancelled", "id": 7}
    {"-type": "bytes", "value": "abc"}
"""

import struct
from collections.abc import Mapping
from contextlib import suppress
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal, InvalidOperation
from functools import cache, partial
from typing import Any, Final, NamedTuple
from uuid import UUID

from raftlog.schemas.avro_plain import (
    NAMED_KINDS,
    Avro,
    Converter,
    Reference,
    branch_key,
    bytes_of_decimal,
    decimal_of,
    definition_of,
    is_decimal,
    only_branch,
    plain_default,
    time_type_of,
)

NAME_KEY: Final = "-type"
"""The key that has the name of the branch. No Avro field can have this name, and fastavro uses the same."""
_PREFERENCES: Final[Mapping[type, tuple[tuple[str, ...], ...]]] = {
    bool: (("boolean",),),
    int: (("int", "long"), ("double",), ("float",), ("date", "time", "timestamp", "decimal")),
    float: (("double",), ("float",), ("decimal",)),
    str: (("string", "enum", "uuid"), ("date",), ("timestamp",), ("decimal",), ("time",), ("bytes", "fixed")),
    list: (("array",),),
    dict: (("record",), ("map",)),
}
"""For each type of JSON value, the kinds of branch that may accept it. Kinds of one rank go by the union's
order.
"""
_EPOCH: Final = datetime(1970, 1, 1)
_US_PER_S: Final = 10**6

Definition = Mapping[str, Any]


class Codec(NamedTuple):
    """Converts between the plain values of one type and JSON values. Both functions raise ValueError."""

    to_json: Converter
    from_json: Converter


def codec_of(schema: Avro) -> Codec:
    """Return the codec for a type."""
    if isinstance(schema, Reference):
        # The type is recursive, so each level of the codec is created only when a value reaches it.
        inner = cache(partial(codec_of, schema.target))
        return Codec(lambda value: inner().to_json(value), lambda value: inner().from_json(value))

    definition = definition_of(schema)
    kind = _kind_in_json(definition)
    if kind == "union":
        return _union_codec(definition["branches"])
    if kind == "record":
        return _record_codec(definition)
    if kind in ("array", "map"):
        return _collection_codec(definition)
    to_json, from_json = _SCALARS[kind]
    return Codec(partial(to_json, definition), partial(from_json, definition))


def _kind_in_json(definition: Definition) -> str:
    """Return a type's kind, with the logical types that are strings in JSON as kinds of their own."""
    if is_decimal(definition):
        return "decimal"
    if definition["type"] == "string" and definition.get("logicalType") == "uuid":
        return "uuid"
    # Python has no times with nanoseconds, so those stay integers.
    if (time_type := time_type_of(definition)) is not None and time_type[1] <= _US_PER_S:
        return time_type[0]
    return str(definition["type"])


def _expect(value: Any, *types: type) -> Any:
    if type(value) not in types:
        raise ValueError(f"has an unexpected {type(value).__name__}")
    return value


# -- unions --------------------------------------------------------------------------------------------------


class _Branch(NamedTuple):
    key: str
    name: str
    kind: str
    fields: frozenset[str]
    codec: Codec


def _union_codec(branches: list[Avro]) -> Codec:
    union = _Union(branches)
    if only_branch(branches) is None:
        return Codec(union.to_json, union.from_json)

    # The plain values of such a union have no key for their branch, and never need its name.
    index = branches.index(only_branch(branches))
    codec = union.codec_at(index)
    return Codec(
        lambda value: None if value is None else codec.to_json(value),
        lambda value: None if value is None and "null" in branches else codec.from_json(value),
    )


class _Union:
    def __init__(self, schemas: list[Avro]) -> None:
        self._by_key: dict[str, _Branch] = {}
        for index, schema in enumerate(schemas):
            definition = definition_of(schema)
            name = definition["name"] if definition["type"] in NAMED_KINDS else definition["type"]
            if definition["type"] not in NAMED_KINDS and _kind_in_json(definition) != name:
                name = definition["logicalType"]
            fields = frozenset(field["name"] for field in definition.get("fields", ()))
            key = branch_key(index)
            self._by_key[key] = _Branch(key, name, _kind_in_json(definition), fields, codec_of(schema))

        branches = self._by_key.values()
        self._is_nullable = any(branch.kind == "null" for branch in branches)
        self._candidates = {
            json_type: [branch for rank in ranks for branch in branches if branch.kind in rank]
            for json_type, ranks in _PREFERENCES.items()
        }

    def codec_at(self, index: int) -> Codec:
        return self._by_key[branch_key(index)].codec

    def to_json(self, plain: dict[str, Any] | None) -> Any:
        if plain is None:
            return None
        ((key, inner),) = plain.items()
        own = self._by_key[key]
        value = own.codec.to_json(inner)
        if not self._needs_name(own, value):
            return value
        return {NAME_KEY: own.name} | (value if own.kind == "record" else {"value": value})

    def _needs_name(self, own: _Branch, value: Any) -> bool:
        if own.kind == "map" and NAME_KEY in value:
            return True
        candidates = self._candidates[type(value)]
        # Records that can be confused all get their names, because those say what kind of event each is.
        rivals = candidates if own.kind == "record" else candidates[: candidates.index(own)]
        return any(rival is not own and _exact_value(rival, value) is not None for rival in rivals)

    def from_json(self, value: Any) -> dict[str, Any] | None:
        if value is None and self._is_nullable:
            return None
        if isinstance(value, dict) and NAME_KEY in value:
            return self._from_named(value)

        candidates = self._candidates.get(type(value), [])
        for branch in candidates:
            if (plain := _exact_value(branch, value)) is not None:
                return plain
        # No record has exactly these fields. Take the one that has the most of them, and defaults for the
        # rest.
        records = [branch for branch in candidates if branch.kind == "record"]
        for branch in sorted(records, key=lambda record: -len(record.fields & value.keys())):
            with suppress(ValueError):
                return {branch.key: branch.codec.from_json(value)}
        raise ValueError(f"must fit a branch of its union ({self._names()}), got {value!r:.100}")

    def _from_named(self, value: dict[str, Any]) -> dict[str, Any]:
        name = value[NAME_KEY]
        branch = next((b for b in self._by_key.values() if b.name == name and b.kind != "null"), None)
        if branch is None:
            raise ValueError(f"must name a branch of its union ({self._names()}), got {name!r:.100}")
        return {branch.key: branch.codec.from_json(value if branch.kind == "record" else value.get("value"))}

    def _names(self) -> str:
        return ", ".join(branch.name for branch in self._by_key.values())


def _exact_value(branch: _Branch, value: Any) -> dict[str, Any] | None:
    """Return a JSON value as the plain value of a branch, or None if it does not fit or has other fields."""
    if branch.kind == "record" and value.keys() != branch.fields:
        return None
    try:
        return {branch.key: branch.codec.from_json(value)}
    except ValueError:
        return None


# -- records, arrays and maps --------------------------------------------------------------------------------


def _record_codec(definition: Definition) -> Codec:
    fields = [(field["name"], field, codec_of(field["type"])) for field in definition["fields"]]

    def from_json(value: Any) -> dict[str, Any]:
        _expect(value, dict)
        record = {}
        for name, field, codec in fields:
            try:
                if name not in value and "default" in field:
                    record[name] = plain_default(field["type"], field["default"])
                else:
                    record[name] = codec.from_json(value.get(name))
            except ValueError as error:
                raise ValueError(f"has a field {name} that {error}") from None
        return record

    return Codec(lambda record: {name: codec.to_json(record[name]) for name, _, codec in fields}, from_json)


def _collection_codec(definition: Definition) -> Codec:
    if definition["type"] == "array":
        item = codec_of(definition["items"])
        return Codec(
            lambda items: [item.to_json(one) for one in items],
            lambda items: [item.from_json(one) for one in _expect(items, list)],
        )
    item = codec_of(definition["values"])
    return Codec(
        lambda items: {key: item.to_json(one) for key, one in items.items()},
        lambda items: {key: item.from_json(one) for key, one in _expect(items, dict).items()},
    )


# -- other types ---------------------------------------------------------------------------------------------


def _same(definition: Definition, value: Any) -> Any:
    return value


def _integer_from_json(definition: Definition, value: Any) -> int:
    limit = 2**31 if definition["type"] == "int" else 2**63
    if not -limit <= _expect(value, int) < limit:
        raise ValueError(f"does not fit into the type {definition['type']}")
    return int(value)


def _float_from_json(definition: Definition, value: Any) -> float:
    try:
        number = float(_expect(value, int, float))
        if definition["type"] == "float":
            struct.pack("<f", number)
    except OverflowError:
        raise ValueError(f"does not fit into the type {definition['type']}") from None
    return number


def _symbol_from_json(definition: Definition, value: Any) -> str:
    if _expect(value, str) not in definition["symbols"]:
        raise ValueError(f"is not a symbol of the enum {definition['name']}")
    return str(value)


def _bytes_from_json(definition: Definition, value: Any) -> bytes:
    encoded: bytes = _expect(value, str).encode("latin-1")
    if definition["type"] == "fixed" and len(encoded) != definition["size"]:
        raise ValueError(f"must have {definition['size']} bytes, but has {len(encoded)}")
    return encoded


def normal_uuid(text: Any) -> str:
    """Return a UUID in its usual spelling. Raise ValueError if the text is not a UUID."""
    try:
        return str(UUID(_expect(text, str)))
    except ValueError:
        raise ValueError("is not a valid UUID") from None


def _decimal_from_json(definition: Definition, value: Any) -> bytes:
    try:
        return bytes_of_decimal(definition, Decimal(str(_expect(value, str, int, float))))
    except InvalidOperation:
        raise ValueError("is not a valid decimal") from None


def _time_to_json(definition: Definition, number: int) -> str | int:
    """Return a date or a time as text, or as its integer if Python cannot represent it."""
    measure, units = time_type_of(definition) or ("", 0)
    try:
        if measure == "date":
            return str(_EPOCH.date() + timedelta(days=number))
        moment = _EPOCH + timedelta(microseconds=number * (_US_PER_S // units))
    except OverflowError:
        return number
    if measure == "time":
        return str(moment.time()) if moment.date() == _EPOCH.date() else number
    return str(moment if definition["logicalType"].startswith("local") else moment.replace(tzinfo=UTC))


def _time_from_json(definition: Definition, value: Any) -> int:
    if not isinstance(value, str):
        return _integer_from_json(definition, value)
    measure, units = time_type_of(definition) or ("", 0)
    if measure == "date":
        return (date.fromisoformat(value) - _EPOCH.date()).days

    if measure == "time":
        moment = datetime.combine(_EPOCH, time.fromisoformat(value))
    else:
        moment = datetime.fromisoformat(value)
    if moment.tzinfo is not None and not definition["logicalType"].startswith("timestamp"):
        raise ValueError(f"has a time zone, which the type {definition['logicalType']} cannot hold")

    elapsed = moment - (_EPOCH if moment.tzinfo is None else _EPOCH.replace(tzinfo=UTC))
    number, remainder = divmod(elapsed, timedelta(seconds=1) / units)
    if remainder:
        raise ValueError(f"has more digits than the type {definition['logicalType']} can hold")
    return number


_SCALARS: Final[Mapping[str, tuple[Any, Any]]] = {
    "null": (_same, lambda _, value: _expect(value, type(None))),
    "boolean": (_same, lambda _, value: _expect(value, bool)),
    "string": (_same, lambda _, value: _expect(value, str)),
    "enum": (_same, _symbol_from_json),
    "uuid": (lambda _, text: normal_uuid(text), lambda _, value: normal_uuid(value)),
    "decimal": (lambda definition, encoded: str(decimal_of(definition, encoded)), _decimal_from_json),
    **dict.fromkeys(("int", "long"), (_same, _integer_from_json)),
    **dict.fromkeys(("float", "double"), (_same, _float_from_json)),
    **dict.fromkeys(("bytes", "fixed"), (lambda _, encoded: encoded.decode("latin-1"), _bytes_from_json)),
    **dict.fromkeys(("date", "time", "timestamp"), (_time_to_json, _time_from_json)),
}
"""For each kind of type, the functions of its codec, which take the type's definition first."""
