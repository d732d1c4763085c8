"""Turns the columns of a table into the values, keys, times and headers of records.

Both ``write_topic`` and ``send_batch`` use this module, so the same rows give the same records.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from time import time_ns
from typing import TYPE_CHECKING, Literal

import pyarrow.compute as pc

from raftlog.data.naming import RESERVED, TOMBSTONE_COLUMN, VALUE, Naming, column_for
from raftlog.data.restoring import with_former_integers
from raftlog.data.typed import keys_of, values_of
from raftlog.errors import ConfigError, InvalidRecord
from raftlog.record.arrow import Integers, np, pa
from raftlog.record.arrow_headers import headers_of, timestamps_of
from raftlog.record.arrow_rows import ArrowRows, as_column
from raftlog.record.codec import NO_TIMESTAMP
from raftlog.record.partitioner import PartitionerName
from raftlog.schemas.value_schema import ValueSchema, spread

if TYPE_CHECKING:
    from raftlog.data.lineage import Origin
    from raftlog.schemas.keys import Keys


@dataclass(frozen=True, slots=True)
class Layout:
    """Describes how a Dataset's columns become records, and which topic the records are written to."""

    topic: str
    partitions: int
    bytes_max: int
    """Maximum size of a compressed batch."""
    value: str | None
    """The name of the column that holds the values, or None if ``schema`` builds the values from several
    columns.
    """
    key: str | None
    partition: str | None
    compression: str = "lz4"
    headers: str | None = None
    timestamp: str | None = None
    null_is_no_time: bool = False
    """If true, a null in the timestamp column gives a record without a timestamp, instead of the current
    time.
    """
    schema: ValueSchema | None = None
    """The schema of the values. If this and ``value`` are both None, each value is a JSON object of all other
    columns.
    """
    keys: Keys | Literal["json"] | None = None
    """The schema of the keys, "json" for JSON objects, or None if the key column holds bytes or strings."""
    origin: Origin | None = None
    """Describes how the rows were read, so that their original column names and types can be restored."""
    partitioner: PartitionerName = "murmur2_random"


def rows_of(table: pa.Table, layout: Layout) -> ArrowRows:
    """Extract the values, keys, timestamps and headers of the records from the table's columns."""
    values = _values(table, layout)
    keys = None if layout.key is None else _keys(table, layout, layout.key)
    now_ms = time_ns() // 1_000_000
    timestamps: int | Integers = now_ms
    if layout.timestamp is not None:
        null_ms = NO_TIMESTAMP if layout.null_is_no_time else now_ms
        timestamps = timestamps_of(column_of(table, layout.timestamp, "timestamp"), layout.timestamp, null_ms)
    headers = None
    if layout.headers is not None:
        headers = headers_of(column_of(table, layout.headers, "headers"), layout.headers)
    return ArrowRows(values, keys, timestamps, headers)


def _values(table: pa.Table, layout: Layout) -> pa.LargeBinaryArray:
    """Return the record value of each row, which is null for a tombstone.

    The value is the column ``layout.value`` if the user has named one, and is otherwise encoded from the
    row's fields. A row is a tombstone if it is marked in the column ``_tombstone``. A row whose fields are
    all null may be inferred to be one too, but not if that column comes from a read, which marks every real
    tombstone.
    """
    origin = layout.origin
    # If the rows were read with a schema, this maps each column that describes the input record, such as
    # ``_offset``, to that attribute's name.
    record_columns = {} if origin is None or origin.naming is None else origin.naming.record
    is_mark_from_read = TOMBSTONE_COLUMN in record_columns
    # This is a mask of the rows, or None if no column marks tombstones.
    is_tombstone = _tombstone_marks(table, layout, is_mark_from_read)

    if layout.value is not None:
        values = _bytes(table, layout.value, "value")
        return (
            values if is_tombstone is None else pc.if_else(is_tombstone, pa.scalar(None, values.type), values)
        )

    table, non_field_columns = _prepare_fields(table, layout, origin, record_columns)
    if layout.schema is None:
        table = _with_uuids_as_text(table)

    if is_tombstone is None:
        return values_of(table, layout.schema, non_field_columns)
    if is_tombstone.all():  # These rows need none of the schema's columns.
        return pa.nulls(len(is_tombstone), pa.large_binary())
    if not is_tombstone.any():
        return values_of(table, layout.schema, non_field_columns, infers_tombstones=not is_mark_from_read)
    # Encode only the live rows, and then put nulls in the places of the tombstones.
    values = values_of(
        table.filter(~is_tombstone), layout.schema, non_field_columns, infers_tombstones=not is_mark_from_read
    )
    return spread(values, ~is_tombstone)


def _prepare_fields(
    table: pa.Table, layout: Layout, origin: Origin | None, record_columns: Mapping[str, str]
) -> tuple[pa.Table, list[str | None]]:
    """Return the table from which the values are built, and its columns that are not part of them."""
    non_field_columns = [layout.key, layout.partition, layout.headers, layout.timestamp, TOMBSTONE_COLUMN]
    # A column whose name differs from its attribute's is one with an underscore, such as ``_offset``.
    non_field_columns += [column for column, name in record_columns.items() if column != name]
    if origin is not None:
        # Undo what a conversion to NumPy has done to nulls, integers and time zones. The second argument has
        # the types to which columns will be cast. Without a schema there are none, and None means that the
        # schema determines them all.
        table = origin.restore(table, {} if layout.schema is None else None)
        table = _with_integers(table, origin)
        if origin.naming is not None and (layout.schema is None or "value" in layout.schema.kind.names):
            table = origin.naming.with_window_value(table)
        if origin.naming is not None and layout.schema is None:
            # This call drops those columns. A field may then get one of their names back, and
            # must not be left out, so the list is reset.
            table = _with_field_names(table, origin.naming, non_field_columns)
            non_field_columns = [TOMBSTONE_COLUMN]
    return table, non_field_columns


