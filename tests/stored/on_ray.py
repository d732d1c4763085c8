"""Starts the Ray cluster on which a fixture is written or continued."""

from __future__ import annotations

import os
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from ray_nodes import BIN, RayNodes, attached_to


@contextmanager
def ray_in_working_directory(*, dashboard: bool) -> Iterator[RayNodes]:
    """Start one node and attach this process to it. Its processes inherit the working directory."""
    with tempfile.TemporaryDirectory(prefix="ray-", ignore_cleanup_errors=True) as folder:
        variables = {"PATH": f"{BIN}{os.pathsep}{os.environ['PATH']}", "RAFTLOG_STATE_DIR": f"{folder}/state"}
        nodes = RayNodes(Path(folder), folder, 1, cpus=2, dashboard=dashboard, **variables)
        try:
            with attached_to(nodes):
                yield nodes
        finally:
            nodes.kill()
