"""Decides which of the rows that have an ``_error`` are written as their original bytes."""

import pyarrow.compute as pc

from raftlog.data.naming import ERROR, VALUE, column_for
from raftlog.errors import InvalidRecord
from raftlog.record.arrow import np, pa
from raftlog.record.columns import SCHEMA
from raftlog.schemas.partial_rows import Loss
from raftlog.schemas.value_schema import ValueSchema, take_rows


def raw_values(table: pa.Table, schema: ValueSchema, columns: pa.StructArray) -> pa.LargeBinaryArray | None:
    """Return the original bytes of the rows that are written unchanged, with null for all other rows.

    Return None if there are no such rows.

    Args:
        table: The rows.
        schema: The schema of the write.
        columns: The schema's fields for each row.

    Raises:
        InvalidRecord: The bytes are missing, or writing them would undo a change to their row.
    """
    if ERROR not in table.column_names or table.column(ERROR).null_count == table.num_rows:
        return None

    names = {*schema.kind.names}
    written = [name for name in names if column_for(name, names, table.column_names) in table.column_names]
    errors = table.column(ERROR)
    is_raw = errors.is_valid().to_numpy(zero_copy_only=False).copy()
    losses: dict[int, Loss] = {}
    rows = np.flatnonzero(is_raw)
    for row, cell in zip(rows.tolist(), errors.drop_null().to_pylist(), strict=True):
        loss = Loss.from_cell(str(cell))
        if loss is None:
            continue
        if loss.spoils(written, is_copy=True):
            losses[row] = loss
        else:  # The incomplete fields are not written, so the row is encoded like any other.
            is_raw[row] = False
    if not is_raw.any():
        return None

    if VALUE not in table.column_names:
        raise InvalidRecord(
            f"cannot write records that were invalid when they were read: some rows have an {ERROR!r}, "
            f"but there is no {VALUE!r} column with their original bytes to write: drop these rows, or "
            "keep both columns"
        )
    raw = table.column(VALUE).cast(pa.large_binary()).combine_chunks()
    if losses:
        _check_unchanged(losses, raw, schema, columns)
    return pc.if_else(pa.array(is_raw), raw, pa.scalar(None, pa.large_binary()))


def _check_unchanged(
    losses: dict[int, Loss], raw: pa.LargeBinaryArray, schema: ValueSchema, columns: pa.StructArray
) -> None:
    """Raise InvalidRecord unless these rows equal what their original bytes decode to.

    The columns cannot be encoded, because they lack a part. The bytes would silently undo a change, such as
    the removal of personal data.
    """
    rows = np.array([*losses])
    values = take_rows(raw, rows).cast(pa.binary()).fill_null(b"")
    # A schema that reads headers expects a list of them for each value.
    no_headers = pa.array([[]] * len(rows), SCHEMA.field("headers").type)
    originals, _ = schema.decode(values, no_headers if schema.reads_headers else None)

    for number, (row, loss) in enumerate(losses.items()):
        if not _is_same(originals.slice(number, 1), columns.slice(row, 1)):
            raise InvalidRecord(
                f"row {row} lacks a part of its record, so it can only be written unchanged, and in the "
                f"format in which it was read: {loss}",
                hint=f"read with on_error='dead-letters', or drop the rows that have an {ERROR!r}. To write "
                f"such rows without that part, drop the columns {ERROR!r} and {VALUE!r}",
            )


def _is_same(one: pa.Array, other: pa.Array) -> bool:
    """Compare two arrays, in which NaN equals NaN."""
    if one.equals(other):
        return True
    try:
        return repr(one.to_pylist()) == repr(other.to_pylist())
    except ValueError, OverflowError:  # Python's classes cannot hold every time.
        return False
