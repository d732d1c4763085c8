"""Upserts and deletes by key. If a key occurs several times in the Dataset, its last row wins.

Each task reduces its blocks to the last row per key, and the driver merges those results before it commits.
A block with Debezium's placeholders is passed on whole, because only the driver can resolve them.
"""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Any, Final

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.types as kinds

from raftlog.data.tables.blocks import Block
from raftlog.data.tables.debezium import changed_rows, event_columns, fields_of
from raftlog.data.tables.fitting import fit
from raftlog.data.tables.unchanged_values import ReadRows, has_placeholders, with_unchanged_values
from raftlog.data.typed import RecordPlace
from raftlog.errors import ConfigError, InvalidRecord
from raftlog.record.columns import SCHEMA as RECORD
from raftlog.schemas.siblings import TEXT_SUFFIX

TOMBSTONE: Final = "_tombstone"
RECORD_KEY: Final = "_key"
_ERROR: Final = "_error"
_READ_TOMBSTONES: Final = (
    'pass record_columns=["key", "tombstone"] to the read, which a materialized Dataset needs for its '
    f"tombstones, and keep the columns {RECORD_KEY!r} and {TOMBSTONE!r} in your transformations"
)
_ROW: Final = "raftlog.row"
_TEXTS: Final = (pa.string(), pa.large_string())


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

    def as_block(self) -> Block:
        """Return the upserts followed by the deletes."""
        rows = pa.concat_tables([self.rows, self.deleted], promote_options="permissive")
        return replace(Block.of(rows), deletes=np.arange(len(rows)) >= len(self.rows))


def combined(parts: Sequence[Changes]) -> Changes:
    """Merge consecutive sets of changes, keeping only the last change to each key."""
    keys = pa.concat_tables(part.keys for part in parts)
    counts = [count for part in parts for count in (len(part.rows), len(part.deleted))]
    is_row = np.repeat([True, False] * len(parts), counts)

    is_last = _is_last(keys)
    rows = pa.concat_tables((part.rows for part in parts), promote_options="permissive")
    return Changes(rows.filter(is_last[is_row]), keys.filter(is_last & ~is_row))


def _is_last(keys: pa.Table) -> np.ndarray:
    """Return a mask that is true for the last row of each key."""
    numbered = _comparable(keys).append_column(_ROW, pa.array(np.arange(len(keys))))
    last = numbered.group_by(keys.column_names).aggregate([(_ROW, "max")])
    is_last = np.zeros(len(keys), bool)
    is_last[last.column(f"{_ROW}_max").to_numpy()] = True
    return is_last


def _comparable(keys: pa.Table) -> pa.Table:
    """Return the keys with UUIDs as plain bytes, because pyarrow cannot group or join by extension types."""
    return keys.cast(
        pa.schema((field.name, getattr(field.type, "storage_type", field.type)) for field in keys.schema)
    )


def key_ranges(keys: pa.Table) -> dict[str, tuple[Any, Any]]:
    """Return the smallest and the largest value of each key column that holds integers, strings or bytes."""
    checks = (kinds.is_integer, kinds.is_string, kinds.is_large_string, kinds.is_large_binary)
    return {
        name: (pc.min(column).as_py(), pc.max(column).as_py())
        for name, column in zip(keys.column_names, keys.columns, strict=True)
        if len(column) and any(check(column.type) for check in checks)
    }


def rows_with_keys(rows: pa.Table, keys: pa.Table) -> pa.Table:
    """Return the rows whose key is in ``keys``."""
    has_key = np.ones(len(rows), bool)
    has_key[rows_without_keys(rows, keys).to_numpy()] = False
    return rows.filter(has_key)