def _with_uuids_as_text(table: pa.Table) -> pa.Table:
    for index, field in enumerate(table.schema):
        if field.type == pa.uuid():
            table = table.set_column(index, field.name, _as_text(table.column(index)).cast(pa.large_string()))
    return table


def _with_integers(table: pa.Table, origin: Origin | None) -> pa.Table:
    """Return the rows with the integers that NumPy may have turned into doubles."""
    if origin is None or origin.schema is None or not (origin.through_numpy or origin.is_materialized):
        return table
    return with_former_integers(table, origin.schema)


def _with_field_names(table: pa.Table, naming: Naming, others: Sequence[str | None]) -> pa.Table:
    """Drop the columns that are not part of the value, and give renamed fields their names back."""
    table = table.drop_columns([name for name in table.column_names if name in others and name != VALUE])
    pairs = zip(table.column_names, naming.field_names(table.column_names), strict=True)
    # A field with a reserved name, such as ``_error``, keeps its prefix, or it would be left out.
    return table.rename_columns([column if name in RESERVED else name for column, name in pairs])


def _tombstone_marks(table: pa.Table, layout: Layout, was_read: bool) -> np.ndarray | None:
    """Return a mask of the rows that the column ``_tombstone`` marks, or None if there is no such column.

    Args:
        was_read: True if the column comes from the ``record_columns`` of a read.

    Raises:
        InvalidRecord: The column is not boolean.
    """
    if TOMBSTONE_COLUMN not in table.column_names:
        return None
    # The column describes the input records here, and the program has computed the values itself.
    if was_read and layout.value is not None:
        return None

    if not was_read and _schema_has_tombstone_field(table, layout):
        return None

    column = table.column(TOMBSTONE_COLUMN)
    if not (pa.types.is_boolean(column.type) or pa.types.is_null(column.type)):
        raise InvalidRecord(
            f"the column {TOMBSTONE_COLUMN!r} marks tombstones and must be boolean, but has type "
            f"{column.type}: cast or rename it"
        )
    marks: np.ndarray = column.cast(pa.bool_()).fill_null(False).to_numpy()
    return marks


def _schema_has_tombstone_field(table: pa.Table, layout: Layout) -> bool:
    """Return whether the user's schema declares the column ``_tombstone`` as a field of the value."""
    fields = [] if layout.schema is None else [field.name for field in layout.schema.kind]
    return any(column_for(name, fields, table.column_names) == TOMBSTONE_COLUMN for name in fields)


def _keys(table: pa.Table, layout: Layout, name: str) -> pa.LargeBinaryArray:
    keys = layout.keys
    column = column_of(table, name, "key")
    if keys is None:
        if pa.types.is_floating(column.type) and len(column):
            raise InvalidRecord(
                f"keys must be strings, bytes, integers or UUIDs, but their column holds {column.type}",
                hint='pandas turns integers with missing values into floats, which astype("Int64") undoes',
            )
        return _bytes(pa.table({name: _as_text(column)}), name, "key")
    if layout.origin is not None:
        column = layout.origin.restore(table.select([name]), {} if keys == "json" else None).column(0)
        table = table.set_column(table.column_names.index(name), name, column)
    return keys_of(_with_integers(table, layout.origin), name, keys)


def _as_text(keys: pa.ChunkedArray) -> pa.ChunkedArray | pa.Array:
    """Convert integers and UUIDs to the text that ``send`` makes of them, and leave other keys as they
    are.
    """
    if pa.types.is_dictionary(keys.type):
        keys = keys.cast(keys.type.value_type)
    if pa.types.is_integer(keys.type):
        return keys.cast(pa.large_string())
    if keys.type != pa.uuid():
        return keys
    if not len(keys):
        return pa.array([], pa.large_binary())

    storage = keys.combine_chunks().storage
    raw = storage.fill_null(bytes(16))
    digits = raw.buffers()[1][16 * raw.offset : 16 * (raw.offset + len(raw))].hex().lower()
    characters = np.insert(np.frombuffer(digits, np.uint8).reshape(-1, 32), [8, 12, 16, 20], ord("-"), axis=1)
    texts = pa.Array.from_buffers(pa.binary(36), len(raw), [None, pa.py_buffer(characters.tobytes())])
    return pc.if_else(storage.is_valid(), texts.cast(pa.large_binary()), None)


def column_of(table: pa.Table, name: str, what: str) -> pa.ChunkedArray:
    """Return the column that the argument ``what`` names, or raise ConfigError."""
    if name not in table.column_names:
        raise ConfigError(
            f"cannot write the Dataset: {what}={name!r} is not a column; the columns are "
            f"{', '.join(table.column_names)}"
        )
    return table.column(name)


def _bytes(table: pa.Table, name: str, what: str) -> pa.LargeBinaryArray:
    column = column_of(table, name, what)
    try:
        return as_column(column, what)
    except InvalidRecord as error:
        raise InvalidRecord(f"cannot write column {name!r}: {error.message}") from error
