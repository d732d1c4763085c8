"""Prevents a few bytes of Avro from costing minutes of CPU time or gigabytes of memory.

The cost of most values is proportional to their length. There are three exceptions. A list whose items take
no bytes can claim any number of items. The time to decode a decimal is quadratic in its length. And an
expanded schema doubles in size with each named type that uses the previous one twice. The encodings are those
of Avro 1.12, "Binary Encoding".
"""

from collections.abc import Iterator, Mapping
from typing import Any, Final

from raftlog.errors import ConfigError
from raftlog.record.layout import read_varint
from raftlog.schemas.avro_plain import Avro, Reference

EMPTY_MAX: Final = 1_000
"""The limit on list items that take no bytes to encode, such as nulls. Without it, a tiny Avro value could
declare billions of them.

A value may have this many such items, plus one for each of its bytes. The fields of such items are counted
too.
"""
DECIMAL_BYTES_MAX: Final = 1_024
TYPES_MAX: Final = 100_000
"""The maximum number of fields and types in a schema once its named types are expanded."""
_WIDTHS: Final = {"null": 0, "boolean": 1, "float": 4, "double": 8}
_RECORDS: Final = ("record", "error")


def check_size(schema: Any, named: Mapping[str, Any]) -> None:
    """Raise ConfigError if a schema would have too many types once its named types are expanded."""
    sizes: dict[str, int] = {}

    def size(kind: Any) -> int:
        if not isinstance(kind, str):
            return 1 + sum(map(size, _child_types(kind)))
        if kind in named and kind not in sizes:
            sizes[kind] = 1  # A recursive reference is not expanded, so it counts as one type.
            sizes[kind] = size(named[kind])
        return sizes.get(kind, 1)

    if size(schema) > TYPES_MAX:
        raise ConfigError(
            "the Avro schema is too large: with its named types expanded, it has more than "
            f"{TYPES_MAX:,} fields and types"
        )


class Limits:
    """Checks that Avro values are safe to decode. Values are scanned only if their schema allows expensive
    ones.

    Args:
        schema: The writer's schema, with named types expanded.
    """

    def __init__(self, schema: Avro) -> None:
        self._schema = schema
        kinds = [kind for kind in _walk_types(schema) if isinstance(kind, Mapping)]
        self._empty = {
            id(kind): sum(1 for _ in _walk_types(kind["items"]))
            for kind in kinds
            if kind["type"] == "array" and _is_empty(kind["items"])
        }
        """For each Avro array type whose items take no bytes, how much one item counts towards ``EMPTY_MAX``.
        The key is the type's ``id()``.
        """
        self._has_decimals = any(kind.get("logicalType") == "decimal" for kind in kinds)

    def check(self, body: bytes) -> None:
        """Raise ValueError if decoding the value would be too expensive. A malformed value may raise any
        exception.
        """
        if self._empty or (self._has_decimals and len(body) > DECIMAL_BYTES_MAX):
            _ValueScanner(body, self._empty).skip(self._schema)


class _ValueScanner:
    """Skips through one Avro value without decoding it. Every loop iteration consumes at least one byte."""

    def __init__(self, body: bytes, empty: Mapping[int, int]) -> None:
        self._body = body
        self._cost_of_empty_items = empty
        self._position = 0
        self._empty_item_budget = EMPTY_MAX + len(body)

    def skip(self, schema: Avro) -> None:
        """Move past one value of the given Avro type. Raise ValueError if it is malformed or too expensive to
        decode.
        """
        if isinstance(schema, Reference):
            schema = schema.target
        if isinstance(schema, list):
            self._skip_union(schema)
            return

        definition = schema if isinstance(schema, Mapping) else {"type": schema}
        kind = definition["type"]
        # The children are a record's fields or, if "type" is not a name, the one type that is nested there.
        if kind in _RECORDS or not isinstance(kind, str):
            for child in _child_types(definition):
                self.skip(child)
        elif kind in ("array", "map"):
            self._skip_blocks(definition)
        elif kind in ("bytes", "string", "fixed"):
            size = definition["size"] if kind == "fixed" else self._read_long()
            if size > DECIMAL_BYTES_MAX and definition.get("logicalType") == "decimal":
                raise ValueError(
                    f"a decimal of {size:,} bytes is too long: the limit is {DECIMAL_BYTES_MAX:,} bytes"
                )
            self._skip_bytes(size)
        # The types null, boolean, float and double have a fixed width.
        elif kind in _WIDTHS:
            self._skip_bytes(_WIDTHS[kind])
        else:  # The types int, long and enum are all encoded as one varint.
            self._read_long()

    def _skip_union(self, branches: list[Avro]) -> None:
        """Move past a union's value, which begins with the index of its branch."""
        index = self._read_long()
        if not 0 <= index < len(branches):
            raise ValueError(
                f"the value is malformed: union index {index} is out of range: the Avro union has "
                f"{len(branches)} branches"
            )
        self.skip(branches[index])

    def _skip_blocks(self, schema: Mapping[str, Any]) -> None:
        """Move past an array or a map. Avro encodes both as blocks that each begin with their number of
        items, and ends them with a count of 0.
        """
        while count := self._read_long():
            if count < 0:
                self._read_long()  # A negative count is followed by the block's size in bytes.
            # ``_cost_of_empty_items`` has the array types whose items take no bytes, each with the cost of
            # one item. There is nothing to skip for such items, so only count them against the limit.
            if id(schema) in self._cost_of_empty_items:
                self._empty_item_budget -= abs(count) * self._cost_of_empty_items[id(schema)]
                if self._empty_item_budget < 0:
                    raise ValueError(
                        "the Avro value is too expensive to decode: its lists have more than "
                        f"{EMPTY_MAX:,} items that take no bytes (such as nulls)"
                    )
                continue

            is_map = schema["type"] == "map"
            for _ in range(abs(count)):
                if is_map:
                    self._skip_bytes(self._read_long())  # The key of a map entry is a string.
                self.skip(schema["values" if is_map else "items"])

    def _read_long(self) -> int:
        try:
            number, self._position = read_varint(self._body, self._position)
        except IndexError:
            raise ValueError("the Avro data is truncated: the value ends in the middle of a number") from None
        return number

    def _skip_bytes(self, size: int) -> None:
        if not 0 <= size <= len(self._body) - self._position:
            raise ValueError(
                f"the Avro value is truncated or malformed: cannot read {size:,} bytes "
                f"at position {self._position}"
            )
        self._position += size


def _child_types(schema: Any) -> list[Any]:
    """Return the types that are directly nested in an Avro type."""
    if not isinstance(schema, Mapping):
        return schema if isinstance(schema, list) else []
    kind = schema["type"]
    if kind in _RECORDS:
        return [field["type"] for field in schema["fields"]]
    if kind in ("array", "map"):
        return [schema["items" if kind == "array" else "values"]]
    return [] if isinstance(kind, str) else [kind]


def _walk_types(schema: Avro) -> Iterator[Avro]:
    yield schema
    for child in _child_types(schema):
        yield from _walk_types(child)


def _is_empty(schema: Avro) -> bool:
    """Return whether the values of an Avro type are encoded in zero bytes."""
    if not isinstance(schema, Mapping):
        return bool(schema == "null")
    kind = schema["type"]
    if kind in _RECORDS or not isinstance(kind, str):
        return all(map(_is_empty, _child_types(schema)))
    return kind == "null" or (kind == "fixed" and schema["size"] == 0)
