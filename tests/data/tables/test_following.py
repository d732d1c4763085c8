"""Each record reaches each table once, also with several tables per stream, rollbacks and retention."""

from __future__ import annotations

import contextlib
import shlex
import shutil
from pathlib import Path
from typing import Any

import pyarrow.parquet
import pytest

import raftlog
from raftlog.data import streaming
from raftlog.errors import ConfigError, OffsetOutOfRange, StaleOffsets
from tests.data.data_kit import fill, positions

pytestmark = [pytest.mark.ray, pytest.mark.slow, pytest.mark.usefixtures("ray_data")]


class Died(Exception):
    """Raised to simulate the death of the program."""


class Pipeline:
    """Writes a topic to Parquet folders. The topic and the group are named after the test's folder."""

    def __init__(self, log: raftlog.Log, folder: Path) -> None:
        self.log, self.folder, self.name = log, folder, folder.name

    def stream(self, **options: Any) -> Any:
        options = {"until": "end"} | options
        return raftlog.stream(self.name, group=self.name, columns=["value"], log=self.log, **options)

    def run(self, *tables: str | None, materialize: bool = False, accept: Any = (), **options: Any) -> None:
        """Write each batch to these tables in order. A None in ``tables`` makes the program die at that
        point.
        """
        with contextlib.suppress(Died):
            for batch in self.stream(**options):
                commit = (self.name, raftlog.offsets_of(batch))
                rows = batch.materialize() if materialize else batch
                for table in tables:
                    if table is None:
                        raise Died
                    raftlog.write_parquet(
                        rows, str(self.folder / table), commit=commit, accept=accept, log=self.log
                    )

    def run_once(self, *tables: str, materialize: bool = False, accept: Any = ()) -> None:
        """Write to these tables with a single ``read_topic`` instead of a stream."""
        ds = raftlog.read_topic(self.name, group=self.name, columns=["value"], log=self.log)
        commit, rows = (self.name, raftlog.offsets_of(ds)), ds.materialize() if materialize else ds
        for table in tables:
            raftlog.write_parquet(rows, str(self.folder / table), commit=commit, accept=accept, log=self.log)

    def fill(self, values: range, partitions: int = 2) -> None:
        fill(self.log, self.name, values, partitions)

    def numbers(self, table: str) -> list[int]:
        files = raftlog.parquet_files(str(self.folder / table))
        return sorted(
            int(value) for each in files for value in pyarrow.parquet.read_table(each)["value"].to_pylist()
        )

    def roll_back(self, table: str) -> None:
        """Undo the table's last batch by deleting its newest manifest."""
        max((self.folder / table).glob("_raftlog/*/*.json")).unlink()


@pytest.fixture
def pipeline(log: raftlog.Log, tmp_path: Path) -> Pipeline:
    return Pipeline(log, tmp_path)


@pytest.mark.parametrize("materialize", [False, True])
def test_a_crash_between_two_tables_loses_and_repeats_nothing(pipeline: Pipeline, materialize: bool) -> None:
    for start in (0, 20):  # The program dies once in its very first batch, and once in a later one.
        pipeline.fill(range(start, start + 10))
        pipeline.run("a", None, materialize=materialize)
        pipeline.fill(range(start + 10, start + 20))
        pipeline.run("a", None, materialize=materialize)
        pipeline.run("a", "b", materialize=materialize)
        assert pipeline.numbers("a") == pipeline.numbers("b") == [*range(start + 20)]


@pytest.mark.parametrize("materialize", [False, True])
def test_one_shot_read_catches_up_a_table_that_was_left_behind(pipeline: Pipeline, materialize: bool) -> None:
    for start in (0, 20):
        pipeline.fill(range(start, start + 10))
        pipeline.run_once("a", materialize=materialize)
        pipeline.fill(range(start + 10, start + 20))
        if materialize:
            with pytest.raises(StaleOffsets) as raised:
                pipeline.run_once("a", "b", materialize=True)
            assert "once without materialize()" in str(raised.value.hint)
        pipeline.run_once("a", "b")
        assert pipeline.numbers("a") == pipeline.numbers("b") == [*range(start + 20)]


def test_one_shot_reads_write_to_a_table_per_day(pipeline: Pipeline) -> None:
    pipeline.fill(range(10))
    pipeline.run_once("all", "monday")
    pipeline.fill(range(10, 20))
    pipeline.run_once("all")  # The program dies before it writes Tuesday's table.
    pipeline.fill(range(20, 30))
    pipeline.run_once("all", "tuesday", accept="late-start")
    found = [pipeline.numbers(each) for each in ("all", "monday", "tuesday")]
    assert found == [[*range(30)], [*range(10)], [*range(10, 30)]]


