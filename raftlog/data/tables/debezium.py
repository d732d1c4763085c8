"""Extracts the changed rows from Debezium's change events."""

from collections.abc import Collection, Sequence
from dataclasses import replace
from typing import Final, TypeAlias

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from raftlog.data.tables.blocks import Block
from raftlog.errors import ConfigError, InvalidRecord
from raftlog.record.columns import SCHEMA as RECORD

Columns: TypeAlias = dict[str, pa.ChunkedArray]

_EVENT: Final = ("op", "before", "after")
_UPSERTS: Final = ("c", "r", "u")
"""Debezium's operation codes for create, read (in a snapshot) and update."""
_CAST_ERRORS: Final = (pa.ArrowInvalid, pa.ArrowNotImplementedError, pa.ArrowTypeError)


def changed_rows(events: Block, key: Sequence[str], has_table: bool) -> Block:
    """Return the row that each event creates, updates or deletes.

    The tombstone that Debezium sends after each delete is redundant, and is ignored. A delete event
    without ``before`` takes its key from the record, if that was read with ``key_schema=``.

    Args:
        key: The table's key columns.
        has_table: True if the table exists with these key columns. Records that are not events are then
            strays, rather than a sign that the wrong topic is read.

    Raises:
        ConfigError: The rows are not Debezium events.
        InvalidRecord: An event cannot be applied to a table.
    """
    columns = event_columns(events.rows)
    record_columns = dict(zip(events.rows.column_names, events.rows.columns, strict=True))
    # A stray is a record that is not an event.
    # ``places`` identifies the record of each row. Only with it can a record become a dead letter.
    may_reject_strays = has_table and events.places is not None
    if not may_reject_strays:
        _check_has_operations(columns)

    operations = columns.get("op", pa.chunked_array([pa.nulls(len(events.rows))])).cast(pa.string())
    if _is_one_of(operations, "t").any():
        raise InvalidRecord(
            "the Debezium operation 't' cannot be applied to tables, which support only create, read, update "
            "and delete events",
            hint="after a truncation ('t'), empty the table and filter these events out",
        )

    deletes = _is_one_of(operations, "d")
    after = fields_of(columns.get("after"))
    if deletes.any():
        _fill_in_deleted_keys(after, columns, record_columns, key, deletes)

    is_change = deletes | _is_one_of(operations, *_UPSERTS)
    if is_change.any() and not after and not may_reject_strays:
        raise InvalidRecord(
            f"cannot tell which rows changed: these Debezium events have no row with {', '.join(key)} in "
            "'before' or 'after'; check that key= names columns of the source table"
        )
    block = replace(events, rows=pa.table(after), deletes=deletes, updates=_is_one_of(operations, "u"))

    # Reject the records that should be events, but are neither a change nor a logical decoding message ("m").
    # The other records that change no row are dropped silently.
    if events.places is None:
        # A rejection would fail the write, so tolerate records without an operation, such as heartbeats.
        must_be_event = operations.is_valid().to_numpy()
    else:
        # A rejected record only becomes a dead letter, so tolerate nothing but tombstones.
        must_be_event = ~record_columns["_tombstone"].to_numpy()
    is_unknown = must_be_event & ~is_change & ~_is_one_of(operations, "m")
    error = InvalidRecord("the record is not a Debezium event: its 'op' must be 'c', 'r', 'u', 'd' or 'm'")
    # ``reject`` removes the unknown rows, so the mask for ``filter`` must lose them too.
    return block.reject(is_unknown, error).filter(is_change[~is_unknown])


def _check_has_operations(columns: Collection[str]) -> None:
    """Raise ConfigError if the rows have fields, but not the column "op" that Debezium's events have."""
    # Rows that have only the record's own columns, such as a block of tombstones, lack "op" even if the topic
    # is the right one.
    has_fields = any(not name.startswith("_") and name not in RECORD.names for name in columns)
    if "op" not in columns and has_fields:
        raise ConfigError(
            "Debezium events must have a column 'op', but these events have only the columns "
            f"{', '.join(columns)}"
        )


