"""Tests that the result of a table write reports possible problems, such as dropped columns or missing
records.
"""

from __future__ import annotations

from typing import Any

import pyarrow as pa
import pytest

import raftlog
from raftlog import WriteResult
from raftlog.data import source
from raftlog.errors import ConfigError, InvalidRecord
from tests.data.tables.lake_kit import Lake
from tests.data.tables.local_kit import Feed, LocalDataset, kinds


@pytest.fixture
def read(feed: Feed, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(source, "dataset_of", LocalDataset.reading)
    monkeypatch.setattr(source, "check_ray", lambda: None)
    return lambda: raftlog.read_topic(
        feed.name, group=feed.name, schema="json", record_columns=[], log=feed.log
    )


def write(feed: Feed, ds: Any, lake: Lake | None = None, **options: Any) -> WriteResult:
    return (lake or feed.lake).write(
        ds, create=True, commit=(feed.name, raftlog.offsets_of(ds)), log=feed.log, **options
    )


@pytest.mark.slow
@kinds("iceberg", "delta", "parquet")
def test_values_in_siblings_are_counted_in_every_write(feed: Feed) -> None:
    assert feed.step({"price": 10, "to": {"zip": 1}, "items": [{"n": 1}]}) == WriteResult()
    odd = {"price": 10.5, "to": {"zip": "LS1"}, "items": [{"n": "a"}, {"n": 1}, {"n": "b"}]}
    assert feed.step(odd, {"price": 1.5}, {"price": 2}, accept="siblings").sibling_values == {
        "price__double": 2,
        "to.zip__text": 1,
        "items.n__text": 2,
    }
    assert feed.step({"price": 3.5}) == WriteResult(sibling_values={"price__double": 1})
    assert feed.step({"price": 3}) == WriteResult()
    problems = [each for each in raftlog.health(feed.log).problems if f"group {feed.name} " in each.what]
    assert [(each.kind, "sibling columns" in each.what) for each in problems] == [("table", True)]
    feed.log.acknowledge([each.id for each in feed.log.describe_cluster().losses if each.group == feed.name])
    feed.step({"price": 4})
    assert not [each for each in raftlog.health(feed.log).problems if f"group {feed.name} " in each.what]


@pytest.mark.slow
@kinds("iceberg")
def test_siblings_inside_a_map_are_counted(feed: Feed) -> None:
    table = pa.schema({"m": pa.map_(pa.string(), pa.struct({"n": pa.int64(), "n__text": pa.string()}))})
    assert feed.step({"m": {"a": {"n": "x"}, "b": {"n": 1}}}, create=table).sibling_values == {"m.n__text": 1}


@pytest.mark.slow
@kinds("delta", "parquet")
def test_sibling_column_that_a_transformation_drops_is_reported(feed: Feed) -> None:
    def only_zip(batch: LocalDataset) -> LocalDataset:
        return batch.map_batches(lambda rows: rows.select(["zip"]), "pyarrow")

    assert feed.step({"zip": 1, "other": "a"}, through=only_zip) == WriteResult()
    result = feed.step({"zip": "LS1", "other": "a"}, through=only_zip, accept="siblings")
    assert result.dropped_siblings == {"zip__text"}

    feed.step({"zip": "LS2"}, accept="siblings")
    with pytest.raises(InvalidRecord, match="a transformation has dropped 'zip__text'"):
        feed.step({"zip": "LS3"}, through=only_zip)
    feed.run(through=lambda batch: batch.map_batches(lambda rows: rows, "pyarrow"))
    assert {*feed.lake.table()["zip__text"].to_pylist()} == {None, "LS2", "LS3"}


@kinds("delta")
def test_write_without_commit_is_reported(feed: Feed, read: Any) -> None:
    feed.send('{"id": 1}')
    assert feed.lake.write(read().materialize(), create=True, commit=None) == WriteResult(
        uncommitted_group=feed.name
    )
    assert feed.lake.write(LocalDataset.of(pa.table({"id": [2]}))) == WriteResult()


@kinds("delta")
def test_records_that_a_new_table_lacks_are_reported(feed: Feed, read: Any, tmp_path: Any) -> None:
    feed.send('{"id": 1}', '{"id": 2}')
    assert write(feed, read()) == WriteResult()
    feed.send('{"id": 3}')
    later = Lake("delta", tmp_path, "later")
    with pytest.raises(ConfigError, match="would lack up to 2"):
        write(feed, read(), later)
    assert write(feed, read(), later, accept="late-start") == WriteResult(skipped={(feed.name, 0): range(2)})
    assert later.rows("id") == [(3,)]


@kinds("delta")
def test_records_that_the_group_consumed_before_its_first_table_are_reported(
    feed: Feed, read: Any, log: Any
) -> None:
    feed.send('{"id": 1}', '{"id": 2}', '{"id": 3}')
    log.commit_offsets(feed.name, {(feed.name, 0): 2})
    with pytest.raises(ConfigError, match="would lack up to 2"):
        write(feed, read())
    assert write(feed, read(), accept="late-start") == WriteResult(skipped={(feed.name, 0): range(2)})
    feed.send('{"id": 4}')
    assert write(feed, read()) == WriteResult()


@kinds("delta")
def test_reset_that_loads_nothing_again_is_reported(
    feed: Feed, read: Any, caplog: pytest.LogCaptureFixture
) -> None:
    feed.send('{"id": 1}', '{"id": 2}')
    write(feed, read())
    feed.log.reset_offsets(feed.name, feed.name, "earliest")
    assert write(feed, read()) == WriteResult(already_written={(feed.name, 0): range(2)})
    assert "roll the table back" in caplog.text
    assert write(feed, read()) == WriteResult()


@kinds("delta")
def test_transformation_must_keep_the_tombstones(feed: Feed) -> None:
    with pytest.raises(ConfigError, match="no boolean column '_tombstone'"):
        feed.step(
            {"id": 1},
            key="id",
            through=lambda ds: ds.map_batches(lambda rows: rows.select(["id"]), "pyarrow"),
        )


@pytest.mark.quick_cases("kind1-delta")
@kinds("iceberg", "delta", "parquet")
@pytest.mark.parametrize("kind", [pa.float32(), pa.float64()])
def test_nan_and_null_stay_apart_in_numpy_batches(feed: Feed, kind: pa.DataType) -> None:
    schema = pa.schema({"id": pa.int64(), "x": kind, "in": pa.struct({"x": kind}), "all": pa.list_(kind)})
    values = [
        {"id": n, "x": x, "in": {"x": x}, "all": [x] * (n + 1)} for n, x in enumerate(["NaN", None, 1.5])
    ]

    def doubled(batch: LocalDataset) -> LocalDataset:
        return batch.map_batches(lambda rows: rows | {"twice": rows["x"] * 2})

    feed.step(*values, reading={"schema": schema}, through=doubled)
    nan = float("nan")
    assert repr(feed.lake.rows("id", "x", "twice", "in", "all")) == repr(
        [
            (0, nan, nan, {"x": nan}, [nan]),
            (1, None, None, {"x": None}, [None] * 2),
            (2, 1.5, 3.0, {"x": 1.5}, [1.5] * 3),
        ]
    )


@kinds("delta")
def test_rows_that_a_tombstone_could_not_delete_are_counted(feed: Feed, read: Any) -> None:
    feed.send('{"id": "ada"}', key=b"ada")
    feed.send('{"id": "bob"}', key=b'"bob"')
    ds = read()
    commit = (feed.name, raftlog.offsets_of(ds))
    assert feed.lake.write(
        ds, create=True, key="id", accept="unmatched-keys", commit=commit, log=feed.log
    ) == WriteResult(unmatched_keys=1)
