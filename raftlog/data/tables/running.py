"""Tables whose files Ray's tasks write."""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Generic, Protocol, TypeVar

import pyarrow as pa
from ray.data.block import BlockAccessor
from ray.data.datasource import Datasink

from raftlog.data.origin import Origin, prepare_for_table
from raftlog.data.sink import all_or_nothing
from raftlog.data.tables.changes import RECORD_KEY, Changes, Keyed, combined
from raftlog.data.tables.creation import Creation
from raftlog.data.tables.fitting import fit, lacking, with_columns
from raftlog.data.tables.writing import Unmade
from raftlog.data.typed import plain_column
from raftlog.errors import ConfigError, InvalidRecord
from raftlog.schemas.inferring import never

if TYPE_CHECKING:
    import ray.data

    from raftlog.data.tables.positions import Positions, Step

W = TypeVar("W")
W_co = TypeVar("W_co", covariant=True)
W_contra = TypeVar("W_contra", contravariant=True)

logger = logging.getLogger("raftlog.data")


def tables_of(blocks: Iterable[Any]) -> Iterator[pa.Table]:
    """The rows of Ray's blocks, as far as there are any. Lists that went through numpy are lists again.

    Raises:
        InvalidRecord: a column has Python objects.
    """
    for block in blocks:
        rows = BlockAccessor.for_block(block).to_arrow()
        if not rows.num_rows:
            continue
        for number, column in enumerate(rows.schema):
            if isinstance(column.type, pa.ExtensionType):  # Ray's own
                rows = rows.set_column(number, column.name, plain_column(rows, column.name))
        yield rows


class Files(Protocol[W_co]):
    """Writes files for a table as it was when this was made. Tasks get a copy."""

    columns: pa.Schema
    partition_columns: list[str]
    widens: bool
    """Whether the format can make integers and floats longer."""

    def write_rows(self, rows: pa.Table, ctx: Any) -> list[Any]:
        """Write rows that fit, in a task. Returns their files."""

    def written(self, files: list[Any]) -> W_co:
        """What there is to commit for the files of all tasks."""

    def changed(self, changes: Changes) -> W_co:
        """What there is to commit for changes."""


class Table(Protocol[W_contra]):
    """A table of some format, which knows nothing of Ray."""

    def positions(self, step: Step) -> Positions: ...
    def append(self, written: W_contra, step: Step | None) -> None: ...
    def add_columns(self, schema: pa.Schema) -> None: ...


@dataclass(slots=True)
class _Result:
    """Of a task, or of all."""

    files: list[Any] = field(default_factory=list)
    changes: list[Changes] = field(default_factory=list)
    lacking: list[pa.Field] = field(default_factory=list)
    """Columns that the table has to get. If there are any, the rest does not count."""
    has_rows: bool = False


class _Sink(Datasink[_Result]):
    """What tasks do with their rows.

    Args:
        files: None: there is no table yet.
        keyed: None: rows are appended.
        origin: what they were read as.
    """

    def __init__(self, files: Files[Any] | None, keyed: Keyed | None, origin: Origin) -> None:
        self._origin = origin
        self._files = files
        self._keyed = keyed
        self._columns = pa.schema([]) if files is None else files.columns
        if files is None and keyed is not None and RECORD_KEY in keyed.key:
            self._names = pa.schema({RECORD_KEY: pa.null()})  # as they will be when it exists
        else:
            self._names = self._columns
        self.result = _Result()

    def get_name(self) -> str:
        return "Table"

    def foreseen(self) -> list[pa.Field]:
        """The columns that the table lacks, as far as that is known before the Dataset runs."""
        origin, keyed = self._origin, self._keyed
        if not origin.is_direct or origin.schema is None or (keyed is not None and keyed.is_debezium):
            return []
        rows, added = self._named(origin.schema.empty_table())
        return lacking(rows if keyed is None else keyed.stored(rows, added), self._columns)

    def _named(self, rows: pa.Table) -> tuple[pa.Table, list[str]]:
        """Rows with the names that the table has for them, and the columns that are not for the table."""
        extra = [name for name in self._origin.added if name in rows.column_names]
        named = self._origin.for_table(rows.drop_columns(extra), self._names)
        added = [name for name in extra if name not in named.column_names]
        for name in added:
            named = named.append_column(name, rows.column(name))
        return named, added

    def write(self, blocks: Iterable[Any], ctx: Any) -> _Result:
        """Columns that are lacking are a result, because Ray reports an exception as a crash.

        Raises:
            InvalidRecord: see :func:`fit`.
        """
        result, files, columns = _Result(), self._files, self._columns
        for rows, added in map(self._named, tables_of(blocks)):
            kept = rows
            if self._keyed is not None:
                rows, deletes = self._keyed.split(rows, added, columns)
                kept = rows.filter(~deletes) if deletes.any() else rows
                if not len(kept) and not (len(rows) and set(self._keyed.key) <= set(columns.names)):
                    continue  # nothing to write, and nothing that could be deleted
            result.has_rows = True
            found = lacking(kept, columns, files is not None and files.widens) if len(kept) else []
            result.lacking += [each for each in found if each not in result.lacking]
            if result.lacking or files is None:
                continue
            if self._keyed is not None:
                result.changes.append(self._keyed.changes(rows, deletes, columns))
            else:
                needed = _needed(rows, columns, files.partition_columns)
                result.files += files.write_rows(fit(with_columns(rows, columns, needed), columns), ctx)
        return result

    def on_write_complete(self, write_result: Any) -> None:
        """Keep the results of all tasks. Ray passes one of each, however often it has run."""
        for each in filter(None, write_result.write_returns):
            self.result.files += each.files
            self.result.changes += each.changes
            self.result.lacking += each.lacking
            self.result.has_rows |= each.has_rows


