"""Infers columns for JSON values that have no schema.

A new column gets the narrowest type that holds all values. A column that already exists, in a table or in the
earlier batches of a stream, keeps its type, and the values that do not fit it go to sibling columns (see
``siblings.py``). Every value that a summary covers therefore has a column. A read does not return siblings,
or other values as strings, unless a table asks for them: :func:`mixed_field` finds such columns.
"""

from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import replace
from typing import Final

import pyarrow.compute as pc

from raftlog.errors import ConfigError
from raftlog.record.arrow import pa
from raftlog.schemas.fields import Field, field_of, is_list, list_of, map_of, struct_of
from raftlog.schemas.json_rows import EXACT_MAX
from raftlog.schemas.json_schema import JsonSchema
from raftlog.schemas.shapes import FIELDS_MAX, INT32_MAX, INT64_MAX, NonFinite, Objects, Opaque, Shape
from raftlog.schemas.siblings import DOUBLE_SUFFIX, TEXT_SUFFIX, alias_of, is_generated
from raftlog.schemas.table_rules import TableRules

NO_TABLE: Final = TableRules()
_EARLIER_BATCHES: Final = TableRules(widenings=((pa.int64(), pa.float64()),))
"""The rules for the columns of a stream's earlier batches. Their structs may also become maps."""
_NUMBERS: Final = frozenset({int, float, NonFinite})
_STRINGS: Final = frozenset({str, NonFinite})


def infer_schema(values: Iterable[bytes]) -> JsonSchema:
    """Infer a schema from JSON values.

    Raises:
        ConfigError: There are values, but none of them is an object.
    """
    seen = Objects()
    seen.learn(values)
    check_objects(seen)
    return schema_for(seen)


def check_objects(seen: Objects, argument: str = "schema") -> None:
    """Raise ConfigError if values were seen but none of them was a JSON object."""
    if not seen.has_any and seen.refusal is not None:
        raise ConfigError(
            f"cannot infer columns for {argument}='json': no record contains a JSON object ({seen.refusal})"
        )


def schema_for(
    seen: Objects,
    table_types: Mapping[str, pa.DataType] | None = None,
    rules: TableRules = NO_TABLE,
    before: pa.StructType | None = None,
) -> JsonSchema:
    """Return a schema for the JSON values that ``seen`` summarizes.

    Strings remain strings even if they look like timestamps, and objects with very many keys become maps. A
    value with unknown fields does not match the schema, so that no field is dropped silently.

    Args:
        table_types: The types that the target table has for the fields. They take precedence over the
            inferred types.
        rules: The changes that the table's schema allows.
        before: The columns of earlier batches. Their types can only be widened, so that one stray string does
            not turn a running program's numeric column into strings.
    """
    table_types = table_types or {}
    earlier = {column.name: column.type for column in before or ()}
    existing_columns = {**earlier, **table_types}

    children = []
    for name, shape in seen.fields.items():
        kind = _type_in(table_types, name)
        applied_rules = rules
        # ``rules`` apply only to the table's columns. Any other field follows its type in the earlier
        # batches, or is inferred from scratch if ``kind`` is still None.
        if kind is None:
            kind = earlier.get(name)
            applied_rules = _EARLIER_BATCHES
        field = _field_for_column(shape, kind, applied_rules)
        children += _with_siblings(
            name, shape, field, names=seen.fields, table_types=existing_columns, rules=applied_rules
        )
    return JsonSchema(_closed_struct(children), more_fields=False)


def mixed_field(schema: JsonSchema, *, allows_siblings: bool) -> str | None:
    """Return the path of a field that holds other values as strings or has a forbidden sibling, or None."""
    fields = schema.fields
    # Kafka Connect wraps each value in these two fields. The first only describes the second, with the
    # defaults of all its columns under one name.
    if {field.key for field in fields} == {"schema", "payload"}:
        fields = tuple(field for field in fields if field.key == "payload")

    pending: list[tuple[tuple[str, ...], Field]] = [((field.name,), field) for field in fields]
    for path, field in pending:  # The list grows until it has all nested fields.
        if field.is_mixed or (field.is_sibling and not allows_siblings):
            return ".".join((*path[:-1], field.key) if field.is_sibling else path)
        if not field.is_sibling:
            is_struct = pa.types.is_struct(field.type)
            pending += [((*path, child.name) if is_struct else path, child) for child in field.children]
    return None


