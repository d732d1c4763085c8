"""Every broker reports the leaders of all partitions, including those on other brokers."""

import asyncio
from collections.abc import Iterator
from functools import partial
from typing import Any

import pytest
from aiokafka.admin import AIOKafkaAdminClient
from confluent_kafka.admin import AdminClient
from kafka import KafkaAdminClient
from waiting import PATIENCE_S, until

from raftlog.testing import LocalCluster


def leaders_by_confluent(server: str, topic: str) -> dict[int, int]:
    client = AdminClient({"bootstrap.servers": server})
    found = client.list_topics(timeout=PATIENCE_S).topics[topic]
    return {partition.id: partition.leader for partition in found.partitions.values()}


def leaders_by_kafka_python(server: str, topic: str) -> dict[int, int]:
    client = KafkaAdminClient(bootstrap_servers=server)
    try:
        (found,) = [each for each in client.describe_topics() if each["name"] == topic]
        return {each["partition_index"]: each["leader_id"] for each in found["partitions"]}
    finally:
        client.close()


def leaders_by_aiokafka(server: str, topic: str) -> dict[int, int]:
    async def ask() -> dict[int, int]:
        client = AIOKafkaAdminClient(bootstrap_servers=server)
        await client.start()
        try:
            (found,) = await client.describe_topics([topic])
            assert topic in await client.list_topics()
            return {each["partition"]: each["leader"] for each in found["partitions"]}
        finally:
            await client.close()

    return asyncio.run(ask())


CLIENTS = [leaders_by_confluent, leaders_by_kafka_python, leaders_by_aiokafka]


@pytest.fixture
def cluster() -> Iterator[LocalCluster]:
    with LocalCluster(3, kafka=True) as cluster:
        cluster.log.create_topic("alone", partitions=4, replication_factor=1)
        cluster.log.create_topic("orders", partitions=4)
        yield cluster


def native_leaders(cluster: LocalCluster, topic: str) -> dict[int, int | None]:
    return {each.index: each.leader for each in cluster.log.describe_topic(topic).partitions}


@pytest.mark.quick_cases("leaders_by_confluent")
@pytest.mark.parametrize("ask", CLIENTS)
def test_a_client_learns_all_leaders_from_any_broker(cluster: LocalCluster, ask: Any) -> None:
    first, second, third = cluster.kafka_servers.split(",")
    for server in (first, second, third):
        for topic in ("alone", "orders"):
            until(
                f"{server} knows the leaders of {topic}",
                partial(lambda *of: ask(*of) == native_leaders(cluster, of[1]), server, topic),
            )
    cluster.kill_broker(0)
    until("other brokers lead", lambda: {1, 2} >= set(native_leaders(cluster, "orders").values()))
    for server in (second, third):
        until(
            f"{server} knows the next leaders",
            partial(lambda of: ask(of, "orders") == native_leaders(cluster, "orders"), server),
        )


@pytest.mark.slow
def test_restarted_broker_keeps_its_port(cluster: LocalCluster) -> None:
    before = sorted(cluster.kafka_servers.split(","))
    cluster.kill_broker(1)
    cluster.restart_broker(1)
    assert sorted(cluster.kafka_servers.split(",")) == before
