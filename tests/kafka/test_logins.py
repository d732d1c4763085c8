"""Tests SASL logins of Kafka clients: the errors that each client reports, and what is allowed before a
login.
"""

import asyncio
import gc
import ssl
import struct
import time
import warnings
from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import NamedTuple

import aiokafka
import pytest
from aiokafka import AIOKafkaProducer
from aiokafka.errors import KafkaConnectionError
from aiokafka.helpers import create_ssl_context
from confluent_kafka import KafkaError, Producer
from confluent_kafka.admin import AdminClient, ConfigResource
from cryptography.hazmat.primitives.asymmetric import ec
from jwt.algorithms import ECAlgorithm
from kafka import KafkaProducer
from kafka.errors import KafkaTimeoutError
from kafka.net.sasl.oauth import AbstractTokenProvider
from kio.schema.errors import ErrorCode
from waiting import PATIENCE_S, until

from raftlog.security.audit import Audit
from raftlog.security.authority import Authority
from raftlog.security.login import FailedLogins
from raftlog.security.oauth import encode_token
from raftlog.security.scram import ScramClient
from raftlog.testing import LocalCluster
from tests.kafka.kafka_kit import Client
from tests.security.tokens import sign_token

SCRAM = ["SCRAM-SHA-256", "SCRAM-SHA-512"]
AUDIENCE = "raftlog"
KEY = ec.generate_private_key(ec.SECP256R1())


def make_token(seconds: float) -> str:
    """Return a token for the user ann that expires in ``seconds``."""
    claims = {"sub": "ann", "aud": AUDIENCE, "exp": time.time() + seconds}
    return sign_token(claims, KEY)


class Login(NamedTuple):
    """A client's login settings.

    Attributes:
        ca_file: If this is set, the client uses TLS.
        patience_s: The timeout for the first connection.
    """

    servers: str
    mechanism: str
    password: str = "sécret"
    ca_file: str = ""
    patience_s: float = PATIENCE_S

    @property
    def protocol(self) -> str:
        return "SASL_SSL" if self.ca_file else "SASL_PLAINTEXT"


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    keys = tmp_path_factory.mktemp("keys") / "keys.json"
    keys.write_text(f'{{"keys": [{ECAlgorithm.to_jwk(KEY.public_key())}]}}')
    with LocalCluster(kafka=True, users={"ann": "sécret"}) as cluster:
        cluster.log.create_topic("t")
        cluster.log.alter_security(
            {"oauth_keys": str(keys), "oauth_audience": AUDIENCE, "oauth_clock_skew_s": 0}
        )
        yield cluster


@pytest.fixture(scope="module")
def ca_file(cluster: LocalCluster, tmp_path_factory: pytest.TempPathFactory) -> str:
    path = tmp_path_factory.mktemp("ca") / "ca.pem"
    path.write_bytes(Authority(cluster.bootstrap.secret).certificate)
    return str(path)


class KafkaPythonToken(AbstractTokenProvider):
    def __init__(self, text: str) -> None:
        self.text = text

    def token(self) -> str:
        return self.text


class AiokafkaToken(aiokafka.abc.AbstractTokenProvider):
    def __init__(self, text: str) -> None:
        self.text = text

    async def token(self) -> str:
        return self.text


def send_with_kafka_python(login: Login) -> str:
    producer = KafkaProducer(
        bootstrap_servers=login.servers,
        security_protocol=login.protocol,
        ssl_cafile=login.ca_file or None,
        sasl_mechanism=login.mechanism,
        sasl_plain_username="ann",
        sasl_plain_password=login.password,
        sasl_oauth_token_provider=KafkaPythonToken(login.password),
        bootstrap_timeout_ms=login.patience_s * 1000,
    )
    producer.send("t", b"x").get(PATIENCE_S)
    producer.close()
    return ""


def send_with_confluent(login: Login) -> str:
    errors: list[KafkaError] = []
    settings = {
        "bootstrap.servers": login.servers,
        "security.protocol": login.protocol,
        "sasl.mechanism": login.mechanism,
        "error_cb": errors.append,
    }
    if login.ca_file:
        settings["ssl.ca.location"] = login.ca_file
    if login.mechanism == "OAUTHBEARER":
        settings["oauth_cb"] = lambda _: (login.password, time.time() + 600)
    else:
        settings |= {"sasl.username": "ann", "sasl.password": login.password}
    producer, sent = Producer(settings), []
    producer.produce("t", b"x", on_delivery=lambda error, _: sent.append(error))
    until("the record is delivered or fails", lambda: producer.poll(0.1) + len(sent) + len(errors))
    producer.purge()
    producer.flush()
    return errors[0].str() if errors else ""


