"""Encodes the rows of a Dataset into record batches. This is the part of a write that runs in Ray tasks.

The batches have no producer id yet. They also have no partition if their records have neither a key nor an
explicit partition. The sender adds both.
"""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial
from random import Random
from typing import TYPE_CHECKING, Final, NamedTuple

import msgspec

from raftlog.api.extension import RECORD_OVERHEAD, too_large
from raftlog.data.row_search import invalid_rows
from raftlog.data.table_rows import Layout, column_of, rows_of
from raftlog.data.typed import PLACE_COLUMN, RecordPlace
from raftlog.errors import InvalidRecord, UnknownPartition
from raftlog.record.arrow import Integers, np, pa
from raftlog.record.arrow_rows import ArrowRows
from raftlog.record.batch import BATCH_HEADER_BYTES, compression_named
from raftlog.record.partitioner import DefaultPartitioner
from raftlog.record.rows import Rows

if TYPE_CHECKING:
    pass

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
        rows = rows_of(table, layout)
    except InvalidRecord:
        if places is None:
            raise
        # This raises if the types of the columns are at fault, and not single records.
        rows_of(table.slice(0, 0), layout)
        reasons = invalid_rows(table, partial(rows_of, layout=layout))
        rejections = [(RecordPlace(**places[row].as_py()), reason) for row, reason in reasons.items()]
        yield Batch(REJECTED, 0, msgspec.json.encode(rejections))
        table = table.take(np.delete(np.arange(len(table)), [*reasons]))
        if not len(table):
            return
        rows = rows_of(table, layout)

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
    column = column_of(table, name, "partition")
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
