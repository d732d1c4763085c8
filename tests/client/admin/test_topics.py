"""Tests for changing topics while they are in use, through the blocking and the asyncio API."""

import asyncio
from collections.abc import Iterator
from datetime import UTC, datetime
from typing import Any

import pytest
from waiting import until

from raftlog import aio
from raftlog.config import TopicConfig
from raftlog.errors import ConfigError, InvalidTopic, RaftlogError, UnknownPartition, UnknownTopic
from raftlog.testing import LocalCluster

TOPIC = "orders"
PLACE = (TOPIC, 0)


@pytest.fixture(scope="module")
def cluster() -> Iterator[LocalCluster]:
    with LocalCluster(brokers=3) as cluster:
        cluster.log.create_topic(TOPIC, partitions=2)
        with cluster.log.producer() as producer:
            for second in range(10):
                producer.send(TOPIC, b"%d" % second, partition=0, timestamp_ms=second * 1000)
        yield cluster


def values(cluster: LocalCluster) -> list[Any]:
    with cluster.log.consumer(TOPIC) as consumer:
        return [record.value for record in consumer.records(until="end")]


def test_settings_are_shown_as_soon_as_they_are_changed(cluster: LocalCluster) -> None:
    log = cluster.log
    for days in range(1, 6):
        config = {"retention.ms": days * 86_400_000}
        assert log.alter_topic(TOPIC, config) == {"retention_ms": days * 86_400_000}
        assert log.describe_topic(TOPIC).config == {"retention_ms": days * 86_400_000}
    assert log.alter_topic(TOPIC, TopicConfig(retention_bytes=1 << 30)) == {
        "retention_ms": 5 * 86_400_000,
        "retention_bytes": 1 << 30,
    }

    async def reset() -> dict[str, Any]:
        async with aio.Log(log.bootstrap) as other:
            changed = await other.alter_topic(TOPIC, {"retention_ms": None, "retention.bytes": None})
            assert (await other.describe_topic(TOPIC)).config == changed
            return changed

    assert asyncio.run(reset()) == {}
    until("other clients see the change", lambda: log.describe_topic(TOPIC).config == {})


@pytest.mark.parametrize(
    ("name", "config", "error"),
    [
        ("missing", {"retention_ms": 5}, UnknownTopic),
        ("a b", {"retention_ms": 5}, InvalidTopic),
        (TOPIC, {}, ConfigError),
        (TOPIC, "retention_ms", ConfigError),
        (TOPIC, {"retention_ms": "soon"}, ConfigError),
        (TOPIC, {"retention_ms": 1, "retention.ms": None}, ConfigError),
        (TOPIC, {"flush": "interval"}, ConfigError),
    ],
)
def test_invalid_topic_changes_are_rejected(
    cluster: LocalCluster, name: str, config: Any, error: type[RaftlogError]
) -> None:
    with pytest.raises(error):
        cluster.log.alter_topic(name, config)


def test_records_are_deleted_by_offset_and_by_time(cluster: LocalCluster) -> None:
    log = cluster.log
    for before, error in [
        ("earliest", ConfigError),
        (datetime(2024, 1, 1), ConfigError),
        ({PLACE: -1}, ConfigError),
        ({PLACE: "1"}, ConfigError),
        ({(TOPIC, 2): 1}, UnknownPartition),
        ({("other", 0): 1}, UnknownPartition),
    ]:
        with pytest.raises(error):
            log.delete_records(TOPIC, before)  # type: ignore[arg-type]
    assert log.delete_records(TOPIC, {PLACE: 2}) == {PLACE: 2}
    assert values(cluster) == [b"%d" % second for second in range(2, 10)]
    assert log.delete_records(TOPIC, datetime(1970, 1, 1, 0, 0, 5, tzinfo=UTC)) == {PLACE: 5, (TOPIC, 1): 0}
    assert values(cluster) == [b"%d" % second for second in range(5, 10)]

    async def delete_all() -> dict[Any, int]:
        async with aio.Log(log.bootstrap) as other:
            return await other.delete_records(TOPIC, "latest")

    assert asyncio.run(delete_all()) == {PLACE: 10, (TOPIC, 1): 0}
    assert values(cluster) == []
