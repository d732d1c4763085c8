"""Tests tables that are created automatically, partitioned, written by key, or kept in an object store."""

from __future__ import annotations

import json
import logging
from collections.abc import Iterator
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import pyarrow as pa
import pyarrow.fs
import pyarrow.parquet
import pytest
import ray.data
from deltalake import DeltaTable
from pyiceberg.catalog import load_catalog

import raftlog
from raftlog.errors import InvalidRecord
from tests.archive import s3_servers
from tests.data.tables.lake_kit import Lake
from tests.data.tables.table_kit import send

pytestmark = [pytest.mark.ray, pytest.mark.slow, pytest.mark.usefixtures("ray_data")]


def run(log: raftlog.Log, topic: str, lake: Lake, schema: Any, reading: Any = None, **options: Any) -> None:
    reading = {"record_columns": []} | (reading or {})
    for batch in raftlog.stream(topic, group=lake.kind, schema=schema, until="end", log=log, **reading):
        lake.write(batch, commit=(lake.kind, raftlog.offsets_of(batch)), log=log, **options)


def test_partitions_of_iceberg(log: raftlog.Log, tmp_path: Path) -> None:
    at = pa.timestamp("us", "UTC")
    schema = pa.schema(
        {"id": pa.int64(), "name": pa.string(), "region": pa.string(), "a": at, "b": at, "c": at}
    )
    by = ["bucket(4, id)", "truncate(2, name)", "region", "month(a)", "day(b)", "hour(c)"]
    lake, times = Lake("iceberg", tmp_path), dict.fromkeys("abc", "2024-01-02T03:04:05Z")
    send(log, "parted", (1, {"id": 1, "name": "Anna", "region": "eu", **times}))
    run(log, "parted", lake, schema, create=True, partition_by=by)
    send(log, "parted", (2, {"id": 2}))
    run(log, "parted", lake, pa.schema({"id": pa.int64()}))
    table = lake.catalog.load_table(lake.name)
    found = {tuple(each.file.partition[n] for n in range(1, 6)) for each in table.scan().plan_files()}
    assert found == {("An", "eu", 648, 19724, 19724 * 24 + 3), (None,) * 5}
    assert table.scan("id = 1").to_arrow()["c"].to_pylist() == [datetime(2024, 1, 2, 3, 4, 5, tzinfo=UTC)]
    send(log, "parted", (1, {"id": 1, "name": "Bea", "region": "us"}), (2, None))
    run(log, "parted", lake, schema, key="id")
    assert lake.rows("id", "name", "region") == [(1, "Bea", "us")], (
        "the updated row should move to its new partition"
    )


@pytest.mark.parametrize("kind", ["iceberg", "delta"])
def test_a_compacted_topic(log: raftlog.Log, tmp_path: Path, kind: str) -> None:
    lake, topic = Lake(kind, tmp_path), f"compacted-{kind}"
    send(log, topic, *((n % 4, {"id": n % 4, "the count": n}) for n in range(8)), (3, None))
    run(log, topic, lake, "json", create=True, key="id")
    assert lake.rows("id", "the count") == [(0, 4), (1, 5), (2, 6)]
    send(log, topic, (0, None))
    run(log, topic, lake, "json", key="id")
    send(log, topic, (1, None), (1, {"id": 1, "tags": ["a"]}), (3, {"id": 3, "the count": 9}))
    run(log, topic, lake, "json", key="id")
    assert lake.rows("id", "the count", "tags") == [(1, None, ["a"]), (2, 6, None), (3, 9, None)]
    assert not {"_key", "_tombstone"} & set(lake.table().column_names)


@pytest.mark.parametrize("kind", ["iceberg", "delta"])
def test_changes_of_debezium(log: raftlog.Log, tmp_path: Path, kind: str) -> None:
    def event(op: str, before: Any, after: Any) -> tuple[Any, Any]:
        return {"id": (after or before)["id"]}, {"before": before, "after": after, "op": op, "ts_ms": 1}

    lake, topic = Lake(kind, tmp_path), f"debezium-{kind}"
    send(log, topic, *(event("r", None, {"id": n, "due": 1.5}) for n in range(3)))
    run(log, topic, lake, "json", create=True, key="id", changes="debezium")
    changed = event("u", {"id": 1, "due": 1.5}, {"id": 1, "due": 2, "city": "Bonn"})
    send(log, topic, changed, event("d", {"id": 2}, None), ({"id": 2}, None))
    run(log, topic, lake, "json", key="id", changes="debezium")
    assert lake.table().column_names == ["id", "due", "city"]
    assert lake.rows("id", "due", "city") == [(0, 1.5, None), (1, 2.0, "Bonn")]


