"""Removes rows from an Iceberg table by key, by rewriting the affected data files without them
(copy-on-write).
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import pyarrow as pa
import pyarrow.compute as pc
from pyiceberg.expressions import AlwaysTrue, And, GreaterThanOrEqual, LessThanOrEqual

from raftlog.data.tables.changes import rows_without_keys
from raftlog.data.tables.iceberg_data import read_data_file, write_data_files

if TYPE_CHECKING:
    from pyiceberg.manifest import DataFile
    from pyiceberg.table import FileScanTask, Table
    from pyiceberg.table.snapshots import Snapshot


class Removal:
    """Finds and rewrites the data files that contain any of the given keys.

    Each commit attempt calls :meth:`files` again, because other writers may have changed the table.

    Args:
        keys: The keys to remove, with the table's types.
    """

    def __init__(self, keys: pa.Table) -> None:
        self._keys = keys
        self._rewritten_files: dict[tuple[str, ...], list[DataFile] | None] = {}
        """Caches the result of rewriting each data file without the removed keys.

        A cache key consists of the paths of a data file and its delete files. The value lists the new files
        with the remaining rows, or is None if the data file needed no rewrite.
        """

    def files(self, table: Table, head: Snapshot | None) -> tuple[list[DataFile], list[DataFile]]:
        """Return the files in the snapshot ``head`` that contain any of the keys, and the new files that
        replace them.
        """
        removed: list[DataFile] = []
        added: list[DataFile] = []
        if head is None:
            return removed, added
        for task in table.scan(self._key_range_filter(), snapshot_id=head.snapshot_id).plan_files():
            name = (task.file.file_path, *sorted(each.file_path for each in task.delete_files))
            if name not in self._rewritten_files:
                self._rewritten_files[name] = self._rewrite(table, task)
            if (rest := self._rewritten_files[name]) is not None:
                removed.append(task.file)
                added += rest
        return removed, added

    def _key_range_filter(self) -> Any:
        """Return a min/max filter on the key columns, which lets the scan skip most files that have none of
        the keys.
        """
        bounds: list[Any] = []
        for name, column in zip(self._keys.column_names, self._keys.columns, strict=True):
            low, high = pc.min_max(column).as_py().values() if _has_literals(column.type) else (None, None)
            if low is not None:
                bounds += [GreaterThanOrEqual(name, low), LessThanOrEqual(name, high)]  # type: ignore[call-arg,arg-type]
        return And(AlwaysTrue(), *bounds) if bounds else AlwaysTrue()

    def _rewrite(self, table: Table, task: FileScanTask) -> list[DataFile] | None:
        keys = read_data_file(table, task, table.schema().select(*self._keys.column_names))
        kept = rows_without_keys(keys, self._keys)
        if len(kept) == len(keys):
            return None
        if not len(kept):
            return []
        return write_data_files(
            read_data_file(table, task, table.schema()).take(kept), table.metadata, table.io
        )


def _has_literals(kind: pa.DataType) -> bool:
    checks = (pa.types.is_integer, pa.types.is_string, pa.types.is_large_string, pa.types.is_large_binary)
    return any(check(kind) for check in checks)
