"""Tests unmodified clients in other languages: KafkaJS, @platformatic/kafka, franz-go, kafka-go, Sarama and
Apache's Java client.
"""

import json
from collections import Counter
from collections.abc import Iterator

import pytest
from waiting import PATIENCE_S, until

from raftlog.testing import LocalCluster
from tests.kafka.other_languages import Client

pytestmark = pytest.mark.slow

PARTITIONS = 3
COUNT = 100
COMPRESSIONS = {
    "kafkajs": ["none", "gzip", "snappy"],
    "platformatic": ["none", "gzip", "snappy", "lz4", "zstd"],
    "franz_go": ["none", "gzip", "snappy", "lz4", "zstd"],
    "kafka_go": ["none", "gzip", "snappy", "lz4", "zstd"],
    "sarama": ["none", "gzip", "snappy", "lz4", "zstd"],
    "java": ["none", "gzip", "snappy", "lz4", "zstd"],
}


@pytest.fixture(scope="module")
def cluster() -> Iterator[LocalCluster]:
    with LocalCluster(brokers=3, kafka=True) as cluster:
        yield cluster


@pytest.fixture(params=COMPRESSIONS)
def name(request: pytest.FixtureRequest) -> str:
    return request.param


@pytest.fixture
def client(cluster: LocalCluster, name: str) -> Client:
    return Client(name, cluster.kafka_servers)


def expected(first: int, end: int, times: int = 1) -> Counter[tuple[str, str, str]]:
    return Counter((f"key {n}", f"value {n}", str(n)) for n in range(first, end) for _ in range(times))


def contents(found: list[dict]) -> Counter[tuple[str, str, str]]:
    return Counter((each["key"], each["value"], each["headers"]["n"]) for each in found)


def place(record: dict) -> tuple[int, int]:
    return record["partition"], record["offset"]


def read_native(cluster: LocalCluster, topic: str) -> list[dict]:
    with cluster.log.consumer(topic) as consumer:
        return [
            {
                "partition": each.partition,
                "offset": each.offset,
                "key": each.key.decode(),
                "value": each.value.decode(),
                "headers": {key: value.decode() for key, value in each.headers},
            }
            for each in consumer.records(until="end")
        ]


def test_other_clients_and_native_clients_read_the_same_records(
    cluster: LocalCluster, client: Client, name: str
) -> None:
    """This covers every compression that the client supports, and a group that resumes from its offsets."""
    topic, written = f"{name}-records", COMPRESSIONS[name]
    cluster.log.create_topic(topic, partitions=PARTITIONS)
    for compression in written:
        client.write(topic, compression, COUNT)
    # raftlog's producers use lz4 by default, but KafkaJS cannot read it without a plug-in.
    with cluster.log.producer(compression="lz4" if "lz4" in written else "none") as producer:
        for n in range(COUNT):
            producer.send(topic, b"value %d" % n, key=b"key %d" % n, headers={"n": b"%d" % n})
    ours = read_native(cluster, topic)
    assert contents(ours) == expected(0, COUNT, len(written) + 1)
    assert len({(each["key"], each["partition"]) for each in ours}) == COUNT, (
        "all clients should send a key to the same partition"
    )
    theirs = client.read(topic, f"{name}-group", 1)
    left = len(ours) - len(theirs)
    theirs += client.read(topic, f"{name}-group", left) if left else []
    assert sorted(theirs, key=place) == sorted(ours, key=place)


@pytest.fixture
def own_cluster() -> Iterator[LocalCluster]:
    """A cluster for one test. In the shared one, the handovers after a restart would disturb later tests."""
    with LocalCluster(brokers=3, kafka=True) as cluster:
        yield cluster


def test_leader_dies_while_other_clients_write(own_cluster: LocalCluster, name: str) -> None:
    cluster, client = own_cluster, Client(name, own_cluster.kafka_servers)
    topic, count = f"{name}-killed", 5_000
    cluster.log.create_topic(topic, partitions=1)
    with client.start("write", topic, "none", count) as writer, cluster.log.consumer(topic) as consumer:
        while consumer.position((topic, 0)) < count // 10:
            consumer.poll(timeout=1)
            assert writer.poll() is None
        leader = cluster.log.describe_topic(topic).partitions[0].leader
        cluster.kill_broker(leader)
        try:
            assert writer.wait(PATIENCE_S) == 0
        finally:
            cluster.restart_broker(leader)
    values = [each["value"] for each in read_native(cluster, topic)]
    if name == "kafka_go":  # Its producer is not idempotent.
        values = list(dict.fromkeys(values))
    assert values == [f"value {n}" for n in range(count)]


