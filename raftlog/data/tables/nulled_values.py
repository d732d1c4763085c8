"""Finds the nulls in Debezium's update events that may stand for an unchanged large value.

For most types, Debezium sends a placeholder for such a value (see ``unchanged_values.py``). For vectors,
geometries and many kinds of arrays, it fails to build the placeholder and sends null. That null cannot be
told from a real one, so the write raises an error unless the program accepts it. With
``REPLICA IDENTITY FULL``, events have all values, and also have the old row in ``before``.
"""

from collections import Counter
from collections.abc import Mapping
from typing import Any, Final

import pyarrow as pa
import pyarrow.compute as pc

from raftlog.data.tables.debezium import event_columns, fields_of
from raftlog.schemas.fields import is_list
from raftlog.schemas.siblings import base_of

_ITEMS_WITH_PLACEHOLDER: Final = frozenset(
    {
        "string",
        "int32",
        "int64",
        "bytes",
        "io.debezium.time.Date",
        "io.debezium.data.Json",
        "io.debezium.data.Uuid",
    }
)
"""The item types, as Kafka Connect names them, of the arrays for which Debezium 3.7 sends a placeholder."""
_STRUCT_FIELDS: Final = frozenset({"wkb", "dimensions"})
"""Debezium's structs for geometries and for sparse vectors each have one of these fields."""


def count_possibly_erased(events: pa.Table, table: pa.Schema) -> Counter[str]:
    """Return, for each column of the table, the number of updates whose null may be an unchanged value.

    Debezium omits a large value that an update has not changed. It normally sends a placeholder instead, but
    for some types it sends null, which then erases the value in the table.
    """
    suspects = [
        field.name for field in table if _may_lack_placeholder(field.type) and base_of(field.name) is None
    ]
    columns = event_columns(events) if suspects else {}
    if "op" not in columns:
        return Counter()

    # Only an update without ``before`` can omit values. With REPLICA IDENTITY FULL, events have the old row
    # and all values.
    is_partial = pc.equal(columns["op"].cast(pa.string()), "u").fill_null(False)
    if "before" in columns:
        is_partial = pc.and_(is_partial, columns["before"].is_null())
    if not pc.any(is_partial).as_py():
        return Counter()

    after = fields_of(columns.get("after"))
    # The nulls of these columns are real. They are found in the schema that is embedded in the first update.
    arrays_with_placeholder = _arrays_with_placeholder(events, pc.index(is_partial, True).as_py())
    counts = Counter[str]()
    for name in suspects:
        if name not in arrays_with_placeholder:
            counts[name] = _count_nulls(name, after, where=is_partial)
    return +counts  # The plus sign drops the columns whose count is 0.


def _count_nulls(name: str, columns: Mapping[str, pa.ChunkedArray], where: pa.ChunkedArray) -> int:
    """Count the rows among ``where`` in which a field is null."""
    # A value of an unexpected type is in a sibling column such as ``tags__text``, so check those too.
    is_null = where
    for column, values in columns.items():
        if name in (column, base_of(column)):
            is_null = pc.and_(is_null, values.is_null())
    count: int = pc.sum(is_null).as_py()
    return count


def _may_lack_placeholder(kind: pa.DataType) -> bool:
    return is_list(kind) or (pa.types.is_struct(kind) and not _STRUCT_FIELDS.isdisjoint(kind.names))


def _arrays_with_placeholder(events: pa.Table, row: int) -> set[str]:
    """Return the array columns whose nulls are real, according to the schema that is embedded in an event.

    Without that schema, a ``timestamp[]`` looks like a ``bigint[]``, so no array is known to be safe.
    """
    envelope = events.column("schema")[row].as_py() if "schema" in events.column_names else None
    return {
        column["field"]
        for part in _members(envelope)
        if part["field"] == "after"
        for column in _members(part)
        if isinstance(items := column.get("items"), dict)
        and (items.get("name") or items.get("type")) in _ITEMS_WITH_PLACEHOLDER
    }


def _members(struct: Any) -> list[dict[str, Any]]:
    """Return the fields of a struct in Kafka Connect's schema, or none if ``struct`` is anything else."""
    fields = struct.get("fields") if isinstance(struct, dict) else None
    if not isinstance(fields, list):
        return []
    return [field for field in fields if isinstance(field, dict) and "field" in field]
