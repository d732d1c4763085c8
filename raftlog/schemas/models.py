"""Derives schemas from pydantic models.

pydantic describes each model to its validator as a tree of plain dictionaries, the *core schema*. This module
translates that tree to columns and vectorized checks. If it finds anything that it does not understand,
pydantic validates each value itself, which is slower but gives the same result.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from enum import Enum
from functools import cache
from typing import TYPE_CHECKING, Any, Final, TypeAlias

import msgspec
import pyarrow.compute as pc

from raftlog.errors import ConfigError
from raftlog.record.arrow import pa
from raftlog.schemas.fields import Check, Field, list_of, map_of, struct_of
from raftlog.schemas.json_rows import BOM, Decode, Unfit
from raftlog.schemas.json_schema import JsonSchema

if TYPE_CHECKING:
    from pydantic import BaseModel, TypeAdapter

Node: TypeAlias = Mapping[str, Any]

DECIMAL: Final = pa.decimal128(38, 18)
"""The column type for decimals whose model does not specify their number of digits."""
_DECIMAL_DIGITS_MAX: Final = 38
"""The maximum precision of a decimal128."""
_NEUTRAL_NODE_KEYS: Final = {
    "type",
    "ref",
    "metadata",
    "serialization",
    "strict",
    "microseconds_precision",
    "schema",
}
"""The keys in a node of pydantic's core schema that do not restrict which values are valid."""
_NEUTRAL_MODEL_SETTINGS: Final = {
    "title",
    "extra_fields_behavior",
    "from_attributes",
    "frozen",
    "hide_input_in_errors",
    "loc_by_alias",
    "revalidate_instances",
    "ser_json_bytes",
    "ser_json_inf_nan",
    "ser_json_temporal",
    "ser_json_timedelta",
    "strict",
    "validate_default",
    "validation_error_cause",
}
"""Model settings that do not prevent pyarrow from parsing the values in bulk."""
_BOUNDS: Final[Mapping[str, Callable[..., Any]]] = {
    "ge": pc.greater_equal,
    "gt": pc.greater,
    "le": pc.less_equal,
    "lt": pc.less,
}
_UUID: Final = "^[0-9a-f]{8}-[0-9a-f]{4}-[0-9a-f]{4}-[0-9a-f]{4}-[0-9a-f]{12}$"


def schema_of_model(model: type[BaseModel]) -> JsonSchema:
    """Return the schema whose columns are the fields of a pydantic model.

    Raises:
        ConfigError: The model is recursive, or two of its fields have the same name.
    """
    # Resolve any forward references, so that the model's core schema is complete.
    model.model_rebuild()
    reader = _Reader()
    root = reader.field(model.__pydantic_core_schema__, model.__name__)
    if not pa.types.is_struct(root.type):
        raise ConfigError(
            f"the pydantic model {model.__name__} must have named fields to be used as a schema, but it "
            f"describes a single value of type {root.type}"
        )

    return JsonSchema(
        root,
        _decode_with(model, root),
        more_fields=not reader.forbids_extra_fields,
        made_from=(schema_of_model, (model,)),
        other_keys=reader.aliased_names,
    )


def _decode_with(model: type[BaseModel], root: Field) -> Decode:
    """Return a function that validates one JSON value with pydantic and converts it to a dict for pyarrow, or
    raises Unfit.
    """
    from pydantic import ValidationError

    to_dict = root.plain
    assert to_dict is not None, "a model becomes a dictionary"

    def decode(value: bytes) -> dict[str, Any]:
        if not value:
            raise Unfit("the value is empty")
        value = value.removeprefix(BOM)
        try:
            return to_dict(model.model_validate_json(value, by_name=True))  # type: ignore[no-any-return]
        except ValidationError as error:
            errors = error.errors(include_url=False, include_context=False)
            # An empty cell of a CSV file arrives as an empty string. If those are the only errors, try again
            # with null in their place.
            if (nulled := _with_empty_cells_as_null(value, errors)) is not None:
                with suppress(ValidationError):
                    return to_dict(model.model_validate_json(nulled, by_name=True))  # type: ignore[no-any-return]
            raise Unfit(_reason(errors)) from error

    return decode


