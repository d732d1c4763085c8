"""Errors say which packages are missing."""

from __future__ import annotations

import sys
from types import SimpleNamespace

import pytest

import raftlog
from raftlog.errors import ConfigError


def test_missing_ray_serve_is_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "ray.serve.schema", None)
    monkeypatch.delitem(sys.modules, "raftlog.serve.adapter", raising=False)
    with pytest.raises(ConfigError, match=r"pip install 'raftlog\[serve\]'"):
        assert raftlog.serve.TaskQueue


def test_backlog_reports_that_ray_is_too_old(monkeypatch: pytest.MonkeyPatch) -> None:
    older = SimpleNamespace(AutoscalingContext=object, AutoscalingPolicy=object)
    monkeypatch.setitem(sys.modules, "ray.serve.config", older)
    monkeypatch.delitem(sys.modules, "raftlog.serve.backlog", raising=False)
    with pytest.raises(ConfigError, match=r"needs Ray 2\.55 or newer"):
        assert raftlog.serve.Backlog
