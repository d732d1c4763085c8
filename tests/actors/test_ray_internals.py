"""Tests that raftlog keeps working if a Ray release lacks the private names that it uses."""

from __future__ import annotations

import pytest
import ray

from raftlog.actors import launch, logs
from raftlog.actors.ray_internals import internal


def test_the_installed_ray_has_what_is_used() -> None:
    assert callable(internal("state", "state", "get_draining_nodes"))
    assert hasattr(internal("worker"), "_global_node")


def test_without_them_nothing_raises(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr(ray, "_private")
    assert internal("state", "state", "get_draining_nodes") is None
    assert not launch._is_ray_of_this_process()
    assert logs._folder() is None
