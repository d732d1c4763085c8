"""Adds columns for the properties that a JSON Schema declares in its alternatives and conditions.

Many subschemas can describe one value: those of ``allOf`` and ``$ref`` always apply to it, and those of
``oneOf``, ``anyOf``, ``if``, ``then``, ``else`` and ``dependentSchemas`` may apply. Every property that one
of them declares gets an optional column, unless it is already within a column of JSON text.
"""

import re
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Any, Final, NamedTuple

from referencing.exceptions import Unresolvable
from referencing.jsonschema import DRAFT7

from raftlog.record.arrow import pa
from raftlog.schemas.fields import JSON_TEXT_FIELD, Field, list_of, map_of, struct_of
from raftlog.schemas.nested import ITEMS, Path, name_of

_NAMES: Final = {bool: "boolean", int: "integer", float: "number", str: "string", type(None): "null"}


class Subschema(NamedTuple):
    """A subschema that describes a value."""

    schema: Any
    resolver: Any
    """Resolves the subschema's references."""
    enclosing_ids: tuple[int, ...] = ()
    """The ``id()`` of each enclosing subschema, for detecting recursion."""
    is_certain: bool = True
    """False if the subschema is within an alternative or a condition, so that it may not apply."""

    def at(self, schema: Any, is_certain: bool = True) -> Subschema:
        """Return a subschema that is nested in this one."""
        return self._replace(schema=schema, is_certain=self.is_certain and is_certain)


class OpenObject(NamedTuple):
    """An object whose schema also declares properties without naming them, so that they have no columns."""

    path: Path
    columns: frozenset[str]
    patterns: tuple[str, ...]
    """Regular expressions for the names of these properties."""

    def reason_for(self, record: Any) -> str | None:
        """Return why the columns cannot hold a record, or None if it has no such property here."""
        for value in _values_at(record, self.path):
            for name in value if isinstance(value, dict) else ():
                if name not in self.columns and any(re.search(pattern, name) for pattern in self.patterns):
                    return (
                        f"{name_of((*self.path, name[:100]))} has no column, because only patternProperties "
                        "or additionalProperties declares it"
                    )
        return None


def _values_at(value: Any, path: Path) -> Iterator[Any]:
    if not path:
        yield value
    elif path[0] == ITEMS and isinstance(value, list | dict):
        for item in value.values() if isinstance(value, dict) else value:
            yield from _values_at(item, path[1:])
    elif isinstance(value, dict):
        yield from _values_at(value.get(path[0]), path[1:])