def lacks_names(shape: Shape, table_type: pa.DataType) -> bool:
    """Return whether the summary treats an object as a map, although the table has a struct for it. The
    values must then be summarized again, starting from :func:`shape_keeping_names`.
    """
    if pa.types.is_struct(table_type):
        parts = _field_types(table_type)
        if shape.any_name is not None:
            return True
        for name, child in shape.names.items():
            kind = _type_in(parts, name)
            if kind is not None and lacks_names(child, kind):
                return True
        return False
    return is_list(table_type) and shape.items is not None and lacks_names(shape.items, table_type.value_type)


def shape_keeping_names(table_type: pa.DataType) -> Shape:
    """Return an empty summary that keeps up to ``FIELDS_MAX`` names wherever the table has a struct."""
    if pa.types.is_struct(table_type):
        nested = {
            field.name: shape_keeping_names(field.type)
            for field in table_type
            if pa.types.is_nested(field.type) and not is_generated(field.name)
        }
        return Shape(names=nested, names_max=FIELDS_MAX)
    return Shape(items=shape_keeping_names(table_type.value_type)) if is_list(table_type) else Shape()


def disambiguating_type(shape: Shape, table_type: pa.DataType) -> pa.DataType | None:
    """Use the table's type, ``table_type``, to choose a type for a field whose JSON values have mixed types.

    For a nested type, the result contains only the nested fields whose values are mixed. Return None if the
    table's type does not resolve any ambiguity.
    """
    kinds = pa.types
    # Objects with so many keys that they count as maps do not go to a struct.
    if kinds.is_struct(table_type) and shape.kinds == {dict} and shape.any_name is None:
        return _disambiguating_struct(shape, table_type)
    if is_list(table_type) and shape.kinds == {list}:
        item = disambiguating_type(shape.items or Shape(), table_type.value_type)
        return None if item is None else pa.list_(item)

    # Some integers are too large for a double, so inference alone might make this field text.
    if kinds.is_floating(table_type) and shape.largest > EXACT_MAX:
        return table_type
    # If inference alone would give up and store the values as text, prefer a type that suits some of them.
    is_preferred = _suits_any_value(table_type, shape) and _narrowest_field(shape).takes_any
    return table_type if is_preferred else None


def _disambiguating_struct(shape: Shape, struct: pa.StructType) -> pa.DataType | None:
    """Return those fields of the table's struct that resolve an ambiguity, or None if there are none."""
    nested_types = {
        field.name: disambiguating_type(shape.names.get(field.name, Shape()), field.type) for field in struct
    }
    resolved_types = {name: kind for name, kind in nested_types.items() if kind is not None}
    return pa.struct(resolved_types) if resolved_types else None


def _suits_any_value(column_type: pa.DataType, shape: Shape) -> bool:
    """Return whether a column's type is meant for any of the summarized values, other than strings."""
    kinds = pa.types
    checks = {
        int: (kinds.is_integer, kinds.is_floating, kinds.is_decimal),
        float: (kinds.is_floating, kinds.is_decimal),
        bool: (kinds.is_boolean,),
        dict: (kinds.is_struct, kinds.is_map),
        list: (is_list,),
    }
    return any(check(column_type) for kind in shape.kinds for check in checks.get(kind, ()))


def _field_types(struct: pa.StructType) -> dict[str, pa.DataType]:
    return {field.name: field.type for field in struct}


def _type_in(table_types: Mapping[str, pa.DataType], name: str) -> pa.DataType | None:
    """Return the type of the column that holds a field under its name or its alias, or None."""
    if name in table_types:
        return table_types[name]
    return table_types.get(alias_of(name)) if table_types else None


def has_type(kind: pa.DataType) -> bool:
    """Return whether a column of this type can hold a value other than null, at any depth of nesting."""
    if pa.types.is_struct(kind):
        return any(has_type(field.type) for field in kind)
    if pa.types.is_map(kind):
        return has_type(kind.item_type)
    return has_type(kind.value_type) if is_list(kind) else not pa.types.is_null(kind)


