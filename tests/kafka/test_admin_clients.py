"""Unmodified admin clients create, change, describe and delete topics."""

import re
from collections.abc import Iterator
from typing import Any

import kafka
import pytest
from confluent_kafka import KafkaException, TopicPartition
from confluent_kafka.admin import (
    AdminClient,
    AlterConfigOpType,
    ConfigEntry,
    ConfigResource,
    NewPartitions,
    NewTopic,
    OffsetSpec,
)
from kafka import KafkaAdminClient
from kafka import errors as kafka_errors
from kafka.admin import ConfigResource as PythonResource
from kafka.admin import ConfigResourceType
from waiting import PATIENCE_S, until

from raftlog.config import BrokerConfig, TopicConfig
from raftlog.testing import LocalCluster
from tests.kafka.kafka_kit import Client


@pytest.fixture(scope="module")
def cluster() -> Iterator[LocalCluster]:
    with LocalCluster(3, kafka=True, config=BrokerConfig(kafka_port=0, num_partitions=2)) as cluster:
        yield cluster


@pytest.fixture
def confluent(cluster: LocalCluster) -> AdminClient:
    return AdminClient({"bootstrap.servers": cluster.kafka_servers})


@pytest.fixture
def python(cluster: LocalCluster) -> Iterator[KafkaAdminClient]:
    client = KafkaAdminClient(bootstrap_servers=cluster.kafka_servers)
    yield client
    client.close()


def results(futures: dict[Any, Any]) -> list[Any]:
    """Wait for the futures of a confluent-kafka admin request, and return their results."""
    return [future.result(PATIENCE_S) for future in futures.values()]


def until_configured(cluster: LocalCluster, topic: str, config: dict[str, Any]) -> None:
    """Wait until raftlog's own client sees these topic settings."""
    until(f"the settings of {topic}", lambda: cluster.log.describe_topic(topic).config == config)


def until_partitions(cluster: LocalCluster, topic: str, count: int) -> None:
    """Wait until raftlog's own client sees ``count`` partitions in the topic."""
    log = cluster.log
    until(f"{topic} has {count} partitions", lambda: len(log.describe_topic(topic).partitions) == count)


def until_gone(cluster: LocalCluster, *topics: str) -> None:
    """Wait until raftlog's own client no longer sees these topics."""
    until(f"{topics} are gone", lambda: not {*topics} & {*cluster.log.topics()})


def test_confluent_kafka_manages_topics(cluster: LocalCluster, confluent: AdminClient) -> None:
    log = cluster.log
    config = {"retention.ms": "86400000", "cleanup.policy": "compact", "compression.type": "gzip"}
    results(confluent.create_topics([NewTopic("c", 3, 2, config=config)], validate_only=True))
    assert "c" not in log.topics()
    results(confluent.create_topics([NewTopic("c", 3, 2, config=config), NewTopic("c2")]))
    ends = confluent.list_offsets({TopicPartition("c", each): OffsetSpec.latest() for each in range(3)})
    assert [each.offset for each in results(ends)] == [0, 0, 0], (
        "a new topic should be usable at once, because this client does not retry"
    )
    until_partitions(cluster, "c2", 2)  # Two is the brokers' num_partitions setting.
    expected = {"retention_ms": 86_400_000, "cleanup_policy": "compact", "compression.type": "gzip"}
    until_configured(cluster, "c", expected)
    assert [len(each.replicas) for each in log.describe_topic("c").partitions] == [2, 2, 2]
    with pytest.raises(KafkaException, match="TOPIC_ALREADY_EXISTS"):
        results(confluent.create_topics([NewTopic("c", 1)]))
    with pytest.raises(KafkaException, match="tiered storage cannot be set per topic"):
        results(confluent.create_topics([NewTopic("d", 1, config={"remote.storage.enable": "true"})]))
    with pytest.raises(KafkaException, match=r"configuration cleanup\.policy: String must be one of"):
        results(confluent.create_topics([NewTopic("d", 1, config={"cleanup.policy": "x"})]))

    resource = ConfigResource(ConfigResource.Type.TOPIC, "c")
    (found,) = results(confluent.describe_configs([resource]))
    assert (found["retention.ms"].value, found["retention.ms"].is_default) == ("86400000", False)
    assert (found["max.message.bytes"].value, found["max.message.bytes"].is_default) == ("8388608", True)
    assert (found["cleanup.policy"].value, found["cleanup.policy"].is_default) == ("compact", False)
    assert found["max.compaction.lag.ms"].value == "9223372036854775807"
    for name, value, operation in (
        ("retention.ms", "1000000", AlterConfigOpType.SET),
        ("cleanup.policy", "delete", AlterConfigOpType.APPEND),
        ("compression.type", None, AlterConfigOpType.DELETE),
    ):
        resource.add_incremental_config(ConfigEntry(name, value, incremental_operation=operation))
    results(confluent.incremental_alter_configs([resource]))
    until_configured(cluster, "c", {"retention_ms": 1_000_000, "cleanup_policy": "compact,delete"})
    replaced = ConfigResource(ConfigResource.Type.TOPIC, "c", set_config={"max.message.bytes": "9000"})
    with pytest.warns(DeprecationWarning, match="alter_configs"):
        results(confluent.alter_configs([replaced]))
    until_configured(cluster, "c", {"max_message_bytes": 9000})

    results(confluent.create_partitions([NewPartitions("c", 5)]))
    until_partitions(cluster, "c", 5)
    with pytest.raises(KafkaException, match="INVALID_PARTITIONS"):
        results(confluent.create_partitions([NewPartitions("c", 4)]))
    results(confluent.delete_topics(["c", "c2"]))
    until_gone(cluster, "c", "c2")
    with pytest.raises(KafkaException, match="UNKNOWN_TOPIC_OR_PART"):
        results(confluent.delete_topics(["c"]))


