"""Lets ``send_batch`` take a DataFrame of pandas or Polars, or an Arrow table."""

from __future__ import annotations

from typing import Any, Final

from raftlog.data.table_rows import Layout, rows_of
from raftlog.errors import InvalidRecord
from raftlog.record.arrow import pa
from raftlog.record.arrow_rows import ArrowRows

_KEY: Final = "_raftlog_key"
_TIME: Final = "_raftlog_time"


def rows_of_frame(frame: Any, keys: Any, times: Any) -> ArrowRows:
    """Return a record for each row, whose value is a JSON object.

    Args:
        frame: The table.
        keys: None, the name of a column that is then left out of the values, or a sequence of keys.
        times: The same for the timestamps, or a single one in milliseconds.
    """
    try:
        table = _table_of(frame)
        if type(times) is int:
            times = pa.repeat(times, len(table))
        table, key = _with_column(table, keys, _KEY, "keys")
        table, time = _with_column(table, times, _TIME, "timestamp_ms")
    except (pa.ArrowException, ValueError, OverflowError) as error:
        raise InvalidRecord(
            f"cannot convert the table to Arrow: {error}", hint="give each column one type and its own name"
        ) from error
    return rows_of(table, Layout("", 0, 0, value=None, key=key, partition=None, timestamp=time))


def _table_of(frame: Any) -> pa.Table:
    if isinstance(frame, pa.Table | pa.RecordBatch):
        return pa.table(frame)
    if not hasattr(frame, "index"):  # A DataFrame of Polars has no index.
        return frame.to_arrow()
    # A named index has been made from columns, as by groupby(). Any other index only numbers the rows.
    named = [name for name in frame.index.names if name is not None and name not in frame.columns]
    return pa.Table.from_pandas(frame.reset_index(named) if named else frame, preserve_index=False)


def _with_column(table: pa.Table, given: Any, name: str, argument: str) -> tuple[pa.Table, str | None]:
    """Return the table and the name of its column for an argument, which may bring that column with it."""
    if given is None:
        return table, None
    if isinstance(given, str):
        if given not in table.column_names:
            raise InvalidRecord(
                f"{argument}={given!r} is not a column; the columns are {', '.join(table.column_names)}"
            )
        return table, given

    column = given.to_arrow() if hasattr(given, "to_arrow") else given
    if not isinstance(column, pa.Array | pa.ChunkedArray):
        column = pa.array(column, from_pandas=True)
    if len(column) != len(table):
        raise InvalidRecord(f"{argument} has {len(column)} items, but the table has {len(table)} rows")
    return table.append_column(name, column), name
