"""Tests how raftlog interprets Ray's node drains and reads the autoscaler's configuration."""

import asyncio
from contextlib import closing
from types import SimpleNamespace

import pytest
import requests

from raftlog.actors.brokers import broker_processes
from raftlog.actors.brokers.broker_processes import RayBrokerProcesses
from raftlog.actors.cluster_spec import ClusterSpec
from raftlog.actors.nodes import node_drain, node_inventory, worker_groups
from raftlog.actors.nodes.node_inventory import RayNode
from raftlog.controller.sizing import WorkerGroup
from raftlog.errors import Busy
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


def test_the_autoscaler_configuration_comes_from_this_clusters_monitor(tmp_path):
    for pid, port in ((10, 6379), (11, 7000)):
        words = ["python", "/ray/autoscaler/v2/monitor.py", f"--gcs-address=10.0.0.1:{port}"]
        (tmp_path / str(pid)).mkdir()
        (tmp_path / str(pid) / "cmdline").write_text(
            "\0".join([*words, f"--autoscaling-config=/{port}.yaml"])
        )
    assert str(worker_groups._monitor_config_path("127.0.0.1:7000", tmp_path)) == "/7000.yaml"
    assert worker_groups._monitor_config_path("127.0.0.1:8000", tmp_path) is None


class KubeRay:
    """A metadata actor on KubeRay, in virtual time. The fake Kubernetes API returns ``response`` after
    ``delay_s``.
    """

    def __init__(self, monkeypatch):
        from ray.autoscaler._private.kuberay import autoscaling_config

        self.response = {"available_node_types": {"cpus": {"min_workers": 2}}}
        self.delay_s, self.requests = 0.1, 0
        self.types = {"head": "cpus", "a": "cpus", "by hand": ""}
        environ = {
            "KUBERAY_GEN_RAY_START_CMD": "ray start --head --no-monitor",
            "RAY_CLUSTER_NAME": "ray",
            "RAY_CLUSTER_NAMESPACE": "default",
        }
        monkeypatch.setattr(worker_groups, "os", SimpleNamespace(environ=environ))
        monkeypatch.setattr(autoscaling_config, "AutoscalingConfigProducer", lambda *_: self._respond)
        monkeypatch.setattr(worker_groups, "_node_types", lambda _: dict(self.types))
        head = SimpleNamespace(get_node_id=lambda: "head")
        monkeypatch.setattr(worker_groups.ray, "get_runtime_context", lambda: head)
        monkeypatch.setattr(asyncio, "to_thread", self._to_thread)
        monkeypatch.setattr(node_inventory, "WorkerGroups", worker_groups.WorkerGroups)
        monkeypatch.setattr(node_inventory, "draining_nodes", dict)
        monkeypatch.setattr(node_inventory, "_workers_without_cpus", list)
        monkeypatch.setattr(
            node_inventory, "alive_nodes", lambda: {each: RayNode(each, "", "") for each in self.types}
        )
        self.processes = RayBrokerProcesses(ClusterSpec("c", None, "/d"), lambda: None)

    async def _to_thread(self, function, *arguments):
        if function is worker_groups._kuberay_config:
            await asyncio.sleep(self.delay_s)
        return function(*arguments)

    def _respond(self):
        self.requests += 1
        if isinstance(self.response, Exception):
            raise self.response
        return self.response

    async def nodes_for_bootstrap(self):
        return await self.processes.nodes.with_certain_groups(await self.processes.nodes.list_nodes())

    async def observe_for(self, seconds):
        """Run one reconcile pass per second, check that none of them waits, and return the last result."""
        loop = asyncio.get_running_loop()
        for node_id in self.types:
            self.processes.nodes._brokers_on_node.setdefault(node_id, set())
        for _ in range(seconds):
            await asyncio.sleep(1)
            began = loop.time()
            observed = await self.processes.observe()
            assert loop.time() == began
        return observed


@pytest.fixture
def kuberay(monkeypatch):
    return KubeRay(monkeypatch)