def test_a_compacted_topic_can_grow_only_while_it_is_empty(
    cluster: LocalCluster, confluent: AdminClient
) -> None:
    log = cluster.log
    log.create_topic("users", 2, config={"cleanup_policy": "compact"})
    log.create_topic("events", 2)
    until_partitions(cluster, "events", 2)
    results(confluent.create_partitions([NewPartitions("users", 3)]))
    with log.producer() as producer:
        producer.send("users", b"old", key=b"ann", partition=1)
        producer.send("events", b"old", key=b"ann")

    results(confluent.create_partitions([NewPartitions("events", 3)]))
    with pytest.raises(
        KafkaException, match=r"POLICY_VIOLATION.*topics alter users --partitions 4 .*--force"
    ):
        results(confluent.create_partitions([NewPartitions("users", 4)]))
    log.add_partitions("users", 1, allow_key_reorder=True, force=True)
    until_partitions(cluster, "users", 4)


@pytest.mark.slow
def test_confluent_kafka_deletes_records(cluster: LocalCluster, confluent: AdminClient) -> None:
    log = cluster.log
    log.create_topic("records")
    with log.producer() as producer:
        for number in range(10):
            producer.send("records", b"%d" % number)
    (deleted,) = results(confluent.delete_records([TopicPartition("records", 0, 4)]))
    assert deleted.low_watermark == 4
    place = TopicPartition("records", 0)
    (earliest,) = results(confluent.list_offsets({place: OffsetSpec.earliest()}))
    assert earliest.offset == 4
    with log.consumer("records") as consumer:
        assert [record.value for record in consumer.records(until="end")] == [
            b"%d" % each for each in range(4, 10)
        ]
    with pytest.raises(KafkaException, match="OFFSET_OUT_OF_RANGE"):
        results(confluent.delete_records([TopicPartition("records", 0, 11)]))


@pytest.mark.slow
def test_kafka_python_manages_topics(cluster: LocalCluster, python: KafkaAdminClient) -> None:
    log = cluster.log
    python.create_topics({"p": {"num_partitions": 3, "configs": {"min.insync.replicas": "2"}}, "p2": {}})
    until_partitions(cluster, "p", 3)
    until_partitions(cluster, "p2", 2)
    resource = PythonResource(ConfigResourceType.TOPIC, "p")
    found = python.describe_configs([resource], config_filter="all")["topic"]["p"]
    assert found["min.insync.replicas"]["value"] == "2"
    assert found["retention.ms"]["config_source"] == "DEFAULT_CONFIG"
    settings = {"retention.ms": "5000000", "segment.bytes": "1000000"}
    answer = python.alter_configs([PythonResource(ConfigResourceType.TOPIC, "p", settings)])
    assert "the same segments" in str(answer["topic"]["p"])
    assert log.describe_topic("p").config == {"min.insync.replicas": "2"}, (
        "a rejected change should apply none of its settings"
    )
    python.alter_configs([PythonResource(ConfigResourceType.TOPIC, "p", {"retention.ms": "5000000"})])
    python.reset_configs([PythonResource(ConfigResourceType.TOPIC, "p", ["min.insync.replicas"])])
    until_configured(cluster, "p", {"retention_ms": 5_000_000})
    python.create_partitions({"p": 4})
    until_partitions(cluster, "p", 4)
    assert python.delete_records({kafka.TopicPartition("p", 0): -1})
    python.delete_topics(["p", "p2"])
    with pytest.raises(kafka_errors.UnknownTopicOrPartitionError):
        python.delete_topics(["p"])


