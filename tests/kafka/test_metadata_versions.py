"""Tests Metadata and DescribeCluster in every supported version, in simulated clusters."""

from typing import Any
from uuid import UUID

import pytest

from raftlog.config import BrokerConfig
from raftlog.kafka.apis import APIS
from raftlog.kafka.entities import API_KEYS
from simulator.environment.sim_cluster import broker_name
from tests.broker.broker_kit import TOPIC, World
from tests.kafka.kafka_kit import SimClient

METADATA = APIS[API_KEYS["metadata"]]
CONFIG = BrokerConfig(kafka_port=9092, kafka_auto_create=False)


@pytest.fixture(scope="module")
def world() -> Any:
    with World(3, partitions=3, replication=1, config=CONFIG) as world:
        world.loop.run_for(1.0)
        yield world


def ask(world: World, broker_id: int, name: str, version: int, **values: Any) -> Any:
    client = SimClient(world.cluster, f"kafka-{broker_id}")
    return world.cluster.run(client.ask(broker_id, name, version, **values), node=f"kafka-{broker_id}")


@pytest.mark.parametrize("version", range(METADATA.lowest, METADATA.highest + 1))
def test_all_topics_in_every_version(world: World, version: int) -> None:
    responses = [ask(world, each, "metadata", version, topics=None if version else ()) for each in range(3)]
    assert responses[0] == responses[1] == responses[2], "all brokers should give the same response"
    response = responses[0]
    assert [(each.node_id, each.host, each.port) for each in response.brokers] == [
        (each, broker_name(each), 9092) for each in range(3)
    ]
    (topic,) = response.topics
    assert (topic.error_code.name, topic.name) == ("none", TOPIC)
    assert [each.partition_index for each in topic.partitions] == [0, 1, 2]
    for partition in topic.partitions:
        leader = partition.leader_id
        assert partition.replica_nodes == partition.isr_nodes == (leader,)
        assert getattr(partition, "leader_epoch", 1) == 1
        assert getattr(partition, "offline_replicas", ()) == ()
    assert sorted(each.leader_id for each in topic.partitions) == [0, 1, 2]
    assert getattr(topic, "topic_id", None) in (None, UUID(bytes=world.topic_id))
    assert getattr(response, "controller_id", 0) in range(3)
    assert getattr(response, "cluster_id", None) in (None, world.cluster.plan.cluster_id)


@pytest.mark.parametrize("version", range(METADATA.lowest, METADATA.highest + 1))
def test_named_topics_in_every_version(world: World, version: int) -> None:
    topics = [{"name": "missing"}, {"name": TOPIC}, {"name": "not/valid"}, {"name": TOPIC}]
    response = ask(world, 0, "metadata", version, topics=topics, allow_auto_topic_creation=False)
    assert {each.name: each.error_code.name for each in response.topics} == {
        TOPIC: "none",
        "missing": "unknown_topic_or_partition",
        "not/valid": "invalid_topic_exception",
    }
    assert len(response.topics) == 3
    if version:
        assert ask(world, 0, "metadata", version, topics=()).topics == ()


@pytest.mark.parametrize("version", [12, 13])
def test_topics_by_id(world: World, version: int) -> None:
    ids = UUID(bytes=world.topic_id), UUID(int=7)
    topics = [{"name": None, "topic_id": each} for each in ids]
    response = ask(world, 0, "metadata", version, topics=topics)
    assert [(each.name, each.topic_id, each.error_code.name) for each in response.topics] == [
        (TOPIC, ids[0], "none"),
        (None, ids[1], "unknown_topic_id"),
    ]


@pytest.mark.parametrize("version", range(3))
def test_the_cluster_in_every_version(world: World, version: int) -> None:
    wanted = {"include_cluster_authorized_operations": True, "endpoint_type": 1}
    response = ask(world, 0, "describe_cluster", version, **wanted)
    assert [each.broker_id for each in response.brokers] == [0, 1, 2]
    assert (response.error_code.name, response.cluster_id) == ("none", world.cluster.plan.cluster_id)
    assert response.cluster_authorized_operations > 0
    if version:
        wanted["endpoint_type"] = 2
        assert (
            ask(world, 0, "describe_cluster", version, **wanted).error_code.name == "mismatched_endpoint_type"
        )


@pytest.mark.slow
def test_librdkafka_clients_also_see_brokers_that_are_down() -> None:
    """librdkafka waits forever for a group coordinator that is no longer in the list of brokers."""
    with World(3, config=CONFIG) as world:
        world.loop.run_for(1.0)
        world.cluster.kill_broker(2)
        world.until(lambda: world.broker(0).alive_brokers() == {0, 1})
        world.until(lambda: world.leader() in (0, 1))
        for topics in (None, [{"name": TOPIC}]):
            for software in ("librdkafka", "confluent-kafka-python", "karafka"):
                assert listed(world, 0, software, topics) == [0, 1, 2]
            for software in ("", "kafka-python", "apache-kafka-java"):
                assert listed(world, 0, software, topics) == [0, 1]


def listed(world: World, broker_id: int, software: str, topics: Any = None) -> list[int]:
    """Return the broker ids in the Metadata response that a client with this library name gets."""
    response = ask(world, broker_id, "metadata", 13, topics=topics, software=software)
    return [each.node_id for each in response.brokers]


def test_newly_started_broker_also_lists_down_brokers_to_librdkafka() -> None:
    """The test covers a broker that restarts while another is down, and a new broker that joins while another
    is down.
    """
    with World(3, config=CONFIG) as world:
        cluster = world.cluster
        world.loop.run_for(1.0)
        for broker_id in cluster.brokers.copy():
            cluster.kill_broker(broker_id)
        cluster.start_broker(0)
        # Broker 0 serves clients only once a majority has confirmed that its ACLs are current.
        cluster.start_broker(1)
        cluster.exchange_addresses()
        world.until(lambda: world.broker(0).access.is_current)
        assert listed(world, 0, "librdkafka") == [0, 1, 2]
        newcomer = cluster.join_broker()
        world.until(lambda: newcomer in world.broker(newcomer).image.brokers)
        world.until(lambda: world.broker(newcomer).access.is_current)
        world.until(lambda: listed(world, newcomer, "librdkafka") == [0, 1, 2, newcomer])