def rows_without_keys(rows: pa.Table, keys: pa.Table) -> pa.Array:
    """Return the sorted indexes of the rows whose key is not in ``keys``."""
    own = _comparable(rows.select(keys.column_names).cast(keys.schema))
    keys = _comparable(keys)
    numbered = own.append_column(_ROW, pa.array(np.arange(len(rows))))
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
        if self.delete == TOMBSTONE or self.is_debezium:
            return ("key", "tombstone")
        return ("key",) if RECORD_KEY in self.key else ()

    def split(self, block: Block, added: Sequence[str], target: pa.Schema) -> Block:
        """Return the block's rows as they will be stored, with a mask of the deletes among them.

        Args:
            block: One block of the Dataset.
            added: The columns that were read only to detect keys and deletes, and are not stored.
            target: The table's current schema.

        Raises:
            ConfigError: A column is missing.
            InvalidRecord: A row has no key, or is not a valid change event, and cannot become a dead letter.
        """
        rows = block.rows
        if self.is_debezium:
            # Each row is a change event, from which the changed row is extracted. The last argument says
            # whether the table already exists with the key columns.
            _reject_invalid_records(rows)
            block = changed_rows(block, self.key, set(self.key) <= set(target.names))
        else:
            # Each row is the changed row itself, and a boolean column may mark it as a delete.
            block = self._with_valid_flags(block)
            rows = block.rows
            deletes = self._deletes(rows)
            block = replace(
                block,
                rows=self._with_keys_of_records(rows, deletes, target),
                deletes=deletes,
                updates=~deletes,
            )

        for name in self.key:
            # ``deletes`` has one item per row, so this skips a block that has no rows left.
            if len(block.deletes):
                block = _with_valid_key(block, name, name in target.names)
        return block if self.is_debezium else replace(block, rows=self.stored(block.rows, added))

    def count_unmatched_keys(self, rows: pa.Table) -> int:
        """Return the number of rows whose record key differs from their key column, so that a tombstone would
        not delete them.

        The rows are checked in advance, because a later tombstone may be alone in its block, with no other
        row to compare its key with.
        """
        if self.is_debezium or self.delete != TOMBSTONE or RECORD_KEY in self.key:
            return 0
        if RECORD_KEY not in rows.column_names:
            return 0

        keys = rows.column(RECORD_KEY)
        supplied = fields_of(keys)
        if not kinds.is_struct(keys.type) and len(self.key) == 1:
            supplied = {self.key[0]: keys}
        # If the record's key cannot supply a key column at all, a tombstone fails the write when it arrives.
        names = supplied.keys() & set(self.key) & set(rows.column_names)
        return max((_count_differences(rows.column(name), supplied[name]) for name in names), default=0)

    def count_missing_keys(self, rows: pa.Table) -> int:
        """Return the number of changes whose record has no key. The rows must have the column ``_key``."""
        is_missing = rows.column(RECORD_KEY).is_null()
        # A record that changes no row, such as a heartbeat or a future dead letter, needs no key.
        columns = (
            event_columns(rows)
            if self.is_debezium
            else dict(zip(rows.column_names, rows.columns, strict=True))
        )
        for name in ("op",) if self.is_debezium else self.key:
            if name not in columns:
                return 0
            is_missing = pc.and_(is_missing, columns[name].is_valid())
        return int(pc.sum(is_missing).as_py() or 0)

    def stored(self, rows: pa.Table, added: Sequence[str]) -> pa.Table:
        """Drop the helper columns that the table does not store: the delete flag, and the columns in
        ``added``. Key columns are always kept.
        """
        unwanted = {self.delete, *added} - set(self.key)
        return rows.select([name for name in rows.column_names if name not in unwanted])

    def as_read(self, target: pa.Schema) -> pa.Schema:
        """Return the schema that record values need in order to match the table. For Debezium events, the
        table's columns are nested in the event's envelope. Otherwise the result is the table's schema
        plus the delete flag.
        """
        if not self.is_debezium:
            has_flag = self.delete in (None, TOMBSTONE, *target.names)
            return target if has_flag else target.append(pa.field(self.delete, pa.bool_()))
        row = pa.struct([field.with_nullable(True) for field in target])
        event = {"before": row, "after": row}
        return pa.schema({**event, "payload": pa.struct(event)})

    def changes(self, block: Block, target: pa.Schema) -> Changes | Block:
        """Convert the result of :meth:`split` to the table's types, and reduce it to the last change of each
        key if possible.

        Raises the same errors as :func:`fit`.
        """
        # Debezium's placeholder also occurs in plain rows, if the connector unwraps its events.
        if not has_placeholders(block.rows):
            return self._reduced(block, target)
        optional = pa.schema(field.with_nullable(True) for field in target)
        rows = fit(block.rows, optional)
        return replace(block, rows=rows.cast(pa.schema(optional.field(name) for name in rows.column_names)))

    def combine(
        self, parts: Sequence[Changes | Block], target: pa.Schema, read_rows: ReadRows
    ) -> tuple[Changes, dict[RecordPlace, str]]:
        """Merge the results of :meth:`changes`. Return them, and the reason for each record that is rejected.

        Raises:
            InvalidRecord: See :func:`~raftlog.data.tables.unchanged_values.with_unchanged_values`.
        """
        reduced = [part for part in parts if isinstance(part, Changes)]
        if len(reduced) == len(parts):
            return combined(reduced), {}
        block = Block.concatenate([part.as_block() if isinstance(part, Changes) else part for part in parts])
        block = with_unchanged_values(block, self.key, target, read_rows)
        return self._reduced(block, target), block.rejected

    def _reduced(self, block: Block, target: pa.Schema) -> Changes:
        rows = block.rows
        deletes = block.deletes
        columns = pa.schema([(name, target.field(name).type) for name in self.key])
        keys = fit(rows.select(self.key), columns).cast(columns)
        is_last = _is_last(keys)
        kept = rows.filter(is_last & ~deletes)
        kept = fit(kept, target) if len(kept) else columns.empty_table()
        kept = kept.cast(pa.schema([(name, target.field(name).type) for name in kept.column_names]))
        return Changes(kept, keys.filter(is_last & deletes))

    def _with_valid_flags(self, block: Block) -> Block:
        """Reject the rows whose delete flag is not a boolean, and has therefore gone to a sibling column."""
        if self.delete is None or (name := self.delete + TEXT_SUFFIX) not in block.rows.column_names:
            return block
        error = InvalidRecord(f"the field {self.delete!r}, which marks deletes, must be true, false or null")
        block = block.reject(~block.nulls(name), error)
        return replace(block, rows=block.rows.drop_columns(name))

    def _deletes(self, rows: pa.Table) -> np.ndarray:
        """Return a mask of the rows that delete their key, according to the boolean column that
        ``self.delete`` names.
        """
        if self.delete is None:
            return np.zeros(len(rows), bool)
        # Records that were read without a schema have no tombstone column, but their null value shows the
        # same.
        if self.delete == TOMBSTONE and TOMBSTONE not in rows.column_names and _are_records(rows):
            rows = rows.append_column(TOMBSTONE, rows.column("value").is_null())

        if self.delete not in rows.column_names or not kinds.is_boolean(rows.column(self.delete).type):
            if self.delete == TOMBSTONE:
                advice = _READ_TOMBSTONES
            else:
                advice = "keep that column in your transformations"
            raise ConfigError(
                f"cannot tell which rows to delete: the rows have no boolean column {self.delete!r} to "
                "mark deletes",
                hint=f"{advice}; or name another column with delete=, or pass delete=None if nothing "
                "is deleted",
            )
        deletes: np.ndarray = rows.column(self.delete).fill_null(False).to_numpy()
        return deletes

    def _with_keys_of_records(self, rows: pa.Table, deletes: np.ndarray, target: pa.Schema) -> pa.Table:
        """Fill in the nulls in the table's key columns from the key of each row's record.

        A tombstone has no value fields, so only the record's key says which row it deletes. A record key that
        is a struct supplies its fields, for any row. A plain record key, such as a string, supplies the
        table's only key column, and only for deletes.
        """
        if RECORD_KEY not in rows.column_names or RECORD_KEY in self.key:
            return rows
        keys = rows.column(RECORD_KEY)
        has_struct_keys = kinds.is_struct(keys.type)
        supplied = self._key_columns_in(keys, deletes)
        if supplied is None:
            return rows

        for name in supplied.keys() & set(self.key):
            if name not in rows.column_names:
                # A plain key cannot fill the rows that are not deletes. Leave the column missing, so that the
                # caller reports it.
                if not has_struct_keys and not deletes.all():
                    continue
                rows = rows.append_column(name, pa.nulls(len(rows)))

            column = _with_type_for_filling(rows.column(name), name, target)
            if column.null_count:
                column = _fill_from_record_keys(column, supplied[name], name, where=deletes | has_struct_keys)
                rows = rows.set_column(rows.column_names.index(name), name, column)
        return rows

    def _key_columns_in(
        self, keys: pa.ChunkedArray, deletes: np.ndarray
    ) -> dict[str, pa.ChunkedArray] | None:
        """Return the columns, by name, that the records' keys can supply, or None if they supply none.

        A struct key supplies its fields, and a plain key can supply only a single key column.
        """
        if kinds.is_struct(keys.type):
            return dict(zip((field.name for field in keys.type), keys.flatten(), strict=True))
        if len(self.key) == 1 and deletes.any():
            return {self.key[0]: keys}
        return None


