"""Restores the type information that columns lose as NumPy arrays, the default format of ``map_batches``.

NumPy's numbers cannot be null, so null becomes NaN and integers become doubles. NumPy's timestamps have no
time zone.

A record may also contain a real NaN. To tell the two apart, the read *marks* real NaNs by setting a bit of
their mantissa that an ordinary NaN leaves clear. Copies, casts and arithmetic preserve that bit.
"""

from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from typing import Any, Final, TypeAlias

import pyarrow.compute as pc

from raftlog.errors import InvalidRecord
from raftlog.record.arrow import np, pa
from raftlog.schemas.fields import is_list
from raftlog.schemas.json_rows import EXACT_MAX

Column: TypeAlias = pa.Array | pa.ChunkedArray
Path: TypeAlias = tuple[str | None, ...]
"""The path to a nested part of a column. Each element is a struct field's name, or None for the items of a
list.
"""

USE_PYARROW_HINT: Final = "use map_batches(…, batch_format='pyarrow') to keep column types unchanged"
"""The hint in errors about columns that NumPy cannot represent."""
PRECISION_LOSS_MESSAGE: Final = f"integers of 2**53 or more lose digits in a double; {USE_PYARROW_HINT}"
_MARKED_NAN: Final = 0x7FFC_0000_0000_0000
"""The bits of a marked NaN as a double. The mark is high enough in the mantissa to fit a 32-bit float too."""
_MARK: Final = 1 << 50


def with_marked_nans(array: pa.Array) -> pa.Array:
    """Return the array with its NaNs marked, at any depth, so that :func:`restored` keeps them."""
    if not _has_floats(array.type):
        return array
    marked = _map_leaves(array, pa.null(), lambda leaf, _: _mark_nans(leaf))
    # Avoid a needless cast, because pyarrow corrupts a list of structs in which one field has the null type.
    return marked if marked.type == array.type else marked.cast(array.type)


def marked_nan(dtype: Any) -> Any:
    """Return the NaN of a NumPy type that :func:`restored` keeps."""
    return np.array(_MARKED_NAN, np.uint64).view(np.float64).astype(dtype)


def _mark_nans(array: pa.Array) -> pa.Array:
    if array.type not in (pa.float32(), pa.float64()):
        return array
    marked = pa.array(np.array([_MARKED_NAN], np.uint64)).view(pa.float64()).cast(array.type)
    return pc.if_else(pc.is_nan(array), marked[0], array)


def restored(rows: pa.Table, read: pa.Schema) -> pa.Table:
    """Undo the effects of a conversion to NumPy: replace unmarked NaNs with null, and cast columns back to
    their original types, which ``read`` holds.

    NaN becomes null in new columns too, because values computed from a null are also NaN.
    """
    for number, field in enumerate(rows.schema):
        before = read.field(field.name).type if field.name in read.names else pa.null()
        given = rows.column(number)
        if _has_floats(field.type) or pa.types.is_temporal(field.type):
            rows = rows.set_column(number, field.name, _map_leaves(given.combine_chunks(), before, _restore))
    return rows


def with_former_integers(rows: pa.Table, read: pa.Schema) -> pa.Table:
    """Cast whole doubles back to the integers that they were in ``read``, so that JSON has 3 and not 3.0.

    :func:`restored` does that only beside a null, which a filter may have removed.
    """
    for number, field in enumerate(rows.schema):
        if field.name in read.names and _has_floats(field.type):
            column = _map_leaves(
                rows.column(number).combine_chunks(), read.field(field.name).type, _as_before
            )
            rows = rows.set_column(number, field.name, column)
    return rows


def _as_before(array: pa.Array, before: pa.DataType) -> pa.Array:
    is_former_integer = pa.types.is_integer(before) and pa.types.is_float64(array.type)
    if is_former_integer and (pc.max(pc.abs(array)).as_py() or 0) < EXACT_MAX:
        with suppress(pa.ArrowInvalid):  # The cast fails if the user's function has produced fractions.
            return array.cast(before)
    return array


def has_integers_with_nulls(column: Column) -> bool:
    """Return whether NumPy would hold some of a column's integers, at any depth, as doubles."""
    return next(_integers_with_nulls(column), None) is not None


def with_exact_integers(arrays: dict[str, Any], rows: pa.Table) -> dict[str, Any]:
    """Return the NumPy arrays of ``rows``, with Python objects in each column whose integers have lost digits
    as doubles.
    """
    exact = {}
    for name, column in zip(rows.column_names, rows.columns, strict=True):
        limits = (
            limit.as_py() for part in _integers_with_nulls(column) for limit in pc.min_max(part).values()
        )
        if any(abs(limit or 0) >= EXACT_MAX for limit in limits):
            cells = column.to_pylist()
            if pa.types.is_integer(column.type):  # A missing number is NaN in every other batch too.
                cells = [np.nan if cell is None else cell for cell in cells]
            exact[name] = np.fromiter(cells, object, len(cells))
    return arrays | exact


def _integers_with_nulls(column: Column) -> Iterator[Column]:
    kind = column.type
    if pa.types.is_integer(kind) and column.null_count:
        yield column
    elif pa.types.is_struct(kind):
        for part in column.flatten():
            yield from _integers_with_nulls(part)
    elif is_list(kind):
        yield from _integers_with_nulls(pc.list_flatten(column))
    elif pa.types.is_map(kind):
        yield from _integers_with_nulls(column.cast(pa.list_(pa.struct([kind.key_field, kind.item_field]))))


