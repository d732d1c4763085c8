"""Makes rows fit the columns of a table, without changing a value.

The types of micro-batches vary: a column of JSON numbers may have no fraction for an hour, or be all null.
What can be cast without loss is cast, and columns that the table does not have are added to it first.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import TypeAlias

import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.types as kinds

from raftlog.data.typed import integers_again
from raftlog.errors import InvalidRecord
from raftlog.schemas.json_rows import EXACT_MAX

Kind: TypeAlias = pa.DataType


def fit(rows: pa.Table, target: pa.Schema) -> pa.Table:
    """The same rows with the types of a table that lacks none of their columns (:func:`lacking`). Those that
    are all null may be left out.

    Raises:
        InvalidRecord: a value does not fit its column, or a required column has none.
    """
    for number, field in reversed(list(enumerate(rows.schema))):
        if _known(field.type) is None and field.name not in target.names:
            rows = rows.remove_column(number)
            continue
        wanted = target.field(field.name).type
        if _are_alike(field.type, wanted):
            continue
        try:
            if _changes(field.type, wanted):
                raise pa.ArrowTypeError("that would change what the values mean; cast the column yourself")
            column = _cast(integers_again(rows.column(number), wanted), wanted)
        except (pa.ArrowInvalid, pa.ArrowNotImplementedError, pa.ArrowTypeError) as error:
            raise InvalidRecord(
                f"column {field.name!r} holds {field.type}, and the table has {wanted} there: {error}"
            ) from error
        rows = rows.set_column(number, pa.field(field.name, wanted), column)
    for field in target:  # not all who write files look, and such a file makes a table unreadable
        if not field.nullable and (field.name not in rows.column_names or rows.column(field.name).null_count):
            raise InvalidRecord(f"column {field.name!r} of the table is required, and is null in some rows")
    return rows


def _cast(given: pa.ChunkedArray, wanted: Kind) -> pa.ChunkedArray:
    """Cast, and raise ArrowInvalid also where pyarrow rounds."""
    if kinds.is_integer(given.type) and kinds.is_decimal(wanted):  # it would demand room for any integer
        given = given.cast(pa.decimal256(20 + wanted.scale, wanted.scale))
    if kinds.is_float64(given.type) and _is_text(wanted):  # it would give large integers an exponent
        is_whole = pc.and_(pc.equal(pc.floor(given), given), pc.less_equal(pc.abs(given), float(EXACT_MAX)))
        integers = pc.if_else(is_whole, given, 0.0).cast(pa.int64())
        return pc.if_else(pc.not_equal(integers, 0), integers.cast(wanted), given.cast(wanted))
    column = given.cast(_on_the_way(given.type, wanted)).cast(wanted)
    _check_rounding(given, column)
    return column


def _on_the_way(given: Kind, wanted: Kind) -> Kind:
    """A type with text for decimals that become floats: pyarrow's own cast does not find the nearest."""
    if kinds.is_struct(given) and kinds.is_struct(wanted):
        parts = {part.name: part.type for part in wanted}
        return pa.struct(
            part.with_type(_on_the_way(part.type, parts.get(part.name, part.type))) for part in given
        )
    if _is_list(given) and _is_list(wanted):
        element = _on_the_way(given.value_type, wanted.value_type)
        return given if element == given.value_type else pa.large_list(element)
    if kinds.is_map(given) and kinds.is_map(wanted):
        item = _on_the_way(given.item_type, wanted.item_type)
        return given if item == given.item_type else pa.map_(given.key_type, item)
    return pa.string() if kinds.is_decimal(given) and kinds.is_floating(wanted) else given


