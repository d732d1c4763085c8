"""Converts between the records of ``log.process`` and the batches of columns that ``map_batches`` uses.

Records are decoded by the code of ``read_topic``, and rows are encoded by the code of ``write_topic``. Ray
Data converts between Arrow and the other formats, which needs no running Ray. A function therefore sees the
same columns in both places.
"""

from __future__ import annotations

import threading
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import pyarrow.compute as pc
from ray.data.block import BlockAccessor

from raftlog.data.naming import (
    ERROR,
    PLAIN_COLUMNS,
    TOMBSTONE,
    TOMBSTONE_COLUMN,
    VALUE,
    check_record_columns,
    warn_of_displaced,
)
from raftlog.data.restoring import check_digits, restored
from raftlog.data.typed import TypedValues, plain_column, values_of
from raftlog.errors import ConfigError
from raftlog.record.arrow import pa
from raftlog.record.columns import SCHEMA, columns_of, table_of
from raftlog.record.encoding import is_data_frame
from raftlog.schemas.framing import without_ids
from raftlog.schemas.inferring import schema_for
from raftlog.schemas.schema_arguments import schema_of
from raftlog.schemas.shapes import Objects

if TYPE_CHECKING:
    from raftlog.record.types import Record

_FORMATS: Final = ("numpy", "pandas", "pyarrow")
_INFERENCE_LOCK: Final = threading.Lock()
"""With ``threads``, several calls could otherwise extend an inferred schema at the same time."""


class DecodedBatch(NamedTuple):
    """The records of one call, as columns."""

    rows: pa.Table
    """One row for each record that the function gets."""
    own_columns: Collection[str]
    """The columns that describe the records themselves, such as ``key``."""
    left_out: Mapping[int, str | None]
    """Maps the position of each other record to the reason why it does not match the schema, or to None for a
    tombstone that is passed on.
    """


class ColumnBatches:
    """Converts the batches of one ``log.process``. The arguments are those of that method.

    Raises:
        ConfigError: An argument is invalid. Also the errors of ``read_topic`` for the schema.
    """

    def __init__(
        self, topics: Sequence[str], batch_format: str, schema: Any, record_columns: Sequence[str] | None
    ) -> None:
        if batch_format not in _FORMATS:
            raise ConfigError(f"batch_format must be 'numpy', 'pandas' or 'pyarrow', got {batch_format!r}")
        self._format = batch_format
        self._typed = None
        self.has_matched = False
        """Whether any record has matched the schema in this worker."""
        if schema is None:
            return
        given = schema_of(schema, topics[0])
        self._typed = TypedValues(
            given or schema_for(Objects()),
            PLAIN_COLUMNS if record_columns is None else None,
            "column",
            marked=check_record_columns(record_columns or ()),
            seen={} if given else {"value": Objects()},
            marks_nans=batch_format == "numpy",
        )

    def decode(self, records: Sequence[Record], *, has_sink: bool) -> DecodedBatch:
        """Convert records to the rows that ``read_topic`` would return."""
        table, typed = table_of([columns_of(records)]), self._typed
        if typed is None:
            return DecodedBatch(table, SCHEMA.names, {})
        if typed.seen:
            with _INFERENCE_LOCK:
                typed.seen["value"].learn(without_ids(table["value"].chunk(0).drop_null()).to_pylist())
                typed = typed.with_seen(typed.seen)
        for field in () if self.has_matched else typed.naming.displaced:
            warn_of_displaced(field)
        tombstones: list[int] = []
        # Without one of these columns, the function could not recognize a tombstone, and would turn it into
        # a live record. Its nulls would also make NumPy convert the integers of the other rows to floats.
        if has_sink and {TOMBSTONE, "value"}.isdisjoint(typed.marked):
            tombstones = [at for at, record in enumerate(records) if record.value is None]
        rows, misfits = typed.convert_matching(table, tombstones)
        self.has_matched |= len(rows) > 0
        return DecodedBatch(rows, typed.naming.record, dict.fromkeys(tombstones) | misfits)

    def argument_of(self, batch: DecodedBatch) -> Any:
        """Return the rows in the format that the function takes."""
        return BlockAccessor.for_block(batch.rows).to_batch_format(self._format)

    def encode(self, returned: Any, batch: DecodedBatch) -> list[bytes | None] | None:
        """Encode what the function has returned as one value for each row, which is None for a tombstone.

        Return None if the function seems to have reordered the rows.

        Raises:
            ConfigError: The function is wrong. The message describes what it has returned.
            InvalidRecord: JSON cannot represent one of the rows.
        """
        rows = _as_table(returned)
        if len(rows) != len(batch.rows):
            raise ConfigError(
                f"{len(rows)} rows, but must return one row for each of {len(batch.rows)} records, in the "
                "same order: to filter or to split records, use a function without batch_format"
            )
        if _is_reordered(returned, rows, batch.rows):
            return None
        own = [name for name in rows.column_names if name in batch.own_columns and name != TOMBSTONE_COLUMN]
        for name in own:
            _check_unchanged(name, rows, batch.rows)
        if {*rows.column_names} <= {*own, ERROR, VALUE}:
            raise ConfigError("only the record's own columns, which are not written: add a column of results")
        if self._format == "numpy" and self._typed is not None:
            rows = restored(rows.drop_columns(own), batch.rows.schema)
            check_digits(rows, batch.rows.schema, {})
        values = values_of(rows, None, [*own, TOMBSTONE_COLUMN])
        if TOMBSTONE_COLUMN in rows.column_names:
            values = pc.if_else(rows[TOMBSTONE_COLUMN].cast(pa.bool_()).fill_null(False), None, values)
        return list(values.to_pylist())


