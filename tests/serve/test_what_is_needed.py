"""Errors say which packages are missing."""

from __future__ import annotations

import sys

import pytest

import raftlog
from raftlog.errors import ConfigError


def test_missing_ray_serve_is_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "ray.serve.schema", None)
    monkeypatch.delitem(sys.modules, "raftlog.serve.adapter", raising=False)
    with pytest.raises(ConfigError, match=r"pip install 'raftlog\[serve\]'"):
        assert raftlog.serve.TaskQueue
