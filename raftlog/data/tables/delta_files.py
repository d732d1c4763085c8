"""Writes the data files of a Delta table in Ray tasks.

The files go through deltalake's own store, like the commits. Any other client of the store could interpret
``storage_options`` differently, and put the files somewhere else than the log that refers to them.
"""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping
from functools import partial
from time import time_ns
from typing import TYPE_CHECKING, Any, Final
from urllib.parse import unquote
from uuid import uuid4

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.dataset
import pyarrow.fs

from raftlog.data.tables.attempts import ATTEMPTS, LOAD_TIMEOUT_S, GaveUp
from raftlog.data.tables.delta import AddAction, DeltaLog, Written, arrow_schema
from raftlog.data.tables.running import TasksTarget
from raftlog.data.tables.writing import write_table
from raftlog.errors import ConfigError, InvalidRecord

PARTITIONS_PER_WRITE: Final = 512
"""The most partitions that are passed to pyarrow at once, which rejects more than 1,024."""
ROWS_PER_GROUP: Final = 1024 * 1024
"""The size of Parquet's row groups, as in deltalake's own files. By default, pyarrow would end a group after
every 32,768 rows of the input, which takes twice as long to encode.
"""
_NULL_PARTITION: Final = "__HIVE_DEFAULT_PARTITION__"
_PERMANENT_ERRORS: Final = (PermissionError, TypeError, ValueError, pa.ArrowException)

if TYPE_CHECKING:
    import ray.data
    from deltalake import DeltaTable

    from raftlog.api.extension import Log
    from raftlog.data.sink import Commit
    from raftlog.data.tables.accepting import Risk
    from raftlog.data.tables.changes import Changes, Keyed
    from raftlog.data.tables.creation import Creation
    from raftlog.data.write_result import WriteResult
    from raftlog.schemas.nested import Path


