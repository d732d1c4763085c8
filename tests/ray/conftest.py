"""Fixtures that provide one local Ray cluster per session, and one raftlog cluster of three brokers per
module.
"""

from __future__ import annotations

import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest
from ray_nodes import ray_of_all

import raftlog


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    here = f"{Path(__file__).parent}/"
    for item in items:
        # Comparing strings is faster than pathlib for thousands of items.
        if str(item.path).startswith(here):
            item.add_marker(pytest.mark.ray)
            # Ignore Ray's warnings about its own unclosed files and deprecations. raftlog's warnings are
            # still errors in the other test folders.
            item.add_marker(pytest.mark.filterwarnings("ignore"))


@pytest.fixture(scope="session")
def ray_session() -> Iterator[None]:
    """A Ray cluster that is private to this test session."""
    with ray_of_all():
        yield


@pytest.fixture
def sessions(monkeypatch: pytest.MonkeyPatch) -> Iterator[str]:
    """Return a folder for a test's own Ray cluster. The path is short, because Ray creates sockets in it."""
    with tempfile.TemporaryDirectory(prefix="ray-", ignore_cleanup_errors=True) as path:
        # These tests all start a cluster named "default" in $RAFTLOG_DISK/data. If the nodes remembered the
        # data that a failed test left behind, they would reject the next test's empty directory.
        monkeypatch.setenv("RAFTLOG_STATE_DIR", f"{path}/state")
        yield path


@pytest.fixture(scope="module")
def cluster_name(request: pytest.FixtureRequest) -> str:
    return request.module.__name__.rsplit(".", 1)[-1].replace("_", "-")


@pytest.fixture(scope="module")
def log(
    ray_session: None, cluster_name: str, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[raftlog.Log]:
    """A cluster of three brokers, shared by the module's tests."""
    data_dir = tmp_path_factory.mktemp("data")
    log = raftlog.start(cluster_name, brokers=3, data_dir=str(data_dir))
    yield log
    log.close()
    raftlog.shutdown(cluster_name, force=True)