class Variants:
    """Extends the fields of one JSON Schema.

    Args:
        field_for: Returns the field for one subschema, without the properties of its alternatives.
        count_type: Is called for each subschema that is visited, and raises ValueError if they are too many.
        omits_nulls: Whether to write null by leaving the property out wherever it is not required.

    Attributes:
        open_objects: The objects with properties that no column holds.
    """

    def __init__(
        self,
        field_for: Callable[[Subschema], Field],
        count_type: Callable[[], None],
        omits_nulls: bool = False,
    ) -> None:
        self._field_for = field_for
        self._count_type = count_type
        self._omits_nulls = omits_nulls
        self.open_objects: list[OpenObject] = []

    def extend(self, field: Field, subschemas: Sequence[Subschema], path: Path = ()) -> Field:
        """Return a field with the properties that any subschema declares for its value, at any depth."""
        if not pa.types.is_nested(field.type):
            return field

        parts = self._parts_of(subschemas)
        if pa.types.is_struct(field.type):
            extended = self._extended_struct(field, parts, path)
        elif pa.types.is_list(field.type):
            extended = list_of(self.extend(field.children[0], _items_in(parts), (*path, ITEMS)))
        else:
            key, item = field.children
            # The type of additionalProperties does not apply to the names that match a pattern.
            by_pattern = [self._field_for(one) for one in _members(parts, "patternProperties")]
            if any(other.type != item.type or other.nullable for other in by_pattern):
                item = replace(JSON_TEXT_FIELD, name=item.name, key=item.key)
            extended = map_of(key, self.extend(item, _map_values_in(parts), (*path, ITEMS)))
        return replace(field, type=extended.type, parsed=extended.parsed, children=extended.children)

    def _parts_of(self, subschemas: Iterable[Subschema]) -> list[Subschema]:
        """Return the subschemas together with all others that describe the same value."""
        parts = []
        for given in subschemas:
            self._count_type()
            schema = given.schema
            if not isinstance(schema, dict) or id(schema) in given.enclosing_ids:
                continue
            part = given._replace(
                resolver=given.resolver.in_subresource(DRAFT7.create_resource(schema)),
                enclosing_ids=(*given.enclosing_ids, id(schema)),
            )

            nested = [part.at(one) for one in schema.get("allOf", ())]
            if "$ref" in schema:
                # An alternative may refer to a schema outside the registry, whose properties are unknown.
                with suppress(Unresolvable):
                    resolved = part.resolver.lookup(schema["$ref"])
                    nested.append(part._replace(schema=resolved.contents, resolver=resolved.resolver))
            only_choice = only_choice_in(schema)
            nested += [part.at(one, is_certain=one is only_choice) for one in _alternatives_in(schema)]
            parts += [part, *self._parts_of(nested)]
        return parts

    def _extended_struct(self, field: Field, parts: list[Subschema], path: Path) -> Field:
        declared: dict[str, list[Subschema]] = {child.key: [] for child in field.children}
        for part in parts:
            for name, schema in part.schema.get("properties", {}).items():
                declared.setdefault(name, []).append(part.at(schema))

        requirements = [(name, part.is_certain) for part in parts for name in part.schema.get("required", ())]
        always_required = {name for name, is_certain in requirements if is_certain}
        required = {name for name, _ in requirements}

        present = {child.key: child for child in field.children}
        children = []
        for name, subschemas in declared.items():
            if name not in present:
                child = self._new_property(name, subschemas, may_be_required=name in required)
            elif self._omits_nulls and present[name].nullable:
                child = replace(present[name], omits_null=name not in always_required)
            else:
                child = present[name]
            children.append(self.extend(child, subschemas, (*path, name)))

        if patterns := [pattern for part in parts for pattern in _patterns_in(part.schema)]:
            self.open_objects.append(OpenObject(path, frozenset(declared), tuple(patterns)))
        return struct_of(children)

    def _new_property(self, name: str, subschemas: list[Subschema], may_be_required: bool) -> Field:
        field = self._field_for_any(subschemas)
        # A null in a column cannot say whether the property was null or absent, which matters only if an
        # alternative requires a property that may be null. JSON text keeps the difference.
        if may_be_required and field.nullable:
            field = replace(JSON_TEXT_FIELD, keeps_null=True)
        return replace(field, name=name, key=name, nullable=True, omits_null=True)

    def _field_for_any(self, subschemas: Sequence[Subschema]) -> Field:
        """Return a field that holds the values of each subschema. :meth:`extend` fills its structs."""
        fields = [(self._field_for(one), one.is_certain) for one in subschemas]
        certain = [field for field, is_certain in fields if is_certain and not field.is_json]
        choices = certain or [field for field, _ in fields]
        if not choices or any(choice.is_json for choice in choices):
            return JSON_TEXT_FIELD

        types = {choice.type for choice in choices}
        if all(map(pa.types.is_struct, types)):
            field = struct_of([])
        elif all(map(pa.types.is_list, types)):
            item = self._field_for_any(_items_in(self._parts_of(subschemas)))
            field = list_of(replace(item, name="item", key="item"))
        elif all(map(pa.types.is_map, types)):
            item = self._field_for_any(_map_values_in(self._parts_of(subschemas)))
            field = map_of(choices[0].children[0], replace(item, name="value", key="value"))
        elif len(types) == 1:
            field = choices[0]
        else:
            field = JSON_TEXT_FIELD
        return replace(field, nullable=field.is_json or any(choice.nullable for choice in choices))


def only_choice_in(schema: dict[str, Any]) -> Any:
    """Return the only choice of a schema's ``oneOf`` or ``anyOf`` other than null, or None."""
    choices = schema.get("oneOf") or schema.get("anyOf") or ()
    others = [choice for choice in choices if not (isinstance(choice, dict) and types_in(choice) == {"null"})]
    return others[0] if len(others) == 1 else None


def types_in(schema: dict[str, Any]) -> set[str]:
    """Return the JSON types that a schema allows, or an empty set if it does not restrict them."""
    if "type" in schema:
        return {schema["type"]} if isinstance(schema["type"], str) else set(schema["type"])
    if "enum" in schema or "const" in schema:
        return {_NAMES.get(type(value), "other") for value in schema.get("enum", [schema.get("const")])}
    return {"object"} if "properties" in schema else set()


def _alternatives_in(schema: dict[str, Any]) -> list[Any]:
    """Return the subschemas that apply to some of a schema's values."""
    conditional = [schema[keyword] for keyword in ("if", "then", "else") if keyword in schema]
    dependent = [*schema.get("dependentSchemas", {}).values(), *schema.get("dependencies", {}).values()]
    return [*schema.get("oneOf", ()), *schema.get("anyOf", ()), *conditional, *dependent]


def _patterns_in(schema: dict[str, Any]) -> list[str]:
    """Return patterns for the names of the properties that a schema declares without naming them."""
    has_others = any(
        isinstance(others := schema.get(keyword), dict) and others
        for keyword in ("additionalProperties", "unevaluatedProperties")
    )
    return [""] if has_others else list(schema.get("patternProperties", ()))


def _items_in(parts: list[Subschema]) -> list[Subschema]:
    return [part.at(part.schema["items"]) for part in parts if "items" in part.schema]


def _members(parts: list[Subschema], keyword: str) -> list[Subschema]:
    return [part.at(one, is_certain=False) for part in parts for one in part.schema.get(keyword, {}).values()]


def _map_values_in(parts: list[Subschema]) -> list[Subschema]:
    keyword = "additionalProperties"
    others = [part.at(part.schema[keyword]) for part in parts if keyword in part.schema]
    return [*others, *_members(parts, "properties"), *_members(parts, "patternProperties")]
