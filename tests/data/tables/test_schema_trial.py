"""A schema that has never fitted a record consumes nothing, and other unfit records are counted."""

from __future__ import annotations

import json

import pydantic
import pytest

import raftlog
from raftlog.data import source
from raftlog.errors import DeserializationError
from tests.data.tables.local_kit import LocalDataset, kinds


class Product(pydantic.BaseModel):
    price: float


class Misspelt(pydantic.BaseModel):
    prise: float


def send(feed, count, price=1.5):
    with feed.log.producer() as producer:
        for number in range(count):
            producer.send(feed.name, json.dumps({"price": price}).encode(), key=b"%d" % number)


def load(feed, schema=Product, on_error="column", max_rows=1000, **options):
    reading = {"schema": schema, "on_error": on_error, "record_columns": ["key"], "max_rows": max_rows}
    feed.run(reading, **options)


def prices(feed):
    return feed.lake.table()["price"].to_pylist()


@pytest.mark.slow
@pytest.mark.parametrize("on_error", ["column", "dead-letters"])
@pytest.mark.parametrize("updates", [1, 20])
@kinds("delta")
def test_a_misspelt_model_neither_blanks_rows_nor_writes_dead_letters(feed, letters, on_error, updates):
    send(feed, 20)
    load(feed, on_error=on_error, key="_key")
    send(feed, updates, price=2.5)
    with pytest.raises(DeserializationError, match=f"fits none of {20 + updates} records.*prise"):
        load(feed, Misspelt, on_error, key="_key")
    assert (prices(feed), letters) == ([1.5] * 20, [])
    load(feed, on_error=on_error, key="_key")
    assert sorted(prices(feed)) == [1.5] * (20 - updates) + [2.5] * updates


@pytest.mark.slow
@kinds("delta")
def test_a_load_with_read_topic_is_protected_too(feed, monkeypatch):
    monkeypatch.setattr(source, "dataset_of", LocalDataset.reading)
    monkeypatch.setattr(source, "check_ray", lambda: None)
    send(feed, 10)
    ds = raftlog.read_topic(feed.name, group=feed.group, schema=Misspelt, on_error="column", log=feed.log)
    with pytest.raises(DeserializationError, match="fits none of 10 records"):
        feed.lake.write(ds, create=True, commit=(feed.group, raftlog.offsets_of(ds)), log=feed.log)
    load(feed)
    assert prices(feed) == [1.5] * 10


@kinds("parquet")
def test_a_restart_among_bad_records_continues_because_earlier_ones_fit(feed):
    send(feed, 3)
    load(feed)
    send(feed, 50, price="free")
    load(feed)
    assert prices(feed).count(None) == 50


@pytest.mark.slow
@kinds("parquet")
def test_five_bad_records_are_too_few_to_blame_the_schema_and_tombstones_do_not_count(feed):
    feed.send(*[None] * 10, key=b"gone")
    send(feed, 5, price="free")
    load(feed)
    send(feed, 1, price="free")
    with pytest.raises(DeserializationError, match="fits none of 6 records"):
        load(feed)


@pytest.mark.slow
@pytest.mark.parametrize("way", ["a record that fits", "reset"])
@kinds("parquet")
def test_both_ways_that_the_error_names_get_past_records_that_really_are_bad(feed, letters, way):
    send(feed, 300, price="free")
    with pytest.raises(DeserializationError, match=f"groups reset {feed.group} {feed.name} --to latest"):
        load(feed, on_error="dead-letters", max_rows=100)
    if way == "reset":
        feed.log.reset_offsets(feed.group, feed.name, "latest", create=True)
    send(feed, 1)
    load(feed, on_error="dead-letters", max_rows=100, accept="late-start" if way == "reset" else ())
    assert (prices(feed), len(letters)) == ([1.5], 0 if way == "reset" else 300)


@pytest.mark.slow
@pytest.mark.parametrize("on_error", ["column", "dead-letters"])
@kinds("iceberg", "delta", "parquet")
def test_the_result_counts_unfit_records_and_the_driver_logs_them(feed, letters, on_error, caplog):
    reading = {"schema": Product, "on_error": on_error}
    result = feed.step({"price": 1}, {"price": "free"}, {}, reading=reading)
    assert result == raftlog.WriteResult(unfit_records=2)
    assert ("2 records do not fit" if on_error == "column" else "has written 2 records") in caplog.text
    assert feed.step({"price": 2}) == raftlog.WriteResult()


def send_to(feed, partition, count, price):
    with feed.log.producer() as producer:
        for number in range(count):
            producer.send(feed.name, {"price": price}, key=f"{partition}-{number}", partition=partition)


@pytest.mark.slow
@kinds("parquet")
def test_a_partition_with_only_bad_records_does_not_stop_a_schema_that_fits_the_others(feed):
    feed.log.add_partitions(feed.name, 1, allow_key_reorder=True)
    send_to(feed, 0, 20, 1.5)
    load(feed)
    send_to(feed, 1, 6, "free")
    load(feed)
    assert prices(feed).count(None) == 6


@pytest.mark.slow
@kinds("delta")
def test_a_misspelt_model_is_noticed_although_the_batchs_partition_has_few_records(feed):
    feed.log.add_partitions(feed.name, 1, allow_key_reorder=True)
    send_to(feed, 0, 20, 1.5)
    load(feed, key="_key")
    send_to(feed, 1, 2, 2.5)
    with pytest.raises(DeserializationError, match="fits none of 22 records"):
        load(feed, Misspelt, key="_key")
    assert prices(feed) == [1.5] * 20
