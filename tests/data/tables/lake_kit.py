"""A helper that writes and reads a table of any supported format, as a user would."""

from __future__ import annotations

from functools import cached_property
from pathlib import Path
from typing import Any

import pyarrow as pa
import pyarrow.parquet
from pyiceberg.catalog import Catalog, load_catalog

import raftlog
from raftlog.data.tables.iceberg_data import read_data_file


class Lake:
    """One table, of the kind "iceberg", "delta" or "parquet"."""

    def __init__(self, kind: str, folder: Path, name: str = "orders") -> None:
        self.kind, self._folder = kind, folder
        self.name = f"shop.{name}" if kind == "iceberg" else str(folder / kind / name)

    @cached_property
    def catalog(self) -> Catalog:
        return load_catalog("lake", uri=f"sqlite:///{self._folder}/catalog.db", warehouse=str(self._folder))

    def write(self, ds: Any, **options: Any) -> raftlog.WriteResult:
        if self.kind == "iceberg":
            options["catalog"] = self.catalog
        return getattr(raftlog, f"write_{self.kind}")(ds, self.name, **options)

    def table(self) -> pa.Table:
        if self.kind == "iceberg":
            table = self.catalog.load_table(self.name)
            files = [read_data_file(table, each, table.schema()) for each in table.scan().plan_files()]
            # The files are read one by one, because a scan would lose null lists.
            return pa.concat_tables(files, promote_options="permissive")
        if self.kind == "delta":
            # Imported here, because one environment of `make lowest` tests Iceberg without deltalake.
            from deltalake import DeltaTable

            return DeltaTable(self.name).to_pyarrow_table()
        files = [pyarrow.parquet.read_table(each) for each in raftlog.parquet_files(self.name)]
        return pa.concat_tables(files, promote_options="permissive")

    def version(self) -> int:
        """Return the current snapshot of an Iceberg table, or the version of a Delta table."""
        if self.kind == "iceberg":
            return self.catalog.load_table(self.name).current_snapshot().snapshot_id
        from deltalake import DeltaTable

        return DeltaTable(self.name).version()

    def roll_back(self, version: int) -> None:
        if self.kind == "iceberg":
            self.catalog.load_table(self.name).manage_snapshots().rollback_to_snapshot(version).commit()
        else:
            from deltalake import DeltaTable

            DeltaTable(self.name).restore(version)

    def rows(self, *columns: str) -> list[tuple[Any, ...]]:
        """Return these columns of all rows as tuples, sorted by the first column."""
        rows = self.table().select(columns).sort_by(columns[0]).to_pylist()
        return [tuple(row.values()) for row in rows]
