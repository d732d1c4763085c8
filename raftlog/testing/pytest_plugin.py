"""pytest fixtures, which pytest discovers automatically once raftlog is installed.

- ``raftlog_cluster``: a :class:`raftlog.testing.LocalCluster` with one broker, shared by the tests of a
  module.
- ``raftlog_log``: that cluster's Log.
- ``raftlog_connected``: a Log of the emptied cluster, to which ``raftlog.connect()`` and ``raftlog.start()``
  are redirected.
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
def raftlog_log(raftlog_cluster: LocalCluster, request: pytest.FixtureRequest) -> Log:
    """Provide a Log connected to ``raftlog_cluster``."""
    if "raftlog_connected" in request.fixturenames:
        request.getfixturevalue("raftlog_connected")  # Emptying the cluster later would close the Log.
    return raftlog_cluster.log


@pytest.fixture
def raftlog_topic(request: pytest.FixtureRequest) -> str:
    """Provide a topic name that is unique to the test, and to each case of a parametrised test."""
    name = re.sub(r"[^a-zA-Z0-9._-]+", "-", request.node.name)[:200]
    return f"{name}.{uuid.uuid4().hex[:8]}"


@pytest.fixture
def raftlog_connected(raftlog_cluster: LocalCluster, monkeypatch: pytest.MonkeyPatch) -> Log:
    """Empty ``raftlog_cluster``, redirect the code under test to it, and provide the Log of ``raftlog_log``.

    Until the test ends, ``raftlog.connect()``, ``raftlog.start()`` and their ``raftlog.aio`` versions connect
    to that cluster, whatever their arguments. As with a real cluster, each call returns a separate Log.
    """
    from raftlog.api import connect, lifecycle

    raftlog_cluster._start_empty()
    monkeypatch.setattr(lifecycle, "start", lambda *_, **__: raftlog_cluster._another_log())
    monkeypatch.setattr(connect, "connect", lambda *_, **__: raftlog_cluster._another_log())
    monkeypatch.setattr(connect, "find_as_user", lambda *_, **__: raftlog_cluster.bootstrap)
    monkeypatch.setattr(lifecycle, "shutdown", lambda *_, **__: None)
    return raftlog_cluster.log
