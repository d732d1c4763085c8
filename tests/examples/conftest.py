"""Fixtures for the examples, which start their own Ray cluster as they do for users."""

from __future__ import annotations

from pathlib import Path

import pytest
from ray_nodes import LOOPBACK, keep_to_itself


@pytest.fixture(autouse=True)
def nobody_outside(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Keep the examples' Ray clusters from contacting, or listening to, anything outside this machine."""
    if request.node.get_closest_marker("ray") is not None:
        home: Path = tmp_path_factory.mktemp("home")
        for name, value in (keep_to_itself(home) | LOOPBACK).items():
            monkeypatch.setenv(name, value)
