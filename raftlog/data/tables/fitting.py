"""Casts rows to the schema of a table, without changing any value.

The inferred types vary between micro-batches: a column of JSON numbers may have no fractions for an hour, or
be entirely null. Columns are cast whenever that is lossless, and columns that the table lacks are added to it
first.
"""

from collections.abc import Iterable
from typing import TypeAlias

import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.types as kinds

from raftlog.data.typed import restore_null_integers
from raftlog.errors import InvalidRecord
from raftlog.schemas.inferring import field_for_type
from raftlog.schemas.json_rows import EXACT_MAX, Unfit, converter, uuids_of
from raftlog.schemas.nested import Path, parts_of_type

Kind: TypeAlias = pa.DataType


def fit(rows: pa.Table, target: pa.Schema) -> pa.Table:
    """Cast the rows to the table's types.

    The table must already have all of the rows' columns (see :func:`lacking`), except for all-null ones,
    which are dropped.

    Raises:
        InvalidRecord: A value cannot be cast losslessly, or a required column is null.
    """
    # Go backwards, because removing a column renumbers the ones after it.
    for number, field in reversed(list(enumerate(rows.schema))):
        if _storable_type(field.type) is None and field.name not in target.names:
            rows = rows.remove_column(number)
            continue
        wanted = target.field(field.name).type
        if not _needs_no_cast(field.type, wanted):
            column = _converted(rows.column(number), field, wanted)
            rows = rows.set_column(number, pa.field(field.name, wanted), column)

    # Check required columns here, because some file writers do not, and a null there makes the table
    # unreadable.
    for field in target:
        if not field.nullable and (field.name not in rows.column_names or rows.column(field.name).null_count):
            raise required_column_error(field.name)
    return rows


def _converted(column: pa.ChunkedArray, field: pa.Field, wanted: Kind) -> pa.Array | pa.ChunkedArray:
    """Parse or cast a column, and raise InvalidRecord if that would change a value."""
    try:
        is_parsed = kinds.is_integer(wanted) or kinds.is_floating(wanted) or wanted == pa.uuid()
        if _is_text(field.type) and is_parsed:
            return _parsed(column, wanted, field.name)
        if _cast_changes_meaning(field.type, wanted):
            raise pa.ArrowTypeError("a cast would change the meaning of the values; cast the column yourself")
        return _cast(restore_null_integers(column, wanted), wanted)
    except (pa.ArrowInvalid, pa.ArrowNotImplementedError, pa.ArrowTypeError) as error:
        raise InvalidRecord(
            f"column {field.name!r} has type {field.type}, but the table expects {wanted}: {error}"
        ) from error


def required_column_error(name: str) -> InvalidRecord:
    """Return the error for rows that have no value in a required column."""
    return InvalidRecord(
        f"cannot write the rows: column {name!r} of the table is required, but is null in some rows or "
        "missing"
    )


def _parsed(texts: pa.ChunkedArray, wanted: Kind, name: str) -> pa.Array:
    """Convert strings to numbers or UUIDs, by the rules for strings in JSON values."""
    if wanted == pa.uuid():
        return uuids_of(texts).cast(wanted)
    convert = converter(field_for_type(wanted))
    try:
        return pa.array([convert(text, name) for text in texts.to_pylist()], wanted)
    except Unfit as error:
        raise pa.ArrowInvalid(f"a cast would change the meaning of the values ({error})") from error


