"""A client outside Ray knows only one name and the setting ``native_port``, while brokers change addresses.

The brokers are real, and each has its own loopback address, like a pod. Only the name lookup is replaced.
"""

import asyncio
import contextlib
import socket
import sys
from collections.abc import Iterator
from datetime import UTC, datetime
from functools import partial
from pathlib import Path

import pytest
import uvloop

import raftlog
from raftlog.broker.broker import BrokerPlace
from raftlog.config import BrokerConfig
from raftlog.errors import ConfigError, ConnectionLost, UntrustedCertificate
from raftlog.net import addresses
from raftlog.net.network import RealNetwork
from raftlog.security.authority import Authority
from raftlog.testing import LocalCluster, local_cluster

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="only Linux has many loopback addresses")

NAME = "raftlog.test"
A, B, C, D, E, F = (f"127.0.7.{number}" for number in range(1, 7))


@pytest.fixture
def port() -> int:
    with socket.create_server((A, 0)) as free:
        return free.getsockname()[1]


@pytest.fixture
def dns(monkeypatch) -> list[str]:
    """Return the list of addresses to which NAME resolves."""
    hosts: list[str] = []

    async def resolve(host: str, port: int):
        assert host == NAME
        return [(socket.AF_INET, (each, port)) for each in hosts]

    monkeypatch.setattr(addresses, "_resolve", resolve)
    return hosts


@contextlib.contextmanager
def dropping_packets(host: str, port: int) -> Iterator[None]:
    """Make an address behave like a machine without power. Linux ignores connections to a full backlog."""
    with socket.create_server((host, port), backlog=0), socket.create_connection((host, port)):
        yield


class Pods(LocalCluster):
    def _share_addresses(self) -> None:
        """Tell each broker only about those that started before it, as the metadata actor does."""
        known = {}
        for broker_id, broker in self._brokers.items():
            known[broker_id] = broker.address
            broker.learn(known)


@pytest.fixture
def pods(monkeypatch, tmp_path, port):
    """Return a function that creates a cluster with one broker at each of the given addresses."""

    def create(*hosts: str, folder: str = "data", config: dict | None = None, **options) -> Pods:
        def place(node_id: str) -> BrokerPlace:
            return BrokerPlace(hosts[int(node_id.removeprefix("local-"))], node_id=node_id)

        monkeypatch.setattr(local_cluster, "BrokerPlace", place)
        return Pods(
            len(hosts),
            data_dir=tmp_path / folder,
            config={"native_port": port, **(config or {})},
            users={"ann": "secret"},
            super_users=["ann"],
            **options,
        )

    return create


def connect(port: int, host: str = NAME, **options) -> raftlog.Log:
    return raftlog.connect(servers=f"{host}:{port}", user="ann", password="secret", **options)


def write_to_each_partition(producer, value: bytes) -> None:
    for delivery in [producer.send("orders", value, partition=index) for index in range(3)]:
        delivery.result(60)


def save(path: Path, content: bytes) -> str:
    path.write_bytes(content)
    return str(path)


@pytest.mark.slow
@pytest.mark.parametrize("tls", [False, True])
def test_client_and_brokers_follow_swapped_and_new_addresses(pods, dns, port, tmp_path, tls) -> None:
    with contextlib.ExitStack() as stack:
        with pods(A, B, C, tls=tls) as cluster:
            dns[:] = [A, B, C]
            ca_file = save(tmp_path / "ca.pem", Authority(cluster.bootstrap.secret).certificate)
            log = stack.enter_context(connect(port, ca_file=ca_file if tls else None))
            log.create_topic("orders", partitions=3)
            producer = stack.enter_context(log.producer())
            write_to_each_partition(producer, b"first")
        with pods(B, C, A, tls=tls):
            write_to_each_partition(producer, b"swapped")
            assert [each.address for each in log.describe_cluster().brokers] == [
                f"{host}:{port}" for host in (B, C, A)
            ]
        # Two old addresses are dead but still in DNS, and another cluster has taken the third.
        stack.enter_context(dropping_packets(A, port))
        stack.enter_context(dropping_packets(B, port))
        stack.enter_context(pods(C, folder="other", tls=tls))
        dns[:] = [A, B, D, E, F]
        with pods(D, E, F, tls=tls):
            log.create_topic("invoices")
            write_to_each_partition(producer, b"moved")
            with log.consumer("orders") as consumer:
                values = sorted(record.value for record in consumer.records(until="end"))
            producer.close()
    assert values == sorted([b"first", b"swapped", b"moved"] * 3)


