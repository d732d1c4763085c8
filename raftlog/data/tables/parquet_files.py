"""Writes Parquet files in Ray tasks. Each file is uploaded whole, so that readers never see a partial
file.
"""

from __future__ import annotations

from collections.abc import Iterable
from functools import partial
from typing import TYPE_CHECKING, Any, Final

import pyarrow as pa
import pyarrow.parquet
from ray.data.datasource import Datasink

from raftlog.data.origin import Origin, dead_letter_table_rejects, prepare_for_table
from raftlog.data.run_settings import run_exactly_once
from raftlog.data.tables.accepting import Risk, check_findings
from raftlog.data.tables.adapting import adapt, warn_of_aliases
from raftlog.data.tables.findings import Findings
from raftlog.data.tables.fitting import extended, fit, with_columns
from raftlog.data.tables.inferred_types import InferredTypes
from raftlog.data.tables.parquet import ParquetFolder, Written, file_prefix
from raftlog.data.tables.running import schema_for, tables_of
from raftlog.data.tables.writing import write_table
from raftlog.data.write_result import WriteResult
from raftlog.errors import ConfigError
from raftlog.schemas.table_rules import TableRules

if TYPE_CHECKING:
    import ray.data

    from raftlog.api.extension import Log
    from raftlog.data.sink import Commit
    from raftlog.data.tables.positions import Positions, Step

RULES: Final = TableRules(omits_empty_siblings=True)


class FilesOfTasks(Datasink[tuple[dict[str, pa.Schema], Findings]]):
    """The Ray datasink that writes each block as one Parquet file.

    Blocks are cast to the folder's schema, because files can be read together only if each column has the
    same type in all of them.

    Args:
        url: The folder's URL.
        pipeline: The name of the consumer group that the rows were read for.
        columns: The schema of the existing files.
        origin: Describes how the rows were read.
        prefix: The prefix of the files' names.
    """

    def __init__(
        self, url: str, pipeline: str | None, columns: pa.Schema, origin: Origin, prefix: str
    ) -> None:
        self._prefix = prefix
        self._origin = origin
        self._url = url
        self._pipeline = pipeline
        self._columns = columns
        self.files: dict[str, pa.Schema] = {}
        self.findings = Findings()

    def write(self, blocks: Iterable[Any], ctx: Any) -> tuple[dict[str, pa.Schema], Findings]:
        """Write the blocks of one task. Return the schema of each new file by file name, and the findings.

        Raises:
            InvalidRecord: See :func:`fit`.
        """
        folder = ParquetFolder(self._url)
        files = {}
        findings = Findings()
        for block in tables_of(blocks):
            # Give the rows the names and types that the folder's files have. ``findings`` counts the records
            # that did not fit the schema, and the values that went to an extra (sibling) column because of
            # their type.
            rows = self._origin.for_table(block, self._columns)
            findings.note_numbers(rows, self._columns, self._origin)
            rows = adapt(rows, self._columns, RULES, self._origin)
            findings.note_unfit(block, self._origin)
            findings.note_siblings(block, rows, self._origin)
            findings.note_unstored(rows, self._origin)
            # Every file gets all of the folder's columns, in the same order, followed by any new ones.
            if columns := extended(self._columns, rows.schema):
                rows = with_columns(fit(rows, columns), columns, columns.names).select(columns.names)
                rows = rows.cast(columns)

            buffer = pa.BufferOutputStream()
            pyarrow.parquet.write_table(rows, buffer)
            # pyarrow's buffers hold signed bytes, which obstore rejects.
            data = memoryview(buffer.getvalue()).cast("B")
            files[folder.write(self._pipeline, data, self._prefix)] = columns
        return files, findings

    def on_write_complete(self, write_result: Any) -> None:
        """Collect the files of all tasks. Ray passes exactly one result per task, even if the task was
        retried.
        """
        self.files = {}
        self.findings = Findings()  # This discards the result of an earlier run.
        for files, findings in filter(None, write_result.write_returns):
            self.files |= files
            self.findings.add(findings)

    def has_output(self, _: None) -> bool:
        """Return whether the tasks of the last run have written a file."""
        return bool(self.files)


