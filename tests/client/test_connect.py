"""Connecting to clusters by name through Ray, with a fake in its place."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

import raftlog
import raftlog.actors
from raftlog import aio
from raftlog.client import connect
from raftlog.client.cluster.cluster_client import Bootstrap
from raftlog.client.cluster.start_options import StartOptions
from raftlog.errors import ConfigError, NotRunning


class FakeLaunch:
    """One cluster on each Ray; this process is attached to one of these."""

    def __init__(self) -> None:
        self.address: str | None = "ray-a"
        self.clusters = {"ray-a": "of-a"}
        self.started_with = StartOptions()

    def ray_address(self) -> str | None:
        return self.address

    def start(self, options: StartOptions) -> Bootstrap:
        self.started_with = options
        return self.find(options.name)

    def find(self, name: str, _timeout: float = 0.0) -> Bootstrap:
        if self.address not in self.clusters:
            raise NotRunning("nothing here")
        return Bootstrap(name, self.clusters[self.address], b"secret", (("192.0.2.1", 1),))


@pytest.fixture
def launch(monkeypatch: pytest.MonkeyPatch) -> FakeLaunch:
    """In the place of ``raftlog.actors.launch``."""
    fake = FakeLaunch()
    monkeypatch.setattr(raftlog.actors, "launch", fake, raising=False)
    monkeypatch.setattr(connect, "_logs", {})
    return fake


def test_the_same_log_until_it_is_closed(launch: FakeLaunch) -> None:
    log = raftlog.start()
    assert raftlog.connect() is log
    log.close()
    assert raftlog.connect() is not log


def test_on_another_ray_the_cluster_is_looked_for_again(launch: FakeLaunch) -> None:
    log = raftlog.connect()
    launch.address = "ray-b"
    with pytest.raises(NotRunning):
        raftlog.connect()
    launch.clusters["ray-b"] = "of-b"
    assert raftlog.connect().cluster_id == "of-b"
    launch.address = "ray-a"
    assert raftlog.connect().cluster_id == log.cluster_id == "of-a"


def test_a_cluster_that_is_founded_under_the_same_name_is_found(launch: FakeLaunch) -> None:
    """A worker of Ray outlives clusters. It would get the Log of the first one for ever."""
    log = raftlog.connect()
    del launch.clusters["ray-a"]
    assert raftlog.connect() is log
    launch.clusters["ray-a"] = "the next"
    assert raftlog.connect().cluster_id == "the next"


def test_settings_of_brokers_are_passed_on(launch: FakeLaunch) -> None:
    config: dict[str, Any] = {"metrics_interval_ms": 0}
    raftlog.start(config=config)
    assert launch.started_with.config == config
    config = {"metrics_interval_ms": 1}
    asyncio.run(aio.start(config=config))
    assert launch.started_with.config == config


def test_no_cluster_is_started_beside_the_one_that_the_environment_names(
    launch: FakeLaunch, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("RAFTLOG_SERVERS", "127.0.0.1:1")
    with pytest.raises(ConfigError, match=r"RAFTLOG_SERVERS .*raftlog\.connect"):
        raftlog.start("other")
    assert launch.started_with.name == "default"
