"""Draws JSON Schemas from the keywords of the drafts 7 and 2020-12, and values that jsonschema accepts.

Values have only declared properties, because the manual says that others are dropped.
"""

import json
from collections.abc import Callable
from datetime import UTC, date, datetime, timedelta
from itertools import count
from random import Random
from typing import Any, NamedTuple

import jsonschema
import pyarrow as pa

from tests.schemas.generated import cases
from tests.schemas.generated.cases import TEXT, Case, Value, draw_integer

EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
MOMENTS = [
    "2026-01-02T03:04:05Z",
    "2026-01-02T03:04:05.123456789+02:00",
    "1969-12-31T23:59:59.5Z",
    "0001-01-01T00:00:00+01:00",
    "9999-12-31T23:59:59-05:00",
]
DAYS = ["0001-01-01", "1970-01-01", "2028-02-29", "9999-12-31"]


class Type(NamedTuple):
    schema: Any
    draw: Callable[[], Any]


class Generator:
    def __init__(self, random: Random) -> None:
        self.random = random
        self.is_draft_7 = random.random() < 0.5
        self.definitions: dict[str, Any] = {}
        self.is_unfit = False
        """Is set when a value is drawn that no column can hold."""
        self._numbers = count()

    def type(self, depth: int) -> Type:
        simple = [self._scalar] * 5 + [self._free]
        nested = [
            self.object,
            self.object,
            self._array,
            self._map,
            self._choice,
            self._reference,
            self._nullable,
        ]
        return self.random.choice(simple + nested if depth < 3 else simple)(depth)

    def _name(self) -> str:
        return self.random.choice(["p"] * 12 + ["a b", "ü", "x-", "$"]) + str(next(self._numbers))

    def _integer(self) -> int:
        if self.random.random() < 0.02:
            self.is_unfit = True
            return 2**64
        return draw_integer(self.random, -(2**63), 2**63 - 1)

    def _number(self) -> float:
        return self.random.choice([0, -3, 2**53, 0.1, 1e-7, 1.7e308, 5e-324, self.random.uniform(-9, 9)])

    def _scalar(self, depth: int) -> Type:
        random = self.random
        schema, draw = random.choice(
            [
                ({"type": "boolean"}, lambda: random.random() < 0.5),
                ({"type": "integer"}, self._integer),
                ({"type": "integer", "minimum": 1, "multipleOf": 2}, lambda: 2 * random.randint(1, 9)),
                ({"type": "number"}, self._number),
                ({"type": "string"}, lambda: cases.draw_text(random)),
                ({"type": "string", "pattern": "^(?!x)", "format": "email"}, lambda: "a@b.example"),
                ({"type": "string", "format": "date-time"}, lambda: random.choice(MOMENTS)),
                ({"type": "string", "format": "date"}, lambda: random.choice(DAYS)),
                ({"enum": ["a", "b", None]}, lambda: random.choice(["a", "b", None])),
                ({"enum": [1, 2.5]}, lambda: random.choice([1, 2.5])),
                ({"const": 7}, lambda: 7),
                ({"type": "null"}, lambda: None),
            ]
        )
        return Type(dict(schema), draw)

    def _free(self, depth: int) -> Type:
        """Return a type that no column but JSON text can hold."""
        anything = [None, True, 2**70, 0.1, "", "7", [], {}, [1, None], {"a": {"b": None}}]
        tuple_keyword = "items" if self.is_draft_7 else "prefixItems"
        schema, values = self.random.choice(
            [
                (True, anything),
                ({}, anything),
                ({"not": {"type": "boolean"}}, anything[2:]),
                ({"type": ["string", "integer"]}, ["7", 7]),
                ({"type": "object"}, [{}, {"a": [1]}]),
                ({"enum": ["a", 1, [2]]}, ["a", 1, [2]]),
                ({"type": "array", tuple_keyword: [{"type": "string"}, {"type": "integer"}]}, [["a", 1], []]),
                ({"type": "array", "contains": {"type": "integer"}}, [[1, "a"]]),
            ]
        )
        return Type(schema, lambda: self.random.choice(values))

    def _nullable(self, depth: int) -> Type:
        inner = self.type(depth + 1)
        schema = {"anyOf": [{"type": "null"}, inner.schema]}
        if isinstance(inner.schema, dict) and inner.schema.get("type") in ("string", "integer", "array"):
            schema = self.random.choice([schema, inner.schema | {"type": [inner.schema["type"], "null"]}])
        return Type(schema, lambda: None if self.random.random() < 0.3 else inner.draw())

    def _choice(self, depth: int) -> Type:
        choices = [self.type(depth + 1) for _ in range(2)]
        keyword = self.random.choice(["oneOf", "anyOf", "anyOf"])
        return Type(
            {keyword: [choice.schema for choice in choices]}, lambda: self.random.choice(choices).draw()
        )

    def _array(self, depth: int) -> Type:
        item = self.type(depth + 1)
        return Type(
            {"type": "array", "items": item.schema},
            lambda: [item.draw() for _ in range(self.random.randint(0, 2))],
        )

    def _map(self, depth: int) -> Type:
        item = self.type(depth + 1)
        schema = {"type": "object", "additionalProperties": item.schema}
        members = {"": item, "k": item}
        if self.random.random() < 0.2:
            members["n_1"] = other = self._scalar(depth)
            schema["patternProperties"] = {"^n_": other.schema}
        return Type(
            schema, lambda: {key: one.draw() for key, one in members.items() if self.random.random() < 0.5}
        )

    def _reference(self, depth: int) -> Type:
        name = f"d{next(self._numbers)}"
        reference = {"$ref": f"#/definitions/{name}"}
        if self.random.random() < 0.7:
            inner = self.type(depth + 1)
            self.definitions[name] = inner.schema
            return Type(reference, inner.draw)
        self.definitions[name] = {
            "type": "object",
            "properties": {"n": {"type": "integer"}, "next": dict(reference)},
        }
        return Type(reference, lambda: self.random.choice([{}, {"n": 1, "next": {"n": 2, "next": {}}}]))

    def _properties(self, depth: int, fixed: dict[str, Type] | None = None) -> Type:
        """Return an object type with new properties, and with the required properties ``fixed``."""
        fixed = fixed or {}
        members = fixed | {self._name(): self.type(depth + 1) for _ in range(self.random.randint(1, 2))}
        required = [name for name in members if name in fixed or self.random.random() < 0.4]
        schema = {
            "properties": {name: member.schema for name, member in members.items()},
            "required": required,
        }
        if self.random.random() < 0.8:
            schema["type"] = "object"
        return Type(
            schema,
            lambda: {
                name: one.draw()
                for name, one in members.items()
                if name in required or self.random.random() < 0.7
            },
        )

    def object(self, depth: int) -> Type:
        own = self._properties(depth)
        extensions = [
            self._variants,
            self._variants,
            self._condition,
            self._all_of,
            self._dependent,
            self._patterns,
        ]
        if depth > 1 or self.random.random() < 0.3:
            return own
        more = self.random.choice(extensions)(depth)
        schema = (
            {"allOf": [own.schema, more.schema]} if self.random.random() < 0.3 else own.schema | more.schema
        )
        return Type(schema, lambda: own.draw() | more.draw())

    def _variants(self, depth: int) -> Type:
        tag, shared = self._name(), self._name()
        variants = []
        for kind in "AB":
            fixed = {tag: Type({"const": kind}, lambda kind=kind: kind)}
            if self.random.random() < 0.5:  # The variants may give one name different types.
                fixed[shared] = self.type(depth + 1)
            variants.append(self._properties(depth, fixed))
        keyword = self.random.choice(["oneOf", "anyOf"])
        return Type({keyword: [one.schema for one in variants]}, lambda: self.random.choice(variants).draw())

    def _condition(self, depth: int) -> Type:
        tag = self._name()
        then, otherwise = self._properties(depth), self._properties(depth)
        condition = {"properties": {tag: {"const": "yes"}}, "required": [tag]}
        return Type(
            {"if": condition, "then": then.schema, "else": otherwise.schema},
            lambda: {tag: "yes"} | then.draw() if self.random.random() < 0.5 else otherwise.draw(),
        )

    def _all_of(self, depth: int) -> Type:
        """Return two parts that each declare some properties of one nested object, or of a list's items."""
        name = self._name()
        parts = [self._properties(depth + 1) for _ in range(2)]
        in_list = self.random.random() < 0.3
        schemas = [{"type": "array", "items": part.schema} if in_list else part.schema for part in parts]

        def draw() -> Any:
            merged = parts[0].draw() | parts[1].draw()
            return {name: [merged] if in_list else merged}

        return Type({"allOf": [{"properties": {name: schema}} for schema in schemas]}, draw)

    def _dependent(self, depth: int) -> Type:
        trigger = self._name()
        dependent = self._properties(depth, {trigger: Type({"type": "boolean"}, lambda: True)})
        keyword = "dependencies" if self.is_draft_7 else "dependentSchemas"
        return Type(
            {keyword: {trigger: dependent.schema}}, lambda: self.random.choice([{}, dependent.draw()])
        )

    def _patterns(self, depth: int) -> Type:
        def draw() -> Any:
            if self.random.random() < 0.7:
                return {}
            self.is_unfit = True
            return {"extra_1": "kept"}

        return Type({"patternProperties": {"^extra_": {"type": "string"}}}, draw)


