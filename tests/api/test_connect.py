"""Tests for connecting to clusters by name, with a fake in place of Ray."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest
from waiting import PATIENCE_S

import raftlog
import raftlog.actors.cluster
from raftlog import aio
from raftlog.api import connect
from raftlog.client.cluster.cluster_client import Bootstrap
from raftlog.client.cluster.start_options import StartOptions
from raftlog.errors import ConfigError, NotRunning
from raftlog.testing import LocalCluster


class FakeLaunch:
    """A fake launcher with one raftlog cluster per Ray cluster. This process is attached to one of them."""

    def __init__(self) -> None:
        self.address: str | None = "ray-a"
        self.clusters = {"ray-a": "of-a"}
        self.started_with = StartOptions()

    def ray_address(self) -> str | None:
        return self.address

    def started_own_ray(self) -> bool:
        return False

    def start(self, options: StartOptions) -> Bootstrap:
        self.started_with = options
        return self.find(options.name)

    def find(self, name: str, _timeout: float = 0.0) -> Bootstrap:
        if self.address not in self.clusters:
            raise NotRunning("nothing here")
        return Bootstrap(name, self.clusters[self.address], b"secret", (("192.0.2.1", 1),))


@pytest.fixture
def launch(monkeypatch: pytest.MonkeyPatch) -> FakeLaunch:
    """Replace the modules that start and find clusters on Ray with one fake."""
    fake = FakeLaunch()
    for module in ("launch", "discovery"):
        monkeypatch.setattr(raftlog.actors.cluster, module, fake, raising=False)
    monkeypatch.setattr(raftlog.actors, "ray_connection", fake, raising=False)
    monkeypatch.setattr(connect, "_keepers", {})
    return fake


def test_each_caller_gets_its_own_log(launch: FakeLaunch, monkeypatch: pytest.MonkeyPatch) -> None:
    with LocalCluster() as cluster:
        monkeypatch.setattr(launch, "find", lambda *_: cluster.bootstrap)
        monkeypatch.setattr(launch, "stop", lambda *_: None, raising=False)
        cluster.log.create_topic("orders")
        mine = raftlog.start()
        producer = mine.producer()
        with raftlog.connect() as helpers:
            left_open = helpers.producer()
        assert (left_open.closed, helpers._has_connections()) == (True, False)
        assert producer.send("orders", b"goes on").result(PATIENCE_S).offset == 0

        client = raftlog.connect()._connected()
        assert raftlog.connect()._connected() is client, (
            "a dropped Log should leave its connections for the next one to reuse"
        )
        first, second = raftlog.connect(), raftlog.connect()
        assert first._connected() is client is not second._connected()
        raftlog.shutdown(cluster.bootstrap.name)
        assert all(each.closed for each in (mine, producer, first, second))


def test_cluster_is_looked_up_again_after_switching_ray_clusters(launch: FakeLaunch) -> None:
    log = raftlog.connect()
    launch.address = "ray-b"
    with pytest.raises(NotRunning):
        raftlog.connect()
    launch.clusters["ray-b"] = "of-b"
    assert raftlog.connect().cluster_id == "of-b"
    launch.address = "ray-a"
    assert raftlog.connect().cluster_id == log.cluster_id == "of-a"


def test_new_cluster_with_the_same_name_is_found(launch: FakeLaunch) -> None:
    """A Ray worker outlives clusters, and must not keep getting the cached Log of the first one."""
    log = raftlog.connect()
    del launch.clusters["ray-a"]
    assert raftlog.connect().cluster_id == log.cluster_id
    launch.clusters["ray-a"] = "the next"
    assert raftlog.connect().cluster_id == "the next"


def test_settings_of_brokers_are_passed_on(launch: FakeLaunch) -> None:
    config: dict[str, Any] = {"metrics_interval_ms": 0}
    raftlog.start(config=config)
    assert launch.started_with.config == config
    config = {"metrics_interval_ms": 1}
    asyncio.run(aio.start(config=config))
    assert launch.started_with.config == config


def test_no_cluster_is_started_if_the_environment_names_another_one(
    launch: FakeLaunch, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("RAFTLOG_SERVERS", "127.0.0.1:1")
    with pytest.raises(ConfigError, match=r"RAFTLOG_SERVERS .*raftlog\.connect"):
        raftlog.start("other")
    assert launch.started_with.name == "default"
    with pytest.raises(ConfigError, match=r"RAFTLOG_SERVERS .*shutdown"):
        raftlog.shutdown()
