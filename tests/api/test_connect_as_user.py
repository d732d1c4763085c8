"""Tests ``raftlog.connect(servers=…, user=…)`` for clients outside the Ray cluster, where Ray is not
installed.
"""

from __future__ import annotations

import asyncio
import gc
import os
import pickle
import subprocess
import sys
import time
import weakref
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import msgspec
import pytest
from cryptography.hazmat.primitives.asymmetric import ec
from jwt.algorithms import ECAlgorithm

import raftlog
from raftlog.api import connect
from raftlog.errors import AuthenticationFailed, ConfigError, PermissionDenied, UntrustedCertificate
from raftlog.security.authority import Authority
from raftlog.testing import LocalCluster
from tests.security.tokens import sign_token

PASSWORD = "a sécret"


@pytest.fixture(scope="module")
def cluster() -> Iterator[LocalCluster]:
    with LocalCluster(brokers=2, users={"ann": PASSWORD}, super_users=["ann"]) as cluster:
        cluster.log.create_topic("orders", partitions=2)
        yield cluster


@pytest.mark.slow
def test_a_user_writes_and_reads(cluster: LocalCluster) -> None:
    with raftlog.connect(servers=cluster.servers, user="ann", password=PASSWORD) as log:
        assert log.cluster_id == cluster.log.cluster_id
        assert log.describe_security().me.principal == "User:ann"
        # closing another Log must not affect this one
        raftlog.connect(servers=cluster.servers, user="ann", password=PASSWORD).close()
        with log.producer() as producer:
            producer.send("orders", b"12")
        travelled = pickle.loads(pickle.dumps(log))
        with travelled, travelled.consumer("orders") as consumer:
            assert [record.value for record in consumer.records(until="end")] == [b"12"]


async def write_and_read(servers: str) -> list[bytes | None]:
    async with await raftlog.aio.connect(servers=servers, user="ann", password=PASSWORD) as log:
        async with log.producer() as producer:
            await (await producer.send("awaited", b"13"))
        async with log.consumer("awaited") as consumer:
            return [record.value async for record in consumer.records(until="end")]


@pytest.mark.slow
def test_user_writes_and_reads_with_asyncio(cluster: LocalCluster) -> None:
    cluster.log.create_topic("awaited")
    assert asyncio.run(write_and_read(cluster.servers)) == [b"13"]
    cluster.log.delete_topic("awaited")


def test_the_password_is_never_shown(cluster: LocalCluster, caplog: pytest.LogCaptureFixture) -> None:
    with pytest.raises(AuthenticationFailed) as refused:
        raftlog.connect(servers=cluster.servers, user="ann", password="wrong 1")
    with raftlog.connect(servers=cluster.servers, user="ann", password=PASSWORD) as log:
        shown = f"{log!r} {log.bootstrap!r} {log.bootstrap._credentials!r} {refused.value!r} {caplog.text}"
    assert "wrong user or password" in shown
    assert "wrong 1" not in shown
    assert PASSWORD not in shown


