"""A pipeline writes each record once to a Delta table that lets application transactions expire."""

from __future__ import annotations

import json
import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pyarrow as pa
import pyarrow.parquet
import pytest
from deltalake import DeltaTable

from raftlog.data.tables import delta_expiry
from raftlog.errors import ConfigError
from tests.data.tables.local_kit import Feed, kinds

RETENTION = {delta_expiry.RETENTION_PROPERTY: "interval 30 days"}
DAY_MS = 86_400_000


def create(feed: Feed, configuration: dict[str, str] | None = RETENTION) -> None:
    DeltaTable.create(feed.lake.name, pa.schema({"id": pa.int64()}), configuration=configuration)


def load(feed: Feed, *ids: int) -> None:
    feed.send(*(json.dumps({"id": number}) for number in ids))
    feed.run()


def ids_in(feed: Feed) -> list[int]:
    return [number for (number,) in feed.lake.rows("id")]


def checkpoint(feed: Feed, keeps: Callable[[Any], bool]) -> None:
    """Write a checkpoint that has only the application transactions whose time passes a test."""
    table = DeltaTable(feed.lake.name)
    table.create_checkpoint()
    log = Path(feed.lake.name, "_delta_log")
    path = log / f"{table.version():020}.checkpoint.parquet"
    actions = pyarrow.parquet.read_table(path)
    is_kept = [txn is None or keeps(txn["lastUpdated"]) for txn in actions["txn"].to_pylist()]
    pyarrow.parquet.write_table(actions.filter(is_kept), path)
    for summary in (log / "_last_checkpoint", *log.glob("*.crc")):
        summary.unlink()


def checkpoint_like_spark(feed: Feed, oldest_ms: int = 0) -> None:
    checkpoint(feed, lambda time_ms: time_ms is not None and time_ms > oldest_ms)


@kinds("delta")
def test_offsets_survive_a_checkpoint_of_spark(feed: Feed, caplog) -> None:
    create(feed)
    load(feed, 1, 2)
    checkpoint_like_spark(feed)
    load(feed, 3)
    assert ids_in(feed) == [1, 2, 3]
    assert sum(delta_expiry.RETENTION_PROPERTY in text for text in caplog.messages) == 1


@pytest.mark.slow
@kinds("delta")
def test_offsets_outlive_their_timed_copies_without_spark(feed: Feed, monkeypatch) -> None:
    create(feed)
    with monkeypatch.context() as long_ago:
        long_ago.setattr(delta_expiry, "_now_ms", lambda: 1000)
        load(feed, 1, 2)
    DeltaTable(feed.lake.name).create_checkpoint()
    load(feed, 3)
    assert ids_in(feed) == [1, 2, 3]


@pytest.mark.slow
@kinds("delta")
@pytest.mark.parametrize("later_ids", [(), (9,)], ids=["idle", "busy"])
def test_the_copies_of_quiet_partitions_are_renewed(feed: Feed, monkeypatch, later_ids) -> None:
    def send(partition: int, number: int) -> None:
        with feed.log.producer() as producer:
            producer.send(feed.name, {"id": number}, partition=partition)

    feed.name += "-two"
    feed.log.create_topic(feed.name, partitions=2)
    create(feed)
    now_ms = delta_expiry._now_ms()
    with monkeypatch.context() as earlier:
        earlier.setattr(delta_expiry, "_now_ms", lambda: now_ms - 4 * DAY_MS)
        send(0, 1)
        send(1, 2)
        feed.run()
    for number in later_ids:
        send(0, number)
    feed.run()

    version = feed.lake.version()
    feed.run()
    assert feed.lake.version() == version, "copies that are new need no commit"
    checkpoint_like_spark(feed, oldest_ms=now_ms - DAY_MS)
    send(1, 3)
    feed.run()
    assert ids_in(feed) == [1, 2, 3, *later_ids]


@pytest.mark.slow
@kinds("delta")
def test_a_property_that_is_set_later_gets_copies_without_new_records(feed: Feed) -> None:
    load(feed, 1)
    DeltaTable(feed.lake.name).alter.set_table_properties(RETENTION)
    feed.run()
    checkpoint_like_spark(feed)
    load(feed, 2)
    assert ids_in(feed) == [1, 2]


@pytest.mark.quick_cases("log-delta")
@kinds("delta")
@pytest.mark.parametrize("left", ["log", "checkpoint", "log without the property"])
def test_lost_offsets_stop_the_pipeline_until_the_group_is_reset(feed: Feed, left: str) -> None:
    create(feed, None if "without" in left else RETENTION)
    load(feed, 1, 2)
    if left == "checkpoint":
        DeltaTable(feed.lake.name).alter.set_table_properties({"delta.checkpointInterval": "50"})
    checkpoint(feed, lambda time_ms: False)
    if left == "checkpoint":
        for version in range(feed.lake.version()):
            Path(feed.lake.name, f"_delta_log/{version:020}.json").unlink()

    with pytest.raises(ConfigError, match=r"offsets have expired.* groups reset .*--to 2"):
        load(feed, 3)
    feed.log.reset_offsets(feed.group, feed.name, to={(feed.name, 0): 2}, create=True)
    feed.run()
    assert ids_in(feed) == [1, 2, 3]


@pytest.mark.slow
@kinds("delta")
def test_copies_that_an_older_release_has_left_behind_are_not_trusted(feed: Feed, monkeypatch) -> None:
    create(feed)
    load(feed, 1)
    with monkeypatch.context() as older:
        older.setattr(delta_expiry, "_COPY_PREFIX", "unknown-")
        older.setattr(delta_expiry, "lets_offsets_expire", lambda table: False)
        load(feed, 2)
    checkpoint_like_spark(feed)
    with pytest.raises(ConfigError, match="has removed the offsets of that version"):
        load(feed, 3)


@pytest.mark.slow
@kinds("delta")
@pytest.mark.parametrize("how", ["recreate", "restore"])
def test_an_emptied_table_is_loaded_again(feed: Feed, how: str) -> None:
    create(feed)
    load(feed, 1, 2)
    if how == "restore":
        feed.lake.roll_back(0)
    else:
        shutil.rmtree(feed.lake.name)
        create(feed)
    load(feed, 3)
    assert ids_in(feed) == [1, 2, 3]
