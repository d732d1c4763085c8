"""Kafka clients connect with TLS, given the cluster's CA certificate."""

import asyncio
import gc
import socket
import ssl
from collections.abc import Iterator
from datetime import UTC, datetime
from pathlib import Path

import aiokafka
import confluent_kafka
import kafka
import pytest
from aiokafka.helpers import create_ssl_context
from waiting import PATIENCE_S, until

from raftlog.kafka.connection import KafkaConnection
from raftlog.security.authority import Authority
from raftlog.testing import LocalCluster
from tests.kafka.other_languages import Client


@pytest.fixture(scope="module")
def cluster() -> Iterator[LocalCluster]:
    with LocalCluster(brokers=3, kafka=True, tls=True) as cluster:
        cluster.log.create_topic("orders", partitions=3)
        yield cluster


def values(cluster: LocalCluster) -> list[bytes | None]:
    with cluster.log.consumer("orders") as consumer:
        return [record.value for record in consumer.records(until="end")]


@pytest.mark.slow
def test_confluent_kafka(cluster: LocalCluster) -> None:
    settings = {
        "bootstrap.servers": cluster.kafka_servers,
        "security.protocol": "SSL",
        "ssl.ca.location": cluster.ca_file,
    }
    producer = confluent_kafka.Producer(settings)
    producer.produce("orders", b"confluent-kafka")
    assert producer.flush(PATIENCE_S) == 0
    assert b"confluent-kafka" in values(cluster)


@pytest.mark.slow
def test_closed_connection_leaves_no_reference_cycles(cluster: LocalCluster) -> None:
    def left() -> int:
        return sum(isinstance(each, KafkaConnection) for each in gc.get_objects())

    host, port = cluster.kafka_servers.split(",")[0].split(":")
    context = ssl.create_default_context(cafile=cluster.ca_file)
    gc.collect()
    before = left()
    gc.disable()
    try:
        for _ in range(5):
            with context.wrap_socket(socket.create_connection((host, int(port))), server_hostname=host):
                until("the connection is open", lambda: left() == before + 1)
            until("the connection is freed", lambda: left() == before)
    finally:
        gc.enable()


@pytest.mark.slow
def test_kafka_python(cluster: LocalCluster) -> None:
    producer = kafka.KafkaProducer(
        bootstrap_servers=cluster.kafka_servers, security_protocol="SSL", ssl_cafile=cluster.ca_file
    )
    producer.send("orders", b"kafka-python").get(PATIENCE_S)
    producer.close()
    assert b"kafka-python" in values(cluster)


def test_aiokafka(cluster: LocalCluster) -> None:
    async def main() -> None:
        context = create_ssl_context(cafile=cluster.ca_file)
        servers = cluster.kafka_servers
        async with aiokafka.AIOKafkaProducer(
            bootstrap_servers=servers, security_protocol="SSL", ssl_context=context
        ) as producer:
            await producer.send_and_wait("orders", b"aiokafka")

    asyncio.run(main())
    assert b"aiokafka" in values(cluster)


@pytest.mark.slow
def test_a_client_without_tls_is_refused(cluster: LocalCluster, caplog: pytest.LogCaptureFixture) -> None:
    with pytest.raises(kafka.errors.KafkaError):
        kafka.KafkaAdminClient(bootstrap_servers=cluster.kafka_servers, bootstrap_timeout_ms=2000)
    assert "set security.protocol=SSL" in caplog.text


@pytest.mark.slow
def test_apaches_java_client(cluster: LocalCluster, tmp_path: Path) -> None:
    settings = tmp_path / "client.properties"
    settings.write_text(
        f"security.protocol=SSL\nssl.truststore.type=PEM\nssl.truststore.location={cluster.ca_file}\n"
    )
    client, to = Client("java", cluster.kafka_servers), ("--bootstrap-server", cluster.kafka_servers)
    assert "orders" in client.run_class("TopicCommand", *to, "--command-config", str(settings), "--list")


def test_client_certificate_determines_the_user(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    """With mutual TLS, users need no password, and a client without a certificate is rejected."""
    with LocalCluster(kafka=True, tls=True) as cluster:
        cluster.log.create_topic("orders")
        cluster.log.alter_security(
            {"client_certificates": "required", "principal_rules": "RULE:^CN=(...)$/$1/", "login": "required"}
        )
        cluster.log.allow("ann", "write", "topic", "orders")
        for name in ("ann", "bob", "mallory"):
            pem = Authority(cluster.bootstrap.secret).issue_for_user(name, datetime.now(UTC))
            (tmp_path / name).write_bytes(pem)

        def send(name: str) -> object:
            producer = kafka.KafkaProducer(
                bootstrap_servers=cluster.kafka_servers,
                security_protocol="SSL",
                ssl_cafile=cluster.ca_file,
                ssl_certfile=tmp_path / name,
                ssl_keyfile=tmp_path / name,
            )
            try:
                return producer.send("orders", name.encode()).get(PATIENCE_S)
            finally:
                producer.close()

        send("ann")
        with pytest.raises(kafka.errors.TopicAuthorizationFailedError):
            send("bob")
        host, port = cluster.kafka_servers.split(":")
        context = ssl.create_default_context(cafile=cluster.ca_file)
        with (
            socket.create_connection((host, int(port)), timeout=PATIENCE_S) as opened,
            context.wrap_socket(opened, server_hostname=host) as without,
        ):
            assert without.recv(1) == b""
        until("the log says why", lambda: "did not return a certificate" in caplog.text)
        context.load_cert_chain(tmp_path / "mallory")
        with (
            socket.create_connection((host, int(port)), timeout=PATIENCE_S) as opened,
            context.wrap_socket(opened, server_hostname=host) as nobody,
        ):
            assert nobody.recv(1) == b""
        audited = [each.getMessage() for each in caplog.records if each.name == "raftlog.audit"]
        assert any("no rule in principal_rules matches" in each for each in audited)
        assert values(cluster) == [b"ann"]
