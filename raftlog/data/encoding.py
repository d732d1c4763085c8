"""Encodes the rows of a Dataset into record batches. This is the part of a write that runs in Ray tasks.

The batches have no producer id yet. They also have no partition if their records have neither a key nor an
explicit partition. The sender adds both.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from random import Random
from time import time_ns
from typing import TYPE_CHECKING, Final, Literal, NamedTuple

import msgspec
import pyarrow.compute as pc

from raftlog.api.extension import RECORD_OVERHEAD, too_large
from raftlog.data.naming import RESERVED, TOMBSTONE_COLUMN, VALUE, Naming, column_for
from raftlog.data.restoring import with_former_integers
from raftlog.data.row_search import invalid_rows
from raftlog.data.typed import PLACE_COLUMN, RecordPlace, keys_of, values_of
from raftlog.errors import ConfigError, InvalidRecord, UnknownPartition
from raftlog.record.arrow import Integers, np, pa
from raftlog.record.arrow_headers import headers_of, timestamps_of
from raftlog.record.arrow_rows import ArrowRows, as_column
from raftlog.record.batch import BATCH_HEADER_BYTES, compression_named
from raftlog.record.codec import NO_TIMESTAMP
from raftlog.record.partitioner import DefaultPartitioner, PartitionerName
from raftlog.record.rows import Rows
from raftlog.schemas.value_schema import ValueSchema, spread

if TYPE_CHECKING:
    from raftlog.data.lineage import Origin
    from raftlog.schemas.keys import Keys

ANY_PARTITION: Final = -1
REJECTED: Final = -2
"""The partition of an entry that has no records, but the places of rejected rows (see :func:`rejections_in`).
"""
BATCH_BYTES: Final = 1024 * 1024
"""The uncompressed size of a batch. It is larger than in a normal producer, because latency does not matter
here.
"""
SCHEMA: Final = pa.schema(
    [
        pa.field("partition", pa.int32(), nullable=False),
        pa.field("records", pa.int32(), nullable=False),
        pa.field("batch", pa.large_binary(), nullable=False),
    ]
)


class Batch(NamedTuple):
    """An encoded record batch."""

    partition: int
    """The partition to write the batch to, or ANY_PARTITION to let the process that sends the batch
    choose.
    """
    records: int
    encoded: bytes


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


def encode_table(table: pa.Table, layout: Layout) -> pa.Table:
    """Encode all rows of a table. Each row of the result is a batch, with the columns of :data:`SCHEMA`."""
    rows = list(encode(table, layout))
    columns = zip(*rows, strict=True) if rows else ([], [], [])
    return pa.Table.from_arrays(
        [pa.array(column, field.type) for column, field in zip(columns, SCHEMA, strict=True)], schema=SCHEMA
    )


def encode(table: pa.Table, layout: Layout) -> Iterator[Batch]:
    """Encode all rows of a table into batches, preserving their order within each partition.

    If the rows say which records they come from, the invalid ones are reported in an entry with the partition
    :data:`REJECTED`, instead of by an error.

    Raises:
        ConfigError: The table lacks a column.
        InvalidRecord: A column has values of the wrong type.
        RecordTooLarge, UnknownPartition: A row cannot be written.
    """
    places = None
    if PLACE_COLUMN in table.column_names:
        places = table.column(PLACE_COLUMN)
        table = table.drop_columns(PLACE_COLUMN)

    try:
        rows = _rows(table, layout)
    except InvalidRecord:
        if places is None:
            raise
        # This raises if the types of the columns are at fault, and not single records.
        _rows(table.slice(0, 0), layout)
        reasons = invalid_rows(table, partial(_rows, layout=layout))
        rejections = [(RecordPlace(**places[row].as_py()), reason) for row, reason in reasons.items()]
        yield Batch(REJECTED, 0, msgspec.json.encode(rejections))
        table = table.take(np.delete(np.arange(len(table)), [*reasons]))
        if not len(table):
            return
        rows = _rows(table, layout)

    longest = rows.longest
    if longest + RECORD_OVERHEAD + BATCH_HEADER_BYTES > layout.bytes_max:
        raise too_large(longest, layout.bytes_max, layout.topic)

    compression = compression_named(layout.compression)
    for partition, partition_rows in _by_partition(table, layout, rows):
        start = 0
        while start < len(partition_rows):
            batch, end = partition_rows.pack(start, min(BATCH_BYTES, layout.bytes_max), compression)
            yield Batch(partition, end - start, b"".join(batch.seal()))
            start = end


def rejections_in(encoded: bytes) -> dict[RecordPlace, str]:
    """Return the reason for each record that an entry with the partition :data:`REJECTED` lists."""
    return dict(msgspec.json.decode(encoded, type=list[tuple[RecordPlace, str]]))


def _rows(table: pa.Table, layout: Layout) -> ArrowRows:
    """Extract the values, keys, timestamps and headers of the records from the table's columns."""
    values = _values(table, layout)
    keys = None if layout.key is None else _keys(table, layout, layout.key)
    now_ms = time_ns() // 1_000_000
    timestamps: int | Integers = now_ms
    if layout.timestamp is not None:
        null_ms = NO_TIMESTAMP if layout.null_is_no_time else now_ms
        timestamps = timestamps_of(_column(table, layout.timestamp, "timestamp"), layout.timestamp, null_ms)
    headers = None
    if layout.headers is not None:
        headers = headers_of(_column(table, layout.headers, "headers"), layout.headers)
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
        if origin.naming is not None and layout.schema is None:
            # This call drops those columns. A field may then get one of their names back, and
            # must not be left out, so the list is reset.
            table = _with_field_names(table, origin.naming, non_field_columns)
            non_field_columns = [TOMBSTONE_COLUMN]
    return table, non_field_columns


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
    if keys is None:
        return _bytes(table, name, "key")
    _column(table, name, "key")
    if layout.origin is not None:
        column = layout.origin.restore(table.select([name]), {} if keys == "json" else None).column(0)
        table = table.set_column(table.column_names.index(name), name, column)
    return keys_of(_with_integers(table, layout.origin), name, keys)


