"""Lets Ray's tasks write the data files of an Iceberg table. Ray's own datasink does that; the commit is
ours."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import pyarrow as pa
from ray.data._internal.datasource.iceberg_datasink import IcebergDatasink

from raftlog.data.tables.fitting import with_columns
from raftlog.data.tables.iceberg import AnyCatalog, IcebergTable, Written
from raftlog.data.tables.iceberg_nulls import keep_nulls
from raftlog.data.tables.iceberg_removal import Removal, files_with
from raftlog.data.tables.running import TasksTarget
from raftlog.data.tables.writing import write_table

if TYPE_CHECKING:
    import ray.data
    from pyiceberg.table import Table

    from raftlog import Log
    from raftlog.data.sink import Commit
    from raftlog.data.tables.changes import Changes, Keyed
    from raftlog.data.tables.creation import Creation


class IcebergFiles(IcebergDatasink):
    """Ray's datasink without its commit. See :class:`~raftlog.data.tables.running.Files`.

    Args:
        table: for which the files are.
    """

    widens = True

    def __init__(self, table: Table) -> None:
        super().__init__(".".join(table.name()))
        self._io, self._table_metadata = table.io, table.metadata
        schema = table.schema()
        self.columns: pa.Schema = schema.as_arrow()
        sources = [schema.find_column_name(each.source_id) or "" for each in table.spec().fields]
        self.partition_columns = [
            name for name in self.columns.names if any(f"{each}.".startswith(f"{name}.") for each in sources)
        ]

    def write_rows(self, rows: pa.Table, ctx: Any) -> list[Any]:
        keep_nulls()
        return list(self.write([rows], ctx).data_files)

    def written(self, files: list[Any]) -> Written:
        return Written(files, self._table_metadata)

    def changed(self, changes: Changes) -> Written:
        rows = with_columns(changes.rows, self.columns, self.partition_columns)
        files = files_with(rows, self._table_metadata, self._io)
        return Written(files, self._table_metadata, Removal(changes.keys))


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
    commit: Commit | None,
    log: Log | None,
    options: dict[str, Any],
) -> None:
    """See :func:`raftlog.write_iceberg`."""
    table = IcebergTable(name, catalog, branch=branch, creation=creation)
    write_table(ds, TasksTarget(table, _files_of, keyed, options), commit, log)
