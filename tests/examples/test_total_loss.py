"""Runs examples/total_loss.py on a real Ray cluster, with fewer transfers."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.archive.s3_servers import BUCKET, environment, minio

pytestmark = pytest.mark.ray

ROOT = Path(__file__).parents[2]
TRANSFERS = 2_000
LOSSES = 20


def run(losses: int, *arguments: str, **environment: str) -> None:
    result = subprocess.run(
        [
            *(sys.executable, "examples/total_loss.py", "--transfers", str(TRANSFERS)),
            *("--losses", str(losses), *arguments),
        ],
        cwd=ROOT,
        env={**os.environ, "PYTHONPATH": str(ROOT), **environment},
        capture_output=True,
        text=True,
    )
    assert "Traceback" not in result.stderr, result.stderr
    lines = result.stdout.splitlines()
    assert result.returncode == 0, result.stdout
    assert sum("brokers have restored from the archive" in line for line in lines) == losses
    assert lines[-1] == f"{TRANSFERS:,} transfers, each booked once: all 100 balances are right"


def test_all_sums_are_right_after_all_processes_and_disks_were_lost() -> None:
    run(1)


def test_twenty_total_losses_are_survived_with_an_object_store(tmp_path: Path) -> None:
    """Each cluster is restored from the previous one's archive, with two and three brokers alternately."""
    with minio(tmp_path) as endpoint:
        run(LOSSES, "--archive", f"s3://{BUCKET}/demo", **environment(endpoint))
