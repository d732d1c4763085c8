"""Restores the large values that Debezium's update events leave out.

PostgreSQL stores large values out of line (TOAST), and does not log them when an update leaves them
unchanged. For most types, Debezium then sends a placeholder, which must never reach the table. The real value
is the one in the previous version of the row, which is either earlier in the batch or in the table.
``nulled_values.py`` deals with the other types.
"""

import hashlib
from base64 import b64decode, b64encode
from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace
from decimal import Decimal
from typing import Any, Final, TypeAlias
from uuid import UUID

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from raftlog.data.tables.blocks import Block
from raftlog.data.tables.fitting import with_columns
from raftlog.errors import InvalidRecord
from raftlog.schemas.fields import is_list
from raftlog.schemas.siblings import base_of

ReadRows: TypeAlias = Callable[[pa.Table, Sequence[str]], pa.Table]
"""A function that returns the given columns of the table's rows that have one of the given keys."""

PLACEHOLDER: Final = "__debezium_unavailable_value"
"""The default of the connector's setting ``unavailable.value.placeholder``."""
_BYTES: Final = PLACEHOLDER.encode()
_UUID: Final = UUID(bytes=hashlib.md5(_BYTES, usedforsecurity=False).digest(), version=3)
_TEXTS: Final = (
    PLACEHOLDER,
    b64encode(_BYTES).decode(),  # bytea
    _BYTES.hex(),  # bytea with binary.handling.mode=hex
    f'{{"{PLACEHOLDER}":"{PLACEHOLDER}"}}',  # hstore
    str(_UUID),  # the only item of a uuid[]
    # An array that is stored in a string column is JSON text.
    f'["{PLACEHOLDER}"]',
    f'["{_UUID}"]',
    f"[{','.join(map(str, _BYTES))}]",
)


def has_placeholders(rows: pa.Table) -> bool:
    """Return whether any value of the rows is a placeholder."""
    return any(_placeholders(column).any() for column in rows.columns)


def with_unchanged_values(block: Block, key: Sequence[str], table: pa.Schema, read_rows: ReadRows) -> Block:
    """Replace each placeholder with the value in the previous version of its row.

    An event without such a value is rejected, unless a later event for its key makes it irrelevant.

    Args:
        block: All changes of a write in order, with the types of ``table``.

    Raises:
        InvalidRecord: An event is rejected, and cannot become a dead letter.
    """
    # Debezium sends a placeholder instead of a large value that an update has not changed. Mark those cells.
    placeholders = {
        name: _placeholders(block.rows.column(name)) for name in block.rows.column_names if name not in key
    }

    # One field of the source can occupy several columns: its own, and siblings such as ``price__text`` for
    # values of other types. The columns of a field with placeholders are carried over together.
    columns_by_field = _columns_by_field(placeholders, table)
    if not columns_by_field:
        return block

    needed = [*key, *(name for names in columns_by_field.values() for name in names)]
    rows = with_columns(block.rows, table, needed)
    # Read the table's current rows for the keys that have placeholders, and put them before the block's rows.
    # Each row then comes after its previous version.
    keys = rows.select(key).filter(np.logical_or.reduce([*placeholders.values()]))
    stored = read_rows(keys, needed)
    history = pa.concat_tables([stored.cast(rows.select(needed).schema), rows.select(needed)])

    # For each field, ``sources`` has the row of ``history`` from which each row takes its value, and
    # ``unknown`` marks the events for which there is no such row.
    sources, unknown = _find_sources(
        history, stored_count=len(stored), block=block, key=key, columns_by_field=columns_by_field
    )
    for field, names in columns_by_field.items():
        for name in names:
            # Only placeholders and nulls are replaced. If the event has a real value in this column, the
            # column is merely named like a sibling, and keeps that value.
            has_value = ~block.nulls(name) & ~placeholders.get(name, np.False_)
            own_rows = np.arange(len(stored), len(history))
            column = history.column(name).take(np.where(has_value, own_rows, sources[field][len(stored) :]))
            rows = rows.set_column(rows.column_names.index(name), name, column)
    return _reject_unknown(replace(block, rows=rows), key, unknown)


