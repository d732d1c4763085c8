"""Tests that raftlog keeps working if a Ray release lacks the private names that it uses."""

from __future__ import annotations

import re
import types
from pathlib import Path

import pytest
import ray

from raftlog.actors import logs, ray_connection, ray_internals
from raftlog.actors.nodes.node_drain import draining_nodes
from raftlog.actors.ray_internals import ray_private


def private_paths() -> set[tuple[str, ...]]:
    """Return the arguments of every call of ``ray_private`` in the source."""
    package = Path(ray_internals.__file__).parents[1]
    files = [*package.glob("actors/**/*.py"), *package.glob("deployment/on_ray/*.py")]
    sources = (file.read_text() for file in files)
    calls = (call for source in sources for call in re.findall(r'ray_private\(("[^)]*")\)', source))
    return {tuple(re.findall(r"\w+", call)) for call in calls}


def test_the_installed_ray_has_the_private_apis_that_are_used(monkeypatch) -> None:
    from ray._private.function_manager import FunctionActorManager, FunctionExecutionInfo
    from ray._private.services import find_bootstrap_address, find_gcs_addresses

    # A worker gets its client only when it connects. That client delegates to this class.
    worker = ray._private.worker.global_worker
    monkeypatch.setattr(worker, "gcs_client", ray._raylet.InnerGcsClient, raising=False)
    missing = []
    monkeypatch.setattr(ray_internals, "warn_about_changed_api", missing.append)
    paths = private_paths()
    assert len(paths) >= 12
    for path in paths:
        ray_private(*path)
    assert not missing

    assert callable(find_bootstrap_address)
    assert callable(find_gcs_addresses)
    assert callable(ray._raylet.CoreWorker.get_current_task_attempt_number)
    assert callable(ray._private.node.Node.is_head)
    assert callable(ray._private.node.Node.get_logs_dir_path)
    assert {"_num_task_executions", "_function_execution_info"} <= vars(FunctionActorManager(worker)).keys()
    assert "max_calls" in FunctionExecutionInfo._fields


def test_a_missing_private_name_causes_one_warning(monkeypatch, caplog) -> None:
    ray_internals.warn_about_changed_api.cache_clear()
    monkeypatch.setattr(ray._private.worker, "_global_node", None)
    assert ray_private("worker", "_global_node", "is_head") is None
    assert not caplog.messages, "a process that is not connected has no node"

    monkeypatch.delattr(ray._private.worker, "_global_node")
    assert not ray_connection.started_own_ray()
    assert not ray_connection.started_own_ray()
    (message,) = caplog.messages
    assert "has changed its private API worker._global_node" in message


def test_drains_are_read_with_the_call_that_survives_the_loss_of_the_head(monkeypatch) -> None:
    worker = ray_private("worker", "global_worker")
    monkeypatch.setattr(ray_private("state", "state"), "get_draining_nodes", lambda: {"older call": 0})

    client = types.SimpleNamespace(get_draining_nodes=lambda: {"newer call": 0})
    monkeypatch.setattr(worker, "gcs_client", client, raising=False)
    assert draining_nodes() == {"newer call": 0}


def test_missing_private_names_raise_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr(ray, "_private")
    assert ray_private("state", "state", "get_draining_nodes") is None
    assert not ray_connection.started_own_ray()
    assert logs._folder() is None
