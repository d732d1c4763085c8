"""Tests Kafka client connections: the order of responses, fragmented frames, and rejected input."""

import asyncio
import contextlib
import datetime
import os
import socket
import struct
import time
from collections.abc import Callable, Iterator
from unittest.mock import MagicMock
from uuid import UUID

import pytest
from waiting import PATIENCE_S, until

from raftlog.config import BrokerConfig
from raftlog.kafka.listener import KafkaListener
from raftlog.record.codec import encode_batch
from raftlog.testing import LocalCluster
from tests.kafka.kafka_kit import Client, decode, encode, frame


@pytest.fixture(scope="module")
def cluster() -> Iterator[LocalCluster]:
    with LocalCluster(kafka=True) as cluster:
        yield cluster


@pytest.mark.slow
def test_responses_keep_request_order_however_the_bytes_arrive(client: Client) -> None:
    data = b"".join(encode("metadata", version, version) for version in range(9))
    for size in (1, 3, 50, len(data)):
        for begin in range(0, len(data), size):
            client.send(data[begin : begin + size])
        for version in range(9):
            correlation, _ = decode("metadata", version, client.receive())
            assert correlation == version


@pytest.mark.parametrize("version", range(5))
def test_every_version_of_api_versions_lists_the_supported_apis(client: Client, version: int) -> None:
    response = client.ask("api_versions", version)
    ranges = {each.api_key: (each.min_version, each.max_version) for each in response.api_keys}
    assert ranges[18] == (0, 4)


def test_an_unknown_version_of_api_versions_is_answered_in_version_0(client: Client) -> None:
    client.send(frame(b"\0\x12\x7f\xff\0\0\0\x09\xff\xff" + b"what later versions have"))
    correlation, response = decode("api_versions", 0, client.receive())
    assert (correlation, response.error_code.name) == (9, "unsupported_version")
    assert {each.api_key for each in response.api_keys} >= {3, 18}
    assert client.ask("api_versions", 0).api_keys == response.api_keys


@pytest.mark.parametrize(
    "data",
    [
        b"GET / HTTP/1.1\r\nHost: localhost\r\n\r\n",
        b"\x7f\xff\xff\xff" + b"\0" * 100,
        b"\xff\xff\xff\xff" + b"\0" * 100,
        frame(b"\0\3"),
        frame(b"\x7f\xff\0\0\0\0\0\0\xff\xff"),  # unknown API key
        frame(b"\0\3\x7f\xff\0\0\0\0\xff\xff"),  # unknown version
        frame(b"\0\3\0\x01\0\0\0\0\xff\xff\x7f\xff\xff\xff"),  # two billion topics
        frame(b"\0\3\0\x0c\0\0\0\0\xff\xff\xff\xff\xff\xff\xff\xff\xff"),  # a varint that never ends
        frame(b"\0\3\0\x0c\0\0\0\0\xff\xff\x80\x10" + b"\7\0" * 2048 + b"\0\0\0\0"),  # many tagged fields
        frame(b"\0\3\0\x01\0\0\0\0\0\x02\xff\xfe\0\0\0\0"),  # the client id is not valid UTF-8
        frame(b"\0\3\0\x01\0\0\0\0\x7f\xff"),  # the client id is shorter than its declared length
    ],
)
def test_garbage_closes_the_connection_and_no_other(
    cluster: LocalCluster, client: Client, data: bytes
) -> None:
    other = Client(cluster.kafka_servers)
    client.send(data)
    assert client.receive() == b""
    assert other.ask("api_versions", 3).api_keys
    other.close()


def tiny_requests() -> dict[str, bytes]:
    """Return requests with huge numbers of tiny elements, which would be expensive to decode."""
    count = 2_000_000
    head = struct.pack(">hhih", 3, 1, 0, -1)
    topics = struct.pack(">i", count) + b"\0\0" * count
    names = struct.pack(">i", 500_000) + b"\0\0" * 500_000
    produce = struct.pack(">hhihhhi", 0, 7, 0, -1, -1, 1, 1000)
    of_topics = struct.pack(">i", count) + b"\0\0\0\0\0\0" * count
    of_partitions = struct.pack(">ihci", 1, 1, b"t", count) + b"\0\0\0\0\0\0\0\0" * count
    return {
        "metadata": frame(head + topics),
        "names": frame(head + names),
        "topics": frame(produce + of_topics),
        "partitions": frame(produce + of_partitions),
    }