def test_events_that_the_table_rejects_reach_the_dead_letter_topic(log: raftlog.Log, tmp_path: Path) -> None:
    lake, left_out = Lake("delta", tmp_path), "__debezium_unavailable_value"
    for events in (
        [("c", {"id": 1, "story": "long", "likes": 0})],
        [("u", {"id": 1, "story": left_out, "likes": 1}), ("u", {"id": 2, "story": left_out}), ("c", {})],
    ):
        send(log, "rejected", *((0, {"op": op, "after": after}) for op, after in events))
        run(
            log,
            "rejected",
            lake,
            "json",
            {"on_error": "dead-letters"},
            create=True,
            key="id",
            changes="debezium",
        )
    assert lake.rows("id", "story", "likes") == [(1, "long", 1)]
    with log.consumer("rejected.dead") as consumer:
        placeholder, keyless = (str(each.headers) for each in consumer.records(until="end"))
    assert "REPLICA IDENTITY FULL" in placeholder
    assert "key column 'id' must not be null" in keyless


@pytest.mark.parametrize("kind", ["iceberg", "delta", "parquet"])
def test_integer_field_accepts_fractions_later(log: raftlog.Log, tmp_path: Path, kind: str) -> None:
    """Fractions go to an extra column such as ``price__double``, even if the rows pass through
    ``map_batches``.
    """
    lake, topic = Lake(kind, tmp_path), f"fraction-{kind}"
    creation = {} if kind == "parquet" else {"create": True}
    values = [{"price": 10, "tax": {"a": 1}}, {"price": 10.5, "tax": {"a": 2, "b": 3}}, {"tax": {"b": 0.5}}]
    for number, value in enumerate(values):
        send(log, topic, (number, {"id": number, **value}))
        for batch in raftlog.stream(
            topic, group=topic, schema="json", record_columns=[], until="end", log=log
        ):
            rows = batch.map_batches(lambda same: same, batch_format="pyarrow") if number else batch
            lake.write(
                rows, accept="siblings", commit=(topic, raftlog.offsets_of(batch)), log=log, **creation
            )
    assert lake.table().schema.field("id").type == pa.int64()
    assert lake.rows("id", "price", "price__double", "tax") == [
        (0, 10, None, {"a": 1, "b": None, "b__double": None}),
        (1, None, 10.5, {"a": 2, "b": 3, "b__double": None}),
        (2, None, None, {"a": None, "b": None, "b__double": 0.5}),
    ]


def test_types_do_not_depend_on_where_batches_end(log: raftlog.Log) -> None:
    values = [{"n": 1, "x": 1}, {"n": 2, "x": None}, {"n": 2.5, "x": 3, "late": 1}]
    log.create_topic("borders")
    with log.producer() as producer:
        for value in values:
            producer.send("borders", json.dumps(value).encode())
    options: Any = {"schema": "json", "record_columns": [], "log": log}
    batches = raftlog.stream("borders", group="borders", max_rows=1, until="end", **options)
    whole = raftlog.read_topic("borders", **options).schema()
    assert [each.materialize().schema() for each in batches] == [whole] * 3


def test_materialized_rows_get_the_same_columns(log: raftlog.Log, tmp_path: Path) -> None:
    send(log, "kept", (1, {"timestamp": "noon", "value": 20}))
    ds, lakes = (
        raftlog.read_topic("kept", schema="json", log=log),
        [Lake("parquet", tmp_path, n) for n in "abc"],
    )
    lakes[0].write(ds)
    lakes[1].write(ds.materialize())
    assert lakes[1].table() == lakes[0].table()
    assert lakes[1].rows("timestamp", "value") == [("noon", 20)]
    lakes[2].write(ray.data.from_arrow(pa.table({"value_value": [1]})))
    assert lakes[2].table().column_names == ["value_value"], (
        "an unrelated Dataset should keep its column names"
    )


