"""Tests on a real Ray cluster that each record of a topic is written to an Iceberg table exactly once."""

from __future__ import annotations

import json
from itertools import islice
from pathlib import Path
from typing import Any

import pyarrow as pa
import pytest

import raftlog
from raftlog.data.tables import writing
from raftlog.errors import ConfigError, InvalidRecord, StaleOffsets
from tests.data.data_kit import dies_once, fill, positions
from tests.data.tables.iceberg_kit import NAME, HookedCatalog, make_catalog, numbers, position

pytestmark = [pytest.mark.ray, pytest.mark.usefixtures("ray_data")]


@pytest.fixture
def catalog(tmp_path: Path) -> HookedCatalog:
    return make_catalog(tmp_path / "lake")


def parse(batch: dict[str, Any]) -> dict[str, Any]:
    return {"number": [int(value) for value in batch["value"]]}


def write(batch: Any, catalog: HookedCatalog, group: str, log: raftlog.Log) -> None:
    commit = (group, raftlog.offsets_of(batch))
    raftlog.write_iceberg(batch.map_batches(parse), NAME, catalog=catalog, commit=commit, log=log)


def test_a_stream_ends_in_a_table(log: raftlog.Log, catalog: HookedCatalog, tmp_path: Path) -> None:
    fill(log, "lake", range(500), partitions=3)
    marker = tmp_path / "died"
    for batch in raftlog.stream("lake", group="lake", max_rows=200, until="end", log=log):
        write(batch.map_batches(dies_once(marker, b"77"), batch_format="pyarrow"), catalog, "lake", log)
        places = raftlog.offsets_of(batch)
    assert positions(log, "lake", list(places)) == places
    assert marker.exists()
    assert numbers(catalog) == [*range(500)]
    fill(log, "lake", range(500, 600))
    write(raftlog.read_topic("lake", group="lake", log=log), catalog, "lake", log)
    write(raftlog.read_topic("lake", group="lake", log=log), catalog, "lake", log)
    assert numbers(catalog) == [*range(600)]
    assert len(catalog.load_table(NAME).metadata.snapshots) == 4, (
        "a write without new records should not create a snapshot"
    )


def test_write_resumes_at_the_tables_offsets(
    log: raftlog.Log, catalog: HookedCatalog, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The table's offsets take precedence, whether the group's are missing, behind or ahead."""
    fill(log, "true", range(300), partitions=2)
    places = [("true", 0), ("true", 1)]
    with monkeypatch.context() as dying:
        dying.setattr(writing, "_try_commit_offsets", lambda *_: None)
        write(raftlog.read_topic("true", group="true", end=50, log=log), catalog, "true", log)
    assert positions(log, "true", places) == {}
    some = raftlog.stream("true", group="true", max_rows=40, until="end", log=log)
    for batch in islice(some, 3):
        write(batch, catalog, "true", log)
    done = numbers(catalog)
    assert len(done) == len(set(done)) > 100
    end = raftlog.offsets_of(raftlog.read_topic("true", log=log))[("true", 1)]
    log.commit_offsets("true", {("true", 0): 1, ("true", 1): end})
    for batch in raftlog.stream("true", group="true", max_rows=100, until="end", log=log):
        write(batch, catalog, "true", log)
    assert numbers(catalog) == [*range(300)]


def test_dataset_with_fixed_offsets_is_not_written_twice(log: raftlog.Log, catalog: HookedCatalog) -> None:
    fill(log, "fixed-lake", range(100))
    first = raftlog.read_topic("fixed-lake", group="fixed-lake", log=log)
    commit = ("fixed-lake", raftlog.offsets_of(first))
    rows = first.map_batches(parse).materialize()
    write(raftlog.read_topic("fixed-lake", log=log, end=60), catalog, "fixed-lake", log)
    log.commit_offsets("fixed-lake", {("fixed-lake", 0): 10})
    with pytest.raises(StaleOffsets, match="at offset 60"):
        raftlog.write_iceberg(rows, NAME, catalog=catalog, commit=commit, log=log)
    assert positions(log, "fixed-lake", [("fixed-lake", 0)]) == {("fixed-lake", 0): 60}, (
        "the group should be moved to the table's offsets, for the next run"
    )
    assert numbers(catalog) == [*range(60)]


def test_columns_that_appear_later_are_added(log: raftlog.Log, catalog: HookedCatalog) -> None:
    log.create_topic("wide")
    with log.producer() as producer:
        for number in range(100):
            city = {"city": "Bonn"} if number > 70 else {"city": None} if number > 30 else {}
            producer.send("wide", json.dumps({"number": number, **city}).encode())

    def parse_json(table: pa.Table) -> pa.Table:
        return pa.Table.from_pylist([json.loads(value) for value in table["value"].to_pylist()])

    batches = raftlog.read_topic("wide", log=log).map_batches(
        parse_json, batch_format="pyarrow", batch_size=20
    )
    commit = ("wide", raftlog.offsets_of(batches))
    raftlog.write_iceberg(batches, NAME, catalog=catalog, commit=commit, log=log)
    assert numbers(catalog) == [*range(100)]
    cities = catalog.load_table(NAME).scan().to_arrow()["city"]
    assert len(cities) - cities.null_count == 29


def test_raw_records_can_be_written_unchanged(log: raftlog.Log, catalog: HookedCatalog) -> None:
    fill(log, "raw", range(10))
    catalog.create_table("shop.raw", schema=pa.schema([("offset", pa.int64())]))
    ds = raftlog.read_topic("raw", log=log)
    raftlog.write_iceberg(ds, "shop.raw", catalog=catalog)
    raftlog.write_iceberg(ds, "shop.raw", catalog=catalog)
    rows = catalog.load_table("shop.raw").scan().to_arrow().to_pylist()
    assert sorted(int(row["value"]) for row in rows) == sorted([*range(10)] * 2), (
        "without commit=, each call should append all rows again"
    )
    assert rows[0]["timestamp"].tzinfo is not None


def test_invalid_tables_and_rows_raise_errors(log: raftlog.Log, catalog: HookedCatalog) -> None:
    fill(log, "wrong", range(10))
    ds = raftlog.read_topic("wrong", group="wrong", log=log)
    with pytest.raises(ConfigError, match="there is no table"):
        raftlog.write_iceberg(ds, "shop.nothing", catalog=catalog, commit=None)
    text = ds.map_batches(lambda batch: {"number": ["a"] * len(batch["value"])})
    text.context.max_errored_blocks = -1  # With this setting, Ray would silently skip failed blocks.
    commit = ("wrong", raftlog.offsets_of(ds))
    with pytest.raises(InvalidRecord, match="column 'number' has type"):
        raftlog.write_iceberg(text, NAME, catalog=catalog, commit=commit, log=log)
    assert (numbers(catalog), position(catalog, "wrong")) == ([], None)