def _cast(given: pa.ChunkedArray, wanted: Kind) -> pa.ChunkedArray:
    """Cast a column, and raise ArrowInvalid even in the cases where pyarrow would silently round."""
    # Avoid a direct cast from integer to decimal. pyarrow would require enough precision for every possible
    # integer, not only for the actual values.
    if kinds.is_integer(given.type) and kinds.is_decimal(wanted):
        # The largest 64-bit integer has 20 digits.
        given = given.cast(pa.decimal256(20 + wanted.scale, wanted.scale))
    # Avoid a direct cast from double to string, which would write large integers with an exponent.
    if kinds.is_float64(given.type) and _is_text(wanted):
        is_whole = pc.and_(pc.equal(pc.floor(given), given), pc.less_equal(pc.abs(given), float(EXACT_MAX)))
        integers = pc.if_else(is_whole, given, 0.0).cast(pa.int64())
        # ``integers`` is 0 where the value is zero or is not an exact integer. Those values are cast
        # directly, which also keeps the sign of -0.0.
        return pc.if_else(pc.not_equal(integers, 0), integers.cast(wanted), given.cast(wanted))

    # Decimals that become floats go through strings, because a direct cast does not always give the nearest
    # float.
    intermediate = given.cast(_intermediate_type(given.type, wanted))
    try:
        column = intermediate.cast(wanted)
    except pa.ArrowInvalid as error:
        if "non-nullable" not in str(error):
            raise
        # pyarrow rejects a null in a required field even where the whole struct is null. An array that is
        # built from Python objects has no nulls in those places, so only real violations remain.
        column = pa.chunked_array([pa.array(intermediate.to_pylist(), intermediate.type)]).cast(wanted)
    _check_rounding(given, column)
    return column


def _intermediate_type(given: Kind, wanted: Kind) -> Kind:
    """Return the type to cast a column to first, before it is cast to ``wanted``. Decimals that will become
    floats go through strings.

    pyarrow's direct cast from decimal to float does not always yield the nearest float.
    """
    if kinds.is_struct(given) and kinds.is_struct(wanted):
        parts = {part.name: part.type for part in wanted}
        return pa.struct(
            part.with_type(_intermediate_type(part.type, parts.get(part.name, part.type))) for part in given
        )
    if _is_list(given) and _is_list(wanted):
        element = _intermediate_type(given.value_type, wanted.value_type)
        return given if element == given.value_type else pa.large_list(element)
    if kinds.is_map(given) and kinds.is_map(wanted):
        item = _intermediate_type(given.item_type, wanted.item_type)
        return given if item == given.item_type else pa.map_(given.key_type, item)
    return pa.string() if kinds.is_decimal(given) and kinds.is_floating(wanted) else given


def _check_rounding(given: pa.ChunkedArray, cast: pa.ChunkedArray) -> None:
    """Raise ArrowInvalid if a cast has lost a time of day or digits, at any depth of the column.

    ``given`` is the original column, and ``cast`` is the same column after the conversion to the table's
    type.
    """
    if given.type == cast.type:
        return
    if kinds.is_struct(given.type) and kinds.is_struct(cast.type):
        parts = dict(zip((part.name for part in cast.type), cast.flatten(), strict=True))
        for part, values in zip(given.type, given.flatten(), strict=True):
            if part.name in parts:
                _check_rounding(values, parts[part.name])
    elif _is_list(given.type) and _is_list(cast.type):
        _check_rounding(pc.list_flatten(given), pc.list_flatten(cast))
    elif kinds.is_map(given.type) and kinds.is_map(cast.type):
        _check_rounding(_as_pairs(given), _as_pairs(cast))
    else:
        _check_rounding_of_values(given, cast)


def _check_rounding_of_values(given: pa.ChunkedArray, converted: pa.ChunkedArray) -> None:
    """Raise ArrowInvalid if converting a flat column back does not give its original values."""
    if kinds.is_timestamp(given.type) and kinds.is_date(converted.type):
        if not converted.cast(given.type).equals(given):
            raise pa.ArrowInvalid(
                "a timestamp has a time of day, which a date cannot hold; cast the column to a date yourself"
            )
    elif kinds.is_decimal(given.type) and kinds.is_floating(converted.type):
        # Convert between floats and decimals through strings, here and in the next branch, because Arrow's
        # direct casts would report losses that are not real. The float 0.1 would become the decimal
        # 0.10000000000000000555, and a decimal does not always become the nearest float.
        if not converted.cast(pa.string()).cast(given.type).equals(given):
            raise pa.ArrowInvalid("a number would lose digits in the table's type; round the column yourself")
    elif kinds.is_floating(given.type) and (
        kinds.is_decimal(converted.type) or kinds.is_floating(converted.type)
    ):
        _check_floats_keep_digits(given, converted)


