"""Unmodified Kafka clients and raftlog's own write and read the same records."""

import threading
from collections import Counter
from collections.abc import Iterator

import confluent_kafka
import pyarrow as pa
import pytest
from confluent_kafka.admin import AdminClient, ConfigResource, NewTopic
from waiting import leader_of

from raftlog.record.gap import GAP_OFFSETS
from raftlog.record.partitioner import murmur2
from raftlog.testing import LocalCluster
from tests.kafka.record_clients import (
    PATIENCE_S,
    READERS,
    STREAMS,
    WRITERS,
    Row,
    read_confluent,
    read_raftlog,
    write_confluent,
    write_raftlog,
)

PARTITIONS = 3
ROWS = [
    Row(
        b"key %d" % number, b"value %d " % number * 40, [("name", b"\xff\0"), ("again", b""), ("again", b"2")]
    )
    for number in range(50)
]
ROWS += [Row(b"key 3", None), Row(b"", b"")]


@pytest.fixture(scope="module")
def cluster() -> Iterator[LocalCluster]:
    with LocalCluster(brokers=3, kafka=True) as cluster:
        yield cluster


@pytest.mark.slow
@pytest.mark.parametrize("compression", ["none", "gzip", "snappy", "lz4", "zstd"])
def test_all_clients_read_what_any_has_written(cluster: LocalCluster, compression: str) -> None:
    """All clients must also send each key to the same partition."""
    log, servers, topic = cluster.log, cluster.kafka_servers, f"written-{compression}"
    log.create_topic(topic, partitions=PARTITIONS)
    expected = [(murmur2(row.key or b"") & 0x7FFFFFFF) % PARTITIONS for row in ROWS]
    for name, write in WRITERS.items():
        assert write(servers, topic, ROWS, compression) == expected, name
    times = len(WRITERS)
    if compression in ("none", "lz4", "zstd"):
        assert write_raftlog(log, topic, ROWS, compression) == expected
        times += 1
    found = read_raftlog(log, topic)
    assert Counter(map(repr, (Row(*each[2:]) for each in found))) == Counter(map(repr, ROWS * times))
    for name, read in READERS.items():
        assert read(servers, topic, PARTITIONS, len(found)) == found, name


@pytest.mark.slow
@pytest.mark.parametrize("client", STREAMS)
def test_nothing_is_lost_or_duplicated_when_a_leader_dies(cluster: LocalCluster, client: str) -> None:
    """An idempotent producer and a consumer keep running while each leader is killed in turn."""
    log, topic = cluster.log, f"killed-{client}"
    log.create_topic(topic, partitions=1)
    consumer = confluent_kafka.Consumer(
        {"bootstrap.servers": cluster.kafka_servers, "group.id": topic, "auto.offset.reset": "error"}
    )
    consumer.assign([confluent_kafka.TopicPartition(topic, 0, 0)])
    delivered: list[bytes] = []
    failed: list[str] = []
    found: list[bytes] = []
    is_over = threading.Event()
    writer = threading.Thread(
        target=STREAMS[client], args=(cluster.kafka_servers, topic, is_over, delivered, failed)
    )

    def read_more(goal: int) -> None:
        while len(found) < goal and not failed:
            message = consumer.poll(0.1)
            if message is not None and message.error() is None:
                found.append(message.value() or b"")
            elif message is not None:
                assert message.error().retriable(), message.error()

    writer.start()
    try:
        for _ in range(2):
            read_more(len(found) + 200)
            leader = leader_of(log, topic)
            cluster.kill_broker(leader)
            read_more(len(found) + 200)
            cluster.restart_broker(leader)
        read_more(len(found) + 200)
    finally:
        is_over.set()
        writer.join()
    assert not failed
    values = [each.value for each in read_raftlog(log, topic)]
    assert values == delivered == [b"%d" % number for number in range(len(values))]
    read_more(len(values))
    assert found == values
    consumer.close()


@pytest.mark.slow
def test_readers_of_committed_records_skip_aborted_ones(cluster: LocalCluster) -> None:
    """The transactions come from raftlog's own producer, which also writes markers to partitions in which a
    transaction has no records.
    """
    log, topic, servers = cluster.log, "transactions", cluster.kafka_servers
    log.create_topic(topic, partitions=2)
    with log.producer(transactional_id="t") as producer:
        for number in range(6):
            transaction = producer.transaction().begin()
            for partition in (0, 1) if number % 3 else (0,):
                transaction.send(topic, b"%d" % number, partition=partition).result()
            if number % 2:
                transaction.abort()
            else:
                transaction.commit()
    for name, read in READERS.items():
        found = read(servers, topic, 2, 5, "read_committed")
        assert [(each.partition, each.value) for each in found] == [
            *((0, b"0"), (0, b"2"), (0, b"4")),
            *((1, b"2"), (1, b"4")),
        ], name
        found = read(servers, topic, 2, 10, "read_uncommitted")
        assert b"".join(each.value or b"" for each in found) == b"0123451245", name


