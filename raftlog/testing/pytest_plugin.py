"""pytest fixtures, found by pytest by themselves once raftlog is installed.

``raftlog_cluster``: a :class:`raftlog.testing.LocalCluster` of one broker, shared by the tests of a module.
``raftlog_log``: its Log.
``raftlog_connected``: the same, and ``raftlog.connect()`` and ``raftlog.start()`` lead to its cluster.
``raftlog_topic``: the name of a topic that no other test has. The test creates it.
"""

from __future__ import annotations

import re
import uuid
from collections.abc import Iterator
from typing import TYPE_CHECKING

import pytest

if TYPE_CHECKING:
    from raftlog.client.log import Log
    from raftlog.testing.local_cluster import LocalCluster


@pytest.fixture(scope="module")
def raftlog_cluster() -> Iterator[LocalCluster]:
    """A cluster of one broker without Ray."""
    from raftlog.testing.local_cluster import LocalCluster

    with LocalCluster() as cluster:
        yield cluster


@pytest.fixture
def raftlog_log(raftlog_cluster: LocalCluster) -> Log:
    """A Log on ``raftlog_cluster``."""
    return raftlog_cluster.log


@pytest.fixture
def raftlog_topic(request: pytest.FixtureRequest) -> str:
    """A name for a topic that no other test has, also if it is one test with several parameters."""
    name = re.sub(r"[^a-zA-Z0-9._-]+", "-", request.node.name)[:200]
    return f"{name}.{uuid.uuid4().hex[:8]}"


@pytest.fixture
def raftlog_connected(raftlog_cluster: LocalCluster, monkeypatch: pytest.MonkeyPatch) -> Log:
    """``raftlog_log``. Until the test ends, ``raftlog.connect()`` and ``raftlog.start()`` in the tested code
    lead to its cluster, whatever the arguments, and so do those of ``raftlog.aio``. As with a real cluster,
    each call returns a Log of its own."""
    from raftlog.client import connect

    monkeypatch.setattr(connect, "start", lambda *_, **__: raftlog_cluster._another_log())
    monkeypatch.setattr(connect, "connect", lambda *_, **__: raftlog_cluster._another_log())
    monkeypatch.setattr(connect, "find_as_user", lambda *_, **__: raftlog_cluster.bootstrap)
    monkeypatch.setattr(connect, "shutdown", lambda *_, **__: None)
    return raftlog_cluster.log