def check_digits(rows: pa.Table, read: pa.Schema, wanted: Mapping[str, pa.DataType]) -> None:
    """Raise InvalidRecord if NumPy has converted an integer column to doubles that are large enough to have
    lost digits.

    Args:
        wanted: The types to which some columns will be cast. Those columns are skipped, because the cast
            checks them.
    """
    for name, column in zip(rows.column_names, rows.columns, strict=True):
        if name not in read.names:
            continue
        for path, numbers in large_floats(column):
            was_integer = pa.types.is_integer(type_at(read.field(name).type, path))
            is_new = pa.types.is_null(type_at(wanted.get(name, pa.null()), path))
            if was_integer and is_new and numbers.null_count:
                raise InvalidRecord(f"column {name!r}: {PRECISION_LOSS_MESSAGE}")


def check_likely_integers(rows: pa.Table, read: pa.Schema, wanted: Mapping[str, pa.DataType]) -> None:
    """Raise InvalidRecord for rounded integers that :func:`check_digits` misses, because the user's function
    has renamed their column or dropped its nulls.

    Such a column has only whole numbers, of which the largest needs 54 to 64 bits. Either it had integers in
    ``read``, or it is new and has a null. ``wanted`` is as in :func:`check_digits`.
    """
    # A record's offset is never null, so NumPy does not round it.
    if not any(_has_long_integers(field.type) for field in read if field.name != "_offset"):
        return

    for name, column in zip(rows.column_names, rows.columns, strict=True):
        read_type = read.field(name).type if name in read.names else pa.null()
        for path, numbers in large_floats(column):
            before = type_at(read_type, path)
            is_suspect = numbers.null_count > 0 if pa.types.is_null(before) else _has_long_integers(before)
            is_cast = not pa.types.is_null(type_at(wanted.get(name, pa.null()), path))
            if is_suspect and not is_cast and _are_whole_within_64_bits(numbers):
                raise InvalidRecord(f"column {name!r}: {PRECISION_LOSS_MESSAGE}")


def _are_whole_within_64_bits(numbers: Column) -> bool:
    if not pa.types.is_float64(numbers.type):
        return False
    are_whole = pc.all(pc.equal(pc.floor(numbers), numbers)).as_py()
    return bool(are_whole and pc.max(pc.abs(numbers)).as_py() <= 2.0**64)


def _has_long_integers(kind: pa.DataType) -> bool:
    parts = (kind.field(number).type for number in range(kind.num_fields))
    return kind in (pa.int64(), pa.uint64()) or any(_has_long_integers(part) for part in parts)


def large_floats(column: Column, path: Path = ()) -> Iterator[tuple[Path, Column]]:
    """Find floats that are too large to represent an integer exactly. Yield (path, values) for each nested
    part of the column that contains one.
    """
    kind = column.type
    if pa.types.is_floating(kind):
        if pc.any(pc.greater_equal(pc.abs(column.cast(pa.float64())), float(EXACT_MAX))).as_py():
            yield path, column
    elif pa.types.is_struct(kind) and _has_floats(kind):
        for part, values in zip(kind, column.flatten(), strict=True):
            yield from large_floats(values, (*path, part.name))
    elif is_list(kind) and _has_floats(kind):
        yield from large_floats(pc.list_flatten(column), (*path, None))


def type_at(kind: pa.DataType, path: Path) -> pa.DataType:
    """Return the nested type at ``path``, or Arrow's null type if there is none."""
    for name in path:
        if name is None and is_list(kind):
            kind = kind.value_type
        elif name is not None and pa.types.is_struct(kind) and kind.get_field_index(name) >= 0:
            kind = kind.field(name).type
        else:
            return pa.null()
    return kind


def _has_floats(kind: pa.DataType) -> bool:
    parts = (kind.field(number).type for number in range(kind.num_fields))
    return pa.types.is_floating(kind) or any(_has_floats(part) for part in parts)


def _map_leaves(
    array: pa.Array, before: pa.DataType, convert: Callable[[pa.Array, pa.DataType], pa.Array]
) -> pa.Array:
    """Convert each part of the array that is neither a struct nor a list. ``convert`` also gets the type that
    this part has in ``before``.
    """
    kind = array.type
    kinds = pa.types
    mask = array.is_null() if array.null_count else None
    if kinds.is_struct(kind) and kind.num_fields:
        known = {field.name: field.type for field in before} if kinds.is_struct(before) else {}
        names = [field.name for field in kind]
        parts = [_map_leaves(array.field(name), known.get(name, pa.null()), convert) for name in names]
        return pa.StructArray.from_arrays(parts, names, mask=mask)

    if kinds.is_list(kind) or kinds.is_large_list(kind):
        # Copy the array, because pyarrow does not accept a mask together with the offsets of a slice.
        whole = pa.concat_arrays([array])
        item = before.value_type if kinds.is_list(before) or kinds.is_large_list(before) else pa.null()
        return type(whole).from_arrays(whole.offsets, _map_leaves(whole.values, item, convert), mask=mask)
    return convert(array, before)


def _restore(array: pa.Array, before: pa.DataType) -> pa.Array:
    kind = array.type
    kinds = pa.types
    if kinds.is_timestamp(kind) and kind.tz is None and kinds.is_timestamp(before):
        return array.cast(pa.timestamp(kind.unit, before.tz))
    if not (kinds.is_float32(kind) or kinds.is_float64(kind)):
        return array

    if pc.any(is_nan := pc.is_nan(array)).as_py():
        marks = pc.bit_wise_and(array.cast(pa.float64()).view(pa.int64()), _MARK)
        nan_or_null = pc.if_else(pc.not_equal(marks, 0), pa.scalar(float("nan"), kind), pa.scalar(None, kind))
        array = pc.if_else(is_nan, nan_or_null, array)

    if kinds.is_integer(before) and array.null_count and (pc.max(pc.abs(array)).as_py() or 0) < EXACT_MAX:
        with suppress(pa.ArrowInvalid):  # The cast fails if the user's function has produced fractions.
            return array.cast(before)
    return array
