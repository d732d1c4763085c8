"""Tells a writer how the rows of a Dataset were read, so that it can restore their names and types."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

from raftlog.data.naming import Naming
from raftlog.data.ray_internals import operators_of, passes_numpy
from raftlog.data.read_note import note_of
from raftlog.data.restoring import check_digits, check_likely_integers, restored
from raftlog.data.source import sources_of
from raftlog.record.arrow import pa

if TYPE_CHECKING:
    import ray.data


@dataclass(frozen=True)
class Origin:
    """Describes how a Dataset's rows were read from topics, so that a writer can restore their names and
    types.

    If any of the topics was read without a schema, all fields keep their defaults.
    """

    schema: pa.Schema | None = None
    """The Arrow schema of the rows as they were read."""
    naming: Naming | None = None
    is_direct: bool = False
    """True if the rows come straight from a topic: the Dataset has been neither transformed nor
    materialized.
    """
    is_materialized: bool = False
    """True if the rows were already read, so that their transformations are unknown."""
    through_numpy: bool = False
    """True if a user function is known to receive the rows as NumPy arrays, which loses nulls and time
    zones.
    """
    is_inferred: bool = False
    """True if columns were inferred from JSON without a schema."""
    needed: tuple[str, ...] = ()
    """The columns with record attributes (such as ``_key``) that the table writer needs for upserts and
    deletes. They are never renamed.
    """
    added: tuple[str, ...] = ()
    """The columns in ``needed`` that were read only for the writer. The user's program did not request
    them.
    """

    def restore(self, rows: pa.Table, wanted: Mapping[str, pa.DataType] | None = None) -> pa.Table:
        """Restore the nulls, integer types and time zones that the rows lost when they were converted to
        NumPy arrays.

        Args:
            wanted: The types to which some columns will be cast, or None if a schema determines the types of
                all columns.

        Raises:
            InvalidRecord: Large integers have lost precision.
        """
        if not self.through_numpy or self.schema is None:
            return rows
        rows = restored(rows, self.schema)
        if wanted is not None:
            check_digits(rows, self.schema, wanted)
            check_likely_integers(rows, self.schema, wanted)
        return rows

    def for_table(self, rows: pa.Table, table: pa.Schema) -> pa.Table:
        """Return the rows with the column names that they get in a table with the given schema."""
        if self.naming is None:
            return rows
        if self.naming.aggregates and {"value", self.naming.window_column} & {*table.names}:
            rows = self.naming.with_window_value(self.restore(rows))
        columns = rows.column_names
        present = dict(zip(table.names, table.types, strict=True))
        names = self.naming.in_table(columns, present, self.needed)
        wanted = {
            column: present[name] for column, name in zip(columns, names, strict=True) if name in present
        }
        return self.restore(rows, wanted).rename_columns(names)


def keep_nans_through_numpy(ds: ray.data.Dataset) -> None:
    """If the Dataset's rows pass through NumPy, make its reads mark the NaNs in the records, so that
    :meth:`Origin.restore` does not mistake them for nulls.
    """
    if any(map(passes_numpy, operators_of(ds))):
        for source in sources_of(ds):
            if source.typed is not None:
                source.typed = replace(source.typed, marks_nans=True)


def origin_of(ds: ray.data.Dataset) -> Origin:
    """Describe how a Dataset's rows are read from topics. This also works for a materialized Dataset, which
    has already read them.
    """
    sources = sources_of(ds)
    reads = [None if source.typed is None else source.typed.described for source in sources]
    # A materialized Dataset has no sources left, so use the description that its read has attached to it.
    reads = reads or [note_of(ds).columns]
    typed = [read for read in reads if read is not None]
    # Nothing can be restored if a topic was read without a schema, or if the reads name the record's columns
    # differently (plain ``offset`` in one, and ``_offset`` in another).
    if len(typed) < len(reads) or len({read.naming.is_plain for read in typed}) > 1:
        return Origin()

    naming = _merged_naming([read.naming for read in typed])
    fields = {field.name: field for read in typed for field in read.schema}

    operators = operators_of(ds)
    return Origin(
        pa.schema(fields.values()),
        naming,
        is_direct=len(operators) == len(sources),
        is_materialized=not sources,
        through_numpy=any(map(passes_numpy, operators)),
        is_inferred=any(read.is_inferred for read in typed),
    )


def _merged_naming(namings: Sequence[Naming]) -> Naming:
    """Return the columns of several reads together. All must agree on ``is_plain``."""
    return Naming(
        {column: name for naming in namings for column, name in naming.record.items()},
        {column: name for naming in namings for column, name in naming.fields.items()},
        namings[0].is_plain,
        tuple(dict.fromkeys(name for naming in namings for name in naming.aggregates)),
    )
