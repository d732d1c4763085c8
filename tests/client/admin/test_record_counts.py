"""Descriptions count records rather than offsets, because transaction markers also take offsets."""

from pathlib import Path

import pytest
from released import unpack
from waiting import until, until_passes

from raftlog import Log
from raftlog.testing.local_cluster import LocalCluster

TOPIC = "orders"


def counts(log: Log, topic: str = TOPIC) -> list[int]:
    return [each.records for each in log.describe_topic(topic).partitions]


def test_markers_are_not_counted_in_segments_in_memory_and_after_a_restart(tmp_path: Path) -> None:
    with LocalCluster(data_dir=tmp_path) as cluster:
        log = cluster.log
        log.create_topic(TOPIC, partitions=2, config={"segment_bytes": 64 << 10})
        with log.producer(transactional_id="x") as producer:
            for _ in range(12):
                with producer.transaction() as transaction:
                    transaction.send(TOPIC, bytes(20_000), partition=0)
        with log.producer() as producer:
            producer.send(TOPIC, b"plain", partition=1)

        # This is retried, because a transaction's marker may be written after ``commit`` has returned.
        def are_complete() -> None:
            assert counts(log) == [12, 1]
            first, _ = log.describe_topic(TOPIC).partitions
            assert first.committed - first.start_offset >= 24

        until_passes(are_complete)
    with LocalCluster(data_dir=tmp_path) as cluster:
        log = cluster.log
        until_passes(are_complete)


@pytest.mark.slow
def test_count_eventually_excludes_markers_after_records_are_deleted() -> None:
    with LocalCluster(brokers=1) as cluster:
        log = cluster.log
        log.create_topic(TOPIC)
        with log.producer(transactional_id="x") as producer:
            for _ in range(10):
                with producer.transaction() as transaction:
                    transaction.send(TOPIC, b"x")
                    transaction.send(TOPIC, b"y")
        until("the last marker is written", lambda: counts(log) == [20])
        assert log.delete_records(TOPIC, {(TOPIC, 0): 12}) == {(TOPIC, 0): 12}
        with log.consumer(TOPIC) as consumer:
            left = len(list(consumer.records(until="end")))
        assert 0 < left < 20
        until("the markers below 12 are counted", lambda: counts(log) == [left])
        assert log.describe_topic(TOPIC).partitions[0].start_offset == 12
        log.delete_records(TOPIC, "latest")
        until("all markers are counted", lambda: counts(log) == [0])


@pytest.mark.slow
def test_data_from_the_first_release_is_counted_by_offsets(tmp_path: Path) -> None:
    """The first release did not count transaction markers, so its counts may be too high, but never too
    low.
    """
    manifest = unpack("stopped", tmp_path)
    with LocalCluster(manifest["brokers"], data_dir=tmp_path, upgrade=True) as cluster:
        log = cluster.log
        for topic in log.topics():
            with log.consumer(topic) as consumer:
                found = len(list(consumer.records(until="end")))
            assert sum(counts(log, topic)) >= found, topic
