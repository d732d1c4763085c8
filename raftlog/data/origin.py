"""Lets the reads of a Dataset suit the table to which it is written."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING

from raftlog.data.lineage import Origin, origin_of
from raftlog.data.naming import check_record_columns
from raftlog.data.source import sources_of
from raftlog.data.unfit import write_further_dead_letters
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
    """Let a Dataset read for a table, before it runs. JSON without a schema gets the table's types: see
    :meth:`~raftlog.data.typed.TypedValues.for_table`.

    Args:
        table: its columns. None: it does not exist yet.
        widens: whether it can change the type of a column.
        record_columns: what the writer needs of each record. They come with an underscore.
        exact: its columns whose integers have to stay integers.

    Raises:
        As :func:`raftlog.write_topic`: dead letters for what only this table refuses cannot be written.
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
            write_further_dead_letters(source, typed)
        source.typed = replace(typed, marked=typed.marked + more)
    marked = tuple(f"_{name}" for name in needed)
    return replace(origin_of(ds), needed=marked, added=tuple(added), exact=frozenset(exact))
