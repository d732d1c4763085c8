"""Commands that find their cluster without Ray must not import slow libraries that they do not need."""

from __future__ import annotations

import os
import socket
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import msgspec
import pytest

from raftlog.cli import connection_cache
from raftlog.testing.local_cluster import LocalCluster

ROOT = Path(__file__).parents[2]
COMMAND = """
import sys
from raftlog.cli import session

def refuse():
    raise SystemExit("the command asks Ray")

session.RECALL_TIMEOUT_S = 60.0
session._attach = session._attach_quietly = refuse
from raftlog.cli.main import main

try:
    main()
finally:
    print(*sys.modules, sep="\\n", file=sys.stderr)
"""
SLOW = {
    "aiohttp",
    "aiokafka",
    "cryptography",
    "ray",
    "raftlog.broker",
    "raftlog.config.base",
    "urllib.request",
}
"""Modules that only other commands need. ``raftlog.config.base`` is slow because it imports pydantic.

pydantic itself is not listed, because Typer imports it to validate the arguments of every command.
"""


@pytest.fixture(scope="module")
def environment(tmp_path_factory: pytest.TempPathFactory) -> Iterator[dict[str, str]]:
    """The environment of a user whose connection cache already points to a running cluster."""
    with pytest.MonkeyPatch.context() as patch, socket.create_server(("127.0.0.1", 0)) as ray:
        patch.setenv("RAFTLOG_STATE_DIR", str(tmp_path_factory.mktemp("state")))
        patch.setenv("RAY_ADDRESS", f"127.0.0.1:{ray.getsockname()[1]}")
        patch.setenv("PYTHONPATH", str(ROOT))
        with LocalCluster(brokers=1) as cluster:
            cluster.log.create_topic("orders")
            connection_cache.remember(
                msgspec.structs.replace(cluster.bootstrap, name="default", transport="streams")
            )
            yield dict(os.environ)


@pytest.mark.quick_cases("topics list-True")
@pytest.mark.parametrize(
    ("command", "draws"),
    [
        ("topics list", True),
        ("topics list --quiet", False),
        ("topics list --cluster default --json", False),
        ("status", True),
        ("status --json", False),
        ("groups list --quiet", False),
        ("health --json", False),
        ("health --ready", False),
    ],
)
def test_command_imports_only_what_it_needs(environment: dict[str, str], command: str, draws: bool) -> None:
    arguments = [sys.executable, "-c", COMMAND, *command.split()]
    done = subprocess.run(arguments, capture_output=True, text=True, env=environment, check=False)
    imported = set(done.stderr.split())
    assert done.returncode == 0, done.stderr
    assert "raftlog.cli.main" in imported
    assert not imported & SLOW
    assert ("rich" in imported) == draws
