"""Tests the console on Ray, started by a driver and as a command in a job."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from pathlib import Path
from urllib.request import Request, urlopen

import msgspec
import ray

import raftlog

ROOT = Path(__file__).parents[2]


def topics_at(url: str) -> list[str]:
    """Load the page as a browser does, and return the topics that it would show."""
    place, _, token = url.strip().partition("/#token=")
    with urlopen(f"{place}/topics") as page:
        assert b"<main" in page.read()
    asked = Request(f"{place}/api/topics", headers={"Authorization": f"Bearer {token}"})
    with urlopen(asked) as answer:
        return [row["name"] for row in msgspec.json.decode(answer.read())["rows"]]


def test_a_driver_shows_the_console(log: raftlog.Log) -> None:
    log.create_topic("orders", exist_ok=True)
    with raftlog.console(log) as console:
        assert topics_at(console.url) == ["orders"]


def test_a_job_runs_the_console(log: raftlog.Log, cluster_name: str) -> None:
    log.create_topic("orders", exist_ok=True)
    environment = {
        **os.environ,
        "RAY_ADDRESS": ray.get_runtime_context().gcs_address,  # Ray sets this variable for jobs.
        "RAFTLOG_CLUSTER": cluster_name,
        "PYTHONPATH": str(ROOT),
    }
    command = [sys.executable, "-m", "raftlog.cli.main", "console", "--no-open", "--port=0"]
    for _ in range(2):  # The second run uses the cached broker addresses.
        with subprocess.Popen(command, env=environment, stdout=subprocess.PIPE, text=True) as job:
            assert job.stdout is not None
            try:
                assert topics_at(job.stdout.readline()) == ["orders"]
            finally:
                job.send_signal(signal.SIGINT)
        assert job.returncode == 130
