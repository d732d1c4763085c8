"""Runs the pods of deploy/kuberay/raycluster-rocksdb.yaml on this machine, as KubeRay and a kubelet would.

Each container has its own process and mount namespaces. ``ray start --block`` is its process 1, so everything
in the container is killed when that process ends. A new container has an empty ``/dev/shm``, home directory
and Ray session directory, and keeps only its volume, which is mounted at the same path in every pod.

The rig differs from real pods in these ways: all pods share the loopback address, so their ports are chosen
at random; a pod offers one CPU at most; there is no dashboard; and an image is a directory with
raftlog's code.

What KubeRay adds to a manifest follows ray-operator/controllers/ray/common/pod.go of KubeRay 1.7.
"""

from __future__ import annotations

import contextlib
import os
import signal
import subprocess
from collections import Counter
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import yaml
from ray_nodes import (
    BIN,
    LOOPBACK,
    PATIENT,
    SECRET,
    descendants,
    free_port,
    keep_to_itself,
    kill_tree,
    start_node,
)

MANIFEST = Path(__file__).parents[2] / "deploy/kuberay/raycluster-rocksdb.yaml"
HEAD = "headgroup"

_IS_ROOT = os.geteuid() == 0
_UNSHARE = ["unshare", *([] if _IS_ROOT else ["--map-root-user"]), "--pid", "--kill-child", "--mount-proc"]
_NSENTER = [
    "nsenter",
    *([] if _IS_ROOT else ["--user", "--preserve-credentials"]),
    "--pid",
    "--mount",
    "--wd",
]
_ENTRYPOINT = """
set -e
mount -t tmpfs shm /dev/shm
mount --bind "$1" "$2"
mount --bind "$3" "$4"
cd "$HOME"
shift 4
ulimit -n 65536 || true
exec "$@"
"""
"""Takes two pairs of a directory and its mount point, and then the container's command."""


def can_run_containers() -> bool:
    """Return whether this user may create the namespaces of a container."""
    try:
        probe = subprocess.run([*_UNSHARE, "mount", "-t", "tmpfs", "shm", "/dev/shm"], capture_output=True)
    except FileNotFoundError:
        return False
    return probe.returncode == 0


@dataclass(frozen=True)
class Container:
    """A running container."""

    process: subprocess.Popen[bytes]
    """``unshare``, which ends when the container does."""
    init: int
    """The id of the container's process 1, as seen from outside."""
    environment: dict[str, str]