def _named(field: Field, name: str) -> Field:
    return replace(field, name=name, key=name, is_inferred=True)


def _closed_struct(children: list[Field]) -> Field:
    return replace(struct_of(children), is_closed=True)


def _field_for_table_struct(shape: Shape, struct: pa.StructType, rules: TableRules, is_frozen: bool) -> Field:
    """Return the field for JSON objects (summarized in ``shape``) that go to the table's ``struct``.

    It has all fields of that struct. Unless ``is_frozen`` forbids new fields, it also has the objects' other
    names, and siblings: extra fields such as ``price__text`` for the values that do not fit a field's type.
    """
    table_types = _field_types(struct)
    required = {column.name for column in struct if not column.nullable}

    new_fields_left = 0 if is_frozen else FIELDS_MAX - len(table_types)
    children = []
    for name, child_shape in shape.names.items():
        table_type = _type_in(table_types, name)
        if table_type is None:
            if new_fields_left <= 0:
                continue
            new_fields_left -= 1
        field = _field_for_column(child_shape, table_type, rules, is_frozen)
        # A required column cannot be left null, so its unfit values cannot go to a sibling of their own.
        if is_frozen or name in required:
            children.append(_named(field, name))
        else:
            children += _with_siblings(name, child_shape, field, shape.names, table_types, rules)

    children += _fields_without_values(children, table_types, rules)
    # An object without a valid value for a required field goes to the sibling of the whole struct.
    children = [replace(child, nullable=False) if child.name in required else child for child in children]

    # The table's fields keep their order, and the new ones follow them.
    order = {name: number for number, name in enumerate(table_types)}
    return _closed_struct(sorted(children, key=lambda child: order.get(child.name, len(order))))


def _fields_without_values(
    children: list[Field], table_types: Mapping[str, pa.DataType], rules: TableRules
) -> list[Field]:
    """Return the fields of the table's struct that none of the values has, and so ``children`` lacks."""
    covered_names = {child.name if child.name in table_types else alias_of(child.name) for child in children}
    return [
        _named(_field_for_column(Shape(), kind, rules), name)
        for name, kind in table_types.items()
        if name not in covered_names
    ]


def _field_for_column(
    shape: Shape, table_type: pa.DataType | None, rules: TableRules, is_frozen: bool = False
) -> Field:
    """Return the field for values that go to a column of type ``table_type``, or to a new column.

    Args:
        is_frozen: True if no field can be added to the structs in this column.
    """
    kinds = pa.types
    if table_type is None or not has_type(table_type):
        return _narrowest_field(shape)

    if kinds.is_struct(table_type):
        # A struct from a stream's earlier batches becomes a map once its objects have too many keys. A
        # table's struct cannot change like that.
        if shape.any_name is not None and rules is _EARLIER_BATCHES:
            return _map_field(_narrowest_field(shape.any_name))
        return _field_for_table_struct(shape, table_type, rules, is_frozen)
    if is_list(table_type):
        return _list_field(_field_for_column(shape.items or Shape(), table_type.value_type, rules, is_frozen))
    if kinds.is_map(table_type) and _is_text(table_type.key_type):
        return _map_field(
            _field_for_column(
                shape.of_all_values(), table_type.item_type, rules, is_frozen=not rules.extends_maps
            )
        )
    return _field_for_scalar_column(shape, table_type, rules)


def _field_for_scalar_column(shape: Shape, table_type: pa.DataType, rules: TableRules) -> Field:
    """Return the field for values that go to a column which is no struct, list or map with text keys."""
    if _is_text(table_type):
        # A table's string column says that its owner wants text. Earlier batches say nothing of the kind.
        return _inferred_text_field(shape) if rules is _EARLIER_BATCHES else _text_field(shape)
    if pa.types.is_integer(table_type) or pa.types.is_floating(table_type):
        return field_for_type(_numeric_type(shape, table_type, rules))
    if table_type == pa.uuid():
        return Field(type=pa.binary(16), parsed=pa.string(), is_uuid=True)
    # If JSON cannot represent the table's type, the table writer reports the mismatch later.
    with suppress(ConfigError):
        return field_for_type(table_type)
    return _narrowest_field(shape)


