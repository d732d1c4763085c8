"""Fixtures that share one cluster and its consoles between the tests of a module."""

from collections.abc import Iterator

import pytest

import raftlog
from raftlog.testing import LocalCluster
from tests.console.console_kit import Browser


@pytest.fixture(scope="module")
def cluster() -> Iterator[LocalCluster]:
    """Start a cluster with one broker."""
    with LocalCluster() as cluster:
        yield cluster


@pytest.fixture(scope="module")
def browser(cluster: LocalCluster) -> Iterator[Browser]:
    """Provide an HTTP client for a read-only console."""
    with raftlog.console(cluster.log) as console:
        yield Browser(console)


@pytest.fixture(scope="module")
def writer(cluster: LocalCluster) -> Iterator[Browser]:
    """Provide an HTTP client for a console with write access."""
    with raftlog.console(cluster.log, write=True) as console:
        yield Browser(console)
