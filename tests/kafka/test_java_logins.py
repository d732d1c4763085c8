"""Apache Kafka's Java client can log in with each SASL mechanism."""

import os
import time
from collections.abc import Iterator
from pathlib import Path

import pytest
from cryptography.hazmat.primitives.asymmetric import ec
from jwt.algorithms import ECAlgorithm

from raftlog.security.authority import Authority
from raftlog.testing import LocalCluster
from tests.kafka.other_languages import Client
from tests.security.tokens import sign_token

pytestmark = pytest.mark.slow

MODULES = "org.apache.kafka.common.security"
KEY = ec.generate_private_key(ec.SECP256R1())
JAAS = {
    "PLAIN": f'{MODULES}.plain.PlainLoginModule required username="ann" password="PASSWORD";',
    "SCRAM-SHA-256": f'{MODULES}.scram.ScramLoginModule required username="ann" password="PASSWORD";',
    "SCRAM-SHA-512": f'{MODULES}.scram.ScramLoginModule required username="ann" password="PASSWORD";',
    "OAUTHBEARER": f"{MODULES}.oauthbearer.OAuthBearerLoginModule required;",
}


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    keys = tmp_path_factory.mktemp("keys") / "keys.json"
    keys.write_text(f'{{"keys": [{ECAlgorithm.to_jwk(KEY.public_key())}]}}')
    with LocalCluster(kafka=True, users={"ann": "sécret"}) as cluster:
        cluster.log.create_topic("orders")
        cluster.log.alter_security({"oauth_keys": str(keys), "oauth_audience": "raftlog"})
        yield cluster


def list_topics(cluster: LocalCluster, folder: Path, mechanism: str, password: str, expires_s: int) -> str:
    """Write the login settings to a file, list the topics with Kafka's tool, and return the tool's output."""
    authority = folder / "ca.pem"
    authority.write_bytes(Authority(cluster.bootstrap.secret).certificate)
    now = int(time.time())
    claims = {"sub": "ann", "aud": "raftlog", "iat": now - 3600, "exp": now + expires_s, "scope": "x"}
    token = folder / "token"
    token.write_text(sign_token(claims, KEY))
    settings = {
        "security.protocol": "SASL_SSL",
        "ssl.truststore.type": "PEM",
        "ssl.truststore.location": authority,
        "sasl.mechanism": mechanism,
        "sasl.jaas.config": JAAS[mechanism].replace("PASSWORD", password),
    }
    if mechanism == "OAUTHBEARER":
        settings["sasl.oauthbearer.token.endpoint.url"] = token.as_uri()
        settings["sasl.login.callback.handler.class"] = (
            f"{MODULES}.oauthbearer.OAuthBearerLoginCallbackHandler"
        )
    lines = [f"{name}={value}\n" for name, value in settings.items()]
    path = folder / "client.properties"
    path.write_text("".join(lines).encode("ascii", "backslashreplace").decode().replace("\\xe9", "\\u00e9"))
    options = ("--bootstrap-server", cluster.kafka_servers, "--command-config", str(path), "--list")
    return Client("java", cluster.kafka_servers).run_class("TopicCommand", *options)


@pytest.mark.parametrize("mechanism", JAAS)
def test_java_logs_in(
    cluster: LocalCluster, mechanism: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    allowed = f"-Dorg.apache.kafka.sasl.oauthbearer.allowed.urls={(tmp_path / 'token').as_uri()}"
    monkeypatch.setitem(os.environ, "JAVA_TOOL_OPTIONS", allowed)
    assert "orders" in list_topics(cluster, tmp_path, mechanism, "sécret", 600)
    reason = "token" if mechanism == "OAUTHBEARER" else "wrong user or password"
    with pytest.raises(AssertionError, match=f": .*{reason}"):
        list_topics(cluster, tmp_path, mechanism, "wrong", -60)
