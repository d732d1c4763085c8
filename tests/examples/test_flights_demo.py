"""Runs the demo on a real Ray cluster with fewer flights. The first run succeeds, and a second run reports
what has changed.
"""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.ray

ROOT = Path(__file__).parents[2]
FLIGHTS = 6_000


def demo(data_dir: Path) -> tuple[int, list[str]]:
    """Run the demo, and return its exit code and its lines of output."""
    result = subprocess.run(
        [sys.executable, "examples/flights.py", "--data-dir", str(data_dir), "--flights", str(FLIGHTS)],
        cwd=ROOT,
        env={**os.environ, "PYTHONPATH": str(ROOT)},
        capture_output=True,
        text=True,
    )
    assert "Traceback" not in result.stderr, result.stderr
    return result.returncode, result.stdout.splitlines()


def test_second_run_on_the_same_directory_checks_the_first(tmp_path: Path) -> None:
    code, lines = demo(tmp_path)
    assert code == 0, lines
    pattern = rf"{FLIGHTS} acknowledged, {FLIGHTS} consumed, 0 lost, 0 duplicated, failover \d+ ms"
    assert re.fullmatch(pattern, lines[-1])
    assert sum(line.rstrip(" │").endswith("agrees") for line in lines) >= 15, (
        "expected a line for each carrier"
    )

    receipt = tmp_path / "receipt.json"
    places = json.loads(receipt.read_text())
    places[41][1] += 1
    receipt.write_text(json.dumps(places))
    code, lines = demo(tmp_path)
    assert (
        f"from the run before: {FLIGHTS} flights are still there, 0 lost, 0 duplicated, 1 differences"
        in lines
    )
    assert any("flight 41 was acknowledged at" in line for line in lines)
    assert re.fullmatch(pattern, lines[-1]), "the second run itself should have lost nothing"
    assert code == 1