def test_last_block_wins_and_new_columns_are_added(tmp_path: Path) -> None:
    lake, logged = Lake("iceberg", tmp_path), []
    handler = logging.Handler(logging.ERROR)
    handler.emit = logged.append  # type: ignore[assignment,method-assign]
    blocks = [pa.table({"id": [1], "n": pa.array([n], pa.int32())}) for n in range(3)]
    logging.getLogger("ray.data").addHandler(handler)
    try:
        lake.write(ray.data.from_arrow(blocks), create=True, key="id", delete=None)
        lake.write(ray.data.from_arrow(pa.table({"id": [2], "n": [2**40], "new": ["a"]})))
    finally:
        logging.getLogger("ray.data").removeHandler(handler)
    assert (lake.rows("id", "n", "new"), logged) == ([(1, 2, None), (2, 2**40, "a")], [])


def test_parquet_files_can_be_read_together(tmp_path: Path) -> None:
    lake = Lake("parquet", tmp_path)
    lake.write(ray.data.from_arrow([pa.table({"n": [1], "x": [2]}), pa.table({"n": [2], "x": [2.5]})]))
    lake.write(ray.data.from_arrow(pa.table({"x": [3], "n": [3.0]})))
    with pytest.raises(InvalidRecord, match="column 'n' has type double"):
        lake.write(ray.data.from_arrow(pa.table({"n": [3.5]})))
    rows = pyarrow.parquet.read_table(raftlog.parquet_files(lake.name)).sort_by("n")
    assert rows.to_pydict() == {"n": [1, 2, 3], "x": [2.0, 2.5, 3.0]}


def store_settings(endpoint: str) -> dict[str, str]:
    # Without this variable, pyarrow would query the EC2 metadata service.
    return s3_servers.environment(endpoint) | {"AWS_EC2_METADATA_DISABLED": "true"}


@pytest.fixture
def endpoint(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[str]:
    (tmp_path / "store").mkdir()
    with s3_servers.minio(tmp_path / "store") as url:
        for name, value in store_settings(url).items():
            monkeypatch.setenv(name, value)
        yield url


def test_an_object_store(log: raftlog.Log, tmp_path: Path, endpoint: str) -> None:
    root, key, secret = f"s3://{s3_servers.BUCKET}", s3_servers.KEY, s3_servers.SECRET
    settings = store_settings(endpoint)
    tasks: Any = {"ray_remote_args": {"runtime_env": {"env_vars": settings}}}
    store = {
        "s3.endpoint": endpoint,
        "s3.access-key-id": key,
        "s3.secret-access-key": secret,
        "s3.region": "us-east-1",
    }
    catalog = load_catalog("s3", uri=f"sqlite:///{tmp_path}/catalog.db", warehouse=root, **store)
    schema = pa.schema({"id": pa.int64(), "region": pa.string()})
    send(log, "stored", *((n, {"id": n, "region": "eu"}) for n in range(3)))
    for by_key in (None, "id"):
        for batch in raftlog.stream(
            "stored", group="s3", schema=schema, record_columns=[], until="end", log=log
        ):
            options: Any = {"commit": ("s3", raftlog.offsets_of(batch)), "log": log, **tasks}
            raftlog.write_parquet(batch, f"{root}/files", **options)
            options |= {"create": True, "partition_by": "region", "key": by_key}
            raftlog.write_iceberg(batch, "shop.orders", catalog=catalog, **options)
            raftlog.write_delta(batch, f"{root}/delta", storage_options=settings, **options)
        send(log, "stored", (0, {"id": 0, "region": "us"}), (1, None))
    for table in (
        catalog.load_table("shop.orders").scan().to_arrow(),
        DeltaTable(f"{root}/delta", storage_options=settings).to_pyarrow_table(),
    ):
        assert table.sort_by("id").select(["id", "region"]).to_pydict() == {
            "id": [0, 2],
            "region": ["us", "eu"],
        }
    s3 = pyarrow.fs.S3FileSystem(
        access_key=key, secret_key=secret, endpoint_override=endpoint, region="us-east-1"
    )
    files = [each.removeprefix("s3://") for each in raftlog.parquet_files(f"{root}/files")]
    assert sorted(pyarrow.parquet.read_table(files, filesystem=s3)["id"].drop_null().to_pylist()) == [
        0,
        0,
        1,
        2,
    ]
