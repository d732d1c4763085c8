"""Real brokers keep few records on their disks, and clients of both protocols still read all records from the
archive.
"""

from pathlib import Path

import pytest
from confluent_kafka import Consumer
from waiting import until

from raftlog.config import BrokerConfig
from raftlog.testing import LocalCluster

COUNT = 400
VALUE = b"x" * 4000


@pytest.mark.slow
def test_old_records_are_read_from_the_archive(tmp_path: Path) -> None:
    archive = (tmp_path / "archive").as_uri()
    with LocalCluster(3, kafka=True, config=BrokerConfig(archive=archive)) as cluster:
        settings = {"segment_bytes": 64 << 10, "local_retention_bytes": 0}
        cluster.log.create_topic("orders", config=settings)
        with cluster.log.producer(batch_bytes=16 << 10, linger_ms=0) as producer:
            for number in range(COUNT):
                producer.send("orders", b"%d:" % number + VALUE).result()
        until("the disks have dropped the archived records", lambda: size_of(cluster) < 256 << 10)
        with cluster.log.consumer("orders") as consumer:
            records = list(consumer.records(until="end"))
        assert [int(record.value.partition(b":")[0]) for record in records] == list(range(COUNT))
        found = read_by_kafka(cluster.kafka_servers)
        assert [int(value.partition(b":")[0]) for value in found] == list(range(COUNT))


def size_of(cluster: LocalCluster) -> int:
    (partition,) = cluster.log.describe_topic("orders").partitions
    return partition.size_bytes


def read_by_kafka(servers: str) -> list[bytes]:
    consumer = Consumer({"bootstrap.servers": servers, "group.id": "g", "auto.offset.reset": "earliest"})
    consumer.subscribe(["orders"])
    found: list[bytes] = []

    def is_read() -> bool:
        found.extend(each.value() for each in consumer.consume(100, 1.0) if each.error() is None)
        return len(found) >= COUNT

    until("all records are read", is_read)
    consumer.close()
    return found
