"""Helpers that test_mirror.py shares with other tests."""

import os
import tempfile
from contextlib import contextmanager
from pathlib import Path

from ray_nodes import BIN, RayNodes, attached_to

import raftlog


@contextmanager
def ray_cluster(folder):
    with tempfile.TemporaryDirectory(prefix="ray-", ignore_cleanup_errors=True) as sessions:
        variables = {
            "PATH": f"{BIN}{os.pathsep}{os.environ['PATH']}",
            "RAFTLOG_STATE_DIR": f"{sessions}/state",
        }
        nodes = RayNodes(folder, sessions, 1, cpus=2, dashboard=True, **variables)
        try:
            nodes.raftlog("start", "--data-dir", "$RAFTLOG_DISK/data", "--brokers", "3")
            with attached_to(nodes), raftlog.connect() as log:
                yield log, Path(sessions) / "session_latest" / "logs"
        finally:
            nodes.kill()
