"""Tests the broker actor's listener for Kafka clients. The actor's class runs in this process, without
Ray.
"""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Iterator
from datetime import timedelta
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import ray

import raftlog
from raftlog.actors import broker
from raftlog.actors.brokers import hosted_broker
from raftlog.actors.cluster_spec import ClusterSpec
from raftlog.broker.bootstrap.founding import FoundingPlan
from raftlog.errors import ConfigError
from tests.kafka.kafka_kit import Client
from tests.published.waiting import until


@pytest.fixture
def taken() -> Iterator[int]:
    """Yield a port on which another socket is already listening."""
    with socket.socket() as other:
        other.bind(("127.0.0.1", 0))
        other.listen()
        yield other.getsockname()[1]


@pytest.fixture
def launch(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Any:
    """Return a function that builds the actor arguments for the only broker of a cluster."""
    monkeypatch.setenv("RAFTLOG_STATE_DIR", str(tmp_path / "state"))
    monkeypatch.setattr(hosted_broker, "log_to_file", lambda *_: None)
    monkeypatch.setattr(hosted_broker, "enter_own_session", lambda: None)
    monkeypatch.setattr(broker.ray, "get_runtime_context", lambda: SimpleNamespace(get_node_id=lambda: "n"))
    plan = FoundingPlan.new("c", [0])

    def make(**config: Any) -> broker.BrokerLaunch:
        config["metrics_interval_ms"] = 0
        return broker.BrokerLaunch("c", 0, str(tmp_path), "127.0.0.1", plan, config=config)

    return make


async def serve(launch: broker.BrokerLaunch) -> tuple[str, int]:
    """Start a broker, and return the (host, port) that it advertises to a Kafka client."""
    host = hosted_broker.HostedBroker(launch)
    await host.found()
    await host.start()
    try:
        assert host._broker is not None
        await host.ready()
        assert host._broker.kafka is not None
        server = "{}:{}".format(*host._broker.kafka.address)
        client = await asyncio.to_thread(Client, server)
        (row,) = (await asyncio.to_thread(client.ask, "metadata", 12, topics=())).brokers
        client.close()
        return row.host, row.port
    finally:
        await host.stop()


@pytest.mark.slow
def test_a_broker_serves_kafka_clients_at_any_port_if_its_own_is_taken(launch: Any, taken: int) -> None:
    host, port = asyncio.run(serve(launch(kafka_port=taken)))
    assert (host, port != taken) == ("127.0.0.1", True)
    advertised = launch(kafka_port=0, kafka_host="0.0.0.0", kafka_advertised="kafka-{broker_id}.test:1909")
    assert asyncio.run(serve(advertised)) == ("kafka-0.test", 1909)


def test_a_broker_that_cannot_bind_its_address_does_not_run(launch: Any) -> None:
    async def start_twice() -> None:
        host = hosted_broker.HostedBroker(launch(kafka_port=0, kafka_host="203.0.113.7"))
        await host.found()
        for _ in range(2):
            with pytest.raises(ConfigError, match="cannot listen for Kafka clients on 203"):
                await host.start()

    asyncio.run(start_twice())


def test_missing_packages_are_named_before_anything_starts(monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(*_: Any, **__: Any) -> None:
        raise AssertionError("something starts")

    monkeypatch.setattr(ray, "is_initialized", refuse)
    monkeypatch.setattr(ray, "init", refuse)
    monkeypatch.setattr("raftlog.kafka.find_spec", lambda _: None)
    with pytest.raises(ConfigError, match=r"pip install 'raftlog\[kafka\]'"):
        raftlog.start(kafka_port=0)
    with pytest.raises(ConfigError, match=r"pip install 'raftlog\[kafka\]'"):
        raftlog.testing.LocalCluster(kafka=True)


def test_kafka_clients_are_listed_when_a_cluster_is_in_use(launch: Any) -> None:
    """`raftlog shutdown` must not stop a cluster while Kafka clients are consuming, but ignores idle ones."""

    async def connect() -> list[str]:
        host = hosted_broker.HostedBroker(launch(kafka_port=0))
        await host.found()
        await host.start()
        assert host._broker is not None
        assert host._broker.kafka is not None
        listener = host._broker.kafka
        assert await asyncio.to_thread(until, lambda: listener.is_open), (
            "the listener should open once the broker has the metadata"
        )
        client = await asyncio.to_thread(Client, "{}:{}".format(*host._broker.kafka.address))
        await asyncio.to_thread(client.ask, "api_versions", 0)
        assert await host.clients() == []
        await asyncio.to_thread(client.ask, "fetch", 4, max_wait=timedelta(0), min_bytes=0, topics=())
        idle = await asyncio.to_thread(Client, "{}:{}".format(*host._broker.kafka.address))
        await asyncio.to_thread(idle.ask, "api_versions", 0)
        await host.keep_clients_out(True)
        assert [each.is_active for each in listener.connections if not each.closed] == [True]
        idle.close()
        await host.keep_clients_out(False)
        clients = await host.clients()
        client.close()
        await host.stop()
        return clients

    assert asyncio.run(connect()) == ["test@127.0.0.1"]


def test_a_running_cluster_keeps_its_port() -> None:
    """A start that requests another port must be reported by ``differing_settings``, so that
    ``raftlog.start`` can warn that the running cluster's port has not changed.
    """

    def spec(**config: object) -> ClusterSpec:
        return ClusterSpec("c", 1, "/usual", config=config)

    assert spec(kafka_port=9093).differing_settings(spec(kafka_port=9092), "/usual") == {"kafka_port": 9092}
    assert spec(kafka_port=9092).differing_settings(spec(), "/usual") == {"kafka_port": None}
    assert spec().differing_settings(spec(kafka_port=9092), "/usual") == {}


@pytest.mark.slow
@pytest.mark.parametrize("by_node", [False, True], ids=["setting", "variable"])
def test_a_new_cluster_rejects_anonymous_kafka_clients_if_logins_were_promised(
    launch: Any, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, by_node: bool
) -> None:
    monkeypatch.setenv("RAFTLOG_KAFKA_LOGIN", "required" if by_node else "optional")
    asyncio.run(serve(launch(kafka_port=0, kafka_login="optional" if by_node else "required")))
    assert "does not accept anonymous clients" in caplog.text