@pytest.mark.parametrize("cause", ["gap", "compaction"])
def test_other_clients_read_past_empty_batches(
    cluster: LocalCluster, client: Client, name: str, cause: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """One reader meets the empty batches at the end of the partition, and another between records."""
    log, topic = cluster.log, f"{name}-{cause}"
    config = {"cleanup_policy": "compact", "segment_ms": 1000} if cause == "compaction" else {}
    log.create_topic(topic, partitions=1, config=config)
    with log.producer(transactional_id=topic, compression="none") as producer, producer.transaction() as txn:
        for n in range(10):
            txn.send(topic, b"old", key=b"old %d" % n, headers={"n": b"%d" % n})
    read_native(cluster, topic)  # This waits for the commit marker.
    (leader,) = (each for each in replicas_of(cluster, topic) if each.staged is not None)

    async def leave_gap() -> None:
        leader._leave_gap(leader.staged)

    if cause == "gap":
        cluster._await(leave_gap())
    else:
        until("the marker is compacted away", lambda: leader.log.start_offset > 10)
    fetched, check = set(), leader.check_readable
    monkeypatch.setattr(leader, "check_readable", lambda offset: fetched.add(offset) or check(offset))
    with client.start("read", topic, topic, 20) as reader:
        until(
            "the reader is at the end", lambda: leader.log.end_offset in fetched or reader.poll() is not None
        )
        client.write(topic, "none", 10)
        found = [json.loads(line) for line in reader.stdout]
    assert found == read_native(cluster, topic) == client.read(topic, f"{topic}-later", 20)


def replicas_of(cluster: LocalCluster, topic: str) -> list:
    return [
        each
        for broker in cluster._brokers.values()
        for each in broker.replicas
        if each.log.spec.topic == topic
    ]


def both_have_partitions(cluster: LocalCluster, group: str) -> bool:
    members = cluster.log.describe_group(group).members
    return len(members) == 2 and all(each.partitions for each in members)


def test_a_group_of_two_loses_a_member(cluster: LocalCluster, client: Client, name: str) -> None:
    topic, group = f"{name}-members", f"{name}-members"
    cluster.log.create_topic(topic, partitions=PARTITIONS)
    with client.start("read", topic, group, 10**9) as one, client.start("read", topic, group, 10**9) as other:
        while not (group in cluster.log.groups() and both_have_partitions(cluster, group)):
            assert one.poll() is None
            assert other.poll() is None
        one.kill()
        client.write(topic, "none", COUNT)
        missing = set(range(COUNT))
        while missing:
            missing.discard(int(json.loads(other.stdout.readline())["headers"]["n"]))


def test_java_members_use_server_side_assignment(cluster: LocalCluster) -> None:
    """The members use the protocol of KIP-848, which ``group.protocol=consumer`` selects."""
    cluster.log.create_topic("assigned", partitions=PARTITIONS)
    client = Client("java", cluster.kafka_servers)
    client.write("assigned", "none", COUNT)
    assert contents(client.read("assigned", "assigned", COUNT, "consumer")) == expected(0, COUNT)
    described = cluster.log.describe_group("assigned")
    assert described.protocol == "consumer"
    assert sum(each.committed for each in described.offsets) == COUNT


def test_apache_kafkas_own_tools(cluster: LocalCluster) -> None:
    client, to = Client("java", cluster.kafka_servers), ("--bootstrap-server", cluster.kafka_servers)
    topic = ("--topic", "tools")
    client.run_class(
        "TopicCommand", *to, "--create", *topic, "--partitions", "3", "--config", "retention.ms=5000000"
    )
    assert "PartitionCount: 3" in client.run_class("TopicCommand", *to, "--describe", *topic)
    assert cluster.log.describe_topic("tools").config["retention_ms"] == 5_000_000
    client.run_class("TopicCommand", *to, "--alter", *topic, "--partitions", "4")
    client.write("tools", "none", COUNT)
    offsets = client.run_class("GetOffsetShell", *to, *topic).split()
    assert sum(int(line.rsplit(":", 1)[1]) for line in offsets) == COUNT
    client.read("tools", "of-tools", COUNT)
    group = ("--group", "of-tools")
    shown = client.run_class("consumer.group.ConsumerGroupCommand", *to, "--describe", *group)
    rows = [line.split() for line in shown.splitlines() if line.startswith("of-tools")]
    assert {(row[2], row[5]) for row in rows} == {("0", "0"), ("1", "0"), ("2", "0"), ("3", "0")}
    reset = ("--reset-offsets", "--to-earliest", "--all-topics", "--execute")
    client.run_class("consumer.group.ConsumerGroupCommand", *to, *group, *reset)
    assert sum(each.lag for each in cluster.log.describe_group("of-tools").offsets) == COUNT
    client.run_class("TopicCommand", *to, "--delete", *topic)
    assert "tools" not in client.run_class("TopicCommand", *to, "--list").split()
