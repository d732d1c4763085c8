"""Fixtures that provide a cluster for Serve replicas to log in to."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest

from raftlog.testing.local_cluster import LocalCluster


@pytest.fixture(scope="module")
def cluster() -> Iterator[LocalCluster]:
    """Provide a single broker without Ray."""
    with LocalCluster(users={"serve": "secret"}, super_users=["serve"]) as cluster:
        yield cluster


@pytest.fixture(scope="module")
def login(cluster: LocalCluster) -> dict[str, Any]:
    """Provide the login settings to pass to ``adapter_config`` and ``Backlog``."""
    return {"servers": cluster.servers, "user": "serve", "password": "secret"}
