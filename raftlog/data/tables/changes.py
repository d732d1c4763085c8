"""Upserts and deletes by key. If a key occurs several times in the Dataset, its last row wins.

Each task reduces its blocks to the last row per key, and the driver merges those results before it commits.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Final

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.types as kinds

from raftlog.data.tables.fitting import fit
from raftlog.errors import ConfigError, InvalidRecord
from raftlog.record.columns import SCHEMA as RECORD

logger = logging.getLogger("raftlog.data")

TOMBSTONE: Final = "_tombstone"
RECORD_KEY: Final = "_key"
_ERROR: Final = "_error"
_ROW: Final = "raftlog.row"
_TEXTS: Final = (pa.string(), pa.large_string())
_EVENT: Final = ("op", "before", "after")
_UPSERTS: Final = ("c", "r", "u")
"""Debezium's operation codes for create, read (in a snapshot) and update."""


@dataclass(frozen=True, slots=True)
class Changes:
    """The rows to upsert and the keys to delete. Each key occurs exactly once, in either ``rows`` or
    ``deleted``.
    """

    rows: pa.Table
    deleted: pa.Table
    """The keys to delete. This table has only the key columns."""

    @property
    def keys(self) -> pa.Table:
        """All affected keys: first those of the upserted rows, then the deleted ones."""
        return pa.concat_tables([self.rows.select(self.deleted.column_names), self.deleted])


def combined(parts: Sequence[Changes]) -> Changes:
    """Merge consecutive sets of changes, keeping only the last change to each key."""
    keys = pa.concat_tables(each.keys for each in parts)
    counts = [count for each in parts for count in (len(each.rows), len(each.deleted))]
    is_row = np.repeat([True, False] * len(parts), counts)
    is_last = _is_last(keys)
    rows = pa.concat_tables((each.rows for each in parts), promote_options="permissive")
    return Changes(rows.filter(is_last[is_row]), keys.filter(is_last & ~is_row))


def _is_last(keys: pa.Table) -> np.ndarray:
    """Return a mask that is true for the last row of each key."""
    numbered = keys.append_column(_ROW, pa.array(np.arange(len(keys))))
    last = numbered.group_by(keys.column_names).aggregate([(_ROW, "max")])
    found = np.zeros(len(keys), bool)
    found[last.column(f"{_ROW}_max").to_numpy()] = True
    return found


def rows_without_keys(rows: pa.Table, keys: pa.Table) -> pa.Array:
    """Return the sorted indexes of the rows whose key is not in ``keys``."""
    numbered = (
        rows.select(keys.column_names).cast(keys.schema).append_column(_ROW, pa.array(np.arange(len(rows))))
    )
    return numbered.join(keys, keys.column_names, join_type="left anti").column(_ROW).combine_chunks().sort()


