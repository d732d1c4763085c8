"""Tests the decisions of a rolling restart, with stand-ins for Ray and the brokers."""

import contextlib
import signal
from types import SimpleNamespace

import pytest

from raftlog.actors.broker import BrokerInfo
from raftlog.actors.brokers.start_error import StartError
from raftlog.actors.cluster import discovery, launch, rolling_restart
from raftlog.actors.cluster.rolling_restart import RollingRestart, restarted_spec
from raftlog.actors.cluster.start_status import StartStatus
from raftlog.actors.cluster_spec import ClusterSpec
from raftlog.cli.interrupts import postpone_interrupts
from raftlog.cli.restart import changed_options
from raftlog.client.cluster.start_options import StartOptions
from raftlog.errors import ConfigError, RequestTimeout

RUNNING = ClusterSpec("c", None, "/data", config={"archive": "s3://a"})


def test_a_restart_keeps_the_directory_and_the_archive_and_can_only_recover():
    spec = restarted_spec(RUNNING, ClusterSpec("c", 5, "/usual", is_usual=True), "s3://a/c")
    assert (spec.brokers, spec.data_dir, spec.config) == (5, "/data", RUNNING.config)
    assert spec.recover_only
    assert spec.overrides_brokers


def test_a_restart_rejects_another_directory_or_archive():
    with pytest.raises(ConfigError, match="cannot change data_dir"):
        restarted_spec(RUNNING, ClusterSpec("c", None, "/other"), "s3://a/c")
    with pytest.raises(ConfigError, match="cannot add or change the archive"):
        restarted_spec(RUNNING, ClusterSpec("c", None, "/data", config={"archive": "s3://b"}), "s3://a/c")


def test_a_restart_may_name_the_archive_that_the_cluster_has_remembered():
    assert restarted_spec(ClusterSpec("c", None, "/data"), RUNNING, "s3://a/c").config == RUNNING.config


def test_without_a_file_a_restart_changes_only_what_is_given():
    running = StartOptions(brokers=3, replace_after=600, config={"kafka_port": 9092, "num_partitions": 6})
    changes = StartOptions(config={"num.partitions": "2"}, explicit=frozenset({"replace_after"}))
    expected = StartOptions(brokers=3, config={"kafka_port": 9092, "num_partitions": "2"})
    assert changed_options(running, changes) == expected


class Cluster:
    """A fake cluster of three brokers. A stopped broker restarts with the metadata actor's current
    settings.
    """

    def __init__(self, monkeypatch):
        self.spec = RUNNING
        self.configs = dict.fromkeys(range(3), RUNNING.config)
        self.pids = dict.fromkeys(range(3), 0)
        self.stopped = []
        self.node_settings = self.cannot_start = self.never_catches_up = None
        brokers = [
            SimpleNamespace(id=each, archive="s3://a/c", state="alive", replicas=1, node_id="n")
            for each in range(3)
        ]
        described = SimpleNamespace(brokers=brokers, metadata=SimpleNamespace(leader=0))
        monkeypatch.setattr(rolling_restart, "_only_restart", lambda _: contextlib.nullcontext())
        monkeypatch.setattr(rolling_restart, "look_at", lambda *_: (described, []))
        monkeypatch.setattr(rolling_restart, "why_not_ready", self.why_not_ready)
        monkeypatch.setattr(rolling_restart, "_stop", self.stop)
        monkeypatch.setattr(rolling_restart.ray, "kill", lambda _: None)
        monkeypatch.setattr(launch, "cluster_spec", self.cluster_spec)
        monkeypatch.setattr(launch, "create_metadata_actor", lambda spec: setattr(self, "spec", spec))
        monkeypatch.setattr(discovery, "broker_actor", lambda _, broker_id: broker_id)
        monkeypatch.setattr(discovery, "call_actor", self.call)
        monkeypatch.setattr(launch, "call_actor", self.call)
        monkeypatch.setattr(discovery, "metadata_actor", lambda _: None)
        for name in ("wait_until_name_is_free", "warn_of_job_environment"):
            monkeypatch.setattr(launch, name, lambda _: None)

    def cluster_spec(self, options):
        return ClusterSpec("c", None, "/data", config=options.config), "/usual"

    def why_not_ready(self, *_, is_here):
        return "a replica is not in sync" if self.never_catches_up in self.stopped else ""

    def stop(self, broker_id):
        self.stopped.append(broker_id)
        self.pids[broker_id] += 1
        self.configs[broker_id] = self.node_settings or self.spec.config

    def call(self, actor, method, timeout):
        if method == "launch":
            return SimpleNamespace(config=self.configs[actor])
        brokers = {each: BrokerInfo(each, (1, "", 1), "n", pid) for each, pid in self.pids.items()}
        if self.cannot_start in self.stopped and self.spec.config != RUNNING.config:
            brokers[self.cannot_start] = StartError("no such file", is_repeated=True)
        return {"status": StartStatus(self.spec), "origin": SimpleNamespace(warnings=[]), "brokers": brokers}[
            method
        ]

    def restart(self, if_changed=True, **config):
        restart = RollingRestart(
            SimpleNamespace(name="c"), 0, lambda _: None, lambda: postpone_interrupts("")
        )
        return restart.run(StartOptions(config=config), if_changed=if_changed)