def _column(table: pa.Table, name: str, what: str) -> pa.ChunkedArray:
    if name not in table.column_names:
        raise ConfigError(
            f"cannot write the Dataset: {what}={name!r} is not a column; the columns are "
            f"{', '.join(table.column_names)}"
        )
    return table.column(name)


def _bytes(table: pa.Table, name: str, what: str) -> pa.LargeBinaryArray:
    column = _column(table, name, what)
    try:
        return as_column(column, what)
    except InvalidRecord as error:
        raise InvalidRecord(f"cannot write column {name!r}: {error.message}") from error


def _by_partition(table: pa.Table, layout: Layout, rows: ArrowRows) -> Iterator[tuple[int, Rows]]:
    if layout.partition is not None:
        chosen = _explicit_partitions(table, layout, layout.partition)
        for index in np.unique(chosen).tolist():
            yield index, rows.take(np.flatnonzero(chosen == index))
        return

    by_key = rows.by_partition(DefaultPartitioner(Random(), layout.partitioner), layout.partitions)
    if by_key is None:
        yield ANY_PARTITION, rows
    else:
        yield from by_key


def _explicit_partitions(table: pa.Table, layout: Layout, name: str) -> Integers:
    """Return each row's partition number from the column ``name``, after validating it."""
    column = _column(table, name, "partition")
    if not pa.types.is_integer(column.type):
        raise InvalidRecord(f"the partition column {name!r} must hold integers, but has type {column.type}")
    chosen: Integers = column.fill_null(-1).to_numpy()
    wrong = (chosen < 0) | (chosen >= layout.partitions)
    if wrong.any():
        row = int(wrong.argmax())
        raise UnknownPartition(
            f"row {row} has partition {column[row]}, but topic {layout.topic!r} has partitions 0 to "
            f"{layout.partitions - 1}"
        )
    return chosen
