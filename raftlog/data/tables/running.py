"""Runs a Dataset so that Ray tasks write a table's data files, adding missing columns to the table as
needed.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from typing import TYPE_CHECKING, Any, Generic, Protocol, TypeVar

import pyarrow as pa
from ray.data.block import BlockAccessor
from ray.data.datasource import Datasink

from raftlog.data.origin import Origin, dead_letter_table_rejects, prepare_for_table
from raftlog.data.ray_internals import operators_of
from raftlog.data.run_settings import run_exactly_once
from raftlog.data.tables.accepting import Risk, check_findings
from raftlog.data.tables.adapting import adapt, adds_field_to_map, warn_of_aliases
from raftlog.data.tables.blocks import Block
from raftlog.data.tables.changes import RECORD_KEY, Changes, Keyed
from raftlog.data.tables.creation import Creation, check_decimals
from raftlog.data.tables.findings import Findings
from raftlog.data.tables.fitting import fit, lacking, required_column_error, with_columns
from raftlog.data.tables.inferred_types import InferredTypes
from raftlog.data.tables.nulled_values import count_possibly_erased
from raftlog.data.tables.record_keys import count_records_without_keys, has_several_partitions
from raftlog.data.tables.rejecting import without_bad_partitions, without_far_dates, without_unfit_rows
from raftlog.data.tables.writing import Unmade
from raftlog.data.typed import RecordPlace, plain_column
from raftlog.data.write_result import WriteResult
from raftlog.errors import ConfigError, InvalidRecord

if TYPE_CHECKING:
    import ray.data

    from raftlog.data.tables.positions import Positions, Step
    from raftlog.schemas.nested import Path
    from raftlog.schemas.table_rules import TableRules

W = TypeVar("W")
W_co = TypeVar("W_co", covariant=True)
W_contra = TypeVar("W_contra", contravariant=True)

logger = logging.getLogger("raftlog.data")


def tables_of(blocks: Iterable[Any]) -> Iterator[pa.Table]:
    """Yield each non-empty Ray block as an Arrow table, with Ray's tensor columns converted back to lists.

    Raises:
        InvalidRecord: A column holds Python objects that Arrow cannot represent.
    """
    for block in blocks:
        rows = BlockAccessor.for_block(block).to_arrow()
        if not rows.num_rows:
            continue
        for number, column in enumerate(rows.schema):
            if isinstance(column.type, pa.ExtensionType):  # The column has one of Ray's extension types.
                rows = rows.set_column(number, column.name, plain_column(rows, column.name))
        yield rows


class Files(Protocol[W_co]):
    """Writes data files for a table, using the schema that the table had when this object was created.

    Each task gets a copy.
    """

    columns: pa.Schema
    partition_columns: list[str]
    partition_sources: list[Path]
    """The columns and nested fields from which the partitions are computed."""
    partition_names: frozenset[str]
    """The names of the partition fields, which a new column cannot have."""

    def write_rows(self, rows: pa.Table, ctx: Any) -> list[Any]:
        """Write rows that already match the table's schema, and return the new files. This runs in a Ray
        task.
        """

    def written(self, files: list[Any]) -> W_co:
        """Wrap the data files of all tasks in the format-specific object that ``Table.append`` commits."""

    def changed(self, changes: Changes) -> W_co:
        """Wrap a set of upserts and deletes in the format-specific object that ``Table.append`` commits."""


class Table(Protocol[W_contra]):
    """The interface through which the driver reads a table's stored offsets, commits files and adds columns.
    Implementations do not depend on Ray.
    """

    rules: TableRules
    has_long_history: bool
    """Whether the table has so many versions that writes are slow. :meth:`positions` sets this."""

    def positions(self, step: Step) -> Positions: ...
    def read_rows(self, keys: pa.Table, columns: Sequence[str]) -> pa.Table: ...
    def append(self, written: W_contra, step: Step | None) -> None: ...
    def add_columns(self, schema: pa.Schema) -> None: ...


@dataclass(slots=True)
class _Result:
    """The result of one write task, or the combined result of all of them."""

    files: list[Any] = field(default_factory=list)
    changes: list[Changes | Block] = field(default_factory=list)
    lacking: list[pa.Field] = field(default_factory=list)
    """The columns that must be added to the table. If there are any, the written files and changes are
    discarded.
    """
    has_rows: bool = False
    rejected: dict[RecordPlace, str] = field(default_factory=dict)
    """The reason for each record that the table cannot take, and that becomes a dead letter."""
    findings: Findings = field(default_factory=Findings)


class _Sink(Datasink[_Result]):
    """The Ray datasink whose tasks turn rows into data files, or into upserts and deletes.

    Args:
        files: Writes the data files, or is None if the table does not exist yet.
        keyed: How rows upsert and delete by key, or None to append them.
        origin: Describes how the rows were read.
        rules: The changes that the table's schema allows.
    """

    def __init__(
        self, files: Files[Any] | None, keyed: Keyed | None, origin: Origin, rules: TableRules
    ) -> None:
        self._rules = rules
        self._origin = origin
        self._files = files
        self._keyed = keyed
        self._columns = pa.schema([]) if files is None else files.columns
        if files is None and keyed is not None and RECORD_KEY in keyed.key:
            # The table does not exist yet, but will have a ``_key`` column. Choose the column names as if it
            # already had one.
            self._names = pa.schema({RECORD_KEY: pa.null()})
        else:
            self._names = self._columns
        self.result = _Result()

    def get_name(self) -> str:
        return "Table"

    def predicted_missing_columns(self) -> list[pa.Field]:
        """Return the columns that the table lacks, as far as they are known before the Dataset runs."""
        origin = self._origin
        keyed = self._keyed
        if not origin.is_direct or origin.schema is None or (keyed is not None and keyed.is_debezium):
            return []
        rows, added = self._rename_for_table(Block.of(origin.schema.empty_table()).rows)
        return lacking(self._adapt(rows if keyed is None else keyed.stored(rows, added)), self._columns)

    def _adapt(self, rows: pa.Table) -> pa.Table:
        key = () if self._keyed is None else self._keyed.key
        return adapt(rows, self._columns, self._rules, self._origin, key=key)

    def _prepare(self, given: pa.Table, findings: Findings) -> Block:
        """Turn a block of the Dataset into rows for the table, and reject those that it cannot take."""
        block = Block.of(given)
        rows, added = self._rename_for_table(block.rows)
        block = replace(block, rows=rows)
        if self._keyed is not None:
            findings.unmatched_keys += self._keyed.count_unmatched_keys(rows)
            if RECORD_KEY in rows.column_names:
                findings.missing_keys += self._keyed.count_missing_keys(rows)
            else:
                findings.hides_keys = True
            block = self._keyed.split(block, added, self._columns)
        if not len(block.deletes):
            return block

        findings.note_numbers(block.rows, self._columns, self._origin)
        block = replace(block, rows=self._adapt(block.rows))
        for column in self._columns:
            if not column.nullable:
                is_missing = block.nulls(column.name) & ~block.deletes
                block = block.reject(is_missing, required_column_error(column.name))
        return block

    def _rename_for_table(self, rows: pa.Table) -> tuple[pa.Table, list[str]]:
        """Return the rows with the table's column names, and the names of the helper columns that are not to
        be stored.
        """
        extra = [name for name in self._origin.added if name in rows.column_names]
        named = self._origin.for_table(rows.drop_columns(extra), self._names)
        added = [name for name in extra if name not in named.column_names]
        for name in added:
            named = named.append_column(name, rows.column(name))
        return named, added

    def write(self, blocks: Iterable[Any], ctx: Any) -> _Result:
        """Process the blocks of one task.

        Missing columns are reported in the result instead of raised, because Ray reports an exception as a
        crash.

        Raises:
            InvalidRecord: See :func:`fit`.
        """
        result = _Result()
        files = self._files
        columns = self._columns
        for given in tables_of(blocks):
            result.findings.note_unfit(given, self._origin)
            block = self._prepare(given, result.findings)
            result.rejected |= block.rejected
            upserts = block.upserts
            if self._changes_nothing(block, upsert_count=len(upserts)):
                continue

            result.has_rows = True
            result.findings.note_unstored(upserts, self._origin)
            missing = lacking(upserts, columns, bool(self._rules.widenings)) if len(upserts) else []
            result.lacking += [column for column in missing if column not in result.lacking]
            # The driver must first add the columns or create the table, and then runs the Dataset again.
            # Until then, only collect the missing columns.
            if result.lacking or files is None:
                continue

            result.findings.note_siblings(given, upserts, self._origin)
            if self._keyed is not None and self._keyed.is_debezium:
                result.findings.possibly_erased += count_possibly_erased(given, columns)
            try:
                block, fitted = self._fit(block, files)
            except InvalidRecord:
                # The search for the rows that are at fault is slow, so it runs only after a failure.
                if block.places is None:
                    raise
                block, fitted = self._fit(without_unfit_rows(block, columns), files)
            result.rejected |= block.rejected

            # With a key, the driver merges the changes of all tasks, so no file is written here.
            if isinstance(fitted, pa.Table):
                result.files += files.write_rows(fitted, ctx)
            elif fitted is not None:
                result.changes.append(fitted)
        return result

    def _fit(self, block: Block, files: Files[Any]) -> tuple[Block, pa.Table | Changes | Block | None]:
        """Return the block without the rows that have no valid partition, and the rest with the table's
        types: as rows to append, as changes, or as None if no row is left.
        """
        columns = self._columns
        block = without_bad_partitions(block, columns, files.partition_sources, self._rules)
        if self._keyed is not None and self._rules.upserted_days_max is not None:
            block = without_far_dates(block, self._rules.upserted_days_max)
        if not len(block.deletes):
            return block, None
        if self._keyed is not None:
            return block, self._keyed.changes(block, columns)
        needed = _required_file_columns(block.rows, columns, files.partition_columns)
        return block, fit(with_columns(block.rows, columns, needed), columns)

    def _changes_nothing(self, block: Block, upsert_count: int) -> bool:
        """Return whether a block has no rows left, or only deletes that cannot match a row of the table."""
        if not len(block.deletes):  # ``deletes`` has one item per row.
            return True
        if self._keyed is None or upsert_count:
            return False
        table_has_key = set(self._keyed.key) <= set(self._columns.names)
        return not table_has_key

    def on_write_complete(self, write_result: Any) -> None:
        """Combine the results of all tasks. Ray passes exactly one result per task, even if the task was
        retried.
        """
        self.result = _Result()  # This discards the result of an earlier run.
        for task_result in filter(None, write_result.write_returns):
            self.result.files += task_result.files
            self.result.changes += task_result.changes
            self.result.lacking += task_result.lacking
            self.result.has_rows |= task_result.has_rows
            self.result.rejected |= task_result.rejected
            self.result.findings.add(task_result.findings)

    def has_output(self, _: None) -> bool:
        """Return whether the tasks of the last run have found rows to write, to delete or to reject."""
        return self.result.has_rows or bool(self.result.rejected)


class TasksTarget(Generic[W]):
    """A write target whose data files are written by Ray tasks. Implements
    :class:`~raftlog.data.tables.writing.Target`.

    Args:
        table: Commits what the tasks have written.
        files_of: Returns a file writer for the table's current version, or None if the table has yet to be
            created.
        creation: How to create the table.
        keyed: How rows upsert and delete by key, or None to append them.
        options: Options for ``Dataset.write_datasink``.
        accepted: The problems that do not stop the write.
    """

    def __init__(
        self,
        table: Table[W],
        files_of: Callable[[Any], Files[W] | None],
        creation: Creation | None,
        keyed: Keyed | None,
        options: dict[str, Any],
        accepted: frozenset[Risk],
    ) -> None:
        self._table = table
        self._files_of = files_of
        self._creation = creation or Creation()
        self._keyed = keyed
        self.upserts = keyed is not None
        self._options = options
        self.accepted = accepted
        declared = None if creation is None else creation.schema or pa.schema([])
        self._types = InferredTypes(
            str(table), declared, "siblings" in accepted, is_debezium=keyed is not None and keyed.is_debezium
        )
        self.result = WriteResult()

    def __str__(self) -> str:
        return str(self._table)

    def positions(self, step: Step) -> Positions:
        positions = self._table.positions(step)
        self.result = replace(self.result, long_history=self._table.has_long_history)
        return positions

    def write(self, ds: ray.data.Dataset, step: Step | None) -> W | Unmade:
        """Run the Dataset and write its files. If the rows have new columns, add them to the table and run
        again.

        New columns often show up only in the rows themselves, in which case they cost one extra run.
        """
        # The schemas that were added so far are remembered, so that a column that cannot be added does not
        # cause an endless loop.
        added_schemas: list[pa.Schema] = []
        while True:
            # ``files`` writes data files for the table's current schema. It is None if the table does not
            # exist yet.
            files = self._files_of(self._table)
            # If the user has given a schema, create the table before reading the rows, because the schema
            # determines their types. Adding no columns creates the table with only that schema.
            if files is None and self._creation.schema:
                self._add(pa.schema([]), added_schemas)
                continue

            rules = replace(self._table.rules, taken_names=(files or self._creation).partition_names)
            present = pa.schema([]) if files is None else files.columns
            origin = self._prepare(ds, files)
            self._types.check_read(ds, origin, present)
            sink = _Sink(files, self._keyed, origin, rules)
            if not (missing := sink.predicted_missing_columns()):
                run = partial(ds.write_datasink, sink, **self._options)
                run_exactly_once(ds, run, sink.has_output, in_order=self._keyed is not None)
                if not (missing := sink.result.lacking):
                    self._check(ds, step, sink.result.findings)
                    return self._finish(ds, files, sink.result)

            new = schema_for(missing)
            self._types.check_new_columns(ds, origin, new, present)
            self._check_maps(new, present)
            self._add(new, added_schemas)
            warn_of_aliases(str(self), new, present, origin)

    def _check(self, ds: ray.data.Dataset, step: Step | None, findings: Findings) -> None:
        """Raise InvalidRecord if the rows have a problem that the program has not accepted."""
        # Within one partition, records keep their order without keys.
        if "missing-keys" in self.accepted or not has_several_partitions(ds, step):
            findings.missing_keys = 0
        elif findings.hides_keys:
            findings.missing_keys = count_records_without_keys(ds)
        self._types.check_strings(sorted(findings.numbers_as_strings))
        check_findings(str(self), findings, self.accepted)

    def _finish(self, ds: ray.data.Dataset, files: Files[W] | None, result: _Result) -> W | Unmade:
        """Turn the results of the tasks into what is committed, and write the dead letters of the table."""
        written: W | Unmade
        rejected = result.rejected
        if files is None:
            # The table still does not exist, because the rows had no values from which to derive its columns.
            written = Unmade(result.has_rows)
        elif self._keyed is not None and result.changes:
            changes, newly_rejected = self._keyed.combine(
                result.changes, files.columns, self._table.read_rows
            )
            written = files.changed(changes) if len(changes.keys) else files.written([])
            rejected = rejected | newly_rejected
        else:
            written = files.written(result.files)

        dead_letter_table_rejects(ds, rejected)
        # ``long_history`` says that the table has so many versions that writes are slow. It was set when the
        # table's offsets were read, and the tasks do not know it, so it is carried over.
        self.result = replace(result.findings.result(), long_history=self.result.long_history)
        return written

    def _prepare(self, ds: ray.data.Dataset, files: Files[W] | None) -> Origin:
        """Configure the Dataset's reads to use the table's types, and to include the record attributes that
        upserts need.
        """
        keyed = self._keyed
        columns = None if files is None else files.columns
        prepare = partial(prepare_for_table, may_reject=True, accepts_siblings="siblings" in self.accepted)
        if keyed is None:
            return prepare(ds, columns, self._table.rules)
        # A transformation of Debezium events gets no extra columns, because it does not have to keep any.
        is_direct = len(operators_of(ds)) == 1
        needed = () if keyed.is_debezium and not is_direct else keyed.record_columns
        if is_direct:
            needed = needed or ("key",)  # The tasks then find the records without keys.
        return prepare(ds, keyed.as_read(columns or pa.schema([])), self._table.rules, needed)

    def _check_maps(self, new: pa.Schema, present: pa.Schema) -> None:
        """Raise ConfigError, before the table changes, if the new columns would prevent upserts."""
        if self._keyed is None or self._table.rules.extends_maps:
            return
        for column in new:
            if column.name in present.names and adds_field_to_map(
                column.type, present.field(column.name).type
            ):
                raise ConfigError(
                    f"cannot write the rows: column {column.name!r} has a new field in the values of a map, "
                    f"and deltalake could no longer merge into {self} if that field were added",
                    hint="leave the field out, or write the map to a new column",
                )

    def _add(self, schema: pa.Schema, added: list[pa.Schema]) -> None:
        if schema in added:
            raise ConfigError(
                f"cannot write the rows: {self} still lacks these columns after they were added: {schema}"
            )
        check_decimals(schema, str(self))
        added.append(schema)
        logger.info("adding the rows' new columns to %s: %s", self, ", ".join(schema.names))
        self._table.add_columns(schema)

    def append(self, written: W | Unmade, step: Step | None) -> None:
        if not isinstance(written, Unmade):
            self._table.append(written, step)


def _required_file_columns(rows: pa.Table, table: pa.Schema, partition_columns: Sequence[str]) -> list[str]:
    """Return the columns that must be present in the rows of every data file, even if they are entirely null.

    The partition columns are always required. A file also needs at least one other column, because a file
    without columns has no rows. If the rows have no such column, one of the table's is added to the result.
    """
    plain_first = sorted(table, key=lambda column: pa.types.is_nested(column.type))
    stored = [column.name for column in plain_first if column.name not in partition_columns]
    if set(stored).isdisjoint(rows.column_names):
        return [*partition_columns, *stored[:1]]
    return list(partition_columns)


def schema_for(fields: Sequence[pa.Field]) -> pa.Schema:
    """Unify the fields from all blocks into one schema that can hold all of their values.

    Raises:
        InvalidRecord: A column has incompatible types in different blocks.
    """
    try:
        schemas = [pa.schema([column]) for column in dict.fromkeys(fields)]
        return pa.unify_schemas([pa.schema([]), *schemas], promote_options="permissive")
    except (pa.ArrowInvalid, pa.ArrowTypeError) as error:
        raise InvalidRecord(
            "cannot add columns to the table: a new column has incompatible types in different blocks "
            f"of the Dataset: {error}"
        ) from error
