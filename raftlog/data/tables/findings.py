"""Collects, in the tasks of a write to a table, the problems of its rows."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

import pyarrow as pa
import pyarrow.compute as pc

from raftlog.data.naming import ERROR
from raftlog.data.tables.fitting import unstorable_parts
from raftlog.data.tables.inferred_types import Path, numbers_for_strings
from raftlog.data.write_result import WriteResult
from raftlog.schemas.fields import is_list
from raftlog.schemas.nested import find_faults, lengths_of_lists, name_of
from raftlog.schemas.siblings import base_of, field_paths

if TYPE_CHECKING:
    from raftlog.data.lineage import Origin


@dataclass(slots=True)
class Findings:
    """The findings of one task, or of several. :class:`WriteResult` describes the fields."""

    sibling_values: Counter[str] = field(default_factory=Counter)
    dropped_siblings: set[str] = field(default_factory=set)
    possibly_erased: Counter[str] = field(default_factory=Counter)
    unmatched_keys: int = 0
    unfit_records: int = 0
    unstored_columns: set[str] = field(default_factory=set)
    """The columns and nested fields that have values, but a type without any field that a table can store."""
    missing_keys: int = 0
    """The number of upserted rows whose records have no key."""
    hides_keys: bool = False
    """True if upserted rows lack the column with their records' keys, so that none could be counted."""
    numbers_as_strings: set[Path] = field(default_factory=set)
    """The string columns for which a transformation of inferred JSON has returned numbers."""

    def note_numbers(self, rows: pa.Table, table: pa.Schema, origin: Origin) -> None:
        """Look for numbers that are about to be converted to the table's strings."""
        if origin.is_inferred and not origin.is_direct:
            self.numbers_as_strings |= numbers_for_strings(rows, table)

    def note_unfit(self, given: pa.Table, origin: Origin) -> None:
        """Count the rows of one block whose records did not fit the schema of the read."""
        if origin.schema is not None and ERROR in origin.schema.names and ERROR in given.column_names:
            self.unfit_records += len(given) - given.column(ERROR).null_count

    def note_unstored(self, rows: pa.Table, origin: Origin) -> None:
        """Look for values such as a Protobuf message without fields, whose presence is all that they say."""
        # In inferred JSON, {} and [] stand for null until the field has a value from which to infer its type.
        if origin.is_inferred:
            return
        for column, values in zip(rows.schema, rows.columns, strict=True):
            checks = dict.fromkeys(unstorable_parts(column.type), _check_is_absent)
            for chunk in values.chunks if checks else ():
                faults = find_faults(chunk, checks, (column.name,))
                self.unstored_columns.update(name_of(fault.path) for fault in faults)

    def note_siblings(self, given: pa.Table, stored: pa.Table, origin: Origin) -> None:
        """Examine one block, both as the Dataset has returned it and as the table stores it."""
        if not origin.is_inferred or origin.schema is None:
            return
        names = stored.column_names
        for name, column in zip(names, stored.columns, strict=True):
            self.sibling_values.update(dict(_count_siblings(column, (name,), names)))
        if not origin.is_direct:
            kept = set(field_paths(pa.struct(given.schema)))
            self.dropped_siblings.update(
                ".".join(path)
                for path in field_paths(pa.struct(origin.schema))
                if path not in kept and (*path[:-1], base_of(path[-1])) in kept
            )

    def add(self, other: Findings) -> None:
        """Add the findings of another task."""
        self.sibling_values += other.sibling_values
        self.dropped_siblings |= other.dropped_siblings
        self.possibly_erased += other.possibly_erased
        self.unmatched_keys += other.unmatched_keys
        self.unfit_records += other.unfit_records
        self.unstored_columns |= other.unstored_columns
        self.missing_keys += other.missing_keys
        self.hides_keys |= other.hides_keys
        self.numbers_as_strings |= other.numbers_as_strings

    def result(self) -> WriteResult:
        """Return the part of the write's result that concerns its rows."""
        return WriteResult(
            sibling_values=dict(self.sibling_values),
            dropped_siblings=frozenset(self.dropped_siblings),
            possibly_erased=dict(self.possibly_erased),
            unmatched_keys=self.unmatched_keys,
            unfit_records=self.unfit_records,
        )


def _check_is_absent(values: pa.Array) -> Iterator[tuple[pa.BooleanArray, str]]:
    if pa.types.is_struct(values.type):
        yield values.is_valid(), "is present"
    else:
        yield pa.array(lengths_of_lists(values) > 0), "has items"


def _count_siblings(
    column: pa.ChunkedArray, path: tuple[str, ...], neighbours: list[str]
) -> Iterator[tuple[str, int]]:
    """Yield the path and the number of values of each sibling in a column, or of the column if it is one.

    A sibling, such as ``price__text``, takes the values that do not fit its base column. A name of that form
    counts only if the base is among ``neighbours``, the columns at the same level.
    """
    kind = column.type
    base = base_of(path[-1])
    if base is not None and base in neighbours:
        if count := len(column) - column.null_count:
            yield ".".join(path), count
    # No field within this column is named like a sibling, so there is nothing to search.
    elif not any(base_of(nested_path[-1]) is not None for nested_path in field_paths(kind)):
        return
    elif pa.types.is_struct(kind):
        for name, part in zip(kind.names, column.flatten(), strict=True):
            yield from _count_siblings(part, (*path, name), kind.names)
    elif pa.types.is_map(kind):
        entries = column.cast(pa.list_(pa.struct([kind.key_field, kind.item_field])))
        _, items = pc.list_flatten(entries).flatten()
        yield from _count_siblings(items, path, [])
    elif is_list(kind):
        yield from _count_siblings(pc.list_flatten(column), path, [])