def _with_siblings(
    name: str,
    shape: Shape,
    field: Field,
    names: Mapping[str, Shape],
    table_types: Mapping[str, pa.DataType],
    rules: TableRules,
) -> list[Field]:
    """Return the column of the field ``name``, followed by the siblings that its values may need.

    Args:
        names: All fields of the enclosing object. A sibling must not have the name of one of them.
        table_types: The existing columns next to this one.
    """
    columns = [_named(field, name)]
    for suffix in sorted(_needed_siblings(shape, field, rules)):
        sibling = _with_doubles(field) if suffix == DOUBLE_SUFFIX else _any_value_field()
        column = name + suffix
        # Lengthen the name while a field of the data has it, or an existing column of another type.
        while column in names or (
            column in table_types
            and _field_for_column(Shape(), table_types[column], NO_TABLE).type != sibling.type
        ):
            column += "_"
        columns.append(replace(sibling, name=column, key=name, is_sibling=True))
    return columns


def _needed_siblings(shape: Shape, field: Field, rules: TableRules) -> set[str]:
    """Return the suffixes of the siblings that these values may need next to the column ``field``. A sibling
    is an extra column, such as ``price__text``, for values that do not fit.

    ``shape`` summarizes the values. It does not say whether a string is a valid number or time, so a sibling
    may turn out to be empty.
    """
    kind = field.type
    kinds = pa.types
    value_types = shape.kinds
    # An object that lacks a required field does not fit the struct, and a summary cannot rule that out.
    has_required_fields = kinds.is_struct(kind) and not all(child.nullable for child in field.children)
    if has_required_fields and (value_types or shape.empties):
        return {TEXT_SUFFIX}
    # A text column takes every value, and nulls and empty values need no column.
    if field.takes_any or not value_types or _is_text(kind):
        return set()

    # The items of a map or a list have no siblings of their own. If one of them does not fit, the whole value
    # goes to a sibling of this column, so the column needs the suffixes that its items need.
    needed: set[str] = set()
    if kinds.is_struct(kind):
        fits_column = (
            value_types == {dict} and shape.any_name is None and _holds_all_names(shape, field, rules)
        )
    elif kinds.is_map(kind):
        fits_column = value_types == {dict}
        needed = _needed_siblings(shape.of_all_values(), field.children[1], rules)
    elif is_list(kind):
        fits_column = value_types == {list}
        needed = _needed_siblings(shape.items or Shape(), field.children[0], rules)
    elif kind == pa.float64():
        fits_column = value_types <= _NUMBERS and shape.largest <= EXACT_MAX
    elif kinds.is_integer(kind) or kinds.is_floating(kind):
        return _siblings_of_numeric_column(shape, kind, rules)
    else:
        fits_column = value_types == {bool} and kinds.is_boolean(kind)
    return needed if fits_column else needed | {TEXT_SUFFIX}


def _siblings_of_numeric_column(shape: Shape, kind: pa.DataType, rules: TableRules) -> set[str]:
    """Return the suffixes of the siblings next to a column of integers, or of floats narrower than
    doubles.
    """
    seen = shape.kinds
    in_range = pa.types.is_signed_integer(kind) and shape.largest < 2 ** (kind.bit_width - 1)
    needed: set[str] = set()

    has_doubles = seen & {float, NonFinite} or (int in seen and not in_range and kind != pa.int64())
    if has_doubles or (str in seen and rules.omits_empty_siblings):
        needed.add(DOUBLE_SUFFIX)

    # A list moves to a sibling as a whole, so its integers must fit a double if it also has fractions.
    fits = (seen == {int} and in_range) or (seen <= _NUMBERS and shape.largest <= EXACT_MAX)
    if not fits:
        needed.add(TEXT_SUFFIX)
    return needed


