"""Finds out which nodes Ray's autoscaler manages, and the minimum size of their worker groups.

Ray does not publish a group's minimum, so this module reads it where the autoscaler does: in the
configuration file of the monitor process (``ray up``), or in the RayCluster object (KubeRay). Both are
available only on the head node, where the metadata actor runs.
"""

import asyncio
import contextlib
import logging
import math
import os
from collections.abc import Mapping
from http import HTTPStatus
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
_RETRY_S: Final = 2.0
"""The backoff after a failed request to Kubernetes' API, while a new node is waiting for the answer."""
_NAMESPACE_FILE: Final = Path("/var/run/secrets/kubernetes.io/serviceaccount/namespace")


class _NodeType(msgspec.Struct):
    min_workers: int = 0


class _AutoscalerConfig(msgspec.Struct):
    available_node_types: dict[str, _NodeType] = {}

    def min_nodes_by_group(self) -> dict[str, int]:
        return {name: node_type.min_workers for name, node_type in self.available_node_types.items()}


class WorkerGroups:
    """Caches which of the Ray autoscaler's worker groups each node belongs to.

    On KubeRay, the groups' minimum sizes come from Kubernetes' API, which may take minutes to respond. They
    are therefore read in the background, and callers must check :attr:`uncertainty` before they add a broker.
    """

    def __init__(self) -> None:
        self._node_types: dict[str, str] = {}
        self._min_nodes_by_group: dict[str, int] | None = None
        self._last_read_time = -math.inf
        self._kubernetes_read: asyncio.Task[None] | None = None
        self._kubernetes_read_ended = -math.inf
        self._kubernetes_error = ""
        """Why the last request to Kubernetes' API failed, if a later one may succeed."""
        self._nodes_at_last_response: frozenset[str] = frozenset()
        """The nodes that existed when Kubernetes' API last answered. A newer node may be in a newer group."""
        self._has_newer_nodes = False

    @property
    def uncertainty(self) -> str:
        """The reason why the last result of :meth:`groups_by_node` may be wrong, or "" if it is reliable."""
        if not self._has_newer_nodes:
            return ""
        failure = f" (its last request failed: {self._kubernetes_error})" if self._kubernetes_error else ""
        return (
            f"raftlog is waiting for Kubernetes' API, to learn which nodes the autoscaler may remove{failure}"
        )

    async def groups_by_node(self, hosts: Mapping[str, str]) -> Mapping[str, WorkerGroup | None]:
        """Return the worker group of each node, by node id, without waiting for Kubernetes' API. The group is
        None if no autoscaler manages the node.

        Args:
            hosts: The IP address of each node to look up, by node id.
        """
        loop = asyncio.get_running_loop()
        is_kuberay = _is_kuberay_autoscaled()
        has_new_nodes = bool(hosts.keys() - self._node_types.keys())
        if has_new_nodes or loop.time() - self._last_read_time >= _REFRESH_S:
            await self._read_node_types(hosts, is_kuberay=is_kuberay)

        if is_kuberay:
            # A node that has joined since Kubernetes last responded may be due to a raised minimum that is
            # not known here yet. The flag makes ``uncertainty`` report that.
            self._has_newer_nodes = not hosts.keys() <= self._nodes_at_last_response
            self._read_kubernetes_if_due(frozenset(hosts))

        minimums = self._min_nodes_by_group
        groups: dict[str, WorkerGroup | None] = dict.fromkeys(hosts)
        head = ray.get_runtime_context().get_node_id()  # the autoscaler never removes the head
        for node_id in hosts:
            name = self._node_types.get(node_id)
            if node_id == head or not name:
                continue
            if minimums is None:  # The configuration is unknown, so assume that the group may shrink to zero.
                groups[node_id] = WorkerGroup(name, 0)
            elif name in minimums:
                groups[node_id] = WorkerGroup(name, minimums[name])
        return groups

    async def _read_node_types(self, hosts: Mapping[str, str], *, is_kuberay: bool) -> None:
        """Read each node's type (Ray's name for its worker group), which is empty without an autoscaler."""
        is_autoscaled = is_kuberay or await asyncio.to_thread(self._read_monitor_config)
        if is_autoscaled:
            self._node_types = await asyncio.to_thread(_node_types, hosts)
        else:
            self._node_types = dict.fromkeys(hosts, "")
        self._last_read_time = asyncio.get_running_loop().time()

    def _read_monitor_config(self) -> bool:
        """Read the configuration file of ``ray up``'s autoscaler. Return False if there is no autoscaler."""
        try:
            config = _monitor_config()
        except Exception as error:  # noqa: BLE001 - Ray's private code and the YAML parser raise many kinds
            self._warn_of_assumption(error)
            return True
        if config is not None:
            self._min_nodes_by_group = config.min_nodes_by_group()
        return config is not None

    def _read_kubernetes_if_due(self, node_ids: frozenset[str]) -> None:
        if self._kubernetes_read is not None and not self._kubernetes_read.done():
            return
        loop = asyncio.get_running_loop()
        if not self._has_newer_nodes:
            pause_s = _REFRESH_S
        elif self._kubernetes_error:
            pause_s = _RETRY_S
        else:
            pause_s = 0
        if loop.time() - self._kubernetes_read_ended >= pause_s:
            self._kubernetes_read = loop.create_task(self._read_kubernetes(node_ids))

    async def _read_kubernetes(self, node_ids: frozenset[str]) -> None:
        try:
            self._min_nodes_by_group = (await asyncio.to_thread(_kuberay_config)).min_nodes_by_group()
        except Exception as error:  # noqa: BLE001 - Ray's private code and Kubernetes' client raise many kinds
            if _is_outage(error):
                logger.warning("cannot read the autoscaler's configuration (%s); trying again", error)
                self._kubernetes_error = str(error)
                return
            self._warn_of_assumption(error)  # Waiting would not help, and no broker could ever join.
        finally:
            self._kubernetes_read_ended = asyncio.get_running_loop().time()
        self._kubernetes_error = ""
        self._nodes_at_last_response = node_ids

    def _warn_of_assumption(self, error: Exception) -> None:
        if self._min_nodes_by_group is None:
            consequence = "assuming that its worker groups may shrink to zero"
        else:
            consequence = "using the previous one"
        logger.warning(
            "cannot read the autoscaler's configuration (%s); %s",
            error,
            consequence,
        )


