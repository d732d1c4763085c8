"""Nodes join, drain, fail and return under a producer and a group: no record is lost, and every node ends
up with replicas. The scenario runs in a process of its own, because it needs another Ray."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path

SCENARIO = Path(__file__).with_name("elastic_scenario.py")
ROOT = Path(__file__).parents[2]


def test_the_cluster_follows_nodes_that_join_and_leave(tmp_path: Path) -> None:
    result = tmp_path / "elastic.json"
    done = subprocess.run(
        [sys.executable, str(SCENARIO), "--json", str(result)],
        env=os.environ | {"PYTHONPATH": f"{ROOT}{os.pathsep}{ROOT / 'bench'}"},
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stdout + done.stderr[-4000:]
    found = json.loads(result.read_text())
    records = found["records"]
    assert len(found["steps"]) == 9
    assert records["sent"] == records["acknowledged"] == records["read"] == records["read_by_group"]
    assert [records[key] for key in ("failed", "lost", "doubled", "moved")] == [0, 0, 0, 0]
