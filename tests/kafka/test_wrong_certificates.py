"""Kafka clients reject a broker with an invalid certificate. They report the reason, and send it no
requests.
"""

import asyncio
import contextlib
import gc
import ssl
import warnings
from collections.abc import Iterator
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from pathlib import Path

import aiokafka
import confluent_kafka
import kafka
import pytest
from aiokafka.helpers import create_ssl_context
from waiting import until

from raftlog.config import BrokerConfig
from raftlog.kafka.connection import KafkaConnection
from raftlog.security.authority import VALIDITY, Authority
from raftlog.testing import LocalCluster
from tests.kafka.kafka_kit import Client, encode
from tests.kafka.other_languages import Client as OtherClient


@dataclass(frozen=True)
class Case:
    """A certificate that a client must reject.

    Attributes:
        reason: The error message from OpenSSL, which most clients pass on.
        java: The error message from Java.
    """

    names: tuple[str, ...]
    age: timedelta
    signer: bytes
    reason: str
    java: str


OURS = b"this cluster"
HERE, ELSEWHERE = ("127.0.0.1",), ("another.invalid",)
CASES = {
    "expired": Case(HERE, VALIDITY, OURS, "expired", "CertificateExpiredException"),
    "another host": Case(ELSEWHERE, timedelta(0), OURS, "mismatch", "No subject alternative names matching"),
    "another authority": Case(
        HERE, timedelta(0), b"another", "verify failed", "unable to find valid certifi"
    ),
}


@dataclass
class Doubtful:
    """A cluster whose Kafka listener presents an invalid certificate.

    Attributes:
        ca: The path of the CA certificate that the clients trust.
        heard: The size of each piece of data that the brokers have received from Kafka clients.
    """

    case: Case
    servers: str
    ca: str
    heard: list[int] = field(default_factory=list)


@pytest.fixture(scope="module", params=CASES.values(), ids=CASES)
def cluster(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Doubtful]:
    case: Case = request.param
    folder = tmp_path_factory.mktemp("certificates")
    pair, ca = folder / "tls.pem", folder / "ca.pem"
    pair.write_bytes(Authority(case.signer).issue(list(case.names), datetime.now(UTC) - case.age))
    ca.write_bytes(Authority(OURS).certificate)
    files = BrokerConfig(kafka_port=0, tls_cert_file=str(pair), tls_key_file=str(pair))
    receive = KafkaConnection.buffer_updated
    with (
        # Only the Kafka listener presents the invalid certificate, so brokers and native clients still
        # connect.
        LocalCluster(config=files, tls=True) as started,
        pytest.MonkeyPatch.context() as patch,
    ):
        made = Doubtful(case, started.kafka_servers, str(ca))

        def listen(connection: KafkaConnection, size: int) -> None:
            made.heard.append(size)
            receive(connection, size)

        patch.setattr(KafkaConnection, "buffer_updated", listen)
        yield made


@contextlib.contextmanager
def reasons_in(caplog: pytest.LogCaptureFixture) -> Iterator[list[str]]:
    """Yield a list that, after the block, holds the messages that Python's Kafka clients have logged.

    These clients leave sockets open when they cannot connect. The sockets are garbage-collected here, so that
    their warnings do not fail another test.
    """
    said = list[str]()
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", ResourceWarning)
        yield said
        for each in caplog.records:
            if "kafka" in each.name:
                said.append(each.getMessage())
            # Log records keep the sockets alive through their exceptions.
            each.exc_info, each.args = None, ()
        gc.collect()


@pytest.mark.slow
def test_confluent_kafka(cluster: Doubtful) -> None:
    errors = list[str]()
    client = confluent_kafka.Producer(
        {
            "bootstrap.servers": cluster.servers,
            "security.protocol": "SSL",
            "ssl.ca.location": cluster.ca,
            "error_cb": lambda error: errors.append(str(error)),
        }
    )
    client.produce("orders", b"secret")
    reason = cluster.case.reason
    until("the client says why", lambda: client.poll(0.1) or any(reason in each for each in errors))
    client.purge()
    client.flush()
    assert not cluster.heard


@pytest.mark.slow
def test_aiokafka(cluster: Doubtful, caplog: pytest.LogCaptureFixture) -> None:
    async def main() -> None:
        producer = aiokafka.AIOKafkaProducer(
            bootstrap_servers=cluster.servers,
            security_protocol="SSL",
            ssl_context=create_ssl_context(cafile=cluster.ca),
        )
        with pytest.raises(aiokafka.errors.KafkaError):
            await producer.start()
        await producer.stop()

    with reasons_in(caplog) as said:
        asyncio.run(main())
    assert cluster.case.reason in " ".join(said)
    assert not cluster.heard


@pytest.mark.slow
def test_kafka_python(cluster: Doubtful, caplog: pytest.LogCaptureFixture) -> None:
    def has_said_why() -> bool:
        with reasons_in(caplog) as said, pytest.raises(kafka.errors.KafkaError):
            kafka.KafkaProducer(
                bootstrap_servers=cluster.servers,
                security_protocol="SSL",
                ssl_cafile=cluster.ca,
                bootstrap_timeout_ms=1000,
            )
        return cluster.case.reason in " ".join(said)

    until("the client says why", has_said_why)
    assert not cluster.heard


@pytest.mark.slow
def test_apaches_java_client(cluster: Doubtful, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    settings = tmp_path / "client.properties"
    settings.write_text(
        f"security.protocol=SSL\nssl.truststore.type=PEM\nssl.truststore.location={cluster.ca}\n"
    )
    monkeypatch.setenv("CLIENT_SETTINGS", str(settings))
    with pytest.raises(AssertionError, match=cluster.case.java):
        OtherClient("java", cluster.servers).run("write", "orders", "none", 1)
    assert not cluster.heard


@pytest.mark.quick_cases("expired")
def test_client_without_certificate_verification_reaches_the_broker(cluster: Doubtful) -> None:
    """The other tests assert that the broker receives no requests. This test shows that the fixture does
    record a request when one arrives.
    """
    context = ssl.create_default_context()
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    with Client(cluster.servers) as client:
        client.socket = context.wrap_socket(client.socket)
        client.send(encode("api_versions", 3))
        assert client.receive()
    assert cluster.heard
    cluster.heard.clear()