def _as_table(returned: Any) -> pa.Table:
    """Convert a batch, or the batches that a generator yields, to one table."""
    tables = []
    for part in returned if isinstance(returned, Iterator) else [returned]:
        if not (isinstance(part, Mapping | pa.Table | pa.RecordBatch) or _is_pandas(part)):
            raise ConfigError(
                f"a value of type {type(part).__name__}, but with batch_format it must return columns: a "
                "dict of arrays or lists, a pandas.DataFrame or a pyarrow.Table"
            )
        for name, column in part.items() if isinstance(part, Mapping) else ():
            if isinstance(column, str | bytes | Mapping):
                raise ConfigError(f"a {type(column).__name__} as the column {name!r}, which must be a list")
        table = pa.table(BlockAccessor.for_block(BlockAccessor.batch_to_block(part)).to_arrow())
        tables.append(pa.table({name: plain_column(table, name) for name in table.column_names}))
    return pa.concat_tables(tables, promote_options="permissive") if tables else pa.table({})


def _is_pandas(returned: object) -> bool:
    return is_data_frame(returned) and hasattr(returned, "index")  # a DataFrame of Polars has no index


def _is_reordered(returned: Any, rows: pa.Table, given: pa.Table) -> bool:
    """Return whether a DataFrame's index, or a column that the function has kept, is in another order."""
    if _is_pandas(returned):
        positions = list(range(len(rows)))
        if {*returned.index} == {*positions} and list(returned.index) != positions:
            return True
    for name in {*rows.column_names} & {*given.column_names}:
        # A column that has a new type, or that cannot be sorted, says nothing about the order.
        with suppress(pa.ArrowException):
            before, after = given[name], rows[name].cast(given[name].type)
            if not after.equals(before) and after.sort().equals(before.sort()):
                return True
    return False


def _check_unchanged(name: str, returned: pa.Table, given: pa.Table) -> None:
    """Raise ConfigError if the function has changed one of the record's own columns.

    These columns are not written. A result under such a name, such as a predicted ``topic``, would therefore
    be lost.
    """
    try:
        is_unchanged = returned[name].cast(given[name].type).equals(given[name])
    except pa.ArrowException:
        is_unchanged = False
    if not is_unchanged:
        raise ConfigError(
            f"other values in the column {name!r}, which describes the input record and is not written: "
            "give the result another name"
        )
