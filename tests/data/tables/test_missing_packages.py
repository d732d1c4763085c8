"""If a table format needs a package that is missing, the error says how to install it."""

from __future__ import annotations

import importlib
import sys

import pytest

from raftlog.errors import ConfigError


@pytest.mark.quick_cases("iceberg-pyiceberg")
@pytest.mark.parametrize(("module", "package"), [("iceberg", "pyiceberg"), ("delta", "deltalake")])
def test_a_package_is_missing(monkeypatch: pytest.MonkeyPatch, module: str, package: str) -> None:
    monkeypatch.delitem(sys.modules, f"raftlog.data.tables.{module}", raising=False)
    monkeypatch.setitem(sys.modules, package, None)
    with pytest.raises(ConfigError, match=rf"need {package} .*pip install 'raftlog\[data,tables\]'"):
        importlib.import_module(f"raftlog.data.tables.{module}")


def test_deltalake_is_too_old(monkeypatch: pytest.MonkeyPatch) -> None:
    """Before version 1.6, deltalake silently left the offsets out of a commit."""
    monkeypatch.delitem(sys.modules, "raftlog.data.tables.delta", raising=False)
    monkeypatch.setattr("importlib.metadata.version", lambda name: "1.5.1")
    with pytest.raises(ConfigError, match=r"deltalake 1\.6 or newer"):
        importlib.import_module("raftlog.data.tables.delta")