def test_one_of_two_tables_is_rolled_back(pipeline: Pipeline) -> None:
    pipeline.fill(range(20))
    pipeline.run("a", "b", max_rows=12)
    pipeline.roll_back("b")
    pipeline.run("a", "b")
    assert pipeline.numbers("a") == pipeline.numbers("b") == [*range(20)], (
        "the rolled-back table should catch up even though no new record arrived"
    )
    shutil.rmtree(pipeline.folder / "a")
    pipeline.fill(range(20, 30))
    with pytest.raises(StaleOffsets):
        pipeline.run("b", "a", materialize=True)
    pipeline.run("b", "a", materialize=True)
    assert pipeline.numbers("a") == pipeline.numbers("b") == [*range(30)], (
        "the deleted table should be rebuilt in full"
    )


def test_recreated_table_starts_at_its_original_offset(pipeline: Pipeline) -> None:
    pipeline.fill(range(10), partitions=1)
    pipeline.run("a", start=4)
    shutil.rmtree(pipeline.folder / "a")
    pipeline.run("a")
    assert pipeline.numbers("a") == [*range(4, 10)]
    pipeline.fill(range(10, 15), partitions=1)
    with pytest.raises(ConfigError, match="accept='late-start'"):
        pipeline.run("tomorrow")
    pipeline.run("tomorrow", accept="late-start")
    assert pipeline.numbers("tomorrow") == [*range(10, 15)], (
        "a table with a new name should start at the group's offsets"
    )


def test_an_idle_stream_finds_a_rollback(pipeline: Pipeline, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(streaming, "TABLE_CHECK_INTERVAL_S", 0.0)
    pipeline.fill(range(10))
    stream, folder = pipeline.stream(until=None, max_seconds=0.01), str(pipeline.folder / "a")
    for turn, batch in zip(range(3), stream, strict=False):
        if turn == 1:
            pipeline.roll_back("a")
        raftlog.write_parquet(
            batch, folder, commit=(pipeline.name, raftlog.offsets_of(batch)), log=pipeline.log
        )
    assert pipeline.numbers("a") == [*range(10)]


def test_group_offset_follows_a_single_table_immediately(pipeline: Pipeline) -> None:
    pipeline.fill(range(5), partitions=1)
    pipeline.run("a")
    pipeline.fill(range(5, 10), partitions=1)
    pipeline.run("a", None)
    assert positions(pipeline.log, pipeline.name, [(pipeline.name, 0)]) == {(pipeline.name, 0): 10}


def send(pipeline: Pipeline, partition: int, values: range) -> None:
    pipeline.log.create_topic(pipeline.name, partitions=2, exist_ok=True)
    with pipeline.log.producer() as producer:
        for value in values:
            producer.send(pipeline.name, b"%d" % value, partition=partition)


def test_a_group_that_retention_has_overtaken_repeats_nothing(pipeline: Pipeline) -> None:
    send(pipeline, 0, range(10))
    send(pipeline, 1, range(100, 110))
    pipeline.run("a", "b")
    send(pipeline, 0, range(10, 20))
    pipeline.log.delete_records(pipeline.name, {(pipeline.name, 0): 15})
    with pytest.raises(OffsetOutOfRange, match=r"were removed before group .* processed them") as raised:
        pipeline.run("a", "b")
    eval(str(raised.value.hint).partition("call ")[2], {"log": pipeline.log})
    pipeline.run("a", "b")
    assert pipeline.numbers("a") == pipeline.numbers("b") == [*range(10), *range(15, 20), *range(100, 110)]


def test_a_table_that_retention_has_overtaken_can_continue(pipeline: Pipeline) -> None:
    send(pipeline, 0, range(10))
    send(pipeline, 1, range(100, 110))
    pipeline.run("a")
    send(pipeline, 0, range(10, 20))
    pipeline.run("a")
    pipeline.roll_back("a")
    pipeline.log.delete_records(pipeline.name, {(pipeline.name, 0): 20})
    send(pipeline, 0, range(20, 25))
    with pytest.raises(OffsetOutOfRange, match="lacks records 10 to 19") as raised:
        pipeline.run("a")
    *command, group, topic, _, to, _, _, cluster = shlex.split(str(raised.value.hint).split("`")[-2])
    assert (command, cluster) == (["raftlog", "groups", "reset"], pipeline.log.name)
    pipeline.log.reset_offsets(group, topic, to, create=True)  # type: ignore[arg-type]
    pipeline.run("a", max_rows=8)
    assert pipeline.numbers("a") == [*range(10), *range(20, 25), *range(100, 110)]
