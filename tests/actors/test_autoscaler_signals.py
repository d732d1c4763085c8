"""Tests how raftlog interprets Ray's node drains and reads the autoscaler's configuration."""

from __future__ import annotations

import asyncio
from contextlib import closing
from types import SimpleNamespace

import pytest

from raftlog.actors import broker_processes, node_drain, worker_groups
from raftlog.controller.sizing import WorkerGroup
from simulator.environment.loop import SimLoop


@pytest.mark.parametrize(
    ("notice_s", "is_transient", "leads_for_s", "closes_after_s"),
    [(30, False, 0, 1), (30, False, 4, 4), (30, False, 99, 11), (30, True, 0, 20), (600, False, 0, 540)],
)
def test_a_broker_closes_before_its_node_stops(
    notice_s, is_transient, leads_for_s, closes_after_s, monkeypatch
):
    async def in_this_thread(function):
        return function()

    async def wait():
        loop = asyncio.get_running_loop()
        began = loop.time()
        monkeypatch.setattr(node_drain, "time", SimpleNamespace(time=loop.time))
        monkeypatch.setattr(node_drain, "draining_nodes", lambda: {"n": int((began + notice_s) * 1000)})
        await node_drain.wait_until_node_stops(
            "n", is_transient=is_transient, leads=lambda: loop.time() < began + leads_for_s
        )
        return loop.time() - began

    monkeypatch.setattr(asyncio, "to_thread", in_this_thread)
    with closing(SimLoop(1)) as loop:
        assert loop.run_until_complete(wait()) == pytest.approx(closes_after_s, abs=1.1)


def test_the_configuration_is_that_of_this_clusters_monitor(tmp_path):
    for pid, port in ((10, 6379), (11, 7000)):
        words = ["python", "/ray/autoscaler/v2/monitor.py", f"--gcs-address=10.0.0.1:{port}"]
        (tmp_path / str(pid)).mkdir()
        (tmp_path / str(pid) / "cmdline").write_text(
            "\0".join([*words, f"--autoscaling-config=/{port}.yaml"])
        )
    assert str(worker_groups._monitor_config_path("127.0.0.1:7000", tmp_path)) == "/7000.yaml"
    assert worker_groups._monitor_config_path("127.0.0.1:8000", tmp_path) is None


def test_kuberays_minimum_comes_from_the_raycluster_and_survives_a_failed_request(monkeypatch, caplog):
    from ray.autoscaler._private.kuberay import autoscaling_config

    responses = [OSError("down"), {"available_node_types": {"cpus": {"min_workers": 2}}}, OSError("down")]

    def read():
        if isinstance(response := responses.pop(0), Exception):
            raise response
        return response

    monkeypatch.setenv("KUBERAY_GEN_RAY_START_CMD", "ray start --head --no-monitor")
    monkeypatch.setenv("RAY_CLUSTER_NAME", "ray")
    monkeypatch.setattr(worker_groups.os, "environ", dict(worker_groups.os.environ))
    monkeypatch.setenv("RAY_CLUSTER_NAMESPACE", "default")
    monkeypatch.setattr(autoscaling_config, "AutoscalingConfigProducer", lambda *_: read)
    monkeypatch.setattr(worker_groups, "_node_types", lambda _: {"head": "cpus", "a": "cpus", "by hand": ""})
    head = SimpleNamespace(get_node_id=lambda: "head")
    monkeypatch.setattr(worker_groups.ray, "get_runtime_context", lambda: head)
    groups, hosts = worker_groups.WorkerGroups(), dict.fromkeys(["head", "a", "by hand"], "")
    assert groups._read(hosts)["a"] == WorkerGroup("cpus", 0)
    assert "cannot read the autoscaler's configuration" in caplog.text
    for _ in range(2):
        assert groups._read(hosts) == {"head": None, "a": WorkerGroup("cpus", 2), "by hand": None}
    assert worker_groups.os.environ["KUBERAY_CRD_VER"] == "v1"


def test_a_node_that_outlives_its_deadline_no_longer_counts_as_stopping(monkeypatch):
    monkeypatch.setattr(node_drain, "time", SimpleNamespace(time=lambda: 1000.0))
    deadlines_s = (0, 900, 990, 1030, 1100)
    assert [each for each in deadlines_s if node_drain.is_stopping(each * 1000)] == [990, 1030]


def test_a_controller_that_starts_during_a_drain_sees_the_draining_node(monkeypatch):
    monkeypatch.setattr(broker_processes, "alive_nodes", lambda: {"n": broker_processes.RayNode("n", "", "")})
    monkeypatch.setattr(broker_processes, "draining_nodes", lambda: {"n": 0})
    monkeypatch.setattr(broker_processes, "_workers_without_cpus", list)
    processes = broker_processes.RayBrokerProcesses(
        broker_processes.ClusterSpec("c", None, "/d"), lambda: None
    )
    processes.running[2] = (None, SimpleNamespace(node_id="n"))
    node = asyncio.run(processes.observe()).nodes["n"]
    assert (node.draining, node.disks) == (True, {2})
