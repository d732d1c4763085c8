"""Fixtures for tests that write to tables without Ray, by running the tasks in this process."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

import raftlog
from raftlog.data import streaming, unfit
from tests.data.tables.local_kit import Feed, LocalDataset


@pytest.fixture
def feed(request: Any, log: raftlog.Log, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Feed:
    monkeypatch.setattr(streaming, "dataset_of", LocalDataset.reading)
    return Feed(log, tmp_path, request.param)


@pytest.fixture
def letters(monkeypatch: pytest.MonkeyPatch) -> list[bytes]:
    """Provide a list that collects the values of dead letters, instead of writing them to a topic."""
    found: list[bytes] = []
    monkeypatch.setattr(unfit, "dataset_of", LocalDataset.reading)
    monkeypatch.setattr(unfit, "write_topic", lambda ds, *_, **__: found.extend(ds.column("value")))
    return found
