"""Tests writing topics to Delta tables and Parquet folders on a real Ray cluster."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pyarrow as pa
import pytest
import ray.data
from deltalake import DeltaTable

import raftlog
from raftlog.data.tables import writing
from raftlog.errors import InvalidRecord, StaleOffsets
from tests.data.data_kit import dies_once, fill, positions

pytestmark = [pytest.mark.ray, pytest.mark.usefixtures("ray_data")]


def parse(batch: dict[str, Any]) -> dict[str, Any]:
    return {"number": [int(value) for value in batch["value"]], "digit": batch["key"]}


def write(batch: Any, where: str, to: Any, log: raftlog.Log) -> None:
    to(batch.map_batches(parse), where, commit=("lake", raftlog.offsets_of(batch)), log=log)


def numbers(where: str, to: Any) -> list[int]:
    files = DeltaTable(where).file_uris() if to is raftlog.write_delta else raftlog.parquet_files(where)
    return sorted(row["number"] for row in ray.data.read_parquet(files).take_all())


@pytest.mark.parametrize("to", [raftlog.write_delta, raftlog.write_parquet])
def test_stream_is_written_to_the_table(
    log: raftlog.Log, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, to: Any
) -> None:
    topic, where, marker = to.__name__, str(tmp_path / "lake"), tmp_path / "died"
    fill(log, topic, range(300), partitions=2)
    if to is raftlog.write_delta:
        DeltaTable.create(where, pa.schema([("number", pa.int32())]))
    with monkeypatch.context() as dying:
        dying.setattr(writing, "_try_commit_offsets", lambda *_: None)
        write(raftlog.read_topic(topic, group="lake", end=50, log=log), where, to, log)
    assert positions(log, "lake", [(topic, 0)]) == {}
    for batch in raftlog.stream(topic, group="lake", max_rows=150, until="end", log=log):
        write(batch.map_batches(dies_once(marker, b"177"), batch_format="pyarrow"), where, to, log)
    assert marker.exists()
    assert numbers(where, to) == [*range(300)]
    with pytest.raises(StaleOffsets):
        write(raftlog.read_topic(topic, log=log), where, to, log)
    to(raftlog.read_topic(topic, log=log).map_batches(parse), where)
    assert numbers(where, to) == sorted([*range(300)] * 2), (
        "without commit=, the call should append all rows again"
    )


def test_a_folder_may_be_a_path_object(tmp_path: Path) -> None:
    rows = ray.data.from_items([{"number": 7}])
    raftlog.write_parquet(rows, tmp_path / "files")
    raftlog.write_delta(rows, tmp_path / "delta", create=True)
    assert ray.data.read_parquet(raftlog.parquet_files(tmp_path / "files")).take_all() == [{"number": 7}]
    assert numbers(str(tmp_path / "delta"), raftlog.write_delta) == [7]


def test_rows_that_do_not_match_a_delta_table_are_rejected(log: raftlog.Log, tmp_path: Path) -> None:
    where = str(tmp_path / "lake")
    DeltaTable.create(where, pa.schema([("number", pa.int32())]))
    with pytest.raises(InvalidRecord, match="column 'number' has type"):
        raftlog.write_delta(ray.data.from_items([{"number": 2**40}]), where)
    assert DeltaTable(where).version() == 0
