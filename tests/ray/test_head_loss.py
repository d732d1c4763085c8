"""Tests the failure of the head node, which takes the whole Ray cluster down. On a new Ray cluster,
``raftlog start`` with the same directories recovers everything, as docs/operate/repair.md
describes.
"""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
from ray._private.node import Node
from ray_nodes import RayNodes
from waiting import until

from raftlog.actors.cluster import discovery
from raftlog.errors import NotRunning

NODES = 3


def test_everything_is_recovered_after_the_head_dies(tmp_path: Path, sessions: str) -> None:
    clusters: list[RayNodes] = []
    driver: subprocess.Popen[str] | None = None
    try:
        first = RayNodes(tmp_path, f"{sessions}/1", NODES)
        clusters.append(first)
        started = first.raftlog("start", "--data-dir", "$RAFTLOG_DISK/data")
        assert started.count("alive") == NODES
        assert sorted(each.parent.parent.name for each in tmp_path.glob("disk-*/data/broker-*")) == [
            "disk-0",
            "disk-1",
            "disk-2",
        ]
        driver = subprocess.Popen(
            [sys.executable, str(Path(__file__).with_name("head_loss_driver.py")), first.address],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
            env=first.environment,
        )

        def hear(word: str) -> str:
            assert driver is not None
            assert driver.stdout is not None
            for line in driver.stdout:
                if line.startswith(word):
                    return line.removeprefix(word).strip()
            raise AssertionError(f"the driver ended before it said {word!r}")

        def say(line: str) -> None:
            assert driver is not None
            assert driver.stdin is not None
            driver.stdin.write(line + "\n")
            driver.stdin.flush()

        hear("ready")
        first.kill()
        say("killed")
        assert hear("refused") in ("DeliveryTimeout", "ConnectionLost")
        second = RayNodes(tmp_path, f"{sessions}/2", NODES)
        clusters.append(second)
        again = second.raftlog("start", "--data-dir", "$RAFTLOG_DISK/data")
        assert again.count("alive") == NODES
        say(f"address {second.address}")
        hear("done")
    finally:
        if driver is not None:
            driver.kill()
            driver.wait()
        for cluster in clusters:
            cluster.kill()


@pytest.mark.slow
@pytest.mark.skipif(not hasattr(Node, "_is_rocksdb_gcs"), reason="this Ray has no RocksDB storage")
def test_with_rocksdb_brokers_outlive_the_head(tmp_path: Path, sessions: str) -> None:
    """Ray runs with the environment variables that KubeRay sets for
    deploy/kuberay/raycluster-rocksdb.yaml.
    """
    storage = {
        "RAY_gcs_storage": "rocksdb",
        "RAY_gcs_storage_path": str(tmp_path / "gcs"),
        "RAY_gcs_rpc_server_reconnect_timeout_s": "600",
    }
    nodes = RayNodes(tmp_path, f"{sessions}/1", 1, cpus=0, **storage)
    try:

        def broker_pid() -> int:
            (broker,) = json.loads(nodes.raftlog("status", "--json"))["cluster"]["brokers"]
            return int(broker["pid"])

        nodes.start(1, "--num-cpus=1")
        assert nodes.raftlog("health", "--ready").startswith("ready: no raftlog cluster")
        nodes.raftlog("start", "--data-dir", "$RAFTLOG_DISK/data")
        nodes.raftlog("topics", "create", "orders")
        before = broker_pid()
        nodes.kill(0)
        nodes.raftlog("produce", "orders", input="1\n2\n")
        assert nodes.raftlog("health", "--ready") == "ready\n"
        # This file and the worker's processes on the same machine would make Ray think that a head is
        # running.
        Path(sessions, "1", "ray_current_cluster").unlink()
        nodes.start(0)
        until("the metadata actor is back", lambda: nodes.run("raftlog", "rebalance").returncode == 0)
        assert broker_pid() == before
        os.kill(before, signal.SIGKILL)
        until("the broker is restarted", lambda: nodes.run("raftlog", "health").returncode == 0)
        assert broker_pid() != before
        assert nodes.values("orders") == [1, 2]
    finally:
        nodes.kill()


def test_a_node_comes_back_with_its_disk(tmp_path: Path, sessions: str) -> None:
    """Ray gives the returning node a new id. Its broker is identified by its data, and catches up."""
    nodes = RayNodes(tmp_path, f"{sessions}/1", NODES)
    try:

        def status() -> Any:
            return json.loads(nodes.raftlog("status", "--json"))

        def produce(first: int) -> None:
            values = "\n".join(map(str, range(first, first + 200)))
            nodes.raftlog("produce", "orders", input=values)

        nodes.raftlog("start", "--data-dir", "$RAFTLOG_DISK/data", "--replace-after", "600")
        nodes.raftlog("topics", "create", "orders", "-p", "2", "-r", "3")
        produce(0)
        before = {each["id"]: each["node_id"] for each in status()["cluster"]["brokers"]}
        (folder,) = (tmp_path / "disk-2" / "data").glob("broker-*")
        broker = int(folder.name.removeprefix("broker-"))
        nodes.kill(2)
        produce(200)
        nodes.start(2)

        def is_back() -> bool:
            found = status()
            brokers = {each["id"]: each for each in found["cluster"]["brokers"]}
            partitions = [each for topic in found["topics"] for each in topic["partitions"]]
            return (
                brokers[broker]["state"] == "alive"
                and brokers[broker]["node_id"] != before[broker]
                and all(not each["lagging"] and each["leader"] is not None for each in partitions)
            )

        until("the broker is back and has caught up", is_back)
        assert set(before) == {each["id"] for each in status()["cluster"]["brokers"]}
        assert nodes.values("orders") == list(range(400))
    finally:
        nodes.kill()


def test_background_call_does_not_reattach_after_ray_shutdown(monkeypatch: pytest.MonkeyPatch) -> None:
    """A background thread may look up the cluster while the user switches to another Ray cluster. Any Ray
    call at that point would automatically reconnect to the old one.
    """

    class Remote:
        def __getattr__(self, method: str) -> Any:
            raise AssertionError("this would attach")

    monkeypatch.setattr("raftlog.actors.cluster.discovery.ray.is_initialized", lambda: False)
    with pytest.raises(NotRunning, match="no longer connected to its Ray"):
        discovery.call_actor(Remote(), "bootstrap", timeout=1.0)