@pytest.mark.quick_cases("topics")
@pytest.mark.parametrize("kind", ["metadata", "names", "topics", "partitions"])
def test_millions_of_tiny_elements_are_not_decoded(cluster: LocalCluster, client: Client, kind: str) -> None:
    before = time.process_time()
    with contextlib.suppress(ConnectionError):
        client.send(tiny_requests()[kind])
    assert client.receive() == b""
    assert time.process_time() - before < 2.0, (
        "the broker used so much CPU time that it probably decoded the elements"
    )


@pytest.mark.parametrize("version", [7, 9, 13])
def test_a_large_produce_request_is_accepted(cluster: LocalCluster, client: Client, version: int) -> None:
    name = f"large-{version}"
    cluster.log.create_topic(name)
    topic_id = UUID(cluster.log.describe_topic(name).topic_id)
    batch = encode_batch([bytes(3 << 20)], None, 1_000)
    partitions = [{"index": 0, "records": batch}]
    topic = {"name": name, "topic_id": topic_id, "partition_data": partitions}
    timeout = datetime.timedelta(seconds=60)
    response = client.ask("produce", version, acks=-1, timeout=timeout, topic_data=[topic])
    assert response.responses[0].partition_responses[0].error_code.name == "none"


@pytest.fixture
def clients() -> Iterator[Callable[[LocalCluster], Client]]:
    """Provide a function that connects a client. All clients are closed after the test."""
    with contextlib.ExitStack() as opened:
        yield lambda cluster: opened.enter_context(Client(cluster.kafka_servers))


def port_of(cluster: LocalCluster) -> KafkaListener:
    port = cluster._brokers[0].kafka
    assert isinstance(port, KafkaListener)
    return port


def test_clients_that_never_read_are_closed_and_others_are_served(
    clients: Callable[[LocalCluster], Client],
) -> None:
    with LocalCluster(kafka=True, config=BrokerConfig(broker_bytes_max=4 << 20)) as cluster:
        cluster.log.create_topic("much")
        with cluster.log.producer() as producer:
            producer.send("much", os.urandom(900 << 10)).result(PATIENCE_S)
        for _ in range(12):
            silent = clients(cluster)
            silent.socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
            silent.send(fetch("much") * 20)
        other = clients(cluster)
        for _ in range(20):
            assert other.ask("metadata", 1, topics=None).topics[0].name == "much"
        port = port_of(cluster)
        until("the broker closes some connections", lambda: len(port.connections) <= 9)
        assert port.buffered_bytes <= 4 << 20


def fetch(topic: str) -> bytes:
    partition = {"partition": 0, "fetch_offset": 0, "partition_max_bytes": 1 << 20}
    return encode(
        "fetch",
        11,
        max_bytes=1 << 20,
        max_wait=datetime.timedelta(0),
        session_epoch=-1,
        topics=[{"topic": topic, "partitions": [partition]}],
    )


def test_memory_for_incomplete_requests_is_limited_across_clients(
    clients: Callable[[LocalCluster], Client],
) -> None:
    with LocalCluster(kafka=True, config=BrokerConfig(broker_bytes_max=4 << 20)) as cluster:
        begun = struct.pack(">ihhihhhi", 60 << 20, 0, 7, 0, -1, -1, 1, 1000) + bytes(1 << 20)
        for _ in range(8):
            with contextlib.suppress(ConnectionError):
                clients(cluster).send(begun)
        until("the broker closes some connections", lambda: len(port_of(cluster).connections) <= 4)
        assert clients(cluster).ask("api_versions", 3).api_keys


@pytest.mark.slow
def test_longest_idle_connection_is_closed_at_the_connection_limit(
    monkeypatch: pytest.MonkeyPatch, clients: Callable[[LocalCluster], Client]
) -> None:
    monkeypatch.setattr("raftlog.kafka.listener.CONNECTIONS_MAX", 100)
    with LocalCluster(kafka=True) as cluster:
        busy = clients(cluster)
        idle = []
        for _ in range(300):
            idle.append(clients(cluster))
            assert busy.ask("api_versions", 0).api_keys
        until("the excess connections are closed", lambda: len(port_of(cluster).connections) <= 100)
        assert idle[0].receive() == b""
        assert idle[-1].ask("api_versions", 0).api_keys


def test_a_connection_that_arrives_while_the_port_closes_is_closed_too() -> None:
    """The operating system had already accepted the connection before the port closed."""
    with LocalCluster(kafka=True) as cluster:
        port = port_of(cluster)
        cluster.kill_broker(0)

        async def connect_late() -> None:
            transport = MagicMock(is_closing=lambda: True, get_extra_info=lambda _: None)
            port._accept().connection_made(transport)
            transport.abort.assert_called_once()

        asyncio.run(connect_late())
    assert not port.connections