def send_with_aiokafka(login: Login) -> str:
    async def send() -> None:
        producer = AIOKafkaProducer(
            bootstrap_servers=login.servers,
            security_protocol=login.protocol,
            ssl_context=create_ssl_context(cafile=login.ca_file) if login.ca_file else None,
            sasl_mechanism=login.mechanism,
            sasl_plain_username="ann",
            sasl_plain_password=login.password,
            sasl_oauth_token_provider=AiokafkaToken(login.password),
        )
        try:
            await producer.start()
            await producer.send_and_wait("t", b"x")
        finally:
            await producer.stop()

    asyncio.run(send())
    return ""


CLIENTS = [send_with_kafka_python, send_with_confluent, send_with_aiokafka]


@pytest.mark.quick_cases("send_with_aiokafka-OAUTHBEARER", "send_with_aiokafka-PLAIN")
@pytest.mark.parametrize("mechanism", [*SCRAM, "PLAIN", "OAUTHBEARER"])
@pytest.mark.parametrize("send", CLIENTS)
def test_clients_log_in(
    cluster: LocalCluster,
    ca_file: str,
    send: Callable[[Login], str],
    mechanism: str,
    caplog: pytest.LogCaptureFixture,
) -> None:
    if mechanism in SCRAM:
        assert send(Login(cluster.kafka_servers, mechanism)) == ""
    password = make_token(600) if mechanism == "OAUTHBEARER" else "sécret"
    assert send(Login(cluster.kafka_servers, mechanism, password, ca_file)) == ""
    assert not [each for each in caplog.records if each.name.startswith("raftlog")]