def _holds_all_names(shape: Shape, struct: Field, rules: TableRules) -> bool:
    """Return whether a struct has columns, including siblings, for all values of the objects' fields."""
    own = {child.key: child for child in struct.children if not child.is_sibling}
    with_siblings = {child.key for child in struct.children if child.is_sibling}
    return all(
        name in with_siblings or (name in own and not _needed_siblings(child_shape, own[name], rules))
        for name, child_shape in shape.names.items()
    )


def _with_doubles(field: Field) -> Field:
    """Return the counterpart with doubles of a numeric field, or of a list or map of numbers."""
    if pa.types.is_map(field.type):
        return _map_field(_with_doubles(field.children[1]))
    if is_list(field.type):
        return _list_field(_with_doubles(field.children[0]))
    return replace(field_for_type(pa.float64()), is_sibling=True)


def _numeric_type(shape: Shape, table_type: pa.DataType, rules: TableRules) -> pa.DataType:
    """Return the type for numbers that go to an existing numeric column, widened if necessary and allowed."""
    wider = []
    if pa.types.is_floating(table_type):
        wider.append(pa.float64())
    else:
        if shape.kinds & {float, NonFinite} and shape.largest <= EXACT_MAX:
            wider.append(pa.float64())
        if shape.largest > INT32_MAX or table_type.bit_width < pa.int32().bit_width:
            wider.append(pa.int64())
    return next((kind for kind in wider if kind == table_type or rules.widens(table_type, kind)), table_type)


def _narrowest_field(shape: Shape) -> Field:
    """Return the field with the narrowest type that holds all JSON values that ``shape`` summarizes. Values
    of mixed types become text.
    """
    kinds = shape.kinds
    if not kinds and len(shape.empties) == 1:  # The only values were either [] or {}.
        kinds = shape.empties
    if not kinds:
        return Field(type=pa.null(), parsed=pa.string())

    if kinds == {dict}:
        return _narrowest_field_for_objects(shape)
    if kinds == {list}:
        item = _narrowest_field(shape.items or Shape())
        return item if item.takes_any else _list_field(item)

    if kinds == {bool}:
        return field_for_type(pa.bool_())
    if kinds == {int} and shape.largest <= INT64_MAX:
        return field_for_type(pa.int64())
    if kinds <= _NUMBERS and shape.largest <= EXACT_MAX:
        return field_for_type(pa.float64())
    return _inferred_text_field(shape)


def _narrowest_field_for_objects(shape: Shape) -> Field:
    # Objects with very many keys are treated as maps, and all others as structs.
    if shape.any_name is None:
        return _closed_struct([_named(_narrowest_field(child), name) for name, child in shape.names.items()])
    item = _narrowest_field(shape.any_name)
    # If the items have mixed types, the whole map or list is stored as JSON text.
    return item if item.takes_any else _map_field(item)


def _inferred_text_field(shape: Shape) -> Field:
    # An object or a list that cannot become columns, such as a very deep one, is still of its field's type.
    is_opaque = Opaque in shape.kinds and shape.kinds <= {Opaque, dict, list}
    return replace(_text_field(shape), is_mixed=not (is_opaque or shape.kinds <= _STRINGS))


def _text_field(shape: Shape) -> Field:
    has_only_strings = shape.kinds <= _STRINGS and not shape.empties
    return field_for_type(pa.string()) if has_only_strings else _any_value_field()


def field_for_type(kind: pa.DataType) -> Field:
    """Return the field for a column of this type that accepts only numbers that it can hold exactly."""
    field = field_of(pa.field("", kind))
    if kind == pa.float64():
        return replace(field, is_exact=True, checks=(_is_in_exact_double_range,))
    return replace(field, is_exact=kind == pa.float32() or pa.types.is_integer(kind))


def _is_in_exact_double_range(numbers: pa.Array) -> pa.BooleanArray:
    return pc.less(pc.abs(numbers), float(EXACT_MAX))


def _any_value_field() -> Field:
    return Field(type=pa.string(), parsed=None, takes_any=True)


def _list_field(item: Field) -> Field:
    return list_of(_named(item, "item"))


def _map_field(item: Field) -> Field:
    return map_of(field_for_type(pa.string()), _named(item, "value"))


def _is_text(kind: pa.DataType) -> bool:
    return bool(pa.types.is_string(kind) or pa.types.is_large_string(kind))
