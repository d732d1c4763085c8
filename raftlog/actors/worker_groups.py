"""Finds out which nodes Ray's autoscaler manages, and the minimum size of their worker groups.

Ray does not publish a group's minimum, so this module reads it where the autoscaler does: in the
configuration file of the monitor process (``ray up``), or in the RayCluster object (KubeRay). Both are
available only on the head node, where the metadata actor runs.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
import os
from collections.abc import Mapping
from pathlib import Path
from typing import Final

import msgspec
import ray

from raftlog.actors.ray_internals import ray_private
from raftlog.controller.sizing import WorkerGroup

logger = logging.getLogger("raftlog.actors")

_REFRESH_S: Final = 15.0
"""The interval at which the autoscaler's worker groups are reread, to notice changes of their minimum
sizes.
"""
_NAMESPACE_FILE: Final = Path("/var/run/secrets/kubernetes.io/serviceaccount/namespace")


class _NodeType(msgspec.Struct):
    min_workers: int = 0


class _AutoscalerConfig(msgspec.Struct):
    available_node_types: dict[str, _NodeType] = {}


class WorkerGroups:
    """Caches which of the Ray autoscaler's worker groups each node belongs to."""

    def __init__(self) -> None:
        self._groups: dict[str, WorkerGroup | None] = {}
        self._min_nodes_by_group: dict[str, int] | None = None
        self._last_read_time = -math.inf

    async def groups_by_node(self, hosts: Mapping[str, str]) -> Mapping[str, WorkerGroup | None]:
        """Return the worker group of each node, by node id. The group is None if no autoscaler manages the
        node.

        Args:
            hosts: The IP address of each node to look up, by node id.
        """
        now = asyncio.get_running_loop().time()
        if hosts.keys() - self._groups.keys() or now - self._last_read_time >= _REFRESH_S:
            self._groups, self._last_read_time = await asyncio.to_thread(self._read, hosts), now
        return self._groups

    def _read(self, hosts: Mapping[str, str]) -> dict[str, WorkerGroup | None]:
        try:
            config = _autoscaler_config()
        except Exception as error:  # noqa: BLE001 - Ray's private code and Kubernetes' client raise many kinds
            logger.warning(
                "cannot read the autoscaler's configuration (%s); %s",
                error,
                "assuming that its worker groups may shrink to zero"
                if self._min_nodes_by_group is None
                else "using the previous one",
            )
        else:
            if config is None:
                return dict.fromkeys(hosts)
            self._min_nodes_by_group = {
                name: each.min_workers for name, each in config.available_node_types.items()
            }
        types, minimums = _node_types(hosts), self._min_nodes_by_group
        groups: dict[str, WorkerGroup | None] = dict.fromkeys(hosts)
        head = ray.get_runtime_context().get_node_id()  # the autoscaler never removes the head
        for node_id, name in types.items():
            if node_id != head and name and (minimums is None or name in minimums):
                groups[node_id] = WorkerGroup(name, (minimums or {}).get(name, 0))
        return groups


def _autoscaler_config() -> _AutoscalerConfig | None:
    """Return the configuration of this Ray cluster's autoscaler, or None if it has no autoscaler."""
    # KubeRay disables the monitor exactly when it runs the autoscaler in a container of its own.
    if "--no-monitor" in os.environ.get("KUBERAY_GEN_RAY_START_CMD", ""):
        # KubeRay sets this variable only in the autoscaler's container. Ray reads it on import, and before
        # 2.58 falls back to the deprecated API version v1alpha1.
        os.environ.setdefault("KUBERAY_CRD_VER", "v1")
        from ray.autoscaler._private.kuberay.autoscaling_config import AutoscalingConfigProducer

        namespace = os.environ.get("RAY_CLUSTER_NAMESPACE") or _NAMESPACE_FILE.read_text().strip()
        read = AutoscalingConfigProducer(os.environ["RAY_CLUSTER_NAME"], namespace)
        return msgspec.convert(read(), _AutoscalerConfig)
    path = _monitor_config_path(ray.get_runtime_context().gcs_address)
    # Decoding YAML needs PyYAML, which Ray requires.
    return None if path is None else msgspec.yaml.decode(path.read_bytes(), type=_AutoscalerConfig)


def _monitor_config_path(gcs_address: str, processes: Path = Path("/proc")) -> Path | None:
    """Return the ``--autoscaling-config`` of the monitor process of the Ray cluster at this address."""
    for process in processes.glob("[0-9]*"):
        with contextlib.suppress(OSError):  # the process has just ended
            words = (process / "cmdline").read_text(errors="replace").split("\0")
            if not any(word.endswith("/monitor.py") for word in words):
                continue
            options = dict(word.split("=", 1) for word in words if "=" in word)
            # Only the ports are compared, because one machine has several addresses.
            is_ours = options.get("--gcs-address", "").rpartition(":")[2] == gcs_address.rpartition(":")[2]
            if is_ours and "--autoscaling-config" in options:
                return process / "cwd" / Path(options["--autoscaling-config"]).expanduser()
    return None


def _node_types(hosts: Mapping[str, str]) -> dict[str, str]:
    """Return the name of each node's worker group, by node id. The name is empty for a node that was added by
    hand.
    """
    from ray.autoscaler.v2.sdk import get_cluster_resource_state

    gcs = ray_private("worker", "global_worker", "gcs_client")
    states = get_cluster_resource_state(gcs).node_states
    named = {state.node_id.hex(): state.ray_node_type_name for state in states}
    # Autoscaler v1 does not tell nodes their group. It lists them in its status report, by IP address.
    status = msgspec.json.decode(gcs.internal_kv_get(b"__autoscaling_status", None) or b"{}")
    by_address = (status.get("autoscaler_report") or {}).get("node_type_mapping") or {}
    return {node_id: named.get(node_id) or by_address.get(host, "") for node_id, host in hosts.items()}
