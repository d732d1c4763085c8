"""Names, placement and resources of raftlog's actors."""

from __future__ import annotations

from collections.abc import Collection
from typing import Any, Final, TypeAlias

NAMESPACE: Final = "raftlog"
Actor: TypeAlias = Any
"""A Ray actor handle. The type is Any because Ray types the result of ``.remote()`` as a union on which no
method can be called.
"""
Ref: TypeAlias = Any
"""A Ray ObjectRef."""
_MINIMAL_RESOURCES: Final = {"num_cpus": 0, "memory": 1}
"""The smallest useful reservation: one byte of memory. The autoscaler considers a node idle if its actors
reserve nothing, while reserving a fraction of a CPU would block tasks that need the whole CPU.
"""
_HEAD_NODE_SHARE: Final = 0.001

_ENVIRONMENT: Final = {
    # Ray runs workers at niceness 15. On a busy node a broker would starve first.
    "env_vars": {"RAY_worker_niceness": "0"}
}


def metadata_name(cluster: str) -> str:
    """Return the name of a cluster's metadata actor."""
    return f"{cluster}:metadata"


def broker_name(cluster: str, broker_id: int) -> str:
    """Return the name of a broker's actor."""
    return f"{cluster}:broker-{broker_id}"


def metadata_options(cluster: str) -> dict[str, Any]:
    """Return the Ray options of the metadata actor, which runs on the head node and is restarted by Ray."""
    return {
        "name": metadata_name(cluster),
        "namespace": NAMESPACE,
        "lifetime": "detached",
        "get_if_exists": True,
        "max_restarts": -1,
        "max_task_retries": 0,
        "max_concurrency": 1000,
        "num_cpus": 0,
        "resources": {"node:__internal_head__": _HEAD_NODE_SHARE},
    }


def broker_options(cluster: str, broker_id: int, node_id: str) -> dict[str, Any]:
    """Return the Ray options of a broker actor, which is pinned to the node with its data. The controller
    restarts it, not Ray.
    """
    return {
        "name": broker_name(cluster, broker_id),
        "namespace": NAMESPACE,
        "lifetime": "detached",
        "max_restarts": 0,
        "max_task_retries": 0,
        "max_concurrency": 1000,
        **_MINIMAL_RESOURCES,
        "label_selector": {"ray.io/node-id": node_id},
        "runtime_env": _ENVIRONMENT,
    }


def probe_options(node_id: str) -> dict[str, Any]:
    """Return the Ray options of a short task on the given node."""
    return {"num_cpus": 0, "max_retries": 2, "label_selector": {"ray.io/node-id": node_id}}


def head_task_options() -> dict[str, Any]:
    """Return the options of a short task on the head node."""
    return {"num_cpus": 0, "resources": {"node:__internal_head__": _HEAD_NODE_SHARE}}


def promises_options() -> dict[str, Any]:
    """Return the Ray options of the actor behind ``delivery.ref``, which belongs to one process and exits
    with it.
    """
    return {"num_cpus": 0, "max_restarts": 0, "max_task_retries": 0, "max_concurrency": 1000}


def processor_options(
    excluded_node_ids: Collection[str] = (), *, reserves_cpu: bool = False
) -> dict[str, Any]:
    """Return the Ray options of a ``log.process`` worker.

    Workers belong to the job. Their supervisor replaces them, not Ray. They run user code, so they keep Ray's
    default niceness.

    Args:
        excluded_node_ids: The ids of nodes without CPUs, on which no worker should run. Ray would otherwise
            place workers there, because they reserve no CPU.
        reserves_cpu: Whether the worker reserves one CPU, so that Ray's autoscaler adds nodes for it.
    """
    elsewhere = (
        {"label_selector": {"ray.io/node-id": f"!in({','.join(excluded_node_ids)})"}}
        if excluded_node_ids
        else {}
    )
    return {
        **_MINIMAL_RESOURCES,
        **({"num_cpus": 1} if reserves_cpu else elsewhere),
        "max_concurrency": 4,
    }