@pytest.fixture
def cluster(monkeypatch):
    return Cluster(monkeypatch)


def test_the_leader_of_the_metadata_restarts_last(cluster):
    assert cluster.restart() == []
    assert cluster.restart(if_changed=False) == cluster.stopped == [1, 2, 0]


def test_no_further_broker_stops_while_a_replica_is_behind_and_a_second_run_continues(cluster):
    cluster.never_catches_up = 1
    with pytest.raises(RequestTimeout, match="no further broker was restarted"):
        cluster.restart(num_partitions=6)
    assert cluster.stopped == [1]
    cluster.never_catches_up = None
    assert cluster.restart(num_partitions=6) == [2, 0]


@pytest.mark.parametrize(("presses", "is_replaced"), [(1, True), (2, False)])
def test_the_first_ctrl_c_waits_for_the_new_metadata_actor(cluster, monkeypatch, presses, is_replaced):
    def press_ctrl_c(_):
        for _ in range(presses):
            signal.raise_signal(signal.SIGINT)

    monkeypatch.setattr(launch, "wait_until_name_is_free", press_ctrl_c)
    previous = signal.signal(signal.SIGINT, signal.default_int_handler)  # Background jobs ignore SIGINT.
    try:
        with pytest.raises(KeyboardInterrupt):
            cluster.restart(num_partitions=6)
    finally:
        signal.signal(signal.SIGINT, previous)
    assert ("num_partitions" in cluster.spec.config, cluster.stopped) == (is_replaced, [])


def test_the_previous_options_return_if_a_broker_does_not_start(cluster):
    cluster.cannot_start = 2
    with pytest.raises(
        ConfigError, match=r"no such file\. It is running again.*brokers 1 have the new options"
    ):
        cluster.restart(num_partitions=6)
    assert cluster.stopped == [1, 2]
    assert cluster.spec.config == RUNNING.config


def test_settings_that_a_node_overrides_are_rejected(cluster):
    cluster.node_settings = RUNNING.config
    with pytest.raises(ConfigError, match="RAFTLOG_BROKER_CONFIG on its node overrides num_partitions"):
        cluster.restart(num_partitions=6)
    assert (cluster.stopped, cluster.spec.config) == ([1], RUNNING.config)


def test_an_archive_that_was_removed_from_the_options_file_is_never_ignored(cluster):
    said = []
    restart = RollingRestart(SimpleNamespace(name="c"), 0, said.append)
    without = StartOptions(config={}, options_file="raftlog.yaml")
    with pytest.raises(ConfigError, match=r"still depends on s3://a/c.*operate/archive\.md"):
        restart.run(without, if_changed=True)
    assert (
        restart.run(StartOptions(config=RUNNING.config, options_file="raftlog.yaml"), if_changed=True) == []
    )
    assert (cluster.stopped, said) == ([], [])
    restart.run(without, if_changed=False)
    assert said[0].startswith("warning: the options name no archive")
