"""Draws Avro schemas from the whole specification, and writes values for them with fastavro.

Recursive types outside of unions are left out, because raftlog rejects such a schema as a whole. So is a
``fixed`` of size 0, which fastavro rejects since 1.16.
"""

import json
from collections.abc import Callable
from decimal import Decimal
from io import BytesIO
from itertools import count
from random import Random
from typing import Any, NamedTuple
from uuid import UUID

import fastavro

from tests.schemas.generated import cases
from tests.schemas.generated.cases import TEXT, Case, Value, draw_integer

NUMBERS = ("int", "long", "float", "double")
TIMES = {
    "date": ("int", 1),
    "time-millis": ("int", 1000),
    "time-micros": ("long", 1),
    "timestamp-millis": ("long", 1000),
    "timestamp-micros": ("long", 1),
    "timestamp-nanos": ("long", 1),
    "local-timestamp-millis": ("long", 1000),
    "local-timestamp-micros": ("long", 1),
    "local-timestamp-nanos": ("long", 1),
}
"""The underlying type of each logical type, and the factor from its values to their cells."""


class Drawn(NamedTuple):
    datum: Any
    """The value for fastavro, without logical types and with the name of each branch."""
    cell: Any
    is_unfit: bool = False


class Type(NamedTuple):
    schema: Any
    branch: str
    """The name that distinguishes the type from the other branches of a union."""
    draw: Callable[[], Drawn]