@pytest.fixture
def run():
    with closing(SimLoop(1)) as loop:
        yield loop.run_until_complete


def http_error(status):
    return requests.HTTPError(f"status {status}", response=SimpleNamespace(status_code=status))


def groups_of(observed):
    return {node_id: node.group for node_id, node in observed.nodes.items()}


def test_kuberays_minimum_comes_from_the_raycluster_and_survives_an_outage(kuberay, run):
    expected = {"head": None, "a": WorkerGroup("cpus", 2), "by hand": None}
    observed = run(kuberay.observe_for(2))
    assert (groups_of(observed), observed.is_joining) == (expected, False)
    kuberay.response, kuberay.delay_s = http_error(503), 20
    observed = run(kuberay.observe_for(100))
    assert (groups_of(observed), observed.is_joining) == (expected, False)
    assert kuberay.requests <= 4, (
        "the interval between requests should count from the end of the previous one"
    )


@pytest.mark.parametrize("error", [http_error(503), requests.ConnectionError("refused")])
def test_no_broker_joins_until_kubernetes_has_answered(kuberay, run, error):
    answer, kuberay.response = kuberay.response, error
    kuberay.processes.nodes.record_broker_data(1, "a")
    observed = run(kuberay.observe_for(30))
    assert observed.is_joining
    assert observed.nodes["a"].disks == {1}, (
        "the controller should still be able to start the broker on its node"
    )
    assert str(error) in observed.unusable["by hand"]
    assert "a" not in observed.unusable
    kuberay.response = answer
    observed = run(kuberay.observe_for(5))
    assert (observed.is_joining, observed.unusable) == (False, {})


def test_node_of_a_new_group_is_not_mistaken_for_a_permanent_one(kuberay, run):
    run(kuberay.observe_for(2))
    kuberay.types["b"], kuberay.delay_s = "gpus", 10
    kuberay.response["available_node_types"]["gpus"] = {"min_workers": 0}
    assert run(kuberay.observe_for(5)).is_joining
    observed = run(kuberay.observe_for(10))
    assert (observed.is_joining, observed.nodes["b"].group) == (False, WorkerGroup("gpus", 0))


def test_head_that_may_not_read_the_raycluster_still_gets_brokers(kuberay, run, caplog):
    kuberay.response = http_error(403)
    nodes = run(kuberay.nodes_for_bootstrap())
    assert nodes["a"].group == WorkerGroup("cpus", 0)
    assert "assuming that its worker groups may shrink to zero" in caplog.text


def test_bootstrap_waits_for_kubernetes_and_does_not_guess(kuberay, run):
    kuberay.delay_s = 100
    with pytest.raises(Busy, match="waiting for Kubernetes' API"):
        run(kuberay.nodes_for_bootstrap())
    assert run(kuberay.nodes_for_bootstrap())["a"].group == WorkerGroup("cpus", 2)


def test_a_node_that_outlives_its_deadline_no_longer_counts_as_stopping(monkeypatch):
    monkeypatch.setattr(node_drain, "time", SimpleNamespace(time=lambda: 1000.0))
    deadlines_s = (0, 900, 990, 1030, 1100)
    assert [each for each in deadlines_s if node_drain.is_stopping(each * 1000)] == [990, 1030]


def test_a_controller_that_starts_during_a_drain_sees_the_draining_node(monkeypatch):
    monkeypatch.setattr(node_inventory, "alive_nodes", lambda: {"n": node_inventory.RayNode("n", "", "")})
    monkeypatch.setattr(node_inventory, "draining_nodes", lambda: {"n": 0})
    monkeypatch.setattr(node_inventory, "_workers_without_cpus", list)
    processes = broker_processes.RayBrokerProcesses(
        broker_processes.ClusterSpec("c", None, "/d"), lambda: None
    )
    processes.running[2] = (None, SimpleNamespace(node_id="n"))
    node = asyncio.run(processes.observe()).nodes["n"]
    assert (node.draining, node.disks) == (True, {2})
