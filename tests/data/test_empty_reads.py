"""Tests that a read with ``schema="json"`` and no values has the columns of the topic's latest records."""

from __future__ import annotations

import json
from typing import Any

import pytest

import raftlog
from raftlog.data import source, surveying
from tests.data.data_kit import settle
from tests.data.tables.local_kit import Feed, LocalDataset, kinds


@pytest.fixture
def without_ray(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(source, "dataset_of", LocalDataset.reading)
    monkeypatch.setattr("raftlog.data.streaming.dataset_of", LocalDataset.reading)


def send(log: raftlog.Log, topic: str, *values: Any, key: bytes | None = None) -> None:
    log.create_topic(topic, exist_ok=True)
    with log.producer() as producer:
        for value in values:
            producer.send(topic, None if value is None else json.dumps(value).encode(), key=key)


def columns(ds: Any) -> list[str]:
    (read,) = source.sources_of(ds)
    return [name for name in read.typed.arrow_schema.names if name not in ("_error", "_value", "_raw_key")]


def read(log: raftlog.Log, topic: str, **options: Any) -> Any:
    return raftlog.read_topic(topic, **{"schema": "json", "record_columns": [], "log": log} | options)


@pytest.mark.usefixtures("without_ray")
class TestWithoutRay:
    def test_only_the_latest_records_count(self, log: raftlog.Log, monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.setattr(surveying, "_LATEST_OFFSETS", (5, 50))
        send(log, "latest", {"old": 1}, *[{"user": "ann"}] * 4, {"user": "bob", "amount": 1})
        assert columns(read(log, "latest", start="latest")) == ["user", "amount"]
        assert columns(read(log, "latest", end=1)) == ["old"]

    def test_the_search_reaches_past_aborted_records_and_tombstones(
        self, log: raftlog.Log, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        monkeypatch.setattr(surveying, "_LATEST_OFFSETS", (5, 50))
        send(log, "hidden", {"user": "ann"}, None, None, key=b'{"id": 1}')
        with log.producer(transactional_id="hider") as producer:
            txn = producer.transaction().begin()
            txn.send_batch("hidden", [b'{"aborted": 1}'] * 10).result(60)
            txn.abort()
        settle(log, "hidden")
        assert columns(read(log, "hidden", start=1)) == ["user"]
        ds = read(log, "hidden", start=3, record_columns=["key"], key_schema="json")
        assert source.sources_of(ds)[0].typed.keys.type.names == ["id"]

    def test_a_topic_without_objects_has_no_fields(self, log: raftlog.Log) -> None:
        send(log, "void")
        assert columns(read(log, "void")) == []
        send(log, "void", "not an object")
        assert columns(read(log, "void", start="latest")) == []

    def test_old_records_do_not_determine_the_later_batches_of_a_stream(self, log: raftlog.Log) -> None:
        send(log, "streamed", {"amount": "many", "old": 1}, None)
        log.commit_offsets("streamers", {("streamed", 0): 1})
        options = {"schema": "json", "record_columns": [], "max_seconds": 0.001, "log": log}
        batches = raftlog.stream("streamed", group="streamers", **options)
        first = next(batches)
        assert columns(first) == ["amount", "old"]
        first.materialize()
        send(log, "streamed", {"amount": 1})
        batch = next(batches)
        assert (columns(batch), batch.column("amount")) == (["amount"], [1])

    @pytest.mark.quick_cases("delta")
    @kinds("delta", "iceberg")
    def test_an_empty_read_adds_no_columns_to_a_table(self, feed: Feed) -> None:
        feed.send('{"a": 1}', '{"a": 2, "unwritten": 1}')
        feed.lake.write(read(feed.log, feed.name, end=1), create=True, log=feed.log)
        feed.lake.write(read(feed.log, feed.name, start="latest"), create=True, log=feed.log)
        assert "unwritten" not in feed.lake.table().column_names

    @kinds("delta")
    def test_a_table_that_is_behind_gets_only_the_columns_of_its_own_records(self, feed: Feed) -> None:
        feed.send('{"before": 1}', '{"a": 1}')
        ds = read(feed.log, feed.name, start="latest")
        source.sources_of(ds)[0].begin_at(feed.log, {raftlog.TopicPartition(feed.name, 0): 1})
        assert (columns(ds), ds.column("a")) == (["a"], [1])


@pytest.fixture
def feed(request: Any, log: raftlog.Log, tmp_path: Any) -> Feed:
    return Feed(log, tmp_path, request.param)


@pytest.mark.ray
@pytest.mark.usefixtures("ray_data")
def test_a_scheduled_job_that_groups_succeeds_when_nothing_is_new(log: raftlog.Log) -> None:
    send(log, "payments", *({"user": f"u{each % 2}", "amount": each} for each in range(4)))
    log.create_topic("payment-sums")
    for _ in range(2):
        ds = raftlog.read_topic("payments", group="summing", schema="json", log=log)
        sums = ds.select_columns(["user", "amount"]).groupby("user").sum("amount")
        commit = "summing", raftlog.offsets_of(ds)
        raftlog.write_topic(sums, "payment-sums", schema="json", commit=commit, log=log)
    with log.consumer("payment-sums") as consumer:
        assert sorted(json.loads(each.value)["sum(amount)"] for each in consumer.records(until="end")) == [
            2,
            4,
        ]