@dataclass(frozen=True, slots=True)
class Keyed:
    """Describes how rows are interpreted as upserts and deletes. See :func:`raftlog.write_iceberg`."""

    key: tuple[str, ...]
    delete: str | None
    is_debezium: bool

    @property
    def record_columns(self) -> tuple[str, ...]:
        """The record attributes that must be read in addition to the values."""
        if self.delete == TOMBSTONE and not self.is_debezium:
            return ("key", "tombstone")
        return ("key",) if RECORD_KEY in self.key else ()

    @property
    def exact(self) -> tuple[str, ...]:
        """The columns that must keep their integer types, although other integer columns inferred from JSON
        are stored as doubles.

        These are the key columns. For Debezium events, they are the columns that hold database rows, whose
        types the database has already fixed.
        """
        return ("before", "after", "payload") if self.is_debezium else self.key

    def split(self, rows: pa.Table, added: Sequence[str], target: pa.Schema) -> tuple[pa.Table, np.ndarray]:
        """Return the rows to store, and a mask of the rows that are deletes. Only the key of a delete is
        meaningful.

        Args:
            rows: One block of the Dataset.
            added: The columns that were read only to detect keys and deletes, and are not stored.
            target: The table's current schema.

        Raises:
            ConfigError: A column is missing.
            InvalidRecord: A row has no key, or is not a valid change event.
        """
        if self.is_debezium:
            rows, deletes = _rows_from_debezium(rows, self.key)
        else:
            deletes = self._deletes(rows)
            rows = self._with_keys_of_records(rows, deletes, target)
        for name in self.key if len(rows) else ():
            if name not in rows.column_names:
                raise ConfigError(
                    f"key= names the column {name!r}, but the rows only have the columns "
                    f"{', '.join(rows.column_names)}"
                )
            if kinds.is_nested(rows.column(name).type):
                raise ConfigError(
                    f"key= names the column {name!r}, which has the nested type {rows.column(name).type}: "
                    "a key column cannot be nested, so move the fields that you need to top-level "
                    "columns and name those"
                )
            if rows.column(name).null_count:
                _reject_invalid_records(rows.filter(rows.column(name).is_null()))
                raise InvalidRecord(f"key column {name!r} must not be null, but is null in some rows")
        return self.stored(rows, added), deletes

    def stored(self, rows: pa.Table, added: Sequence[str]) -> pa.Table:
        """Drop the helper columns that the table does not store: the delete flag, and the columns in
        ``added``. Key columns are always kept.
        """
        unwanted = {self.delete, *added} - set(self.key)
        return rows.select([name for name in rows.column_names if name not in unwanted])

    def as_read(self, target: pa.Schema) -> pa.Schema:
        """Return the schema that record values need in order to match the table. For Debezium events, the
        table's columns are nested in the event's envelope. Otherwise the table's schema is returned
        unchanged.
        """
        if not self.is_debezium:
            return target
        row = pa.struct([each.with_nullable(True) for each in target])
        event = {"before": row, "after": row}
        return pa.schema({**event, "payload": pa.struct(event)})

    def changes(self, rows: pa.Table, deletes: np.ndarray, target: pa.Schema) -> Changes:
        """Convert the result of :meth:`split` to :class:`Changes` with the table's types.

        Raises the same errors as :func:`fit`.
        """
        columns = pa.schema([(name, target.field(name).type) for name in self.key])
        keys = fit(rows.select(self.key), columns).cast(columns)
        is_last = _is_last(keys)
        kept = rows.filter(is_last & ~deletes)
        kept = fit(kept, target) if len(kept) else columns.empty_table()
        kept = kept.cast(pa.schema([(name, target.field(name).type) for name in kept.column_names]))
        return Changes(kept, keys.filter(is_last & deletes))

    def _deletes(self, rows: pa.Table) -> np.ndarray:
        if self.delete is None:
            return np.zeros(len(rows), bool)
        if self.delete == TOMBSTONE and TOMBSTONE not in rows.column_names and _are_records(rows):
            rows = rows.append_column(TOMBSTONE, rows.column("value").is_null())
        if self.delete not in rows.column_names or not kinds.is_boolean(rows.column(self.delete).type):
            raise ConfigError(
                f"cannot tell which rows to delete: the rows have no boolean column {self.delete!r} to "
                "mark deletes",
                hint="keep that column in your transformations, name another one with delete=, or pass "
                "delete=None",
            )
        found: np.ndarray = rows.column(self.delete).fill_null(False).to_numpy()
        return found

    def _with_keys_of_records(self, rows: pa.Table, deletes: np.ndarray, target: pa.Schema) -> pa.Table:
        """Fill in null key columns from the record's key, because a tombstone has no value fields."""
        if RECORD_KEY not in rows.column_names or RECORD_KEY in self.key:
            return rows
        keys = rows.column(RECORD_KEY)
        if kinds.is_struct(keys.type):
            parts = dict(zip((each.name for each in keys.type), keys.flatten(), strict=True))
        else:
            parts = {self.key[0]: keys} if len(self.key) == 1 and deletes.any() else {}
            if self.delete == TOMBSTONE and len(self.key) == 1 and not parts:
                _warn_if_keys_differ(rows, self.key[0])
        for name in parts.keys() & set(self.key):
            if name not in rows.column_names:
                if not kinds.is_struct(keys.type) and not deletes.all():
                    continue
                rows = rows.append_column(name, pa.nulls(len(rows)))
            column = rows.column(name)
            kind = target.field(name).type if name in target.names else column.type
            if kinds.is_null(column.type) or (kinds.is_integer(column.type) and kind in _TEXTS):
                column = column.cast(kind)
            if column.null_count:
                column = _fill_from_record_keys(
                    column, parts[name], name, deletes | kinds.is_struct(keys.type)
                )
                rows = rows.set_column(rows.column_names.index(name), name, column)
        return rows


