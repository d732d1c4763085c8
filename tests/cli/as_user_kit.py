"""Helpers that test_as_user.py shares with other tests."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from typer.testing import CliRunner

import raftlog
from raftlog.cli.main import app
from raftlog.cli.session import Session
from raftlog.testing.local_cluster import LocalCluster

Run = Callable[..., Any]


def commands_of(cluster: LocalCluster, user: str, password: str) -> Run:
    """Return a function that runs command lines as this user."""
    unused: Any = None

    def connect(name: str) -> raftlog.Log:
        return raftlog.connect(servers=cluster.servers, user=user, password=password)

    def run(*arguments: str, input: str | None = None) -> Any:
        session = Session(connect=connect, start=unused, shutdown=unused, plan=unused)
        return CliRunner().invoke(app, arguments, input=input, obj=session)

    return run
