"""Parquet, Delta and Iceberg tables that store how far they have read a topic. Writing them needs Ray."""

from __future__ import annotations

import json
import pickle
from pathlib import Path
from typing import Any

import pyarrow as pa
import pyarrow.parquet
from deltalake import DeltaTable
from pyiceberg.catalog import Catalog, load_catalog

import raftlog
from tests.stored.fixture import FOREVER, HERE, Manifest

LEVEL = 6
FORMATS = ("parquet", "delta", "iceberg")
"""Each table has a consumer group that is named after its format."""
TOPIC = "rows"
LAKE = f"{HERE}/lake"
ICEBERG_TABLE = "shop.rows"
OFFSETS = Path("offsets.pickle")


def catalog() -> Catalog:
    return load_catalog("lake", uri=f"sqlite:///{LAKE}/catalog.db", warehouse=f"file://{LAKE}/iceberg")


def send_rows(log: raftlog.Log, ids: range) -> None:
    """Send a third of the rows to partition 0 and the rest to partition 1, so that their offsets differ."""
    with log.producer() as producer:
        for id in ids:
            producer.send(TOPIC, json.dumps({"id": id}).encode(), partition=min(id % 3, 1))


def ids_only(records: pa.Table) -> pa.Table:
    ids = [json.loads(value)["id"] for value in records["value"].to_pylist()]
    return pa.table({"id": pa.array(ids, pa.int64())})


def load(log: raftlog.Log, table_format: str) -> None:
    """Write the records that a table lacks."""
    for batch in raftlog.stream(TOPIC, group=table_format, until="end", log=log):
        rows = batch.map_batches(ids_only, batch_format="pyarrow")
        options: dict[str, Any] = {"commit": (table_format, raftlog.offsets_of(batch)), "log": log}
        if table_format == "iceberg":
            raftlog.write_iceberg(rows, ICEBERG_TABLE, catalog=catalog(), **options)
        elif table_format == "delta":
            raftlog.write_delta(rows, f"{LAKE}/delta", **options)
        else:
            raftlog.write_parquet(rows, f"{LAKE}/parquet", **options)


def ids_in(table_format: str) -> list[int]:
    if table_format == "iceberg":
        table = catalog().load_table(ICEBERG_TABLE).scan().to_arrow()
    elif table_format == "delta":
        table = DeltaTable(f"{LAKE}/delta").to_pyarrow_table()
    else:
        table = pa.concat_tables(map(pyarrow.parquet.read_table, raftlog.parquet_files(f"{LAKE}/parquet")))
    return sorted(table["id"].to_pylist())


def write(log: raftlog.Log, manifest: Manifest) -> None:
    # Level 6 cannot create tables.
    schema = pa.schema({"id": pa.int64()})
    Path(LAKE, "parquet").mkdir(parents=True)
    DeltaTable.create(f"{LAKE}/delta", schema)
    catalog().create_namespace("shop")
    catalog().create_table(ICEBERG_TABLE, schema)

    log.create_topic(TOPIC, partitions=2, config=FOREVER)
    for ids in (range(6), range(6, 9)):
        send_rows(log, ids)
        for table_format in FORMATS:
            load(log, table_format)

    start = {(TOPIC, 0): 1, (TOPIC, 1): 2}
    OFFSETS.write_bytes(pickle.dumps(raftlog.offsets_of(raftlog.read_topic(TOPIC, start=start, log=log))))
    send_rows(log, range(9, 12))


def check(log: raftlog.Log, manifest: Manifest) -> None:
    send_rows(log, range(12, 15))
    for table_format in FORMATS:
        assert ids_in(table_format) == list(range(9)), table_format
        for _ in range(2):
            load(log, table_format)
            assert ids_in(table_format) == list(range(15)), table_format

    offsets = pickle.loads(OFFSETS.read_bytes())
    assert (offsets, offsets.starts) == ({(TOPIC, 0): 3, (TOPIC, 1): 6}, {(TOPIC, 0): 1, (TOPIC, 1): 2})
