"""Tests a compacted topic on a real cluster. Compaction runs in separate processes, and its output survives
restarts and is replicated to new brokers.
"""

from pathlib import Path

import pytest
from confluent_kafka import OFFSET_BEGINNING, Consumer, KafkaError, TopicPartition
from waiting import PATIENCE_S, until

import raftlog
from raftlog.client.admin.descriptions import PartitionDescription
from raftlog.testing import LocalCluster

TOPIC = "prices"
KEYS = 20


def _produce(log: raftlog.Log, rounds: range) -> dict[bytes, bytes]:
    """Send one value per key in every round, and return the newest value of each key."""
    newest: dict[bytes, bytes] = {}
    with log.producer(linger_ms=0, compression="none") as producer:
        for number in rounds:
            for key in range(KEYS):
                newest[b"%d" % key] = b"%d:" % number + b"x" * 3000
                producer.send(TOPIC, newest[b"%d" % key], key=b"%d" % key)
            producer.flush()
    return newest


def _read_as_kafka_client(servers: str) -> list[tuple[int, bytes, bytes]]:
    """Read the topic to its end with a Kafka client, and return the offset, key and value of each record."""
    consumer = Consumer({"bootstrap.servers": servers, "group.id": "kafka", "enable.partition.eof": True})
    consumer.assign([TopicPartition(TOPIC, 0, OFFSET_BEGINNING)])
    found = []
    while (message := consumer.poll(PATIENCE_S)) is not None and message.error() is None:
        found.append((message.offset(), message.key(), message.value()))
    assert message is not None
    assert message.error().code() == KafkaError._PARTITION_EOF
    consumer.close()
    return found


def _read(log: raftlog.Log, topic: str = TOPIC) -> list[raftlog.Record]:
    with log.consumer(topic) as consumer:
        return list(consumer.records(until="end"))


@pytest.mark.slow
def test_newest_values_survive_restarts_and_reach_new_brokers(tmp_path: Path) -> None:
    with LocalCluster(brokers=3, data_dir=tmp_path) as cluster:
        log = cluster.log
        log.create_topic(TOPIC, config={"cleanup_policy": "compact", "segment_bytes": 64 << 10})
        newest = _produce(log, range(20))
        until("half of the records are gone", lambda: len(_read(log)) < 200)
        records = _read(log)
        assert {record.key: record.value for record in records} == newest
        offsets = [record.offset for record in records]
        assert offsets == sorted(offsets)
        assert offsets[-1] == 399
    with LocalCluster(brokers=4, data_dir=tmp_path) as cluster:
        log = cluster.log
        assert {record.key: record.value for record in _read(log)} == newest
        newest = _produce(log, range(20, 30))
        assert {record.key: record.value for record in _read(log)} == newest


@pytest.mark.slow
def test_all_readers_of_a_compacted_topic_get_the_same_records() -> None:
    """The readers are consumers, tables, ``log.process`` and Kafka clients. The topic's description must
    agree with them too.
    """
    with LocalCluster(brokers=1, kafka=True) as cluster:
        log = cluster.log

        def describe() -> PartitionDescription:
            return log.describe_topic(TOPIC).partitions[0]

        log.create_topic(TOPIC, config={"cleanup_policy": "compact", "segment_bytes": 64 << 10})
        log.create_topic("copy")
        with log.table(TOPIC) as followed:
            _produce(log, range(1))
            assert (describe().clean_bytes, describe().dirty_bytes > 0) == (0, True)
            newest = _produce(log, range(1, 20))
            until("half of the records are gone", lambda: describe().records < 200)
            assert describe().clean_bytes > 0
            with log.producer() as producer:
                sent = producer.send(TOPIC, None, key=b"3").result()
            newest.pop(b"3")
            followed.catch_up(sent)
            assert dict(followed) == newest
            assert dict(log.table(TOPIC)) == newest
        log.process(TOPIC, "copy", group="g", fn=lambda record: record.value, until="end").wait()
        assert {*newest.values()} <= {record.value for record in _read(log, "copy")}
        assert [each.lag for each in log.describe_group("g").offsets] == [0]

        def is_the_same() -> bool:
            records = [(each.offset, each.key, each.value) for each in _read(log)]
            return (
                records == _read_as_kafka_client(cluster.kafka_servers) and len(records) == describe().records
            )

        until("the last compaction is over and all readers agree", is_the_same)
