"""Lets ``send_batch`` take a DataFrame of pandas or Polars, or an Arrow table."""

from collections import Counter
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
    _check_index(frame, {"keys": keys, "timestamp_ms": times})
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
        table = pa.table(frame)
    elif hasattr(frame, "index"):
        table = _table_of_pandas(frame)
    else:  # A DataFrame of Polars has no index.
        table = pa.table({column.name: _column_of(column) for column in frame.get_columns()})

    if repeated := [name for name, count in Counter(table.column_names).items() if count > 1]:
        raise InvalidRecord(f"the table has several columns named {repeated[0]!r}", hint="rename them")
    return table


def _table_of_pandas(frame: Any) -> pa.Table:
    # A named index has been made from columns, as by groupby().
    named = [name for name in frame.index.names if name is not None and name not in frame.columns]
    if named:
        frame = frame.reset_index(named)
    frame = frame.copy(deep=False)
    for position, dtype in enumerate(frame.dtypes):
        if _is_range_of_values(dtype):
            frame.isetitem(position, _as_text(frame.iloc[:, position]))
    return pa.Table.from_pandas(frame, preserve_index=False)


def _as_text(column: Any) -> Any:
    # With a missing value, ``astype`` would print the category (0, 2] as (0.0, 2.0].
    is_categorical = hasattr(column.dtype, "categories")
    return column.map(str, na_action="ignore") if is_categorical else column.astype("string")


def _is_range_of_values(dtype: Any) -> bool:
    """Return whether a dtype holds the periods or intervals of pandas, which are written as pandas prints
    them. Arrow would turn the month 2024-01 into the number 648.
    """
    if (categories := getattr(dtype, "categories", None)) is not None:
        dtype = categories.dtype
    return type(dtype).__name__ in ("PeriodDtype", "IntervalDtype")


def _column_of(given: Any) -> pa.Array | pa.ChunkedArray:
    if isinstance(given, pa.Array | pa.ChunkedArray):
        return given
    dtype = getattr(given, "dtype", None)
    if _is_range_of_values(dtype):
        given = _as_text(given)
    elif hasattr(given, "to_arrow"):
        # For a column of Python objects, such as UUIDs, Polars would export their addresses in memory.
        return pa.array(given.to_list()) if str(dtype) == "Object" else given.to_arrow()
    return pa.array(given, from_pandas=True)


def _check_index(frame: Any, arguments: dict[str, Any]) -> None:
    """Raise InvalidRecord if a pandas index would be lost, or contradicts the order of an argument."""
    index = getattr(frame, "index", None)
    if index is None or index.empty:
        return

    is_used = any(isinstance(given, type(index)) for given in arguments.values())
    for level, name in enumerate(index.names):
        dtype = index.get_level_values(level).dtype
        # An index of integers without a name only numbers the rows.
        if name is None and dtype.kind not in "iu" and not is_used:
            raise InvalidRecord(
                f"the DataFrame's index holds {dtype}, but has no name under which to write it",
                hint="name it with frame.rename_axis(...), or leave it out with frame.reset_index(drop=True)",
            )

    for argument, given in arguments.items():
        labels = getattr(given, "index", None)  # The ``index`` of a list is a method.
        if not hasattr(labels, "equals") or len(given) != len(index):
            continue
        # pandas would pair such a Series with the rows by their labels, and Arrow by their positions.
        if not index.equals(labels) and index.isin(labels).all():
            raise InvalidRecord(
                f"{argument} has the index of the DataFrame in another order",
                hint="take the column from the same DataFrame, or pass its to_numpy() to pair by position",
            )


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

    column = _column_of(given)
    if len(column) != len(table):
        raise InvalidRecord(f"{argument} has {len(column)} items, but the table has {len(table)} rows")
    return table.append_column(name, column), name