class ParquetTarget:
    """A Parquet folder as a write target. Implements :class:`~raftlog.data.tables.writing.Target`.

    Args:
        folder: Commits what the tasks have written.
        pipeline: The name of the consumer group that the rows were read for.
        first: The initial schema, which is used if the folder has no files yet.
        options: Options for ``Dataset.write_datasink``.
        accepted: The problems that do not stop the write.
    """

    def __init__(
        self,
        folder: ParquetFolder,
        pipeline: str | None,
        first: pa.Schema,
        options: dict[str, Any],
        accepted: frozenset[Risk],
    ) -> None:
        self._initial_schema = first
        self._folder = folder
        self._pipeline = pipeline
        self._options = options
        self.result = WriteResult()
        self.upserts = False
        self.accepted = accepted

    def __str__(self) -> str:
        return str(self._folder)

    def positions(self, step: Step) -> Positions:
        return self._folder.positions(step)

    def write(self, ds: ray.data.Dataset, step: Step | None) -> Written:
        """Run the Dataset and write its files. Run it again if its blocks disagree on the type of a new
        column.
        """
        # Start with the columns of the folder's files, or with the initial schema (``_initial_schema``) if it
        # has none.
        columns = before = extended(
            pa.schema([]), self._folder.columns(self._pipeline) or self._initial_schema
        )
        origin = prepare_for_table(ds, columns or None, RULES, accepts_siblings="siblings" in self.accepted)
        types = InferredTypes(str(self), self._initial_schema, "siblings" in self.accepted)
        types.check_read(ds, origin, before)
        prefix = file_prefix(step)

        while True:
            sink = FilesOfTasks(
                self._folder.url, pipeline=self._pipeline, columns=columns, origin=origin, prefix=prefix
            )
            run_exactly_once(ds, partial(ds.write_datasink, sink, **self._options), sink.has_output)
            # The Dataset had no rows.
            if not (schemas := set(sink.files.values())):
                break
            columns = schema_for([field for schema in sink.files.values() for field in schema])
            # The run is good if every file agrees with the combined schema. Otherwise, the next run casts all
            # blocks to it.
            if all(set(extended(schema, columns)) == set(columns) for schema in schemas):
                break

        types.check_new_columns(ds, origin, columns, before)
        types.check_strings(sorted(sink.findings.numbers_as_strings))
        check_findings(str(self), sink.findings, self.accepted)
        warn_of_aliases(str(self), columns, before, origin)
        # The folder itself rejects no rows, but records may have failed to decode with the folder's types.
        dead_letter_table_rejects(ds, {})
        self.result = sink.findings.result()
        return Written(list(sink.files), columns or None, prefix)

    def append(self, written: Written, step: Step | None) -> None:
        self._folder.append(written, step)


def write_parquet(
    ds: ray.data.Dataset,
    folder: str,
    *,
    create: pa.Schema | None,
    accepted: frozenset[Risk],
    commit: Commit | None,
    log: Log | None,
    **options: Any,
) -> WriteResult:
    """Write a Dataset to a folder of Parquet files. See :func:`raftlog.write_parquet`."""
    if unknown := options.keys() & {"key", "delete", "changes", "partition_by", "branch", "keep_history"}:
        raise ConfigError(
            f"{min(unknown)}= is only for Iceberg and Delta tables: write_parquet only adds files to a folder"
        )
    if not isinstance(create, pa.Schema | None):
        raise ConfigError(
            f"create must be a pyarrow.Schema or None, got {create!r}: write_parquet creates a missing "
            "folder without this argument"
        )
    pipeline = None if commit is None else commit[0]
    return write_table(
        ds,
        ParquetTarget(ParquetFolder(folder), pipeline, create or pa.schema([]), options, accepted),
        commit,
        log,
    )