def _check_rounding(given: pa.ChunkedArray, cast: pa.ChunkedArray) -> None:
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
    elif kinds.is_timestamp(given.type) and kinds.is_date(cast.type):
        if not cast.cast(given.type).equals(given):
            raise pa.ArrowInvalid("a time is no day")
    elif kinds.is_decimal(given.type) and kinds.is_floating(cast.type):
        if not cast.cast(pa.string()).cast(given.type).equals(given):
            raise pa.ArrowInvalid("a number has more digits; round the column yourself")
    elif kinds.is_floating(given.type) and (kinds.is_decimal(cast.type) or kinds.is_floating(cast.type)):
        back = (cast.cast(pa.string()) if kinds.is_decimal(cast.type) else cast).cast(given.type)
        rounded = given.filter(pc.and_not(pc.not_equal(back, given), pc.is_nan(given)))
        if len(rounded):
            raise pa.ArrowInvalid(f"{rounded[0]} has more digits; round the column yourself")


def _as_pairs(maps: pa.ChunkedArray) -> pa.ChunkedArray:
    return maps.cast(pa.list_(pa.struct({"key": maps.type.key_type, "value": maps.type.item_type})))


def with_columns(rows: pa.Table, target: pa.Schema, names: Iterable[str]) -> pa.Table:
    """The rows with nulls in those of these columns of a table that they do not have."""
    for name in names:
        if name not in rows.column_names:
            rows = rows.append_column(name, pa.nulls(len(rows), target.field(name).type))
    return rows


def lacking(rows: pa.Table, target: pa.Schema, widens: bool = False) -> list[pa.Field]:
    """The columns that a table has to get or to change for these rows.

    Args:
        rows: to write.
        target: the table's columns.
        widens: it can make integers longer, if values need that.
    """
    fields = additional_fields(rows.schema, target)
    for field in additional_fields(rows.schema, target, integers=True) if widens else ():
        try:
            if field not in fields:
                rows.column(field.name).cast(target.field(field.name).type)
        except (pa.ArrowInvalid, pa.ArrowNotImplementedError, pa.ArrowTypeError):
            fields.append(field)
    return fields


def additional_fields(schema: pa.Schema, target: pa.Schema, integers: bool = False) -> list[pa.Field]:
    """The columns that rows of this schema have and the table has not, not entirely, or only with less
    precision; with ``integers``, also those with shorter integers."""
    fields = []
    for field in schema:
        kind = _known(field.type)
        if kind is None:
            continue  # nothing but nulls
        if field.name not in target.names:
            fields.append(pa.field(field.name, kind))
            continue
        present = target.field(field.name)
        if not _covers(present.type, kind, integers):
            fields.append(pa.field(field.name, _wider(present.type, kind, integers), present.nullable))
    return fields


def _wider(present: Kind, kind: Kind, integers: bool) -> Kind:
    """A type, with that of the table in the parts which the table covers: these are cast, and not changed."""
    if _covers(present, kind, integers):
        return _known(present)
    if kinds.is_struct(kind):
        parts = {part.name: part.type for part in present}
        return pa.struct(
            part.with_type(_wider(parts[part.name], part.type, integers)) if part.name in parts else part
            for part in kind
        )
    if kinds.is_map(kind):
        return pa.map_(kind.key_type, _wider(present.item_type, kind.item_type, integers))
    return pa.list_(_wider(present.value_type, kind.value_type, integers)) if _is_list(kind) else kind


def extended(target: pa.Schema, schema: pa.Schema) -> pa.Schema:
    """Columns that keep their types, with the columns and parts of columns that others have in addition."""
    return pa.schema(list(_extended(pa.struct(list(target)), pa.struct(list(schema)))))


def _extended(present: Kind, kind: Kind) -> Kind:
    if kinds.is_null(present):
        return present if _known(kind) is None else _with_values(kind)
    if kinds.is_struct(present) and kinds.is_struct(kind):
        parts = {part.name: part.type for part in present}
        new = [part for part in kind if part.name in parts or _known(part.type) is not None]
        return pa.struct(
            parts | {part.name: _extended(parts.get(part.name, pa.null()), part.type) for part in new}
        )
    if _is_list(present) and _is_list(kind):
        element = _extended(present.value_type, kind.value_type)
        return present if element == present.value_type else pa.list_(element)
    if kinds.is_map(present) and kinds.is_map(kind):
        item = _extended(present.item_type, kind.item_type)
        return present if item == present.item_type else pa.map_(present.key_type, item)
    return present