def _with_type_for_filling(column: pa.ChunkedArray, name: str, target: pa.Schema) -> pa.ChunkedArray:
    """Give a key column the table's type if it has none yet, or has integers where the table has strings."""
    kind = target.field(name).type if name in target.names else column.type
    if kinds.is_null(column.type) or (kinds.is_integer(column.type) and kind in _TEXTS):
        return column.cast(kind)
    return column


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
    return "value" in rows.column_names and all((field.name, field.type) in columns for field in rows.schema)


def _as_text(keys: pa.ChunkedArray) -> pa.ChunkedArray:
    return keys.cast(pa.string()) if kinds.is_binary(keys.type) else keys


def _cast_like(keys: pa.ChunkedArray, column: pa.ChunkedArray) -> pa.ChunkedArray:
    return (keys if kinds.is_binary(column.type) else _as_text(keys)).cast(column.type)


def _count_differences(column: pa.ChunkedArray, keys: pa.ChunkedArray) -> int:
    """Count the rows that have both a value and a record key, and in which the two differ."""
    has_both = pc.and_(column.is_valid(), keys.is_valid())
    column = column.filter(has_both)
    if not len(column) or kinds.is_nested(column.type):  # A nested key column is rejected later.
        return 0
    try:
        return int(pc.sum(pc.not_equal(column, _cast_like(keys.filter(has_both), column))).as_py())
    except pa.ArrowInvalid:  # Some keys do not even have the column's type, such as "customer-7" for 7.
        return len(column)
    except pa.ArrowNotImplementedError:  # A tombstone's key cannot be converted either, and fails the write.
        return 0