class DeltaFiles:
    """Writes Delta data files. Implements :class:`~raftlog.data.tables.running.Files`.

    Args:
        table: The table that the files are written for.
        loaded: The current version of that table.
    """

    def __init__(self, table: DeltaLog, loaded: DeltaTable) -> None:
        self._table = table
        self.columns = arrow_schema(loaded)
        self.partition_columns = list(loaded.metadata().partition_columns)
        self.partition_sources: list[Path] = [(name,) for name in self.partition_columns]
        self.partition_names: frozenset[str] = frozenset()
        self._table_id = str(loaded.metadata().id)

    def write_rows(self, rows: pa.Table, ctx: Any) -> list[Any]:
        """Write rows to data files, and return their add actions.

        Raises:
            InvalidRecord: A binary partition column is not valid UTF-8.
            ConnectionLost: The store does not respond.
        """
        for name in self._partitions_of_bytes():
            try:
                rows.column(name).cast(pa.large_string())
            except pa.ArrowInvalid as error:
                raise InvalidRecord(
                    f"cannot write to the Delta table: partition column {name!r} has bytes that are not "
                    "valid UTF-8, but Delta's partition values must be strings"
                ) from error

        files = []
        for part in _split_by_partitions(rows, self.partition_columns):
            write = partial(self._write_files, part)
            try:
                files += ATTEMPTS.repeat(
                    write, f"write files of {self._table}", LOAD_TIMEOUT_S, _PERMANENT_ERRORS
                )
            except GaveUp as gave_up:
                raise gave_up.unreachable_error(self._table, "store") from gave_up
        return files

    def _write_files(self, rows: pa.Table) -> list[AddAction]:
        """Write one file for each partition of the rows."""
        try:
            return self._write_dataset(rows)
        except OSError as error:
            # deltalake has no class for this error, which must not be retried like a failure of the store.
            if "File name too long" not in str(error):
                raise
            raise InvalidRecord(
                f"cannot write to {self._table}: a value of the partition columns "
                f"({', '.join(self.partition_columns)}) is too long for the name of a folder"
            ) from None

    def _write_dataset(self, rows: pa.Table) -> list[AddAction]:
        files: list[AddAction] = []
        partitions = rows.select(self.partition_columns).schema
        pyarrow.dataset.write_dataset(
            rows,
            "/",
            # Each attempt has its own names. One that was presumed dead could otherwise overwrite a file that
            # is already in the table.
            basename_template=f"part-{uuid4().hex}-{{i}}.parquet",
            format="parquet",
            partitioning=pyarrow.dataset.partitioning(partitions, flavor="hive") if partitions else None,
            filesystem=pyarrow.fs.PyFileSystem(self._table.store()),
            file_visitor=lambda file: files.append(self._add_action(file)),
            existing_data_behavior="overwrite_or_ignore",
            create_dir=False,
            min_rows_per_group=ROWS_PER_GROUP,
            max_rows_per_group=ROWS_PER_GROUP,
        )
        return files

    def _add_action(self, file: pyarrow.dataset.WrittenFile) -> AddAction:
        path = file.path.lstrip("/")
        # Each folder is named column=value, with the value percent-encoded.
        texts = [unquote(folder.rpartition("=")[2]) for folder in path.split("/")[:-1]]
        values = [None if text == _NULL_PARTITION else text for text in texts]
        return AddAction(
            path=path,
            size=file.size,
            partition_values=dict(zip(self.partition_columns, values, strict=True)),
            modification_time=time_ns() // 1_000_000,
            data_change=True,
            stats=json.dumps({"numRecords": file.metadata.num_rows}),
        )

    def written(self, files: list[Any]) -> Written:
        return Written(files, self._table_id)

    def changed(self, changes: Changes) -> Written:
        """Return the changes in the form that is committed.

        Raises InvalidRecord for an empty string in a key that is also a partition column. Delta would store
        it as null, which never matches a key.
        """
        if names := self._partitions_of_bytes():
            raise ConfigError(
                "key= cannot be used for a Delta table that is partitioned by the binary column "
                f"{names[0]!r}, because deltalake would alter its values",
                hint="partition by a string column",
            )
        for name in set(self.partition_columns) & set(changes.deleted.column_names):
            if "" in changes.rows.column(name).unique().to_pylist():
                raise InvalidRecord(
                    f"cannot upsert into the Delta table: key column {name!r} is empty in some rows, but "
                    "Delta stores an empty value in a partition column as null, so later changes to "
                    "these keys would never match"
                )
        return Written([], self._table_id, changes)

    def _partitions_of_bytes(self) -> list[str]:
        return [name for name in self.partition_columns if pa.types.is_binary(self.columns.field(name).type)]


def _split_by_partitions(rows: pa.Table, columns: list[str]) -> Iterator[pa.Table]:
    """Split rows into tables that have at most :data:`PARTITIONS_PER_WRITE` partitions each."""
    if not columns or len(rows) <= PARTITIONS_PER_WRITE:
        yield rows
        return

    names = [str(number) for number in range(len(columns))]
    numbered = rows.select(columns).rename_columns(names).append_column("row", pa.array(np.arange(len(rows))))
    groups = numbered.group_by(names, use_threads=False).aggregate([("row", "list")]).column("row_list")
    if len(groups) <= PARTITIONS_PER_WRITE:
        yield rows
        return
    for start in range(0, len(groups), PARTITIONS_PER_WRITE):
        yield rows.take(pc.list_flatten(groups.slice(start, PARTITIONS_PER_WRITE)))


def _files_of(table: DeltaLog) -> DeltaFiles | None:
    loaded = table.find()
    return None if loaded is None else DeltaFiles(table, loaded)


def write_delta(
    ds: ray.data.Dataset,
    uri: str,
    storage_options: Mapping[str, str] | None,
    creation: Creation | None,
    keyed: Keyed | None,
    keep_history_s: float | None,
    accepted: frozenset[Risk],
    commit: Commit | None,
    log: Log | None,
    options: dict[str, Any],
) -> WriteResult:
    """Write a Dataset to a Delta table. See :func:`raftlog.write_delta`."""
    table = DeltaLog(uri, storage_options, creation=creation, keep_history_s=keep_history_s)
    return write_table(ds, TasksTarget(table, _files_of, creation, keyed, options, accepted), commit, log)