def test_kafka_python_describes_the_cluster(cluster: LocalCluster, python: KafkaAdminClient) -> None:
    cluster.log.create_topic("about", partitions=3, replication_factor=1)
    brokers = python.describe_configs([PythonResource(ConfigResourceType.BROKER, "1")], config_filter="all")
    assert brokers["broker"]["1"]["num.partitions"]["value"] == "2"
    rows = python.describe_log_dirs()
    sizes = {
        (topic["name"], partition["partition_index"]): partition["partition_size"]
        for broker in rows
        for directory in broker["log_dirs"]
        for topic in directory["topics"]
        for partition in topic["partitions"]
    }
    assert {index for name, index in sizes if name == "about"} == {0, 1, 2}
    (quorum,) = python.describe_metadata_quorum()["topics"]
    assert {each["replica_id"] for each in quorum["partitions"][0]["current_voters"]} == {0, 1, 2}
    election = python.elect_leaders(0, {"about": [0, 9]}, raise_errors=False)
    (topic,) = election.replica_election_results
    codes = [each.error_code for each in topic.partition_result]
    assert codes == [
        kafka_errors.ElectionNotNeededError.errno,
        kafka_errors.UnknownTopicOrPartitionError.errno,
    ]
    first = python.describe_topic_partitions(["about"], response_partition_limit=2)
    assert [len(each["partitions"]) for each in first["topics"]] == [2]
    rest = python.describe_topic_partitions(["about"], cursor=first["next_cursor"])
    assert [each["partition_index"] for each in rest["topics"][0]["partitions"]] == [2]
    assert not python.list_partition_reassignments()
    assert "about" in python.list_config_resources()["topic"]


@pytest.mark.parametrize("version", range(1, 5))
def test_settings_are_described_in_every_version(cluster: LocalCluster, version: int) -> None:
    cluster.log.create_topic("described", config={"retention_ms": 70_000}, exist_ok=True)
    asked = [
        {
            "resource_type": 2,
            "resource_name": "described",
            "configuration_keys": ["retention.ms", "preallocate"],
        },
        {"resource_type": 2, "resource_name": "missing"},
        {"resource_type": 4, "resource_name": "7"},
        {"resource_type": 4, "resource_name": ""},
    ]
    with Client(cluster.kafka_servers) as client:
        response = client.ask("describe_configs", version, resources=asked, include_synonyms=True)
    topic, missing, broker, brokers = response.results
    assert [(each.name, each.value, each.config_source) for each in topic.configs] == [
        ("preallocate", "false", 5),
        ("retention.ms", "70000", 1),
    ]
    assert [(each.value, each.source) for each in topic.configs[1].synonyms] == [("70000", 1), ("-1", 5)]
    if version >= 3:
        assert [each.config_type for each in topic.configs] == [1, 5]
    assert missing.error_code.name == "unknown_topic_or_partition"
    assert (broker.error_code.name, broker.configs) == ("invalid_request", ())
    assert "this is broker" in broker.error_message
    assert (brokers.error_code, brokers.configs) == (0, ())


def test_described_settings_include_documentation(cluster: LocalCluster) -> None:
    cluster.log.create_topic("described", exist_ok=True)
    with Client(cluster.kafka_servers) as client:
        port = int(cluster.kafka_servers.split(",")[0].rpartition(":")[2])
        (me,) = (each.node_id for each in client.ask("metadata", 12).brokers if each.port == port)
        asked = [
            {"resource_type": 2, "resource_name": "described"},
            {"resource_type": 4, "resource_name": str(me)},
        ]
        for version in (3, 4):
            for wanted in (False, True):
                found = client.ask("describe_configs", version, resources=asked, include_documentation=wanted)
                texts = {each.name: each.documentation for row in found.results for each in row.configs}
                assert {text is not None for text in texts.values()} == {wanted}
    assert {"retention.ms", "preallocate", "num.partitions", "log.retention.ms"} <= texts.keys()
    python_names = {name for name in (*TopicConfig.model_fields, *BrokerConfig.model_fields) if "_" in name}
    assert not python_names & set(re.findall(r"\w+", " ".join(texts.values())))


