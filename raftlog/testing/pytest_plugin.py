"""pytest fixtures, which pytest discovers automatically once raftlog is installed.

- ``raftlog_cluster``: a :class:`raftlog.testing.LocalCluster` with one broker, shared by the tests of a
  module.
- ``raftlog_log``: that cluster's Log.
- ``raftlog_connected``: the same Log, with ``raftlog.connect()`` and ``raftlog.start()`` redirected to it.
- ``raftlog_topic``: a topic name that is unique to the test. The test must create the topic.
"""

from __future__ import annotations

import re
import uuid
from collections.abc import Iterator
from typing import TYPE_CHECKING

import pytest

if TYPE_CHECKING:
    from raftlog.api.log import Log
    from raftlog.testing.local_cluster import LocalCluster


@pytest.fixture(scope="module")
def raftlog_cluster() -> Iterator[LocalCluster]:
    """Provide a one-broker cluster without Ray, shared by the tests of a module."""
    from raftlog.testing.local_cluster import LocalCluster

    with LocalCluster() as cluster:
        yield cluster


@pytest.fixture
def raftlog_log(raftlog_cluster: LocalCluster) -> Log:
    """Provide a Log connected to ``raftlog_cluster``."""
    return raftlog_cluster.log


@pytest.fixture
def raftlog_topic(request: pytest.FixtureRequest) -> str:
    """Provide a topic name that is unique to the test, and to each case of a parametrised test."""
    name = re.sub(r"[^a-zA-Z0-9._-]+", "-", request.node.name)[:200]
    return f"{name}.{uuid.uuid4().hex[:8]}"


@pytest.fixture
def raftlog_connected(raftlog_cluster: LocalCluster, monkeypatch: pytest.MonkeyPatch) -> Log:
    """Provide the same Log as ``raftlog_log``, and redirect the code under test to its cluster.

    Until the test ends, ``raftlog.connect()``, ``raftlog.start()`` and their ``raftlog.aio`` versions connect
    to that cluster, whatever their arguments. As with a real cluster, each call returns a separate Log.
    """
    from raftlog.api import connect

    monkeypatch.setattr(connect, "start", lambda *_, **__: raftlog_cluster._another_log())
    monkeypatch.setattr(connect, "connect", lambda *_, **__: raftlog_cluster._another_log())
    monkeypatch.setattr(connect, "find_as_user", lambda *_, **__: raftlog_cluster.bootstrap)
    monkeypatch.setattr(connect, "shutdown", lambda *_, **__: None)
    return raftlog_cluster.log