def parse_key_options(key: str | Sequence[str] | None, delete: str | None, changes: str) -> Keyed | None:
    """Validate the ``key=``, ``delete=`` and ``changes=`` arguments of a write. Return None if the write only
    appends.
    """
    if changes not in ("rows", "debezium"):
        raise ConfigError(f"changes must be 'rows' or 'debezium', got {changes!r}")
    if key is None:
        if changes != "rows" or delete not in (TOMBSTONE, None):
            raise ConfigError("changes= and delete= require key=, the columns that identify a row")
        return None
    names = (key,) if isinstance(key, str) else tuple(dict.fromkeys(key))
    if not names or not all(isinstance(name, str) for name in names):
        raise ConfigError(f"key must name at least one column, got {key!r}")
    return Keyed(names, delete, changes == "debezium")


def _are_records(rows: pa.Table) -> bool:
    """Return whether the rows are raw records, which were read without a schema."""
    columns = set(zip(RECORD.names, RECORD.types, strict=True))
    return "value" in rows.column_names and all((each.name, each.type) in columns for each in rows.schema)


def _as_text(keys: pa.ChunkedArray) -> pa.ChunkedArray:
    return keys.cast(pa.string()) if kinds.is_binary(keys.type) else keys


def _cast_like(keys: pa.ChunkedArray, column: pa.ChunkedArray) -> pa.ChunkedArray:
    return (keys if kinds.is_binary(column.type) else _as_text(keys)).cast(column.type)


def _warn_if_keys_differ(rows: pa.Table, name: str) -> None:
    """Warn if the record keys differ from the key column, because tombstones would then delete the wrong
    rows.

    Blocks without tombstones are checked in advance. A later tombstone may be alone in its block, with no
    other row to compare its key with.
    """
    # Skip the warning if the keys cannot be compared. The write then fails when a tombstone arrives.
    with suppress(KeyError, pa.ArrowInvalid, pa.ArrowNotImplementedError):
        column = rows.column(name)
        if pc.any(pc.not_equal(column, _cast_like(rows.column(RECORD_KEY), column))).as_py():
            logger.warning(
                "the record keys differ from column %r, so tombstones would not delete the right rows. "
                "Read keys with key_schema=, write with key=%r, or pass delete=None if there are no "
                "tombstones",
                name,
                RECORD_KEY,
            )


def _fill_from_record_keys(
    column: pa.ChunkedArray, keys: pa.ChunkedArray, name: str, where: np.ndarray
) -> pa.ChunkedArray:
    """Return the key column with its nulls filled in from the record keys, in the rows selected by
    ``where``.
    """
    try:
        if kinds.is_null(column.type):
            column = column.cast(_as_text(keys).type)
        keys = _cast_like(keys, column)
        if pc.any(pc.not_equal(column, keys)).as_py():
            raise pa.ArrowInvalid("the record key and the column differ in other records, which have both")
    except (pa.ArrowInvalid, pa.ArrowNotImplementedError) as error:
        raise InvalidRecord(
            "cannot tell which rows to delete: a tombstone has only a record key, but the record keys do "
            f"not match column {name!r}: {error}",
            hint=f"read keys with key_schema=, or write with key={RECORD_KEY!r}",
        ) from error
    return pc.if_else(where, pc.coalesce(column, keys), column)


