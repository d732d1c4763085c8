"""What the rows of a Dataset were when they were read, for whoever writes them."""

from __future__ import annotations

from collections.abc import Collection, Iterator
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from raftlog.data.naming import Naming
from raftlog.data.restoring import restored
from raftlog.data.source import sources_of
from raftlog.record.arrow import pa

if TYPE_CHECKING:
    import ray.data


@dataclass(frozen=True)
class Origin:
    """The reads of a Dataset. It knows nothing of one that is materialized, or not made of typed reads."""

    schema: pa.Schema | None = None
    """Of the rows that are read."""
    naming: Naming | None = None
    is_direct: bool = False
    """The Dataset has just these rows."""
    through_numpy: bool = False
    """A function has got them as numpy's arrays."""
    needed: tuple[str, ...] = ()
    """Columns of the record that the writer has asked for. They keep their names."""
    added: tuple[str, ...] = ()
    """Those of them that the program has not asked for."""

    def restore(self, rows: pa.Table) -> pa.Table:
        """The rows with what numpy has lost of them."""
        return restored(rows, self.schema) if self.through_numpy and self.schema is not None else rows

    def for_table(self, rows: pa.Table, table: Collection[str]) -> pa.Table:
        """The rows as they go into a table with these columns."""
        if self.naming is None:
            return rows
        return self.restore(rows).rename_columns(self.naming.in_table(rows.column_names, table, self.needed))


def origin_of(ds: ray.data.Dataset) -> Origin:
    """What a Dataset reads when it runs."""
    reads = [each.typed for each in sources_of(ds)]
    typed = [each for each in reads if each is not None]
    if not typed or len(typed) < len(reads) or len({each.naming.is_plain for each in typed}) > 1:
        return Origin()
    naming = Naming(
        {column: name for each in typed for column, name in each.naming.record.items()},
        {column: name for each in typed for column, name in each.naming.fields.items()},
        typed[0].naming.is_plain,
    )
    fields = {field.name: field for each in typed for field in each.arrow_schema}
    operators = list(_operators(ds._logical_plan.dag))
    through_numpy = any(
        getattr(each, "batch_format", None) in ("default", "numpy") and hasattr(each, "fn")
        for each in operators
    )
    return Origin(pa.schema(fields.values()), naming, len(operators) == 1, through_numpy)


def _operators(operator: Any) -> Iterator[Any]:
    """Those of a logical plan. Ray has no public API for this."""
    yield operator
    for each in operator.input_dependencies:
        yield from _operators(each)