def _fill_from_record_keys(
    column: pa.ChunkedArray, keys: pa.ChunkedArray, name: str, where: np.ndarray
) -> pa.ChunkedArray:
    """Return the key column with its nulls filled in from the record keys, in the rows selected by
    ``where``.
    """
    try:
        if kinds.is_null(column.type):
            column = column.cast(_as_text(keys).type)
        # Leave out the keys of the other rows that lack the column, because those rows are rejected later.
        keys = _cast_like(pc.if_else(where | column.is_valid().to_numpy(), keys, None), column)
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


def _with_valid_key(block: Block, name: str, is_in_table: bool) -> Block:
    """Check one key column, and reject the rows that have no value in it. A rejected row becomes a dead
    letter if the block knows the records of its rows (``places``), and otherwise raises InvalidRecord.
    """
    rows = block.rows
    # A missing column usually means that key= is wrong. But if the table has the column, only the records of
    # this block lack the field. If they can become dead letters, they are rejected below, like nulls.
    if name not in rows.column_names and not (is_in_table and block.places is not None):
        raise ConfigError(
            f"key= names the column {name!r}, but the rows only have the columns "
            f"{', '.join(rows.column_names)}"
        )
    if name in rows.column_names and kinds.is_nested(rows.column(name).type):
        raise ConfigError(
            f"key= names the column {name!r}, which has the nested type {rows.column(name).type}: a key "
            "column cannot be nested, so move the fields that you need to top-level columns and name those"
        )

    nulls = block.nulls(name)
    if not nulls.any():
        return block
    # If a key is null because its record did not match the schema, report that error instead.
    if _ERROR in rows.column_names:
        _reject_invalid_records(rows.filter(nulls))
    error = InvalidRecord(
        f"key column {name!r} must not be null, but is null in some rows, whose records lack the field or "
        "have a value of another type in it",
        hint=f"if those records are tombstones, {_READ_TOMBSTONES}; do not pass delete=None",
    )
    return block.reject(nulls, error)
