"""Tests raftlog and the pipeline on a Ray cluster that is started with the deployment files' commands. Both
nodes run on this machine: a worker, and a head without CPUs as on Kubernetes.
"""

from __future__ import annotations

import importlib.util
import os
import re
import shlex
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest
import yaml
from ray_nodes import BIN, LOOPBACK, PATIENT, SECRET, free_port, keep_to_itself, kill_tree, start_node
from waiting import until

pytestmark = [pytest.mark.ray, pytest.mark.filterwarnings("ignore")]

ROOT = Path(__file__).parents[2]
HAS_JOBS = importlib.util.find_spec("aiohttp_cors") is not None
"""Whether ``ray job submit`` is available. Without ray[default], the pipeline runs as a driver instead."""
MODEL_JOB = """
import raftlog

class Model:
    def __call__(self, records):
        return [each.value for each in records]

log = raftlog.connect()
log.create_topic("scores")
stats = log.process("orders", "scores", "model", Model, (1, 2), "end", batch_size=16).wait()
print(stats.records_out, "records went through the model")
"""


def ray_start(kind: str, port: int) -> list[str]:
    """Return the arguments of cluster.yaml's ``ray start`` for a head or a worker, with a local address."""
    commands = yaml.safe_load((ROOT / "cluster.yaml").read_text())[f"{kind}_start_ray_commands"]
    (command,) = re.findall(r"service.sh start ray (.*) --node-ip-address=", "\n".join(commands))
    return shlex.split(command.replace("$RAY_HEAD_IP", "127.0.0.1").replace("6379", str(port)))


@pytest.fixture
def environment(tmp_path: Path) -> Iterator[dict[str, str]]:
    """Start the Ray cluster, and provide the environment variables that its clients need."""
    with tempfile.TemporaryDirectory(prefix="ray-") as sessions:  # Ray's socket paths must be short
        port, dashboard = free_port(), free_port()
        settings = {**os.environ, **PATIENT, **SECRET, **LOOPBACK, **keep_to_itself(tmp_path / "home")}
        head = ["--num-cpus=0", f"--temp-dir={sessions}", f"--dashboard-port={dashboard}"]
        nodes = []
        try:
            for kind, arguments in (("head", head), ("worker", ["--num-cpus=2"])):
                node, _ = start_node([*ray_start(kind, port), *arguments], tmp_path / f"{kind}.out", settings)
                nodes.append(node)
            yield {
                **settings,
                "RAY_ADDRESS": f"127.0.0.1:{port}",
                "RAY_API_SERVER_ADDRESS": f"http://127.0.0.1:{dashboard}",
            }
        finally:
            kill_tree(*nodes)


def test_the_pipeline_runs_on_a_cluster_started_with_the_deployment_commands(
    environment: dict[str, str], tmp_path: Path
) -> None:
    def run(*command: str) -> subprocess.CompletedProcess[str]:
        return subprocess.run(command, capture_output=True, text=True, env=environment)

    options = yaml.safe_load((ROOT / "deploy/options.yaml").read_text())
    options |= {"data_dir": str(tmp_path / "data"), "config": {"native_port": free_port()}}
    (tmp_path / "options.yaml").write_text(yaml.safe_dump(options))
    environment["RAFTLOG_OPTIONS"] = str(tmp_path / "options.yaml")
    waiting = run(str(BIN / "raftlog"), "autostart")
    assert waiting.returncode == 0, waiting.stderr
    until("Ray's nodes are up", lambda: "2.0 CPU" in run(str(BIN / "ray"), "status").stdout)
    started = run(str(BIN / "raftlog"), "start", "--new")
    assert started.returncode == 0, started.stderr
    assert started.stdout.count("alive") == 1, "only the worker should have a broker"
    pipeline = [sys.executable, str(ROOT / "deploy/pipeline.py"), "--connect", "--orders", "100"]
    submit = [str(BIN / "ray"), "job", "submit", "--"] if HAS_JOBS else []
    done = run(*submit, *pipeline)
    assert done.returncode == 0, done.stdout + done.stderr
    assert "100 orders billed now; 100 orders, 100 invoices" in done.stdout
    (tmp_path / "model.py").write_text(MODEL_JOB)
    done = run(*submit, sys.executable, str(tmp_path / "model.py"))
    assert "100 records went through the model" in done.stdout, done.stdout + done.stderr


def test_a_node_without_cpus_gets_no_broker(monkeypatch: pytest.MonkeyPatch) -> None:
    import ray

    from raftlog.actors.nodes.node_inventory import alive_nodes

    def node(name: str, alive: bool = True, **resources: float) -> dict[str, object]:
        return {"NodeID": name, "NodeManagerAddress": "192.0.2.1", "Alive": alive, "Resources": resources}

    there = [
        node("head", memory=1.0),
        node("zero", CPU=0.0),
        node("worker", CPU=2.0),
        node("gone", False, CPU=2.0),
    ]
    monkeypatch.setattr(ray, "nodes", lambda: there)
    assert list(alive_nodes()) == ["worker"]