class Kubernetes:
    """A RayCluster, in which each group has one pod. Pods are named after their groups.

    Args:
        folder: holds the volumes, and the logs of every container.
        mounts: an empty directory for mount points. Its path must be short, because Ray has sockets there.
        image: the directory from which new containers import raftlog.
    """

    def __init__(self, folder: Path, mounts: Path, image: Path) -> None:
        self.image = image
        self.data = mounts / "data"
        """The path at which every pod sees its volume, in place of /data."""
        self._sessions = mounts / "ray"
        self._folder = folder
        self._port = free_port()
        self._containers: dict[str, Container] = {}
        self._starts: Counter[str] = Counter()
        self.data.mkdir()
        self._sessions.mkdir()
        cluster = next(yaml.safe_load_all(MANIFEST.read_text()))
        self._name = cluster["metadata"]["name"]
        self._groups: dict[str, Any] = {HEAD: cluster["spec"]["headGroupSpec"]}
        self._groups |= {each["groupName"]: each for each in cluster["spec"]["workerGroupSpecs"]}

    @property
    def workers(self) -> list[str]:
        """The worker pods that the RayCluster has, whether or not they are running."""
        return [pod for pod in self._groups if pod != HEAD]

    def volume(self, pod: str) -> Path:
        """Return the directory that holds a pod's volume."""
        return self._folder / "volumes" / pod

    def add_group(self) -> str:
        """Copy a worker group, with a new claim, and return the name of its pod."""
        pod = f"broker-{len(self._starts) - 1}"
        self._groups[pod] = self._groups[self.workers[0]]
        return pod

    def remove_group(self, pod: str) -> None:
        """Delete a worker group and its pod."""
        self.delete(pod)
        del self._groups[pod]

    def start(self, pod: str) -> None:
        """Start a new container for a pod, and wait until its Ray node runs."""
        self._starts[pod] += 1
        own = self._folder / "containers" / f"{pod}-{self._starts[pod]}"
        (own / "ray").mkdir(parents=True)
        self.volume(pod).mkdir(parents=True, exist_ok=True)
        environment = self._environment(pod, own)
        mounts = map(str, (self.volume(pod), self.data, own / "ray", self._sessions))
        wrapper = [*_UNSHARE, "bash", "-c", _ENTRYPOINT, "entrypoint", *mounts]
        process, _ = start_node(self._arguments(pod), own / "output.txt", environment, wrapper)
        self._containers[pod] = Container(process, descendants(process.pid)[0], environment)

    def delete(self, *pods: str) -> None:
        """Delete pods as a kubelet does: send SIGTERM, wait for the grace period, and then send SIGKILL."""
        for pod in pods:
            with contextlib.suppress(ProcessLookupError):  # the container has ended by itself
                os.kill(self._containers[pod].init, signal.SIGTERM)
        for pod in pods:
            grace_s = self._groups[pod]["template"]["spec"].get("terminationGracePeriodSeconds", 30)
            with contextlib.suppress(subprocess.TimeoutExpired):
                self._containers[pod].process.wait(grace_s)
            kill_tree(self._containers.pop(pod).process)

    def cut_power(self) -> None:
        """Kill all containers without warning."""
        kill_tree(*(self._containers.pop(pod).process for pod in list(self._containers)))

    def run(self, pod: str, *command: str, input: str = "") -> subprocess.CompletedProcess[str]:
        """Run a command of Ray or raftlog in a pod, as ``kubectl exec`` does."""
        container = self._containers[pod]
        program = [*_NSENTER, f"--target={container.init}", str(BIN / command[0]), *command[1:]]
        return subprocess.run(program, capture_output=True, text=True, env=container.environment, input=input)

    def is_ready(self, pod: str) -> bool:
        """Run the readiness probe of a worker pod."""
        return self.run(pod, *self._container_spec(pod)["readinessProbe"]["exec"]["command"]).returncode == 0

    def _container_spec(self, pod: str) -> Any:
        return self._groups[pod]["template"]["spec"]["containers"][0]

    def _arguments(self, pod: str) -> list[str]:
        cpus = self._container_spec(pod)["resources"]["limits"]["cpu"]
        parameters = {"num-cpus": cpus, **self._groups[pod]["rayStartParams"]}
        parameters["num-cpus"] = min(int(parameters["num-cpus"]), 1)  # Ray starts a process for each CPU
        parameters |= {"node-ip-address": "127.0.0.1", "min-worker-port": 0, "max-worker-port": 0}
        parameters |= {"object-store-memory": 100 << 20, "include-log-monitor": "false"}
        if pod == HEAD:
            parameters |= {"port": self._port, "ray-client-server-port": free_port()}
            parameters |= {"include-dashboard": "false", "temp-dir": self._sessions}
        else:
            parameters["address"] = f"127.0.0.1:{self._port}"
        options = [f"--{name}={value}" for name, value in parameters.items()]
        return ["start", *(["--head"] if pod == HEAD else []), *options]

    def _environment(self, pod: str, own: Path) -> dict[str, str]:
        from_kuberay = {
            "RAY_ADDRESS": f"127.0.0.1:{self._port}",
            "RAY_CLUSTER_NAME": self._name,
            "RAY_CLOUD_INSTANCE_ID": own.name,
            "RAY_NODE_TYPE_NAME": pod,
            "RAY_USAGE_STATS_KUBERAY_IN_USE": "1",
            "KUBERAY_GEN_RAY_START_CMD": " ".join(["ray", *self._arguments(pod), "--block"]),
        }
        if pod == HEAD:
            from_kuberay |= {"RAY_gcs_storage": "rocksdb", "RAY_gcs_storage_path": str(self.data)}
        else:
            from_kuberay["RAY_gcs_rpc_server_reconnect_timeout_s"] = "600"
        from_manifest = {each["name"]: each["value"] for each in self._container_spec(pod).get("env", [])}
        from_image = {"PATH": os.environ["PATH"], "PYTHONPATH": str(self.image)}
        from_tests = SECRET | PATIENT | LOOPBACK | keep_to_itself(own / "home")
        return from_image | from_kuberay | from_manifest | from_tests