def _columns_by_field(placeholders: dict[str, np.ndarray], table: pa.Schema) -> dict[str, list[str]]:
    """Return the table's columns for each field that has a placeholder.

    A field's value may be in one of its sibling columns, so all of those are carried over together.
    """
    fields = {_field_of(name, table) for name, mask in placeholders.items() if mask.any()}
    return {field: [name for name in table.names if _field_of(name, table) == field] for field in fields}


def _reject_unknown(block: Block, key: Sequence[str], unknown: dict[str, np.ndarray]) -> Block:
    """Reject the rows whose value is unknown. ``unknown`` has a mask of those rows for each field."""
    # The masks refer to the original rows, whereas the block shrinks with each rejection.
    rows = block.rows
    remains = np.ones(len(rows), bool)
    for field, mask in unknown.items():
        if mask[remains].any():
            example = rows.select(key).filter(mask & remains).slice(0, 1).to_pylist()[0]
            error = _no_value_error(field, example if block.places is None else None)
            block = block.reject(mask[remains], error)
            remains &= ~mask
    return block


def _no_value_error(column: str, key: dict[str, Any] | None) -> InvalidRecord:
    return InvalidRecord(
        f"a Debezium event has the placeholder for an unchanged large value in column {column!r}, but the "
        f"table has no earlier value for its key{'' if key is None else f' {key}'}. Run ALTER TABLE … "
        "REPLICA IDENTITY FULL in PostgreSQL, so that events carry all values, and send the row again "
        "from the database, for example with an incremental snapshot",
        hint="pass on_error='dead-letters' to set such events aside",
    )


def _field_of(column: str, table: pa.Schema) -> str:
    base = base_of(column)
    return base if base is not None and base in table.names else column


def _find_sources(
    history: pa.Table,
    stored_count: int,
    block: Block,
    key: Sequence[str],
    columns_by_field: dict[str, list[str]],
) -> tuple[dict[str, np.ndarray], dict[str, np.ndarray]]:
    """Follow the versions of each row.

    Args:
        history: The table's ``stored_count`` rows, followed by the rows of the block.

    Returns:
        For each field, the index of the row in ``history`` from which each row takes its value; and for each
        field, a mask of the block's rows that must be rejected because that value is unknown.
    """
    has_placeholder, has_value = _placeholder_and_value_masks(history, columns_by_field)

    sources = {field: np.arange(len(history)) for field in columns_by_field}
    latest: dict[tuple[Any, ...], int] = {}
    incomplete: dict[tuple[Any, ...], list[tuple[int, str]]] = defaultdict(list)
    """For each key, the events since its last complete one, each with a field that has no value."""
    for row, identity in enumerate(zip(*(history.column(name).to_pylist() for name in key), strict=True)):
        previous = latest.get(identity)
        event = row - stored_count
        latest[identity] = row
        if event < 0:  # The row comes from the table.
            continue

        unresolved = []
        for field in columns_by_field:
            if has_placeholder[field][row] and not block.deletes[event]:
                # Inherit the value if this event updates an earlier row whose value is known. A create event
                # inherits nothing: it has a placeholder if an update has changed the primary key, and an
                # earlier row with the new key is then a different row.
                if (
                    previous is not None
                    and block.updates[event]
                    and has_value[field][sources[field][previous]]
                ):
                    sources[field][row] = sources[field][previous]
                else:
                    unresolved.append(field)
            elif block.deletes[event]:
                # Later events must not inherit a value from a deleted row.
                has_value[field][row] = False
        if unresolved:
            incomplete[identity].append((event, unresolved[0]))
        else:
            incomplete.pop(identity, None)

    return sources, _masks_by_field(incomplete.values(), columns_by_field, len(block.rows))


def _masks_by_field(
    events_by_key: Iterable[list[tuple[int, str]]], fields: Iterable[str], row_count: int
) -> dict[str, np.ndarray]:
    """Convert (row, field) pairs to a mask of rows for each field."""
    masks = {field: np.zeros(row_count, bool) for field in fields}
    for events in events_by_key:
        for event, field in events:
            masks[field][event] = True
    return masks