def _check_floats_keep_digits(given: pa.ChunkedArray, converted: pa.ChunkedArray) -> None:
    """Raise ArrowInvalid if floats were rounded by their conversion to decimals or to other floats."""
    exact = converted.cast(pa.string()) if kinds.is_decimal(converted.type) else converted
    back = exact.cast(given.type)
    rounded = given.filter(pc.and_not(pc.not_equal(back, given), pc.is_nan(given)))
    if len(rounded):
        raise pa.ArrowInvalid(
            f"{rounded[0]} would lose digits in the table's type; round the column yourself"
        )


def _as_pairs(maps: pa.ChunkedArray) -> pa.ChunkedArray:
    return maps.cast(pa.list_(pa.struct({"key": maps.type.key_type, "value": maps.type.item_type})))


def with_columns(rows: pa.Table, target: pa.Schema, names: Iterable[str]) -> pa.Table:
    """Append an all-null column, with the table's type, for each of ``names`` that the rows lack."""
    for name in names:
        if name not in rows.column_names:
            rows = rows.append_column(name, pa.nulls(len(rows), target.field(name).type))
    return rows


def lacking(rows: pa.Table, target: pa.Schema, widens: bool = False) -> list[pa.Field]:
    """Return the columns that must be added to the table, or widened, before it can hold these rows.

    Args:
        rows: The rows to write.
        target: The table's schema.
        widens: Whether the table format can widen integer columns when the values require it.
    """
    fields = additional_fields(rows.schema, target)
    if not widens:
        return fields

    # Widen an integer column only if some value does not fit the table's present type.
    for field in additional_fields(rows.schema, target, widens_integers=True):
        try:
            if field not in fields:
                rows.column(field.name).cast(target.field(field.name).type)
        except pa.ArrowInvalid, pa.ArrowNotImplementedError, pa.ArrowTypeError:
            fields.append(field)
    return fields


def additional_fields(schema: pa.Schema, target: pa.Schema, widens_integers: bool = False) -> list[pa.Field]:
    """Return the columns of ``schema`` that must be added to the table or widened in it.

    A column is returned if the table lacks it, lacks some of its nested fields, or stores it with less
    precision. If ``widens_integers`` is true, a narrower integer type also counts as less precision.
    """
    fields = []
    for field in schema:
        kind = _storable_type(field.type)
        if kind is None:
            continue  # The column has only nulls, so its type is unknown.
        if field.name not in target.names:
            fields.append(pa.field(field.name, kind))
            continue
        present = target.field(field.name)
        if not _type_covers(present.type, kind, widens_integers):
            widened = _with_required_fields(_widened_type(present.type, kind, widens_integers), present.type)
            fields.append(pa.field(field.name, widened, present.nullable))
    return fields


def _with_required_fields(kind: Kind, present: Kind) -> Kind:
    """Return the type with the table's required nested fields, which a schema change would make optional."""
    if kinds.is_struct(kind) and kinds.is_struct(present):
        parts = {part.name: part for part in present}
        return pa.struct(_like(part, parts[part.name]) if part.name in parts else part for part in kind)
    if kinds.is_map(kind) and kinds.is_map(present):
        return pa.map_(kind.key_field, _like(kind.item_field, present.item_field))
    if _is_list(kind) and _is_list(present):
        return pa.list_(_like(kind.value_field, present.value_field))
    return kind


def _like(field: pa.Field, present: pa.Field) -> pa.Field:
    return pa.field(field.name, _with_required_fields(field.type, present.type), present.nullable)


