"""With default settings, brokers do not keep alive the nodes that Ray's autoscaler adds for a job.

The autoscaler is the real one. Its nodes come from Ray's fake provider, which starts them on this machine.
"""

from __future__ import annotations

import contextlib
import json
import os
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from earlier_code import ROOT
from ray_nodes import BIN, LOOPBACK, PATIENT, SECRET, free_port, keep_to_itself, kill_tree, start_node
from waiting import until, until_passes

from tests.platform.writer import Writer

pytestmark = [pytest.mark.ray, pytest.mark.filterwarnings("ignore")]

CPU_NODES, GPU_NODES = 3, 2
FAKE_HEAD_ID = "f" * 51 + "00000"
"""The id that the fake provider expects the head to have."""
GPU_JOB = f"""
import sys, ray

@ray.remote(num_gpus=1)
class Trainer:
    def node(self):
        return ray.get_runtime_context().get_node_id()

ray.init(logging_level="ERROR", log_to_driver=False)
trainers = [Trainer.remote() for _ in range({GPU_NODES})]
print(*ray.get([each.node.remote() for each in trainers]), flush=True)
sys.stdin.read()
"""
"""Prints the ids of its GPU nodes, and uses them until its input is closed."""


def autoscaling_config(address: str) -> dict[str, Any]:
    """Return a configuration like the one that ``ray up`` leaves on the head.

    Ray's own ``AutoscalingCluster`` cannot be used: it stops every Ray on the machine, and it reads a file of
    defaults that Ray's wheel lacks. Autoscaler v2 reads that file too, unless the provider is "external".
    """

    def node_type(least: int, most: int, **resources: int) -> dict[str, Any]:
        resources["object_store_memory"] = 100 << 20
        return {"min_workers": least, "max_workers": most, "resources": resources, "node_config": {}}

    commands = ("initialization", "setup", "head_setup", "worker_setup", "head_start_ray", "worker_start_ray")
    return {
        "cluster_name": "fake",
        "provider": {
            "type": "external",
            "module": "ray.autoscaler._private.fake_multi_node.node_provider.FakeMultiNodeProvider",
            "gcs_address": address,
            "launch_multiple": True,
            "use_node_id_as_ip": True,
            "disable_node_updaters": True,
            "disable_launch_config_check": True,
        },
        "head_node_type": "ray.head.default",
        "available_node_types": {
            "ray.head.default": node_type(0, 0, CPU=0),
            "cpu": node_type(CPU_NODES, CPU_NODES + 2, CPU=1),
            "gpu": node_type(0, GPU_NODES, CPU=1, GPU=1),
        },
        "max_workers": 10,
        "idle_timeout_minutes": 0.25,
        "auth": {},
        "file_mounts": {},
        "cluster_synced_files": [],
        **{f"{kind}_commands": [] for kind in commands},
    }


@pytest.fixture(params=["v1", "v2"])
def environment(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[dict[str, str]]:
    """Start a head with an autoscaler, and yield the environment for commands on that head."""
    port = free_port()
    address = f"127.0.0.1:{port}"
    settings = {**os.environ, **SECRET, **PATIENT, **LOOPBACK, **keep_to_itself(tmp_path / "home")}
    settings |= {"PYTHONPATH": str(ROOT), "RAFTLOG_STATE_DIR": str(tmp_path / "state")}
    config = tmp_path / "home/ray_bootstrap_config.yaml"
    # This overwrites the file from ``keep_to_itself``. The new file also names a provider, which keeps Ray
    # from querying cloud metadata addresses.
    config.write_text(json.dumps(autoscaling_config(address)))
    autoscaler = {
        "RAY_FAKE_CLUSTER": "1",
        "RAY_CLOUD_INSTANCE_ID": FAKE_HEAD_ID,
        "RAY_enable_autoscaler_v2": str(int(request.param == "v2")),
        "AUTOSCALER_UPDATE_INTERVAL_S": "1",
    }
    with tempfile.TemporaryDirectory(prefix="ray-", ignore_cleanup_errors=True) as sessions:
        arguments = ["start", "--head", f"--port={port}", "--node-ip-address=127.0.0.1", "--num-cpus=0"]
        arguments += ["--include-dashboard=false", f"--ray-client-server-port={free_port()}"]
        arguments += [f"--temp-dir={sessions}", f"--autoscaling-config={config}"]
        head, _ = start_node(arguments, tmp_path / "head.txt", settings | autoscaler)
        try:
            yield settings | {"RAY_ADDRESS": address, "RAY_CLOUD_INSTANCE_ID": FAKE_HEAD_ID}
        finally:
            kill_tree(head)


def test_gpu_nodes_get_no_broker_and_scale_back_to_zero(environment: dict[str, str], tmp_path: Path) -> None:
    def run(*command: str, input: str = "") -> str:
        program = [str(BIN / command[0]), *command[1:]]
        done = subprocess.run(program, capture_output=True, text=True, env=environment, input=input)
        assert done.returncode == 0, (command, done.stdout, done.stderr)
        return done.stdout

    def raftlog(*arguments: str, input: str = "") -> str:
        return run("raftlog", *arguments, input=input)

    def has_only_the_minimum_nodes() -> bool:
        status = run("ray", "status")
        return f"/{CPU_NODES}.0 CPU" in status and " GPU" not in status

    def brokers() -> dict[str, str]:
        return {each.node_id: each.state for each in writer.log.describe_cluster().brokers}

    def check_that_status_explains_the_gpu_nodes() -> None:
        status = " ".join(raftlog("status").split())
        assert "worker group 'gpu' is autoscaled" in status
        assert all(node[:12] in status for node in gpu_nodes)

    until("the autoscaler has started the minimum nodes", has_only_the_minimum_nodes)
    raftlog("start", "--data-dir", f"{tmp_path}/disks/$RAY_CLOUD_INSTANCE_ID")  # a disk for each node
    with contextlib.closing(Writer(raftlog)) as writer:
        before = brokers()
        assert list(before.values()) == ["alive"] * CPU_NODES
        pipes: Any = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
        with subprocess.Popen([sys.executable, "-c", GPU_JOB], env=environment, **pipes) as job:
            try:
                gpu_nodes = job.stdout.readline().split()
                assert len(set(gpu_nodes)) == GPU_NODES
                until_passes(check_that_status_explains_the_gpu_nodes)
                writer.check()
                assert brokers() == before
            finally:
                job.kill()
        until("the autoscaler has removed the GPU nodes", has_only_the_minimum_nodes)
        assert brokers() == before
        assert len(list(tmp_path.glob("disks/*/broker-*"))) == CPU_NODES
        writer.check()
        until_passes(lambda: raftlog("health"))  # a replica can lag briefly while the writer runs
