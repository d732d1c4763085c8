"""Changes how a Dataset decodes its records, so that its columns suit the output table."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING

from raftlog.api.extension import connect
from raftlog.data.lineage import Origin, keep_nans_through_numpy, origin_of
from raftlog.data.naming import PLAIN_COLUMNS, Naming, check_record_columns
from raftlog.data.ray_internals import operators_of
from raftlog.data.source import TopicDatasource, sources_of
from raftlog.data.surveying import survey
from raftlog.data.unfit import dead_letter_newly_invalid_records
from raftlog.errors import ConfigError
from raftlog.schemas.shapes import Seen

if TYPE_CHECKING:
    import pyarrow as pa
    import ray.data

    from raftlog.data.typed import RecordPlace
    from raftlog.schemas.table_rules import TableRules

__all__ = ["Origin", "dead_letter_table_rejects", "prepare_for_table"]


def prepare_for_table(
    ds: ray.data.Dataset,
    table: pa.Schema | None,
    rules: TableRules,
    record_columns: Sequence[str] = (),
    may_reject: bool = False,
    accepts_siblings: bool = False,
) -> Origin:
    """Change how a Dataset decodes its records, so that its columns suit the output table. Call this before
    the Dataset runs, and :func:`dead_letter_table_rejects` after it has run.

    JSON that is read without a schema gets the table's types; see
    :meth:`~raftlog.data.typed.TypedValues.for_table`.

    Args:
        table: The table's schema, or None if the table does not exist yet.
        rules: The changes that the table's schema allows.
        record_columns: The record attributes that the writer needs. Their columns get a leading underscore.
        may_reject: True if the writer may reject rows. If these can become dead letters, each row then says
            which record it comes from.
        accepts_siblings: True if the program accepts fields of several types, with ``accept="siblings"``.
    """
    needed = check_record_columns(record_columns)
    # A Dataset is direct if it consists only of the read, so that its rows reach the table untransformed.
    is_direct = len(operators_of(ds)) == 1

    # ``added`` collects the needed columns that the program did not ask for, and that are read only for the
    # writer.
    added: dict[str, None] = {}
    for source in sources_of(ds):
        # Start from the decoder that the program asked for, not one that an earlier write has adapted. It is
        # None for a read without a schema.
        typed = source.declared
        if typed is None:
            continue
        # A read without values of its own borrows its columns from the topic's latest records. Those records
        # are not written, so they must not create the table or add columns to it.
        if is_direct:
            typed = typed.without_borrowed()

        missing = tuple(name for name in needed if name not in typed.marked)
        added |= dict.fromkeys(f"_{name}" for name in missing)
        if table is not None:
            typed = typed.for_table(table, rules, is_direct, partial(_survey_again, source))
        if accepts_siblings:
            typed = replace(typed, allows_mixed=True)
        has_places = may_reject and is_direct and typed.on_error == "dead-letters"
        marked = (*typed.marked, *missing, *_attributes_left_empty(typed.naming, table))
        source.typed = replace(typed, marked=tuple(dict.fromkeys(marked)), has_places=has_places)

    keep_nans_through_numpy(ds)
    origin = origin_of(ds)
    if origin.is_materialized and origin.naming and (empty := _attributes_left_empty(origin.naming, table)):
        raise ConfigError(
            f"the table stores each record's {', '.join(empty)}, but the materialized Dataset lacks them",
            hint=f"pass record_columns={[*PLAIN_COLUMNS]} to the read",
        )
    return replace(origin, needed=tuple(f"_{name}" for name in needed), added=tuple(added))


def _attributes_left_empty(naming: Naming, table: pa.Schema | None) -> list[str]:
    """If a table stores all attributes of its records, return those that a read with the default columns
    lacks, and would leave null.
    """
    if table is None or not {"_partition", "_offset"} <= naming.record.keys():
        return []
    if not all(name in table.names or f"_{name}" in table.names for name in PLAIN_COLUMNS):
        return []
    return [name for name in PLAIN_COLUMNS if name not in naming.record.values()]


def _survey_again(source: TopicDatasource, start: Seen) -> Seen:
    bootstrap, spans, isolation = source.place
    log = None if bootstrap is None else connect.log_of(bootstrap)
    return survey(log, spans, isolation, before=start, start=start)


def dead_letter_table_rejects(ds: ray.data.Dataset, rejected: Mapping[RecordPlace, str]) -> None:
    """Write dead letters for the records that the stream accepted but the table does not get. Call this
    before the rows are committed.

    Args:
        rejected: The reason for each record that the writer has rejected.

    Raises:
        The same errors as :func:`raftlog.write_topic`.
    """
    for source in sources_of(ds):
        dead_letter_newly_invalid_records(source, rejected)
