"""Tests the cases in which writing to Delta needs more than Ray's datasink or deltalake's merge."""

from __future__ import annotations

from functools import partial
from importlib.metadata import version
from typing import Any

import pyarrow as pa
import pytest
from deltalake import DeltaTable
from packaging.version import Version

from raftlog.data.tables.delta import DeltaLog
from raftlog.errors import ConfigError
from tests.data.tables.local_kit import Feed, LocalDataset, kinds


def write(feed: Feed, columns: dict[str, Any], **options: Any) -> None:
    feed.lake.write(LocalDataset.of(pa.table(columns)), create=True, **options)


@pytest.mark.slow
@kinds("delta")
def test_upsert_leaves_one_row_for_a_duplicated_key(feed: Feed) -> None:
    write(feed, {"id": ["a", "a", "b", "c", "c"], "n": [1, 2, 3, 4, 4]})
    write(feed, {"id": ["a", "b", "d"], "n": [5, 6, 7]}, key="id", delete=None)
    assert feed.lake.rows("id", "n") == [("a", 5), ("b", 6), ("c", 4), ("c", 4), ("d", 7)]


@pytest.mark.slow
@kinds("delta")
def test_block_may_have_more_partitions_than_pyarrow_writes_at_once(feed: Feed) -> None:
    write(feed, {"id": range(1100), "day": [number % 1030 for number in range(1100)]}, partition_by="day")
    assert feed.lake.rows("id", "day") == [(number, number % 1030) for number in range(1100)]


@kinds("delta")
def test_partition_transform_is_rejected_by_name(feed: Feed) -> None:
    with pytest.raises(ConfigError, match=r"transform 'day\(at\)', but Delta"):
        write(feed, {"id": [1], "at": pa.array([0], pa.timestamp("us"))}, partition_by="day(at)")


@kinds("delta")
def test_new_field_in_a_map_is_rejected_before_the_table_changes(feed: Feed) -> None:
    def stock(**item: str) -> Any:
        kind = pa.map_(pa.string(), pa.struct(dict.fromkeys(item, pa.string())))
        return {"id": [1], "stock": pa.array([[("w", item)]], kind)}

    write(feed, stock(state="full"), key="id", delete=None)
    with pytest.raises(ConfigError, match="new field in the values of a map"):
        write(feed, stock(state="empty", since="May"), key="id", delete=None)
    write(feed, stock(state="empty"), key="id", delete=None)
    assert feed.lake.rows("id", "stock") == [(1, [("w", {"state": "empty"})])]
    write(feed, stock(state="full", since="June"))
    merge = partial(write, feed, stock(state="empty", since="July"), key="id", delete=None)
    if Version(version("deltalake")) < Version("1.8"):
        with pytest.raises(ConfigError, match="deltalake cannot"):
            merge()
    else:
        merge()
        assert feed.lake.rows("id", "stock") == [(1, [("w", {"state": "empty", "since": "July"})])]


@kinds("delta")
def test_column_mapping_is_rejected_without_the_help_of_ray(feed: Feed) -> None:
    mapped = {"delta.columnMapping.mode": "name"}
    DeltaTable.create(feed.lake.name, pa.schema({"id": pa.int64()}), configuration=mapped)
    with pytest.raises(ConfigError, match="uses column mapping"):
        DeltaLog(feed.lake.name).load()