def _with_empty_cells_as_null(value: bytes, errors: Sequence[Any]) -> bytes | None:
    """Replace the empty strings that pydantic could not parse with null, because an empty cell of a CSV file
    arrives as such a string. Return None if the value has other errors.
    """
    if not all(error["input"] == "" and "_parsing" in error["type"] and error["loc"] for error in errors):
        return None
    # Leave the other fields undecoded, so that their numbers keep all digits.
    try:
        fields = msgspec.json.decode(value, type=dict[str, msgspec.Raw])
    except msgspec.DecodeError:  # pydantic accepts a bare NaN, but msgspec does not.
        return None
    failed_names = {error["loc"][0] for error in errors}
    return msgspec.json.encode(
        {name: None if name in failed_names and bytes(raw) == b'""' else raw for name, raw in fields.items()}
    )


def _reason(wrong: Sequence[Any]) -> str:
    first = wrong[0]
    where = ".".join(map(str, first["loc"]))
    more = f" (and {len(wrong) - 1} more)" if len(wrong) > 1 else ""
    return f"{where}: {first['msg']}{more}" if where else f"{first['msg']}{more}"


class _Reader:
    """Translates a pydantic core schema to fields. Each node type is handled by the method of the same
    name.
    """

    def __init__(self) -> None:
        self.forbids_extra_fields = False
        """True if any model in the schema forbids unknown fields."""
        self.aliased_names: set[str] = set()
        """The names of the fields that have an alias. A value may use either."""
        self._definitions_by_ref: dict[str, Node] = {}
        self._enclosing_refs: list[str] = []

    def field(self, node: Node, where: str) -> Field:
        """Return an unnamed field for a core schema node.

        Raises:
            ConfigError: A model is recursive.
        """
        read = getattr(self, f"_{node['type'].replace('-', '_')}", None)
        if read is None:
            return _any()
        found: Field = read(node, where)
        return found

    # -- values ----------------------------------------------------------------------------------------------

    def _int(self, node: Node, where: str) -> Field:
        return _scalar_field(node, pa.int64(), _bounds(node, pa.int64()), needs_pydantic={"multiple_of"})

    def _float(self, node: Node, where: str) -> Field:
        checks = _bounds(node, pa.float64())
        if node.get("allow_inf_nan") is False:
            checks.append(pc.is_finite)
        return _scalar_field(node, pa.float64(), checks, needs_pydantic={"multiple_of"})

    def _bool(self, node: Node, where: str) -> Field:
        return _scalar_field(node, pa.bool_(), checks=[], needs_pydantic=set())

    def _str(self, node: Node, where: str) -> Field:
        """Return the field for a node of pydantic's core schema that describes a string."""
        checks = _lengths(node, pc.utf8_length)
        if (pattern := node.get("pattern")) is not None:
            try:
                # Try the pattern on a dummy value, to find out whether pyarrow supports it.
                pc.match_substring_regex(pa.array([""]), pattern)
            except pa.ArrowInvalid, TypeError:
                # ``parsed=None`` turns off bulk parsing, so that pydantic validates each value.
                return Field(type=pa.string(), parsed=None, nullable=False)
            checks.append(lambda array: pc.match_substring_regex(array, pattern))
        transforming_settings = {"strip_whitespace", "to_lower", "to_upper"}
        return _scalar_field(
            node,
            pa.string(),
            checks,
            needs_pydantic=transforming_settings,
            needs_no_check={"coerce_numbers_to_str", "regex_engine"},
        )

    def _bytes(self, node: Node, where: str) -> Field:
        return _as_parsed_text(
            _scalar_field(node, pa.binary(), _lengths(node, pc.binary_length), needs_pydantic=set())
        )

    def _decimal(self, node: Node, where: str) -> Field:
        """Return the field for a node of pydantic's core schema that describes a Decimal."""
        digits = node.get("max_digits")
        places = node.get("decimal_places")
        kind = DECIMAL
        if places is not None:
            kind = pa.decimal128(min(digits or _DECIMAL_DIGITS_MAX, _DECIMAL_DIGITS_MAX), places)
        elif digits is not None:
            # Without ``decimal_places``, any of the digits may come after the point.
            kind = pa.decimal128(_DECIMAL_DIGITS_MAX, min(digits, _DECIMAL_DIGITS_MAX - 1))

        # pydantic must check ``multiple_of`` value by value. The same goes for ``max_digits``, unless
        # ``decimal_places`` is given too, in which case the column's type enforces it. A setting that is
        # in both ``needs_pydantic`` and ``needs_no_check`` is checked by pydantic.
        checked_singly = {"multiple_of"} if places is not None else {"multiple_of", "max_digits"}
        return _scalar_field(
            node,
            kind,
            _bounds(node, kind),
            needs_pydantic=checked_singly,
            needs_no_check={"max_digits", "decimal_places", "allow_inf_nan"},
        )

    def _datetime(self, node: Node, where: str) -> Field:
        kind = pa.timestamp("us", None if node.get("tz_constraint") == "naive" else "UTC")
        return _scalar_field(
            node,
            kind,
            checks=[],
            needs_pydantic={*_BOUNDS, "now_op", "tz_constraint"},
            needs_no_check={"now_utc_offset"},
        )

    def _date(self, node: Node, where: str) -> Field:
        return _as_parsed_text(
            _scalar_field(
                node,
                pa.date32(),
                checks=[],
                needs_pydantic={*_BOUNDS, "now_op"},
                needs_no_check={"now_utc_offset"},
            )
        )

    def _time(self, node: Node, where: str) -> Field:
        return _as_parsed_text(
            _scalar_field(node, pa.time64("us"), checks=[], needs_pydantic={*_BOUNDS, "tz_constraint"})
        )

    def _timedelta(self, node: Node, where: str) -> Field:
        return Field(type=pa.duration("us"), parsed=None)

    def _uuid(self, node: Node, where: str) -> Field:
        is_canonical: Check = lambda array: pc.match_substring_regex(array, _UUID)  # noqa: E731
        return replace(
            _scalar_field(node, pa.string(), [is_canonical], needs_pydantic={"version"}), plain=str
        )

    def _url(self, node: Node, where: str) -> Field:
        return Field(type=pa.string(), parsed=None, plain=str)

    _multi_host_url = _url

    def _enum(self, node: Node, where: str) -> Field:
        return replace(_choice_field([member.value for member in node["members"]]), plain=_value_of)

    def _literal(self, node: Node, where: str) -> Field:
        return replace(_choice_field([_value_of(value) for value in node["expected"]]), plain=_value_of)

    # -- containers ------------------------------------------------------------------------------------------

    def _nullable(self, node: Node, where: str) -> Field:
        return replace(self.field(node["schema"], where), nullable=True)

    def _default(self, node: Node, where: str) -> Field:
        field = self.field(node["schema"], where)
        factory = node.get("default_factory")
        if factory is None and node.get("default") is None:
            return replace(field, may_default=not field.nullable)

        # Other factories may return a different value each time, so their default is not known in advance.
        value = factory() if factory in (list, dict, set) else node.get("default")
        try:
            if field.plain is not None and value is not None:
                value = field.plain(value)
            default = None if value is None else pa.scalar(value, field.type)
        except pa.ArrowException, TypeError, ValueError, AttributeError:
            # The default has the wrong type, which pydantic allows because it does not validate defaults.
            default = None
        return replace(field, may_default=True, default=default)

    def _list(self, node: Node, where: str) -> Field:
        if "items_schema" in node:
            item = replace(self.field(node["items_schema"], where), name="item")
        else:
            item = _any()
        field = list_of(item)
        plain = None if item.plain is None else _list_converter(item.plain)
        checks = _lengths(node, pc.list_value_length)
        return _check_settings(
            replace(field, plain=plain, checks=tuple(checks)),
            node,
            {"items_schema", "fail_fast", "min_length", "max_length"},
        )

    def _set(self, node: Node, where: str) -> Field:
        item = self.field(node["items_schema"], where) if "items_schema" in node else _any()
        return replace(list_of(item), parsed=None, plain=_list_converter(item.plain or _identity))

    _frozenset = _set

    def _tuple(self, node: Node, where: str) -> Field:
        items = node["items_schema"]
        if node.get("variadic_item_index") != 0 or len(items) != 1:
            return _any()
        item = self.field(items[0], where)
        return replace(list_of(item), parsed=None, plain=_list_converter(item.plain or _identity))

    def _dict(self, node: Node, where: str) -> Field:
        key = self.field(node["keys_schema"], where) if "keys_schema" in node else _any()
        item = self.field(node["values_schema"], where) if "values_schema" in node else _any()
        if key.type != pa.string() or item.is_json:
            return _any()
        convert_key = key.plain or _identity
        convert_values = _list_converter(item.plain or _identity)
        return replace(
            map_of(key, item),
            plain=lambda given: [*zip(map(convert_key, given), convert_values(given.values()), strict=True)],
        )

    # -- models ----------------------------------------------------------------------------------------------

    def _model(self, node: Node, where: str) -> Field:
        """Return the field for a node of pydantic's core schema that describes a model class."""
        name = node["cls"].__name__
        field = self._field_without_recursion(node.get("ref") or name, node["schema"], name)
        # A root model wraps a single value, which its instances have in the attribute ``root``.
        if node.get("root_model"):
            to_arrow_value = field.plain or _identity
            return replace(field, plain=lambda given: to_arrow_value(given.root))

        config = {name: value for name, value in (node.get("config") or {}).items() if value is not None}
        self.forbids_extra_fields |= config.get("extra_fields_behavior") == "forbid"

        # Custom initialization and unknown settings may change what is valid, so pydantic must then validate
        # each value instead of pyarrow parsing them in bulk.
        has_custom_init = node.get("post_init") or node.get("custom_init")
        if has_custom_init or not config.keys() <= _neutral_settings(field):
            return replace(field, parsed=None)
        return field

    def _field_without_recursion(self, ref: str, node: Node, where: str) -> Field:
        if ref in self._enclosing_refs:
            raise ConfigError(
                f"{where} contains itself, and recursive types cannot be represented as columns: read the "
                "topic without a schema"
            )
        self._enclosing_refs.append(ref)
        try:
            return self.field(node, where)
        finally:
            self._enclosing_refs.pop()

    def _model_fields(self, node: Node, where: str) -> Field:
        """Return a struct with the fields of a model. Each has the attribute's ``name``, and the ``key``
        under which it appears in JSON.
        """
        self.forbids_extra_fields |= node.get("extra_behavior") == "forbid"
        fields = []
        can_parse_in_bulk = True
        for name, field_node in node["fields"].items():
            key = field_node.get("validation_alias") or name
            # The alias is a choice of names or a path, which only pydantic can resolve.
            if not isinstance(key, str):
                key = name
                can_parse_in_bulk = False
            if key != name:
                self.aliased_names.add(name)
            fields.append(replace(self.field(field_node["schema"], f"{where}.{name}"), name=name, key=key))

        struct = struct_of(fields)
        converters = [(field.name, field.plain) for field in fields if field.plain is not None]
        parsed_kind = struct.parsed if can_parse_in_bulk else None
        return replace(
            struct, nullable=False, parsed=parsed_kind, plain=_instance_to_dict_converter(converters)
        )

    # -- wrappers --------------------------------------------------------------------------------------------

    def _definitions(self, node: Node, where: str) -> Field:
        self._definitions_by_ref |= {definition["ref"]: definition for definition in node["definitions"]}
        return self.field(node["schema"], where)

    def _definition_ref(self, node: Node, where: str) -> Field:
        return self.field(self._definitions_by_ref[node["schema_ref"]], where)

    def _custom_validator_field(self, node: Node, where: str) -> Field:
        """Return the field for a node with a user-defined validator, which forces values to be decoded one by
        one.
        """
        return replace(self.field(node["schema"], where), parsed=None)

    _function_before = _function_after = _function_wrap = _custom_validator_field

    def _chain(self, node: Node, where: str) -> Field:
        return replace(self.field(node["steps"][-1], where), parsed=None)

    def _json_or_python(self, node: Node, where: str) -> Field:
        return self.field(node["json_schema"], where)

    def _lax_or_strict(self, node: Node, where: str) -> Field:
        return self.field(node["lax_schema"], where)