class TasksTarget(Generic[W]):
    """A table to which tasks write. See :class:`~raftlog.data.tables.writing.Target`.

    Args:
        table: commits what they have written.
        files_of: returns what writes files for the table as it is now; None: it is yet to be created.
        creation: how that is done.
        keyed: how rows replace and delete others. None: they are appended.
        options: of ``Dataset.write_datasink``.
    """

    def __init__(
        self,
        table: Table[W],
        files_of: Callable[[Any], Files[W] | None],
        creation: Creation | None,
        keyed: Keyed | None,
        options: dict[str, Any],
    ) -> None:
        self._table = table
        self._files_of = files_of
        self._creation = creation or Creation()
        self._keyed = keyed
        self._options = options

    def __str__(self) -> str:
        return str(self._table)

    def positions(self, step: Step) -> Positions:
        return self._table.positions(step)

    def write(self, ds: ray.data.Dataset) -> W | Unmade:
        """Run a Dataset until the table has all columns of its rows. Often only the rows show them, so new
        columns cost a run."""
        added: list[pa.Schema] = []
        while True:
            files = self._files_of(self._table)
            if files is None and self._creation.schema:  # before the rows are read, since it says their types
                self._add(pa.schema([]), added)
                continue
            sink = _Sink(files, self._keyed, self._prepare(ds, files))
            if foreseen := sink.foreseen():
                self._add(pa.schema(foreseen), added)
                continue
            with all_or_nothing(ds.context), _in_order(ds, self._keyed is not None):
                ds.write_datasink(sink, **self._options)
            result = sink.result
            if result.lacking:
                self._add(schema_for(result.lacking), added)
            elif files is None:
                return Unmade(result.has_rows)
            else:
                return (
                    files.changed(combined(result.changes)) if result.changes else files.written(result.files)
                )

    def _prepare(self, ds: ray.data.Dataset, files: Files[W] | None) -> Origin:
        """Let the Dataset read with the table's types, and what changes need of records."""
        keyed = self._keyed
        needed = () if keyed is None else keyed.record_columns
        exact = [*self._creation.partition_columns, *(() if keyed is None else keyed.exact)]
        if files is None:
            return prepare_for_table(ds, None, never, needed, exact)
        columns = files.columns if keyed is None else keyed.as_read(files.columns)
        return prepare_for_table(ds, columns, _is_longer if files.widens else never, needed, exact)

    def _add(self, schema: pa.Schema, added: list[pa.Schema]) -> None:
        if schema in added:
            raise ConfigError(f"{self} has not taken the columns that these rows have: {schema}")
        added.append(schema)
        logger.info("%s gets the columns that these rows have: %s", self, ", ".join(schema.names))
        self._table.add_columns(schema)

    def append(self, written: W | Unmade, step: Step | None) -> None:
        if not isinstance(written, Unmade):
            self._table.append(written, step)


def _needed(rows: pa.Table, table: pa.Schema, partition_columns: Sequence[str]) -> list[str]:
    """The columns that files need. One without any column of its own would have no rows."""
    plain_first = sorted(table, key=lambda each: pa.types.is_nested(each.type))
    stored = [each.name for each in plain_first if each.name not in partition_columns]
    return [*partition_columns, *(stored[:1] if set(stored).isdisjoint(rows.column_names) else ())]


def _is_longer(old: pa.DataType, new: pa.DataType) -> bool:
    return (old, new) in ((pa.int32(), pa.int64()), (pa.float32(), pa.float64()))


def schema_for(fields: Sequence[pa.Field]) -> pa.Schema:
    """Columns that take the values of all blocks.

    Raises:
        InvalidRecord: there is no such type.
    """
    try:
        schemas = [pa.schema([each]) for each in dict.fromkeys(fields)]
        return pa.unify_schemas([pa.schema([]), *schemas], promote_options="permissive")
    except (pa.ArrowInvalid, pa.ArrowTypeError) as error:
        raise InvalidRecord(f"a new column has types that do not go together: {error}") from error


@contextlib.contextmanager
def _in_order(ds: ray.data.Dataset, is_needed: bool) -> Iterator[None]:
    """Let the results of tasks come in the order of their rows."""
    options = ds.context.execution_options
    before = options.preserve_order
    options.preserve_order = before or is_needed
    try:
        yield
    finally:
        options.preserve_order = before