def _reject_invalid_records(rows: pa.Table) -> None:
    if _ERROR in rows.column_names and len(reasons := rows.column(_ERROR).drop_null()):
        raise InvalidRecord(
            f"a record does not match its schema, so its change cannot be applied: {reasons[0]}",
            hint="pass on_error='dead-letters' to set such records aside",
        )


def _fields_of(column: pa.ChunkedArray) -> dict[str, pa.ChunkedArray]:
    if not kinds.is_struct(column.type):  # The column is null in the whole batch.
        return {}
    return dict(zip((each.name for each in column.type), column.flatten(), strict=True))


def _merge_wrapped_events(
    bare: dict[str, pa.ChunkedArray], wrapped: dict[str, pa.ChunkedArray]
) -> dict[str, pa.ChunkedArray]:
    """Merge the columns of Debezium events with and without a ``payload`` wrapper.

    Both forms occur in one batch if the connector's configuration has changed.
    """
    if "op" not in wrapped:
        return bare
    parts = [pa.table({name: each[name] for name in _EVENT if name in each}) for each in (bare, wrapped)]
    try:
        both = pa.concat_tables(parts, promote_options="permissive")
    except (pa.ArrowInvalid, pa.ArrowNotImplementedError, pa.ArrowTypeError) as error:
        raise InvalidRecord(
            "cannot combine the Debezium events in this batch: events with and without 'payload' have "
            f"different types: {error}"
        ) from error
    count = len(bare["op"])
    events = both.take(np.arange(count) + count * wrapped["op"].is_valid().to_numpy())
    return dict(zip(events.column_names, events.columns, strict=True))


def _rows_from_debezium(events: pa.Table, key: Sequence[str]) -> tuple[pa.Table, np.ndarray]:
    """Extract the rows and the delete mask from Debezium change events.

    The tombstone that Debezium sends after each delete is redundant, and is ignored.
    """
    _reject_invalid_records(events)
    columns = dict(zip(events.column_names, events.columns, strict=True))
    if "payload" in columns:  # The JSON converter wraps the event in "payload" when it embeds the schema.
        wrapped = _fields_of(columns["payload"])
        columns = _merge_wrapped_events(columns, wrapped) if "op" in columns else wrapped
    if "op" not in columns:
        if any(not name.startswith("_") and name not in RECORD.names for name in columns):
            raise ConfigError(
                "Debezium events must have a column 'op', but these events have only the columns "
                f"{', '.join(columns)}"
            )
        return pa.table({}), np.zeros(0, bool)
    operations = columns["op"].cast(pa.string())
    if unknown := set(operations.unique().to_pylist()) - {*_UPSERTS, "d", "m", None}:
        raise InvalidRecord(
            f"the Debezium operation {min(unknown)!r} cannot be applied to tables, which support only "
            "create, read, update and delete events",
            hint="after a truncation ('t'), empty the table and filter these events out",
        )
    deletes = pc.equal(operations, "d").fill_null(False)
    counts = pc.or_(deletes, pc.is_in(operations, pa.array(_UPSERTS)))
    after, before = (_fields_of(columns.get(name, operations)) for name in ("after", "before"))
    for name in before.keys() & set(key):
        both = [pa.schema({name: each[name].type}) for each in (before, after) if name in each]
        kind = pa.unify_schemas(both, promote_options="permissive").field(name).type
        new = after[name].cast(kind) if name in after else pa.scalar(None, kind)
        after[name] = pc.if_else(deletes, before[name].cast(kind), new)
    if not pc.any(counts).as_py():
        return pa.table({}), np.zeros(0, bool)
    if not after:
        raise InvalidRecord(
            f"cannot tell which rows changed: these Debezium events have no row with {', '.join(key)} in "
            "'before' or 'after'; check that key= names columns of the source table"
        )
    return pa.table(after).filter(counts), deletes.filter(counts).to_numpy()