def _fill_in_deleted_keys(
    after: Columns, event: Columns, record: Columns, key: Sequence[str], deletes: np.ndarray
) -> None:
    """Put the key of each delete into ``after``, taking it from ``before`` or else from the record's key."""
    before = fields_of(event.get("before"))
    record_key = fields_of(record.get("_key"))
    record_key = fields_of(record_key.get("payload")) or record_key
    for name in key:
        if sources := [fields[name] for fields in (before, record_key) if name in fields]:
            after[name] = _with_deleted_keys(after.get(name), sources, deletes, name)


def _is_one_of(operations: pa.ChunkedArray, *codes: str) -> np.ndarray:
    mask: np.ndarray = pc.is_in(operations, pa.array(codes)).to_numpy()
    return mask


def _with_deleted_keys(
    after: pa.ChunkedArray | None, sources: list[pa.ChunkedArray], deletes: np.ndarray, name: str
) -> pa.ChunkedArray:
    """Return the key column ``name`` of the changed rows.

    Most events have their key in ``after``, but a delete has none there. It gets the first value that is not
    null among ``sources``, which are the same column in the event's ``before`` and in the record's key.
    """
    try:
        typed = [
            column.type
            for column in (after, *sources)
            if column is not None and not pa.types.is_null(column.type)
        ]
        kind = typed[0] if typed else pa.null()
        old = _cast_or_null(sources[0], kind)
        for source in sources[1:]:
            # Cast only the keys that are needed, because the others may be encoded differently.
            if (needed := deletes & old.is_null().to_numpy()).any():
                old = pc.if_else(needed, _cast_or_null(pc.if_else(needed, source, None), kind), old)
        return pc.if_else(deletes, old, pa.scalar(None, kind) if after is None else after.cast(kind))
    except _CAST_ERRORS as error:
        raise InvalidRecord(
            f"cannot tell which rows to delete: the key column {name!r} has different types in the Debezium "
            f"events and their keys: {error}"
        ) from error


def _cast_or_null(keys: pa.ChunkedArray, kind: pa.DataType) -> pa.ChunkedArray:
    """Cast keys. One that does not fit becomes null, so that only its own event is rejected."""
    try:
        return keys.cast(kind)
    except pa.ArrowInvalid:
        if len(keys) == 1:
            return pa.chunked_array([pa.nulls(1, kind)])
    halves = (keys.slice(0, len(keys) // 2), keys.slice(len(keys) // 2))
    return pa.chunked_array([chunk for half in halves for chunk in _cast_or_null(half, kind).chunks], kind)


def fields_of(column: pa.ChunkedArray | None) -> Columns:
    """Return the fields of a struct column by name."""
    if column is None or not pa.types.is_struct(column.type):  # The column is null in the whole batch.
        return {}
    return dict(zip((field.name for field in column.type), column.flatten(), strict=True))


def event_columns(events: pa.Table) -> Columns:
    """Return the fields of the events, without the ``payload`` that the JSON converter puts around an event
    when it embeds the schema. Both forms occur in one batch if the connector's configuration has changed.
    """
    bare = dict(zip(events.column_names, events.columns, strict=True))
    if "payload" not in bare:
        return bare
    wrapped = fields_of(bare["payload"])
    if "op" not in bare:
        return wrapped
    if "op" not in wrapped:
        return bare

    parts = [pa.table({name: form[name] for name in _EVENT if name in form}) for form in (bare, wrapped)]
    try:
        both = pa.concat_tables(parts, promote_options="permissive")
    except _CAST_ERRORS as error:
        raise InvalidRecord(
            "cannot combine the Debezium events in this batch: events with and without 'payload' have "
            f"different types: {error}"
        ) from error
    # ``both`` has all rows in the bare form, followed by all rows in the wrapped form. Take each event from
    # the half in which it has its operation.
    is_wrapped = wrapped["op"].is_valid().to_numpy()
    merged = both.take(np.arange(len(events)) + len(events) * is_wrapped)
    return dict(zip(merged.column_names, merged.columns, strict=True))
