"""Commands name each broker's Kubernetes pod, so that an operator deletes the one that was drained."""

from __future__ import annotations

import json
import socket
from collections.abc import Iterator

import pytest

from raftlog.actors.brokers.hosted_broker import _pod_name
from raftlog.broker.broker import BrokerPlace
from raftlog.testing import LocalCluster, local_cluster


@pytest.fixture
def cluster(monkeypatch) -> Iterator[LocalCluster]:
    def place(node_id: str) -> BrokerPlace:
        letter = "cab"[int(node_id[-1])]
        return BrokerPlace(node_id=node_id, pod=f"[b]pod-{letter}", worker_group=f"group-{letter}")

    monkeypatch.setattr(local_cluster, "BrokerPlace", place)
    with LocalCluster(brokers=3) as cluster:
        yield cluster


def test_status_and_drain_name_the_pod(run) -> None:
    rows = [line.split()[:4] for line in run("status").stdout.splitlines()]
    assert ["broker", "state", "pod", "worker"] in rows
    assert ["0", "alive", "[b]pod-c", "group-c"] in rows
    assert "broker 2 belongs to pod [b]pod-b of worker group group-b\n" in run("drain", "2").stdout


@pytest.mark.slow
def test_a_lost_broker_keeps_the_name_of_its_last_pod(run, cluster) -> None:
    cluster.log.create_topic("orders", partitions=3)
    cluster.kill_broker(1)
    brokers = json.loads(run("status", "--json").stdout)["cluster"]["brokers"]
    assert [(each["state"], each["pod"], each["worker_group"]) for each in brokers] == [
        ("alive", "[b]pod-c", "group-c"),
        ("lost", "[b]pod-a", "group-a"),
        ("alive", "[b]pod-b", "group-b"),
    ]


def test_only_kubernetes_has_pods(monkeypatch) -> None:
    monkeypatch.delenv("KUBERNETES_SERVICE_HOST", raising=False)
    monkeypatch.delenv("KUBERAY_GEN_RAY_START_CMD", raising=False)
    monkeypatch.setenv("RAY_CLOUD_INSTANCE_ID", "instance")
    assert _pod_name() == ""
    monkeypatch.setenv("KUBERAY_GEN_RAY_START_CMD", "ray start")
    assert _pod_name() == "instance"
    monkeypatch.delenv("RAY_CLOUD_INSTANCE_ID")
    assert _pod_name() == socket.gethostname()
