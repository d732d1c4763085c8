"""Changes how a Dataset decodes its records, so that its columns suit the output table."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING

from raftlog.data.lineage import Origin, origin_of
from raftlog.data.naming import check_record_columns
from raftlog.data.source import sources_of
from raftlog.data.unfit import dead_letter_newly_invalid_records
from raftlog.schemas.inferring import Widens, never

if TYPE_CHECKING:
    import pyarrow as pa
    import ray.data

__all__ = ["Origin", "prepare_for_table"]


def prepare_for_table(
    ds: ray.data.Dataset,
    table: pa.Schema | None,
    widens: Widens = never,
    record_columns: Sequence[str] = (),
    exact: Iterable[str] = (),
) -> Origin:
    """Change how a Dataset decodes its records, so that its columns suit the output table. Call this before
    the Dataset runs.

    JSON that is read without a schema gets the table's types; see
    :meth:`~raftlog.data.typed.TypedValues.for_table`.

    Args:
        table: The table's schema, or None if the table does not exist yet.
        widens: Tells whether the table can change a column from one type to another.
        record_columns: The record attributes that the writer needs. Their columns get a leading underscore.
        exact: The table columns whose integers must not be widened to doubles.

    Raises:
        The same errors as :func:`raftlog.write_topic`. They can occur because records that do not fit the
        table's types may be written to a dead-letter topic.
    """
    needed = check_record_columns(record_columns)
    is_direct = not ds._logical_plan.dag.input_dependencies
    added: dict[str, None] = {}
    for source in sources_of(ds):
        typed = source.declared
        if typed is None:
            continue
        more = tuple(name for name in needed if name not in typed.marked)
        added |= dict.fromkeys(f"_{name}" for name in more)
        if table is not None:
            typed = typed.for_table(table, widens, is_direct)
            dead_letter_newly_invalid_records(source, typed)
        source.typed = replace(typed, marked=typed.marked + more)
    marked = tuple(f"_{name}" for name in needed)
    return replace(origin_of(ds), needed=marked, added=tuple(added), exact=frozenset(exact))