def test_invalid_login_arguments_are_rejected(cluster: LocalCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    for message, arguments in {
        "the user is missing": {},
        "the password is missing": {"user": "ann"},
        "a token already names its user": {"user": "ann", "token": "x"},
        "needs Ray": {"user": "ann", "password": "x", "transport": "actor"},
        "cannot be read": {"user": "ann", "password": "x", "ca_file": "/no/such/file"},
        "timeout must be .*, got '5'": {"user": "ann", "password": "x", "timeout": "5"},
        "timeout must be .*, got None": {"user": "ann", "password": "x", "timeout": None},
        "expected host:port": {"servers": "127.0.0.1", "user": "ann", "password": "x"},
    }.items():
        with pytest.raises(ConfigError, match=message):
            raftlog.connect(**{"servers": cluster.servers, **arguments})
    monkeypatch.setenv("RAFTLOG_PASSWORD", "x")
    assert connect.find_as_user(None, 1, None) is None, "a password without a user should not cause a login"
    with pytest.raises(ConfigError, match="require servers= or user="):
        raftlog.connect(password="x")


def test_ca_file_without_certificates_is_rejected(cluster: LocalCluster, tmp_path: Path) -> None:
    """An empty CA file must be rejected, or the client would fall back to the system's trust store."""
    ca_file = tmp_path / "ca.pem"
    login = {"servers": cluster.servers, "user": "ann", "password": PASSWORD}
    for content in (b"", b"hello\n", "ÄÖ".encode(), b"\x30\x82\x01"):
        ca_file.write_bytes(content)
        with pytest.raises(ConfigError, match="no valid certificates"):
            raftlog.connect(**login, ca_file=ca_file)
    ca_file.write_bytes("# Főtanúsítvány\n".encode() + Authority(cluster.bootstrap.secret).certificate)
    with raftlog.connect(**login, ca_file=ca_file) as log:
        assert "orders" in log.topics()


@pytest.mark.slow
def test_unreferenced_log_is_garbage_collected(cluster: LocalCluster) -> None:
    """Caching these Logs would leak memory in a program that logs in with a new token each time."""
    log = raftlog.connect(servers=cluster.servers, user="ann", password=PASSWORD)
    assert log.topics()
    reference = weakref.ref(log)
    del log
    gc.collect()
    assert reference() is None


@pytest.mark.slow
def test_user_logs_in_with_a_token(cluster: LocalCluster, tmp_path: Path) -> None:
    """A token function is called for each connection, to get the current token."""
    key = ec.generate_private_key(ec.SECP256R1())
    keys, ca_file = tmp_path / "keys.json", tmp_path / "ca.pem"
    keys.write_text(f'{{"keys": [{ECAlgorithm.to_jwk(key.public_key())}]}}')
    ca_file.write_bytes(Authority(cluster.bootstrap.secret).certificate)
    cluster.log.alter_security({"oauth_keys": str(keys), "oauth_audience": "raftlog"})

    def make(expires_s: float = 600) -> str:
        claims = {"sub": "ann", "aud": "raftlog", "exp": time.time() + expires_s}
        return sign_token(claims, key)

    with raftlog.connect(servers=cluster.servers, token=make, ca_file=ca_file) as log:
        assert log.describe_security().me.principal == "User:ann"

    @dataclass
    class Provider:  # This dataclass is not hashable, and must still be accepted as a token function.
        expires_s: float

        def __call__(self) -> str:
            return make(self.expires_s)

    with raftlog.connect(servers=cluster.servers, token=Provider(600), ca_file=ca_file) as log:
        assert log.describe_security().me.principal == "User:ann"
    wrong = {"has expired": make(-60), "not accepted": "x", "ZeroDivisionError": lambda: 1 / 0}
    for reason, token in wrong.items():
        with pytest.raises(AuthenticationFailed, match=reason):
            raftlog.connect(servers=cluster.servers, token=token, ca_file=ca_file)
    with pytest.raises(UntrustedCertificate):
        raftlog.connect(servers=cluster.servers, token=make)


def test_program_in_the_ray_cluster_can_log_in_as_a_user(
    cluster: LocalCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The program finds the brokers by the cluster's name. After logging in, its Log must not hold the
    cluster's secret, but must have the CA certificate with which to verify the brokers.
    """
    known = msgspec.structs.replace(cluster.bootstrap, transport="streams")
    monkeypatch.setattr(connect, "find", lambda name, timeout, transport: known)
    with raftlog.connect("local", user="ann", password=PASSWORD) as log:
        assert log.describe_security().me.principal == "User:ann"
        assert log.bootstrap.secret == b""
        assert log.bootstrap._credentials is not None
        assert log.bootstrap._credentials.authority == Authority(known.secret).certificate
        assert log.topics() == cluster.log.topics()


def run(cluster: LocalCluster, *command: str, **variables: str) -> subprocess.CompletedProcess[str]:
    """Run a Python program that cannot import Ray."""
    environ = {**os.environ, "RAFTLOG_PASSWORD": PASSWORD, **variables}
    no_ray = "import sys; sys.modules['ray'] = None; "
    return subprocess.run(
        [sys.executable, "-c", no_ray + command[0], *command[1:]],
        env=environ,
        capture_output=True,
        text=True,
        check=False,
    )


@pytest.mark.slow
def test_client_works_without_ray(cluster: LocalCluster) -> None:
    program = "import raftlog; log = raftlog.connect(); print(log.topics()); log.close()"
    found = run(cluster, program, RAFTLOG_SERVERS=cluster.servers, RAFTLOG_USER="ann")
    assert (found.stdout, found.stderr) == ("['orders']\n", "")


@pytest.mark.slow
def test_commands_work_without_ray(cluster: LocalCluster) -> None:
    command = "from raftlog.cli.main import main; main()"
    found = run(cluster, command, "--servers", cluster.servers, "--user", "ann", "topics", "list", "--quiet")
    assert (found.stdout, found.stderr) == ("orders\n", "")
    found = run(cluster, command, "--servers", cluster.servers, "--user", "bob", "topics", "list")
    assert (found.stdout, found.returncode) == ("", 1)
    assert "error: wrong user or password" in found.stderr


@pytest.mark.slow
def test_commands_that_need_ray_reject_servers(cluster: LocalCluster) -> None:
    """Commands that need Ray must not act on a different cluster that happens to run locally."""
    command = "from raftlog.cli.main import main; main()"
    for name in ("start", "shutdown", "rebalance"):
        found = run(cluster, command, "--servers", cluster.servers, "--user", "ann", name)
        assert found.returncode == 1
        assert "works only inside the Ray cluster" in found.stderr


def test_a_user_without_permission(cluster: LocalCluster) -> None:
    cluster.log.add_user("bob", "secret")
    cluster.log.allow("ann", "read", "topic", "orders")
    with raftlog.connect(servers=cluster.servers, user="bob", password="secret") as log:
        assert log.topics() == []
        with pytest.raises(PermissionDenied, match="User:bob"):
            log.describe_topic("orders")


def test_cluster_name_overridden_by_the_environment_warns(cluster, monkeypatch, caplog) -> None:
    monkeypatch.setenv("RAFTLOG_SERVERS", cluster.servers)
    raftlog.connect(user="ann", password=PASSWORD).close()
    assert "is ignored" not in caplog.text
    raftlog.connect("staging", user="ann", password=PASSWORD).close()
    assert "the cluster name 'staging' is ignored" in caplog.text
