"""Helpers that write topics to tables without Ray, by running the tasks in this process."""

from __future__ import annotations

import json
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from uuid import uuid4

import pyarrow as pa
import pytest
import ray
from ray.data import DataContext
from ray.data.block import BlockAccessor

import raftlog
from raftlog.data import batch_use, block_watch
from raftlog.data.read_note import ReadNote
from raftlog.data.source import TopicDatasource
from tests.data.tables.lake_kit import Lake


def kinds(*names: str) -> Any:
    """Parametrize a test's ``feed`` fixture with each of these table formats."""
    return pytest.mark.parametrize("feed", names, indirect=True)


class LocalDataset:
    """A stand-in for the parts of a Ray Dataset that table writes use. Each block stands for one task."""

    def __init__(self, blocks: Callable[[], list[pa.Table]], context: Any = None, **operator: Any) -> None:
        self._blocks = blocks
        self.context = (context or DataContext.get_current()).copy()
        self._logical_plan = SimpleNamespace(dag=SimpleNamespace(**{"input_dependencies": []} | operator))
        batch_use.note_created(self)

    @classmethod
    def of(cls, *blocks: pa.Table) -> LocalDataset:
        return cls(lambda: list(blocks))

    @classmethod
    def reading(cls, source: TopicDatasource, options: Any) -> LocalDataset:
        """Return a LocalDataset that reads ``source``. Tests patch this in for ``dataset_of``."""
        ds: Any = cls(
            lambda: [rows for task in source.get_read_tasks(1) for rows in task()], datasource=source
        )
        ReadNote(source.group, None if source.typed is None else source.typed.described).attach(ds)
        return ds

    def map_batches(self, fn: Callable[[Any], Any], batch_format: str = "numpy") -> LocalDataset:
        def mapped(rows: pa.Table) -> pa.Table:
            return BlockAccessor.batch_to_block(
                fn(BlockAccessor.for_block(rows).to_batch_format(batch_format))
            )

        operator = {"input_dependencies": [self._logical_plan.dag], "fn": fn, "batch_format": batch_format}
        return LocalDataset(lambda: [*map(mapped, self._blocks())], self.context, **operator)

    def _run(self) -> list[pa.Table]:
        """Return the blocks. If another test has started Ray, also show them to the watch, as tasks do."""
        watch = self.context.get_config(block_watch.WATCH_KEY)
        blocks = self._blocks()
        if watch is not None and ray.is_initialized():
            blocks = list(block_watch._recorded(blocks, f"{watch}:{uuid4().hex}"))
        batch_use.note_started(self)()
        return blocks

    def materialize(self) -> LocalDataset:
        blocks = self._run()
        return LocalDataset(lambda: blocks, self.context)

    def count(self) -> int:
        return sum(map(len, self._run()))

    def column(self, name: str) -> list[Any]:
        return [each for rows in self._run() for each in rows[name].to_pylist()]

    def write_datasink(self, sink: Any) -> None:
        returned = [sink.write([rows], SimpleNamespace(task_idx=0, kwargs={})) for rows in self._run()]
        sink.on_write_complete(SimpleNamespace(write_returns=returned))


class Feed:
    """A topic and the table that it is written to. The topic and the group are named after the test's
    folder.
    """

    def __init__(self, log: raftlog.Log, folder: Path, kind: str) -> None:
        self.log, self.name, self.lake = log, folder.name, Lake(kind, folder)
        self.group = self.name
        log.create_topic(self.name)
        self._stream: Any = None

    def send(self, *values: str | None, key: bytes | None = None) -> None:
        with self.log.producer() as producer:
            for value in values:
                producer.send(self.name, value and value.encode(), key=key)

    def run(self, reading: Any = None, through: Any = None, **options: Any) -> None:
        """Write the topic to the table, up to its end. If given, ``through`` transforms each batch first."""
        reading = {"schema": "json", "record_columns": []} | (reading or {})
        options = ({} if self.lake.kind == "parquet" else {"create": True}) | options
        for batch in raftlog.stream(self.name, group=self.group, until="end", log=self.log, **reading):
            commit = (self.group, raftlog.offsets_of(batch))
            self.lake.write(through(batch) if through else batch, commit=commit, log=self.log, **options)

    def step(self, *values: Any, reading: Any = None, through: Any = None, **options: Any) -> Any:
        """Send values as JSON, and write them as the next batch of a stream that keeps running."""
        self.send(*(each if isinstance(each, str | None) else json.dumps(each) for each in values))
        if self._stream is None:
            reading = {"schema": "json", "record_columns": [], "max_seconds": 0.001} | (reading or {})
            self._stream = raftlog.stream(self.name, group=self.group, log=self.log, **reading)
        batch = next(self._stream)
        options = ({} if self.lake.kind == "parquet" else {"create": True}) | options
        commit = (self.group, raftlog.offsets_of(batch))
        return self.lake.write(through(batch) if through else batch, commit=commit, log=self.log, **options)