def test_any_broker_carries_out_changes(cluster: LocalCluster) -> None:
    """Only one broker leads the metadata group, but a client may send its changes to any broker."""
    for number, server in enumerate(cluster.kafka_servers.split(",")):
        name = f"any{number}"
        with Client(server) as client:
            topic = {"name": name, "num_partitions": 1, "replication_factor": -1}
            (created,) = client.ask("create_topics", 7, topics=[topic]).topics
            assert (created.error_code, created.num_partitions) == (0, 1)
            twice = client.ask("create_topics", 7, topics=[topic, topic, {**topic, "name": "a b"}]).topics
            assert [each.error_code.name for each in twice] == ["invalid_request", "invalid_topic_exception"]
            grown = [{"name": name, "count": 2}]
            (row,) = client.ask("create_partitions", 3, topics=grown, validate_only=True).results
            assert row.error_code == 0
            until_partitions(cluster, name, 1)
            (row,) = client.ask("create_partitions", 3, topics=grown).results
            assert row.error_code == 0
            until_partitions(cluster, name, 2)
            (deleted,) = client.ask("delete_topics", 6, topics=[{"topic_id": created.topic_id}]).responses
            assert (deleted.name, deleted.error_code) == (name, 0)
            (unknown,) = client.ask("delete_topics", 6, topics=[{"topic_id": created.topic_id}]).responses
            assert unknown.error_code.name == "unknown_topic_id"
            (unknown,) = client.ask("delete_topics", 1, topic_names=[name]).responses
            assert unknown.error_code.name == "unknown_topic_or_partition"


def test_new_partitions_start_on_the_requested_brokers(cluster: LocalCluster) -> None:
    def replicas() -> list[list[int]]:
        return [list(each.replicas) for each in cluster.log.describe_topic("placed").partitions]

    def placement(*brokers: list[int]) -> list[dict[str, Any]]:
        return [{"partition_index": index, "broker_ids": each} for index, each in enumerate(brokers)]

    with Client(cluster.kafka_servers) as client:
        topic = {"name": "placed", "num_partitions": -1, "replication_factor": -1}
        for wrong, code in (
            ({"assignments": placement([7])}, "invalid_replica_assignment"),
            ({"assignments": placement([1, 1])}, "invalid_replica_assignment"),
            ({"assignments": placement([1], [0, 2])}, "invalid_replica_assignment"),
            ({"assignments": placement([1]) * 2}, "invalid_replica_assignment"),
            ({"assignments": placement([1]), "num_partitions": 1}, "invalid_request"),
        ):
            (refused,) = client.ask("create_topics", 7, topics=[{**topic, **wrong}]).topics
            assert refused.error_code.name == code, refused.error_message
        (created,) = client.ask(
            "create_topics", 7, topics=[{**topic, "assignments": placement([2], [0])}]
        ).topics
        assert (created.num_partitions, created.replication_factor) == (2, 1)
        assert replicas() == [[2], [0]]
        for brokers, code in (([], "none"), ([[1], [2]], "invalid_replica_assignment"), ([[1]], "none")):
            grown = {"name": "placed", "count": 3, "assignments": [{"broker_ids": each} for each in brokers]}
            (row,) = client.ask("create_partitions", 3, topics=[grown], validate_only=not brokers).results
            assert row.error_code.name == code, row.error_message
        until("the third partition is there", lambda: replicas() == [[2], [0], [1]])
        moves = [
            {"partition_index": 0, "replicas": [2]},
            {"partition_index": 1, "replicas": [2]},
            {"partition_index": 2, "replicas": None},
            {"partition_index": 3, "replicas": [2]},
        ]
        (row,) = client.ask(
            "alter_partition_reassignments", 1, topics=[{"name": "placed", "partitions": moves}]
        ).responses
        assert [each.error_code.name for each in row.partitions] == [
            "none",
            "invalid_replica_assignment",
            "no_reassignment_in_progress",
            "unknown_topic_or_partition",
        ]


def test_topics_are_auto_created_on_request(cluster: LocalCluster) -> None:
    producer = kafka.KafkaProducer(bootstrap_servers=cluster.kafka_servers)
    producer.send("asked", b"x").get(PATIENCE_S)
    producer.close()
    until_partitions(cluster, "asked", 2)
    with Client(cluster.kafka_servers) as client:
        for name, allowed, code in (
            ("unasked", False, "unknown_topic_or_partition"),
            ("__consumer_offsets", True, "unknown_topic_or_partition"),
            ("__groups", True, "invalid_topic_exception"),
        ):
            asked = {"topics": [{"name": name}], "allow_auto_topic_creation": allowed}
            (topic,) = client.ask("metadata", 9, **asked).topics
            assert (topic.error_code.name, name) == (code, name)
    assert not {"unasked", "__consumer_offsets"} & set(cluster.log.topics())


@pytest.mark.slow
def test_topic_auto_creation_can_be_disabled() -> None:
    config = BrokerConfig(kafka_port=0, kafka_auto_create=False)
    with LocalCluster(1, kafka=True, config=config) as cluster, Client(cluster.kafka_servers) as client:
        (topic,) = client.ask("metadata", 9, topics=[{"name": "t"}], allow_auto_topic_creation=True).topics
        assert topic.error_code.name == "unknown_topic_or_partition"
        assert cluster.log.topics() == []
