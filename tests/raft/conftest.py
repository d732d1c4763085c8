"""Provides the Raft group under test as a fixture."""

import pytest

from tests.raft.raft_cluster import Cluster


@pytest.fixture
def cluster() -> Cluster:
    """Return a group of three voters that has no leader yet."""
    return Cluster(3)