@pytest.mark.slow
@pytest.mark.parametrize("mechanism", [SCRAM[0], "PLAIN", "OAUTHBEARER"])
@pytest.mark.parametrize("send", CLIENTS)
def test_clients_report_why_they_cannot_log_in(
    cluster: LocalCluster,
    ca_file: str,
    send: Callable[[Login], str],
    mechanism: str,
    caplog: pytest.LogCaptureFixture,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """kafka-python and aiokafka only log the reason. Their exception just says that no broker was
    reachable.
    """
    # Earlier tests had failed logins from this address, so turn off log suppression and the login delay.
    monkeypatch.setattr(Audit, "_should_suppress", lambda *_: False)
    monkeypatch.setattr(FailedLogins, "delay_s", lambda *_: 0.0)
    reported, password, reason = "", "wrong", "wrong user or password"
    if mechanism == "OAUTHBEARER":
        password, reason = make_token(-1), "the token is not accepted: Signature has expired"
    with warnings.catch_warnings():
        # kafka-python and aiokafka leave sockets open when they fail.
        warnings.simplefilter("ignore", ResourceWarning)
        with suppress(KafkaTimeoutError, KafkaConnectionError):
            reported = send(Login(cluster.kafka_servers, mechanism, password, ca_file, patience_s=3))
        said = [(each.name, each.getMessage()) for each in caplog.records]
        # pytest keeps the log records, which keep the clients' sockets alive through their exceptions.
        for each in caplog.records:
            each.exc_info, each.args = None, ()
        gc.collect()
    assert reason in "".join((reported, *(text for name, text in said if "kafka" in name)))
    ours = [text for name, text in said if name == "raftlog.audit"]
    assert all(reason in text and f"by {mechanism} from 127.0.0.1" in text for text in ours)
    assert ours


def test_clients_report_that_they_have_to_log_in(
    cluster: LocalCluster, caplog: pytest.LogCaptureFixture
) -> None:
    errors: list[KafkaError] = []
    producer = Producer({"bootstrap.servers": cluster.kafka_servers})
    producer.produce("t", b"x", on_delivery=lambda error, _: errors.append(error))
    producer.flush()
    assert errors[0].code() == KafkaError.TOPIC_AUTHORIZATION_FAILED
    assert "set security.protocol=SASL_SSL" in caplog.text


def test_only_handshake_requests_are_allowed_before_login(cluster: LocalCluster) -> None:
    with Client(cluster.kafka_servers) as client:
        assert client.ask("api_versions", 4).error_code is ErrorCode.none
        assert client.ask("init_producer_id", 4).error_code is ErrorCode.sasl_authentication_failed
        (topic,) = client.ask("metadata", 12, topics=[{"name": "t"}]).topics
        assert (topic.error_code, topic.partitions) == (ErrorCode.topic_authorization_failed, ())
        response = client.ask("sasl_handshake", 1, mechanism="PLAIN")
        assert response.error_code is ErrorCode.unsupported_sasl_mechanism
        assert response.mechanisms == tuple(SCRAM)
        assert client.receive() == b"", "the broker should have closed the connection"
    with Client(cluster.kafka_servers) as client:
        response = client.ask("sasl_authenticate", 2, auth_bytes=b"\0ann\0s\xc3\xa9cret")
        assert response.error_code is ErrorCode.illegal_sasl_state


def test_login_response_reports_the_session_lifetime(cluster: LocalCluster, ca_file: str) -> None:
    """The response tells the client how long its token remains valid (KIP-368)."""
    with Client(cluster.kafka_servers) as client:
        context = ssl.create_default_context(cafile=ca_file)
        client.socket = context.wrap_socket(client.socket, server_hostname="127.0.0.1")
        assert client.ask("sasl_handshake", 1, mechanism="OAUTHBEARER").error_code is ErrorCode.none
        answer = client.ask("sasl_authenticate", 2, auth_bytes=encode_token(make_token(600)))
        assert answer.error_code is ErrorCode.none
        assert 0 < answer.session_lifetime.total_seconds() <= 600
        assert client.ask("init_producer_id", 4).error_code is ErrorCode.none


def test_records_are_not_accepted_before_login(cluster: LocalCluster) -> None:
    with Client(cluster.kafka_servers) as client:
        client.send(struct.pack(">ihhih", 8 << 20, 0, 9, 1, 0))
        assert client.receive() == b"", (
            "the broker should close the connection without waiting for the request's body"
        )


def test_raw_sasl_messages_of_pre_1_0_clients_are_accepted(cluster: LocalCluster) -> None:
    """Clients from before Kafka 1.0 send SASL messages without wrapping them in Kafka requests."""
    for password in ("sécret", "secret"):
        with Client(cluster.kafka_servers) as client:
            assert client.ask("sasl_handshake", 0, mechanism=SCRAM[0]).error_code is ErrorCode.none
            scram = ScramClient(SCRAM[0], "ann", password)
            for each in framed(scram.first()):
                client.send(bytes((each,)))  # Send one byte at a time.
            client.send(framed(scram.prove(client.receive())))
            answer = client.receive()
            if password == "secret":
                assert answer == b"", "the broker should have closed the connection"
                continue
            scram.check(answer)
            assert client.ask("init_producer_id", 4).error_code is ErrorCode.none


def framed(message: bytes) -> bytes:
    return struct.pack(">i", len(message)) + message


def log_in(client: Client, name: str, password: str) -> ErrorCode:
    scram = ScramClient(SCRAM[0], name, password)
    assert client.ask("sasl_handshake", 1, mechanism=SCRAM[0]).error_code is ErrorCode.none
    challenge = client.ask("sasl_authenticate", 2, auth_bytes=scram.first())
    answer = client.ask("sasl_authenticate", 2, auth_bytes=scram.prove(challenge.auth_bytes))
    if answer.error_code is ErrorCode.none:
        scram.check(answer.auth_bytes)
    return answer.error_code


def test_a_client_logs_in_again_as_the_same_user() -> None:
    users = {"ann": "secret", "bob": "secret"}
    with LocalCluster(kafka=True, users=users) as cluster, Client(cluster.kafka_servers) as client:
        assert log_in(client, "ann", "secret") is ErrorCode.none
        assert log_in(client, "ann", "secret") is ErrorCode.none
        assert client.ask("init_producer_id", 4).error_code is ErrorCode.none
        assert log_in(client, "bob", "secret") is ErrorCode.sasl_authentication_failed
        assert client.receive() == b"", "the broker should have closed the connection"


@pytest.mark.slow
@pytest.mark.parametrize("protocol", ["SASL_PLAINTEXT", "SASL_SSL"])
def test_advertised_listeners_names_the_protocol_of_the_connection(
    cluster: LocalCluster, ca_file: str, protocol: str
) -> None:
    settings = {"bootstrap.servers": cluster.kafka_servers, "security.protocol": protocol}
    settings |= {"sasl.mechanism": SCRAM[0], "sasl.username": "ann", "sasl.password": "sécret"}
    admin = AdminClient(settings | {"ssl.ca.location": ca_file})
    (described,) = admin.describe_configs([ConfigResource("broker", "0")]).values()
    found = described.result(PATIENCE_S)["advertised.listeners"]
    assert found.value == f"{protocol}://{cluster.kafka_servers}"
