"""Tests that raftlog keeps working if a Ray release lacks the private names that it uses."""

from __future__ import annotations

import types

import pytest
import ray

from raftlog.actors import logs, ray_connection
from raftlog.actors.node_drain import draining_nodes
from raftlog.actors.ray_internals import ray_private


def test_the_installed_ray_has_the_private_apis_that_are_used() -> None:
    assert callable(ray_private("state", "state", "get_draining_nodes"))
    assert hasattr(ray_private("worker"), "_global_node")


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