def _is_outage(error: Exception) -> bool:
    """Return whether a request to Kubernetes' API failed for a reason that usually passes."""
    status = getattr(getattr(error, "response", None), "status_code", None)
    if status is not None:
        return status not in (HTTPStatus.FORBIDDEN, HTTPStatus.NOT_FOUND)
    # The errors of ``requests`` are OSErrors. A missing file means that the pod has no service account.
    return isinstance(error, OSError) and not isinstance(error, FileNotFoundError | PermissionError)


def _is_kuberay_autoscaled() -> bool:
    # KubeRay disables the monitor when it runs the autoscaler in a container of its own.
    return "--no-monitor" in os.environ.get("KUBERAY_GEN_RAY_START_CMD", "")


def _kuberay_config() -> _AutoscalerConfig:
    """Fetch the autoscaler's configuration from the RayCluster object. This may block for minutes."""
    from ray.autoscaler._private.kuberay.autoscaling_config import AutoscalingConfigProducer

    namespace = os.environ.get("RAY_CLUSTER_NAMESPACE") or _NAMESPACE_FILE.read_text().strip()
    read = AutoscalingConfigProducer(os.environ["RAY_CLUSTER_NAME"], namespace)
    return msgspec.convert(read(), _AutoscalerConfig)


def _monitor_config() -> _AutoscalerConfig | None:
    """Return the configuration of the autoscaler that ``ray up`` has started, or None if there is none."""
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