def _placeholder_and_value_masks(
    history: pa.Table, columns_by_field: dict[str, list[str]]
) -> tuple[dict[str, np.ndarray], dict[str, np.ndarray]]:
    """Mark for each field the rows with a placeholder in any of its columns, and those with a real value."""
    has_placeholder = {}
    has_value = {}
    for field, names in columns_by_field.items():
        columns = [history.column(name) for name in names]
        has_placeholder[field] = np.logical_or.reduce([_placeholders(column) for column in columns])
        has_value[field] = (
            np.logical_or.reduce([column.is_valid().to_numpy() for column in columns])
            & ~has_placeholder[field]
        )
    return has_placeholder, has_value


def _placeholders(column: pa.ChunkedArray | pa.Array) -> np.ndarray:
    """Return a mask of the values that are the placeholder, in the form that it has for the column's type."""
    kind = column.type
    kinds = pa.types
    is_placeholder = np.zeros(len(column), bool)
    if kinds.is_string(kind) or kinds.is_large_string(kind):
        is_placeholder = _mask(pc.is_in(column, pa.array(_TEXTS, kind)))
    elif kinds.is_binary(kind) or kinds.is_large_binary(kind):
        is_placeholder = _mask(pc.is_in(column, pa.array([text.encode() for text in _TEXTS], kind)))
    elif kinds.is_struct(kind) and kind.get_field_index(PLACEHOLDER) >= 0:  # An hstore that is sent as a map.
        is_placeholder = _mask(pc.struct_field(column, [kind.get_field_index(PLACEHOLDER)]).is_valid())
    elif kinds.is_map(kind) and (kinds.is_string(kind.key_type) or kinds.is_large_string(kind.key_type)):
        is_placeholder = _mask(
            pc.map_lookup(column, pa.scalar(PLACEHOLDER, kind.key_type), "first").is_valid()
        )
    elif is_list(kind):
        is_placeholder = _placeholders_in_arrays(column)
    return is_placeholder


def _placeholders_in_arrays(column: pa.ChunkedArray | pa.Array) -> np.ndarray:
    """Return a mask of the arrays that have the placeholder as their only item, or as one number a byte."""
    is_placeholder = np.zeros(len(column), bool)
    lengths = pc.list_value_length(column)
    single = _mask(pc.equal(lengths, 1))
    spelled = _mask(pc.equal(lengths, len(_BYTES)))
    if single.any():
        is_placeholder[single] = _placeholders(pc.list_flatten(column.filter(single)))
    if spelled.any():
        is_placeholder[spelled] = [_spells_placeholder(items) for items in column.filter(spelled).to_pylist()]
    return is_placeholder


def _mask(booleans: pa.ChunkedArray | pa.Array) -> np.ndarray:
    mask: np.ndarray = booleans.fill_null(False).to_numpy(zero_copy_only=False)
    return mask


def _spells_placeholder(items: list[Any]) -> bool:
    """Return whether an array of numbers has one item for each byte of the placeholder.

    A decimal may be a string of digits, or its unscaled value in Base64, which may be wrapped in a struct.
    """
    values: list[Any] = [item.get("value") if isinstance(item, dict) else item for item in items]
    for parse in (Decimal, _unscaled):
        try:
            scale = 1 if parse is Decimal else _unscaled(values[0]) // _BYTES[0]
            is_power_of_ten = str(scale).rstrip("0") == "1"
            pairs = zip(values, _BYTES, strict=True)
            if is_power_of_ten and all(parse(value) == byte * scale for value, byte in pairs):
                return True
        except ArithmeticError, TypeError, ValueError:
            continue
    return False


def _unscaled(value: Any) -> int:
    # Adding the value to bytes raises TypeError for any other type, such as a list of integers.
    data = b64decode(value, validate=True) if isinstance(value, str) else b"" + value
    return int.from_bytes(data, signed=True)