def _comparable(value: Any) -> Any:
    """Apply the two losses that the manual names: a time keeps only its instant, in microseconds, and a null
    property is the same as an absent one.
    """
    if isinstance(value, dict):
        return {name: _comparable(item) for name, item in value.items() if item is not None}
    if isinstance(value, list):
        return [_comparable(item) for item in value]
    if isinstance(value, str) and len(value) >= 20 and value[10] == "T":
        return datetime.fromisoformat(value) - EPOCH
    return repr(value) if isinstance(value, bool) else value


def expected_cell(value: Any, kind: Any) -> Any:
    """Return the cell for a JSON value in a column of this type. A property without a column gets no cell, so
    that the comparison fails.
    """
    if value is None:
        return TEXT if pa.types.is_string(kind) else None
    if pa.types.is_struct(kind):
        cells = {field.name: expected_cell(value.get(field.name), field.type) for field in kind}
        return cells | {name: item for name, item in value.items() if name not in cells and name != "extra_1"}
    if pa.types.is_map(kind):
        return {name: expected_cell(item, kind.item_type) for name, item in value.items()}
    if pa.types.is_list(kind):
        return [expected_cell(item, kind.value_type) for item in value]
    if pa.types.is_timestamp(kind):
        return (datetime.fromisoformat(value) - EPOCH) // timedelta(microseconds=1)
    if pa.types.is_date(kind):
        return (date.fromisoformat(value) - EPOCH.date()).days
    if pa.types.is_floating(kind):
        return repr(float(value))
    return TEXT if pa.types.is_string(kind) else value


def draw_case(seed: int) -> Case:
    random = Random(seed)
    generator = Generator(random)
    root = generator._variants(0) if random.random() < 0.1 else generator.object(0)
    validator_class = jsonschema.Draft7Validator if generator.is_draft_7 else jsonschema.Draft202012Validator
    schema = root.schema | {
        "$schema": validator_class.META_SCHEMA["$id"],
        "definitions": generator.definitions,
    }
    registry, prefix = cases.register(json.dumps(schema), "JSON")
    validator = validator_class(schema)

    values = []
    for _ in range(4 * cases.VALUES_PER_SCHEMA):
        generator.is_unfit = False
        value = root.draw()
        # A value may match both choices of a oneOf, and is then not valid.
        if len(values) < cases.VALUES_PER_SCHEMA and validator.is_valid(value):
            encoded = json.dumps(value, ensure_ascii=random.random() < 0.5).encode()
            values.append(Value(prefix + encoded, value, frozenset(value if generator.is_unfit else ())))

    def parse(encoded: bytes) -> Any:
        value = json.loads(encoded[5:])
        validator.validate(value)
        return _comparable(value)

    return Case(registry, json.dumps(schema), values, parse, expected_cell)
