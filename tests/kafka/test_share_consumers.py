"""Tests unmodified share consumers (KIP-932): Apache's Java client and its tools, and confluent-kafka."""

import json
import subprocess
import sys
import textwrap
from collections import Counter
from collections.abc import Iterator

import pytest
from confluent_kafka import AcknowledgeType, ShareConsumer
from waiting import until

from raftlog.testing import LocalCluster
from tests.kafka.other_languages import Client

pytestmark = pytest.mark.slow

PARTITIONS = 3
COUNT = 100


@pytest.fixture(scope="module")
def cluster() -> Iterator[LocalCluster]:
    with LocalCluster(brokers=3, kafka=True) as cluster:
        yield cluster


def fill(cluster: LocalCluster, name: str) -> None:
    """Create a topic with records, and a queue of the same name that starts at the first record."""
    cluster.log.create_topic(name, partitions=PARTITIONS)
    with cluster.log.queue(name, group=name) as queue:
        queue.put_many([b"value %d" % n for n in range(COUNT)])


def waiting(cluster: LocalCluster, name: str) -> int:
    with cluster.log.queue(name, group=name) as queue:
        return queue.size()


def consumer_of(cluster: LocalCluster, name: str) -> ShareConsumer:
    consumer = ShareConsumer(
        {
            "bootstrap.servers": cluster.kafka_servers,
            "group.id": name,
            "share.acknowledgement.mode": "explicit",
            "log_level": 0,
        }
    )
    consumer.subscribe([name])
    return consumer


def test_java_accepts_releases_renews_and_rejects(cluster: LocalCluster) -> None:
    fill(cluster, "java-shared")
    client = Client("java", cluster.kafka_servers)
    rows = [
        json.loads(line) for line in client.run("share", "java-shared", "java-shared", COUNT).splitlines()
    ]
    found = Counter((each["n"], each["delivery"], each["type"]) for each in rows)
    expected = Counter[tuple[int, int, str]]()
    for n in range(COUNT):
        expected[n, 1, {1: "RELEASE", 2: "RENEW", 3: "REJECT"}.get(n % 10, "ACCEPT")] += 1
        if n % 10 in (1, 2):
            expected[n, 2 if n % 10 == 1 else 1, "ACCEPT"] += 1
    assert found == expected
    assert waiting(cluster, "java-shared") == 0


def test_apache_kafkas_tools_for_share_groups(cluster: LocalCluster) -> None:
    fill(cluster, "tool-shared")
    client, to = Client("java", cluster.kafka_servers), ("--bootstrap-server", cluster.kafka_servers)
    group, topic = ("--group", "tool-shared"), ("--topic", "tool-shared")
    command = "consumer.group.ShareGroupCommand"
    read = client.run_class(
        "consumer.ConsoleShareConsumer", *to, *topic, *group, "--max-messages", str(COUNT)
    )
    assert sorted(line for line in read.splitlines() if line) == sorted(f"value {n}" for n in range(COUNT))
    assert "tool-shared" in client.run_class(command, *to, "--list").split()

    def lags() -> dict[str, str]:
        shown = client.run_class(command, *to, "--describe", *group)
        rows = [line.split() for line in shown.splitlines() if line.startswith("tool-shared")]
        return {row[2]: row[4] for row in rows}

    assert lags() == dict.fromkeys("012", "0")
    client.run_class(command, *to, "--reset-offsets", *group, *topic, "--to-earliest", "--execute")
    assert sum(map(int, lags().values())) == COUNT
    client.run_class(command, *to, "--delete", *group)
    assert "tool-shared" not in client.run_class(command, *to, "--list").split()


def test_confluent_kafka_shares_a_queue_with_a_native_worker(cluster: LocalCluster) -> None:
    fill(cluster, "mixed")
    begun: Counter[bytes] = Counter()
    consumer = consumer_of(cluster, "mixed")
    with cluster.log.queue("mixed", group="mixed") as queue:

        def is_empty() -> bool:
            for message in consumer.poll(0.1):
                assert message.error() is None
                begun[message.value()] += 1
                is_last = begun[message.value()] > 1 or not message.value().endswith(b"0")
                consumer.acknowledge(message, AcknowledgeType.ACCEPT if is_last else AcknowledgeType.RELEASE)
            for task in queue.take(5, timeout=0):
                with task:
                    begun[bytes(task.value)] += 1
            return queue.size() == 0

        until("all records are processed", is_empty)
    consumer.close()
    assert begun.keys() == {b"value %d" % n for n in range(COUNT)}
    assert all(count == 1 for value, count in begun.items() if not value.endswith(b"0"))


TAKES = """
    import sys
    from confluent_kafka import ShareConsumer

    consumer = ShareConsumer({"bootstrap.servers": sys.argv[1], "group.id": "killed", "log_level": 0})
    consumer.subscribe(["killed"])
    while not (messages := list(consumer.poll(1.0))):
        pass
    print(len(messages), flush=True)
    sys.stdin.read()
"""


def test_records_of_a_killed_consumer_go_to_another_one(cluster: LocalCluster) -> None:
    """The records must be redelivered long before their acquisition locks expire."""
    fill(cluster, "killed")
    command = [sys.executable, "-c", textwrap.dedent(TAKES), cluster.kafka_servers]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as taking:
        assert taking.stdout is not None
        assert int(taking.stdout.readline()) > 0
        taking.kill()
    consumer = consumer_of(cluster, "killed")
    deliveries: dict[bytes, int] = {}

    def has_all() -> bool:
        for message in consumer.poll(0.5):
            deliveries[message.value()] = message.offset()
            consumer.acknowledge(message)
        return len(deliveries) == COUNT

    until("the consumer holds all records", has_all)
    consumer.close()


def test_leader_dies_while_share_consumers_work(cluster: LocalCluster) -> None:
    fill(cluster, "moved")
    consumer, done = consumer_of(cluster, "moved"), set[bytes]()

    def has(count: int) -> bool:
        for message in consumer.poll(0.2):
            if message.error() is None:
                done.add(message.value())
                consumer.acknowledge(message)
        return len(done) >= count

    until("the first record is processed", lambda: has(1))
    leader = cluster.log.describe_topic("moved").partitions[0].leader
    cluster.kill_broker(leader)
    try:
        until("all records are processed", lambda: has(COUNT))
    finally:
        cluster.restart_broker(leader)
    # Acknowledgements that were sent to the dead leader are lost, so keep polling for the redeliveries.
    until("all acknowledgements are committed", lambda: has(COUNT) and waiting(cluster, "moved") == 0)
    consumer.close()