def _widened_type(table_type: Kind, kind: Kind, widens_integers: bool) -> Kind:
    """Return the type to which a table's column must be widened, so that it can hold values of type ``kind``.

    Nested parts keep the table's type (``table_type``) where that is sufficient. Their values are cast
    instead.
    """
    # If ``widens_integers`` is true, integer types are widened too, and not only floats.
    if _type_covers(table_type, kind, widens_integers):
        return _storable_type(table_type)
    if kinds.is_struct(kind):
        parts = {part.name: part.type for part in table_type}
        return pa.struct(
            part.with_type(_widened_type(parts[part.name], part.type, widens_integers))
            if part.name in parts
            else part
            for part in kind
        )
    if kinds.is_map(kind):
        return pa.map_(kind.key_type, _widened_type(table_type.item_type, kind.item_type, widens_integers))
    if _is_list(kind):
        return pa.list_(_widened_type(table_type.value_type, kind.value_type, widens_integers))
    return kind


def extended(target: pa.Schema, schema: pa.Schema) -> pa.Schema:
    """Return ``target`` plus the columns and nested fields that only ``schema`` has. Existing types are
    kept.
    """
    return pa.schema(list(_extended_type(pa.struct(list(target)), pa.struct(list(schema)))))


def _extended_type(table_type: Kind, kind: Kind) -> Kind:
    """Return the table's type ``table_type``, extended by the nested fields that only the rows' type ``kind``
    has.

    A null ``table_type`` means that the table has no type here yet. Parts that are always null are not added,
    because they cannot be stored.
    """
    if kinds.is_null(table_type):
        return table_type if _storable_type(kind) is None else _drop_null_parts(kind)
    if kinds.is_struct(table_type) and kinds.is_struct(kind):
        return _extended_struct(table_type, kind)
    if _is_list(table_type) and _is_list(kind):
        element = _extended_type(table_type.value_type, kind.value_type)
        return table_type if element == table_type.value_type else pa.list_(element)
    if kinds.is_map(table_type) and kinds.is_map(kind):
        item = _extended_type(table_type.item_type, kind.item_type)
        return table_type if item == table_type.item_type else pa.map_(table_type.key_type, item)
    return table_type


def _extended_struct(table_type: Kind, kind: Kind) -> Kind:
    parts = {part.name: part.type for part in table_type}
    new = [part for part in kind if part.name in parts or _storable_type(part.type) is not None]
    return pa.struct(
        parts | {part.name: _extended_type(parts.get(part.name, pa.null()), part.type) for part in new}
    )


def _drop_null_parts(kind: Kind) -> Kind:
    """Return the type without the nested parts that are always null or ``{}``, which Parquet cannot write."""
    if kinds.is_struct(kind):
        parts = [part for part in kind if _storable_type(part.type) is not None]
        return pa.struct(part.with_type(_drop_null_parts(part.type)) for part in parts)
    if _is_list(kind) and (element := _drop_null_parts(kind.value_type)) != kind.value_type:
        return pa.list_(element)
    if kinds.is_map(kind) and (item := _drop_null_parts(kind.item_type)) != kind.item_type:
        return pa.map_(kind.key_type, item)
    return kind


def unstorable_parts(kind: Kind) -> list[Path]:
    """Return the outermost structs, lists and maps within a type that a table omits for lack of fields."""
    paths: list[Path] = []
    for path, part in parts_of_type(kind):
        is_within_another = any(path[: len(outer)] == outer for outer in paths)
        if kinds.is_nested(part) and not is_within_another and _storable_type(part) is None:
            paths.append(path)
    return paths


def _storable_type(kind: Kind) -> Kind | None:
    """Convert an Arrow type to one that table formats support, dropping all-null parts. Return None if
    nothing is left.
    """
    if kinds.is_null(kind):
        return None
    if kinds.is_dictionary(kind):
        return _storable_type(kind.value_type)
    if kinds.is_map(kind):
        key = _storable_type(kind.key_type)
        item = _storable_type(kind.item_type)
        return None if item is None else pa.map_(key, item)
    if kinds.is_struct(kind):
        parts = [(part.name, _storable_type(part.type)) for part in kind]
        storable = [(name, part) for name, part in parts if part is not None]
        return pa.struct(storable) if storable else None
    if _is_list(kind):
        element = _storable_type(kind.value_type)
        return None if element is None else pa.list_(element)
    return _storable_scalar_type(kind)


