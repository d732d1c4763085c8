"""Streams and tables learn when compaction has removed tombstones that they had not read, and only then."""

from __future__ import annotations

import json
from functools import partial
from types import SimpleNamespace

import pytest
from waiting import until

import raftlog
from raftlog import TopicPartition
from raftlog.broker.requests import fetch_response
from raftlog.data import sink, source
from raftlog.errors import OffsetOutOfRange
from raftlog.net.rpc_records import FetchedPartition, RemovedTombstones
from tests.data.tables.lake_kit import Lake
from tests.data.tables.local_kit import Feed, LocalDataset, kinds

CONFIG = {
    "cleanup_policy": "compact",
    "segment_ms": 50,
    "min_cleanable_dirty_ratio": 0,
    "delete_retention_ms": 0,
}


@pytest.fixture
def announce(monkeypatch: pytest.MonkeyPatch):
    """Provide a function that sets what the broker says about removed tombstones. Real compaction is slow."""
    return lambda *offsets: monkeypatch.setattr(
        fetch_response, "FetchedPartition", partial(with_tombstones, offsets)
    )


def with_tombstones(offsets: tuple[int, int], *fields) -> FetchedPartition:
    return FetchedPartition(*fields[:6], RemovedTombstones(*offsets))


def put(feed: Feed, *keys: str) -> None:
    for key in keys:
        feed.send(json.dumps({"id": key}), key=key.encode())


def delete_and_expire(feed: Feed, key: str) -> None:
    def is_removed() -> bool:
        put(feed, "filler")
        with feed.log.consumer(feed.name) as consumer:
            return all(each.key != key.encode() for each in consumer.records(until="end"))

    feed.send(None, key=key.encode())
    until("compaction has removed the tombstone", is_removed, 120)


def write_batch(feed: Feed, **reading) -> raftlog.WriteResult:
    """Start the pipeline, and let it end after one batch."""
    batch = next(
        raftlog.stream(feed.name, group=feed.group, schema="json", until="end", log=feed.log, **reading)
    )
    commit = feed.group, raftlog.offsets_of(batch)
    return feed.lake.write(batch, create=True, key="id", commit=commit, log=feed.log)


def reported(feed: Feed) -> list[str]:
    return [
        each.what
        for each in raftlog.health(feed.log).problems
        if f"group {feed.name} has missed" in each.what
    ]


@kinds("parquet")
def test_a_table_checks_again_after_its_rows_were_read(feed: Feed, announce) -> None:
    def remove_tombstones_meanwhile(batch: LocalDataset) -> LocalDataset:
        return batch.map_batches(lambda rows: announce(2, 3) or rows, "pyarrow")

    feed.log.alter_topic(feed.name, {"cleanup_policy": "compact"})
    feed.send = partial(feed.send, key=b"k")
    assert not feed.step({"id": 1}).missed_tombstones
    announce(0, 3)
    with pytest.raises(OffsetOutOfRange, match="deleted rows would stay"):
        feed.step({"id": 2}, {"id": 3}, through=remove_tombstones_meanwhile)
    assert feed.lake.rows("id") == [(1,)]

    feed._stream = None
    result = feed.step(accept="missed-tombstones")
    assert result.missed_tombstones == {TopicPartition(feed.name, 0): range(1, 2)}
    assert len(reported(feed)) == 1
    assert not feed.step({"id": 4}).missed_tombstones


@pytest.mark.slow
@kinds("delta")
def test_a_table_stops_at_missed_tombstones_and_the_advice_removes_the_row(feed: Feed, tmp_path) -> None:
    feed.log.alter_topic(feed.name, CONFIG)
    put(feed, "gone", "kept")
    write_batch(feed)
    delete_and_expire(feed, "gone")
    for _ in range(2):
        with pytest.raises(OffsetOutOfRange, match="a new table with a new group"):
            write_batch(feed)
    assert feed.lake.rows("id") == [("gone",), ("kept",)]

    feed.lake = Lake("delta", tmp_path, "reloaded")
    feed.group += "-reloaded"
    for _ in range(3):  # the new table restarts twice during its first read
        assert not write_batch(feed, max_rows=1).missed_tombstones
    feed.run(key="id", reading={"record_columns": None})
    assert feed.lake.rows("id") == [("filler",), ("kept",)]


@kinds("parquet")
def test_a_stream_raises_but_not_when_it_restarts_during_its_first_read(
    feed: Feed, monkeypatch, announce
) -> None:
    def read_two_batches() -> None:
        batches = raftlog.stream(feed.name, group=feed.name, max_rows=1, log=feed.log)
        next(batches).materialize()
        next(batches)  # commits the first batch
        batches.stop()

    monkeypatch.setattr(source, "dataset_of", LocalDataset.reading)
    monkeypatch.setattr(source, "check_ray", lambda: None)
    feed.log.alter_topic(feed.name, {"cleanup_policy": "compact"})
    put(feed, *"abcdefghij")
    announce(6, 7)
    read_two_batches()
    batch = next(batches := raftlog.stream(feed.name, group=feed.name, max_rows=1, log=feed.log))
    commit = feed.name, raftlog.offsets_of(batch)
    sink._send_all(feed.log, SimpleNamespace(topic=feed.name), [], commit, 60_000)  # as write_topic does
    batches.stop()
    read_two_batches()

    announce(9, 10)
    advice = f"tombstones .* `raftlog groups reset {feed.name} {feed.name} --to earliest"
    with pytest.raises(OffsetOutOfRange, match=advice):
        raftlog.read_topic(feed.name, group=feed.name, log=feed.log)
    with pytest.raises(OffsetOutOfRange, match=advice):
        read_two_batches()

    feed.log.reset_offsets(feed.name, feed.name, "earliest")
    read_two_batches()
    read_two_batches()