def _neutral_settings(model: Field) -> set[str]:
    """Return the settings of a model that do not prevent pyarrow from parsing its values in bulk."""
    if any(child.name != child.key for child in model.children):
        return _NEUTRAL_MODEL_SETTINGS
    # No field has an alias, so the settings that choose between names and aliases have no effect.
    return _NEUTRAL_MODEL_SETTINGS | {"populate_by_name", "validate_by_name", "validate_by_alias"}


def _scalar_field(
    node: Node,
    kind: pa.DataType,
    checks: list[Check],
    needs_pydantic: set[str],
    needs_no_check: set[str] | None = None,
) -> Field:
    """Return the :class:`Field` (column type and checks) for a scalar node of pydantic's core schema.

    Args:
        checks: The constraints that pyarrow can check in bulk.
        needs_pydantic: The settings that only pydantic can check.
        needs_no_check: The settings that have no effect, or that ``checks`` already covers.
    """
    known = {
        *_BOUNDS,
        "min_length",
        "max_length",
        "pattern",
        "allow_inf_nan",
        *(needs_no_check or ()),
    } - needs_pydantic
    return _check_settings(Field(type=kind, parsed=kind, nullable=False, checks=tuple(checks)), node, known)


def _check_settings(field: Field, node: Node, supported_settings: set[str]) -> Field:
    """Return a non-nullable copy of the field.

    If the schema node has any setting that is not in ``supported_settings``, the copy is marked for
    validation by pydantic instead of pyarrow.
    """
    unknown_settings = (
        {name for name, value in node.items() if value is not None} - _NEUTRAL_NODE_KEYS - supported_settings
    )
    return replace(field, parsed=None, nullable=False) if unknown_settings else replace(field, nullable=False)


