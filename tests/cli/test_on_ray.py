"""Tests the commands on a real Ray cluster: start raftlog, use it, stop it, and start it again."""

from __future__ import annotations

import json
import os
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NoReturn

import pytest
from ray_nodes import local_ray
from typer.testing import CliRunner

import raftlog
from raftlog.cli.main import app
from raftlog.errors import NoRay

pytestmark = [pytest.mark.ray, pytest.mark.filterwarnings("ignore")]

ROOT = Path(__file__).parents[2]


@pytest.fixture(scope="module")
def ray_address() -> Iterator[str]:
    """The address of a Ray cluster that is private to this module."""
    with local_ray() as nodes:
        yield nodes.address


class Shell:
    """Runs raftlog commands against a Ray cluster, each in its own process.

    Args:
        ray_address: The address of the Ray cluster.
        cluster: The name of the raftlog cluster.
    """

    def __init__(self, ray_address: str, cluster: str) -> None:
        self.environment = {
            **os.environ,
            "RAY_ADDRESS": ray_address,
            "RAFTLOG_CLUSTER": cluster,
            "PYTHONPATH": str(ROOT),
        }

    def __call__(self, *arguments: str, input: str = "", code: int = 0) -> str:
        with self.begin(*arguments) as process:
            output, errors = process.communicate(input)
        assert process.returncode == code, (arguments, output, errors)
        assert "Traceback" not in errors
        return output if code == 0 else errors

    def begin(self, *arguments: str) -> subprocess.Popen[str]:
        """Start a command without waiting for it."""
        pipe = subprocess.PIPE
        command = [sys.executable, "-m", "raftlog.cli.main", *arguments]
        return subprocess.Popen(
            command, stdin=pipe, stdout=pipe, stderr=pipe, text=True, env=self.environment
        )


def test_cluster_is_started_shut_down_and_recovered(ray_address: str, tmp_path: Path) -> None:
    raftlog = Shell(ray_address, "cli")
    assert "no raftlog cluster 'cli'" in raftlog("status", code=1)
    created = raftlog("start", "--brokers", "3", "--data-dir", str(tmp_path))
    assert created.count("alive") == 3
    assert f"newly created, with its data in {tmp_path}" in created
    assert f"already running, with its data in {tmp_path}" in raftlog("start")
    assert "is already running" in raftlog("start", "--new", code=1)
    raftlog("topics", "create", "orders")
    raftlog("produce", "orders", input="one\ntwo\n")
    assert f"its data remains in {tmp_path}" in raftlog("shutdown", "--force")
    raftlog("status", code=1)
    raftlog("verify", str(tmp_path))
    recovered = raftlog("start")
    assert recovered.count("alive") == 3
    assert f"recovered, with its data in {tmp_path}" in recovered
    assert raftlog("consume", "orders") == "one\ntwo\n"
    (topic,) = json.loads(raftlog("status", "--json"))["topics"]
    assert topic["partitions"][0]["committed"] == 2
    raftlog("shutdown", "--force")


def test_command_connected_without_ray_finds_brokers_at_new_addresses(
    ray_address: str, tmp_path: Path
) -> None:
    raftlog = Shell(ray_address, "moved")
    raftlog("start", "--brokers", "1", "--data-dir", str(tmp_path))
    raftlog("topics", "create", "orders")
    with raftlog.begin("consume", "orders", "--follow") as reader:
        assert reader.stdout is not None
        raftlog("produce", "orders", input="one\n")
        assert reader.stdout.readline() == "one\n"
        imported = Path(f"/proc/{reader.pid}/maps").read_text()
        assert ("_raylet" in imported, "msgspec" in imported) == (False, True)
        raftlog("shutdown", "--force")
        raftlog("start")
        raftlog("produce", "orders", input="two\n")
        assert reader.stdout.readline() == "two\n"
        reader.send_signal(signal.SIGINT)
        output, errors = reader.communicate()
        assert output == ""
        # These notices appear if the restart was slow.
        assert all(line.startswith("waiting for ") for line in errors.splitlines())
    assert reader.returncode == 130
    raftlog("shutdown", "--force")


def test_commands_without_ray_explain_how_to_start_it(monkeypatch: pytest.MonkeyPatch) -> None:
    import ray

    def refuse(*_: Any, **options: Any) -> NoReturn:
        assert options["address"] == "auto", "a command must never start its own Ray cluster"
        raise ConnectionError("no Ray here")

    monkeypatch.setattr(ray, "is_initialized", lambda: False)
    monkeypatch.setattr(ray, "init", refuse)
    # The command saves CliRunner's stdout in this global. Restore the global after the test, or later tests
    # would write to a closed stream.
    monkeypatch.setattr("raftlog.cli.session._real_stdout", None)
    monkeypatch.delenv("RAY_ADDRESS", raising=False)
    # Keep the commands from finding this module's Ray cluster, which may still be running.
    monkeypatch.setattr("raftlog.actors.ray_connection._wait_for_recorded_ray_address", lambda: None)
    for command in (["start"], ["status"], ["shutdown"]):
        result = CliRunner().invoke(app, command)
        assert result.exit_code == 1
        assert result.stderr.startswith("error: no Ray cluster is running on this machine")
        assert "ray start --head" in result.stderr
    # Skip the gRPC check, so that the plain TCP listener below is accepted as a Ray head.
    monkeypatch.setattr("raftlog.actors.ray_connection._check_grpc", lambda _: None)
    with socket.create_server(("127.0.0.1", 0)) as listener:
        address = f"127.0.0.1:{listener.getsockname()[1]}"
        monkeypatch.setenv("RAY_ADDRESS", address)
        for command in (["start"], ["status"]):
            result = CliRunner().invoke(app, command)
            assert f"RAY_ADDRESS={address} did not respond" in result.stderr
            assert "no Ray here" in result.stderr
    monkeypatch.setattr("raftlog.actors.ray_connection._HEAD_TIMEOUT_S", 0.1)
    for command in (["start"], ["status"]):
        result = CliRunner().invoke(app, command)
        assert f"no Ray cluster responds at RAY_ADDRESS={address}" in result.stderr
    with pytest.raises(NoRay, match=address):
        raftlog.start()  # This must not fall back to starting a local Ray cluster.
