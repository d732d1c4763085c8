"""Fixtures that provide a cluster for Serve replicas to log in to."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest

from raftlog.testing.local_cluster import LocalCluster


@pytest.fixture(scope="module")
def cluster() -> Iterator[LocalCluster]:
    """One broker, without Ray."""
    with LocalCluster(users={"serve": "secret"}, super_users=["serve"]) as cluster:
        yield cluster


@pytest.fixture(scope="module")
def login(cluster: LocalCluster) -> dict[str, Any]:
    """What ``adapter_config`` and ``Backlog`` take for it."""
    return {"servers": cluster.servers, "user": "serve", "password": "secret"}
