"""Writes the data files of an Iceberg table in Ray tasks."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Any, Final

import pyarrow as pa
from pyiceberg.types import StructType

from raftlog.data.tables.attempts import ATTEMPTS, LOAD_TIMEOUT_S, GaveUp
from raftlog.data.tables.fitting import with_columns
from raftlog.data.tables.iceberg import PERMANENT_ERRORS, AnyCatalog, IcebergTable, Written
from raftlog.data.tables.iceberg_data import write_data_files
from raftlog.data.tables.iceberg_removal import Removal
from raftlog.data.tables.running import TasksTarget
from raftlog.data.tables.writing import write_table
from raftlog.errors import ConnectionLost

if TYPE_CHECKING:
    import ray.data
    from pyiceberg.schema import Schema
    from pyiceberg.table import Table

    from raftlog.api.extension import Log
    from raftlog.data.sink import Commit
    from raftlog.data.tables.accepting import Risk
    from raftlog.data.tables.changes import Changes, Keyed
    from raftlog.data.tables.creation import Creation
    from raftlog.data.write_result import WriteResult
    from raftlog.schemas.nested import Path

_PERMANENT_ERRORS: Final = (*PERMANENT_ERRORS, PermissionError)


class IcebergFiles:
    """Writes Iceberg data files. Implements :class:`~raftlog.data.tables.running.Files`.

    Args:
        table: The table that the files are written for.
    """

    def __init__(self, table: Table) -> None:
        self._name = ".".join(table.name())
        self._io = table.io
        self._table_metadata = table.metadata
        schema = table.schema()
        self.columns: pa.Schema = schema.as_arrow()
        self.partition_names = frozenset(
            field.name for spec in table.specs().values() for field in spec.fields
        )
        sources = [schema.find_column_name(field.source_id) or "" for field in table.spec().fields]
        # A partition field may come from a nested field, whose dotted path begins with the name of its
        # column.
        self.partition_columns = [
            name
            for name in self.columns.names
            if any(f"{source}.".startswith(f"{name}.") for source in sources)
        ]
        paths = (_path_to(schema, field.source_id) for field in table.spec().fields)
        self.partition_sources = [path for path in paths if path]

    def write_rows(self, rows: pa.Table, ctx: Any) -> list[Any]:
        """Write rows to data files and return the files. Raise ConnectionLost if the store does not
        respond.
        """
        write = partial(write_data_files, rows, self._table_metadata, self._io)
        try:
            return ATTEMPTS.repeat(
                write, f"write files of table {self._name}", LOAD_TIMEOUT_S, _PERMANENT_ERRORS
            )
        except GaveUp as gave_up:
            raise ConnectionLost(
                f"cannot write files to the store of table {self._name} ({gave_up})"
            ) from gave_up

    def written(self, files: list[Any]) -> Written:
        return Written(files, self._table_metadata)

    def changed(self, changes: Changes) -> Written:
        rows = with_columns(changes.rows, self.columns, self.partition_columns)
        return Written(self.write_rows(rows, None), self._table_metadata, Removal(changes.keys))


def _path_to(struct: Schema | StructType, field_id: int) -> Path:
    """Return the names that lead to a field through structs, or no names if there is no such field."""
    for field in struct.fields:
        if field.field_id == field_id:
            return (field.name,)
        if isinstance(field.field_type, StructType) and (inner := _path_to(field.field_type, field_id)):
            return (field.name, *inner)
    return ()


def _files_of(table: IcebergTable) -> IcebergFiles | None:
    loaded = table.find()
    return None if loaded is None else IcebergFiles(loaded)


def write_iceberg(
    ds: ray.data.Dataset,
    name: str,
    catalog: AnyCatalog,
    branch: str,
    creation: Creation | None,
    keyed: Keyed | None,
    keep_history_s: float | None,
    accepted: frozenset[Risk],
    commit: Commit | None,
    log: Log | None,
    options: dict[str, Any],
) -> WriteResult:
    """Write a Dataset to an Iceberg table. See :func:`raftlog.write_iceberg`."""
    table = IcebergTable(name, catalog, branch=branch, creation=creation, keep_history_s=keep_history_s)
    return write_table(ds, TasksTarget(table, _files_of, creation, keyed, options, accepted), commit, log)
