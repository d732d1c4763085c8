"""Three nodes grow to six under load. Every record must survive, and every topic must use the new brokers."""

from __future__ import annotations

import tempfile
import threading
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from ray_nodes import RayNodes, attached_to
from waiting import PATIENCE_S, until, until_level, until_passes

import raftlog
from raftlog import Log, Record
from raftlog.actors.cluster.launch import plan

pytestmark = [pytest.mark.ray, pytest.mark.slow]

CLUSTER = "growing"
PARTITIONS = {"busy": 12, "orders": 12, "payments": 18, "audit": 6}
RECORDS_PER_ROUND = {"busy": 10, "orders": 1, "payments": 1, "audit": 1}
"""How many records each partition of a topic gets at a time."""
ROUND_INTERVAL_S = 0.5
REPLICAS = 3

Stored = dict[tuple[str, int], list[tuple[int, bytes | None]]]
"""The (offset, value) of each record, by topic and partition."""


class Load:
    """A producer that writes to every partition, and a consumer that follows it."""

    def __init__(self, log: Log) -> None:
        self._log = log
        self.rounds = 0
        self.acknowledged: Stored = {}
        self.received: Stored = {}
        self.stop_writing = threading.Event()
        self.stop_reading = threading.Event()

    def write(self) -> None:
        """Send a round of records at intervals. A record that is not acknowledged fails the test."""
        places = [
            (topic, partition)
            for topic, partitions in PARTITIONS.items()
            for partition in range(partitions)
            for _ in range(RECORDS_PER_ROUND[topic])
        ]
        with self._log.producer(delivery_timeout_ms=int(PATIENCE_S * 1000)) as producer:
            while not self.stop_writing.wait(ROUND_INTERVAL_S):
                sent = []
                for number, (topic, partition) in enumerate(places):
                    value = b"%d %d" % (self.rounds, number)
                    sent.append((topic, partition, value, producer.send(topic, value, partition=partition)))

                for topic, partition, value, future in sent:
                    offset = future.result().offset
                    self.acknowledged.setdefault((topic, partition), []).append((offset, value))
                self.rounds += 1

    def read(self) -> None:
        with self._log.consumer(list(PARTITIONS)) as consumer:
            while not self.stop_reading.is_set():
                for record in consumer.poll(timeout=0.2):
                    store(self.received, record)


def store(stored: Stored, record: Record) -> None:
    stored.setdefault((record.topic, record.partition), []).append((record.offset, record.value))


def check_spread(log: Log, brokers: int) -> None:
    """Assert that the controller has finished, and that each broker has about its share of each topic."""
    broker_ids = [broker.id for broker in log.describe_cluster().brokers if broker.state == "alive"]
    assert len(broker_ids) == brokers
    assert not plan(CLUSTER, begin=False)

    with_uneven_leaders = []
    for topic, count in PARTITIONS.items():
        partitions = log.describe_topic(topic).partitions
        assert all(len(partition.replicas) == REPLICAS for partition in partitions)
        leaders = Counter(partition.leader for partition in partitions)
        replicas = Counter(broker_id for partition in partitions for broker_id in partition.replicas)
        assert replicas.keys() == set(broker_ids), (topic, replicas)
        assert leaders.keys() <= set(broker_ids), (topic, leaders)
        assert max(replicas.values()) < REPLICAS * count / brokers + 2, (topic, replicas)
        if max(leaders.values()) >= count / brokers + 2:
            with_uneven_leaders.append((topic, leaders))

    # The result depends on when the nodes join. In about one run of a hundred, a topic's leaders are uneven.
    assert len(with_uneven_leaders) <= 1, with_uneven_leaders


@pytest.fixture
def nodes(tmp_path: Path) -> Iterator[RayNodes]:
    with tempfile.TemporaryDirectory(prefix="r", ignore_cleanup_errors=True) as sessions:
        nodes = RayNodes(tmp_path, sessions, 3)
        try:
            with attached_to(nodes):
                yield nodes
        finally:
            nodes.kill()


def test_every_topic_spreads_over_added_nodes_and_keeps_its_records(nodes: RayNodes) -> None:
    nodes.raftlog("start", "--cluster", CLUSTER, "--data-dir", "$RAFTLOG_DISK/data")
    with raftlog.connect(CLUSTER) as log, ThreadPoolExecutor(2) as threads:
        until_level(log)
        for topic, partitions in PARTITIONS.items():
            log.create_topic(topic, partitions, replication_factor=REPLICAS)
        until_passes(lambda: check_spread(log, 3))

        load = Load(log)
        writer = threads.submit(load.write)
        reader = threads.submit(load.read)
        try:
            until("records are written", lambda: load.rounds >= 3 or writer.done())
            for number in (3, 4, 5):
                nodes.start(number)
            until_passes(lambda: check_spread(log, 6))
            until_level(log)

            last_round = load.rounds + 3
            until("the new leaders take records", lambda: load.rounds >= last_round or writer.done())
            load.stop_writing.set()
            writer.result()
            until("the consumer has all records", lambda: load.received == load.acknowledged or reader.done())
        finally:
            load.stop_writing.set()
            load.stop_reading.set()
        reader.result()

        read_back: Stored = {}
        with log.consumer(list(PARTITIONS)) as consumer:
            for record in consumer.records(until="end"):
                store(read_back, record)
        assert len(load.acknowledged) == sum(PARTITIONS.values())
        assert load.received == load.acknowledged
        assert read_back == load.acknowledged
        until_passes(lambda: check_spread(log, 6))
