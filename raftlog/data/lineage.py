"""What the rows of a Dataset were when they were read, for whoever writes them."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from raftlog.data.naming import Naming
from raftlog.data.read_note import note_of
from raftlog.data.restoring import check_digits, restored
from raftlog.data.source import sources_of
from raftlog.record.arrow import pa
from raftlog.schemas.inferring import with_room

if TYPE_CHECKING:
    import ray.data

    from raftlog.schemas.shapes import Shape


@dataclass(frozen=True)
class Origin:
    """The reads of a Dataset. It knows nothing of one that is not made of typed reads."""

    schema: pa.Schema | None = None
    """Of the rows that are read."""
    naming: Naming | None = None
    is_direct: bool = False
    """The Dataset has just these rows, and has yet to read them."""
    through_numpy: bool = False
    """A function is known to have got them as numpy's arrays."""
    shapes: Mapping[str, Shape] = field(default_factory=dict)
    """What the values of a column were, if its type was inferred from them."""
    needed: tuple[str, ...] = ()
    """Columns of the record that the writer has asked for. They keep their names."""
    added: tuple[str, ...] = ()
    """Those of them that the program has not asked for."""
    exact: frozenset[str] = frozenset()
    """Columns of the table whose integers have to stay integers."""

    def restore(self, rows: pa.Table, wanted: Mapping[str, pa.DataType] | None = None) -> pa.Table:
        """The rows with what numpy has lost of them.

        Args:
            wanted: the types that some columns are going to get. None: a schema says it for all.

        Raises:
            InvalidRecord: integers have lost digits.
        """
        if not self.through_numpy or self.schema is None:
            return rows
        rows = restored(rows, self.schema)
        if wanted is not None:
            check_digits(rows, self.schema, wanted)
        return rows

    def for_table(self, rows: pa.Table, table: pa.Schema) -> pa.Table:
        """The rows as they go into a table with these columns."""
        if self.naming is None:
            return rows
        columns, present = rows.column_names, dict(zip(table.names, table.types, strict=True))
        names = self.naming.in_table(columns, present, self.needed)
        wanted = {one: present[other] for one, other in zip(columns, names, strict=True) if other in present}
        rows = self.restore(rows, wanted).rename_columns(names)
        for number, (column, name) in enumerate(zip(columns, names, strict=True)):
            if column in self.shapes and name not in self.exact:
                given = rows.column(number)
                kind = with_room(name, given.type, self.shapes[column], present.get(name))
                if kind != given.type:
                    with suppress(pa.ArrowInvalid):  # a transformation has made large integers of them
                        rows = rows.set_column(number, name, given.cast(kind))
        return rows


def origin_of(ds: ray.data.Dataset) -> Origin:
    """What a Dataset reads when it runs, or has read before it was materialized."""
    sources = sources_of(ds)
    reads = [None if each.typed is None else each.typed.described for each in sources]
    reads = reads or [note_of(ds).columns]
    typed = [each for each in reads if each is not None]
    if len(typed) < len(reads) or len({each.naming.is_plain for each in typed}) > 1:
        return Origin()
    naming = Naming(
        {column: name for each in typed for column, name in each.naming.record.items()},
        {column: name for each in typed for column, name in each.naming.fields.items()},
        typed[0].naming.is_plain,
    )
    fields = {one.name: one for each in typed for one in each.schema}
    operators = list(_operators(ds._logical_plan.dag))
    through_numpy = any(
        getattr(each, "batch_format", None) in ("default", "numpy") and hasattr(each, "fn")
        for each in operators
    )
    shapes = {column: shape for each in typed for column, shape in each.shapes.items()}
    return Origin(pa.schema(fields.values()), naming, len(operators) == len(sources), through_numpy, shapes)


def _operators(operator: Any) -> Iterator[Any]:
    """Those of a logical plan. Ray has no public API for this."""
    yield operator
    for each in operator.input_dependencies:
        yield from _operators(each)