def _as_parsed_text(found: Field) -> Field:
    return found if found.parsed is None else replace(found, parsed=pa.string())


def _any() -> Field:
    return Field(type=pa.string(), parsed=None, is_json=True, plain=_json)


def _json(value: Any) -> str:
    return _any_type_adapter().dump_json(value).decode()


@cache
def _any_type_adapter() -> TypeAdapter[Any]:
    from pydantic import TypeAdapter

    return TypeAdapter(Any)


def _choice_field(values: list[Any]) -> Field:
    kinds = {type(value) for value in values}
    if kinds != {str} and kinds != {int}:
        return _any()
    allowed = pa.array(values)
    return Field(
        type=allowed.type,
        parsed=allowed.type,
        nullable=False,
        checks=(lambda array: pc.is_in(array, allowed),),
    )


def _bound_check(compare: Callable[..., Any], limit: pa.Scalar) -> Check:
    return lambda array: compare(array, limit)


def _bounds(node: Node, kind: pa.DataType) -> list[Check]:
    return [
        _bound_check(compare, pa.scalar(node[name], kind))
        for name, compare in _BOUNDS.items()
        if name in node
    ]


def _lengths(node: Node, measure: Callable[[Any], Any]) -> list[Check]:
    checks: list[Check] = []
    if (least := node.get("min_length")) is not None:
        checks.append(lambda array: pc.greater_equal(measure(array), least))
    if (most := node.get("max_length")) is not None:
        checks.append(lambda array: pc.less_equal(measure(array), most))
    return checks


def _identity(value: Any) -> Any:
    return value


def _value_of(member: Any) -> Any:
    return member.value if isinstance(member, Enum) else member


def _list_converter(plain: Callable[[Any], Any]) -> Callable[[Any], Any]:
    return lambda values: [None if value is None else plain(value) for value in values]


def _instance_to_dict_converter(
    changed: list[tuple[str, Callable[[Any], Any]]],
) -> Callable[[Any], dict[str, Any]]:
    """Return a function that converts a model instance to a dict, applying the converters in ``changed``."""

    def attributes(given: Any) -> dict[str, Any]:
        values: dict[str, Any] = given.__dict__
        if not changed:
            return values
        values = dict(values)
        for name, plain in changed:
            value = values[name]
            values[name] = None if value is None else plain(value)
        return values

    return attributes
