"""Helpers for an Iceberg table on disk, with a SQLite catalog into which tests can inject failures."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

import pyarrow as pa
from pyiceberg.catalog.sql import SqlCatalog
from pyiceberg.io.pyarrow import _dataframe_to_data_files
from pyiceberg.table import Table

from raftlog.data.tables.fitting import fit
from raftlog.data.tables.iceberg import IcebergTable, Written
from raftlog.data.tables.positions import Place
from tests.data.tables.table_kit import TOPIC_ID, patient, step

NAME = "shop.orders"

Hook = Callable[[Callable[[], Any]], Any]


class HookedCatalog(SqlCatalog):
    """A catalog that passes each commit to the next function in ``hooks``, as long as any are left."""

    def __init__(self, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self.hooks: list[Hook] = []

    def commit_table(self, *arguments: Any) -> Any:
        def commit() -> Any:
            return super(HookedCatalog, self).commit_table(*arguments)

        return self.hooks.pop(0)(commit) if self.hooks else commit()


def make_catalog(folder: Path) -> HookedCatalog:
    """Create a catalog with one table in this folder, or open it if it already exists."""
    folder.mkdir(parents=True, exist_ok=True)
    catalog = HookedCatalog("test", uri=f"sqlite:///{folder}/catalog.db", warehouse=f"file://{folder}")
    catalog.create_namespace_if_not_exists("shop")
    catalog.create_table_if_not_exists(NAME, schema=pa.schema([("number", pa.int64())]))
    return catalog


def table_in(catalog: SqlCatalog) -> IcebergTable:
    """Return a writer's handle for the table, whose retry backoff takes no real time."""
    return IcebergTable(NAME, catalog, patient())


def written(table: IcebergTable, numbers: range, **columns: Any) -> Written:
    """Write a data file as a write task does, with one row per number and a constant in each extra column."""
    rows = pa.table(
        {"number": pa.array(numbers, pa.int64())}
        | {key: [each] * len(numbers) for key, each in columns.items()}
    )
    loaded = table.load()
    rows = fit(rows, loaded.schema().as_arrow())
    files = list(_dataframe_to_data_files(loaded.metadata, rows, loaded.io)) if numbers else []
    return Written(files, loaded.metadata)


def write(catalog: SqlCatalog, start: int, end: int, group: str = "lake", topic_id: str = TOPIC_ID) -> None:
    """Append one row for each offset from ``start`` to ``end - 1``, with that offset as its number."""
    table = table_in(catalog)
    table.append(written(table, range(start, end)), step(start, end, group, topic_id))


def numbers(catalog: SqlCatalog) -> list[int]:
    """Return the numbers in the table, sorted."""
    found: list[int] = catalog.load_table(NAME).scan().to_arrow()["number"].to_pylist()
    return sorted(found)


def position(catalog: SqlCatalog, group: str = "lake", topic_id: str = TOPIC_ID) -> int | None:
    """Return the group's offset as stored in the table, or None if there is none."""
    return table_in(catalog).positions(step(None, 0, group)).offsets.get(Place(topic_id, 0))


def expire(table: Table) -> None:
    """Remove all snapshots but the current one, as maintenance does."""
    current = table.metadata.current_snapshot_id
    old = [each.snapshot_id for each in table.metadata.snapshots if each.snapshot_id != current]
    table.maintenance.expire_snapshots().by_ids(old).commit()