def test_topic_can_use_log_append_time(cluster: LocalCluster) -> None:
    """Kafka and native consumers both see the append time instead of the producer's timestamp."""
    log, topic, servers = cluster.log, "appended", cluster.kafka_servers
    admin = AdminClient({"bootstrap.servers": servers})
    settings = {"message.timestamp.type": "LogAppendTime"}
    admin.create_topics([NewTopic(topic, 1, config=settings)])[topic].result(PATIENCE_S)
    resource = ConfigResource(ConfigResource.Type.TOPIC, topic)
    described = admin.describe_configs([resource])[resource].result(PATIENCE_S)
    assert described["message.timestamp.type"].value == "LogAppendTime"
    producer = confluent_kafka.Producer({"bootstrap.servers": servers})
    producer.produce(topic, b"v", timestamp=1_000)
    assert producer.flush(PATIENCE_S) == 0
    consumer = confluent_kafka.Consumer({"bootstrap.servers": servers, "group.id": topic})
    consumer.assign([confluent_kafka.TopicPartition(topic, 0, 0)])
    message = consumer.poll(PATIENCE_S)
    consumer.close()
    with log.consumer(topic) as native:
        (record,) = native.records(until="end")
    assert message is not None
    assert message.timestamp() == (confluent_kafka.TIMESTAMP_LOG_APPEND_TIME, record.timestamp_ms)
    assert record.timestamp_ms > 1_000


@pytest.mark.slow
def test_log_process_handles_records_from_kafka_clients(cluster: LocalCluster) -> None:
    log, servers = cluster.log, cluster.kafka_servers
    for topic in ("raw", "done"):
        log.create_topic(topic, partitions=PARTITIONS)
    for compression in ("gzip", "snappy"):
        write_confluent(servers, "raw", ROWS, compression)
    log.process("raw", "done", group="upper", fn=lambda record: record.value, until="end").wait()
    rows = [row for row in ROWS * 2 if row.value is not None]
    found = read_confluent(servers, "done", PARTITIONS, len(rows))
    assert sorted((each.key, each.value) for each in found) == sorted((row.key, row.value) for row in rows)


@pytest.mark.slow
def test_all_clients_skip_an_offset_gap(cluster: LocalCluster) -> None:
    """A partition leaves a gap in its offsets where acknowledged records may have been lost."""
    log, servers, topic = cluster.log, cluster.kafka_servers, "gap"
    log.create_topic(topic, partitions=PARTITIONS)
    write_raftlog(log, topic, ROWS, "none")

    async def leave_gaps() -> None:
        for broker in cluster._brokers.values():
            for replica in broker.replicas:
                if replica.log.spec.topic == topic and replica.staged is not None:
                    replica._leave_gap(replica.staged)

    cluster._await(leave_gaps())
    write_raftlog(log, topic, ROWS, "none")
    found = read_raftlog(log, topic)
    assert len(found) == 2 * len(ROWS)
    assert max(each.offset for each in found) > GAP_OFFSETS
    for name, read in READERS.items():
        assert read(servers, topic, PARTITIONS, len(found)) == found, name


@pytest.mark.slow
def test_native_producer_can_choose_the_partitions_that_librdkafka_chooses(cluster: LocalCluster) -> None:
    log, topic, keys = cluster.log, "crc32", [b"customer-%d" % number for number in range(60)]
    log.create_topic(topic, partitions=7)
    theirs = confluent_kafka.Producer({"bootstrap.servers": cluster.kafka_servers})
    for key in keys:
        theirs.produce(topic, b"librdkafka", key)
    assert theirs.flush(PATIENCE_S) == 0
    with log.producer(partitioner="consistent_random") as ours:
        for key in keys:
            ours.send(topic, b"send", key=key)
        ours.send_batch(topic, [b"list"] * len(keys), keys)
        ours.send_batch(topic, pa.array([b"column"] * len(keys)), pa.array(keys))
    with log.consumer(topic) as consumer:
        places = Counter((record.key, record.partition) for record in consumer.records(until="end"))
    assert list(places.values()) == [4] * len(keys)
