"""Tests the cases in which writing to Delta needs more than pyarrow's writer or deltalake's merge."""

from __future__ import annotations

import json
from functools import partial
from importlib.metadata import version
from io import BytesIO
from pathlib import Path
from typing import Any

import pyarrow as pa
import pytest
from deltalake import DeltaTable
from deltalake.fs import DeltaStorageHandler
from packaging.version import Version

import raftlog
from raftlog.data.tables import delta_files
from raftlog.data.tables.delta import DeltaLog
from raftlog.errors import ConfigError, ConnectionLost, InvalidRecord
from tests.archive import s3_servers
from tests.data.tables.local_kit import Feed, LocalDataset, kinds
from tests.data.tables.table_kit import patient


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
def test_column_mapping_is_rejected(feed: Feed) -> None:
    mapped = {"delta.columnMapping.mode": "name"}
    DeltaTable.create(feed.lake.name, pa.schema({"id": pa.int64()}), configuration=mapped)
    with pytest.raises(ConfigError, match="uses column mapping"):
        DeltaLog(feed.lake.name).load()


@kinds("delta")
def test_files_have_their_partition_values_and_their_number_of_rows(feed: Feed) -> None:
    places = ["a b", "a/b", "100%", "a%20b", "ü=#?", None]
    write(feed, {"id": range(len(places)), "place": places}, partition_by="place")
    assert feed.lake.rows("id", "place") == list(enumerate(places))
    files = pa.table(DeltaTable(feed.lake.name).get_add_actions())
    assert files["num_records"].to_pylist() == [1] * len(places)
    with pytest.raises(InvalidRecord, match=r"\(place\) is too long"):
        write(feed, {"id": [9], "place": ["x" * 300]})


@pytest.mark.slow
def test_files_go_to_the_store_that_options_in_lower_case_name(monkeypatch: pytest.MonkeyPatch) -> None:
    with s3_servers.moto() as table_store, s3_servers.moto() as other_store:
        for name, value in s3_servers.environment(other_store).items():
            if name != "AWS_ENDPOINT_URL_S3":
                monkeypatch.setenv(name, value)
        uri = f"s3://{s3_servers.BUCKET}/orders"
        options = {"aws_endpoint_url": table_store}
        raftlog.write_delta(
            LocalDataset.of(pa.table({"id": [1, 2]})), uri, create=True, storage_options=options
        )
        assert DeltaTable(uri, storage_options=options).to_pyarrow_table()["id"].to_pylist() == [1, 2]


@kinds("delta")
def test_nothing_is_committed_if_an_upload_fails_at_its_end(
    feed: Feed, monkeypatch: pytest.MonkeyPatch
) -> None:
    class Upload(BytesIO):
        def close(self) -> None:
            if not self.closed:
                super().close()
                raise OSError("503")

    write(feed, {"id": [1]})
    monkeypatch.setattr(delta_files, "ATTEMPTS", patient())
    monkeypatch.setattr(DeltaStorageHandler, "open_output_stream", lambda *_: pa.PythonFile(Upload(), "w"))
    with pytest.raises(ConnectionLost, match="503"):
        write(feed, {"id": [2]})
    assert feed.lake.rows("id") == [(1,)]


@kinds("delta")
def test_a_table_feature_that_deltalake_lacks_is_not_retried(feed: Feed) -> None:
    DeltaTable.create(feed.lake.name, pa.schema({"id": pa.int64()}))
    features = ["domainMetadata", "clustering", "invariants", "appendOnly"]
    protocol = {"minReaderVersion": 1, "minWriterVersion": 7, "writerFeatures": features}
    Path(feed.lake.name, f"_delta_log/{1:020}.json").write_text(json.dumps({"protocol": protocol}))
    with pytest.raises(ConfigError, match="Unsupported table features"):
        DeltaLog(feed.lake.name, attempts=patient()).add_columns(pa.schema({"note": pa.string()}))