def _storable_scalar_type(kind: Kind) -> Kind:
    if kinds.is_timestamp(kind):
        return pa.timestamp("us", kind.tz and "UTC")
    if kinds.is_time(kind):
        return pa.time64("us")
    if kinds.is_date(kind):
        return pa.date32()
    if kinds.is_unsigned_integer(kind):
        return pa.int32() if kind.bit_width < 32 else pa.int64()
    return kind


def _type_covers(table_type: Kind, kind: Kind, widens_integers: bool) -> bool:
    """Return whether the table's type ``table_type`` has every nested part of ``kind``, with enough numeric
    precision.

    Other incompatibilities are not detected here. They raise an error when the values are cast.
    """
    if kinds.is_struct(table_type) and kinds.is_struct(kind):
        parts = {part.name: part.type for part in table_type}
        return all(
            part.name in parts and _type_covers(parts[part.name], part.type, widens_integers) for part in kind
        )
    if _is_list(table_type) and _is_list(kind):
        return _type_covers(table_type.value_type, kind.value_type, widens_integers)
    if kinds.is_map(table_type) and kinds.is_map(kind):
        return _type_covers(table_type.item_type, kind.item_type, widens_integers)
    checks = (kinds.is_floating, kinds.is_integer) if widens_integers else (kinds.is_floating,)
    if any(check(table_type) and check(kind) for check in checks):
        return bool(table_type.bit_width >= kind.bit_width)
    return True


def _cast_changes_meaning(given: Kind, wanted: Kind) -> bool:
    """Return whether pyarrow would allow this cast although it changes the meaning of the values.

    Examples are a number to a time (whose unit is unknown), "007" to 7, and 5 to true.
    """
    if kinds.is_struct(given) and kinds.is_struct(wanted):
        parts = {part.name: part.type for part in wanted}
        return any(
            part.name in parts and _cast_changes_meaning(part.type, parts[part.name]) for part in given
        )
    if _is_list(given) and _is_list(wanted):
        return _cast_changes_meaning(given.value_type, wanted.value_type)
    if kinds.is_map(given) and kinds.is_map(wanted):
        return _cast_changes_meaning(given.item_type, wanted.item_type)
    return _scalar_cast_changes_meaning(given, wanted)


def _scalar_cast_changes_meaning(given: Kind, wanted: Kind) -> bool:
    if kinds.is_dictionary(given):
        given = given.value_type
    if kinds.is_null(given):
        return False
    if kinds.is_timestamp(given):
        return not (kinds.is_timestamp(wanted) or kinds.is_date(wanted) or _is_text(wanted))
    if kinds.is_temporal(wanted):
        return _is_number(given)
    if kinds.is_boolean(wanted):
        return not kinds.is_boolean(given)
    if not _is_number(wanted):
        return False
    return kinds.is_temporal(given) or (_is_text(given) and not kinds.is_decimal(wanted))


def _is_number(kind: Kind) -> bool:
    checks = (kinds.is_integer, kinds.is_floating, kinds.is_decimal, kinds.is_boolean)
    return any(check(kind) for check in checks)


def _is_text(kind: Kind) -> bool:
    return any(check(kind) for check in (kinds.is_string, kinds.is_large_string))


def _is_bytes(kind: Kind) -> bool:
    return any(check(kind) for check in (kinds.is_binary, kinds.is_large_binary))


def _is_list(kind: Kind) -> bool:
    return any(check(kind) for check in (kinds.is_list, kinds.is_large_list, kinds.is_fixed_size_list))


def _needs_no_cast(given: Kind, wanted: Kind) -> bool:
    """Return whether a column of type ``given`` can be written as ``wanted`` without a cast."""
    if given == wanted or (_is_text(given) and _is_text(wanted)):
        return True
    return _is_bytes(given) and _is_bytes(wanted)