def _with_values(kind: Kind) -> Kind:
    """A type without the parts that are nothing but null or ``{}``, which Parquet cannot write."""
    if kinds.is_struct(kind):
        parts = [part for part in kind if _known(part.type) is not None]
        return pa.struct(part.with_type(_with_values(part.type)) for part in parts)
    if _is_list(kind) and (element := _with_values(kind.value_type)) != kind.value_type:
        return pa.list_(element)
    if kinds.is_map(kind) and (item := _with_values(kind.item_type)) != kind.item_type:
        return pa.map_(kind.key_type, item)
    return kind


def _known(kind: Kind) -> Kind | None:
    """A type as tables have it, without parts that are nothing but null."""
    if kinds.is_null(kind):
        return None
    if kinds.is_dictionary(kind):
        return _known(kind.value_type)
    if kinds.is_timestamp(kind):
        return pa.timestamp("us", kind.tz and "UTC")
    if kinds.is_time(kind):
        return pa.time64("us")
    if kinds.is_date(kind):
        return pa.date32()
    if kinds.is_unsigned_integer(kind):
        return pa.int32() if kind.bit_width < 32 else pa.int64()
    if kinds.is_map(kind):
        key, item = _known(kind.key_type), _known(kind.item_type)
        return None if item is None else pa.map_(key, item)
    if kinds.is_struct(kind):
        parts = [(part.name, _known(part.type)) for part in kind]
        found = [(name, part) for name, part in parts if part is not None]
        return pa.struct(found) if found else None
    if _is_list(kind):
        element = _known(kind.value_type)
        return None if element is None else pa.list_(element)
    return kind


def _covers(present: Kind, kind: Kind, integers: bool) -> bool:
    """Whether a column of the table has all parts of a type, and does not round its numbers. (Other values
    that a column cannot take raise an error when they are cast.)"""
    if kinds.is_struct(present) and kinds.is_struct(kind):
        parts = {part.name: part.type for part in present}
        return all(part.name in parts and _covers(parts[part.name], part.type, integers) for part in kind)
    if _is_list(present) and _is_list(kind):
        return _covers(present.value_type, kind.value_type, integers)
    if kinds.is_map(present) and kinds.is_map(kind):
        return _covers(present.item_type, kind.item_type, integers)
    checks = (kinds.is_floating, kinds.is_integer) if integers else (kinds.is_floating,)
    if any(check(present) and check(kind) for check in checks):
        return bool(present.bit_width >= kind.bit_width)
    return True


def _changes(given: Kind, wanted: Kind) -> bool:
    """Whether pyarrow would cast one type to the other, and make other values of them: numbers into times,
    whose unit nobody knows, "007" into 7, and 5 into true."""
    if kinds.is_struct(given) and kinds.is_struct(wanted):
        parts = {part.name: part.type for part in wanted}
        return any(part.name in parts and _changes(part.type, parts[part.name]) for part in given)
    if _is_list(given) and _is_list(wanted):
        return _changes(given.value_type, wanted.value_type)
    if kinds.is_map(given) and kinds.is_map(wanted):
        return _changes(given.item_type, wanted.item_type)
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
    return _is_number(wanted) and (
        kinds.is_temporal(given) or (_is_text(given) and not kinds.is_decimal(wanted))
    )


def _is_number(kind: Kind) -> bool:
    checks = (kinds.is_integer, kinds.is_floating, kinds.is_decimal, kinds.is_boolean)
    return any(check(kind) for check in checks)


def _is_text(kind: Kind) -> bool:
    return any(check(kind) for check in (kinds.is_string, kinds.is_large_string))


def _is_list(kind: Kind) -> bool:
    return any(check(kind) for check in (kinds.is_list, kinds.is_large_list, kinds.is_fixed_size_list))


def _are_alike(given: Kind, wanted: Kind) -> bool:
    """Whether a column can be written as it is."""
    texts = (kinds.is_string, kinds.is_large_string)
    chunks = (kinds.is_binary, kinds.is_large_binary)
    return given == wanted or any(
        any(check(given) for check in checks) and any(check(wanted) for check in checks)
        for checks in (texts, chunks)
    )