@pytest.mark.parametrize("run", [asyncio.run, uvloop.run])
def test_dead_addresses_of_a_name_do_not_use_up_the_timeout(dns, port, run) -> None:
    async def dial(timeout: float) -> str:
        transport, _ = await RealNetwork().connect(asyncio.Protocol, NAME, port, timeout=timeout)
        host = transport.get_extra_info("peername")[0]
        transport.abort()
        return host

    dns[:] = [A, B, C, D]
    with dropping_packets(A, port), dropping_packets(B, port):
        with socket.create_server((D, port)):
            assert {run(dial(30)) for _ in range(3)} == {D}
        with pytest.raises(ConnectionLost, match=f"{NAME}:{port}: no answer in time"):
            run(dial(0.3))
    with pytest.raises(ConnectionLost) as caught:
        run(dial(30))
    assert isinstance(caught.value.__cause__, ConnectionRefusedError)


@pytest.mark.slow
def test_connect_gets_past_dead_brokers_behind_a_virtual_address(pods, port, monkeypatch) -> None:
    backends = iter([B, B, B, A])

    async def balance(host: str, port: int):
        return [(socket.AF_INET, (next(backends, A), port))]

    monkeypatch.setattr(addresses, "_resolve", balance)
    with pods(A), connect(port) as log:
        assert log.topics() == []


@pytest.mark.slow
def test_a_custom_certificate_needs_only_the_name_given_in_servers(pods, dns, port, tmp_path) -> None:
    """The client dials the leaders at their own addresses, which the certificate does not list."""
    company = Authority(b"a company's own authority")
    pem = save(tmp_path / "tls.pem", company.issue([NAME], datetime.now(UTC)))
    login = partial(connect, port, ca_file=save(tmp_path / "ca.pem", company.certificate))
    dns[:] = [A]
    with pods(A, B, tls=True, config={"tls_cert_file": pem, "tls_key_file": pem}):
        with login() as log:
            assert [each.state for each in log.describe_cluster().brokers] == ["alive", "alive"]
        with pytest.raises(UntrustedCertificate, match=f"is not valid for '{A}'"):
            login(host=A)


@pytest.mark.slow
def test_brokers_on_one_node_get_other_ports_and_keep_them(pods, port, caplog) -> None:
    with pods(A, A) as cluster:
        before = cluster.bootstrap.addresses
    assert before[0] == (A, port) != before[1]
    assert f"broker 1: native_port {port} is in use" in caplog.text
    with pods(A, A) as cluster:
        assert cluster.bootstrap.addresses == before


@pytest.mark.slow
def test_broker_takes_the_native_port_once_it_is_free(pods, port) -> None:
    with socket.create_server((A, port)), pods(A) as cluster:
        assert cluster.bootstrap.addresses != ((A, port),)
    with pods(A) as cluster:
        assert cluster.bootstrap.addresses == ((A, port),)


def test_unusable_native_port_is_an_error(pods, monkeypatch) -> None:
    with pytest.raises(ConfigError, match="must differ, got 9092 for both"):
        BrokerConfig(native_port=9092, kafka_port=9092)

    async def forbid(*_):
        raise PermissionError(13, "Permission denied")

    monkeypatch.setattr(RealNetwork, "listen", forbid)
    with pytest.raises(ConfigError, match=r"\(native_port\): .*Permission denied"):
        pods(A).start()