class Generator:
    def __init__(self, random: Random) -> None:
        self.random = random
        self._numbers = count()
        self._defined: list[Type] = []

    def type(self, depth: int, in_union: bool = False) -> Type:
        simple = [self._primitive] * 4 + [self._time, self._time, self._decimal, self._uuid]
        simple += [self._enum, self._fixed, self._reference]
        nested = [self.record, self.record, self._array, self._map] + [self._union] * (0 if in_union else 5)
        return self.random.choice(simple + nested if depth < 3 else simple)(depth)

    def _named(self, definition: dict[str, Any], draw: Callable[[], Drawn]) -> Type:
        namespace = self.random.choice(["shop", "shop.v2"])
        name = f"T{next(self._numbers)}"
        found = Type(definition | {"name": name, "namespace": namespace}, f"{namespace}.{name}", draw)
        self._defined.append(found._replace(schema=found.branch))
        return found

    def _reference(self, depth: int) -> Type:
        return self.random.choice(self._defined) if self._defined else self._primitive(depth)

    def _primitive(self, depth: int) -> Type:
        random = self.random
        name = random.choice(["null", "boolean", *NUMBERS, "bytes", "string", "string"])
        draw = {
            "null": lambda: None,
            "boolean": lambda: random.random() < 0.5,
            "int": lambda: draw_integer(random, -(2**31), 2**31 - 1),
            "long": lambda: draw_integer(random, -(2**63), 2**63 - 1),
            "float": lambda: cases.draw_float(random, 32),
            "double": lambda: cases.draw_float(random, 64),
            "bytes": lambda: cases.draw_bytes(random),
            "string": lambda: cases.draw_text(random),
        }[name]
        schema = random.choice([name] * 6 + [{"type": name}, {"type": name, "logicalType": "unknown"}])
        return Type(schema, name, lambda: Drawn(one := draw(), repr(one) if type(one) is float else one))

    def _time(self, depth: int) -> Type:
        logical = self.random.choice([*TIMES])
        base, factor = TIMES[logical]
        day = 86_400 * 10**6 // factor
        limit = 2**31 if base == "int" else 2**63

        def draw() -> Drawn:
            if logical.startswith("time-"):
                is_unfit = self.random.random() < 0.03
                number = self.random.choice([-1, day]) if is_unfit else draw_integer(self.random, 0, day - 1)
                return Drawn(number, number * factor, is_unfit)
            units = 1 if logical == "date" else day
            usual = (cases.FIRST_DAY * units, (cases.LAST_DAY + 1) * units - 1)
            number = draw_integer(
                self.random, *(usual if self.random.random() < 0.9 else (-limit, limit - 1))
            )
            return Drawn(number, number * factor)

        return Type({"type": base, "logicalType": logical}, base, draw)

    def _decimal(self, depth: int) -> Type:
        random = self.random
        precision = random.choice([1, 6, 9, 10, 18, 19, 38, 38, random.choice([20, 39, 64, 76])])
        scale = random.choice([0, min(2, precision), precision])
        size = random.choice([None, None, (10**precision).bit_length() // 8 + random.choice([1, 1, 4])])

        def draw() -> Drawn:
            largest = 10**precision - 1
            is_unfit = random.random() < 0.05
            unscaled = draw_integer(random, -largest, largest)
            if is_unfit:
                unscaled = random.choice(
                    [largest + 1, -largest - 1, largest + 1 if size else 2**128 * largest]
                )
            fewest = max(unscaled, ~unscaled).bit_length() // 8 + 1
            encoded = unscaled.to_bytes(size or fewest, "big", signed=True)
            return Drawn(encoded, Decimal(f"{unscaled}e-{scale}"), is_unfit)

        logical = {"logicalType": "decimal", "precision": precision, "scale": scale}
        if size is None:
            return Type({"type": "bytes"} | logical, "bytes", draw)
        return self._named({"type": "fixed", "size": size} | logical, draw)

    def _uuid(self, depth: int) -> Type:
        def draw() -> Drawn:
            return Drawn(text := str(UUID(bytes=cases.draw_bytes(self.random, 16))), text)

        return Type({"type": "string", "logicalType": "uuid"}, "string", draw)

    def _enum(self, depth: int) -> Type:
        symbols = self.random.sample(["A", "B", "abc", "null"], self.random.randint(1, 3))
        return self._named(
            {"type": "enum", "symbols": symbols}, lambda: Drawn(one := self.random.choice(symbols), one)
        )

    def _fixed(self, depth: int) -> Type:
        logical = [{"size": 16, "logicalType": "uuid"}, {"size": 12, "logicalType": "duration"}]
        definition = self.random.choice([{"size": 1}, {"size": 3}, {"size": 1100}, *logical])
        return self._named(
            {"type": "fixed"} | definition,
            lambda: Drawn(one := cases.draw_bytes(self.random, definition["size"]), one),
        )

    def record(self, depth: int) -> Type:
        # Few names and types make it likely that the records of a union look alike.
        sizes = [0, 1, 1, 1, 2, 3]
        fields = {name: self.type(depth + 1) for name in "abc"[: self.random.choice(sizes)]}
        return self.record_of(fields)

    def record_of(self, fields: dict[str, Type]) -> Type:
        definitions = [{"name": name, "type": kind.schema} for name, kind in fields.items()]
        return self._named(
            {"type": "record", "fields": definitions},
            lambda: _combined({name: kind.draw() for name, kind in fields.items()}),
        )

    def _array(self, depth: int) -> Type:
        item = self.type(depth + 1)

        def draw() -> Drawn:
            items = _combined({number: item.draw() for number in range(self.random.randint(0, 3))})
            return Drawn([*items.datum.values()], [*items.cell.values()], items.is_unfit)

        return Type({"type": "array", "items": item.schema}, "array", draw)

    def _map(self, depth: int) -> Type:
        item = self.type(depth + 1)

        def draw() -> Drawn:
            keys = self.random.sample(["a", "a", "b", "", "-type", "value"], self.random.randint(0, 2))
            return _combined({key: item.draw() for key in keys})

        return Type({"type": "map", "values": item.schema}, "map", draw)

    def _union(self, depth: int) -> Type:
        branches = self._branches(depth)
        others = [branch.schema for branch in branches if branch.schema != "null"]
        is_numeric = len(others) > 1 and all(other in NUMBERS for other in others)

        def draw() -> Drawn:
            branch = self.random.choice(branches)
            datum, cell, is_unfit = branch.draw()
            if datum is not None and len(others) > 1:
                cell = TEXT
            if is_numeric and datum is not None:
                cell = repr(float(datum)) if {"float", "double"} & {*others} else datum
                is_unfit = isinstance(cell, str) and type(datum) is int and float(datum) != datum
            return Drawn((branch.branch, datum), cell, is_unfit)

        return Type([branch.schema for branch in branches], "union", draw)

    def tree(self) -> Type:
        """Return a union with a recursive record, which only JSON text can hold."""
        leaf = self._decimal(0) if self.random.random() < 0.3 else self._time(0)
        children = {"type": "array", "items": ["null", "string", "shop.Tree"]}
        fields = [{"name": "leaf", "type": leaf.schema}, {"name": "children", "type": children}]

        def draw(depth: int = 0) -> Drawn:
            if depth > 2 or self.random.random() < 0.3:
                return Drawn(("string", cases.draw_text(self.random)), TEXT)
            own, *others = leaf.draw(), draw(depth + 1), draw(depth + 1)
            datum = {"leaf": own.datum, "children": [other.datum for other in others]}
            return Drawn(("shop.Tree", datum), TEXT, any(part.is_unfit for part in (own, *others)))

        return Type(["string", {"type": "record", "name": "shop.Tree", "fields": fields}], "union", draw)

    def _branches(self, depth: int) -> list[Type]:
        branches: dict[str, Type] = {}
        if self.random.random() < 0.15:  # These are events that only their names distinguish.
            shared = self._primitive(depth)
            branches = {event.branch: event for event in (self.record_of({"a": shared}) for _ in range(2))}
        for _ in range(self.random.choice([1, 1, 2, 3, 5])):
            defined = len(self._defined)
            branch = self.type(depth + 1, in_union=True)
            if branches.setdefault(branch.branch, branch) is not branch:
                del self._defined[defined:]  # The schema will not have the types that this branch defines.

        ordered = [*branches.values()]
        if "null" not in branches and self.random.random() < 0.6:
            ordered.insert(
                self.random.choice([0, len(ordered)]), Type("null", "null", lambda: Drawn(None, None))
            )
        return ordered


def _combined(parts: dict[Any, Drawn]) -> Drawn:
    return Drawn(
        {name: part.datum for name, part in parts.items()},
        {name: part.cell for name, part in parts.items()},
        any(part.is_unfit for part in parts.values()),
    )


def _without_logical_types(schema: Any) -> Any:
    """Return the schema for fastavro, whose conversions of logical types do not reach their extremes."""

    def strip(node: dict[str, Any]) -> Any:
        node.pop("logicalType", None)
        return node["type"] if "name" not in node and node["type"] not in ("array", "map") else node

    return fastavro.parse_schema(json.loads(json.dumps(schema), object_hook=strip))


def _with_named_branches(schema: Any, names: Any) -> Any:
    """Wrap each branch of a union in a record, which changes no byte, but lets fastavro return the branch.

    The branches of a union of numbers are left alone, because its column has only the number.
    """
    if isinstance(schema, list):
        if all(branch in ("null", *NUMBERS) for branch in schema):
            return schema
        fields = (
            [{"name": f"branch{at}", "type": _with_named_branches(one, names)}]
            for at, one in enumerate(schema)
        )
        return [{"type": "record", "name": f"Branch{next(names)}", "fields": field} for field in fields]
    if not isinstance(schema, dict):
        return schema
    inner = {key: _with_named_branches(schema[key], names) for key in ("items", "values") if key in schema}
    if "fields" in schema:
        inner["fields"] = [
            one | {"type": _with_named_branches(one["type"], names)} for one in schema["fields"]
        ]
    return schema | inner


def _comparable(value: Any) -> Any:
    if isinstance(value, dict):
        return {key: _comparable(item) for key, item in value.items()}
    if isinstance(value, list):
        return [_comparable(item) for item in value]
    # NaN equals nothing, and -0.0 equals 0.0.
    return repr(value) if isinstance(value, float) and (value != value or repr(value) == "-0.0") else value


def draw_case(seed: int) -> Case:
    random = Random(seed)
    generator = Generator(random)
    fields = {f"field_{number}": generator.type(0) for number in range(random.randint(1, 4))}
    if seed % 10 == 0:
        fields["field_tree"] = generator.tree()
    schema = generator.record_of(fields).schema
    registry, prefix = cases.register(json.dumps(schema), "AVRO")

    # In some cases, the values have an older version of the schema, so that they must be resolved.
    written = schema
    if random.random() < 0.3:
        written = json.loads(json.dumps(schema), object_hook=lambda node: node | {"doc": "older"})
        registry, prefix = cases.register(json.dumps(written), "AVRO")
        cases.register(json.dumps(schema), "AVRO", registry)

    for_writing = _without_logical_types(schema)
    values = []
    for _ in range(cases.VALUES_PER_SCHEMA):
        parts = {name: kind.draw() for name, kind in fields.items()}
        whole = _combined(parts)
        data = BytesIO()
        fastavro.schemaless_writer(data, for_writing, whole.datum)
        unfit = frozenset(name for name, part in parts.items() if part.is_unfit)
        values.append(Value(prefix + data.getvalue(), whole.cell, unfit))

    for_reading = _without_logical_types(_with_named_branches(schema, count()))

    def parse(encoded: bytes) -> Any:
        return _comparable(fastavro.schemaless_reader(BytesIO(encoded[5:]), for_reading, None))

    return Case(registry, json.dumps(schema), values, parse)
